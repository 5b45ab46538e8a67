//! Passthrough device mappings, and the claims that VMs hold on their devices.
//!
//! A *mapping* is a named set of host devices. A VM requests a mapping by name, and *claims* one of its
//! devices.
//!
//! A claim is stored in its VM's record. It is valid only on the VM's node and on the target of its
//! migration, so nothing has to remove it when the VM leaves a node or is deleted. When the VM no longer
//! requests the device, the claim is marked as *released*, but stays in force while the guest may still use
//! the device.
//!
//! Every transaction that adds a claim also rewrites the mappings record. That record's revision therefore
//! guards all claims and the device quota, and two VMs cannot claim the same device concurrently.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::{Name, ProjectId};
use plasmavmc_client::agent::{PassthroughDevice, VmSpec};
use plasmavmc_core::device::{self, HostDevice};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION};
use crate::records::{Device, DeviceClaim, VmRecord};
use crate::{ABSENT_REVISION, Store, StoreError, WriteSet, encode, keys, unchanged};

const MAPPINGS: &str = "/plasmavmc/v1/devicemappings";

#[derive(Serialize, Deserialize)]
struct MappingsRecord {
    version: u32,
    mappings: BTreeMap<String, Mapping>,
}

impl Record for MappingsRecord {}

/// A named set of devices; a VM requests one of them by the mapping's name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Mapping {
    pub devices: Vec<Device>,
    /// The projects that may use the mapping; `None` means all.
    pub projects: Option<BTreeSet<ProjectId>>,
}

impl Mapping {
    pub fn is_offered_to(&self, project: ProjectId) -> bool {
        self.projects
            .as_ref()
            .is_none_or(|projects| projects.contains(&project))
    }
}

fn overlaps_any(claims: &[DeviceClaim], device: &Device) -> bool {
    claims.iter().any(|claim| claim.device.overlaps(device))
}

/// Reconstructs a VM's claims from the spec that is assigned to `node`.
pub(crate) fn claims_of(spec: &VmSpec, node: &Name) -> Vec<DeviceClaim> {
    let claim = |passthrough: &PassthroughDevice| DeviceClaim {
        mapping: passthrough.name.clone(),
        device: Device {
            node: node.clone(),
            functions: passthrough.functions.clone().into_iter().collect(),
            controller: None,
        },
        released_after: None,
    };
    spec.devices.iter().map(claim).collect()
}

impl VmRecord {
    /// Returns the devices to pass through to the guest on `node`.
    pub fn devices_on(&self, node: &Name) -> Vec<PassthroughDevice> {
        let claims = self
            .device_claims
            .iter()
            .filter(|claim| claim.device.node == *node && claim.released_after.is_none());
        let to_wire = |claim: &DeviceClaim| PassthroughDevice {
            name: claim.mapping.clone(),
            functions: claim.device.functions.clone().into_iter().collect(),
        };
        claims.map(to_wire).collect()
    }
}

/// A snapshot of all mappings, host devices and claims. The empty default is sufficient for VMs without
/// devices.
#[derive(Debug, Default)]
pub struct Inventory {
    pub mappings: BTreeMap<String, Mapping>,
    pub hosts: BTreeMap<Name, Vec<HostDevice>>,
    /// The VMs that hold or request devices, each with only the claims that are still in force.
    pub vms: Vec<VmRecord>,
    /// The revision of the mappings record.
    revision: i64,
}

impl Store {
    #[hearth_service::boxed]
    pub async fn device_inventory(&self) -> Result<Inventory, StoreError> {
        // Read the mappings first. A claim that is added during the later reads then changes their revision,
        // which fails the guard in `Inventory::write_set`.
        let (mappings, revision) = match self.get::<MappingsRecord>(MAPPINGS).await? {
            Some(stored) => (stored.value.mappings, stored.revision),
            None => (BTreeMap::new(), ABSENT_REVISION),
        };
        let nodes = self.nodes().await?;
        let hosts = nodes
            .into_iter()
            .map(|node| (node.name, node.info.value.host.unwrap_or_default().devices))
            .collect();
        let mut inventory = Inventory {
            mappings,
            hosts,
            vms: Vec::new(),
            revision,
        };
        if inventory.mappings.is_empty() {
            return Ok(inventory);
        }

        for stored in self.list_all::<VmRecord>(keys::VMS).await? {
            let mut vm = stored.value;
            // Keep only the claims that are still in force.
            for claim in std::mem::take(&mut vm.device_claims) {
                let is_on_vms_node = vm.side_of(&claim.device.node).is_some();
                if is_on_vms_node && self.is_claim_in_force(&vm, &claim).await? {
                    vm.device_claims.push(claim);
                }
            }
            if !vm.device_claims.is_empty() || !vm.settings.devices.is_empty() {
                inventory.vms.push(vm);
            }
        }
        Ok(inventory)
    }

