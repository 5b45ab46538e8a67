//! API requests on nodes: listing, cordoning, labelling and deletion.
//!
//! A cordoned node gets no new VMs. A draining node is cordoned, and its VMs are moved to other nodes.
//! A *claim* is the capacity that a VM or volume has reserved on a node.
//!
//! In the closures that are passed to [`IdempotentRequest::run`], `Ok(None)` means that a concurrent change
//! got in the way, and the closure runs again.

pub mod device_mappings;
pub mod drain;
pub mod host;
pub mod lost;
pub mod maintenance;
pub mod pools;

use std::collections::BTreeMap;

use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, PageToken};
use iam_client::OpContext;
use plasmavmc_client::current_usage::NodeDetails;
use plasmavmc_client::types::{Node, NodeUpdate, NodeVm};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::NodeRecord;
use plasmavmc_store::{Store, keys, unchanged};

use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::invalid;
use crate::lookup::find_node;
use crate::vm::migrate::{Migrator, SharedInputs};
use crate::{App, usage_cache, wire};

fn details(app: &App, node: &NodeSnapshot) -> NodeDetails {
    let allocatable = app.config().policy().allocatable(node.info.value.capacity);
    let mut details = NodeDetails::from(wire::node(node));
    details.vcpus_allocatable = Some(allocatable.vcpus);
    details.memory_bytes_allocatable = Some(allocatable.memory_bytes);
    details
}

pub async fn list(app: &App, ctx: &OpContext) -> Result<Vec<NodeDetails>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
    let snapshots = store.nodes().await?;
    let mut nodes = Vec::from_iter(snapshots.iter().map(|node| details(app, node)));
    usage_cache::add_to_nodes(app, &mut nodes).await;
    Ok(nodes)
}

pub async fn get(app: &App, ctx: &OpContext, node: &str) -> Result<NodeDetails, ApiError> {
    let store = app.authorize_maintenance(ctx, "vmc.node.list")?;
    let mut details = details(app, &find_node(store, node).await?);
    usage_cache::add_to_nodes(app, std::slice::from_mut(&mut details)).await;
    Ok(details)
}

/// Cordons, uncordons or drains a node, and sets labels that override those reported by its agent.
pub async fn update(
    app: &App,
    ctx: &OpContext,
    node: &str,
    change: &NodeUpdate,
    key: &IdempotencyKey,
) -> Result<Node, ApiError> {
    let store = app.authorize_maintenance(ctx, "vmc.node.update")?;
    let idempotent = IdempotentRequest::new(store, None, key, "update_node", &(node, change))?;
    idempotent
        .run(|| async {
            // `hearth node remove` first cordons the node, and gives up if this response shows claims. Stale
            // claims are therefore corrected before a cordon.
            let before = match change.schedulable {
                Some(false) => find_reconciled(store, node).await?,
                _ => find_node(store, node).await?,
            };
            let mut after = before.clone();
            after.info.value = apply_update(&before.info.value, change)?;
            let response = wire::node(&after);

            let committed = if after.info.value == before.info.value {
                let guard = unchanged(&keys::node_info(&before.name), before.info.revision);
                idempotent.store_response(&response, vec![guard]).await?
            } else {
                let mut write_set = idempotent.write_set(&response)?;
                if after.info.value.draining && !before.info.value.draining {
                    write_set = write_set.and(drain::begin(store, &before.name, ctx.actor().name()).await?);
                }
                store.change_node(&before, &after.info.value, write_set).await?
            };
            if !committed {
                return Ok(None);
            }
            let now = &after.info.value;
            tracing::info!(%node, now.schedulable, now.draining, "node updated");
            Ok(Some(response))
        })
        .await
}

fn apply_update(record: &NodeRecord, change: &NodeUpdate) -> Result<NodeRecord, ApiError> {
    let mut desired = record.clone();
    desired.schedulable = change.schedulable.unwrap_or(desired.schedulable);
    desired.draining = change.draining.unwrap_or(desired.draining);
    if change.draining == Some(true) {
        desired.schedulable = false;
    } else if desired.schedulable {
        // A schedulable node must not drain, or newly placed VMs would be migrated away again.
        desired.draining = false;
    }

    let mut labels: BTreeMap<String, String> = desired.admin_labels.clone().into();
    for (key, value) in &change.labels {
        let key = key.to_ascii_lowercase();
        match value {
            Some(value) => labels.insert(key, value.clone()),
            None => labels.remove(&key),
        };
    }
    desired.admin_labels = Labels::try_from(labels).map_err(|error| invalid(error.to_string()))?;
    Ok(desired)
}

/// Deletes a node that is down and empty, including its cordon and labels. An agent that later joins under
/// the same name is a new node.
pub async fn delete(app: &App, ctx: &OpContext, node: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.update")?;
    let idempotent = IdempotentRequest::new(store, None, key, "delete_node", &node)?;
    let precondition_error =
        |reason: &str| ApiError::new(ErrorKind::FailedPrecondition, format!("node `{node}` {reason}"));
    idempotent
        .run(|| async {
            let snapshot = find_reconciled(store, node).await?;
            let claims = &snapshot.alloc.value.alloc;
            if claims.vms().next().is_some() || claims.volumes().next().is_some() {
                return Err(precondition_error("still has VMs or volumes")
                    .hint("delete them, or join a node under the same name to take them over"));
            }
            if snapshot.alive {
                return Err(precondition_error("is up").hint("stop its agent first"));
            }
            if !store.delete_node(&snapshot, idempotent.write_set(&())?).await? {
                return Ok(None);
            }
            tracing::info!(%node, "node deleted");
            Ok(Some(()))
        })
        .await
}

/// Lists the VMs on a node. For each VM that cannot be migrated away, the response gives the reason.
pub async fn vms(
    app: &App,
    ctx: &OpContext,
    node: &str,
    page: &Pagination,
) -> Result<(Vec<NodeVm>, Option<PageToken>), ApiError> {
    let store = app.authorize_maintenance(ctx, "vmc.node.list")?;
    let source = find_node(store, node).await?;
    let migrator = Migrator {
        store,
        nodes: app.nodes(),
        actor: ctx.actor().name(),
    };
    app.nodes().refresh(store).await?;
    let mut shared_inputs = SharedInputs::default();
    let mut items = Vec::new();
    let limit = page.limit.map_or(usize::MAX, |limit| limit as usize);
    let (views, last) = store.vms_page_on(&source.name, page.after(), limit).await?;
    for view in views {
        let vm = wire::vm(&view, &app.config().domain).vm;
        let blocking_reason = match &vm.moving_to {
            Some(_) => None,
            None => {
                migrator
                    .blocking_reason_with(&view, &source, &mut shared_inputs)
                    .await?
            }
        };
        items.push(NodeVm {
            project: vm.project,
            name: vm.name,
            id: vm.id,
            state: vm.state,
            moving_to: vm.moving_to,
            stays: blocking_reason,
        });
    }
    let next_page_token = last.and_then(|last| PageToken::after(&last.to_string()).ok());
    Ok((items, next_page_token))
}

/// Looks up a node after correcting its volume claims.
async fn find_reconciled(store: &Store, node: &str) -> Result<NodeSnapshot, ApiError> {
    let name = find_node(store, node).await?.name;
    // Only log the error: one unreadable VM record must not prevent cordoning the node.
    if let Err(error) = store.reconcile_volume_claims(&name).await {
        tracing::warn!(%node, %error, "cannot correct the node's volume claims");
    }
    find_node(store, node).await
}
