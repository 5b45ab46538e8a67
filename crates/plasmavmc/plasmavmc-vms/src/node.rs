//! API requests on nodes: listing, cordoning, labelling and deletion.

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, Name};
use iam_client::OpContext;
use plasmavmc_client::types::{Node, NodeUpdate, NodeVm, NodeVmList};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::{Store, keys, unchanged};

use crate::idempotency::{IdempotencyKey, Once};
use crate::migrate::Migrator;
use crate::vm::invalid;
use crate::{App, wire};

/// A node, together with the capacity that the scheduler may allocate on it.
#[derive(serde::Serialize)]
pub struct NodeDetails {
    #[serde(flatten)]
    pub node: Node,
    vcpus_allocatable: u32,
    memory_bytes_allocatable: u64,
}

fn details(app: &App, node: &NodeSnapshot) -> NodeDetails {
    let room = app.config().policy().room(node.info.value.capacity);
    NodeDetails {
        node: wire::node(node),
        vcpus_allocatable: room.vcpus,
        memory_bytes_allocatable: room.memory_bytes,
    }
}

pub async fn list(app: &App, ctx: &OpContext) -> Result<Vec<NodeDetails>, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.list")?;
    Ok(store
        .nodes()
        .await?
        .iter()
        .map(|node| details(app, node))
        .collect())
}

pub async fn get(app: &App, ctx: &OpContext, node: &str) -> Result<NodeDetails, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.list")?;
    Ok(details(app, &find(store, node).await?))
}

/// Cordons, uncordons or drains a node, and sets labels that override those reported by its agent.
pub async fn update(
    app: &App,
    ctx: &OpContext,
    node: &str,
    change: &NodeUpdate,
    key: &IdempotencyKey,
) -> Result<Node, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.update")?;
    let once = Once::new(store, None, key, "update_node", &(node, change))?;
    once.run(|| async {
        // `hearth node remove` cordons the node and then fails if the response shows claims, so correct stale
        // claims first.
        let mut found = match change.schedulable {
            Some(false) => find_reconciled(store, node).await?,
            _ => find(store, node).await?,
        };
        let mut wanted = found.info.value.clone();
        wanted.schedulable = change.schedulable.unwrap_or(wanted.schedulable);
        wanted.draining = change.draining.unwrap_or(wanted.draining);
        if wanted.draining && change.draining.is_some() {
            wanted.schedulable = false;
        } else if wanted.schedulable {
            // A schedulable node must not drain, or newly placed VMs would be migrated away again.
            wanted.draining = false;
        }
        let mut labels: BTreeMap<String, String> = wanted.own_labels.clone().into();
        for (key, value) in &change.labels {
            let key = key.to_ascii_lowercase();
            match value {
                Some(value) => drop(labels.insert(key, value.clone())),
                None => drop(labels.remove(&key)),
            }
        }
        wanted.own_labels = Labels::try_from(labels).map_err(|error| invalid(error.to_string()))?;
        let before = found.clone();
        found.info.value = wanted;
        let answer = wire::node(&found);
        let done = if found.info.value == before.info.value {
            let guard = unchanged(&keys::node_info(&found.name), before.info.revision);
            once.keep(&answer, vec![guard]).await?
        } else {
            let mut write_set = once.write_set(&answer)?;
            if found.info.value.draining && !before.info.value.draining {
                write_set = write_set.and(crate::drain::begin(store, &found.name, ctx.actor().name()).await?);
            }
            store.change_node(&before, &found.info.value, write_set).await?
        };
        if done {
            let now = &found.info.value;
            tracing::info!(%node, now.schedulable, now.draining, "node updated");
            return Ok(Some(answer));
        }
        Ok(None)
    })
    .await
}

/// Deletes a node that is down and empty, including its cordon and labels. An agent that later joins under
/// the same name is a new node.
pub async fn delete(app: &App, ctx: &OpContext, node: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.update")?;
    let once = Once::new(store, None, key, "delete_node", &node)?;
    let refused = |why: &str| ApiError::new(ErrorKind::FailedPrecondition, format!("node `{node}` {why}"));
    once.run(|| async {
        let found = find_reconciled(store, node).await?;
        let claims = &found.alloc.value.alloc;
        if claims.vms().next().is_some() || claims.volumes().next().is_some() {
            return Err(refused("still has VMs or volumes")
                .hint("delete them, or join a node under the same name to take them over"));
        }
        if found.alive {
            return Err(refused("is up").hint("stop its agent first"));
        }
        if store.delete_node(&found, once.write_set(&())?).await? {
            tracing::info!(%node, "node deleted");
            return Ok(Some(()));
        }
        Ok(None)
    })
    .await
}

/// Lists the VMs on a node. For each VM that cannot be migrated away, the response gives the reason.
pub async fn vms(app: &App, ctx: &OpContext, node: &str) -> Result<NodeVmList, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.list")?;
    let source = find(store, node).await?;
    let mover = Migrator {
        store,
        nodes: app.nodes(),
        who: ctx.actor().name(),
    };
    app.nodes().refresh(store).await?;
    let mut items = Vec::new();
    for view in store.vms_on(&source.name).await? {
        let vm = wire::vm(&view, &app.config().domain).vm;
        let stays = match &vm.moving_to {
            Some(_) => None,
            None => mover.obstacle(&view, &source).await?,
        };
        items.push(NodeVm {
            project: vm.project,
            name: vm.name,
            id: vm.id,
            state: vm.state,
            moving_to: vm.moving_to,
            stays,
        });
    }
    Ok(NodeVmList { items })
}

/// Looks up a node after correcting its volume claims.
async fn find_reconciled(store: &Store, node: &str) -> Result<NodeSnapshot, ApiError> {
    let name = find(store, node).await?.name;
    // Only log the error: one unreadable VM record must not prevent cordoning the node.
    if let Err(error) = store.reconcile_volume_claims(&name).await {
        tracing::warn!(%node, %error, "cannot correct the node's volume claims");
    }
    find(store, node).await
}

pub async fn find(store: &Store, node: &str) -> Result<NodeSnapshot, ApiError> {
    let missing = || {
        ApiError::new(ErrorKind::NotFound, format!("node `{node}` not found"))
            .hint("list nodes with `hearth node list`")
    };
    let name: Name = node.parse().map_err(|_| missing())?;
    store.node(&name).await?.ok_or_else(missing)
}
