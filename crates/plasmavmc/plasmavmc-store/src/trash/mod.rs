//! Records of the trash.
//!
//! An *item* is what users see in the trash. It holds the last records of a VM or of volumes. It has one
//! *part* for each VM or volume, whose data a node keeps as one *entry* in its own trash. An item claims no
//! name, address or capacity, and counts only against the project's limits for the trash. A deletion, a
//! failover or a node's report creates an item.
//!
//! ```text
//! Retained ──purged, expired, or evicted for space──> Purging ──entries purged──> (deleted)
//!    └──restored──> Restoring ──entries have left the trash──> (deleted)
//! ```
//!
//! Restoring an item works like adopting an *orphan*, a VM or volume that a node has but no project has a
//! record of; see `plasmavmc_vms::adopt::from_trash`.

mod images;
mod removed_nodes;
mod shares;
mod sync;

use chainfire_client::{Compare, Op, Txn};
use hearth_service::error::ApiError;
use hearth_types::{Name, ProjectId};
use iam_client::projects::ResourceKind;
use plasmavmc_client::trash::{EntryName, TrashItem, TrashReason};
use plasmavmc_client::types::OrphanKind;
use plasmavmc_core::StorageClass;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::codec::{Record, VERSION, listings, response_kvs};
use crate::keys::{self, TRASH_SYNC_SIGNAL};
use crate::records::{VmRecord, VolumeRecord};
use crate::time::{now_ms, rfc3339};
use crate::vm::{VmView, snapshot};
use crate::{Store, StoreError, Stored, WriteSet, encode, unchanged};

pub use self::images::OwnedImages;

const PREFIX: &str = "/plasmavmc/v1/trash/";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrashItemState {
    #[serde(rename = "kept")]
    Retained,
    Restoring {
        at_ms: i64,
    },
    Purging,
}

/// The part of an item that stands for one entry: the data of a single VM or volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashPart {
    /// The ID of the VM or volume.
    disk: Uuid,
    class: StorageClass,
    /// `None` on shared storage.
    node: Option<Name>,
    used_bytes: u64,
    /// Whether the node's last report listed the entry. `None` until it has been listed once.
    #[serde(default)]
    listed: Option<bool>,
}

