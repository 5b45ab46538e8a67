//! Carries checkpoints over a restart: from the memory of a QEMU that ends to [`SavedCheckpoints`], and from
//! there into the next QEMU.
//!
//! ```text
//!   end:    pause ─> copy the bitmaps to their file ─> quit ─> seal
//!   start:  check and remove the seal ─> start paused ─> copy the bitmaps from their file ─> resume
//! ```
//!
//! The guest does not run between a copy and the seal, so no write is missed. A running guest has no seal, so
//! nothing is left to trust after a crash. A failure costs only a full export, and so is merely logged.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;

use super::export::{node_name, node_size};
use super::layers::{LayeredDisk, disk_name};
use super::machine::KvmMachine;
use super::names::DISK;
use crate::error::timed_out;
use crate::export::{CHECKPOINT_PREFIX, CheckpointOwner, SavedBitmap, SavedCheckpoints, within_limits};
use crate::{DiskId, ExitReason, HypervisorError, Machine, MachineSpec, RunState};

/// The node of a bitmap file. If an agent crashes while it is open, the cleanup of exports closes it, because
/// of its prefix.
const FILE_NODE: &str = "export-checkpoints";
/// The most that saving the checkpoints of all disks delays the end of QEMU.
const SAVE_TIMEOUT: Duration = Duration::from_secs(15);

/// One disk's checkpoints, on their way into or out of QEMU.
#[derive(Debug)]
pub(super) struct DiskCheckpoints {
    volume: Option<DiskId>,
    files: SavedCheckpoints,
    /// Newest first.
    bitmaps: Vec<SavedBitmap>,
}

fn owner(spec: &MachineSpec) -> CheckpointOwner {
    CheckpointOwner {
        vm: spec.id.clone(),
        epoch: spec.epoch,
    }
}

/// Returns the saved checkpoints of a guest that is about to boot, and removes their seals.
pub(super) async fn take_saved(spec: &MachineSpec, vm_dir: &Path) -> Vec<DiskCheckpoints> {
    let mut disks = vec![(None, vm_dir.join(DISK))];
    for volume in spec.boot_volume.iter().chain(&spec.volumes) {
        disks.push((Some(volume.id.clone()), volume.path.clone()));
    }
    let mut taken = Vec::new();
    for (volume, active_layer) in disks {
        let files = SavedCheckpoints::of(&active_layer);
        let bitmaps = files.read(&owner(spec)).await;
        let removed = if bitmaps.is_empty() {
            files.discard()
        } else {
            files.unseal()
        };
        if let Err(error) = removed {
            tracing::warn!(%error, "cannot remove a disk's saved checkpoints");
        } else if !bitmaps.is_empty() {
            taken.push(DiskCheckpoints {
                volume,
                files,
                bitmaps,
            });
        }
    }
    taken
}

/// Returns the checkpoints of an entry of `query-named-block-nodes` that are to be saved, newest first.
fn bitmaps_to_save(node: &Value) -> Vec<SavedBitmap> {
    let entries = node["dirty-bitmaps"].as_array().into_iter().flatten();
    let recording = entries.filter(|bitmap| bitmap["recording"] == true);
    let checkpoints = recording.filter_map(|bitmap| {
        let name = bitmap["name"]
            .as_str()
            .filter(|name| name.starts_with(CHECKPOINT_PREFIX))?;
        Some(SavedBitmap {
            name: name.to_owned(),
            granularity_bytes: bitmap["granularity"].as_u64()?.try_into().ok()?,
        })
    });
    within_limits(checkpoints.collect(), node_size(node))
}

impl KvmMachine {
    /// Gives the disks of a guest that has not run yet their checkpoints.
    pub(super) async fn load_checkpoints(&mut self, disks: Vec<DiskCheckpoints>) {
        for disk in disks {
            let loaded = self.load_bitmaps(&disk).await;
            if let Err(error) = loaded.and(disk.files.discard()) {
                tracing::warn!(%error, "cannot load a disk's checkpoints; its next export may be full");
            }
        }
    }

