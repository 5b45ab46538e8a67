//! Exports the disks of a running guest as they were at one point in time ("image fleecing").
//!
//! ```text
//! guest ──> copy-before-write ──> disk <──backing── scratch file <── NBD reads
//!             ^    └────────── old data ──────────────^
//!             └── snapshot-access <───────────────────────────────── NBD trims
//! ```
//!
//! The scratch file is unlinked. It holds the old data that the guest overwrites, but only of chunks that the
//! export needs and has not read yet: the reader trims each chunk that it has read.
//!
//! A backup job inserts the filter, because only a job can do that for several disks at one point in time,
//! and every release can remove it again. Reads do not go through `snapshot-access`, because that node cannot
//! report the zero ranges of a disk with several layers.
//!
//! A checkpoint is a dirty bitmap on the disk that records all writes since one export. It is never cleared,
//! so no failure can lose a change. It is in QEMU's memory; [`super::checkpoints`] carries it over a restart.
//! Checkpoints are grouped into *series*, so that independent chains of backups do not disturb each other.
//!
//! An export with a checkpoint creates two bitmaps of the same name:
//! * The bitmap on the disk is the new checkpoint.
//! * The bitmap on the scratch node is a frozen copy of the earlier checkpoint. It tells the reader which
//!   ranges have changed.
//!
//! An incremental export also gives its job a temporary copy of the earlier checkpoint.
//!
//! After a failure, the cleanup finds the new checkpoint by the name of the scratch node's bitmap.

use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::net::UnixStream;

use super::machine::KvmMachine;
use super::volume_file;
use crate::export::{CHECKPOINT_PREFIX, Checkpoint, DiskReader, ExportDisk, LiveExport};
use crate::files::remove_file;
use crate::{DiskId, HypervisorError, serial};

/// Followed by a disk's index, this names the disk's scratch node, backup job and NBD export.
const SCRATCH_PREFIX: &str = "export-";
/// Followed by a disk's index, this names its `snapshot-access` node and that node's NBD export. It starts
/// with [`SCRATCH_PREFIX`], so that an agent of the previous release closes the node too.
const TRIM_PREFIX: &str = "export-trim-";
/// Followed by a disk's index, this names the filter node, which goes away with its job.
const FILTER_PREFIX: &str = "copy-before-write-";
/// The bitmap on a disk that tells the job of an incremental export which ranges to save.
const JOB_BITMAP: &str = "export-changes";
/// The name of the scratch file, which is unlinked once QEMU has opened it.
const SCRATCH_FILE: &str = "export.qcow2";
// An older agent may have left a backup job in a running guest, with a target node and a file.
const LEGACY_BACKUP_JOB: &str = "backup";
const LEGACY_BACKUP_NODE: &str = "backup";
pub(super) const LEGACY_BACKUP_FILE: &str = "backup.qcow2";
const SOCKET: &str = "export.sock";
/// The maximum number of checkpoints of other series that a disk keeps.
const MAX_OTHER_CHECKPOINTS: usize = 32;

/// The export of one disk.
struct DiskExport {
    /// The disk's position in the export, from which the nodes get their names.
    index: usize,
    /// `None` if the disk is exported in full.
    changes: Option<Changes>,
}

/// The changes that an incremental export reads.
struct Changes {
    /// The checkpoint on the disk that has recorded them.
    earlier_bitmap: String,
    /// The frozen copy on the scratch node.
    frozen_bitmap: String,
    granularity_bytes: u32,
}

/// How the new checkpoint of one disk is created.
struct CheckpointPlan {
    /// The actions to run in the transaction that starts the export.
    actions: Vec<Value>,
    /// `None` if the disk must be exported in full.
    changes: Option<Changes>,
}

fn scratch_name(index: usize) -> String {
    format!("{SCRATCH_PREFIX}{index}")
}

impl DiskExport {
    fn filter_name(&self) -> String {
        format!("{FILTER_PREFIX}{}", self.index)
    }