impl TrashPart {
    /// Whether `node` sees the part's entry in the storage class `class`.
    fn is_on(&self, node: &Name, class: StorageClass) -> bool {
        self.class == class && self.node.as_ref().is_none_or(|own| own == node)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashRecord {
    version: u32,
    pub id: Uuid,
    pub project_id: ProjectId,
    pub reason: TrashReason,
    pub state: TrashItemState,
    created_at_ms: i64,
    pub vm: Option<Box<VmRecord>>,
    pub volumes: Vec<VolumeRecord>,
    parts: Vec<TrashPart>,
}

impl Record for TrashRecord {}

fn key(project: ProjectId, id: Uuid) -> String {
    format!("{PREFIX}{project}/{id}")
}

/// Returns the write that makes all nodes report their trash and receive the entries to purge.
fn signal_trash_sync_op() -> Op {
    Op::put(TRASH_SYNC_SIGNAL, "")
}

impl TrashRecord {
    fn new(id: Uuid, project_id: ProjectId, reason: TrashReason) -> Self {
        Self {
            version: VERSION,
            id,
            project_id,
            reason,
            state: TrashItemState::Retained,
            created_at_ms: now_ms(),
            vm: None,
            volumes: Vec::new(),
            parts: Vec::new(),
        }
    }

    /// Returns the item for the disks that a failover leaves on the old node, or `None` if there are none.
    pub fn for_superseded_vm(vm: &VmRecord, volumes: &[Stored<VolumeRecord>]) -> Option<Self> {
        // The item always keeps the VM's record. The part that `add_vm` adds is kept only if the VM's
        // directory holds data.
        let mut item = Self::new(Uuid::now_v7(), vm.project_id, TrashReason::Superseded);
        item.add_vm(vm, &vm.placement.node);
        let has_files = vm.boot_volume().is_none() || vm.has_firmware_state();
        if !has_files {
            item.parts.clear();
        }
        for stored in volumes {
            if stored.value.volume.class == StorageClass::Local {
                item.add_volume(&stored.value);
            }
        }
        if item.parts.is_empty() {
            return None;
        }
        Some(item)
    }

    /// Returns the item `id` for the root disk that a rebuild replaces, or `None` if that has never been
    /// created. `root_volume` is the boot volume, if the VM owns it.
    pub fn for_rebuilt_vm(id: Uuid, view: &VmView, root_volume: Option<&VolumeRecord>) -> Option<Self> {
        let vm = &view.record.value;
        let mut item = Self::new(id, vm.project_id, TrashReason::Replaced);
        item.add_vm(vm, &vm.placement.node);
        // The records lag behind a guest that is starting.
        let may_run = !view.stays_off();
        let can_have_files = vm.boot_volume().is_none() || vm.has_firmware_state();
        let has_files = match &vm.disks.files {
            Some(files) => !files.is_empty() || (may_run && can_have_files),
            None => can_have_files,
        };
        if !has_files {
            item.parts.clear();
        }
        if let Some(record) = root_volume.filter(|record| record.volume.provisioned || may_run) {
            item.add_volume(record);
        }
        (!item.parts.is_empty()).then_some(item)
    }

    fn add_vm(&mut self, vm: &VmRecord, node: &Name) {
        self.parts.push(TrashPart {
            disk: *vm.id.as_uuid(),
            class: StorageClass::Local,
            node: Some(node.clone()),
            used_bytes: 0,
            listed: None,
        });
        let mut record = Box::new(vm.clone());
        record.placement.node = node.clone();
        self.vm = Some(record);
    }

    fn add_volume(&mut self, record: &VolumeRecord) {
        let node = record.volume.node.as_ref().and_then(|node| node.parse().ok());
        self.parts.push(TrashPart {
            disk: *record.id.as_uuid(),
            class: record.volume.class,
            node,
            used_bytes: 0,
            listed: None,
        });
        self.volumes.push(record.clone());
    }

    pub fn put(&self) -> Result<Op, StoreError> {
        encode(&key(self.project_id, self.id), self)
    }

    /// Returns the name of the entry that holds the data of a VM or volume.
    pub fn entry(&self, disk: &Uuid) -> String {
        EntryName {
            item: self.id,
            disk: disk.to_string(),
            reason: Some(self.reason),
        }
        .to_string()
    }

    /// Returns the name of an entry that its node does not list.
    ///
    /// If the item comes from a deletion, an entry that has never been listed does not count as missing: the
    /// node may not have reported it yet, or the disk may never have had data.
    pub fn missing_entry(&self) -> Option<String> {
        let missing = self.parts.iter().find(|part| match part.listed {
            Some(is_listed) => !is_listed,
            None => self.reason != TrashReason::Deleted,
        });
        missing.map(|part| self.entry(&part.disk))
    }

    /// Returns the node that stores the item's local entries.
    pub fn node(&self) -> Option<&Name> {
        self.parts.iter().find_map(|part| part.node.as_ref())
    }

    /// Returns `None` for disks that a failover left behind, which never expire.
    fn expires_at_ms(&self, retention_ms: i64) -> Option<i64> {
        if self.reason == TrashReason::Superseded {
            return None;
        }
        Some(self.created_at_ms.saturating_add(retention_ms))
    }

    fn has_expired(&self, retention_ms: i64) -> bool {
        self.state == TrashItemState::Retained
            && self
                .expires_at_ms(retention_ms)
                .is_some_and(|at_ms| at_ms <= now_ms())
    }

    /// Converts the item to its API type. Returns `None` unless it can be restored.
    pub fn to_api(&self, retention_ms: i64) -> Option<TrashItem> {
        if self.state != TrashItemState::Retained {
            return None;
        }
        // An item without a VM is shown under the name and ID of its first volume.
        let (kind, name, id) = match &self.vm {
            Some(vm) => (OrphanKind::Vm, &vm.name, vm.id.as_uuid()),
            None => {
                let first = self.volumes.first()?;
                (OrphanKind::Volume, &first.name, first.id.as_uuid())
            }
        };
        let root_disk_bytes = self.vm.as_ref().map_or(0, |vm| vm.resources.disk_bytes);
        let volume_bytes: u64 = self.volumes.iter().map(|record| record.volume.size_bytes).sum();
        Some(TrashItem {
            id: self.id.to_string(),
            kind,
            name: name.clone(),
            resource_id: id.to_string(),
            reason: self.reason,
            node: self.node().cloned(),
            volumes: self
                .volumes
                .iter()
                .map(|volume| volume.name.to_string())
                .collect(),
            snapshots: self
                .vm
                .iter()
                .flat_map(|vm| &vm.snapshots.entries)
                .map(|entry| entry.name.to_string())
                .collect(),
            size_bytes: volume_bytes + root_disk_bytes,
            used_bytes: self
                .parts
                .iter()
                .fold(0, |sum, part| part.used_bytes.saturating_add(sum)),
            created_at: rfc3339(self.created_at_ms),
            expires_at: self.expires_at_ms(retention_ms).map(rfc3339),
        })
    }
}

impl Store {
    /// Returns the items of one project or of all projects, oldest first within each project.
    pub async fn trash(&self, project: Option<ProjectId>) -> Result<Vec<Stored<TrashRecord>>, StoreError> {
        let prefix = match project {
            Some(project) => format!("{PREFIX}{project}/"),
            None => PREFIX.to_owned(),
        };
        self.list_all(&prefix).await
    }

    pub async fn trash_item(
        &self,
        project: ProjectId,
        id: Uuid,
    ) -> Result<Option<Stored<TrashRecord>>, StoreError> {
        self.get(&key(project, id)).await
    }

    /// Checks that a project's trash quota allows another item.
    #[hearth_service::boxed]
    pub async fn admit_trash_item(&self, project: ProjectId) -> Result<(), ApiError> {
        let limits = self.limits(project).await?;
        let admit_one_more = |used: usize| limits.admit(ResourceKind::TrashItems, used as u64, 1);

        // Only retained items count against the quota, but telling them apart means reading every record.
        // Counting keys is cheap, so the records are read only if the number of keys would exceed the quota.
        let read = Txn::new().then([Op::list_keys(format!("{PREFIX}{project}/"))]);
        let outcome = self.txn("counting the trash", read).await?;
        let [item_keys] = listings(&outcome);
        if admit_one_more(item_keys.len()).is_ok() {
            return Ok(());
        }

        let items = self.trash(Some(project)).await?;
        let retained = items
            .iter()
            .filter(|item| item.value.state == TrashItemState::Retained)
            .count();
        admit_one_more(retained)
            .map_err(|error| error.hint("make room with `hearth trash purge`, or delete with `--purge`"))
    }

    /// Returns the write that creates the item for a deleted VM and its root volume, or `None` if the data
    /// was destroyed.
    pub(crate) async fn trash_vm_op(&self, vm: &VmRecord) -> Result<Option<Op>, StoreError> {
        let Some(id) = vm.disks.trash_item else {
            return Ok(None);
        };
        let mut item = TrashRecord::new(id, vm.project_id, TrashReason::Deleted);
        item.add_vm(vm, &vm.placement.node);
        for root_volume in vm.volumes.iter().filter(|volume| volume.is_root_disk) {
            if let Some(stored) = self.volume(vm.project_id, root_volume.id).await? {
                item.add_volume(&stored.value);
            }
        }
        item.put().map(Some)
    }

    /// Returns the writes that create the item for a deleted volume. They are empty if the data was
    /// destroyed.
    pub(crate) async fn trash_volume_writes(&self, record: &VolumeRecord) -> Result<WriteSet, StoreError> {
        let volume = &record.volume;
        let mut change = WriteSet::default();
        let item_id = volume.trash_item.as_ref().and_then(|id| id.parse().ok());
        let Some(item_id) = item_id else {
            return Ok(change);
        };
        // The reconciler is the node that works on a detached volume. Without one, no node has moved data
        // into the trash.
        if volume.reconciler().is_none() {
            return Ok(change);
        }
        change.writes.push(signal_trash_sync_op());
        // If the item exists already, this is a VM's root volume, which is part of that VM's item.
        if volume.provisioned && self.trash_item(record.project_id, item_id).await?.is_none() {
            let mut item = TrashRecord::new(item_id, record.project_id, TrashReason::Deleted);
            item.add_volume(record);
            change.writes.push(item.put()?);
        }
        Ok(change)
    }

    /// Whether all disks of an item have been moved into the trash.
    pub async fn is_in_trash(&self, item: &TrashRecord) -> Result<bool, StoreError> {
        // After a failover, an eviction record tells the VM's old node to move its copy into this item. The
        // record exists until the node has done so.
        if let Some(vm) = &item.vm
            && let Some(evicted) = self.evicted(&vm.placement.node, vm.id).await?
            && evicted.trash_item == Some(item.id)
        {
            return Ok(false);
        }
        // A rebuilt VM names the item until its old root disk has been moved.
        if let Some(old) = &item.vm
            && let Some(current) = self.get::<VmRecord>(&keys::vm(old.project_id, old.id)).await?
            && let Some(rebuild) = &current.value.disks.rebuild
            && rebuild.trash_item == item.id
        {
            return Ok(false);
        }

        // Likewise, the record of a volume names this item until the volume's data has been moved.
        for volume in &item.volumes {
            if let Some(current) = self.volume(item.project_id, volume.id).await?
                && current.value.volume.trash_item == Some(item.id.to_string())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns an item's deleted VM, unless it exists again as a VM or an orphan. The snapshots of the
    /// returned VM can be deleted with the item.
    async fn deleted_vm_of_item<'a>(
        &self,
        item: &'a TrashRecord,
    ) -> Result<Option<&'a VmRecord>, StoreError> {
        if item.reason != TrashReason::Deleted {
            return Ok(None);
        }
        let Some(vm) = item.vm.as_deref() else {
            return Ok(None);
        };
        // Adoption turns an orphan into a VM. Reading the orphan first ensures that a VM that is adopted
        // meanwhile is seen in one of the two reads.
        if self.orphan(*vm.id.as_uuid()).await?.is_some() {
            return Ok(None);
        }
        // The VM may have been adopted into another project. That matters only if it has snapshots, so only
        // then are all projects searched.
        let prefix = if vm.snapshots.entries.is_empty() {
            keys::vm(vm.project_id, vm.id)
        } else {
            keys::VMS.to_owned()
        };
        let list = Txn::new().then([Op::list_keys(prefix)]);
        let outcome = self.txn("looking for a restored VM", list).await?;
        let exists = response_kvs(&outcome, 0)
            .iter()
            .any(|kv| keys::parse_last_segment(&kv.key) == Some(vm.id));
        if exists {
            return Ok(None);
        }
        Ok(Some(vm))
    }

    /// Returns the guarded writes that replace an item. An item without parts is deleted.
    pub(crate) async fn update_trash_item_writes(
        &self,
        before: &Stored<TrashRecord>,
        after: &TrashRecord,
    ) -> Result<WriteSet, StoreError> {
        let item_key = key(after.project_id, after.id);
        let item_write = if after.parts.is_empty() {
            Op::delete(&item_key)
        } else {
            after.put()?
        };
        let mut change = WriteSet {
            guards: vec![unchanged(&item_key, before.revision)],
            writes: vec![item_write],
        };
        let begins_purge =
            after.state == TrashItemState::Purging && before.value.state != TrashItemState::Purging;
        if begins_purge {
            change.writes.push(signal_trash_sync_op());
        }
        let ends_purge = after.state == TrashItemState::Purging && after.parts.is_empty();

        // A deleted VM's snapshot records are normally deleted when the purge begins. But after the database
        // has been restored from a backup, an awaited node (one that has not reported since) may still have
        // the VM. The snapshot records are then kept until the purge ends.
        let deletes_snapshots = (begins_purge && self.awaited_nodes().await?.is_empty()) || ends_purge;
        if deletes_snapshots && let Some(vm) = self.deleted_vm_of_item(after).await? {
            change
                .guards
                .push(Compare::absent(keys::vm(vm.project_id, vm.id)));
            change
                .writes
                .push(Op::delete_prefix(snapshot::keys_of(vm.project_id, vm.id)));
        }
        Ok(change)
    }

    pub async fn set_trash_state_writes(
        &self,
        item: &Stored<TrashRecord>,
        state: TrashItemState,
    ) -> Result<WriteSet, StoreError> {
        let after = TrashRecord {
            state,
            ..item.value.clone()
        };
        self.update_trash_item_writes(item, &after).await
    }

    /// Starts purging expired items, and stops waiting for entries on nodes that were removed.
    pub async fn expire_trash(&self, retention_ms: i64, leader: &Compare) -> Result<(), StoreError> {
        for before in self.trash(None).await? {
            let mut after = before.value.clone();
            if after.has_expired(retention_ms) {
                after.state = TrashItemState::Purging;
            }
            // A removed node will never report that it has purged or restored its entries. Only the parts on
            // shared storage, which have no node, are still waited for.
            if after.state != TrashItemState::Retained
                && let Some(node) = before.value.node()
                && self.node(node).await?.is_none()
            {
                after.parts.retain(|part| part.node.is_none());
            }
            if after != before.value {
                let mut change = self.update_trash_item_writes(&before, &after).await?;
                change.guards.push(leader.clone());
                self.commit("expiring the trash", change).await?;
            }
        }
        Ok(())
    }
}
