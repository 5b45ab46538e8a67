//! Mirrors of a running guest's disks: what each active layer holds goes into an empty layer on a copy of the same chain. That is
//! on another host, over NBD, or on other storage of this one.
//!
//! ```text
//!   mirror ──ready──> the memory is sent, and so is each write ──the guest is paused──> the last writes ──> the rest of the memory
//! ```

use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::jobs::POLL;
use super::layers::{LayeredDisk, RELOCATE, disk_name};
use super::machine::KvmMachine;
use crate::folders::timed_out;
use crate::serial::{connect, listen};
use crate::{ConsoleStream, DiskId, HypervisorError, VolumeDisk};

/// Sockets in the machines' directories.
const OUT: &str = "disk-out.sock";
pub(super) const IN: &str = "disk-in.sock";
/// Begins the name of a job, and of the node that it writes to.
const MIRROR: &str = "mirror";
/// How long the guest may be paused for its last writes.
const LAST_WRITES: Duration = Duration::from_secs(20);

type Step<'a, T = ()> = BoxFuture<'a, Result<T, HypervisorError>>;

/// The progress of all mirrors of a guest.
#[derive(Debug, Clone, Copy)]
pub struct MirrorProgress {
    /// Bytes copied.
    pub sent_bytes: u64,
    /// Bytes left.
    pub left_bytes: u64,
    /// Each has caught up once.
    pub is_ready: bool,
}

/// The mirrors of a guest. A disk is named by its volume, or `None` for a root disk that is no volume.
pub trait Mirrors: Send {
    /// Where [`Self::start`] connects, once for each disk. The owner relays each connection to one of the target's [`Self::inlets`].
    ///
    /// # Errors
    /// When the socket cannot be created.
    fn outlet(&self) -> io::Result<UnixListener>;

    /// On a machine that waits for a guest: makes the disks writable, and opens as many connections.
    fn inlets<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> Step<'a, Vec<Box<dyn ConsoleStream>>>;

    /// The guest has arrived: nobody else writes to its disks.
    fn close_inlets(&mut self) -> Step<'_>;

    /// Starts to mirror disks to another host. Once they are ready, [`crate::Machine::send`] may follow, and completes them.
    fn start<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> Step<'a>;

    /// Fails if a mirror has failed.
    fn progress(&mut self) -> Step<'_, MirrorProgress>;

    /// Starts to mirror a disk into a volume on this host. Nothing else may touch the disks until [`Self::end_move`].
    fn start_move<'a>(&'a mut self, from: &'a LayeredDisk, to: &'a VolumeDisk) -> Step<'a>;

    /// Once the mirror is ready: makes both copies equal and durable, and holds the guest's requests to the disk.
    fn hold_move(&mut self) -> Step<'_>;

    /// Lets the guest continue on the new copy or on the old one. Does nothing without a move, and may be repeated by a later owner.
    fn end_move(&mut self, switch: bool) -> Step<'_>;
}

impl Mirrors for KvmMachine {
    fn outlet(&self) -> io::Result<UnixListener> {
        listen(self.folder(), OUT)
    }

