//! The record of a VM: its desired state, its placement and its unfinished changes.
//!
//! The *generation* counts changes of the desired state. The *epoch* rises whenever the VM is placed on
//! another node, so that the reports of an earlier node can be rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hearth_types::{Labels, Name, ProjectId, VmId};
use plasmavmc_client::agent::VmSpec;
use plasmavmc_client::disks::DiskOptions;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_core::{Desired, Hypervisor, Migration, NetworkMode, Resources, Side, next_epoch};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::device::DeviceClaim;
use super::disks::DiskState;
use super::image::ImageReference;
use super::microvm::MicroVm;
use super::network::VmNetwork;
use super::operation::OperationRef;
use super::port::Nics;
use super::snapshot::Snapshots;
use super::volume::{VmVolume, VolumeCopy};
use crate::db::codec::{Record, base_version, is_false, newest_version};

/// A VM's placement: its node, its epoch there, and the address of NIC 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPlacement {
    pub node: Name,
    pub epoch: u64,
    pub network_mode: NetworkMode,
    pub address: Ipv4Addr,
}

/// The desired state and placement of a VM. Only the API server writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecord {
    /// Always stored as the newest version, and not read back: earlier versions only lack fields.
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub id: VmId,
    pub project_id: ProjectId,
    pub project: Name,
    pub name: Name,
    /// `None`: the root disk was created empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageReference>,
    pub resources: Resources,
    pub labels: Labels,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    pub ssh_keys: Vec<String>,
    pub user_data: String,
    pub hypervisor: Hypervisor,
    pub desired: Desired,
    /// Whether a stop cuts the power.
    pub forced: bool,
    /// After this many seconds a graceful stop is forced.
    pub stop_timeout_s: u32,
    pub generation: u64,
    /// The guest's vCPUs are paused while the VM is running.
    #[serde(default)]
    pub paused: bool,
    /// Number of resets requested since the VM was created.
    #[serde(default)]
    pub resets: u64,
    /// Generation of the last start or stop request. 0 means the same as `generation`.
    #[serde(default)]
    pub power_generation: u64,
    #[serde(rename = "placed")]
    pub placement: VmPlacement,
    pub created_at_ms: i64,
    /// The idempotency key with which an older server created the VM. It is released together with the VM.
    pub idempotency_key: Option<String>,
    /// The VM's latest operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
    #[serde(default)]
    #[serde(rename = "wishes")]
    pub node_requirements: VmNodeRequirements,
    /// The placement groups that the VM belongs to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub groups: BTreeSet<Name>,
    /// The network of NIC 0. `None`: the network shared by all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<VmNetwork>,
    /// The security groups of NIC 0. Empty: the project's default group. The key that reserves the NIC's
    /// address holds a copy.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    /// The options of NIC 0, and the other NICs; see [`Self::ports`].
    #[serde(default, skip_serializing_if = "Nics::is_default")]
    pub nics: Nics,
    /// High availability: if the VM's node fails, the VM is restarted on another node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub ha: bool,
    #[serde(default)]
    pub restart: RestartPolicy,
    /// If set, the VM boots from this image instead of its root disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescue: Option<ImageReference>,
    /// The images in the CD-ROM drives, by drive number starting at 1. The drives themselves are defined in
    /// `settings`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cdroms: BTreeMap<u8, ImageReference>,
    /// Generation in which the VM was last asked to boot again, for example to enter or leave `rescue`. 0
    /// means never.
    #[serde(default)]
    pub boot_generation: u64,
    /// The attached volumes, in order of attachment. They are updated in the same transactions as the
    /// volumes' own records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VmVolume>,
    /// Set while the VM is migrating to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationRecord>,
    /// Epoch of the last aborted migration, or 0 if there was none. That epoch is never used again.
    #[serde(default)]
    #[serde(rename = "spent_epoch")]
    pub aborted_epoch: u64,
    #[serde(default, skip_serializing_if = "Snapshots::is_empty")]
    pub snapshots: Snapshots,
    #[serde(default, skip_serializing_if = "DiskState::is_default")]
    pub disks: DiskState,
    /// Set while the VM's disks are being replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<StartHold>,
    #[serde(default, skip_serializing_if = "VmSettings::is_default")]
    pub settings: VmSettings,
    #[serde(default, skip_serializing_if = "UpdateState::is_default")]
    pub updates: UpdateState,
    #[serde(default, skip_serializing_if = "InheritedIdentity::is_empty")]
    pub inherited: InheritedIdentity,
    /// The VM's passthrough devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_claims: Vec<DeviceClaim>,
    /// The machine type that the guest last ran with. It is written when a node first reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_machine_type: Option<String>,
    #[serde(default, skip_serializing_if = "MicroVm::is_default")]
    pub microvm: MicroVm,
    /// When the VM is deleted. A key under [`crate::keys::EXPIRIES`] indexes this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<i64>,
    /// The options of the disks in [`Self::disk_list`], up to the last that has any. Their buses are in
    /// `settings`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_options: Vec<DiskOptions>,
    /// The VM generation ID that the guest sees. It is unrelated to `generation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<Uuid>,
}