    /// Returns the transaction actions that start copy-before-write from the disk to its scratch node.
    fn copy_before_write_actions(&self, disk_name: &str) -> Vec<Value> {
        let scratch_name = scratch_name(self.index);
        // With `"sync": "none"`, a job copies only the data that the guest is about to overwrite.
        let mut job = json!({
            "job-id": scratch_name,
            "device": disk_name,
            "target": scratch_name,
            "filter-node-name": self.filter_name(),
            "sync": "none",
            "auto-finalize": false,
            "auto-dismiss": false,
        });
        let mut actions = Vec::new();
        if let Some(changes) = &self.changes {
            // The job gets a copy, because a bitmap stops recording while a job uses it.
            let add =
                json!({ "node": disk_name, "name": JOB_BITMAP, "granularity": changes.granularity_bytes });
            actions.push(json!({ "type": "block-dirty-bitmap-add", "data": add }));
            let merge =
                json!({ "node": disk_name, "target": JOB_BITMAP, "bitmaps": [changes.earlier_bitmap] });
            actions.push(json!({ "type": "block-dirty-bitmap-merge", "data": merge }));
            // Only this mode takes a bitmap. It also copies in the background, which a speed of one byte per
            // second ends after the first MiB. A job with nothing left to copy is pending, and keeps its filter.
            job["sync"] = "bitmap".into();
            job["bitmap"] = JOB_BITMAP.into();
            job["bitmap-mode"] = "never".into();
            job["speed"] = 1.into();
        }
        actions.push(json!({ "type": "blockdev-backup", "data": job }));
        actions
    }
}

/// Returns the names of a block node's bitmaps. Like the next functions, this takes an entry of the reply to
/// `query-named-block-nodes`.
fn bitmap_names(node: &Value) -> impl Iterator<Item = &str> {
    let entries = node["dirty-bitmaps"].as_array().into_iter().flatten();
    entries.filter_map(|bitmap| bitmap["name"].as_str())
}

fn checkpoint_bitmaps(node: &Value) -> impl Iterator<Item = &str> {
    bitmap_names(node).filter(|name| name.starts_with(CHECKPOINT_PREFIX))
}

pub(super) fn node_name(node: &Value) -> &str {
    node["node-name"].as_str().unwrap_or_default()
}

pub(super) fn node_size(node: &Value) -> u64 {
    node["image"]["virtual-size"].as_u64().unwrap_or(0)
}

impl LiveExport for KvmMachine {
    fn prepare<'a>(&'a mut self, disks: &'a [ExportDisk]) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.add_scratch_nodes(disks))
    }

    fn start<'a>(
        &'a mut self,
        disks: &'a [ExportDisk],
        checkpoint: Option<&'a Checkpoint>,
    ) -> BoxFuture<'a, Result<Vec<DiskReader>, HypervisorError>> {
        Box::pin(self.start_fleecing(disks, checkpoint))
    }

    fn finish(&mut self, complete: bool) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.clear_export(complete))
    }
}

impl KvmMachine {
    /// Returns the block node that the guest writes to. `None` stands for a root disk that is not a volume.
    async fn disk_node(&mut self, disk: Option<&DiskId>) -> Result<Value, HypervisorError> {
        let not_attached = || HypervisorError::Busy("a volume is still being attached");
        self.active_node(disk).await?.ok_or_else(not_attached)
    }

    /// Opens an empty scratch file for each disk.
    async fn add_scratch_nodes(&mut self, disks: &[ExportDisk]) -> Result<(), HypervisorError> {
        // Discard whatever an interrupted export has left.
        let complete = false;
        self.clear_export(complete).await?;
        // Merges of snapshot layers are cancelled, and start again later. Any other job blocks the export.
        self.cancel_merges().await?;
        let reply = self.qmp_command("query-jobs", json!({})).await?;
        let mut jobs = reply.as_array().into_iter().flatten();
        let has_active_job = jobs.any(|job| job["status"] != "concluded");
        if has_active_job {
            return Err(HypervisorError::Busy("a disk of the VM is being copied"));
        }

        // Bring QEMU's cgroup limits up to date with the guest's size and disks.
        self.refresh_limits().await?;
        for (index, disk) in disks.iter().enumerate() {
            let disk_node = self.disk_node(disk.volume.as_ref()).await?;
            let path = disk.scratch_dir.join(SCRATCH_FILE);
            volume_file::create_empty(&path, node_size(&disk_node)).await?;
            let scratch_node = json!({
                "driver": "qcow2",
                "node-name": scratch_name(index),
                "backing": node_name(&disk_node),
                "discard": "unmap",
                // Nothing reads the file after a crash.
                "cache": { "no-flush": true },
                "file": { "driver": "file", "filename": path },
            });
            let opened = self.qmp_command("blockdev-add", scratch_node).await;
            // QEMU keeps the file open, so the next disk can use the same path.
            remove_file(&path)?;
            opened?;
        }
        Ok(())
    }

