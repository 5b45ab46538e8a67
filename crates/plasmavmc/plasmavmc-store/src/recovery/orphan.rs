//! Records of orphans: VMs and volumes that a node reports but no project has a record of, as after a restore
//! of the database. An orphan *claims* (reserves) its capacity on the node, and an orphaned VM also claims
//! its addresses.

use std::collections::BTreeSet;

use chainfire_client::Op;
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::types::{Orphan, OrphanKind};
use plasmavmc_core::{Alloc, StorageClass};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::codec::{Record, VERSION, base_version, newest_version};
use crate::db::write_set::delete_record_writes;
use crate::keys::{self, NO_PROJECT};
use crate::network::port_claims::Claims;
use crate::network::security::claim_address;
use crate::records::{ClaimRecord, NetworkNumberRecord, VmRecord};
use crate::time::{created_at_ms, rfc3339};
use crate::trash::TrashRecord;
use crate::{Store, StoreError, Stored, WriteSet, encode, revision_of, unchanged};

const VMS: &str = "/plasmavmc/v1/orphans/vms/";
const VOLUMES: &str = "/plasmavmc/v1/orphans/volumes/";

pub fn vm_key(id: VmId) -> String {
    format!("{VMS}{id}")
}

pub fn volume_key(id: VolumeId) -> String {
    format!("{VOLUMES}{id}")
}

/// A VM that exists on a node but belongs to no project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanVm {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    /// The VM's record, reconstructed from what its node reported.
    pub vm: VmRecord,
    /// The VM's address or network number has since been given to another owner. The orphan then holds no
    /// claim on the address, and its node stops it.
    pub conflict: bool,
}

/// A volume that exists on a node but belongs to no project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanVolume {
    pub version: u32,
    pub id: VolumeId,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The node that stores a local volume, or that reported a shared one.
    pub node: Name,
    pub size_bytes: u64,
    pub epoch: u64,
}

impl Record for OrphanVm {}

impl Record for OrphanVolume {}

impl OrphanVm {
    pub fn has_volume(&self, id: VolumeId) -> bool {
        self.vm.volumes.iter().any(|volume| volume.id == id)
    }

    /// Converts the orphan to its API type. `project` is the current name of its former project, if that
    /// still exists.
    pub fn to_api(&self, project: Option<Name>) -> Orphan {
        let vm = &self.vm;
        Orphan {
            id: vm.id.to_string(),
            kind: OrphanKind::Vm,
            name: Some(vm.name.clone()),
            project_exists: project.is_some(),
            project: project.or_else(|| Some(vm.project.clone())),
            node: vm.placement.node.clone(),
            address: Some(vm.placement.address),
            vcpus: vm.resources.vcpus,
            memory_bytes: vm.resources.memory_bytes,
            disk_bytes: vm.resources.disk_bytes,
            attached_to: None,
            conflict: self.conflict,
            created_at: rfc3339(vm.created_at_ms),
        }
    }
}

impl TrashRecord {
    /// Presents the item's VM as an orphan under the item's ID. Returns `None` if the item has no VM.
    pub fn as_orphan(&self) -> Option<Orphan> {
        let orphan = OrphanVm {
            version: VERSION,
            vm: self.vm.as_deref()?.clone(),
            conflict: false,
        };
        let current_project = None;
        Some(Orphan {
            id: self.id.to_string(),
            ..orphan.to_api(current_project)
        })
    }
}

impl OrphanVolume {
    pub fn to_api(&self, attached_to: Option<VmId>) -> Orphan {
        Orphan {
            id: self.id.to_string(),
            kind: OrphanKind::Volume,
            name: None,
            project: None,
            project_exists: false,
            node: self.node.clone(),
            address: None,
            vcpus: 0,
            memory_bytes: 0,
            disk_bytes: self.size_bytes,
            attached_to: attached_to.map(|vm| vm.to_string()),
            conflict: false,
            created_at: rfc3339(created_at_ms(self.id.as_uuid())),
        }
    }
}

/// The writes that record an orphaned VM with its claims.
pub(crate) struct OrphanVmWrites {
    pub(crate) change: WriteSet,
    /// The value of [`OrphanVm::conflict`] that is written.
    pub(crate) conflict: bool,
}

/// An orphan of any kind.
pub enum OrphanEntry {
    Vm(Box<Stored<OrphanVm>>),
    Volume(Stored<OrphanVolume>),
    /// A trash item of a deleted project. It holds the disks that a failover left on a VM's old node.
    Superseded(Stored<TrashRecord>),
}

impl Store {
    pub async fn orphan_vms(&self) -> Result<Vec<Stored<OrphanVm>>, StoreError> {
        self.list_all(VMS).await
    }

    pub async fn orphan_volumes(&self) -> Result<Vec<Stored<OrphanVolume>>, StoreError> {
        self.list_all(VOLUMES).await
    }

