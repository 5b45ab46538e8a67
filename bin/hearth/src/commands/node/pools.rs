//! `hearth node pool list`: lists the storage pools of one node or of all nodes.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::storage::StoragePool;

use crate::commands::env::Env;
use crate::output::Row;

impl Row for StoragePool {
    const HEADER: &'static [&'static str] = &["node", "name", "size", "allocated", "used", "path", "error"];

    fn cells(&self) -> Vec<String> {
        let bytes = |size: u64| hearth_text::format::fractional_size(size as f64);
        vec![
            self.node.clone(),
            self.name.clone(),
            bytes(self.total_bytes),
            bytes(self.allocated_bytes),
            self.used_bytes.map_or_else(|| "-".to_owned(), bytes),
            self.path.clone().unwrap_or_default(),
            self.error.clone().unwrap_or_default(),
        ]
    }
}

pub(super) async fn list(env: &Env, client: &PlasmaClient, node: Option<Name>) -> Result<()> {
    let nodes = match node {
        Some(node) => vec![node],
        None => client
            .list_nodes()
            .await?
            .items
            .iter()
            .map(|node| node.name.parse())
            .collect::<Result<_, _>>()?,
    };
    let mut pools = Vec::new();
    for node in &nodes {
        pools.extend(client.storage_pools(node).await?.items);
    }
    env.out.list(&pools)
}
