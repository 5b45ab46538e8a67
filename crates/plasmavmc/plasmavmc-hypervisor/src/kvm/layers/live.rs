//! Freezes the active layers of a running guest.
//!
//! ```text
//!   write snapshot.json ─> rename each active layer, create an empty one ─> one QMP transaction ─> remove snapshot.json
//! ```
//!
//! The files change first. Until the transaction QEMU writes to the renamed layer, which the empty one reads through, so
//! nothing is lost if QEMU dies. If the agent dies or QEMU refuses, the record tells which renames to undo.

use std::fs;
use std::io;

use futures::future::BoxFuture;
use hearth_disk::durable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Chain, LayerName, LayeredDisk, MAX_DEPTH, Step, alias, graph};
use crate::folders::remove_file;
use crate::intent::write_durably;
use crate::kvm::command::ROOT;
use crate::kvm::machine::KvmMachine;
use crate::kvm::sandbox::Access;
use crate::kvm::volumes::node_name;
use crate::{DiskId, HypervisorError};

const RECORD: &str = "snapshot.json";

/// The layers of a running guest's disks.
pub trait LiveLayers: Send {
    /// Freezes the active layers of all `disks` at one point in time and returns their new names, in the same order.
    ///
    /// # Errors
    /// When a disk is busy or not open; then nothing has changed.
    fn freeze<'a>(
        &'a mut self,
        disks: &'a [LayeredDisk],
    ) -> BoxFuture<'a, Result<Vec<LayerName>, HypervisorError>>;

    /// Starts a step on the active chain, or prepares it; choose the next step afresh once it is done. Returns `false` while another job runs.
    ///
    /// # Errors
    /// When there is no space for it, or QEMU refuses.
    fn begin_merge<'a>(
        &'a mut self,
        disk: &'a LayeredDisk,
        step: &'a Step,
    ) -> BoxFuture<'a, Result<bool, HypervisorError>>;

    /// Whether the merge has completed.
    ///
    /// # Errors
    /// Why it failed.
    fn merge_is_done(&mut self) -> BoxFuture<'_, Result<bool, HypervisorError>>;

    /// Cancels a merge and undoes an interrupted snapshot, so that QEMU's chains are those of the files. Must be called after
    /// adopting a guest, before anything else touches its disks.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn settle(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
}

