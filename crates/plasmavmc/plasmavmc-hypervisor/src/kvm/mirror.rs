//! Mirrors a running guest's disks. The contents of each active layer are copied into an empty layer on top
//! of a copy of the same backing chain. The target is either on another host, reached over NBD, or on other
//! storage of this host.
//!
//! ```text
//!   mirror ──ready──> send memory and each new write ──guest paused──> send the last writes ──> send the remaining memory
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

/// The names of the NBD sockets in a machine's directory.
const OUT: &str = "disk-out.sock";
pub(super) const IN: &str = "disk-in.sock";
/// The prefix of a mirror job's ID, which is also the name of the block node that the job writes to.
const MIRROR: &str = "mirror";
/// How long the guest may stay paused while its last writes are copied.
const LAST_WRITES: Duration = Duration::from_secs(20);

type Step<'a, T = ()> = BoxFuture<'a, Result<T, HypervisorError>>;

/// The progress of all mirrors of a guest.
#[derive(Debug, Clone, Copy)]
pub struct MirrorProgress {
    pub sent_bytes: u64,
    pub left_bytes: u64,
    /// Whether every mirror has caught up with the guest at least once.
    pub is_ready: bool,
}

/// Controls the disk mirrors of a guest. A disk is identified by its volume ID, or by `None` for a root disk
/// that is not a volume.
pub trait Mirrors: Send {
    /// On the source: creates the socket that [`Self::start`] connects to, once for each disk. The owner
    /// relays each connection to one of the streams that [`Self::inlets`] returns on the target.
    fn outlet(&self) -> io::Result<UnixListener>;

    /// On the target: exports the disks as writable over NBD, and opens one connection for each.
    fn inlets<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> Step<'a, Vec<Box<dyn ConsoleStream>>>;

    /// On the target: stops the NBD server once the guest has arrived, so that nothing else can write to its
    /// disks.
    fn close_inlets(&mut self) -> Step<'_>;

    /// Starts mirroring disks to another host. Once the mirrors are ready, call [`crate::Machine::send`]; the
    /// migration completes them.
    fn start<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> Step<'a>;

    /// Returns the combined progress, or an error if any mirror has failed.
    fn progress(&mut self) -> Step<'_, MirrorProgress>;

    /// Starts mirroring a disk into a volume on this host. Nothing else may touch the disks until
    /// [`Self::end_move`].
    fn start_move<'a>(&'a mut self, from: &'a LayeredDisk, to: &'a VolumeDisk) -> Step<'a>;

    /// Makes both copies identical and durable, and suspends the guest's I/O to the disk. Call it once the
    /// mirror is ready.
    fn hold_move(&mut self) -> Step<'_>;

    /// Lets the guest continue on the new copy if `switch` is set, and on the old one otherwise. Does nothing
    /// if no move is in progress, and a later owner may safely repeat it.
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
                // The root disk's job has no index, because an older agent cleans up only a job of exactly
                // that name.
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

    /// Returns the jobs that mirror to another host.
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

    /// Completes the mirrors while the guest is paused. The migration continues only if every copy is
    /// identical and synced.
    pub(super) async fn finish_mirrors(&mut self) -> Result<(), HypervisorError> {
        let jobs = self.mirror_jobs().await?;
        let names: Vec<&str> = jobs.iter().filter_map(|job| job["id"].as_str()).collect();
        // QEMU still reports `pre-switchover` for a moment after `migrate-continue`. The jobs are gone by
        // then.
        if names.is_empty() {
            return Ok(());
        }
        for name in &names {
            // Cancelling a ready mirror copies the remaining data and leaves the guest on its source disk. A
            // mirror that is not ready fails instead.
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
