//! Mirrors a running guest's disks, either to another host over NBD or to other storage of this host.
//!
//! A disk is a chain of qcow2 files (*layers*), of which the guest writes only the top, *active* one. The
//! target already has a copy of the lower layers, so a mirror job copies only the active layer. A live
//! migration with such jobs has these phases:
//!
//! 1. The jobs copy the disks. They are then *ready*, and pass on each new write.
//! 2. QEMU sends the memory, and pauses the guest near the end.
//! 3. The jobs copy the last writes and end (`finish_mirrors`).
//! 4. QEMU sends the remaining memory.
//!
//! A disk is named by an `Option<DiskId>`: the ID of a volume, or `None` for the VM's root disk.

use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::jobs::JOB_POLL_INTERVAL;
use super::layers::{LayeredDisk, RELOCATE, disk_name};
use super::machine::KvmMachine;
use crate::error::timed_out;
use crate::live_disks::MirrorFuture;
pub use crate::live_disks::{MirrorProgress, Mirrors};
use crate::serial::{connect, listen};
use crate::{ConsoleStream, DiskId, HypervisorError, VolumeDisk};

/// The names of the NBD sockets in a machine's directory.
const MIRROR_OUT_SOCKET: &str = "disk-out.sock";
pub(super) const MIRROR_IN_SOCKET: &str = "disk-in.sock";
/// The prefix of a mirror job's ID, which is also the name of the block node that the job writes to.
const MIRROR_PREFIX: &str = "mirror";
/// A guest's write completes only once the target has it too. The guest therefore cannot outrun the mirror.
pub(super) const COPY_MODE: &str = "write-blocking";
/// How long the guest may stay paused while its last writes are copied.
const FINAL_SYNC_TIMEOUT: Duration = Duration::from_secs(20);

impl Mirrors for KvmMachine {
    fn listen_for_outgoing(&self) -> io::Result<UnixListener> {
        listen(self.dir(), MIRROR_OUT_SOCKET)
    }

    fn open_incoming<'a>(
        &'a mut self,
        disks: &'a [Option<DiskId>],
    ) -> MirrorFuture<'a, Vec<Box<dyn ConsoleStream>>> {
        Box::pin(async move {
            self.start_nbd_server(MIRROR_IN_SOCKET).await?;
            let mut streams: Vec<Box<dyn ConsoleStream>> = Vec::new();
            for name in disks.iter().map(|disk| disk_name(disk.as_ref())) {
                self.qmp_command(
                    "block-export-add",
                    json!({ "type": "nbd", "id": name, "node-name": name, "writable": true }),
                )
                .await?;
                let connected = connect(self.dir(), MIRROR_IN_SOCKET).await;
                let socket_path = self.dir().join(MIRROR_IN_SOCKET);
                let stream = connected.map_err(HypervisorError::io("connect to", socket_path))?;
                streams.push(Box::new(stream));
            }
            Ok(streams)
        })
    }

    fn close_incoming(&mut self) -> MirrorFuture<'_> {
        Box::pin(async { self.qmp_command("nbd-server-stop", json!({})).await.map(drop) })
    }

    fn start<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> MirrorFuture<'a> {
        Box::pin(async move {
            for (index, disk) in disks.iter().enumerate() {
                // The name serves as the job's ID and as the name of its target node. That of the root disk
                // has no index, because an older agent cleans up only a job of exactly that name.
                let name = match disk {
                    None => MIRROR_PREFIX.to_owned(),
                    Some(_) => format!("{MIRROR_PREFIX}{index}"),
                };
                let source = self.active_name(disk.as_ref()).await?;
                let export = disk_name(disk.as_ref());
                let target = json!({
                    "driver": "nbd", "node-name": name, "export": export,
                    "server": { "type": "unix", "path": MIRROR_OUT_SOCKET },
                });
                self.qmp_command("blockdev-add", target).await?;
                let job = json!({
                    "job-id": name, "device": source, "target": name, "sync": "top", "copy-mode": COPY_MODE,
                    "auto-dismiss": false,
                });
                self.qmp_command("blockdev-mirror", job).await?;
            }
            Ok(())
        })
    }

    fn progress(&mut self) -> MirrorFuture<'_, MirrorProgress> {
        Box::pin(async {
            let mut jobs = self.mirror_jobs().await?;
            // Add the job that moves a disk within this host, if there is such a job.
            jobs.extend(self.query_job(RELOCATE).await?);
            // A mirror runs until it is told to stop, so one that has concluded has failed.
            if let Some(job) = jobs.iter().find(|job| job["status"] == "concluded") {
                let reason = job["error"].as_str().unwrap_or("it ended early");
                return Err(HypervisorError::Monitor(format!("the copy failed: {reason}")));
            }
            let sum = |field: &str| jobs.iter().filter_map(|job| job[field].as_u64()).sum::<u64>();
            Ok(MirrorProgress {
                sent_bytes: sum("current-progress"),
                remaining_bytes: sum("total-progress").saturating_sub(sum("current-progress")),
                is_ready: jobs.iter().all(|job| job["status"] == "ready"),
            })
        })
    }

    fn start_move<'a>(&'a mut self, from: &'a LayeredDisk, to: &'a VolumeDisk) -> MirrorFuture<'a> {
        Box::pin(self.start_relocation(from, to))
    }

    fn hold_move(&mut self) -> MirrorFuture<'_> {
        Box::pin(self.hold_relocation())
    }

    fn end_move(&mut self, switch: bool) -> MirrorFuture<'_> {
        Box::pin(self.end_relocation(switch))
    }
}

