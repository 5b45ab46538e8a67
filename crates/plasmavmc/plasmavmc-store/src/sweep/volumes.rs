//! The volume part of the background sweep. It assigns a reconciler (the node that works on a detached
//! volume) where one is missing or unreachable, and deletes keys that belong to no volume.
//!
//! A shared volume's reconciler may be replaced without proof that it is powered off. Each new reconciler
//! gets a higher *epoch*, which is recorded next to the volume's file and locks the old reconciler out. If
//! the old one still holds the file's lock, the new one waits.
//!
//! A *work entry* is the key that tells a reconciler about its volume. A *name claim* is the key that
//! reserves a volume's name. A node's *alloc* record lists the space that volumes have claimed on it.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, KeyValue, Txn};
use hearth_types::VolumeId;
use plasmavmc_core::StorageClass;

use crate::node::{self, NodeSnapshot, alloc_op};
use crate::records::{AllocRecord, ClaimRecord, VolumeRecord};
use crate::recovery::orphan::OrphanVolume;
use crate::volume::reconciler::{can_work_on_class, choose_reconciler};
use crate::volume::{VolumeChange, volume_work_record};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged, while_doing};

/// Maximum number of volume guards in one transaction (etcd allows 128 comparisons).
const MAX_COMPARES: usize = 100;

/// Space that is claimed on a node: the pool (`None` for the default pool), the volume and its size in bytes.
pub(super) type VolumeClaim<'a> = (Option<&'a str>, VolumeId, u64);

/// The result of correcting a node's volume claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimCorrection {
    NotNeeded,
    Written,
    /// A guard failed, so nothing was written.
    SnapshotOutdated,
}

/// The volume records that a sweep examines. Name claims and work entries are read before the volumes.
#[derive(Debug, Default)]
pub struct VolumeSnapshot {
    /// The name claims, each with the volume that it names.
    names: Vec<(KeyValue, VolumeId)>,
    /// The work entries by key, each with its volume.
    work: BTreeMap<String, (KeyValue, VolumeId)>,
    /// Volumes that a node reports but no project has a record of. They claim space too.
    orphans: Vec<Stored<OrphanVolume>>,
    pub volumes: Vec<Stored<VolumeRecord>>,
}

impl VolumeSnapshot {
    /// If `record` is a shared volume that is still to be copied from another volume, returns the node that
    /// holds the source. Only that node can make the copy.
    fn pending_copy_node(&self, record: &VolumeRecord) -> Option<&str> {
        let source = record.source.as_ref()?;
        let volume = &record.volume;
        let is_local = volume.node.is_some();
        if volume.provisioned || volume.deleting || is_local {
            return None;
        }
        let stored_source = self.volumes.iter().find(|other| other.value.id == source.id)?;
        stored_source.value.volume.holder_node()
    }

    /// Returns the claims of the volumes and orphans that are stored on the node of `alloc_key`.
    fn claims_on_node(&self, alloc_key: &str) -> Vec<VolumeClaim<'_>> {
        let node_name = node::node_name_from_key(alloc_key.as_bytes(), "/alloc").map(String::from);
        let mut claims = Vec::new();
        for stored in &self.orphans {
            let orphan = &stored.value;
            if orphan.class == StorageClass::Local && keys::node_alloc(&orphan.node) == alloc_key {
                claims.push((orphan.pool.as_deref(), orphan.id, orphan.size_bytes));
            }
        }
        for stored in &self.volumes {
            let VolumeRecord { id, volume, .. } = &stored.value;
            // A volume that is being moved claims space at both locations.
            if let Some(moving) = &volume.moving
                && moving.to.node == node_name
            {
                claims.push((moving.to.pool.as_deref(), *id, volume.size_bytes));
            }
            if volume.node == node_name {
                claims.push((volume.pool.as_deref(), *id, volume.size_bytes));
            }
        }
        claims
    }
}

