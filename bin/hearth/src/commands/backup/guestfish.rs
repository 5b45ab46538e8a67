//! Runs guestfish on the disks of a backup. libguestfs mounts them in its own VM, so this host's kernel never
//! parses the guest's file systems. This process serves each disk to that VM over an NBD socket.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result};
use futures::future::try_join_all;
use hearth_types::ErrorKind;
use tokio::net::UnixListener;
use tokio::process::Command;

use super::download::BackupSource;
use super::nbd;
use crate::failure::fail;
use crate::output::Progress;

/// A private directory for the NBD sockets, which is deleted on drop.
struct SocketDir {
    path: PathBuf,
}

impl Drop for SocketDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Chooses advice for an error message of guestfish.
fn hint_for(error: &str) -> &'static str {
    if error.contains("operating system") {
        "list the file systems with `hearth backup list-files BACKUP-ID`, and choose one with --filesystem"
    } else if error.contains("s a directory") {
        // This matches both "Is a directory" and "is a directory".
        "download a directory with --tar"
    } else if error.contains("supermin") || error.contains("launch failed") {
        "libguestfs cannot start its VM, for which it needs a readable kernel in /boot; see `libguestfs-test-tool`"
    } else {
        "list a directory with `hearth backup list-files BACKUP-ID PATH`"
    }
}

impl BackupSource<'_> {
    /// Runs guestfish with the backup's disks attached read-only, and returns its standard output.
    pub(super) async fn guestfish(&self, arguments: &[&str]) -> Result<String> {
        if self.backup.database.is_some() {
            return Err(fail(
                ErrorKind::InvalidArgument,
                "a backup of a database has no files",
                "download all of it, without --path",
            ));
        }

        // TMPDIR is not used, because the socket path must be short and becomes part of a URL.
        let path = PathBuf::from(format!("/tmp/hearth-backup-{:016x}", rand::random::<u64>()));
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .context("cannot create a directory in /tmp")?;
        let sockets = SocketDir { path };
        let mut servers = Vec::new();
        let mut command = Command::new("guestfish");

        // Use the direct backend, because libvirt would run QEMU as a user who cannot access the sockets.
        command
            .env("LIBGUESTFS_BACKEND", "direct")
            .args(["--ro", "--no-progress-bars", "--format=raw"]);
        // A `state` disk holds UEFI or TPM state, not a file system.
        for disk in self.backup.disks.iter().filter(|disk| disk.kind != "state") {
            let socket = sockets.path.join(servers.len().to_string());
            command
                .arg("--add")
                .arg(format!("nbd://?socket={}", socket.display()));
            servers.push(nbd::serve(UnixListener::bind(socket)?, self, disk));
        }

        command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        let mut progress = Progress::new();
        progress.show("reading the backup's file systems");
        // The NBD servers run until guestfish exits. They never finish by themselves, except with an error.
        let output = tokio::select! {
            output = command.output() => output,
            Err(error) = try_join_all(servers) => return Err(error),
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        };
        let output = output.map_err(|error| {
            fail(
                ErrorKind::FailedPrecondition,
                format!("cannot run guestfish: {error}"),
                "install it on this machine: `apt install guestfish`, `dnf install libguestfs` or `nix-shell -p libguestfs-with-appliance`",
            )
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let stderr = String::from_utf8_lossy(&output.stderr);
        let error = stderr
            .lines()
            .find(|line| line.contains("error:"))
            .or_else(|| stderr.lines().next())
            .unwrap_or("guestfish was killed");
        Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "cannot read from the backup: {}",
                error.trim_start_matches("libguestfs: error: ")
            ),
            hint_for(error),
        ))
    }
}
