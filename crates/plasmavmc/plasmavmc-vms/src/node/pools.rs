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
    let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
    let node = find_node(store, name).await?;
    let info = &node.info.value;
    // The space that VMs and volumes have claimed on the node.
    let alloc = &node.alloc.value.alloc;

    let usage_request = async {
        let calls = app.hub().node_calls(&node.name).await?;
        // The call is about no VM. The `true` is only the payload that a protobuf variant must have.
        calls.call(None, Request::Pools(true), USAGE_TIMEOUT).await
    };
    // `unreported_reason` is shown as the error of each pool that the agent has not reported.
    let (reported_pools, unreported_reason) = match usage_request.await {
        Ok(reply) => (reply.pools, "it is no longer configured".to_owned()),
        Err(error) => (Vec::new(), error.message),
    };

    // List every pool that has a claim, is in the node's record or was reported. A later source overrides
    // the size from an earlier one. `None` is the default pool.
    let mut sizes: BTreeMap<_, _> = alloc.volumes().map(|(pool, ..)| (pool, 0)).collect();
    sizes.insert(None, info.capacity.disk_bytes);
    sizes.extend(info.pools.iter().map(|(name, size)| (Some(name.as_str()), *size)));
    for reported in &reported_pools {
        let pool_name = if reported.name == DEFAULT_POOL {
            None
        } else {
            Some(reported.name.as_str())
        };
        sizes.insert(pool_name, reported.total_bytes);
    }

    let mut list = StoragePoolList::default();
    for (pool_name, total_bytes) in sizes {
        let mut pool = StoragePool::default();
        pool.name = pool_name.unwrap_or(DEFAULT_POOL).to_owned();
        pool.node = node.name.to_string();
        pool.total_bytes = total_bytes;
        pool.allocated_bytes = alloc.pool_bytes(pool_name);
        if let Some(reported) = reported_pools.iter().find(|reported| reported.name == pool.name) {
            pool.path = Some(reported.path.clone());
            if reported.error.is_empty() {
                pool.used_bytes = Some(total_bytes.saturating_sub(reported.free_bytes));
            } else {
                pool.error = Some(reported.error.clone());
            }
            // The device number is 0 if it is unknown. Together with the host's boot ID, it identifies the
            // pool's file system in the whole cluster.
            if reported.device != 0 {
                pool.file_system = Some(format!("{}:{}", info.boot_id, reported.device));
            }
        } else if !unreported_reason.is_empty() {
            pool.error = Some(unreported_reason.clone());
        }
        list.items.push(pool);
    }
    Ok(list)
}
