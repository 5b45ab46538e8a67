//! Exports the disks of a running guest as they were at one point in time ("image fleecing").
//!
//! ```text
//! guest ──> copy-before-write ──> disk <──backing── scratch file ──> NBD export
//!                  └────────── old data ──────────────^
//! ```
//!
//! The scratch file is unlinked and holds only the old data that the guest overwrites during the export.
//!
//! A checkpoint is a dirty bitmap on the disk. It is never cleared, so no failure can lose a change, and it
//! lasts until the QEMU process exits. The scratch node has a frozen bitmap with the new checkpoint's name.
//! That bitmap holds the changes to export, and also records which checkpoint to remove after a failure.
//! Checkpoints are grouped into *series*, so that independent chains of backups do not disturb each other.

use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::volume_file;
use crate::export::{Checkpoint, DiskReader, LiveExport};
use crate::files::remove_file;
use crate::{DiskId, HypervisorError, serial};

/// Followed by a disk's index, this names the disk's scratch node, backup job and NBD export.
const SCRATCH_PREFIX: &str = "export-";
/// The name of the scratch file, which is unlinked once QEMU has opened it.
const SCRATCH_FILE: &str = "export.qcow2";
/// The names of the job, node and file of a backup that an older agent may have left in a running guest.
const LEGACY_BACKUP: &str = "backup";
pub(super) const LEGACY_BACKUP_FILE: &str = "backup.qcow2";
const SOCKET: &str = "export.sock";
/// The prefix of a checkpoint's bitmap name.
const CHECKPOINT_PREFIX: &str = "checkpoint:";
/// The maximum number of checkpoints of other series that a disk keeps.
const MAX_OTHER_CHECKPOINTS: usize = 32;

/// The NBD export of one disk.
struct DiskExport {
    /// The name of the scratch node, and of the export.
    scratch: String,
    /// The name of the bitmap of changed ranges. `None` if the disk is exported in full.
    changes: Option<String>,
}

fn checkpoint_bitmaps(node: &Value) -> impl Iterator<Item = &str> {
    let entries = node["dirty-bitmaps"].as_array().into_iter().flatten();
    let names = entries.filter_map(|bitmap| bitmap["name"].as_str());
    names.filter(|name| name.starts_with(CHECKPOINT_PREFIX))
}

fn node_name(node: &Value) -> &str {
    node["node-name"].as_str().unwrap_or_default()
}

fn node_size(node: &Value) -> u64 {
    node["image"]["virtual-size"].as_u64().unwrap_or(0)
}

impl Checkpoint {
    fn series_prefix(&self) -> String {
        format!("{CHECKPOINT_PREFIX}{}:", self.series)
    }

    /// Returns the bitmap name for a checkpoint. It includes the disk's size, so that a resized disk is
    /// exported in full.
    fn bitmap_name(&self, name: &str, disk: &Value) -> String {
        format!("{}{name}:{}", self.series_prefix(), node_size(disk))
    }

    fn validate(&self) -> Result<(), HypervisorError> {
        let is_valid = |name: &String| {
            (1..=64).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        };
        let mut names = [&self.series, &self.name].into_iter().chain(&self.since);
        if names.all(is_valid) && self.since.as_ref() != Some(&self.name) {
            return Ok(());
        }
        let rule = "checkpoint names must be distinct and have 1 to 64 letters, digits and hyphens";
        Err(HypervisorError::Invalid(rule.to_owned()))
    }
}

impl LiveExport for KvmMachine {
    fn prepare<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.add_scratch_nodes(disks))
    }

    fn start<'a>(
        &'a mut self,
        disks: &'a [Option<DiskId>],
        checkpoint: Option<&'a Checkpoint>,
    ) -> BoxFuture<'a, Result<Vec<DiskReader>, HypervisorError>> {
        Box::pin(self.start_fleecing(disks, checkpoint))
    }

    fn finish(&mut self, complete: bool) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.clear_export(complete))
    }
}

impl KvmMachine {
    async fn disk_node(&mut self, disk: Option<&DiskId>) -> Result<Value, HypervisorError> {
        let not_attached = || HypervisorError::Busy("a volume is still being attached");
        self.active_node(disk).await?.ok_or_else(not_attached)
    }

