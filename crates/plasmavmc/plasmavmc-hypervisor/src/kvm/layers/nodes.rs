//! Inspects and reconfigures the block nodes of a running guest's layers.
//!
//! A disk is a chain of qcow2 files (*layers*). The guest writes the top, *active* one; the others are
//! *frozen*. The parameter `active` is always the name of the active layer's node.

use serde_json::{Value, json};

use super::graph::{self, LayerRole};
use super::{LayeredDisk, alias};
use crate::HypervisorError;
use crate::files::utf8;
use crate::kvm::machine::KvmMachine;

/// A layer or image in QEMU's block graph.
#[derive(Debug, Clone)]
pub(super) struct BlockNode {
    pub(super) name: String,
    /// The name of the protocol node that holds the file.
    file: String,
    pub(super) backing: Option<String>,
}

impl KvmMachine {
    /// Returns a disk's active node and its backing nodes, including the image's, from top to bottom.
    pub(super) async fn chain_nodes(&mut self, active: &str) -> Result<Vec<BlockNode>, HypervisorError> {
        // In this response, `backing` is the next lower layer, and `parent` is the node's own file.
        let devices = self.qmp_command("query-blockstats", json!({})).await?;
        let name_of = |node: &Value| node["node-name"].as_str().map(str::to_owned);
        let chain_per_device = devices.as_array().into_iter().flatten().map(|device| {
            let top_to_bottom = std::iter::successors(Some(device), |node| node.get("backing"));
            let nodes = top_to_bottom
                .skip_while(|node| node["node-name"] != active)
                .map(|node| BlockNode {
                    name: name_of(node).unwrap_or_default(),
                    file: name_of(&node["parent"]).unwrap_or_default(),
                    backing: name_of(&node["backing"]),
                });
            nodes.collect::<Vec<_>>()
        });
        // The chain is empty for each device that does not use `active`, so the longest chain is the disk's.
        Ok(chain_per_device.max_by_key(Vec::len).unwrap_or_default())
    }

    /// Whether the node `active` writes to the file that is now the disk's active layer.
    pub(in crate::kvm) async fn has_active_layer_open(
        &mut self,
        active: &str,
        disk: &LayeredDisk,
    ) -> Result<bool, HypervisorError> {
        let chain = self.chain_nodes(active).await?;
        let Some(top) = chain.first() else {
            return Ok(false);
        };
        let file_node = self.query_node(&top.file).await?.unwrap_or_default();
        Ok(file_node["file"] == utf8(&alias::ensure(&disk.active)?)?)
    }

    /// Returns the space that the largest layer of the disk takes on the host.
    pub(in crate::kvm) async fn largest_layer_bytes(&mut self, active: &str) -> Result<u64, HypervisorError> {
        let chain = self.chain_nodes(active).await?;
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let layers = nodes.as_array().into_iter().flatten().filter(|node| {
            node["drv"] == "qcow2" && chain.iter().any(|layer| node["node-name"] == layer.name)
        });
        Ok(layers
            .filter_map(|node| node["image"]["actual-size"].as_u64())
            .max()
            .unwrap_or(0))
    }

    /// Reopens a layer's node with the options of a frozen or an active layer, and with `node.backing` as its
    /// backing node.
    pub(super) async fn reopen(&mut self, node: &BlockNode, role: LayerRole) -> Result<(), HypervisorError> {
        let mut options = graph::layer_options(role);
        options["node-name"] = node.name.as_str().into();
        options["file"] = node.file.as_str().into();
        options["backing"] = json!(node.backing);
        self.qmp_command("blockdev-reopen", json!({ "options": [options] }))
            .await
            .map(drop)
    }

    /// Reopens the layer below `active` read-only and with a smaller cache, if it was opened for writing. A
    /// failure only wastes memory, so it is logged and ignored.
    pub(super) async fn freeze_parent(&mut self, active: &str) -> Result<(), HypervisorError> {
        let chain = self.chain_nodes(active).await?;
        let Some(node) = chain.get(1) else {
            return Ok(());
        };
        // QEMU generates a name for a node that was frozen when QEMU started. Such a node needs no change,
        // and QEMU would not reopen it.
        let has_generated_name = node.name.starts_with('#');
        if has_generated_name {
            return Ok(());
        }
        let files_below = chain.len() - 2;
        if let Err(error) = self.reopen(node, LayerRole::Frozen { files_below }).await {
            tracing::warn!(%error, node = node.name, "cannot shrink the cache of a frozen layer");
        }
        Ok(())
    }
}
