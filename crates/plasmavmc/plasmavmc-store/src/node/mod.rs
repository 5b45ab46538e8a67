//! Reading, registering, updating and deleting node records.
//!
//! A node has two records: `info` describes it, and `alloc` lists its *claims*, the capacity that VMs and
//! volumes have reserved. A node is alive while its agent has a *session*, which is a key under a lease.

pub mod devices;
mod hubs;
mod lost;
pub mod maintenance;
pub mod removal;
mod shutdown;

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{KeyValue, Op, Txn};
use hearth_types::Name;
use plasmavmc_client::container;
use plasmavmc_client::guard;
use plasmavmc_client::hardware::{HugePages, PINNED_CPUS_FEATURE};
use plasmavmc_client::startup::Session;
use plasmavmc_core::{Alloc, Hypervisor, NodeView, PoolState, StorageClass};

use crate::db::codec::{VERSION, listings};
use crate::db::reads::READ_BATCH;
use crate::network::{bridge, edge};
use crate::records::{AllocRecord, NodeRecord};
use crate::{
    ABSENT_REVISION, Store, StoreError, Stored, WriteSet, decode, encode, keys, retry, revision_of, unchanged,
};

/// A node's record, resource claims and liveness, all read at one revision.
#[derive(Clone, Debug)]
pub struct NodeSnapshot {
    pub name: Name,
    pub alive: bool,
    /// The node has begun to shut down. Its session lasts until its guests have stopped, and then for the lease's time.
    pub is_stopping: bool,
    pub info: Stored<NodeRecord>,
    pub alloc: Stored<AllocRecord>,
}

impl NodeSnapshot {
    /// Whether the node can be assigned work.
    pub fn takes_work(&self) -> bool {
        self.alive && !self.is_stopping && !self.has_unsupported_agent()
    }

    /// An unsupported agent counts as alive, but gets no work.
    pub fn has_unsupported_agent(&self) -> bool {
        self.alive && !is_supported_agent(&self.info.value.features)
    }

    /// Returns the scheduler's view of the node.
    pub fn view(&self) -> NodeView {
        let info = &self.info.value;
        let alloc = &self.alloc.value.alloc;
        let mut pools = BTreeMap::new();
        for (name, size_bytes) in &info.pools {
            let claimed_bytes = alloc.pool_bytes(Some(name));
            pools.insert(
                name.clone(),
                PoolState::Usable {
                    size_bytes: *size_bytes,
                    claimed_bytes,
                },
            );
        }
        for (name, error) in &info.pool_errors {
            pools.insert(name.clone(), PoolState::Unusable(error.clone()));
        }
        NodeView {
            name: self.name.to_string(),
            alive: self.takes_work(),
            schedulable: info.schedulable,
            capacity: info.capacity,
            claimed: alloc.total(),
            pools,
            cells: info.cells.clone(),
            claimed_in_cells: alloc.in_cells(),
            labels: info.all_labels(),
            network_mode: info.network_mode,
            architecture: info.architecture.clone(),
            // An agent that reports no hypervisors predates support for any but KVM.
            hypervisors: if info.hypervisors.is_empty() {
                BTreeSet::from([Hypervisor::KVM])
            } else {
                info.hypervisors.clone()
            },
            features: self.features(),
            images: info.images.clone(),
            host: info.host.clone().map(std::sync::Arc::new),
        }
    }

    /// Returns the features that placement can require: those of the agent, the accelerator, huge pages,
    /// pinned CPUs, `volumes:CLASS` and `bridge:NETWORK`.
    fn features(&self) -> BTreeSet<String> {
        let info = &self.info.value;
        let mut features = BTreeSet::from([info.accelerator.clone()]);
        features.extend(info.features.iter().cloned());
        // An older agent has a hypervisor only together with a kernel for it.
        if !features.contains(container::KERNEL_FEATURE) {
            let hypervisors = info.hypervisors.iter();
            features.extend(hypervisors.map(|name| container::node_kernel_feature(name.as_str())));
        }
        if let Some(host) = &info.host {
            let dedicated = HugePages::ALL
                .map(HugePages::feature)
                .into_iter()
                .chain([PINNED_CPUS_FEATURE]);
            let available = dedicated.filter(|name| host.features.get(*name) == Some(&None));
            features.extend(available.map(str::to_owned));
        }
        features.extend(info.storage_classes.iter().copied().map(volume_feature));
        if let Some(network) = &info.network {
            let ready_bridges = network.bridges.iter().filter(|bridge| bridge.error.is_none());
            features.extend(ready_bridges.map(|ready| bridge::node_feature(&ready.name)));
        }
        features
    }
}

