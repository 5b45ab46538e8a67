//! What has changed in a project: which VMs and which operations.
//!
//! Every transaction that writes one of them overwrites the project's one record of changes; [`Store`] sees to it, so that no
//! change can be forgotten. Whoever watches that key gets all of them in their order, from any revision that the store still has.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use chainfire_client::{Txn, WatchOptions, WatchUpdate, Watcher};
use hearth_types::{ProjectId, VmId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{Record, VERSION};
use crate::{Store, StoreError, decode, encode, keys, while_doing};

/// What one transaction has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    version: u32,
    pub vms: BTreeSet<VmId>,
    pub operations: BTreeSet<Uuid>,
}

impl Record for ChangeRecord {}

/// Project and last part of a key below `prefix`.
fn parts<T: FromStr>(key: &[u8], prefix: &str) -> Option<(ProjectId, T)> {
    let (project, id) = std::str::from_utf8(key)
        .ok()?
        .strip_prefix(prefix)?
        .split_once('/')?;
    Some((project.parse().ok()?, id.parse().ok()?))
}

/// The transaction with a record of what it changes; `vm`: it is news of this VM, too.
pub(super) fn noted(txn: Txn, vm: Option<(ProjectId, VmId)>) -> Result<Txn, StoreError> {
    let mut changes: BTreeMap<ProjectId, ChangeRecord> = BTreeMap::new();
    for (key, stays) in txn.written() {
        if let Some((project, vm)) = parts(key, keys::VMS) {
            changes.entry(project).or_default().vms.insert(vm);
        } else if stays && let Some((project, operation)) = parts(key, keys::OPERATIONS) {
            // One that goes was over long ago.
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

/// The changes of a project.
#[derive(Debug)]
pub struct Changes(Watcher);

/// What comes next.
#[derive(Debug)]
pub enum Changed {
    /// These, up to this revision.
    These(i64, ChangeRecord),
    /// The store has forgotten what came next.
    Forgotten,
}

impl Store {
    /// The revision that the store is at, and that of the project's last change.
    pub async fn revision(&self, project: ProjectId) -> Result<(i64, i64), StoreError> {
        let listing = self.client().list(keys::changes(project)).await;
        let listing = listing.map_err(while_doing("asking for the revision"))?;
        let last = listing.kvs.first().map_or(0, |kv| kv.mod_revision);
        Ok((listing.revision, last))
    }

    /// What has changed in a project after a revision, and what will.
    pub fn changes(&self, project: ProjectId, after: i64) -> Changes {
        let options = WatchOptions::key(keys::changes(project)).from_revision(after + 1);
        Changes(self.client().watch_with(options))
    }
}

impl Changes {
    /// Waits for the next ones. What has come together is told together.
    pub async fn next(&mut self) -> Result<Changed, StoreError> {
        loop {
            match self.0.next().await.map_err(while_doing("watching a project"))? {
                WatchUpdate::Progress { .. } => {}
                WatchUpdate::Compacted { .. } => return Ok(Changed::Forgotten),
                WatchUpdate::Events { revision, events } => {
                    let mut all = ChangeRecord::default();
                    for event in events {
                        if let chainfire_client::WatchEvent::Put { kv, .. } = event {
                            let change: ChangeRecord = decode(&kv)?.value;
                            all.vms.extend(change.vms);
                            all.operations.extend(change.operations);
                        }
                    }
                    return Ok(Changed::These(revision, all));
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
    fn vms_and_operations_that_are_written_are_noted_and_nothing_else() {
        let project: ProjectId = ProjectId::from_uuid(Uuid::from_u128(1));
        let one: Uuid = Uuid::from_u128(2);
        let vm = VmId::from_uuid(one);
        let other = VmId::from_uuid(Uuid::from_u128(3));
        let reads = Txn::new().then([Op::get(keys::vm(project, vm)), Op::put(keys::quota(project), "")]);
        assert_eq!(noted(reads.clone(), None).unwrap(), reads);
        let writes = [
            Op::delete(keys::vm(project, vm)),
            Op::put(keys::operation(project, one), ""),
            Op::delete(keys::operation(project, Uuid::from_u128(4))),
        ];
        let change = ChangeRecord {
            version: VERSION,
            vms: [vm, other].into(),
            operations: [one].into(),
        };
        let note = encode(&keys::changes(project), &change).unwrap();
        let expected = Txn::new().then(writes.clone()).then([note]);
        assert_eq!(
            noted(Txn::new().then(writes), Some((project, other))).unwrap(),
            expected
        );
    }
}
