//! Storage of projects' private networks.
//!
//! All networks of a project share one record. Concurrent requests therefore cannot create overlapping
//! networks, and the creation of a VM can be guarded on that record's revision.
//!
//! Every VM creation also writes the project's quota record. A caller that has found a network empty can
//! therefore guard on the quota's revision to be sure that no VM has joined since.

pub mod bridge;
mod copies;
pub(crate) mod dns;
pub mod edge;
pub mod overlay;
mod port;
pub mod port_claims;
pub mod security;

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::ProjectId;

use crate::db::codec::VERSION;
use crate::records::{NetworkNumberRecord, NetworksRecord};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged, while_doing};

/// Feature reported by an agent that isolates projects' networks from each other.
pub const NETWORKS: &str = "networks";

/// The cluster-wide network number that is claimed or released together with a change to a project's
/// networks.
#[derive(Clone, Copy, Debug)]
pub enum NetworkNumberChange {
    Claim(u16),
    Release(u16),
}

impl Store {
    /// Returns a project's networks, or an empty record with revision 0 if it has none.
    pub async fn networks(&self, project: ProjectId) -> Result<Stored<NetworksRecord>, StoreError> {
        let stored = self.get(&keys::networks(project)).await?;
        Ok(stored.unwrap_or_else(|| {
            Stored::absent(NetworksRecord {
                version: VERSION,
                networks: Default::default(),
            })
        }))
    }

    /// Returns the revision of the read and the networks of all projects.
    pub async fn all_networks(&self) -> Result<(i64, Vec<(ProjectId, NetworksRecord)>), StoreError> {
        let listing = self.client().list(keys::NETWORKS).await;
        let listing = listing.map_err(while_doing("reading all networks"))?;
        let mut networks = Vec::new();
        for kv in &listing.kvs {
            if let Some(project) = keys::parse_last_segment(&kv.key) {
                networks.push((project, decode(kv)?.value));
            }
        }
        Ok((listing.revision, networks))
    }

    /// Returns the network numbers that are in use.
    pub async fn network_numbers(&self) -> Result<BTreeSet<u16>, StoreError> {
        let listing = self.client().list(keys::NETWORK_NUMBERS).await;
        let listing = listing.map_err(while_doing("reading the networks' numbers"))?;
        Ok(listing
            .kvs
            .iter()
            .filter_map(|kv| keys::parse_last_segment(&kv.key))
            .collect())
    }

    /// Writes a project's networks. Returns false if the record changed since it was read or a guard fails.
    pub async fn update_networks(
        &self,
        project: ProjectId,
        networks: &Stored<NetworksRecord>,
        guards: Vec<Compare>,
    ) -> Result<bool, StoreError> {
        let key = keys::networks(project);
        let txn = Txn::new()
            .when([unchanged(&key, networks.revision)])
            .when(guards)
            .then([encode(&key, &networks.value)?]);
        Ok(self.txn("changing a network", txn).await?.succeeded)
    }

    /// Writes a project's networks and claims or releases a network number in the same transaction.
    ///
    /// Returns false if the record changed since it was read, the number to claim is in use, or a guard of
    /// `write_set` fails.
    pub async fn write_networks(
        &self,
        project: ProjectId,
        networks: &Stored<NetworksRecord>,
        number: NetworkNumberChange,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::networks(project);
        let (unclaimed_guard, number_write) = match number {
            NetworkNumberChange::Claim(number) => {
                let record = NetworkNumberRecord {
                    version: VERSION,
                    project_id: project,
                };
                let key = keys::network_number(number);
                (Some(Compare::absent(&key)), encode(&key, &record)?)
            }
            NetworkNumberChange::Release(number) => (None, Op::delete(keys::network_number(number))),
        };
        let write = if networks.value.networks.is_empty() {
            Op::delete(&key)
        } else {
            encode(&key, &networks.value)?
        };
        let txn = Txn::new()
            .when([unchanged(&key, networks.revision)])
            .when(unclaimed_guard)
            .when(write_set.guards)
            .then([write, number_write])
            .then(write_set.writes);
        Ok(self.txn("writing a project's networks", txn).await?.succeeded)
    }
}
