//! Exports a disk that no guest has open, through a `qemu-nbd` process that cannot outlive its reader or this
//! process.

use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::Value;

use super::{Checkpoint, CheckpointOwner, DiskReader, SavedCheckpoints};
use crate::HypervisorError;
use crate::files::remove_file;

/// Passes the listener on stdin to `qemu-nbd` by socket activation, which expects it as descriptor 3.
/// `LISTEN_PID` must be the pid of `qemu-nbd`. That is the shell's own pid, `$$`, because the shell execs.
const SOCKET_ACTIVATION_SCRIPT: &str = r#"LISTEN_PID=$$ LISTEN_FDS=1 exec qemu-nbd "$@" 3<&0 </dev/null"#;

pub(super) const DEFAULT_EXPORT: &str = "";

#[derive(Debug)]
pub(super) struct NbdServer(Child);

impl NbdServer {
    /// Kills the process and returns its error output.
    fn kill_and_read_stderr(&mut self) -> String {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
        let mut message = String::new();
        if let Some(stderr) = self.0.stderr.take() {
            let _ = stderr.take(4096).read_to_string(&mut message);
        }
        message.trim().to_owned()
    }

    /// Serves the block graph `blockdev` read-only, and returns the only connection to the server.
    fn spawn_read_only(
        mut blockdev: Value,
        options: &[&str],
        directory: &Path,
    ) -> Result<(Self, tokio::net::UnixStream), HypervisorError> {
        blockdev["read-only"] = true.into();
        // Without `--persistent`, the server would exit and unlock the disk as soon as all of it is read.
        let options = [options, &["--persistent", "--read-only"]].concat();
        Self::spawn(&blockdev, &options, directory)
    }

    /// Serves the block graph `blockdev`, and returns the only connection to the server.
    pub(super) fn spawn(
        blockdev: &Value,
        options: &[&str],
        directory: &Path,
    ) -> Result<(Self, tokio::net::UnixStream), HypervisorError> {
        let (listener, stream) = connected_listener(directory)?;
        // `--pdeathsig` has the kernel kill the server when this process dies. The argument after the script
        // is the shell's `$0`.
        let child = Command::new("setpriv")
            .args([
                "--pdeathsig",
                "KILL",
                "sh",
                "-c",
                SOCKET_ACTIVATION_SCRIPT,
                "qemu-nbd",
            ])
            .args(options)
            .arg(format!("json:{blockdev}"))
            .stdin(listener)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
        let server = Self(child.map_err(HypervisorError::io("run", "setpriv"))?);
        Ok((server, stream))
    }

    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }

    /// If the server has printed an error, that explains a failure better than the broken connection.
    pub(super) fn explain(&mut self, error: HypervisorError) -> HypervisorError {
        let message = self.kill_and_read_stderr();
        if message.is_empty() {
            return error;
        }
        HypervisorError::Program {
            program: "qemu-nbd",
            message,
        }
    }
}

impl Drop for NbdServer {
    /// Waits for the process to exit, so that the image's lock is free for a guest that starts next.
    fn drop(&mut self) {
        self.kill_and_read_stderr();
    }
}

impl DiskReader {
    /// Opens a disk that no guest has open, and locks out writers. `blockdev` is the disk's QEMU block graph.
    /// `directory` must be private to this user.
    ///
    /// # Errors
    /// Fails if `qemu-nbd` is missing or cannot open the disk.
    pub async fn open(blockdev: Value, directory: &Path) -> Result<Self, HypervisorError> {
        let (mut server, stream) = NbdServer::spawn_read_only(blockdev, &[], directory)?;
        let connected = Self::connect(stream, DEFAULT_EXPORT).await;
        let mut reader = connected.map_err(|error| server.explain(error))?;
        reader.servers.push(server);
        Ok(reader)
    }

    /// Creates `checkpoint` on the disk that [`Self::open`] has opened. The reader becomes incremental if the
    /// changes since the earlier checkpoint were saved.
    ///
    /// # Errors
    /// Fails if the checkpoints cannot be written or read. The reader then still exports the whole disk.
    pub async fn track_changes(
        &mut self,
        saved: &SavedCheckpoints,
        owner: &CheckpointOwner,
        checkpoint: &Checkpoint,
        directory: &Path,
    ) -> Result<(), HypervisorError> {
        let Some(earlier) = saved.add(owner, checkpoint, self.size_bytes).await? else {
            return Ok(());
        };
        let (mut server, stream) =
            NbdServer::spawn_read_only(saved.blockdev()?, &["--bitmap", &earlier.name], directory)?;
        self.skip_clean_chunks(stream, DEFAULT_EXPORT, &earlier.name, earlier.granularity_bytes)
            .await
            .map_err(|error| server.explain(error))?;
        self.servers.push(server);
        Ok(())
    }
}

/// Returns a listener and a connection that is pending on it. The socket file is removed, so no other process
/// can connect.
fn connected_listener(directory: &Path) -> Result<(OwnedFd, tokio::net::UnixStream), HypervisorError> {
    static NEXT_SOCKET_ID: AtomicU64 = AtomicU64::new(0);
    let name = format!("nbd-{}.sock", NEXT_SOCKET_ID.fetch_add(1, Ordering::Relaxed));
    let listen_and_connect = || -> io::Result<_> {
        // The directory's own path may be too long for a socket address. The path through a descriptor is
        // not.
        let handle = std::fs::File::open(directory)?;
        let path = format!(
            "/proc/self/fd/{}/{name}",
            std::os::fd::AsRawFd::as_raw_fd(&handle)
        );
        let listener = std::os::unix::net::UnixListener::bind(&path)?;
        let stream = std::os::unix::net::UnixStream::connect(&path)?;
        stream.set_nonblocking(true)?;
        Ok((listener.into(), tokio::net::UnixStream::from_std(stream)?))
    };
    remove_file(&directory.join(&name))?;
    let pair = listen_and_connect().map_err(HypervisorError::io("listen in", directory));
    remove_file(&directory.join(&name))?;
    pair
}