    /// Returns [`Self::device_inventory`], or an empty inventory without any reads if `names` is empty.
    pub async fn device_inventory_for(&self, names: &[String]) -> Result<Inventory, StoreError> {
        if names.is_empty() {
            Ok(Inventory::default())
        } else {
            self.device_inventory().await
        }
    }

    /// Whether a claim is still in force. A released claim stays in force until the node has reported a later
    /// generation and the guest no longer runs with the device.
    async fn is_claim_in_force(&self, vm: &VmRecord, claim: &DeviceClaim) -> Result<bool, StoreError> {
        let Some(generation) = claim.released_after else {
            return Ok(true);
        };
        let Some(view) = self.vm(vm.project_id, vm.id).await? else {
            return Ok(false);
        };
        let is_unconfirmed = view
            .current_observation()
            .is_none_or(|observed| observed.generation <= generation);
        if is_unconfirmed {
            return Ok(true);
        }

        // A VM can have several devices of one mapping, so compare the counts.
        let count = |names: &[String]| names.iter().filter(|name| **name == claim.mapping).count();
        let in_use = count(&view.effective_settings().devices);
        let requested = count(&vm.settings.devices);
        Ok(in_use > requested)
    }
}

impl Inventory {
    /// Returns the VM whose claim overlaps `device`, if any.
    pub fn holder(&self, device: &Device) -> Option<&VmRecord> {
        self.vms.iter().find(|vm| overlaps_any(&vm.device_claims, device))
    }

    /// Checks that the device's node can currently pass it through. The error is the reason why it cannot.
    pub fn verify(&self, device: &Device) -> Result<(), String> {
        let host_devices = self.hosts.get(&device.node).ok_or("its node is gone")?;
        device::verify(host_devices, &device.functions)
    }

    /// Chooses one device on `node` for each mapping name, preferring those that the VM has already claimed.
    /// The error says which device the node lacks.
    fn choose(
        &self,
        names: &[String],
        node: &Name,
        existing_claims: &[DeviceClaim],
    ) -> Result<Vec<DeviceClaim>, String> {
        let mut chosen: Vec<DeviceClaim> = Vec::new();
        for name in names {
            let claimed = existing_claims
                .iter()
                .filter(|claim| claim.mapping == *name)
                .map(|claim| &claim.device);
            let offered = self
                .mappings
                .get(name)
                .into_iter()
                .flat_map(|mapping| &mapping.devices);
            let free = offered.filter(|device| self.holder(device).is_none() && self.verify(device).is_ok());
            let mut candidates = claimed.chain(free).filter(|device| device.node == *node);
            let Some(device) = candidates.find(|device| !overlaps_any(&chosen, device)) else {
                return Err(format!("it has no free device `{name}`"));
            };
            chosen.push(DeviceClaim {
                mapping: name.clone(),
                device: device.clone(),
                released_after: None,
            });
        }
        Ok(chosen)
    }

    /// Returns the nodes that lack free devices for these mapping names, each with the reason.
    pub fn excluded_nodes(&self, names: &[String]) -> BTreeMap<String, String> {
        let mut excluded = BTreeMap::new();
        for node in self.hosts.keys() {
            if let Err(reason) = self.choose(names, node, &[]) {
                excluded.insert(node.to_string(), reason);
            }
        }
        excluded
    }

    /// Claims the VM's requested devices on `node`, its current or future node. Returns the writes that must
    /// be committed together with the VM's record, or a message that says what the node lacks.
    pub fn claim(&self, vm: &mut VmRecord, node: &Name) -> Result<WriteSet, String> {
        let stored_vm = self.vms.iter().find(|stored_vm| stored_vm.id == vm.id);
        let existing_claims = stored_vm
            .map(|stored_vm| stored_vm.device_claims.clone())
            .unwrap_or_default();
        vm.device_claims = self.choose(&vm.settings.devices, node, &existing_claims)?;

        // Keep the claims that were not chosen again, because the guest may still be using those devices.
        for mut claim in existing_claims {
            if overlaps_any(&vm.device_claims, &claim.device) {
                continue;
            }
            // A claim on `node` that was not chosen is no longer requested.
            if claim.device.node == *node && claim.released_after.is_none() {
                claim.released_after = Some(vm.generation);
            }
            vm.device_claims.push(claim);
        }

        if vm.settings.devices.is_empty() {
            return Ok(WriteSet::default());
        }
        self.write_set().map_err(|error| error.to_string())
    }

    /// Returns the write of the mappings record, guarded so that it fails if the mappings or any claim
    /// changed since they were read.
    pub fn write_set(&self) -> Result<WriteSet, StoreError> {
        let record = MappingsRecord {
            version: VERSION,
            mappings: self.mappings.clone(),
        };
        Ok(WriteSet {
            guards: vec![unchanged(MAPPINGS, self.revision)],
            writes: vec![encode(MAPPINGS, &record)?],
        })
    }
}