    pub async fn orphan(&self, id: Uuid) -> Result<Option<OrphanEntry>, StoreError> {
        if let Some(vm) = self.get(&vm_key(VmId::from_uuid(id))).await? {
            return Ok(Some(OrphanEntry::Vm(Box::new(vm))));
        }
        let volume = self.get(&volume_key(VolumeId::from_uuid(id))).await?;
        Ok(volume.map(OrphanEntry::Volume))
    }

    /// Returns the writes that record an orphaned VM. `revision` is that of its existing orphan record, or 0
    /// if it has none.
    pub(crate) async fn record_orphan_vm_writes(
        &self,
        vm: &VmRecord,
        revision: i64,
    ) -> Result<OrphanVmWrites, StoreError> {
        // The address of NIC 0 may have been given to another VM since.
        let address_key = keys::address(vm.network_number(), vm.placement.address);
        let holder = self.get::<ClaimRecord>(&address_key).await?;
        let holder_vm = holder.as_ref().map(|holder| holder.value.vm);
        let is_primary_address_taken = holder_vm.is_some_and(|id| id != vm.id);

        // The VM uses its node's capacity even if it has a conflict.
        let mut change = self
            .update_claims_writes(&vm.placement.node, |alloc| alloc.restore(vm.id, vm.resources))
            .await?;

        // The number of one of its networks may have been given to another project since.
        let mut is_network_number_taken = false;
        for port in vm.ports() {
            let Some(number) = port.network_number() else {
                continue;
            };
            // A bridged network belongs to the cluster, not to a project.
            let expected_owner = if port.bridge().is_some() {
                NO_PROJECT
            } else {
                vm.project_id
            };
            let key = keys::network_number(number);
            let owner = self.get::<NetworkNumberRecord>(&key).await?;
            if owner
                .as_ref()
                .is_some_and(|owner| owner.value.project_id != expected_owner)
            {
                is_network_number_taken = true;
            }
            change.guards.push(unchanged(&key, revision_of(owner.as_ref())));
        }

        // The VM's other addresses may be taken too. They are claimed only if nothing conflicts.
        let held_before = Claims::new();
        let other_address_writes = self
            .claim_changes(vm.id, &held_before, &vm.additional_claims())
            .await?;
        let is_other_address_taken = other_address_writes.is_err();
        let conflict = is_primary_address_taken || is_network_number_taken || is_other_address_taken;
        if !conflict && let Ok(claim_writes) = other_address_writes {
            change = change.and(claim_writes);
        }

        // An orphan with a conflict is recorded too, but without the claim on its address.
        let orphan = OrphanVm {
            version: VERSION,
            vm: vm.clone(),
            conflict,
        };
        change.guards.extend([
            unchanged(&vm_key(vm.id), revision),
            unchanged(&address_key, revision_of(holder.as_ref())),
        ]);
        change.writes.push(encode(&vm_key(vm.id), &orphan)?);
        if !conflict {
            change.writes.extend(claim_address(vm)?);
        } else if holder_vm == Some(vm.id) {
            // The orphan took this claim before the conflict arose.
            change.writes.push(Op::delete(&address_key));
        }
        Ok(OrphanVmWrites { change, conflict })
    }

    /// Returns the writes that record an orphaned volume and, for a local one, its claim.
    pub(crate) async fn record_orphan_volume_writes(
        &self,
        volume: &OrphanVolume,
        revision: i64,
    ) -> Result<WriteSet, StoreError> {
        let key = volume_key(volume.id);
        let record_write = WriteSet {
            guards: vec![unchanged(&key, revision)],
            writes: vec![encode(&key, volume)?],
        };
        if volume.class.is_shared() {
            return Ok(record_write);
        }
        let claim_space =
            |alloc: &mut Alloc| alloc.set_volume(volume.pool.as_deref(), volume.id, volume.size_bytes);
        let claim_write = self.update_claims_writes(&volume.node, claim_space).await?;
        Ok(record_write.and(claim_write))
    }

    /// Deletes the records of a node's orphans that it no longer reports. A periodic cleanup later releases
    /// their claims.
    pub(crate) async fn delete_vanished_orphans(
        &self,
        node: &Name,
        reported_ids: &BTreeSet<&str>,
    ) -> Result<(), StoreError> {
        // The key and revision of each record to delete.
        let mut vanished = Vec::new();
        for orphan in self.orphan_vms().await? {
            let vm = &orphan.value.vm;
            if vm.placement.node == *node && !reported_ids.contains(vm.id.to_string().as_str()) {
                vanished.push((vm_key(vm.id), orphan.revision));
            }
        }
        for orphan in self.orphan_volumes().await? {
            let volume = &orphan.value;
            // A shared volume that this node does not report may merely be unmounted there.
            let is_local_to_node = volume.class == StorageClass::Local && volume.node == *node;
            if is_local_to_node && !reported_ids.contains(volume.id.to_string().as_str()) {
                vanished.push((volume_key(volume.id), orphan.revision));
            }
        }

        for (key, revision) in vanished {
            self.commit("forgetting an orphan", delete_record_writes(&key, revision))
                .await?;
        }
        Ok(())
    }
}