    async fn load_bitmaps(&mut self, disk: &DiskCheckpoints) -> Result<(), HypervisorError> {
        let mut file = disk.files.blockdev()?;
        file["read-only"] = true.into();
        let disk_node = disk_name(disk.volume.as_ref());
        self.copy_bitmaps(file, &disk.bitmaps, FILE_NODE, &disk_node)
            .await
    }

    /// Opens the bitmap `file` as [`FILE_NODE`], copies bitmaps between two nodes, and closes the file.
    async fn copy_bitmaps(
        &mut self,
        mut file: Value,
        bitmaps: &[SavedBitmap],
        source: &str,
        target: &str,
    ) -> Result<(), HypervisorError> {
        let mut actions = Vec::new();
        // QEMU lists the bitmap first that was added last.
        for SavedBitmap {
            name,
            granularity_bytes,
        } in bitmaps.iter().rev()
        {
            let add = json!({
                "node": target, "name": name, "granularity": granularity_bytes, "persistent": target == FILE_NODE,
            });
            actions.push(json!({ "type": "block-dirty-bitmap-add", "data": add }));
            let merge =
                json!({ "node": target, "target": name, "bitmaps": [{ "node": source, "name": name }] });
            actions.push(json!({ "type": "block-dirty-bitmap-merge", "data": merge }));
        }
        file["node-name"] = FILE_NODE.into();
        self.qmp_command("blockdev-add", file).await?;
        // In a transaction, a failed merge cannot leave an empty bitmap, which would claim that nothing changed.
        let copied = self
            .qmp_command("transaction", json!({ "actions": actions }))
            .await;
        // QEMU writes persistent bitmaps when it closes their file. One that it fails to write stays marked as
        // in use, and cannot be loaded.
        self.qmp_command("blockdev-del", json!({ "node-name": FILE_NODE }))
            .await?;
        copied.map(drop)
    }

    pub(super) async fn save_checkpoints_and_end(
        &mut self,
        disks: &[LayeredDisk],
    ) -> Result<ExitReason, HypervisorError> {
        let mut written = Vec::new();
        let result = timeout(SAVE_TIMEOUT, self.write_checkpoints(disks, &mut written)).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(timed_out("saving checkpoints", SAVE_TIMEOUT))) {
            tracing::warn!(%error, "cannot save the checkpoints; the next export may be full");
        }
        let reason = self.end().await?;
        for disk in written {
            if let Err(error) = disk.files.seal(&owner(self.spec()), disk.bitmaps).await {
                tracing::warn!(%error, "cannot seal a disk's checkpoints; its next export is full");
            }
        }
        Ok(reason)
    }

    /// Pauses the guest, and adds each disk to `written` whose bitmap file is complete.
    async fn write_checkpoints(
        &mut self,
        disks: &[LayeredDisk],
        written: &mut Vec<DiskCheckpoints>,
    ) -> Result<(), HypervisorError> {
        // In other states the disks have failed, the guest can wake up by itself, or it has migrated.
        let is_sole_writer = match self.status().await? {
            RunState::Running | RunState::PoweredOff => true,
            RunState::Paused(reason) => reason == "paused",
            RunState::Gone => false,
        };
        if disks.is_empty() || !is_sole_writer {
            return Ok(());
        }
        let complete = false;
        self.clear_export(complete).await?;
        // A mirror or a merge can switch the disk to another file while QEMU quits.
        if self.qmp_command("query-jobs", json!({})).await? != json!([]) {
            return Ok(());
        }

        for disk in disks {
            let node = self.active_node(disk.volume.as_ref()).await?.unwrap_or_default();
            let bitmaps = bitmaps_to_save(&node);
            if bitmaps.is_empty() {
                continue;
            }
            // This also completes the writes in flight, and flushes them.
            self.qmp_command("stop", json!({})).await?;
            if !self.has_active_layer_open(node_name(&node), disk).await? {
                continue;
            }
            let files = SavedCheckpoints::of(&disk.active);
            files.create_empty(node_size(&node)).await?;
            self.copy_bitmaps(files.blockdev()?, &bitmaps, node_name(&node), FILE_NODE)
                .await?;
            written.push(DiskCheckpoints {
                volume: disk.volume.clone(),
                files,
                bitmaps,
            });
        }
        Ok(())
    }
}
