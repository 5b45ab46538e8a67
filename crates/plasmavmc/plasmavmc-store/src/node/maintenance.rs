//! Records which VMs must move back to a node after its maintenance.

use std::collections::BTreeMap;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{Name, ProjectId, VmId};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, response_kvs};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged};

/// Exists from the start of a node's maintenance until its VMs have moved back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceRecord {
    pub version: u32,
    /// Whether the maintenance has ended and the VMs are moving back.
    pub returning: bool,
    pub vms: BTreeMap<VmId, ProjectId>,
}

impl Record for MaintenanceRecord {}

/// Returns the write that replaces a node's record, or deletes it for `None`, guarded on `revision`.
pub fn maintenance_write(
    node: &Name,
    revision: i64,
    record: Option<&MaintenanceRecord>,
) -> Result<WriteSet, StoreError> {
    let key = keys::maintenance(node);
    let write = match record {
        Some(record) => encode(&key, record)?,
        None => Op::delete(&key),
    };
    Ok(WriteSet {
        guards: vec![unchanged(&key, revision)],
        writes: vec![write],
    })
}

impl Store {
    /// Returns the nodes that are in maintenance or returning from it.
    pub async fn maintenances(&self) -> Result<Vec<(Name, Stored<MaintenanceRecord>)>, StoreError> {
        let txn = Txn::new().then([Op::list(keys::MAINTENANCE)]);
        let outcome = self.txn("listing nodes in maintenance", txn).await?;
        let mut maintenances = Vec::new();
        for kv in response_kvs(&outcome, 0) {
            if let Some(node) = keys::parse_last_segment::<Name>(&kv.key) {
                maintenances.push((node, decode::<MaintenanceRecord>(kv)?));
            }
        }
        Ok(maintenances)
    }

    /// Commits a change from [`maintenance_write`] as the leader. Has no effect if the record or the leader
    /// has changed.
    pub async fn advance_maintenance(&self, change: WriteSet, leader: Compare) -> Result<(), StoreError> {
        let txn = Txn::new().when([leader]).when(change.guards).then(change.writes);
        self.txn("ending a node's maintenance", txn).await.map(drop)
    }
}
