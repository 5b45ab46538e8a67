//! The storage pools of nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use iam_client::OpContext;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::storage::{DEFAULT_POOL, StoragePool, StoragePoolList};
use plasmavmc_core::{Alloc, Placement, StorageClass};
use plasmavmc_store::node::NodeSnapshot;

use crate::jobs::precondition;
use crate::vm::invalid;
use crate::{App, node};

const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Validates the pool name of a request. Returns `None` for the default pool.
pub fn parse(pool: Option<&str>, class: StorageClass) -> Result<Option<String>, ApiError> {
    let Some(pool) = pool else { return Ok(None) };
    if class.is_shared() {
        return Err(
            invalid(format!("the class `{}` has no storage pools", class.as_str()))
                .hint("omit the pool, or use the class `local`"),
        );
    }
    let name: Name = pool.parse().map_err(|error| {
        invalid(format!("invalid pool name: {error}")).hint("`hearth node pools` lists the pools")
    })?;
    Ok((name.as_str() != DEFAULT_POOL).then(|| name.into()))
}

/// Adds `bytes` of space in a pool to a placement request.
pub(crate) fn require(placement: &mut Placement, pool: Option<&str>, bytes: u64) {
    match pool {
        Some(pool) => *placement.pools.entry(pool.to_owned()).or_default() += bytes,
        None => placement.resources.disk_bytes += bytes,
    }
}

/// Claims space for a disk in `alloc`, the allocations of `node`.
pub(crate) fn claim(
    app: &App,
    node: &NodeSnapshot,
    alloc: &mut Alloc,
    pool: Option<&str>,
    id: VolumeId,
    bytes: u64,
) -> Result<(), ApiError> {
    let name = &node.name;
    let error = match pool {
        _ if node.claim_disk(&app.config().policy(), alloc, pool, id, bytes) => return Ok(()),
        Some(pool) if !node.info.value.pools.contains_key(pool) => {
            precondition(format!("node {name} has no storage pool `{pool}`"))
        }
        pool => ApiError::new(
            ErrorKind::ResourceExhausted,
            format!(
                "node {name} does not have enough free disk space in the pool `{}`",
                pool.unwrap_or(DEFAULT_POOL)
            ),
        ),
    };
    Err(error.hint("choose other storage, request less or delete unused resources; `hearth node pools` shows free capacity"))
}

/// Lists a node's pools. Actual usage is requested from the agent, so only the allocation is shown for a node
/// that is down.
pub async fn list(app: &App, ctx: &OpContext, name: &str) -> Result<StoragePoolList, ApiError> {
    let node = node::find(app.in_cluster(ctx, "vmc.node.list")?, name).await?;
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
    let mut sizes: BTreeMap<_, _> = alloc.volumes().map(|(pool, ..)| (pool, 0)).collect();
    sizes.insert(None, info.capacity.disk_bytes);
    sizes.extend(info.pools.iter().map(|(name, size)| (Some(name.as_str()), *size)));
    sizes.extend(usage.iter().map(|pool| {
        (
            Some(pool.name.as_str()).filter(|name| *name != DEFAULT_POOL),
            pool.total_bytes,
        )
    }));
    let mut list = StoragePoolList::default();
    for (name, total_bytes) in sizes {
        let mut pool = StoragePool::default();
        pool.name = name.unwrap_or(DEFAULT_POOL).to_owned();
        pool.node = node.name.to_string();
        pool.total_bytes = total_bytes;
        pool.allocated_bytes = alloc.pool_bytes(name);
        let reported = usage.iter().find(|reported| reported.name == pool.name);
        pool.path = reported.map(|reported| reported.path.clone());
        pool.error = Some(
            reported
                .map_or(&missing_reason, |reported| &reported.error)
                .clone(),
        )
        .filter(|error| !error.is_empty());
        pool.used_bytes = reported
            .filter(|_| pool.error.is_none())
            .map(|reported| total_bytes.saturating_sub(reported.free_bytes));
        pool.file_system = reported
            .filter(|reported| reported.device != 0)
            .map(|reported| format!("{}:{}", info.boot_id, reported.device));
        list.items.push(pool);
    }
    Ok(list)
}
