//! Moves a disk of a running guest to other storage on the same host.
//!
//! ```text
//!   mirror ──ready──> job-complete ──pending──> job-finalize: the guest uses the new copy
//!                                       └─────> job-cancel:   it keeps the old one
//! ```
//!
//! While the job is pending, both copies have the same contents and QEMU blocks the guest's I/O, so either
//! copy may be chosen.
//!
//! A disk is a chain of qcow2 files (*layers*). It is either a volume or the VM's *root disk*, which has no
//! ID. A root disk that is moved becomes a volume, the VM's boot volume.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::live::{bitmap_copy_actions, disk_name};
use super::{Chain, LayeredDisk, graph};
use crate::error::timed_out;
use crate::files::remove_file;
use crate::kvm::jobs::JOB_POLL_INTERVAL;
use crate::kvm::machine::KvmMachine;
use crate::kvm::mirror::COPY_MODE;
use crate::live_disks::Mirrors;
use crate::{DiskId, HypervisorError, Machine, VolumeDisk};

/// The ID of the mirror job.
pub(in crate::kvm) const RELOCATE: &str = "relocate";
const RECORD_FILE: &str = "relocate.json";
/// How long the job may take, after `job-complete`, to catch up with the guest's latest writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// A relocation in progress, written to `relocate.json` before the job starts.
#[derive(Serialize, Deserialize)]
struct Relocation {
    /// `None` for a root disk, which becomes the boot volume.
    from: Option<DiskId>,
    to: VolumeDisk,
    source_node: String,
    target_node: String,
}

impl KvmMachine {
    /// Starts mirroring the active (top) layer of `from`. The file of `to` and its lower layers must exist.
    pub(in crate::kvm) async fn start_relocation(
        &mut self,
        from: &LayeredDisk,
        to: &VolumeDisk,
    ) -> Result<(), HypervisorError> {
        let source_node = self.active_name(from.volume.as_ref()).await?;
        let volume_name = disk_name(Some(&to.id));
        // A node's name is the disk's name plus a counter. A volume keeps its ID when it moves, so the new
        // node takes the next counter. A root disk becomes a new volume, whose name no node has yet.
        let is_volume = from.volume.is_some();
        let target_node = if is_volume {
            graph::next_name(&source_node, &volume_name)?
        } else {
            volume_name
        };
        // A volume has no base image, so an active layer that is backed directly by an image is copied
        // together with the image's data.
        let chain = Chain::read(&from.active)?;
        let sync = if chain.frozen.is_empty() && chain.image.is_some() {
            "full"
        } else {
            "top"
        };
        let job = json!({
            "job-id": RELOCATE, "device": source_node, "target": target_node, "sync": sync,
            "copy-mode": COPY_MODE, "auto-finalize": false, "auto-dismiss": false,
        });
        let no_base_image = None;
        let target = graph::blockdev(&target_node, &to.path, no_base_image)?;

        let record = Relocation {
            from: from.volume.clone(),
            to: to.clone(),
            source_node,
            target_node,
        };
        self.write_record(RECORD_FILE, &record)?;
        self.qmp_command("blockdev-add", target).await?;
        self.qmp_command("blockdev-mirror", job).await.map(drop)
    }

    /// Drives the mirror job to the pending state. The guest's I/O then stays blocked until `end_relocation`.
    pub(in crate::kvm) async fn hold_relocation(&mut self) -> Result<(), HypervisorError> {
        let record: Relocation = self
            .read_record(RECORD_FILE)?
            .ok_or_else(|| HypervisorError::Invalid("no disk is being moved".to_owned()))?;
        // Copy the dirty bitmaps so that the next backup stays incremental. From then on, the mirrored writes
        // keep them current.
        let source = self.query_node(&record.source_node).await?.unwrap_or_default();
        self.qmp_command(
            "transaction",
            json!({ "actions": bitmap_copy_actions(&source, &record.target_node) }),
        )
        .await?;
        self.qmp_command("job-complete", json!({ "id": RELOCATE }))
            .await?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while !self.is_relocation_pending().await? {
            // Called only for its error, which reports a job that has failed.
            self.progress().await?;
            if Instant::now() > deadline {
                return Err(timed_out("catching up with the guest's writes", CATCH_UP_TIMEOUT));
            }
            sleep(JOB_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn is_relocation_pending(&mut self) -> Result<bool, HypervisorError> {
        let job = self.query_job(RELOCATE).await?;
        Ok(job.is_some_and(|job| job["status"] == "pending"))
    }

    /// Ends the relocation. The guest switches to the new copy if `switch` is set, and keeps the old one
    /// otherwise.
    pub(in crate::kvm) async fn end_relocation(&mut self, switch: bool) -> Result<(), HypervisorError> {
        let Some(record) = self.read_record::<Relocation>(RECORD_FILE)? else {
            return Ok(());
        };
        if switch {
            self.switch_to_copy(record).await?;
        } else {
            self.clear_job(RELOCATE, &record.target_node).await?;
        }
        remove_file(&self.dir().join(RECORD_FILE))
    }

    /// Finalizes the job and closes the old copy. Skips steps that are done, so that it can be repeated.
    async fn switch_to_copy(&mut self, record: Relocation) -> Result<(), HypervisorError> {
        if self.is_relocation_pending().await? {
            self.qmp_command("job-finalize", json!({ "id": RELOCATE }))
                .await?;
        }
        if let Some(job) = self.query_job(RELOCATE).await? {
            if let Some(reason) = job["error"].as_str() {
                // Kill QEMU, because the guest would keep writing to a copy that is about to be discarded.
                self.end().await?;
                return Err(HypervisorError::Monitor(format!(
                    "cannot switch to the moved disk: {reason}"
                )));
            }
            self.qmp_command("job-dismiss", json!({ "id": RELOCATE })).await?;
        }

        // Close the nodes of the old copy. A moved volume's new node is listed too, because it has the same
        // ID.
        for node in self.nodes_of(record.from.as_ref()).await? {
            if node["node-name"] != record.target_node {
                self.qmp_command("blockdev-del", json!({ "node-name": node["node-name"] }))
                    .await?;
            }
        }
        let was_root_disk = record.from.is_none();
        if was_root_disk {
            self.set_boot_volume(record.to)?;
        }
        Ok(())
    }
}