    fn inlets<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> Step<'a, Vec<Box<dyn ConsoleStream>>> {
        Box::pin(async move {
            self.start_nbd_server(IN).await?;
            let mut streams: Vec<Box<dyn ConsoleStream>> = Vec::new();
            for name in disks.iter().map(|disk| disk_name(disk.as_ref())) {
                self.ask(
                    "block-export-add",
                    json!({ "type": "nbd", "id": name, "node-name": name, "writable": true }),
                )
                .await?;
                let stream = connect(self.folder(), IN).await;
                streams.push(Box::new(
                    stream.map_err(HypervisorError::io("connect to", self.folder().join(IN)))?,
                ));
            }
            Ok(streams)
        })
    }

    fn close_inlets(&mut self) -> Step<'_> {
        Box::pin(async { self.ask("nbd-server-stop", json!({})).await.map(drop) })
    }

    fn start<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> Step<'a> {
        Box::pin(async move {
            for (index, disk) in disks.iter().enumerate() {
                // An older agent cleans up only the root disk's, by this name.
                let name = disk
                    .as_ref()
                    .map_or_else(|| MIRROR.to_owned(), |_| format!("{MIRROR}{index}"));
                let source = self.active_name(disk.as_ref()).await?;
                let export = disk_name(disk.as_ref());
                let target = json!({ "driver": "nbd", "node-name": name, "export": export, "server": { "type": "unix", "path": OUT } });
                self.ask("blockdev-add", target).await?;
                let job = json!({ "job-id": name, "device": source, "target": name, "sync": "top", "auto-dismiss": false });
                self.ask("blockdev-mirror", job).await?;
            }
            Ok(())
        })
    }

    fn progress(&mut self) -> Step<'_, MirrorProgress> {
        Box::pin(async {
            let mut jobs = self.mirror_jobs().await?;
            jobs.extend(self.job(RELOCATE).await?);
            if let Some(job) = jobs.iter().find(|job| job["status"] == "concluded") {
                let why = job["error"].as_str().unwrap_or("it ended early");
                return Err(HypervisorError::Monitor(format!("the copy failed: {why}")));
            }
            let sum = |field: &str| jobs.iter().filter_map(|job| job[field].as_u64()).sum::<u64>();
            Ok(MirrorProgress {
                sent_bytes: sum("current-progress"),
                left_bytes: sum("total-progress").saturating_sub(sum("current-progress")),
                is_ready: jobs.iter().all(|job| job["status"] == "ready"),
            })
        })
    }

    fn start_move<'a>(&'a mut self, from: &'a LayeredDisk, to: &'a VolumeDisk) -> Step<'a> {
        Box::pin(self.start_relocation(from, to))
    }

    fn hold_move(&mut self) -> Step<'_> {
        Box::pin(self.hold_relocation())
    }

    fn end_move(&mut self, switch: bool) -> Step<'_> {
        Box::pin(self.end_relocation(switch))
    }
}

impl KvmMachine {
    pub(super) const fn has_own_disk(&self) -> bool {
        self.spec().boot_volume.is_none()
    }

    pub(super) async fn start_nbd_server(&mut self, socket: &str) -> Result<(), HypervisorError> {
        let address = json!({ "addr": { "type": "unix", "data": { "path": socket } } });
        self.ask("nbd-server-start", address).await.map(drop)
    }

    /// The jobs that mirror to another host.
    pub(super) async fn mirror_jobs(&mut self) -> Result<Vec<Value>, HypervisorError> {
        let jobs = self.ask("query-jobs", json!({})).await?;
        let is_mirror = |job: &&Value| job["id"].as_str().is_some_and(|id| id.starts_with(MIRROR));
        Ok(jobs
            .as_array()
            .into_iter()
            .flatten()
            .filter(is_mirror)
            .cloned()
            .collect())
    }

    pub(super) async fn clear_mirrors(&mut self) -> Result<(), HypervisorError> {
        let nodes = self
            .ask("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let names = nodes
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|node| node["node-name"].as_str());
        for name in names.filter(|name| name.starts_with(MIRROR)).collect::<Vec<_>>() {
            self.clear_job(name, name).await?;
        }
        Ok(())
    }

    /// With the guest paused: the migration continues only if all copies are equal and synced.
    pub(super) async fn finish_mirrors(&mut self) -> Result<(), HypervisorError> {
        let jobs = self.mirror_jobs().await?;
        let names: Vec<&str> = jobs.iter().filter_map(|job| job["id"].as_str()).collect();
        // QEMU still reports the pause for a moment after it was told to continue.
        if names.is_empty() {
            return Ok(());
        }
        for name in &names {
            // For a mirror that is ready, this copies the rest and leaves the guest on its own disk. For any other it fails.
            self.ask("block-job-cancel", json!({ "device": name })).await?;
        }
        let done = async {
            while self
                .mirror_jobs()
                .await?
                .iter()
                .any(|job| job["status"] != "concluded")
            {
                sleep(POLL).await;
            }
            for name in &names {
                self.job_is_done(name, name).await?;
            }
            Ok::<_, HypervisorError>(())
        };
        timeout(LAST_WRITES, done)
            .await
            .map_err(|_| timed_out("copying the last writes", LAST_WRITES))??;
        self.ask("migrate-continue", json!({ "state": "pre-switchover" }))
            .await
            .map(drop)
    }
}
