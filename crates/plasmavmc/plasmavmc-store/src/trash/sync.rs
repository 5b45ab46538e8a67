//! Reconciles the trash records with the entries that a node reports.
//!
//! An entry that a node does not list may merely be on unmounted storage, so its item is kept. A node reports
//! explicitly which entries it has purged.
//!
//! An *item* is the record that users see. It has one *part* for each VM or volume, whose data a node keeps
//! as one *entry*. The data of a VM or volume is called its *disk* here, and has the ID of that VM or volume.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::Name;
use plasmavmc_client::agent::{Purge, TrashReport};
use plasmavmc_client::trash::{EntryName, TrashReason};
use plasmavmc_core::StorageClass;
use uuid::Uuid;

use super::{TrashItemState, TrashPart, TrashRecord};
use crate::records::{VmRecord, VolumeRecord};
use crate::time::{created_at_ms, now_ms};
use crate::{ABSENT_REVISION, Store, StoreError, Stored, keys, retry};

/// Describes this work in error messages.
const ACTION: &str = "recording a node's trash";
/// An item whose restore has not finished after this long becomes restorable again.
const RESTORE_TIMEOUT_MS: i64 = 3_600_000;

/// A node's report of its trash entries in one storage class.
struct Listing<'a> {
    node: &'a Name,
    class: StorageClass,
    entries: BTreeMap<EntryKey, ListedEntry>,
    /// The names of the entries that the node has purged.
    purged: &'a [String],
    retention_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EntryKey {
    item: Uuid,
    disk: Uuid,
}

/// The VMs and volumes that an entry may belong to. Those that exist come before those in the trash.
struct PossibleOwners {
    vms: Vec<VmRecord>,
    volumes: Vec<VolumeRecord>,
}

impl PossibleOwners {
    /// Whether a VM or volume is being restored from the entry, or has been.
    fn is_restore_source(&self, entry_name: &str) -> bool {
        let vm_sources = self.vms.iter().map(|vm| &vm.disks.restore);
        let volume_sources = self.volumes.iter().map(|record| &record.volume.restore);
        let mut sources = vm_sources.chain(volume_sources).flatten();
        sources.any(|source| source.entry == entry_name)
    }
}

struct ListedEntry {
    /// Why the disk is in the trash. `None` marks a tombstone: the node has purged the data, and keeps only
    /// the entry's name.
    reason: Option<TrashReason>,
    used_bytes: u64,
}

impl ListedEntry {
    const fn is_purged(&self) -> bool {
        self.reason.is_none()
    }
}

impl Listing<'_> {
    /// Whether the part is on the storage that this report describes.
    fn covers(&self, part: &TrashPart) -> bool {
        part.is_on(self.node, self.class)
    }

    /// Returns the entry that the report lists for a part of `item`.
    fn entry_of(&self, item: &TrashRecord, part: &TrashPart) -> Option<&ListedEntry> {
        self.entries.get(&EntryKey {
            item: item.id,
            disk: part.disk,
        })
    }

    /// Returns `item` as updated by this report. A part is dropped once its entry has been purged or
    /// restored.
    fn apply_to(&self, item: &TrashRecord) -> TrashRecord {
        let mut after = item.clone();
        for mut part in std::mem::take(&mut after.parts) {
            if !self.covers(&part) {
                after.parts.push(part);
                continue;
            }
            let entry = self.entry_of(item, &part);
            match item.state {
                TrashItemState::Purging => {
                    let is_purged = self.purged.contains(&item.entry(&part.disk));
                    if is_purged {
                        continue;
                    }
                }
                TrashItemState::Restoring { at_ms } => {
                    let is_still_in_trash = entry.is_some_and(|entry| !entry.is_purged());
                    if !is_still_in_trash {
                        continue;
                    }
                    if now_ms() - at_ms > RESTORE_TIMEOUT_MS {
                        after.state = TrashItemState::Retained;
                        // The retention period starts again.
                        after.created_at_ms = now_ms();
                    }
                }
                TrashItemState::Retained => {
                    let was_ever_listed = part.listed.is_some();
                    if let Some(entry) = entry {
                        part.used_bytes = entry.used_bytes;
                        part.listed = Some(true);
                        // The node has purged this entry on its own, so the rest of the item follows.
                        if entry.is_purged() {
                            after.state = TrashItemState::Purging;
                        }
                    } else if was_ever_listed {
                        part.listed = Some(false);
                    }
                }
            }
            after.parts.push(part);
        }
        if after.has_expired(self.retention_ms) {
            after.state = TrashItemState::Purging;
        }
        after
    }
}