    /// Opens an empty scratch file for each disk. `None` stands for a root disk that is not a volume.
    async fn add_scratch_nodes(&mut self, disks: &[Option<DiskId>]) -> Result<(), HypervisorError> {
        // Discard whatever an interrupted export has left.
        let complete = false;
        self.clear_export(complete).await?;
        self.cancel_merges().await?;
        let jobs = self.qmp_command("query-jobs", json!({})).await?;
        if jobs
            .as_array()
            .into_iter()
            .flatten()
            .any(|job| job["status"] != "concluded")
        {
            return Err(HypervisorError::Busy("a disk of the VM is being copied"));
        }

        self.refresh_limits().await?;
        let path = self.dir().join(SCRATCH_FILE);
        for (index, disk) in disks.iter().enumerate() {
            let disk = self.disk_node(disk.as_ref()).await?;
            volume_file::create_empty(&path, node_size(&disk)).await?;
            let scratch = json!({
                "driver": "qcow2", "node-name": format!("{SCRATCH_PREFIX}{index}"), "backing": node_name(&disk),
                "file": { "driver": "file", "filename": path },
            });
            self.qmp_command("blockdev-add", scratch).await?;
            remove_file(&path)?;
        }
        Ok(())
    }

    /// Starts copy-before-write on all disks in one transaction, so that they share one point in time, and
    /// opens a reader for each.
    async fn start_fleecing(
        &mut self,
        disks: &[Option<DiskId>],
        checkpoint: Option<&Checkpoint>,
    ) -> Result<Vec<DiskReader>, HypervisorError> {
        let mut jobs = Vec::new();
        let mut bitmap_actions = Vec::new();
        let mut exports = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let disk = self.disk_node(disk.as_ref()).await?;
            let scratch = format!("{SCRATCH_PREFIX}{index}");
            jobs.push(json!({ "type": "blockdev-backup", "data": {
                "job-id": scratch, "device": node_name(&disk), "target": scratch, "sync": "none", "auto-dismiss": false,
            }}));
            let changes = match checkpoint {
                Some(checkpoint) => {
                    self.prepare_checkpoint(&disk, &scratch, checkpoint, &mut bitmap_actions)
                        .await?
                }
                None => None,
            };
            exports.push(DiskExport { scratch, changes });
        }
        // The jobs come first, because they block the guest's writes until the transaction ends.
        jobs.append(&mut bitmap_actions);
        self.qmp_command("transaction", json!({ "actions": jobs }))
            .await?;

