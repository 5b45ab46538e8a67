//! The log of a machine's serial console, and access to the Unix sockets in a machine's directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};

use crate::files::write_durably;

/// The size above which the console log is rotated.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// How much of the log's tail is kept when it is rotated.
const RETAINED_LOG_BYTES: usize = 256 << 10;
/// The console log's file name in a machine's directory.
pub(crate) const CONSOLE_LOG: &str = "console.log";
/// The subdirectory that holds the sockets of a confined (sandboxed) QEMU, and is its working directory.
pub(crate) const SOCKETS_DIR: &str = "sockets";
const ROTATED_LOG: &str = "console.log.old";

/// Both directions of a serial console.
pub trait ConsoleStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ConsoleStream for T {}

/// Returns the directory that holds a VM's sockets. A confined QEMU owns that directory, so nothing in it is
/// trusted.
fn socket_directory(machine_dir: &Path) -> PathBuf {
    // For a confined QEMU, the monitor socket's name in the machine's directory is a symlink into the
    // subdirectory. The subdirectory alone proves nothing: an older release that starts the guest again
    // leaves it in place without using it.
    let is_confined = machine_dir.join(crate::kvm::MONITOR).is_symlink();
    if is_confined {
        machine_dir.join(SOCKETS_DIR)
    } else {
        machine_dir.to_owned()
    }
}

pub(crate) fn socket_path(machine_dir: &Path, name: &str) -> PathBuf {
    socket_directory(machine_dir).join(name)
}

/// Connects to a VM's socket without following a symbolic link. Going through `/proc/self/fd` avoids the
/// length limit on socket paths.
pub(crate) async fn connect(machine_dir: &Path, name: &str) -> io::Result<UnixStream> {
    let flags = nix::libc::O_PATH | nix::libc::O_NOFOLLOW;
    let socket = File::options()
        .read(true)
        .custom_flags(flags)
        .open(socket_path(machine_dir, name))?;
    UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await
}

/// Creates a listening socket for a VM, replacing any file of that name. Going through `/proc/self/fd` avoids
/// the length limit on socket paths.
pub(crate) fn listen(machine_dir: &Path, name: &str) -> io::Result<UnixListener> {
    let directory = File::open(socket_directory(machine_dir))?;
    let path = format!("/proc/self/fd/{}/{name}", directory.as_raw_fd());
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&path)?;
    // A confined QEMU runs as the directory's owner, and must be able to connect.
    lchown(&path, Some(directory.metadata()?.uid()), None)?;
    Ok(listener)
}

/// Returns the last `max` bytes of a file, or nothing if the file does not exist.
pub(crate) fn tail(path: &Path, max: usize) -> io::Result<Vec<u8>> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let skip = file.metadata()?.len().saturating_sub(max as u64);
    file.seek(SeekFrom::Start(skip))?;
    let mut bytes = Vec::new();
    file.take(max as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the last `max` bytes of a machine's console output, including the rotated log.
pub(crate) fn history(machine_dir: &Path, max: usize) -> io::Result<Vec<u8>> {
    let recent = tail(&machine_dir.join(CONSOLE_LOG), max)?;
    if recent.len() >= max {
        return Ok(recent);
    }
    let mut bytes = tail(&machine_dir.join(ROTATED_LOG), max - recent.len())?;
    bytes.extend_from_slice(&recent);
    Ok(bytes)
}

/// Rotates the console log if it has grown too large.
pub(crate) fn trim(machine_dir: &Path) -> io::Result<()> {
    let path = machine_dir.join(CONSOLE_LOG);
    let size = match fs::metadata(&path) {
        Ok(metadata) => metadata.len(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if size > MAX_LOG_BYTES {
        write_durably(machine_dir, ROTATED_LOG, &tail(&path, RETAINED_LOG_BYTES)?)?;
        // QEMU keeps the log open in append mode, so the file is truncated instead of renamed.
        OpenOptions::new().write(true).open(&path)?.set_len(0)?;
    }
    Ok(())
}