impl Store {
    /// Applies a node's report and returns the entries that the node must purge.
    pub async fn sync_trash(
        &self,
        node: &Name,
        class: StorageClass,
        report: &TrashReport,
        retention_ms: i64,
    ) -> Result<Vec<Purge>, StoreError> {
        // Entries whose names cannot be parsed are ignored.
        let mut entries = BTreeMap::new();
        for entry in &report.entries {
            let Some(name) = EntryName::parse(&entry.name) else {
                continue;
            };
            let Ok(disk_id) = name.disk.parse::<Uuid>() else {
                continue;
            };
            let listed = ListedEntry {
                reason: name.reason,
                used_bytes: entry.used_bytes,
            };
            entries.insert(
                EntryKey {
                    item: name.item,
                    disk: disk_id,
                },
                listed,
            );
        }
        let listing = Listing {
            node,
            class,
            entries,
            purged: &report.purged,
            retention_ms,
        };
        retry(ACTION, || self.try_sync_trash(&listing)).await
    }

    /// Makes one attempt to apply a report. Returns `None` after a conflict, which makes `retry` start over.
    async fn try_sync_trash(&self, listing: &Listing<'_>) -> Result<Option<Vec<Purge>>, StoreError> {
        let stored_items: BTreeMap<_, _> = self
            .trash(None)
            .await?
            .into_iter()
            .map(|item| (item.value.id, item))
            .collect();
        // `items` starts as a copy of the stored items, and gains the items of entries that have no record.
        let mut items: BTreeMap<_, _> = stored_items
            .iter()
            .map(|(id, item)| (*id, item.value.clone()))
            .collect();
        for item in items.values_mut() {
            self.follow_moved_entries(listing, item).await?;
        }
        let mut purges = self.add_unknown_entries(listing, &mut items).await?;

        let mut all_committed = true;
        for (id, item) in items {
            let after = listing.apply_to(&item);
            let before = stored_items.get(&id).cloned().unwrap_or(Stored::absent(item));
            let is_new = before.revision == ABSENT_REVISION;
            if is_new || after != before.value {
                let write_set = self.update_trash_item_writes(&before, &after).await?;
                all_committed &= self.commit(ACTION, write_set).await?;
            }
            purges.extend(self.purges_for_item(listing, &after).await?);
        }
        if !all_committed {
            return Ok(None);
        }
        Ok(Some(purges))
    }

    /// Moves an item to the reporting node if that has its entries, and the item's own node no longer exists. This
    /// follows the merge of a machine's simulated nodes into one.
    async fn follow_moved_entries(
        &self,
        listing: &Listing<'_>,
        item: &mut TrashRecord,
    ) -> Result<(), StoreError> {
        let is_listed = |part: &TrashPart| part.node.is_some() && listing.entry_of(item, part).is_some();
        // A VM that was never started has no entry.
        let is_empty = item.volumes.is_empty() && item.vm.as_ref().is_some_and(|vm| !vm.has_local_data());
        if listing.class == StorageClass::Local
            && let Some(recorded_node) = item.node().filter(|node| *node != listing.node)
            && (is_empty || item.parts.iter().any(is_listed))
            && self.node(recorded_node).await?.is_none()
        {
            item.move_to(listing.node);
        }
        Ok(())
    }

    /// Returns the entries of `item` that the reporting node must purge now.
    async fn purges_for_item(
        &self,
        listing: &Listing<'_>,
        item: &TrashRecord,
    ) -> Result<Vec<Purge>, StoreError> {
        let mut purges = Vec::new();
        if item.state != TrashItemState::Purging {
            return Ok(purges);
        }
        for part in item.parts.iter().filter(|part| listing.covers(part)) {
            // An entry that is not listed may still be on its way to the trash. Its purge must then wait.
            let is_listed = listing.entry_of(item, part).is_some();
            if !is_listed && !self.is_in_trash(item).await? {
                continue;
            }
            // After the database has been restored from a backup, an awaited node (one that has not reported
            // since) may still have the VM and need its snapshots.
            let has_snapshots = item.vm.iter().any(|vm| !vm.snapshots.entries.is_empty());
            if has_snapshots && item.reason == TrashReason::Deleted && !self.awaited_nodes().await?.is_empty()
            {
                continue;
            }
            let mut purge = Purge {
                entry: item.entry(&part.disk),
                ..Purge::default()
            };
            // A deleted VM's snapshots are also stored in its volumes, so the node must remove them there.
            if let Some(vm) = self.deleted_vm_of_item(item).await?
                && *vm.id.as_uuid() == part.disk
                && !vm.snapshots.entries.is_empty()
            {
                purge.snapshot_ids = vm
                    .snapshots
                    .entries
                    .iter()
                    .map(|entry| entry.id.to_string())
                    .collect();
                purge.volumes = vm
                    .volumes
                    .iter()
                    .map(|volume| (volume.id.to_string(), volume.class.as_str().to_owned()))
                    .collect();
            }
            purges.push(purge);
        }
        Ok(purges)
    }

