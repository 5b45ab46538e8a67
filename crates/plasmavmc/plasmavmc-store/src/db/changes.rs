//! A per-project change feed that lists the VMs and operations that each transaction changed.
//!
//! Every transaction that writes a VM or an operation also overwrites the project's single change record.
//! `Store` adds that write itself, so callers cannot forget it. A watch on that key receives all changes in
//! order, starting at any revision that Chainfire has not compacted.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use chainfire_client::Txn;
use hearth_types::{ProjectId, VmId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::codec::{Record, VERSION, encode};
use super::error::StoreError;
use crate::keys;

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
pub(crate) fn with_change_records(txn: Txn, vm: Option<(ProjectId, VmId)>) -> Result<Txn, StoreError> {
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