/// A migration in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRecord {
    pub to: Name,
    /// The ID of the migration's operation.
    pub operation: Uuid,
    #[serde(rename = "way")]
    pub state: Migration,
    /// The VM is stopped, and its files are copied.
    #[serde(default, skip_serializing_if = "is_false")]
    pub offline: bool,
    /// The copies of the VM's local volumes that are created on the target node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeCopy>,
    /// Approximate time of the source node's last progress report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress_at_ms: Option<i64>,
    /// The requested bandwidth limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
    /// Set if the target has the VM's replica. The source prepares its disks as a replica with this ID. The
    /// transaction that ends the migration tells the source to keep or to delete that replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reversed_replica: Option<String>,
}

impl VmRecord {
    /// Returns the number of NIC 0's network, or `None` for the shared network.
    pub fn network_number(&self) -> Option<u16> {
        self.network.as_ref().map(|network| network.number)
    }

    /// Returns `Source` if the VM is placed on `node`, `Target` if it is migrating to `node`, and otherwise
    /// `None`.
    pub(crate) fn side_of(&self, node: &Name) -> Option<Side> {
        if self.placement.node == *node {
            return Some(Side::Source);
        }
        let is_target = self
            .migration
            .as_ref()
            .is_some_and(|migration| migration.to == *node);
        is_target.then_some(Side::Target)
    }

    /// Returns the epoch to use for the VM's next placement.
    pub fn next_epoch(&self) -> u64 {
        next_epoch(self.placement.epoch, self.aborted_epoch)
    }

    pub fn boot_volume(&self) -> Option<&VmVolume> {
        self.volumes.iter().find(|volume| volume.boot)
    }

    /// Returns the boot volume if it is deleted with the VM.
    pub fn root_volume(&self) -> Option<&VmVolume> {
        self.boot_volume().filter(|volume| volume.is_root_disk)
    }

    /// Returns the volumes that are deleted with the VM, other than its root volume.
    pub fn data_disks(&self) -> impl Iterator<Item = &VmVolume> {
        self.volumes
            .iter()
            .filter(|volume| volume.is_root_disk && !volume.boot)
    }
}

/// A VM's requirements on its node, other than capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmNodeRequirements {
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub node_selector: Labels,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_mode: Option<NetworkMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    /// The VM must fit into a single NUMA node.
    #[serde(default)]
    pub one_cell: bool,
}

impl Record for VmRecord {}

/// Prevents a VM from starting until a job has filled its disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartHold {
    /// The ID of the job that releases the hold; nil for a warm import.
    pub id: Uuid,
    /// Text for error messages; completes the sentence "the VM is ...".
    pub reason: String,
    /// A stop was requested during the hold, so the job must not start the VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_stopped: bool,
    /// Set for a warm import, whose hold lasts until its cutover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_import: Option<Box<WarmImport>>,
}

impl StartHold {
    pub fn for_warm_import(import: WarmImport) -> Self {
        Self {
            id: Uuid::nil(),
            reason: "an unfinished import".to_owned(),
            keep_stopped: false,
            warm_import: Some(Box::new(import)),
        }
    }
}

/// What a warm import began with, as digests. They are empty if the VM's record was rebuilt from its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmImport {
    /// The source's identity, its firmware and the names of its disks.
    pub source: String,
    /// The source's settings.
    pub settings: String,
    /// The user's options.
    pub options: String,
}

/// The state that earlier updates have left in a VM's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateState {
    /// The resources that the VM is charged for, if they exceed its `resources`. After the VM was shrunk, its
    /// running guest still uses the old amount.
    #[serde(rename = "held")]
    pub charged: Option<Resources>,
    /// `ha` was turned on, and the node has not confirmed it yet.
    pub ha_unconfirmed: bool,
    /// How often the SSH keys or the user data have changed. This is part of cloud-init's instance ID.
    pub guest_data_revision: u32,
}

impl UpdateState {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The identifiers that a restored VM inherits from the VM that it replaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedIdentity {
    /// The SMBIOS UUID, which is also the first part of the instance ID.
    pub uuid: Option<VmId>,
    /// The serial number of the boot disk.
    pub root_serial: Option<String>,
}

impl InheritedIdentity {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<&VmSpec> for InheritedIdentity {
    fn from(spec: &VmSpec) -> Self {
        Self {
            uuid: spec.guest_uuid.as_ref().and_then(|uuid| uuid.parse().ok()),
            root_serial: spec.root_serial.clone(),
        }
    }
}

/// Returns the nodes on which a VM has capacity reserved: its own and any migration target.
pub(crate) fn claimed_nodes(vm: &VmRecord) -> impl Iterator<Item = &Name> {
    let migration_target = vm.migration.as_ref().map(|migration| &migration.to);
    std::iter::once(&vm.placement.node).chain(migration_target)
}
