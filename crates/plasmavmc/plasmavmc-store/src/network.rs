//! Networks of projects in the store. All of a project are one record: so no two that overlap can come into being, and a VM
//! that is created guards it. A network that no VM was in at a quota's revision is empty while that stands.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::ProjectId;

use crate::records::{NetworksRecord, NumberRecord, VERSION};
use crate::requests::WriteSet;
use crate::{Store, StoreError, Stored, decode, encode, keys, unchanged, while_doing};

/// What an agent says that it can do, if it keeps projects' networks apart.
pub const NETWORKS: &str = "networks";

/// What a change of a project's networks does to the cluster's numbers.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    Take(u16),
    Free(u16),
}

impl Store {
    /// A project's networks.
    pub async fn networks(&self, project: ProjectId) -> Result<Stored<NetworksRecord>, StoreError> {
        let found = self.get(&keys::networks(project)).await?;
        Ok(found.unwrap_or_else(|| Stored {
            value: NetworksRecord {
                version: VERSION,
                networks: Default::default(),
            },
            revision: 0,
        }))
    }

    /// The networks of all projects, and the revision at which they were read.
    pub async fn all_networks(&self) -> Result<(i64, Vec<(ProjectId, NetworksRecord)>), StoreError> {
        let listed = self.client().list(keys::NETWORKS).await;
        let listed = listed.map_err(while_doing("reading all networks"))?;
        let mut all = Vec::new();
        for kv in &listed.kvs {
            if let Some(project) = keys::last(&kv.key) {
                all.push((project, decode(kv)?.value));
            }
        }
        Ok((listed.revision, all))
    }

    /// Numbers of networks that are taken.
    pub async fn network_numbers(&self) -> Result<BTreeSet<u16>, StoreError> {
        let taken = self.client().list(keys::NETWORK_NUMBERS).await;
        let taken = taken.map_err(while_doing("reading the networks' numbers"))?;
        Ok(taken.kvs.iter().filter_map(|kv| keys::last(&kv.key)).collect())
    }

    /// Writes a project's networks, if they are as they were read and `guard` holds; false when not.
    pub async fn update_networks(
        &self,
        project: ProjectId,
        networks: &Stored<NetworksRecord>,
        guard: Compare,
    ) -> Result<bool, StoreError> {
        let key = keys::networks(project);
        let txn = Txn::new()
            .when([unchanged(&key, networks.revision), guard])
            .then([encode(&key, &networks.value)?]);
        Ok(self.txn("changing a network", txn).await?.succeeded)
    }

    /// Writes a project's networks, if they are as they were read and the number is free; false when not.
    pub async fn write_networks(
        &self,
        project: ProjectId,
        networks: &Stored<NetworksRecord>,
        number: Number,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::networks(project);
        let (free, number) = match number {
            Number::Take(number) => {
                let record = NumberRecord {
                    version: VERSION,
                    project_id: project,
                };
                let key = keys::network_number(number);
                (Some(Compare::absent(&key)), encode(&key, &record)?)
            }
            Number::Free(number) => (None, Op::delete(keys::network_number(number))),
        };
        let write = if networks.value.networks.is_empty() {
            Op::delete(&key)
        } else {
            encode(&key, &networks.value)?
        };
        let txn = Txn::new()
            .when([unchanged(&key, networks.revision)])
            .when(free)
            .when(write_set.guards)
            .then([write, number])
            .then(write_set.writes);
        Ok(self.txn("writing a project's networks", txn).await?.succeeded)
    }
}
