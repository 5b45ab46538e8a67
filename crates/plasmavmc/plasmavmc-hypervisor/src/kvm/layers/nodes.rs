//! Inspects and reconfigures the block nodes of a running guest's layers.

use serde_json::{Value, json};

use super::graph;
use crate::HypervisorError;
use crate::kvm::machine::KvmMachine;

/// A layer or image in QEMU's block graph.
#[derive(Debug, Clone)]
pub(super) struct BlockNode {
    pub(super) name: String,
    /// The node of its file.
    file: String,
    pub(super) backing: Option<String>,
}

impl KvmMachine {
    /// A disk's active node and those below it, including the image's.
    pub(super) async fn chain_nodes(&mut self, active: &str) -> Result<Vec<BlockNode>, HypervisorError> {
        let devices = self.ask("query-blockstats", json!({})).await?;
        let name = |node: &Value| node["node-name"].as_str().map(str::to_owned);
        let chains = devices.as_array().into_iter().flatten().map(|device| {
            let chain = std::iter::successors(Some(device), |node| node.get("backing"));
            let nodes = chain
                .skip_while(|node| node["node-name"] != active)
                .map(|node| BlockNode {
                    name: name(node).unwrap_or_default(),
                    file: name(&node["parent"]).unwrap_or_default(),
                    backing: name(&node["backing"]),
                });
            nodes.collect::<Vec<_>>()
        });
        Ok(chains.max_by_key(Vec::len).unwrap_or_default())
    }

    /// Gives a layer's node the options of a frozen or an active layer, and puts it on `node.backing`.
    pub(super) async fn reopen(&mut self, node: &BlockNode, frozen: bool) -> Result<(), HypervisorError> {
        let mut options = graph::layer_options(frozen);
        options["node-name"] = node.name.as_str().into();
        options["file"] = node.file.as_str().into();
        options["backing"] = json!(node.backing);
        self.ask("blockdev-reopen", json!({ "options": [options] }))
            .await
            .map(drop)
    }

    /// Shrinks the caches of up to `count` layers below `active`. Those that were active layers, or that an older release
    /// opened, have large ones. A failure costs only memory.
    pub(in crate::kvm) async fn shrink_caches(
        &mut self,
        active: &str,
        count: usize,
    ) -> Result<(), HypervisorError> {
        for node in self.chain_nodes(active).await?.iter().skip(1).take(count) {
            let is_layer = node.backing.is_some()
                || self
                    .node(&node.name)
                    .await?
                    .is_some_and(|node| super::live::expect_alias(&node).is_ok());
            if is_layer && let Err(error) = self.reopen(node, true).await {
                tracing::warn!(%error, node = node.name, "cannot shrink the cache of a frozen layer");
            }
        }
        Ok(())
    }
}
