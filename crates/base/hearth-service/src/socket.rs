//! Unix sockets in folders of any depth: a socket's path has at most 107 bytes, but through its folder's handle any folder will do.

#[cfg(target_os = "linux")]
use std::fs::File;
use std::io;
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::path::Path;

use tokio::io::{AsyncRead, AsyncWrite};
#[cfg(target_os = "linux")]
use tokio::net::{UnixListener, UnixStream};

/// A connection of any kind: TCP or Unix, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A short path to the same place, good while the handle is open.
#[cfg(target_os = "linux")]
fn shortened(path: &Path) -> io::Result<(File, std::path::PathBuf)> {
    let folder = File::open(path.parent().unwrap_or(Path::new("/")))?;
    let short = std::path::PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    Ok((folder, short.join(path.file_name().unwrap_or_default())))
}

/// Connects to the socket at `path`.
///
/// # Errors
/// What the system says.
#[cfg(target_os = "linux")]
pub async fn connect(path: &Path) -> io::Result<UnixStream> {
    let (_folder, short) = shortened(path)?;
    UnixStream::connect(short).await
}

/// Nodes, and so their sockets, exist only on Linux.
///
/// # Errors
/// Always.
#[cfg(not(target_os = "linux"))]
pub async fn connect(_path: &Path) -> io::Result<tokio::io::Empty> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Listens at `path`, in the place of a socket that an earlier process has left there.
///
/// # Errors
/// What the system says.
#[cfg(target_os = "linux")]
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    let (_folder, short) = shortened(path)?;
    let _absent = std::fs::remove_file(path);
    UnixListener::bind(short)
}