impl LiveLayers for KvmMachine {
    fn freeze<'a>(
        &'a mut self,
        disks: &'a [LayeredDisk],
    ) -> BoxFuture<'a, Result<Vec<LayerName>, HypervisorError>> {
        Box::pin(async move {
            self.settle().await?;
            self.freeze_below(disks, MAX_DEPTH).await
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

    fn settle(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.finish_freeze().await?;
            self.cancel_merges().await
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Pivot {
    disk: LayeredDisk,
    layer: LayerName,
    /// The node of the new active layer.
    node: String,
}

pub(in crate::kvm) fn disk_name(volume: Option<&DiskId>) -> String {
    volume.map_or_else(|| ROOT.to_owned(), node_name)
}

fn name_of(node: &Value) -> &str {
    node["node-name"].as_str().unwrap_or_default()
}

impl KvmMachine {
    /// The nodes that are or were the active layer of a volume or the root disk, newest first.
    pub(in crate::kvm) async fn nodes_of(
        &mut self,
        volume: Option<&DiskId>,
    ) -> Result<Vec<Value>, HypervisorError> {
        let disk = disk_name(volume);
        let all = self
            .ask("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let all = all.as_array().into_iter().flatten();
        let mut nodes: Vec<Value> = all
            .filter(|node| graph::is_node_of(name_of(node), &disk))
            .cloned()
            .collect();
        nodes.sort_by_key(|node| std::cmp::Reverse(graph::counter(name_of(node), &disk)));
        Ok(nodes)
    }

    /// The node that the guest writes to, of a volume or the root disk, as `query-named-block-nodes` describes it.
    pub(in crate::kvm) async fn active_node(
        &mut self,
        volume: Option<&DiskId>,
    ) -> Result<Option<Value>, HypervisorError> {
        Ok(self.nodes_of(volume).await?.into_iter().next())
    }

    /// The name of that node, which changes with each snapshot.
    pub(in crate::kvm) async fn active_name(
        &mut self,
        volume: Option<&DiskId>,
    ) -> Result<String, HypervisorError> {
        let node = self.active_node(volume).await?.ok_or_else(no_such_disk)?;
        Ok(name_of(&node).to_owned())
    }

    /// Freezes the active layers unless a disk has `max_depth` frozen ones.
    pub(super) async fn freeze_below(
        &mut self,
        disks: &[LayeredDisk],
        max_depth: usize,
    ) -> Result<Vec<LayerName>, HypervisorError> {
        let frozen = self.freeze_layers(disks, max_depth).await;
        self.finish_freeze().await.and(frozen)
    }

    async fn freeze_layers(
        &mut self,
        disks: &[LayeredDisk],
        max_depth: usize,
    ) -> Result<Vec<LayerName>, HypervisorError> {
        let mut pivots = Vec::new();
        let mut nodes = Vec::new();
        for disk in disks {
            let volume = disk.volume.as_ref();
            let node = self.active_node(volume).await?.ok_or_else(no_such_disk)?;
            expect_alias(&node)?;
            pivots.push(Pivot {
                disk: disk.clone(),
                layer: disk.next_layer(max_depth)?,
                node: graph::next_name(name_of(&node), &disk_name(volume))?,
            });
            nodes.push(node);
        }
        self.write_record(RECORD, &pivots)?;
        let mut actions = Vec::new();
        let mut bitmaps = Vec::new();
        for (pivot, node) in pivots.iter().zip(&nodes) {
            let size_bytes = node["image"]["virtual-size"].as_u64().ok_or_else(no_such_disk)?;
            pivot.disk.rotate(&pivot.layer, size_bytes).await?;
            let overlay = graph::active_node(&pivot.node, &alias::of(&pivot.disk.active)?, Value::Null)?;
            self.ask("blockdev-add", overlay).await?;
            actions.push(json!({ "type": "blockdev-snapshot", "data": { "node": name_of(node), "overlay": pivot.node } }));
            bitmaps.extend(carry_bitmaps(node, &pivot.node));
        }
        // After the snapshots, which hold back writes until the transaction ends.
        actions.extend(bitmaps);
        self.ask("transaction", json!({ "actions": actions })).await?;
        Ok(pivots.into_iter().map(|pivot| pivot.layer).collect())
    }

    /// Keeps the renames that QEMU has followed and undoes the others.
    async fn finish_freeze(&mut self) -> Result<(), HypervisorError> {
        for Pivot { disk, layer, node } in self.read_record::<Vec<Pivot>>(RECORD)?.unwrap_or_default() {
            match self.node(&node).await? {
                Some(overlay) if overlay["backing_file"].is_string() => {
                    self.freeze_parent(&node).await?;
                    self.grant(&disk.path(&layer), Access::Read)?;
                    continue;
                }
                Some(_) => drop(self.ask("blockdev-del", json!({ "node-name": node })).await?),
                None => {}
            }
            if Chain::read(&disk.active)?.frozen.first() == Some(&layer) {
                // The guest flushes this file itself, and syncing it here could be slow or fail. Only the name must be
                // durable before the guest's next flush is relied on.
                durable::rename_volatile(&disk.path(&layer), &disk.active)
                    .map_err(HypervisorError::io("restore", &disk.active))?;
                disk.sync()?;
            }
            disk.repair_aliases()?;
            remove_file(&disk.path(&layer))?;
        }
        remove_file(&self.folder().join(RECORD))
    }

    /// A record is valid only for the QEMU process that it was written for.
    pub(super) fn write_record(&self, name: &str, record: &impl Serialize) -> Result<(), HypervisorError> {
        let info = crate::Machine::info(self);
        serde_json::to_vec(&(info.pid, info.started_at_unix_ms, record))
            .map_err(io::Error::other)
            .and_then(|bytes| write_durably(self.folder(), name, &bytes))
            .map_err(HypervisorError::io("write", self.folder().join(name)))
    }

    pub(super) fn read_record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, HypervisorError> {
        let path = self.folder().join(name);
        let info = crate::Machine::info(self);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<(u32, i64, T)>(&bytes)?)) {
            Ok((pid, started, record)) => {
                Ok((pid == info.pid && started == info.started_at_unix_ms).then_some(record))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(HypervisorError::io("read", path)(error)),
        }
    }
}

fn no_such_disk() -> HypervisorError {
    HypervisorError::Invalid("the guest does not have that disk".to_owned())
}

/// A QEMU that opened a layer by its own name would reopen the wrong file after a rename.
pub(super) fn expect_alias(node: &Value) -> Result<(), HypervisorError> {
    if node["file"]
        .as_str()
        .is_some_and(|file| file.contains(&format!("/{}", alias::PREFIX)))
    {
        return Ok(());
    }
    Err(HypervisorError::Unsupported {
        hypervisor: "a QEMU started by an older release",
        what: "snapshot its disks; restart or live-migrate the VM once".to_owned(),
    })
}

/// Actions that continue a node's dirty bitmaps on its successor, so that the next backup stays incremental.
pub(super) fn carry_bitmaps(node: &Value, successor: &str) -> Vec<Value> {
    let bitmaps = node["dirty-bitmaps"].as_array().into_iter().flatten();
    let usable = bitmaps.filter(|bitmap| bitmap["name"].is_string() && bitmap["inconsistent"] != true);
    let carry = |bitmap: &Value| {
        let name = &bitmap["name"];
        let add = json!({
            "node": successor, "name": name, "granularity": bitmap["granularity"],
            "persistent": bitmap["persistent"], "disabled": bitmap["recording"] == false,
        });
        let merge = json!({ "node": successor, "target": name, "bitmaps": [{ "node": name_of(node), "name": name }] });
        [
            json!({ "type": "block-dirty-bitmap-add", "data": add }),
            json!({ "type": "block-dirty-bitmap-merge", "data": merge }),
        ]
    };
    usable.flat_map(carry).collect()
}