    async fn possible_entry_owners(
        &self,
        items: &BTreeMap<Uuid, TrashRecord>,
    ) -> Result<PossibleOwners, StoreError> {
        let stored_vms = self.list_all::<VmRecord>(keys::VMS).await?;
        let mut vms: Vec<_> = stored_vms.into_iter().map(|vm| vm.value).collect();
        vms.extend(items.values().filter_map(|item| item.vm.as_deref().cloned()));

        let stored_volumes = self.list_all::<VolumeRecord>(keys::VOLUMES).await?;
        let mut volumes: Vec<_> = stored_volumes.into_iter().map(|volume| volume.value).collect();
        volumes.extend(items.values().flat_map(|item| item.volumes.clone()));
        Ok(PossibleOwners { vms, volumes })
    }

    /// Adds entries that have no record to `items`, in the project that owns their VM or volume. Such an
    /// entry holds a disk that was overwritten, or is newer than the backup that the database was restored
    /// from.
    ///
    /// Returns purge requests for expired entries that have no owner.
    async fn add_unknown_entries(
        &self,
        listing: &Listing<'_>,
        items: &mut BTreeMap<Uuid, TrashRecord>,
    ) -> Result<Vec<Purge>, StoreError> {
        let mut recorded = BTreeSet::new();
        for item in items.values() {
            for part in &item.parts {
                recorded.insert(EntryKey {
                    item: item.id,
                    disk: part.disk,
                });
            }
        }
        let unknown: Vec<_> = listing
            .entries
            .iter()
            .filter(|&(key, _)| !recorded.contains(key))
            .collect();
        let mut purges = Vec::new();
        if unknown.is_empty() {
            return Ok(purges);
        }

        let owners = self.possible_entry_owners(items).await?;
        for (key, listed) in unknown {
            let item_id = key.item;
            let disk_id = key.disk;
            let entry = EntryName {
                item: item_id,
                disk: disk_id.to_string(),
                reason: listed.reason,
            }
            .to_string();
            let vm = owners.vms.iter().find(|vm| *vm.id.as_uuid() == disk_id);
            let volume = owners
                .volumes
                .iter()
                .find(|record| *record.id.as_uuid() == disk_id);
            // A deletion in progress creates the item itself when it finishes. An entry that is being
            // restored is about to leave the trash. Neither needs a new item.
            let is_deleting = vm.is_some_and(|vm| vm.disks.trash_item == Some(item_id))
                || volume.is_some_and(|record| record.volume.trash_item == Some(item_id.to_string()));
            if is_deleting || owners.is_restore_source(&entry) {
                continue;
            }

            // An entry that has an owner and is not a tombstone becomes a part of its item.
            let owning_project = vm
                .map(|vm| vm.project_id)
                .or_else(|| volume.map(|record| record.project_id));
            if let Some(project) = owning_project
                && let Some(reason) = listed.reason
            {
                let item = items
                    .entry(item_id)
                    .or_insert_with(|| TrashRecord::new(item_id, project, reason));
                if item.project_id != project {
                    continue;
                }
                if let Some(vm) = vm {
                    item.add_vm(vm, listing.node);
                } else if let Some(volume) = volume {
                    item.add_volume(volume);
                }
                continue;
            }

            // A disk that a failover left behind may have the newest data, so it never expires.
            if listed.reason == Some(TrashReason::Superseded) {
                tracing::warn!(
                    node = %listing.node,
                    entry,
                    "the trash has the superseded disk of an unknown VM"
                );
                continue;
            }

            // Any other entry is purged when it expires. An item's ID contains its creation time.
            let has_expired = now_ms() - created_at_ms(&item_id) > listing.retention_ms;
            if !has_expired {
                continue;
            }
            // A deletion may have created the item since the trash was read, so read the trash again.
            let current_items = self.trash(None).await?;
            if !current_items.iter().any(|item| item.value.id == item_id) {
                purges.push(Purge {
                    entry,
                    ..Purge::default()
                });
            }
        }
        Ok(purges)
    }
}
