//! Requests and claims space in the storage pools of nodes.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use plasmavmc_client::storage::DEFAULT_POOL;
use plasmavmc_core::{Alloc, Placement, StorageClass};
use plasmavmc_store::node::NodeSnapshot;

use crate::App;
use crate::error::{invalid, precondition};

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
    if node.claim_disk(&app.config().policy(), alloc, pool, id, bytes) {
        return Ok(());
    }
    let name = &node.name;
    let error = match pool.and_then(|pool| node.info.value.pool_problem(pool)) {
        Some(problem) => precondition(format!("node {name} {problem}")),
        None => ApiError::new(
            ErrorKind::ResourceExhausted,
            format!(
                "node {name} does not have enough free disk space in the pool `{}`",
                pool.unwrap_or(DEFAULT_POOL)
            ),
        ),
    };
    Err(error.hint(
        "choose other storage, request less or delete unused resources; \
         `hearth node pools` shows free capacity",
    ))
}
