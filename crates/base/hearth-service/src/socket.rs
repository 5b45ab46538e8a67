//! Unix sockets in folders of any depth: a socket's path has at most 107 bytes, but through its folder's handle any folder will do.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};

/// A connection of any kind: TCP or Unix, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A short path to the same place, good while the handle is open.
fn shortened(path: &Path) -> io::Result<(File, PathBuf)> {
    let folder = File::open(path.parent().unwrap_or(Path::new("/")))?;
    let short = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    Ok((folder, short.join(path.file_name().unwrap_or_default())))
}

/// Connects to the socket at `path`.
///
/// # Errors
/// What the system says.
pub async fn connect(path: &Path) -> io::Result<UnixStream> {
    let (_folder, short) = shortened(path)?;
    UnixStream::connect(short).await
}

/// Listens at `path`, in the place of a socket that an earlier process has left there.
///
/// # Errors
/// What the system says.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    let (_folder, short) = shortened(path)?;
    let _absent = std::fs::remove_file(path);
    UnixListener::bind(short)
}
