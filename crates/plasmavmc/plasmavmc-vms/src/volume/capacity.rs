//! Finds quota, a node and disk space for a volume.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::StorageClass;
use plasmavmc_store::Stored;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{AllocRecord, QuotaRecord, VolumeRecord};
use plasmavmc_store::volume::reconciler::{can_work_on_class, choose_reconciler};

use crate::error::over_quota;
use crate::placement::pools;
use crate::{App, Scope};

/// A project's stored quota, and its usage after a change.
type QuotaCharge = (Stored<QuotaRecord>, plasmavmc_core::Usage);

/// Checks that the project's quota allows `count` additional volumes and `bytes` additional bytes.
pub async fn quota_after_adding(scope: &Scope<'_>, count: u32, bytes: u64) -> Result<QuotaCharge, ApiError> {
    let PlacementInputs { quota, limits, .. } = scope.store.placement_inputs(scope.project.id, &[]).await?;
    let used = limits
        .admit_volume(quota.value.used, count, bytes)
        .map_err(|excess| over_quota(&excess))?;
    Ok((quota, used))
}

/// Reads the node of a local volume. Returns it together with its allocations after claiming the volume's
/// space.
pub async fn claim_on_named_node(
    app: &App,
    scope: &Scope<'_>,
    node: &str,
    record: &VolumeRecord,
) -> Result<(NodeSnapshot, AllocRecord), ApiError> {
    let node_gone = || {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("the volume's node {node} no longer exists"),
        )
    };
    let name: Name = node.parse().map_err(|_| node_gone())?;
    let snapshot = scope.store.node(&name).await?.ok_or_else(node_gone)?;
    let alloc = claim_on(app, &snapshot, record)?;
    Ok((snapshot, alloc))
}

/// Returns the node's allocations after claiming the volume's space.
pub(crate) fn claim_on(
    app: &App,
    node: &NodeSnapshot,
    record: &VolumeRecord,
) -> Result<AllocRecord, ApiError> {
    let mut claims = node.alloc.value.clone();
    pools::claim(
        app,
        node,
        &mut claims.alloc,
        record.volume.pool.as_deref(),
        record.id,
        record.volume.size_bytes,
    )?;
    Ok(claims)
}

/// Chooses the node that does the pending work on a detached volume, such as resizing or deleting it.
pub async fn choose_reconciler_node(scope: &Scope<'_>, record: &VolumeRecord) -> Result<String, ApiError> {
    let nodes = scope.store.nodes().await?;
    choose_reconciler(record, &nodes).ok_or_else(|| no_storage_node_error(record.volume.class))
}

pub(crate) fn no_storage_node_error(class: StorageClass) -> ApiError {
    let message = format!("no reachable node has `{}` storage", class.as_str());
    let hint = match class {
        StorageClass::Local => "check `hearth node list`",
        StorageClass::Rbd => "set `ceph` in the agents' configuration; see docs/guides/ceph.md",
        StorageClass::Shared => {
            "set `shared_dir` in the agents' configuration to a directory shared by all nodes; \
             see docs/guides/volumes.md"
        }
    };
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint)
}

/// Returns the schedulable nodes that can host a new volume, ordered by free space with the most first.
pub(crate) fn candidate_nodes(
    app: &App,
    nodes: Vec<NodeSnapshot>,
    class: StorageClass,
    pool: Option<&str>,
) -> Vec<NodeSnapshot> {
    let mut candidates: Vec<NodeSnapshot> = nodes
        .into_iter()
        .filter(|node| can_work_on_class(node, class) && node.info.value.schedulable)
        .collect();
    candidates.sort_by_key(|node| std::cmp::Reverse(free_bytes(app, node, pool)));
    candidates
}

/// Returns the unclaimed bytes of a pool, or `None` if the node does not have that pool.
pub(crate) fn free_bytes(app: &App, node: &NodeSnapshot, pool: Option<&str>) -> Option<u64> {
    Some(
        node.pool_capacity(&app.config().policy(), pool)?
            .saturating_sub(node.alloc.value.alloc.pool_bytes(pool)),
    )
}
