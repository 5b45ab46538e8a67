//! Work on a detached volume, such as creating or deleting its file. One node does that work, and is called
//! the volume's *reconciler*. A *work entry* is the key that tells the reconciler about the volume.

use chainfire_client::KeyValue;
use hearth_types::{Name, VolumeId};
use plasmavmc_core::{ReconcilerReport, StorageClass, VolumeGoal, VolumeTransition};

use super::VolumeChange;
use crate::node::NodeSnapshot;
use crate::quota::no_quota;
use crate::records::{AllocRecord, QuotaRecord, VolumeRecord, VolumeWorkRecord};
use crate::{Store, StoreError, Stored, decode, keys, retry, while_doing};

/// Whether a node can currently work on volumes of `class`.
pub fn can_work_on_class(node: &NodeSnapshot, class: StorageClass) -> bool {
    node.takes_work() && node.info.value.storage_classes.contains(&class)
}

/// Chooses the node that works on a volume: the node that stores a local volume, or any capable node for a
/// shared one. The choice is deterministic for a given list of nodes.
pub fn choose_reconciler(record: &VolumeRecord, nodes: &[NodeSnapshot]) -> Option<String> {
    if let Some(local_node) = &record.volume.node {
        return Some(local_node.clone());
    }
    let candidates: Vec<&NodeSnapshot> = nodes
        .iter()
        .filter(|node| can_work_on_class(node, record.volume.class))
        .collect();
    if candidates.is_empty() {
        return None;
    }
    // Spread the volumes over the candidates by ID. The remainder depends on the ID's low bits, which are
    // random.
    let remainder = record.id.as_uuid().as_u128() % candidates.len() as u128;
    let index = usize::try_from(remainder).ok()?;
    candidates.get(index).map(|node| node.name.to_string())
}

impl Store {
    /// Applies a reconciler's report on a volume. Returns false if that work is no longer assigned to the
    /// node.
    pub async fn apply_volume_report(
        &self,
        node: &Name,
        volume: VolumeId,
        report: &ReconcilerReport,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        // Each attempt returns `Some(is_assigned)`, or `None` to try again after a conflict.
        retry("taking over what was done about a volume", || async {
            let work = self
                .get::<VolumeWorkRecord>(&keys::volume_work(node.as_str(), volume))
                .await?;
            let Some(work) = work else { return Ok(Some(false)) };
            let Some(stored) = self.volume(work.value.project_id, volume).await? else {
                return Ok(Some(false));
            };
            let record = &stored.value;
            let committed = match record.volume.apply_reconciler_report(node.as_str(), report) {
                VolumeTransition::Unchanged => return Ok(Some(true)),
                VolumeTransition::Released => self.remove_volume(&stored, now_ms).await?,
                VolumeTransition::Changed(next) => {
                    let after = VolumeRecord {
                        volume: next,
                        ..record.clone()
                    };
                    let change = VolumeChange {
                        before: Some(&stored),
                        after: Some(&after),
                        vm: None,
                        quota: None,
                        alloc: None,
                        write_set: self.advance_volume_operations(&after, now_ms).await?,
                    };
                    self.change_volume(change).await?
                }
            };
            if !committed {
                return Ok(None);
            }
            Ok(Some(true))
        })
        .await
    }

    /// Deletes a volume's record, name and node claim and releases its quota, after its reconciler has
    /// removed the file. Returns false on a conflict.
    async fn remove_volume(&self, stored: &Stored<VolumeRecord>, now_ms: i64) -> Result<bool, StoreError> {
        let record = &stored.value;
        let quota = self.get::<QuotaRecord>(&keys::quota(record.project_id)).await?;
        let quota = quota.unwrap_or_else(no_quota);
        let used = quota.value.used.without_volume(record.volume.size_bytes);

        // Only a local volume has a claim on a node.
        let local_node = record
            .volume
            .node
            .as_deref()
            .and_then(|node| node.parse::<Name>().ok());
        let mut alloc_change = None;
        if let Some(node) = &local_node
            && let Some(before) = self.get::<AllocRecord>(&keys::node_alloc(node)).await?
        {
            let mut after = before.value.clone();
            let had_claim = after.alloc.release_volume(record.id);
            if had_claim {
                alloc_change = Some((node, before, after));
            }
        }

        // The deletion succeeds, and any other open operation fails.
        let write_set = self
            .open_operation_updates(record.project_id, record.operation, |open| {
                let is_deletion = open
                    .volume
                    .as_ref()
                    .is_some_and(|target| target.goal == VolumeGoal::Gone);
                let failure = (!is_deletion).then(|| "the volume no longer exists".to_owned());
                open.clone().end(failure, now_ms)
            })
            .await?;
        let write_set = write_set.and(self.trash_volume_writes(record).await?);
        let change = VolumeChange {
            before: Some(stored),
            after: None,
            vm: None,
            quota: Some((&quota, used)),
            alloc: alloc_change
                .as_ref()
                .map(|(node, before, after)| (*node, before, after)),
            write_set,
        };
        self.change_volume(change).await
    }

    /// Returns the revision of the listing and the volumes that `node` has to work on.
    pub async fn volume_work(&self, node: &Name) -> Result<(i64, Vec<VolumeRecord>), StoreError> {
        let listing = self.client().list(keys::volume_work_of(node)).await;
        let listing = listing.map_err(while_doing("listing work on volumes"))?;
        let mut volumes = Vec::new();
        for kv in &listing.kvs {
            volumes.extend(self.volume_of_work_entry(kv, node).await?);
        }
        Ok((listing.revision, volumes))
    }

    /// Returns the volume that a work entry refers to, if `node` is still its reconciler.
    pub async fn volume_of_work_entry(
        &self,
        kv: &KeyValue,
        node: &Name,
    ) -> Result<Option<VolumeRecord>, StoreError> {
        let work: Stored<VolumeWorkRecord> = decode(kv)?;
        let Some(id) = keys::parse_last_segment(&kv.key) else {
            return Ok(None);
        };
        let record = self.volume(work.value.project_id, id).await?;
        let record = record.map(|record| record.value);
        Ok(record.filter(|record| record.volume.reconciler() == Some(node.as_str())))
    }
}
