//! Records of the trash.
//!
//! An item holds the last records of a VM or of volumes, and names the entries on the nodes that hold their
//! data. It claims no name, address or capacity, and counts only against the quota of trash items. A
//! deletion, an HA restart or a node's report creates an item.
//!
//! ```text
//! Retained ──purged, expired, or evicted for space──> Purging ──entries purged──> (deleted)
//!    └──restored──> Restoring ──entries have left the trash──> (deleted)
//! ```
//!
//! Restoring an item works like adopting an orphan; see `plasmavmc_vms::adopt::from_trash`.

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
use crate::vm::snapshot;
use crate::{Store, StoreError, Stored, WriteSet, encode, unchanged};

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

/// One entry of an item: the data of a single VM or volume.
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
        // The item always keeps the VM's record, but has an entry for it only if its directory holds data.
        let mut item = Self::new(Uuid::now_v7(), vm.project_id, TrashReason::Superseded);
        item.add_vm(vm, &vm.placement.node);
        let has_files = vm.boot_volume().is_none() || vm.has_firmware_state();
        if !has_files {
            item.parts.clear();
        }
        for local in volumes
            .iter()
            .filter(|stored| stored.value.volume.class == StorageClass::Local)
        {
            item.add_volume(&local.value);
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

    /// Returns the name of an entry that its node does not list. An entry from a deletion that has never been
    /// listed does not count: it may not have been reported yet, or may never have had data.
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
        (self.reason != TrashReason::Superseded).then(|| self.created_at_ms.saturating_add(retention_ms))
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
        let (kind, name, id) = match &self.vm {
            Some(vm) => (OrphanKind::Vm, &vm.name, vm.id.as_uuid()),
            None => self
                .volumes
                .first()
                .map(|first| (OrphanKind::Volume, &first.name, first.id.as_uuid()))?,
        };
        let sizes = self.volumes.iter().map(|record| record.volume.size_bytes);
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
            size_bytes: sizes
                .chain(self.vm.as_ref().map(|vm| vm.resources.disk_bytes))
                .sum(),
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
        self.list_all(&project.map_or_else(|| PREFIX.to_owned(), |project| format!("{PREFIX}{project}/")))
            .await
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
        let admit = |used: usize| limits.admit(ResourceKind::TrashItems, used as u64, 1);
        let read = Txn::new().then([Op::list_keys(format!("{PREFIX}{project}/"))]);
        // Counting keys is cheap. Read the items only if the keys alone would exceed the quota.
        let outcome = self.txn("counting the trash", read).await?;
        let [item_keys] = listings(&outcome);
        if admit(item_keys.len()).is_ok() {
            return Ok(());
        }
        let items = self.trash(Some(project)).await?;
        admit(
            items
                .iter()
                .filter(|item| item.value.state == TrashItemState::Retained)
                .count(),
        )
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
        let id = volume.trash_item.as_ref().and_then(|id| id.parse().ok());
        let Some(id) = id else {
            return Ok(change);
        };
        // No node worked on this deletion, so none has moved data into the trash.
        if volume.reconciler().is_none() {
            return Ok(change);
        }
        change.writes.push(Op::put(TRASH_SYNC_SIGNAL, ""));
        // A VM's root volume is already part of that VM's item.
        if volume.provisioned && self.trash_item(record.project_id, id).await?.is_none() {
            let mut item = TrashRecord::new(id, record.project_id, TrashReason::Deleted);
            item.add_volume(record);
            change.writes.push(item.put()?);
        }
        Ok(change)
    }

    /// Whether all disks of an item have been moved into the trash.
    pub async fn is_in_trash(&self, item: &TrashRecord) -> Result<bool, StoreError> {
        // The eviction record, like each volume's record below, names the item until the node has moved the
        // data.
        if let Some(vm) = &item.vm
            && self
                .evicted(&vm.placement.node, vm.id)
                .await?
                .is_some_and(|evicted| evicted.trash_item == Some(item.id))
        {
            return Ok(false);
        }
        for volume in &item.volumes {
            if self
                .volume(item.project_id, volume.id)
                .await?
                .is_some_and(|current| current.value.volume.trash_item == Some(item.id.to_string()))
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
        // Read the orphan first, so that a concurrent adoption is not missed. The VM may be adopted into
        // another project, so search all projects if it has snapshots.
        if self.orphan(*vm.id.as_uuid()).await?.is_some() {
            return Ok(None);
        }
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
        Ok((!exists).then_some(vm))
    }

    /// Returns the guarded writes that replace an item. An item without entries is deleted.
    pub(crate) async fn update_trash_item_writes(
        &self,
        before: &Stored<TrashRecord>,
        after: &TrashRecord,
    ) -> Result<WriteSet, StoreError> {
        let key = key(after.project_id, after.id);
        let mut change = WriteSet {
            guards: vec![unchanged(&key, before.revision)],
            writes: vec![if after.parts.is_empty() {
                Op::delete(&key)
            } else {
                after.put()?
            }],
        };
        let begins_purge =
            after.state == TrashItemState::Purging && before.value.state != TrashItemState::Purging;
        if begins_purge {
            change.writes.push(Op::put(TRASH_SYNC_SIGNAL, ""));
        }
        let ends_purge = after.state == TrashItemState::Purging && after.parts.is_empty();

        // A node that has not reported since a restore may still have the VM. In that case the snapshot
        // records are kept until the item itself is deleted.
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
        self.update_trash_item_writes(
            item,
            &TrashRecord {
                state,
                ..item.value.clone()
            },
        )
        .await
    }

    /// Starts purging expired items, and stops waiting for entries on nodes that were removed.
    pub async fn expire_trash(&self, retention_ms: i64, leader: &Compare) -> Result<(), StoreError> {
        for before in self.trash(None).await? {
            let mut after = before.value.clone();
            if after.has_expired(retention_ms) {
                after.state = TrashItemState::Purging;
            }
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