impl Store {
    /// Reads the volumes last, so that a name claim or work entry without a volume is certainly a leftover.
    pub(crate) async fn volume_snapshot(&self) -> Result<VolumeSnapshot, StoreError> {
        let list = async |prefix: &str| {
            let listing = self.client().list(prefix).await;
            listing
                .map(|listing| listing.kvs)
                .map_err(while_doing("reading volumes for a sweep"))
        };
        let mut snapshot = VolumeSnapshot::default();
        for kv in list(keys::VOLUME_NAMES).await? {
            // A volume's name claim stores the volume's ID in the field `vm`.
            let id = VolumeId::from_uuid(*decode::<ClaimRecord>(&kv)?.value.vm.as_uuid());
            snapshot.names.push((kv, id));
        }
        for kv in list(keys::VOLUME_WORK).await? {
            if let Some(id) = keys::parse_last_segment(&kv.key) {
                snapshot.work.insert(kv.key_text().into_owned(), (kv, id));
            }
        }
        snapshot.orphans = self.orphan_volumes().await?;
        for kv in list(keys::VOLUMES).await? {
            snapshot.volumes.push(decode(&kv)?);
        }
        Ok(snapshot)
    }

    /// Deletes outdated name claims and work entries. Returns the number deleted.
    pub(super) async fn delete_leftover_volume_keys(
        &self,
        snapshot: &VolumeSnapshot,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut leftovers = 0;
        let volumes_by_id: BTreeMap<VolumeId, &VolumeRecord> = snapshot
            .volumes
            .iter()
            .map(|stored| (stored.value.id, &stored.value))
            .collect();
        for (kv, id) in snapshot.names.iter().chain(snapshot.work.values()) {
            let is_work_entry = kv.key.starts_with(keys::VOLUME_WORK.as_bytes());
            // A name claim only needs its volume. A work entry must also be that of the current reconciler.
            let is_valid = match volumes_by_id.get(id) {
                None => false,
                Some(record) if is_work_entry => {
                    let reconciler = record.volume.reconciler();
                    reconciler.is_some_and(|node| kv.key == keys::volume_work(node, *id).as_bytes())
                }
                Some(_) => true,
            };
            if !is_valid && self.delete_leftover(kv, leader).await? {
                leftovers += 1;
            }
        }

        Ok(leftovers)
    }

    /// Gives each volume with pending work a reconciler. Returns the number of work entries written.
    pub(super) async fn ensure_reconcilers(
        &self,
        snapshot: &VolumeSnapshot,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let with_pending_work: Vec<&Stored<VolumeRecord>> = snapshot
            .volumes
            .iter()
            .filter(|stored| {
                stored.value.volume.needs_reconciler() || stored.value.volume.reconciler().is_some()
            })
            .collect();
        if with_pending_work.is_empty() {
            return Ok(0);
        }

        let nodes = self.nodes().await?;
        let mut assigned = 0;
        for stored in with_pending_work {
            if self.ensure_reconciler(stored, snapshot, &nodes, leader).await? {
                assigned += 1;
            }
        }
        Ok(assigned)
    }

    /// Assigns or replaces a volume's reconciler, or recreates a missing work entry. Returns true if it wrote
    /// anything.
    async fn ensure_reconciler(
        &self,
        stored: &Stored<VolumeRecord>,
        snapshot: &VolumeSnapshot,
        nodes: &[NodeSnapshot],
        leader: &Compare,
    ) -> Result<bool, StoreError> {
        let record = &stored.value;
        // Only a shared volume can be handed to another node when its reconciler is gone or unable to work.
        // A node that is shutting down may still have the volume open.
        let is_reconciler_lost = record.volume.reconciler().is_some_and(|name| {
            let reconciler = nodes.iter().find(|node| node.name.as_str() == name);
            record.volume.class.is_shared()
                && reconciler
                    .is_none_or(|node| !node.is_stopping && !can_work_on_class(node, record.volume.class))
        });
        let required_node = snapshot.pending_copy_node(record);
        let is_on_wrong_node = required_node.is_some_and(|node| record.volume.reconciler() != Some(node));
        let needs_new_reconciler = record.volume.needs_reconciler() || is_reconciler_lost || is_on_wrong_node;
        if !needs_new_reconciler {
            return self.recreate_work_entry(stored, snapshot, leader).await;
        }

        let required_node = required_node.map(str::to_owned);
        let Some(node) = required_node.or_else(|| choose_reconciler(record, nodes)) else {
            return Ok(false);
        };
        if record.volume.reconciler() == Some(&node) {
            return Ok(false);
        }
        let after = VolumeRecord {
            volume: record.volume.assign_reconciler(&node),
            ..record.clone()
        };
        let change = VolumeChange {
            before: Some(stored),
            after: Some(&after),
            vm: None,
            quota: None,
            alloc: None,
            write_set: WriteSet::from_guards(vec![leader.clone()]),
        };
        self.change_volume(change).await
    }

