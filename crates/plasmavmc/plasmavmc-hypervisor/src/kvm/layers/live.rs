//! Snapshots a running guest's disks. A disk is a chain of qcow2 files (*layers*), of which the guest writes
//! the top, *active* one. A snapshot *freezes* that layer and puts a new, empty layer on top.
//!
//! ```text
//!   write snapshot.json ─> rename each active layer, create an empty one ─> one QMP transaction
//!                       ─> remove snapshot.json
//! ```
//!
//! The files change first. Until the transaction, QEMU keeps writing to the renamed layer. That layer backs
//! the new empty one, so no write is lost if QEMU crashes. If the agent crashes or QEMU rejects the
//! transaction, `snapshot.json` lists the renames to undo.

use std::{fs, io};

use futures::future::BoxFuture;
use hearth_disk::durable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Chain, LayerName, LayeredDisk, MAX_DEPTH, Step, alias, graph};
use crate::files::{remove_file, write_durably};
use crate::kvm::machine::KvmMachine;
use crate::kvm::names::ROOT;
use crate::kvm::sandbox::Access;
use crate::kvm::volumes::node_name;
use crate::live_disks::LiveLayers;
use crate::{DiskId, HypervisorError};

const RECORD_FILE: &str = "snapshot.json";

impl LiveLayers for KvmMachine {
    fn freeze<'a>(
        &'a mut self,
        disks: &'a [LayeredDisk],
    ) -> BoxFuture<'a, Result<Vec<LayerName>, HypervisorError>> {
        Box::pin(async move {
            self.reconcile_layers().await?;
            self.freeze_with_depth_limit(disks, MAX_DEPTH, super::overlay_options())
                .await
        })
    }

    fn begin_merge<'a>(
        &'a mut self,
        disk: &'a LayeredDisk,
        step: &'a Step,
    ) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(self.start_merge_job(disk, step))
    }

    fn merge_is_done(&mut self) -> BoxFuture<'_, Result<bool, HypervisorError>> {
        Box::pin(self.poll_merge_job())
    }

    /// Finishes or undoes any snapshot or merge that was left in progress.
    fn reconcile_layers(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.resolve_pending_freezes().await?;
            self.cancel_merges().await
        })
    }
}

/// The change that a snapshot makes to one disk, as recorded in `snapshot.json`.
#[derive(Debug, Serialize, Deserialize)]
struct PendingFreeze {
    disk: LayeredDisk,
    /// The name that the active layer is renamed to.
    layer: LayerName,
    /// The QEMU block node of the new active layer.
    node: String,
}

/// Returns the name of a disk's first block node; `None` selects the root disk. Each snapshot adds a node
/// with this name plus a counter. The node with the highest counter is the active one.
pub(in crate::kvm) fn disk_name(volume: Option<&DiskId>) -> String {
    volume.map_or_else(|| ROOT.to_owned(), node_name)
}

fn node_name_of(node: &Value) -> &str {
    node["node-name"].as_str().unwrap_or_default()
}

impl KvmMachine {
    /// The nodes that are or were the active layer of a volume or the root disk, newest first.
    pub(in crate::kvm) async fn nodes_of(
        &mut self,
        volume: Option<&DiskId>,
    ) -> Result<Vec<Value>, HypervisorError> {
        let first_name = disk_name(volume);
        let all_nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let all_nodes = all_nodes.as_array().into_iter().flatten();
        let mut nodes: Vec<Value> = all_nodes
            .filter(|node| graph::is_node_of(node_name_of(node), &first_name))
            .cloned()
            .collect();
        nodes.sort_by_key(|node| std::cmp::Reverse(graph::counter(node_name_of(node), &first_name)));
        Ok(nodes)
    }

    /// Returns the node that the guest writes to, as `query-named-block-nodes` describes it. `None` for
    /// `volume` selects the root disk.
    pub(in crate::kvm) async fn active_node(
        &mut self,
        volume: Option<&DiskId>,
    ) -> Result<Option<Value>, HypervisorError> {
        Ok(self.nodes_of(volume).await?.into_iter().next())
    }