/// Whether an agent with these features is of the oldest supported release or later. That release is named
/// by its commit, 42771329.
///
/// Agents are recognized by the trash feature, which that release introduced. Servers assume that an agent
/// with this feature also has all other features that do not depend on the host.
pub fn is_supported_agent<'a>(features: impl IntoIterator<Item = &'a String>) -> bool {
    features
        .into_iter()
        .any(|feature| feature == plasmavmc_client::trash::FEATURE)
}

/// Returns the message that explains why an unsupported agent gets no work and how to upgrade it.
pub fn unsupported_agent_message(node: &Name) -> String {
    format!(
        "the agent of node `{node}` is older than release 42771329, \
         and cannot run beside this build; run `hearth down` on every \
         machine, then the new build's `hearth up`"
    )
}

/// Whether a session key says that its node is shutting down.
pub fn announces_shutdown(session: &KeyValue) -> bool {
    serde_json::from_slice::<Session>(&session.value).is_ok_and(|session| session.is_stopping)
}

/// Returns the node feature required by a VM with volumes of `class`.
pub fn volume_feature(class: StorageClass) -> String {
    format!("volumes:{}", class.as_str())
}

impl Store {
    /// Returns all nodes, read at one revision and ordered by name.
    pub async fn nodes(&self) -> Result<Vec<NodeSnapshot>, StoreError> {
        let reads = [Op::list(keys::NODES), Op::list(keys::SESSIONS)];
        let outcome = self.txn("reading nodes", Txn::new().then(reads)).await?;
        let [node_kvs, sessions] = listings(&outcome);

        let mut nodes = Vec::new();
        for kv in node_kvs {
            let Some(name) = node_name_from_key(&kv.key, "/info") else {
                continue;
            };
            let alloc = find_kv(node_kvs, &keys::node_alloc(&name))
                .map(decode)
                .transpose()?;
            let session = find_kv(sessions, &keys::session(&name));
            nodes.push(NodeSnapshot {
                alive: session.is_some(),
                is_stopping: session.is_some_and(announces_shutdown),
                info: decode(kv)?,
                alloc: alloc.unwrap_or(Stored::absent(empty_alloc_record())),
                name,
            });
        }
        Ok(nodes)
    }

    /// Returns the revision of the read and the modification revision of every node key and session key.
    pub async fn node_revisions(&self) -> Result<(i64, BTreeMap<Vec<u8>, i64>), StoreError> {
        let reads = [Op::list_keys(keys::NODES), Op::list_keys(keys::SESSIONS)];
        let outcome = self
            .txn("reading the nodes' revisions", Txn::new().then(reads))
            .await?;
        let [node_kvs, sessions] = listings(&outcome);
        let kvs = node_kvs.iter().chain(sessions);
        let revisions = kvs.map(|kv| (kv.key.to_vec(), kv.mod_revision)).collect();
        Ok((outcome.revision, revisions))
    }

    /// Reads `keys` in batches and returns the key-value pairs that exist.
    pub async fn read_keys(&self, keys: &[Vec<u8>]) -> Result<Vec<KeyValue>, StoreError> {
        let mut kvs = Vec::with_capacity(keys.len());
        for batch in keys.chunks(READ_BATCH) {
            let txn = Txn::new().then(batch.iter().map(Op::get));
            let outcome = self.txn("reading records", txn).await?;
            kvs.extend((0..batch.len()).filter_map(|index| outcome.get(index).cloned()));
        }
        Ok(kvs)
    }

    pub async fn node(&self, name: &Name) -> Result<Option<NodeSnapshot>, StoreError> {
        let reads = [
            Op::get(keys::node_info(name)),
            Op::get(keys::node_alloc(name)),
            Op::get(keys::session(name)),
        ];
        let outcome = self.txn("reading a node", Txn::new().then(reads)).await?;
        let [info, alloc, session] = listings(&outcome);
        let Some(info) = info.first() else {
            return Ok(None);
        };
        let alloc = alloc.first().map(decode).transpose()?;
        Ok(Some(NodeSnapshot {
            name: name.clone(),
            alive: !session.is_empty(),
            is_stopping: session.iter().any(announces_shutdown),
            info: decode(info)?,
            alloc: alloc.unwrap_or(Stored::absent(empty_alloc_record())),
        }))
    }

