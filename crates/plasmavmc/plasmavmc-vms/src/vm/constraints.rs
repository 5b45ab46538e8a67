//! Changes the placement groups and the node selector of an existing VM.
//!
//! If the VM's node satisfies what is new, only records change. Otherwise the same transaction queues a
//! migration. A strict constraint that no node can satisfy refuses the request, and a soft one never does.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::migration::MigrationRequest;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{GroupRule, OperationKind};
use plasmavmc_store::records::{GroupRecord, VmRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::migration::group_membership_writes;
use plasmavmc_store::{WriteSet, encode, keys, unchanged};
use uuid::Uuid;

use super::create::scheduling::joinable_groups;
use super::migrate;
use crate::Scope;
use crate::change::queued::system_job;
use crate::change::{Change, Context};
use crate::error::precondition;

#[derive(Default)]
pub(super) struct PlacementChange {
    pub(super) write_set: WriteSet,
    /// The operation of the queued migration, if the VM must move.
    pub(super) migration: Option<Uuid>,
}

pub(super) fn differ(old: &VmRecord, new: &VmRecord) -> bool {
    old.groups != new.groups || old.node_requirements.node_selector != new.node_requirements.node_selector
}

/// Plans what follows from the constraints in `new`, the changed record of `view`.
#[hearth_service::boxed]
pub(super) async fn plan(
    cx: &Context<'_>,
    view: &VmView,
    new: &VmRecord,
) -> Result<PlacementChange, ApiError> {
    let old = &view.record.value;
    if !differ(old, new) {
        return Ok(PlacementChange::default());
    }
    let scope = cx.scope;
    let joined_names = &new.groups - &old.groups;
    let inputs = scope
        .store
        .placement_inputs(new.project_id, &joined_names)
        .await?;
    let joined = joinable_groups(scope, &inputs)?;
    check_groups_are_settled(&joined)?;
    check_replica_can_fail_over(scope, old, new).await?;
    let leaving_writes = leave_groups(scope, old, &(&old.groups - &new.groups)).await?;
    let mut change = PlacementChange {
        write_set: group_membership_writes(new, &inputs, &new.placement.node)?.and(leaving_writes),
        migration: None,
    };

    if let Some(request) = required_migration(cx, view, new, &joined).await? {
        let kind = OperationKind::Migrate.as_str();
        let job = system_job(
            scope,
            cx.actor,
            new.id,
            kind,
            Activity::Migrate,
            Change::Migrate(request),
        )
        .await?;
        change.write_set = change.write_set.and(job.queue(&new.name)?);
        change.migration = Some(job.id);
    }
    Ok(change)
}

/// Fails while the members of a strict `together` group are on several nodes, because the VM could follow one
/// that is about to move.
fn check_groups_are_settled(joined: &[&GroupRecord]) -> Result<(), ApiError> {
    let is_split = |group: &GroupRecord| BTreeSet::from_iter(group.members.values()).len() > 1;
    let mut together = joined
        .iter()
        .filter(|group| group.strict && group.rule == GroupRule::Together);
    let Some(group) = together.find(|group| is_split(group)) else {
        return Ok(());
    };
    let message = format!("the VMs of placement group `{}` are on several nodes", group.name);
    Err(ApiError::new(ErrorKind::Unavailable, message).hint("try again when they have migrated to one node"))
}

/// Fails if a new selector excludes either node of a replicated VM. A failover needs the replica's node, and a
/// migration can leave the replica on the VM's present node.
async fn check_replica_can_fail_over(
    scope: &Scope<'_>,
    old: &VmRecord,
    new: &VmRecord,
) -> Result<(), ApiError> {
    let Some(replication) = &new.disks.replication else {
        return Ok(());
    };
    for node in [&new.placement.node, &replication.node] {
        if let Some(label) = missing_new_label(scope, old, new, node).await? {
            let message = format!(
                "VM `{}` is replicated, and its node {node} lacks the label {label}",
                new.name
            );
            return Err(
                precondition(message).hint("first move the VM and its replica to nodes with that label")
            );
        }
    }
    Ok(())
}

async fn leave_groups(
    scope: &Scope<'_>,
    vm: &VmRecord,
    names: &BTreeSet<Name>,
) -> Result<WriteSet, ApiError> {
    let mut write_set = WriteSet::default();
    for name in names {
        if let Some(mut group) = scope.store.group(vm.project_id, name).await? {
            group.value.members.remove(&vm.id);
            let key = keys::group(vm.project_id, name);
            write_set.guards.push(unchanged(&key, group.revision));
            write_set.writes.push(encode(&key, &group.value)?);
        }
    }
    Ok(write_set)
}

/// Returns the migration that the new constraints call for. Fails if a strict one cannot be satisfied.
async fn required_migration(
    cx: &Context<'_>,
    view: &VmView,
    new: &VmRecord,
    joined: &[&GroupRecord],
) -> Result<Option<MigrationRequest>, ApiError> {
    let node = &new.placement.node;
    if let Some(violation) = strict_violation(cx.scope, &view.record.value, new, joined).await? {
        cx.authorize("vmc.vm.start")?;
        choose_target(cx, view, new).await.map_err(|error| {
            let message = format!(
                "VM `{}` would have to leave node {node}, which {violation}, but {}",
                new.name, error.message
            );
            ApiError {
                hint: error.hint,
                ..precondition(message)
            }
        })?;
        // The node is chosen again when the migration starts, because other VMs may move first.
        return Ok(Some(MigrationRequest::default()));
    }

    // A soft group moves the VM only to a node that satisfies it, and only for a caller who may migrate.
    let satisfies_all = |node: &Name| joined.iter().all(|group| group.is_satisfied_by(new.id, node));
    if satisfies_all(node) || cx.authorize("vmc.vm.start").is_err() {
        return Ok(None);
    }
    let target = choose_target(cx, view, new).await.ok().flatten();
    Ok(target.filter(satisfies_all).map(|target| {
        let mut request = MigrationRequest::default();
        request.to = Some(target.to_string());
        request
    }))
}

/// Says which new strict constraint the VM's node breaks. Constraints that the VM already had are not checked,
/// so that they do not block unrelated changes.
async fn strict_violation(
    scope: &Scope<'_>,
    old: &VmRecord,
    new: &VmRecord,
    joined: &[&GroupRecord],
) -> Result<Option<String>, ApiError> {
    let node = &new.placement.node;
    let is_broken = |group: &&&GroupRecord| group.strict && !group.is_satisfied_by(new.id, node);
    if let Some(group) = joined.iter().find(is_broken) {
        return Ok(Some(format!(
            "breaks the rule of placement group `{}`",
            group.name
        )));
    }
    let missing = missing_new_label(scope, old, new, node).await?;
    Ok(missing.map(|label| format!("lacks the label {label}")))
}

/// If the VM's selector has changed, returns one of its labels that `node` lacks, as `KEY=VALUE`.
async fn missing_new_label(
    scope: &Scope<'_>,
    old: &VmRecord,
    new: &VmRecord,
    node: &Name,
) -> Result<Option<String>, ApiError> {
    let selector = &new.node_requirements.node_selector;
    if *selector == old.node_requirements.node_selector {
        return Ok(None);
    }
    let snapshot = scope.store.node(node).await?;
    let labels = snapshot
        .map(|node| node.info.value.all_labels())
        .unwrap_or_default();
    let mut required = selector.iter();
    let missing = required.find(|(key, value)| labels.get(key) != Some(*value));
    Ok(missing.map(|(key, value)| format!("{key}={value}")))
}

/// Plans a migration of the changed VM only to learn its target. Returns `None` if the VM is migrating
/// already, in which case the admission table refuses the request.
async fn choose_target(cx: &Context<'_>, view: &VmView, new: &VmRecord) -> Result<Option<Name>, ApiError> {
    let mut changed = view.clone();
    changed.record.value.clone_from(new);
    let planned = migrate::plan(cx, &changed, &MigrationRequest::default()).await?;
    Ok(planned
        .vm
        .and_then(|vm| vm.migration)
        .map(|migration| migration.to))
}
