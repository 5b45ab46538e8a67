//! Removes a node from the cluster: the requests, and the task that carries them out.
//!
//! Two services know a host. Kindling, which manages the cluster's membership, calls it a machine. PlasmaVMC calls
//! it a node, and has a record of it once the host's agent has registered. A witness is only a machine.
//!
//! Invariants:
//! - The node's data counts as lost only after its certificates are revoked and its leases have ended.
//! - A VM or volume is deleted only on a user's request. The others stay listed, and are a finding.
//! - Each step is recorded before the next begins, so any server can continue the removal.

mod driver;
pub(crate) mod health;
mod plan;
mod recovery;
mod services;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::rounded_size;
use hearth_types::Name;
use iam_client::{OpContext, ResourceRef};
use plasmavmc_backups::Backups;
use plasmavmc_client::removal::{
    NodeRemoval, NodeRemovalError, NodeRemovalRequest, NodeRemovalState, VmRecovery, VmRecoveryState,
};
use plasmavmc_client::trash::TrashReason;
use plasmavmc_client::types::NodeUpdate;
use plasmavmc_store::node::removal::{RecoveryStage, RemovalPhase, RemovalRecord};
use plasmavmc_store::time::rfc3339;
use plasmavmc_store::{Store, revision_of};
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::precondition;

pub(crate) use self::driver::task;
pub(crate) use self::plan::get as plan;
use self::services::Services;

const FORCE_HINT: &str =
    "--force abandons the data on that node, and --restore-vms also brings back the VMs of a lost one";

fn not_found(node: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("node `{node:.80}` not found"))
        .hint("`hearth node machines` lists them")
}

fn parse_node(node: &str) -> Result<Name, ApiError> {
    node.parse().map_err(|_| not_found(node))
}

/// Whether the node's agent or its fencing agent holds a lease.
async fn is_up(store: &Store, node: &Name) -> Result<bool, ApiError> {
    let has_session = store.node(node).await?.is_some_and(|snapshot| snapshot.alive);
    let has_guard_lease = store
        .guards()
        .await?
        .get(node)
        .is_some_and(|guard| guard.has_lease);
    Ok(has_session || has_guard_lease)
}

pub(crate) async fn get(app: &Backups, ctx: &OpContext, node: &str) -> Result<NodeRemoval, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.update")?;
    match store.removal(&parse_node(node)?).await? {
        Some(removal) => Ok(to_api(&removal.value)),
        None => Err(
            ApiError::new(ErrorKind::NotFound, format!("node `{node}` is not being removed"))
                .hint("start that with `hearth node remove`"),
        ),
    }
}

/// Starts a removal. A request for one that is in progress can only add options.
#[hearth_service::boxed]
pub(crate) async fn start(
    app: &Backups,
    ctx: &OpContext,
    node: &str,
    request: NodeRemovalRequest,
    key: &IdempotencyKey,
) -> Result<NodeRemoval, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.update")?;
    check_permissions_of_options(ctx, request)?;
    let name = parse_node(node)?;
    let idempotent = IdempotentRequest::new(store, None, key, "remove_node", &(node, request))?;
    idempotent
        .run(|| async {
            let stored = store.removal(&name).await?;
            let in_progress = stored.as_ref().filter(|stored| !stored.value.has_ended());
            if request.restore_vms && is_up(store, &name).await? {
                return Err(precondition(format!("node `{name}` is up, and has newer data than any replica or backup"))
                    .hint("move its VMs with `hearth node drain`; or switch it off, and wait until `hearth node list` shows it as down"));
            }
            let mut record = match in_progress {
                Some(stored) => stored.value.clone(),
                None => {
                    admit(app, ctx, &name, request).await?;
                    RemovalRecord::new(name.clone(), ctx.actor().name())
                }
            };
            record.restore_vms |= request.restore_vms;
            record.rotate_keys |= request.rotate_keys;
            if record.phase == RemovalPhase::RotatingKeys && record.restore_vms && record.recoveries.is_none() {
                record.phase = RemovalPhase::RecoveringVms;
            }

            let response = to_api(&record);
            let change = idempotent.write_set(&response)?.and(record.write(revision_of(stored.as_ref()))?);
            Ok(store.commit("starting a node's removal", change).await?.then_some(response))
        })
        .await
}

/// The server acts without the caller later on, so the caller must have the permissions now.
fn check_permissions_of_options(ctx: &OpContext, request: NodeRemovalRequest) -> Result<(), ApiError> {
    if request.restore_vms {
        ctx.check("vmc.backup.restore", &ResourceRef::Root)?;
        ctx.check("vmc.vm.update", &ResourceRef::Root)?;
        ctx.check("vmc.vm.start", &ResourceRef::Root)?;
    }
    if request.rotate_keys {
        ctx.check("iam.authority.rotate", &ResourceRef::Root)?;
        ctx.check("iam.signingkey.rotate", &ResourceRef::Root)?;
    }
    Ok(())
}

