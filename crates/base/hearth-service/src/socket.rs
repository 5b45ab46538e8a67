//! Unix sockets in directories of any depth.
//!
//! A socket path is limited to 107 bytes. Addressing the directory through `/proc/self/fd` avoids that limit.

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

/// Opens the parent directory of `path` and returns it with a short equivalent path, which is valid while the
/// directory stays open.
#[cfg(target_os = "linux")]
fn short_path(path: &Path) -> io::Result<(File, std::path::PathBuf)> {
    let dir = File::open(path.parent().unwrap_or(Path::new("/")))?;
    let short = std::path::PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    Ok((dir, short.join(path.file_name().unwrap_or_default())))
}

/// Connects to the socket at `path`.
#[cfg(target_os = "linux")]
pub async fn connect(path: &Path) -> io::Result<UnixStream> {
    let (_dir, short) = short_path(path)?;
    UnixStream::connect(short).await
}

/// Always fails: nodes, and therefore their sockets, exist only on Linux.
#[cfg(not(target_os = "linux"))]
pub async fn connect(_path: &Path) -> io::Result<tokio::io::Empty> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Listens at `path`, replacing any socket that an earlier process left there.
#[cfg(target_os = "linux")]
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    let (_dir, short) = short_path(path)?;
    let _ = std::fs::remove_file(path);
    UnixListener::bind(short)
}