        self.open_export_readers(exports, checkpoint).await
    }

    /// Exports each scratch node, and connects a reader to it.
    async fn open_export_readers(
        &mut self,
        exports: Vec<DiskExport>,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<Vec<DiskReader>, HypervisorError> {
        self.start_nbd_server(SOCKET).await?;
        let mut readers = Vec::new();
        for DiskExport { scratch, changes } in exports {
            let mut export = json!({ "type": "nbd", "id": scratch, "node-name": scratch });
            if let Some(changes) = &changes {
                export["bitmaps"] = json!([changes]);
            }
            self.qmp_command("block-export-add", export).await?;
            let stream = serial::connect(self.dir(), SOCKET).await;
            let stream = stream.map_err(HypervisorError::io("connect to", SOCKET))?;
            let bitmap = changes
                .as_deref()
                .zip(checkpoint.map(|checkpoint| checkpoint.granularity_bytes));
            readers.push(DiskReader::connect(stream, &scratch, bitmap).await?);
        }
        Ok(readers)
    }

    /// Removes a disk's outdated checkpoints, and appends the actions that create the new one. Returns the
    /// name of the scratch node's bitmap if the changes since the earlier checkpoint are known.
    async fn prepare_checkpoint(
        &mut self,
        disk: &Value,
        scratch: &str,
        checkpoint: &Checkpoint,
        actions: &mut Vec<Value>,
    ) -> Result<Option<String>, HypervisorError> {
        checkpoint.validate()?;
        let node = node_name(disk);
        let new_bitmap = checkpoint.bitmap_name(&checkpoint.name, disk);
        let since = checkpoint
            .since
            .as_ref()
            .map(|since| checkpoint.bitmap_name(since, disk));
        // The earlier checkpoint is gone if QEMU has restarted or the disk was resized.
        let since = since.filter(|since| checkpoint_bitmaps(disk).any(|name| name == since));

        self.remove_outdated_checkpoints(disk, checkpoint, since.as_deref())
            .await?;

        // The disk's bitmap records writes from now on. The scratch node's bitmap stays frozen.
        for (node, disabled) in [(node, false), (scratch, true)] {
            actions.push(json!({ "type": "block-dirty-bitmap-add", "data": {
                "node": node, "name": new_bitmap, "granularity": checkpoint.granularity_bytes, "disabled": disabled,
            }}));
        }
        let Some(since) = since else {
            return Ok(None);
        };
        actions.push(json!({ "type": "block-dirty-bitmap-merge", "data": {
            "node": scratch, "target": new_bitmap, "bitmaps": [{ "node": node, "name": since }],
        }}));
        Ok(Some(new_bitmap))
    }

    async fn remove_outdated_checkpoints(
        &mut self,
        disk: &Value,
        checkpoint: &Checkpoint,
        since: Option<&str>,
    ) -> Result<(), HypervisorError> {
        let node = node_name(disk);
        let prefix = checkpoint.series_prefix();
        let (same_series, other_series): (Vec<_>, Vec<_>) =
            checkpoint_bitmaps(disk).partition(|name| name.starts_with(&prefix));
        // Of this series, keep only `since`. Of other series, keep the newest, which QEMU lists first.
        for name in same_series
            .into_iter()
            .chain(other_series.into_iter().skip(MAX_OTHER_CHECKPOINTS))
        {
            if Some(name) != since {
                self.qmp_command("block-dirty-bitmap-remove", json!({ "node": node, "name": name }))
                    .await?;
            }
        }
        Ok(())
    }

    /// Removes all state of an export, however far it got. The new checkpoint is kept only if the export is
    /// `complete`.
    async fn clear_export(&mut self, complete: bool) -> Result<(), HypervisorError> {
        remove_file(&self.dir().join(SCRATCH_FILE))?;
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let nodes = nodes.as_array().into_iter().flatten();
        let (scratches, disks): (Vec<_>, Vec<_>) =
            nodes.partition(|node| node_name(node).starts_with(SCRATCH_PREFIX));
        if disks.iter().any(|node| node_name(node) == LEGACY_BACKUP) {
            self.clear_job(LEGACY_BACKUP, LEGACY_BACKUP).await?;
            remove_file(&self.dir().join(LEGACY_BACKUP_FILE))?;
        }
        if scratches.is_empty() {
            // There is no export. Any running NBD server belongs to an incoming migration, and must not be
            // stopped.
            return Ok(());
        }
        // This fails if the export never started the server. If it fails for another reason, closing the
        // nodes below fails too.
        let _ = self.qmp_command("nbd-server-stop", json!({})).await;

        let new_checkpoints: Vec<&str> = scratches
            .iter()
            .flat_map(|node| checkpoint_bitmaps(node))
            .collect();
        if !complete {
            for disk in disks {
                for name in checkpoint_bitmaps(disk).filter(|name| new_checkpoints.contains(name)) {
                    let bitmap = json!({ "node": node_name(disk), "name": name });
                    self.qmp_command("block-dirty-bitmap-remove", bitmap).await?;
                }
            }
        }

        // A job that is no longer running may have let the guest overwrite data before it was exported.
        let mut intact = true;
        for name in scratches.iter().map(|node| node_name(node)) {
            intact &= self
                .query_job(name)
                .await?
                .is_some_and(|job| job["status"] == "running");
            self.clear_job(name, name).await?;
        }
        if complete && !intact {
            let message = "copy-before-write ended early, so the export is inconsistent";
            return Err(HypervisorError::Monitor(message.to_owned()));
        }
        Ok(())
    }
}
