//! A guest's own disk goes along to another host: what its overlay holds, over NBD, into an empty layer on the same chain there.
//!
//! ```text
//!   mirror ──ready──> the memory travels, and so does each write ──the guest stands still──> the last writes ──> the rest of it
//! ```

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::command::ROOT;
use super::jobs::POLL;
use super::machine::KvmMachine;
use crate::folders::timed_out;
use crate::serial::connect;
use crate::{ConsoleStream, HypervisorError};

/// Sockets in the machines' folders.
pub(super) const OUT: &str = "disk-out.sock";
pub(super) const IN: &str = "disk-in.sock";
/// The job, and the node that it writes to.
pub(super) const MIRROR: &str = "mirror";
/// So long may the guest stand still for its last writes.
const LAST_WRITES: Duration = Duration::from_secs(20);
/// A copy that does not get on for so long never will.
const STALL: Duration = Duration::from_secs(120);

impl KvmMachine {
    pub(super) const fn has_own_disk(&self) -> bool {
        self.spec().boot_volume.is_none()
    }

    pub(super) async fn start_nbd_server(&mut self, socket: &str) -> Result<(), HypervisorError> {
        let address = json!({ "addr": { "type": "unix", "data": { "path": socket } } });
        self.ask("nbd-server-start", address).await.map(drop)
    }

    pub(super) async fn export_disk(&mut self) -> Result<Box<dyn ConsoleStream>, HypervisorError> {
        self.start_nbd_server(IN).await?;
        self.ask(
            "block-export-add",
            json!({ "type": "nbd", "id": MIRROR, "node-name": ROOT, "writable": true }),
        )
        .await?;
        let stream = connect(self.folder(), IN).await;
        Ok(Box::new(stream.map_err(HypervisorError::io(
            "connect to",
            self.folder().join(IN),
        ))?))
    }

    /// Returns when the other host has caught up once. The caller sets the limit.
    pub(super) async fn begin_mirror(&mut self) -> Result<(), HypervisorError> {
        let source = self.active_name(None).await?;
        let target = json!({ "driver": "nbd", "node-name": MIRROR, "export": ROOT, "server": { "type": "unix", "path": OUT } });
        self.ask("blockdev-add", target).await?;
        let job = json!({ "job-id": MIRROR, "device": source, "target": MIRROR, "sync": "top", "auto-dismiss": false });
        self.ask("blockdev-mirror", job).await?;
        let (mut copied, mut since) = (Value::Null, Instant::now());
        loop {
            let job = self.job(MIRROR).await?.unwrap_or_default();
            if job["status"] == "ready" {
                return Ok(());
            }
            self.job_is_done(MIRROR, MIRROR).await?;
            if job["current-progress"] != copied {
                (copied, since) = (job["current-progress"].clone(), Instant::now());
            } else if since.elapsed() > STALL {
                return Err(timed_out("copying the next bytes of the disk", STALL));
            }
            sleep(POLL).await;
        }
    }

    /// With the guest standing still: the migration goes on only if both disks are the same, and synced.
    pub(super) async fn finish_mirror(&mut self) -> Result<(), HypervisorError> {
        // For a mirror that is ready, this copies the rest and leaves the guest on its own disk.
        self.ask("block-job-cancel", json!({ "device": MIRROR })).await?;
        let done = async {
            while !self.job_is_done(MIRROR, MIRROR).await? {
                sleep(POLL).await;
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