    /// Writes a node's record after an administrator has edited it. Returns false if the record changed since
    /// it was read or a guard of `write_set` fails.
    pub async fn change_node(
        &self,
        node: &NodeSnapshot,
        updated: &NodeRecord,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::node_info(&node.name);
        let txn = Txn::new()
            .when([unchanged(&key, node.info.revision)])
            .when(write_set.guards)
            .then([encode(&key, updated)?])
            .then(write_set.writes);
        Ok(self.txn("changing a node", txn).await?.succeeded)
    }

    /// Deletes a node. The caller must have checked that `node` has no claims.
    ///
    /// Returns false if the node has a session, or if its record or claims changed since they were read. This
    /// keeps a concurrent placement or reconnect from racing with the deletion.
    pub async fn delete_node(&self, node: &NodeSnapshot, write_set: WriteSet) -> Result<bool, StoreError> {
        let info = keys::node_info(&node.name);
        let alloc = keys::node_alloc(&node.name);
        let txn = Txn::new()
            .when([
                unchanged(&info, node.info.revision),
                unchanged(&alloc, node.alloc.revision),
                unchanged(&keys::session(&node.name), ABSENT_REVISION),
            ])
            .when(write_set.guards)
            .then([info, alloc, keys::hub(&node.name)].map(Op::delete))
            .then([Op::delete(edge::status_key(&node.name))])
            .then([Op::delete(guard::record_key(node.name.as_str()))])
            .then([Op::delete_prefix(keys::evicted_from(&node.name))])
            // Another node may have the entries of this node's trash.
            .then([Op::put(keys::TRASH_SYNC_SIGNAL, "")])
            .then(write_set.writes);
        Ok(self.txn("deleting a node", txn).await?.succeeded)
    }

    /// Stores the node record that an agent reported, if it differs from the stored one. Fields set by
    /// administrators are preserved.
    pub async fn register_node(&self, name: &Name, reported: &NodeRecord) -> Result<(), StoreError> {
        let key = keys::node_info(name);
        // An attempt returns `None` if it lost a conflict and must be repeated.
        retry("registering a node", || async {
            let stored = self.get::<NodeRecord>(&key).await?;
            let mut merged = reported.clone();
            if let Some(stored) = &stored {
                merged.schedulable = stored.value.schedulable;
                merged.draining = stored.value.draining;
                merged.admin_labels = stored.value.admin_labels.clone();
            }
            if stored.as_ref().is_some_and(|stored| stored.value == merged) {
                return Ok(Some(()));
            }
            let revision = revision_of(stored.as_ref());
            let txn = Txn::new()
                .when([unchanged(&key, revision)])
                .then([encode(&key, &merged)?]);
            let committed = self.txn("registering a node", txn).await?.succeeded;
            Ok(committed.then_some(()))
        })
        .await
    }

    /// Applies `change` to a node's current claims and returns the write, guarded by the revision that was
    /// read.
    pub async fn update_claims_writes(
        &self,
        node: &Name,
        change: impl FnOnce(&mut Alloc),
    ) -> Result<WriteSet, StoreError> {
        let key = keys::node_alloc(node);
        let stored = self.get::<AllocRecord>(&key).await?;
        let Stored {
            value: mut record,
            revision,
        } = stored.unwrap_or_else(|| Stored::absent(empty_alloc_record()));
        change(&mut record.alloc);
        Ok(WriteSet {
            guards: vec![unchanged(&key, revision)],
            writes: vec![alloc_op(&key, &record)?],
        })
    }
}

pub fn empty_alloc_record() -> AllocRecord {
    AllocRecord {
        version: VERSION,
        ..AllocRecord::default()
    }
}

/// Looks `key` up in a listing, which Chainfire returns sorted by key.
fn find_kv<'a>(listing: &'a [KeyValue], key: &str) -> Option<&'a KeyValue> {
    let index = listing
        .binary_search_by(|kv| kv.key.as_ref().cmp(key.as_bytes()))
        .ok()?;
    listing.get(index)
}

/// Extracts `NAME` from a key of the form `/plasmavmc/v1/nodes/NAME` followed by `suffix`.
pub fn node_name_from_key(key: &[u8], suffix: &str) -> Option<Name> {
    std::str::from_utf8(key)
        .ok()?
        .strip_prefix(keys::NODES)?
        .strip_suffix(suffix)?
        .parse()
        .ok()
}

/// Returns the operation that stores a node's claims. An empty record is deleted instead, so that none
/// remains after the last VM.
pub(crate) fn alloc_op(key: &str, alloc: &AllocRecord) -> Result<Op, StoreError> {
    if alloc.alloc.is_empty() {
        Ok(Op::delete(key))
    } else {
        encode(key, alloc)
    }
}
