//! Deferred deletion of security groups. A marked group stays in effect until no VM is in it and no rule
//! refers to it.

use std::collections::BTreeMap;

use chainfire_client::Op;
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use plasmavmc_core::Peer;
use plasmavmc_store::db::deferred::{DeferredDeletion, SECURITY_GROUPS};
use plasmavmc_store::records::SecurityGroupRecord;
use plasmavmc_store::{Store, Stored, WriteSet, keys, unchanged};

use crate::security::is_member;

/// Returns the deletion marker for a group. It includes the creation time, so it does not match a later group
/// with the same name.
pub(crate) fn deletion_marker(project: ProjectId, group: &SecurityGroupRecord) -> DeferredDeletion {
    DeferredDeletion::new(Some(project), &group.name, group.created_at_ms)
}

/// Deletes the marked groups that are no longer used, in one project or, with `None`, in all projects.
#[hearth_service::boxed]
pub async fn delete_unused(store: &Store, project: Option<ProjectId>) -> Result<(), ApiError> {
    let markers = store.deferred_deletions(SECURITY_GROUPS, project).await?;

    // The markers are ordered by key, so those of one project are adjacent. A failure in one project does not
    // stop the others. The first error is returned.
    let mut outcome = Ok(());
    for project_markers in markers.chunk_by(|a, b| a.value.project == b.value.project) {
        if let Some(project) = project_markers.first().and_then(|marker| marker.value.project) {
            let result = delete_unused_in_project(store, project, project_markers).await;
            outcome = outcome.and(result);
        }
    }
    outcome
}

async fn delete_unused_in_project(
    store: &Store,
    project: ProjectId,
    markers: &[Stored<DeferredDeletion>],
) -> Result<(), ApiError> {
    let (quota_revision, vms) = store.vms_of(project).await?;

    // Collect the marked groups that have no VMs, each with its marker.
    let mut unused = BTreeMap::new();
    for marker in markers {
        let name = &marker.value.name;
        let current = store.security_group(project, name).await?;
        let Some(group) = current.filter(|group| deletion_marker(project, &group.value) == marker.value)
        else {
            // The group was already deleted or has been replaced, so the marker is stale.
            store.remove_deferred(SECURITY_GROUPS, marker).await?;
            continue;
        };
        let has_members = vms.iter().any(|vm| is_member(vm, name));
        if !has_members {
            unused.insert(name, (marker, group));
        }
    }

    // A group that a remaining group refers to is still in use. It then remains too, so its own rules are
    // visited in turn. Marked groups that refer only to each other are deleted together.
    let mut remaining = store.security_groups(project).await?;
    remaining.retain(|group| !unused.contains_key(&group.name));
    while let Some(group) = remaining.pop() {
        for rule in &group.rules {
            if let Peer::Group(name) = &rule.peer
                && let Some((_, referenced)) = unused.remove(name)
            {
                remaining.push(referenced.value);
            }
        }
    }

    if unused.is_empty() {
        return Ok(());
    }

    // Delete the groups in one transaction, so that no rule ever refers to a deleted group. Creating a VM or
    // changing its groups writes the quota record, so the guard on that record fails if `vms` is out of date.
    let mut change = WriteSet::default();
    for (_, group) in unused.values() {
        let key = keys::security_group(project, &group.value.name);
        change.guards.push(unchanged(&key, group.revision));
        change.writes.push(Op::delete(key));
    }
    change
        .guards
        .push(unchanged(&keys::quota(project), quota_revision));

    // A crash after the commit leaves stale markers, which the next call removes.
    let committed = store.commit("deleting security groups", change).await?;
    if committed {
        for (marker, _) in unused.into_values() {
            store.remove_deferred(SECURITY_GROUPS, marker).await?;
        }
    }
    Ok(())
}
