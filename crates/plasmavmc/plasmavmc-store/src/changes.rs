//! A per-project change feed that lists the VMs and operations that each transaction changed.
//!
//! Every transaction that writes a VM or an operation also overwrites the project's single change record.
//! [`Store`] adds that write itself, so callers cannot forget it. A watch on that key receives all changes in
//! order, starting at any revision that Chainfire has not compacted.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use chainfire_client::{Txn, WatchOptions, WatchUpdate, Watcher};
use hearth_types::{ProjectId, VmId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{Record, VERSION};
use crate::{Store, StoreError, decode, encode, keys, while_doing};

/// The VMs and operations that one transaction changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    version: u32,
    pub vms: BTreeSet<VmId>,
    pub operations: BTreeSet<Uuid>,
}

impl Record for ChangeRecord {}

/// Parses a key of the form `{prefix}PROJECT/ID`.
fn parse_project_key<T: FromStr>(key: &[u8], prefix: &str) -> Option<(ProjectId, T)> {
    let (project, id) = std::str::from_utf8(key)
        .ok()?
        .strip_prefix(prefix)?
        .split_once('/')?;
    Some((project.parse().ok()?, id.parse().ok()?))
}

/// Adds a change record to `txn` for each project whose VMs or operations it writes. `vm` is listed as
/// changed even if `txn` does not write its record.
pub(super) fn with_change_records(txn: Txn, vm: Option<(ProjectId, VmId)>) -> Result<Txn, StoreError> {
    let mut changes: BTreeMap<ProjectId, ChangeRecord> = BTreeMap::new();
    for (key, is_put) in txn.written() {
        if let Some((project, vm)) = parse_project_key(key, keys::VMS) {
            changes.entry(project).or_default().vms.insert(vm);
        } else if is_put && let Some((project, operation)) = parse_project_key(key, keys::OPERATIONS) {
            // Deletions of operations are not reported, because an operation is deleted only long after it
            // has ended.
            changes.entry(project).or_default().operations.insert(operation);
        }
    }
    if let Some((project, vm)) = vm {
        changes.entry(project).or_default().vms.insert(vm);
    }
    let writes = changes.into_iter().map(|(project, mut change)| {
        change.version = VERSION;
        encode(&keys::changes(project), &change)
    });
    Ok(txn.then(writes.collect::<Result<Vec<_>, _>>()?))
}

/// A watch on a project's change feed.
#[derive(Debug)]
pub struct ChangeWatcher(Watcher);

/// An item from a [`ChangeWatcher`].
#[derive(Debug)]
pub enum ChangeFeedItem {
    /// The changes up to and including the given revision.
    Batch(i64, ChangeRecord),
    /// Chainfire has compacted the next revisions, so changes were missed.
    Compacted,
}

impl Store {
    /// Returns Chainfire's current revision and the revision of the project's last change.
    pub async fn revision(&self, project: ProjectId) -> Result<(i64, i64), StoreError> {
        let listing = self.client().list(keys::changes(project)).await;
        let listing = listing.map_err(while_doing("asking for the revision"))?;
        let last_change = listing.kvs.first().map_or(0, |kv| kv.mod_revision);
        Ok((listing.revision, last_change))
    }

    /// Watches the project's changes, starting after revision `after`.
    pub fn watch_project_changes(&self, project: ProjectId, after: i64) -> ChangeWatcher {
        let options = WatchOptions::key(keys::changes(project)).from_revision(after + 1);
        ChangeWatcher(self.client().watch_with(options))
    }
}

impl ChangeWatcher {
    /// Waits for the next changes. Events that arrive together are merged into one item.
    pub async fn next(&mut self) -> Result<ChangeFeedItem, StoreError> {
        loop {
            match self.0.next().await.map_err(while_doing("watching a project"))? {
                WatchUpdate::Progress { .. } => {}
                WatchUpdate::Compacted { .. } => return Ok(ChangeFeedItem::Compacted),
                WatchUpdate::Events { revision, events } => {
                    let mut merged = ChangeRecord::default();
                    for event in events {
                        if let chainfire_client::WatchEvent::Put { kv, .. } = event {
                            let change: ChangeRecord = decode(&kv)?.value;
                            merged.vms.extend(change.vms);
                            merged.operations.extend(change.operations);
                        }
                    }
                    return Ok(ChangeFeedItem::Batch(revision, merged));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use chainfire_client::Op;

    use super::*;

    #[test]
    fn only_written_vms_and_operations_are_recorded_as_changed() {
        let project: ProjectId = ProjectId::from_uuid(Uuid::from_u128(1));
        let id: Uuid = Uuid::from_u128(2);
        let vm = VmId::from_uuid(id);
        let other_vm = VmId::from_uuid(Uuid::from_u128(3));
        let reads = Txn::new().then([Op::get(keys::vm(project, vm)), Op::put(keys::quota(project), "")]);
        assert_eq!(with_change_records(reads.clone(), None).unwrap(), reads);
        let writes = [
            Op::delete(keys::vm(project, vm)),
            Op::put(keys::operation(project, id), ""),
            Op::delete(keys::operation(project, Uuid::from_u128(4))),
        ];
        let change = ChangeRecord {
            version: VERSION,
            vms: [vm, other_vm].into(),
            operations: [id].into(),
        };
        let change_write = encode(&keys::changes(project), &change).unwrap();
        let expected = Txn::new().then(writes.clone()).then([change_write]);
        assert_eq!(
            with_change_records(Txn::new().then(writes), Some((project, other_vm))).unwrap(),
            expected
        );
    }
}
