//! Lists a node's storage pools with their capacity and usage.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::storage::{DEFAULT_POOL, StoragePool, StoragePoolList};

use crate::App;
use crate::lookup::find_node;

const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists a node's pools. Actual usage is requested from the agent, so only the allocation is shown for a node
/// that is down.
pub async fn list(app: &App, ctx: &OpContext, name: &str) -> Result<StoragePoolList, ApiError> {
    let node = find_node(app.authorize_in_cluster(ctx, "vmc.node.list")?, name).await?;
    let info = &node.info.value;
    let alloc = &node.alloc.value.alloc;
    let usage_request = async {
        app.hub()
            .node_calls(&node.name)
            .await?
            .call(None, Request::Pools(true), USAGE_TIMEOUT)
            .await
    };
    let (usage, missing_reason) = match usage_request.await {
        Ok(reply) => (reply.pools, "it is no longer configured".to_owned()),
        Err(error) => (Vec::new(), error.message),
    };

    // List every pool that has a claim, is in the node's record or was reported. A later source overrides
    // the size from an earlier one. `None` is the default pool.
    let mut sizes: BTreeMap<_, _> = alloc.volumes().map(|(pool, ..)| (pool, 0)).collect();
    sizes.insert(None, info.capacity.disk_bytes);
    sizes.extend(info.pools.iter().map(|(name, size)| (Some(name.as_str()), *size)));
    for pool in &usage {
        let name = if pool.name == DEFAULT_POOL {
            None
        } else {
            Some(pool.name.as_str())
        };
        sizes.insert(name, pool.total_bytes);
    }

    let mut list = StoragePoolList::default();
    for (name, total_bytes) in sizes {
        let mut pool = StoragePool::default();
        pool.name = name.unwrap_or(DEFAULT_POOL).to_owned();
        pool.node = node.name.to_string();
        pool.total_bytes = total_bytes;
        pool.allocated_bytes = alloc.pool_bytes(name);
        if let Some(reported) = usage.iter().find(|reported| reported.name == pool.name) {
            pool.path = Some(reported.path.clone());
            if reported.error.is_empty() {
                pool.used_bytes = Some(total_bytes.saturating_sub(reported.free_bytes));
            } else {
                pool.error = Some(reported.error.clone());
            }
            if reported.device != 0 {
                pool.file_system = Some(format!("{}:{}", info.boot_id, reported.device));
            }
        } else if !missing_reason.is_empty() {
            pool.error = Some(missing_reason.clone());
        }
        list.items.push(pool);
    }
    Ok(list)
}