    /// Returns the name of the active node, which changes with each snapshot.
    pub(in crate::kvm) async fn active_name(
        &mut self,
        volume: Option<&DiskId>,
    ) -> Result<String, HypervisorError> {
        let node = self.active_node(volume).await?.ok_or_else(no_such_disk)?;
        Ok(node_name_of(&node).to_owned())
    }

    /// Freezes the active layers. Fails if a disk already has `max_depth` frozen layers. `qemu-img create` gets
    /// `options` for the new layers.
    pub(super) async fn freeze_with_depth_limit(
        &mut self,
        disks: &[LayeredDisk],
        max_depth: usize,
        options: &[&str],
    ) -> Result<Vec<LayerName>, HypervisorError> {
        let result = self.rename_and_switch_layers(disks, max_depth, options).await;
        // After a success this makes the frozen layers read-only. After a failure it undoes the renames.
        self.resolve_pending_freezes().await?;
        result
    }

    async fn rename_and_switch_layers(
        &mut self,
        disks: &[LayeredDisk],
        max_depth: usize,
        options: &[&str],
    ) -> Result<Vec<LayerName>, HypervisorError> {
        // Choose the new names, and record them before any file changes.
        let mut freezes = Vec::new();
        let mut old_nodes = Vec::new();
        for disk in disks {
            let volume = disk.volume.as_ref();
            let node = self.active_node(volume).await?.ok_or_else(no_such_disk)?;
            expect_alias(&node)?;
            freezes.push(PendingFreeze {
                disk: disk.clone(),
                layer: disk.next_layer(max_depth)?,
                node: graph::next_name(node_name_of(&node), &disk_name(volume))?,
            });
            old_nodes.push(node);
        }
        self.write_record(RECORD_FILE, &freezes)?;

        // Rename each active layer, and open the new, empty one in QEMU.
        let mut actions = Vec::new();
        let mut bitmap_actions = Vec::new();
        for (freeze, old_node) in freezes.iter().zip(&old_nodes) {
            let size_bytes = old_node["image"]["virtual-size"]
                .as_u64()
                .ok_or_else(no_such_disk)?;
            freeze.disk.freeze_as(&freeze.layer, size_bytes, options).await?;

            // The new node is opened without a backing node. The transaction puts the old node below it.
            let no_backing = Value::Null;
            // An alias is a symbolic link that follows the file through renames.
            let active_alias = alias::ensure(&freeze.disk.active)?;
            let new_node_options = graph::active_node(&freeze.node, &active_alias, no_backing)?;
            self.qmp_command("blockdev-add", new_node_options).await?;

            let snapshot = json!({ "node": node_name_of(old_node), "overlay": freeze.node });
            actions.push(json!({ "type": "blockdev-snapshot", "data": snapshot }));
            bitmap_actions.extend(bitmap_copy_actions(old_node, &freeze.node));
        }

        // The bitmap actions come after the snapshot actions, which block guest writes until the transaction
        // ends.
        actions.extend(bitmap_actions);
        self.qmp_command("transaction", json!({ "actions": actions }))
            .await?;
        Ok(freezes.into_iter().map(|freeze| freeze.layer).collect())
    }

    /// Resolves the recorded snapshot: keeps the renames of disks that QEMU has switched to the new layer,
    /// and undoes the others.
    async fn resolve_pending_freezes(&mut self) -> Result<(), HypervisorError> {
        let freezes: Vec<PendingFreeze> = self.read_record(RECORD_FILE)?.unwrap_or_default();
        for freeze in freezes {
            let new_node = self.query_node(&freeze.node).await?;
            // Only the transaction gives the new node a backing file.
            let has_switched = new_node
                .as_ref()
                .is_some_and(|node| node["backing_file"].is_string());
            if has_switched {
                // The old layer is frozen now, so QEMU only needs to read it. `freeze_parent` reopens it
                // read-only.
                self.freeze_parent(&freeze.node).await?;
                self.grant(&freeze.disk.path(&freeze.layer), Access::Read)?;
            } else {
                if new_node.is_some() {
                    self.qmp_command("blockdev-del", json!({ "node-name": freeze.node }))
                        .await?;
                }
                undo_freeze(&freeze.disk, &freeze.layer)?;
            }
        }
        remove_file(&self.dir().join(RECORD_FILE))
    }