/// Cordons the node, and fails if it cannot or may not be removed.
async fn admit(
    app: &Backups,
    ctx: &OpContext,
    name: &Name,
    request: NodeRemovalRequest,
) -> Result<(), ApiError> {
    let store = app.store();
    let services = Services::of(app);
    let is_registered = store.node(name).await?.is_some();
    let is_machine = services.removable_machine(name).await?.is_some();
    if !is_registered && !is_machine {
        // The trash can outlast the record of a node that an earlier release has removed.
        let items = store.trash(None).await?;
        if !items.iter().any(|item| item.value.node() == Some(name)) {
            return Err(not_found(name.as_str()));
        }
    }
    if !services.is_multi_machine() && is_up(store, name).await? {
        return Err(
            precondition(format!("node `{name}` runs on the cluster's only machine"))
                .hint("`hearth up --address ADDRESS` merges the nodes of this machine into one"),
        );
    }

    let must_keep_data = !request.force && !request.restore_vms;
    if is_registered {
        // The response to a cordon counts the node's claims exactly, and no VM is placed there afterwards.
        let cordon = NodeUpdate {
            schedulable: Some(false),
            ..NodeUpdate::default()
        };
        let node =
            plasmavmc_vms::node::update(app, ctx, name.as_str(), &cordon, &IdempotencyKey::default()).await?;
        if must_keep_data && node.vms > 0 {
            return Err(
                precondition(format!("{} VMs are placed on `{name}`", node.vms)).hint(format!(
                    "move them with `hearth node drain` or delete them; {FORCE_HINT}"
                )),
            );
        }
        if must_keep_data && node.disk_bytes_claimed > 0 {
            let size = rounded_size(node.disk_bytes_claimed);
            let message = format!("`{name}` has the only copy of {size} of local volumes or replicas");
            return Err(precondition(message).hint(format!(
                "move them with `hearth volume move --node` and `hearth vm replication set --to`; {FORCE_HINT}"
            )));
        }
    }
    if must_keep_data {
        check_no_superseded_disks(store, name).await?;
    }
    Ok(())
}

/// A superseded disk was replaced by a failover, not deleted by a user.
async fn check_no_superseded_disks(store: &Store, node: &Name) -> Result<(), ApiError> {
    let mut names = Vec::new();
    for item in store.trash(None).await? {
        let item = item.value;
        if item.node() == Some(node)
            && item.reason == TrashReason::Superseded
            && item.state == plasmavmc_store::trash::TrashItemState::Retained
            && let Some(vm) = &item.vm
        {
            names.push(format!("{}/{}", vm.project, vm.name));
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the trash on `{node}` has the only copy of earlier disks of {}",
        names.join(", ")
    );
    Err(precondition(message).hint(format!("restore or purge them with `hearth trash`; {FORCE_HINT}")))
}

fn to_api(record: &RemovalRecord) -> NodeRemoval {
    let mut removal = NodeRemoval::default();
    removal.node = record.node.to_string();
    removal.state = match record.phase {
        RemovalPhase::RemovingMachine => NodeRemovalState::RemovingMachine,
        RemovalPhase::WaitingForNode => NodeRemovalState::WaitingForNode,
        RemovalPhase::RecoveringVms => NodeRemovalState::RecoveringVms,
        RemovalPhase::RotatingKeys => NodeRemovalState::RotatingKeys,
        RemovalPhase::Done => NodeRemovalState::Done,
        RemovalPhase::Failed => NodeRemovalState::Failed,
    };
    removal.detail.clone_from(&record.detail);
    let error = record.error.clone();
    removal.error = error.map(|(kind, message, hint)| NodeRemovalError::new(kind, message, hint));
    for entry in record.recoveries.iter().flatten() {
        let mut vm = VmRecovery::default();
        vm.name.clone_from(&entry.name);
        vm.state = match entry.stage {
            RecoveryStage::Pending => VmRecoveryState::Pending,
            RecoveryStage::Restoring(_) => VmRecoveryState::Restoring,
            RecoveryStage::Recovered => VmRecoveryState::Recovered,
            RecoveryStage::Failed => VmRecoveryState::Failed,
        };
        vm.detail.clone_from(&entry.detail);
        removal.vms.push(vm);
    }
    removal.keys_rotated = record.keys_rotated;
    removal.warnings.clone_from(&record.warnings);
    removal.requested_by.clone_from(&record.requested_by);
    removal.created_at = rfc3339(record.created_at_ms);
    removal
}
