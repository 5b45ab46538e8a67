//! Captures a consistent snapshot of a running member's state, for backups.

use chainfire_member::state::{error::StorageError, machine::SharedState};
use raft_host::Membership;

use crate::offline::format::{BackupHeader, BackupMember, StateSnapshot};

/// The member and cluster that a backup comes from.
pub(crate) struct BackupOrigin {
    pub(crate) cluster: String,
    pub(crate) cluster_id: u64,
    pub(crate) member: String,
    pub(crate) member_id: u64,
    pub(crate) term: u64,
    pub(crate) members: Membership,
}

/// Captures the state, its revision and its applied index at a single point in time.
pub(crate) fn capture_snapshot(
    shared: &SharedState,
    origin: BackupOrigin,
) -> Result<StateSnapshot, StorageError> {
    let (store, snapshot) = shared.store_with_snapshot()?;
    let revision = store.revision();
    let compacted = store.compacted();
    let keys = store.index().len();
    let leases = store.leases().len();
    drop(store);
    let applied = shared.tables.meta_in(&snapshot)?.map_or(0, |meta| meta.applied);
    let now = hearth_service::clock::since_epoch();
    let members = origin.members.members.iter().map(|member| BackupMember {
        id: member.id,
        peer: member.address.clone(),
        learner: member.learner,
    });
    let header = BackupHeader {
        cluster: origin.cluster,
        cluster_id: origin.cluster_id,
        member: origin.member,
        member_id: origin.member_id,
        revision,
        compacted,
        applied,
        term: origin.term,
        members: members.collect(),
        release: hearth_service::version().to_owned(),
        keys: keys as u64,
        leases: leases as u64,
        created_s: now.as_secs(),
    };
    Ok(StateSnapshot {
        header,
        snapshot,
        keyspaces: shared.tables.all().to_vec(),
    })
}