    /// Durably records an operation in progress. The record includes QEMU's pid and start time, because it is
    /// valid only for that process.
    pub(super) fn write_record(&self, name: &str, record: &impl Serialize) -> Result<(), HypervisorError> {
        let info = crate::Machine::info(self);
        serde_json::to_vec(&(info.pid, info.started_at_unix_ms, record))
            .map_err(io::Error::other)
            .and_then(|bytes| write_durably(self.dir(), name, &bytes))
            .map_err(HypervisorError::io("write", self.dir().join(name)))
    }

    /// Reads a record. Returns `None` if it does not exist or was written for another QEMU process.
    pub(super) fn read_record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, HypervisorError> {
        let path = self.dir().join(name);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(HypervisorError::io("read", path)(error)),
        };
        let (pid, started_at_unix_ms, record) = serde_json::from_slice::<(u32, i64, T)>(&bytes)
            .map_err(io::Error::from)
            .map_err(HypervisorError::io("read", path))?;
        let info = crate::Machine::info(self);
        if pid != info.pid || started_at_unix_ms != info.started_at_unix_ms {
            return Ok(None);
        }
        Ok(Some(record))
    }
}

/// Renames `layer` back to the active layer's name, for a disk where QEMU still writes to that file.
fn undo_freeze(disk: &LayeredDisk, layer: &LayerName) -> Result<(), HypervisorError> {
    let is_renamed = Chain::read(&disk.active)?.frozen.first() == Some(layer);
    if is_renamed {
        // The file is not synced: the guest flushes it itself, and a sync could be slow or fail. The rename
        // must be durable before the guest's next flush, so the directory is synced.
        durable::rename_volatile(&disk.path(layer), &disk.active)
            .map_err(HypervisorError::io("restore", &disk.active))?;
        disk.sync()?;
    }
    disk.repair_aliases()?;
    // The rename to `layer` begins with a hard link. If it got no further, that link is still there.
    remove_file(&disk.path(layer))
}

fn no_such_disk() -> HypervisorError {
    HypervisorError::Invalid("the guest does not have that disk".to_owned())
}

/// Checks that QEMU opened the node through its alias, a symbolic link that follows the file through renames.
/// A QEMU that used the layer's own name would reopen the wrong file after a rename.
pub(super) fn expect_alias(node: &Value) -> Result<(), HypervisorError> {
    let file = node["file"].as_str().unwrap_or_default();
    if file.contains(&format!("/{}", alias::PREFIX)) {
        return Ok(());
    }
    Err(HypervisorError::Unsupported {
        hypervisor: "a QEMU started by an older release",
        operation: "snapshot its disks; restart or live-migrate the VM once".to_owned(),
    })
}

/// Returns the transaction actions that copy a node's dirty bitmaps to its successor, so that the next backup
/// stays incremental.
pub(super) fn bitmap_copy_actions(node: &Value, successor: &str) -> Vec<Value> {
    let mut actions = Vec::new();
    for bitmap in node["dirty-bitmaps"].as_array().into_iter().flatten() {
        let name = &bitmap["name"];
        let is_usable = name.is_string() && bitmap["inconsistent"] != true;
        if !is_usable {
            continue;
        }
        // Add an empty bitmap with the same settings, and merge the original into it.
        let add = json!({
            "node": successor, "name": name, "granularity": bitmap["granularity"],
            "persistent": bitmap["persistent"], "disabled": bitmap["recording"] == false,
        });
        actions.push(json!({ "type": "block-dirty-bitmap-add", "data": add }));
        let source = json!({ "node": node_name_of(node), "name": name });
        let merge = json!({ "node": successor, "target": name, "bitmaps": [source] });
        actions.push(json!({ "type": "block-dirty-bitmap-merge", "data": merge }));
    }
    actions
}