    /// Recreates the current reconciler's work entry if it is missing. Returns true if it did.
    async fn recreate_work_entry(
        &self,
        stored: &Stored<VolumeRecord>,
        snapshot: &VolumeSnapshot,
        leader: &Compare,
    ) -> Result<bool, StoreError> {
        let record = &stored.value;
        let Some(node) = record.volume.reconciler() else {
            return Ok(false);
        };
        let key = keys::volume_work(node, record.id);
        if snapshot.work.contains_key(&key) {
            return Ok(false);
        }
        let guards = [
            unchanged(&keys::volume(record.project_id, record.id), stored.revision),
            Compare::absent(&key),
            leader.clone(),
        ];
        let txn = Txn::new()
            .when(guards)
            .then([encode(&key, &volume_work_record(record))?]);
        Ok(self.txn("giving out work on a volume", txn).await?.succeeded)
    }

    /// Corrects the volume claims in a node's alloc record. `copy_claims` are those of the disk copies that
    /// migrations and replicas keep on the node.
    pub(super) async fn correct_volume_claims(
        &self,
        alloc_key: &str,
        alloc: &Stored<AllocRecord>,
        snapshot: &VolumeSnapshot,
        copy_claims: Vec<VolumeClaim<'_>>,
        leader: Option<&Compare>,
    ) -> Result<ClaimCorrection, StoreError> {
        let mut expected = BTreeSet::from_iter(copy_claims);
        expected.extend(snapshot.claims_on_node(alloc_key));

        // Remove the surplus claims and set the expected ones.
        let actual: BTreeSet<_> = alloc.value.alloc.volumes().collect();
        if expected == actual {
            return Ok(ClaimCorrection::NotNeeded);
        }
        let mut corrected = alloc.value.clone();
        for (_, id, _) in actual.difference(&expected) {
            corrected.alloc.release_volume(*id);
        }
        for (pool, id, bytes) in &expected {
            corrected.alloc.set_volume(*pool, *id, *bytes);
        }

        // A volume's claim and record change in one transaction, which may have committed after the sweep
        // read them. Guard on the volume records as well as on the claims.
        let volume_ids = expected.iter().map(|(_, id, _)| *id).collect::<BTreeSet<_>>();
        let mut compares: Vec<Compare> = snapshot
            .volumes
            .iter()
            .filter(|stored| volume_ids.contains(&stored.value.id))
            .map(|stored| {
                let volume_key = keys::volume(stored.value.project_id, stored.value.id);
                unchanged(&volume_key, stored.revision)
            })
            .take(MAX_COMPARES)
            .collect();
        compares.push(unchanged(alloc_key, alloc.revision));
        compares.extend(leader.cloned());
        let txn = Txn::new().when(compares).then([alloc_op(alloc_key, &corrected)?]);
        let committed = self.txn("correcting volume claims", txn).await?.succeeded;
        if committed {
            Ok(ClaimCorrection::Written)
        } else {
            Ok(ClaimCorrection::SnapshotOutdated)
        }
    }
}
