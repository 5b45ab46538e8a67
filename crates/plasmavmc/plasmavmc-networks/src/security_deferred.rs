//! Deferred deletion of security groups: a group keeps its effect until no VM is in it and no rule names it.

use std::collections::BTreeMap;

use chainfire_client::Op;
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use plasmavmc_core::Peer;
use plasmavmc_store::deferred::{self, Deferred, SECURITY_GROUPS};
use plasmavmc_store::records::SecurityGroupRecord;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::{Store, Stored, keys, unchanged};

use crate::security::is_in;

pub(crate) fn marker(project: ProjectId, group: &SecurityGroupRecord) -> Deferred {
    Deferred::new(Some(project), &group.name, group.created_at_ms)
}

/// Deletes the marked groups that nothing uses any more, in one project or in all.
#[hearth_service::boxed]
pub async fn delete_unused(store: &Store, project: Option<ProjectId>) -> Result<(), ApiError> {
    let prefix = project.map_or_else(
        || SECURITY_GROUPS.to_owned(),
        |_| deferred::prefix(SECURITY_GROUPS, project),
    );
    let markers = store.list_all::<Deferred>(&prefix).await?;
    let mut outcome = Ok(());
    for markers in markers.chunk_by(|a, b| a.value.project == b.value.project) {
        if let Some(project) = markers.first().and_then(|marker| marker.value.project) {
            outcome = outcome.and(delete_in(store, project, markers).await);
        }
    }
    outcome
}

async fn delete_in(store: &Store, project: ProjectId, markers: &[Stored<Deferred>]) -> Result<(), ApiError> {
    let (quota_revision, vms) = store.vms_of(project).await?;
    let mut unused = BTreeMap::new();
    for stored in markers {
        let name = &stored.value.name;
        match store
            .security_group(project, name)
            .await?
            .filter(|group| marker(project, &group.value) == stored.value)
        {
            None => store.remove_deferred(SECURITY_GROUPS, stored).await?,
            Some(_) if vms.iter().any(|vm| is_in(vm, name)) => {}
            Some(group) => drop(unused.insert(name, (stored, group))),
        }
    }
    // Groups that only name each other go together.
    let mut staying = store.security_groups(project).await?;
    staying.retain(|group| !unused.contains_key(&group.name));
    while let Some(group) = staying.pop() {
        for rule in &group.rules {
            if let Peer::Group(name) = &rule.peer {
                staying.extend(unused.remove(name).map(|(_, named)| named.value));
            }
        }
    }
    // One transaction, so that no rule is left that names a deleted group.
    let mut change = WriteSet::default();
    for (_, group) in unused.values() {
        let key = keys::security_group(project, &group.value.name);
        change.guards.push(unchanged(&key, group.revision));
        change.writes.push(Op::delete(key));
    }
    change
        .guards
        .push(unchanged(&keys::quota(project), quota_revision));
    if !unused.is_empty() && store.commit("deleting security groups", change).await? {
        for (marker, _) in unused.into_values() {
            store.remove_deferred(SECURITY_GROUPS, marker).await?;
        }
    }
    Ok(())
}