impl KvmMachine {
    /// Whether the root disk is a file in the VM's directory, rather than a volume.
    pub(super) const fn has_root_overlay(&self) -> bool {
        self.spec().boot_volume.is_none()
    }

    pub(super) async fn start_nbd_server(&mut self, socket: &str) -> Result<(), HypervisorError> {
        let address = json!({ "addr": { "type": "unix", "data": { "path": socket } } });
        self.qmp_command("nbd-server-start", address).await.map(drop)
    }

    /// Returns the jobs that mirror to another host.
    pub(super) async fn mirror_jobs(&mut self) -> Result<Vec<Value>, HypervisorError> {
        let jobs = self.qmp_command("query-jobs", json!({})).await?;
        let is_mirror = |job: &&Value| job["id"].as_str().is_some_and(|id| id.starts_with(MIRROR_PREFIX));
        Ok(jobs
            .as_array()
            .into_iter()
            .flatten()
            .filter(is_mirror)
            .cloned()
            .collect())
    }

    /// Ends the jobs that mirror to another host, and closes their target nodes.
    pub(super) async fn clear_mirrors(&mut self) -> Result<(), HypervisorError> {
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let names: Vec<&str> = nodes
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|node| node["node-name"].as_str())
            .filter(|name| name.starts_with(MIRROR_PREFIX))
            .collect();
        for name in names {
            // A job and its target node have the same name.
            self.clear_job(name, name).await?;
        }
        Ok(())
    }

    /// Completes the mirrors while the guest is paused. The migration continues only if every copy is
    /// identical and synced.
    pub(super) async fn finish_mirrors(&mut self) -> Result<(), HypervisorError> {
        let jobs = self.mirror_jobs().await?;
        let names: Vec<&str> = jobs.iter().filter_map(|job| job["id"].as_str()).collect();
        // QEMU still reports `pre-switchover` for a moment after `migrate-continue`, so this may be called
        // again. The jobs are gone by then, and nothing is left to do.
        if names.is_empty() {
            return Ok(());
        }
        for name in &names {
            // Cancelling a ready mirror copies the remaining data and leaves the guest on its source disk. A
            // mirror that is not ready fails instead.
            self.qmp_command("block-job-cancel", json!({ "device": name }))
                .await?;
        }
        let final_sync = async {
            while self.has_unfinished_mirror().await? {
                sleep(JOB_POLL_INTERVAL).await;
            }
            for name in &names {
                // This clears the job and its target node, which share a name, and fails if the job did.
                self.job_is_done(name, name).await?;
            }
            Ok::<_, HypervisorError>(())
        };
        timeout(FINAL_SYNC_TIMEOUT, final_sync)
            .await
            .map_err(|_| timed_out("copying the last writes", FINAL_SYNC_TIMEOUT))??;
        self.qmp_command("migrate-continue", json!({ "state": "pre-switchover" }))
            .await
            .map(drop)
    }

    async fn has_unfinished_mirror(&mut self) -> Result<bool, HypervisorError> {
        let jobs = self.mirror_jobs().await?;
        Ok(jobs.iter().any(|job| job["status"] != "concluded"))
    }
}