    /// Starts copy-before-write on all disks in one transaction, so that they share one point in time, and
    /// opens a reader for each.
    async fn start_fleecing(
        &mut self,
        disks: &[ExportDisk],
        checkpoint: Option<&Checkpoint>,
    ) -> Result<Vec<DiskReader>, HypervisorError> {
        let mut job_actions = Vec::new();
        let mut bitmap_actions = Vec::new();
        let mut exports = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let disk_node = self.disk_node(disk.volume.as_ref()).await?;
            let mut export = DiskExport { index, changes: None };
            if let Some(checkpoint) = checkpoint {
                let plan = self
                    .prepare_checkpoint(&disk_node, &scratch_name(index), checkpoint)
                    .await?;
                bitmap_actions.extend(plan.actions);
                export.changes = plan.changes;
            }
            job_actions.extend(export.copy_before_write_actions(node_name(&disk_node)));
            exports.push(export);
        }
        // The jobs come first, because they block the guest's writes until the transaction ends.
        let actions = [job_actions, bitmap_actions].concat();
        self.qmp_command("transaction", json!({ "actions": actions }))
            .await?;

        self.start_nbd_server(SOCKET).await?;
        let mut readers = Vec::new();
        for export in &exports {
            readers.push(self.open_export_reader(export).await?);
        }
        Ok(readers)
    }

    /// Exports a disk's nodes over NBD, and connects a reader to them.
    async fn open_export_reader(&mut self, export: &DiskExport) -> Result<DiskReader, HypervisorError> {
        let scratch_name = scratch_name(export.index);
        let mut scratch_export = json!({ "type": "nbd", "id": scratch_name, "node-name": scratch_name });
        if let Some(changes) = &export.changes {
            scratch_export["bitmaps"] = json!([changes.frozen_bitmap]);
        }
        self.qmp_command("block-export-add", scratch_export).await?;
        let mut reader = DiskReader::connect(self.connect_to_exports().await?, &scratch_name).await?;
        if let Some(changes) = &export.changes {
            let stream = self.connect_to_exports().await?;
            reader
                .skip_clean_chunks(
                    stream,
                    &scratch_name,
                    &changes.frozen_bitmap,
                    changes.granularity_bytes,
                )
                .await?;
        }

        // This node passes a trim to the scratch file, never to the disk. It refuses writes.
        let trim_name = format!("{TRIM_PREFIX}{}", export.index);
        let trim_node = json!({
            "driver": "snapshot-access", "node-name": trim_name, "file": export.filter_name(), "discard": "unmap",
        });
        self.qmp_command("blockdev-add", trim_node).await?;
        let trim_export = json!({ "type": "nbd", "id": trim_name, "node-name": trim_name, "writable": true });
        self.qmp_command("block-export-add", trim_export).await?;
        let stream = self.connect_to_exports().await?;
        reader.trim_after_reading(stream, &trim_name).await?;
        Ok(reader)
    }

    async fn connect_to_exports(&mut self) -> Result<UnixStream, HypervisorError> {
        let stream = serial::connect(self.dir(), SOCKET).await;
        stream.map_err(HypervisorError::io("connect to", SOCKET))
    }

    /// Removes a disk's outdated checkpoints, and plans the creation of the new checkpoint.
    async fn prepare_checkpoint(
        &mut self,
        disk_node: &Value,
        scratch_name: &str,
        checkpoint: &Checkpoint,
    ) -> Result<CheckpointPlan, HypervisorError> {
        checkpoint.validate()?;
        let disk_name = node_name(disk_node);
        let new_bitmap = checkpoint.new_bitmap(node_size(disk_node));
        // The disk no longer has the earlier checkpoint if QEMU has crashed or the disk was resized, for example.
        let earlier_bitmap = checkpoint
            .earlier_bitmap(node_size(disk_node))
            .filter(|bitmap| checkpoint_bitmaps(disk_node).any(|name| name == bitmap));

        self.remove_outdated_checkpoints(disk_node, checkpoint, earlier_bitmap.as_deref())
            .await?;

        // The disk's bitmap records writes from now on. The scratch node's bitmap stays frozen.
        let mut actions = Vec::new();
        for node in [disk_name, scratch_name] {
            let is_frozen = node == scratch_name;
            actions.push(json!({
                "type": "block-dirty-bitmap-add",
                "data": {
                    "node": node,
                    "name": new_bitmap,
                    "granularity": checkpoint.granularity_bytes,
                    "disabled": is_frozen,
                },
            }));
        }
        let Some(earlier_bitmap) = earlier_bitmap else {
            return Ok(CheckpointPlan {
                actions,
                changes: None,
            });
        };

        // Copy the changes since the earlier checkpoint into the frozen bitmap.
        actions.push(json!({
            "type": "block-dirty-bitmap-merge",
            "data": {
                "node": scratch_name,
                "target": new_bitmap,
                "bitmaps": [{ "node": disk_name, "name": earlier_bitmap }],
            },
        }));
        Ok(CheckpointPlan {
            actions,
            changes: Some(Changes {
                earlier_bitmap,
                frozen_bitmap: new_bitmap,
                granularity_bytes: checkpoint.granularity_bytes,
            }),
        })
    }

    async fn remove_outdated_checkpoints(
        &mut self,
        disk_node: &Value,
        checkpoint: &Checkpoint,
        earlier_bitmap: Option<&str>,
    ) -> Result<(), HypervisorError> {
        let (same_series, other_series): (Vec<_>, Vec<_>) =
            checkpoint_bitmaps(disk_node).partition(|name| checkpoint.is_same_series(name));

        // Of this series, keep only `earlier_bitmap`.
        for name in same_series {
            if Some(name) != earlier_bitmap {
                self.remove_bitmap(disk_node, name).await?;
            }
        }
        // Of other series, keep the newest checkpoints, which QEMU lists first.
        for name in other_series.into_iter().skip(MAX_OTHER_CHECKPOINTS) {
            self.remove_bitmap(disk_node, name).await?;
        }
        Ok(())
    }

    async fn remove_bitmap(&mut self, node: &Value, name: &str) -> Result<(), HypervisorError> {
        let bitmap = json!({ "node": node_name(node), "name": name });
        self.qmp_command("block-dirty-bitmap-remove", bitmap).await?;
        Ok(())
    }

    /// Removes all state of an export, however far it got. The new checkpoint is kept only if the export is
    /// `complete`.
    pub(super) async fn clear_export(&mut self, complete: bool) -> Result<(), HypervisorError> {
        remove_file(&self.dir().join(SCRATCH_FILE))?;
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let nodes = nodes.as_array().into_iter().flatten();
        let (scratch_nodes, other_nodes): (Vec<_>, Vec<_>) =
            nodes.partition(|node| node_name(node).starts_with(SCRATCH_PREFIX));

        if other_nodes
            .iter()
            .any(|node| node_name(node) == LEGACY_BACKUP_NODE)
        {
            self.clear_job(LEGACY_BACKUP_JOB, LEGACY_BACKUP_NODE).await?;
            remove_file(&self.dir().join(LEGACY_BACKUP_FILE))?;
        }
        if scratch_nodes.is_empty() {
            // There is no export. Any running NBD server belongs to an incoming migration, and must not be
            // stopped.
            return self.remove_job_bitmaps(&other_nodes).await;
        }

        // This fails if the export never started the server. If it fails for another reason, closing the
        // nodes below fails too.
        let _ = self.qmp_command("nbd-server-stop", json!({})).await;
        if !complete {
            self.remove_new_checkpoints(&scratch_nodes, &other_nodes).await?;
        }

        // The trim nodes are closed first, because they use the jobs' filters.
        let names = scratch_nodes.into_iter().map(node_name);
        let (trim_names, scratch_names): (Vec<_>, Vec<_>) =
            names.partition(|name| name.starts_with(TRIM_PREFIX));
        for name in trim_names {
            self.qmp_command("blockdev-del", json!({ "node-name": name }))
                .await?;
        }

        // End each disk's job and close its scratch node. A job that had already stopped may have let the
        // guest overwrite data before it was exported.
        let mut were_all_jobs_running = true;
        for name in scratch_names {
            // The job and its target node have the same name.
            let job = self.query_job(name).await?.unwrap_or_default();
            were_all_jobs_running &= job["status"] == "running" || job["status"] == "pending";
            self.clear_job(name, name).await?;
        }
        self.remove_job_bitmaps(&other_nodes).await?;
        if complete && !were_all_jobs_running {
            let message = "copy-before-write ended early, so the export is inconsistent";
            return Err(HypervisorError::Monitor(message.to_owned()));
        }
        Ok(())
    }

    async fn remove_job_bitmaps(&mut self, nodes: &[&Value]) -> Result<(), HypervisorError> {
        for &node in nodes {
            if bitmap_names(node).any(|name| name == JOB_BITMAP) {
                self.remove_bitmap(node, JOB_BITMAP).await?;
            }
        }
        Ok(())
    }

    /// Removes the checkpoints that this export has created on the disks among `other_nodes`. They have
    /// the same names as the bitmaps of the scratch nodes.
    async fn remove_new_checkpoints(
        &mut self,
        scratch_nodes: &[&Value],
        other_nodes: &[&Value],
    ) -> Result<(), HypervisorError> {
        let mut new_checkpoints: Vec<&str> = Vec::new();
        for &node in scratch_nodes {
            new_checkpoints.extend(checkpoint_bitmaps(node));
        }
        for &node in other_nodes {
            for name in checkpoint_bitmaps(node) {
                if new_checkpoints.contains(&name) {
                    self.remove_bitmap(node, name).await?;
                }
            }
        }
        Ok(())
    }
}
