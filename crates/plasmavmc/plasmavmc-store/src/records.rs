//! The JSON records that PlasmaVMC stores in Chainfire. Each has a format version, and a reader rejects
//! versions newer than it supports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hearth_types::{ImageId, Labels, Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::hardware::{ImageDefaults, ImageKind};
use plasmavmc_client::images::ImageName;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_client::types::{ImageFormat, RestartPolicy};
use plasmavmc_core::{
    Cell, CounterReading, Desired, Group, GroupRule, Hypervisor, Migration, Network, NetworkMode, Phase,
    Quota, Resources, SecurityRule, Side, StorageClass, Usage, Volume, next_epoch,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::disks::{DiskState, DisksSeen};
use crate::identity::InheritedIdentity;
use crate::operation::OperationRef;
use crate::port::Nics;
use crate::snapshot::Snapshots;
use crate::update::{RunningRecord, UpdateState};

/// The version of a record whose format has never changed.
pub const VERSION: u32 = 1;
/// The version of all other records, and the newest that this build reads.
pub(crate) const NEWEST_VERSION: u32 = 3;

pub(crate) const fn base_version() -> u32 {
    VERSION
}

/// Serializes the field `version` of a record that is always written as [`NEWEST_VERSION`]. Earlier versions only lack
/// fields, so the field is not read, and is [`VERSION`] in memory.
pub(crate) fn newest_version<T, S: serde::Serializer>(_: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u32(NEWEST_VERSION)
}

/// A value that is stored under its own key. Its first field is `version`.
pub trait Record: Serialize + DeserializeOwned {}

/// A reference to an image, with a copy of the image's metadata at the time of use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageReference {
    pub id: ImageId,
    pub name: Name,
    pub sha256: String,
    pub size_bytes: u64,
    pub format: ImageFormat,
    /// See [`ImageRecord::dotted_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dotted_name: Option<ImageName>,
}

impl ImageReference {
    pub fn display_name(&self) -> String {
        let dotted = self.dotted_name.as_ref().map(ImageName::as_str);
        dotted.unwrap_or(self.name.as_str()).to_owned()
    }
}

impl From<&ImageRecord> for ImageReference {
    fn from(image: &ImageRecord) -> Self {
        Self {
            id: image.id,
            name: image.name.clone(),
            sha256: image.sha256.clone(),
            size_bytes: image.size_bytes,
            format: image.format,
            dotted_name: image.dotted_name.clone(),
        }
    }
}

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
    /// Generation of the last power request. 0 means the same as `generation`.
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
    /// The security groups of NIC 0. Empty: the project's default group. The address's claim holds a copy.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    /// The options of NIC 0, and the other NICs; see [`Self::ports`].
    #[serde(default, skip_serializing_if = "Nics::is_default")]
    pub nics: Nics,
    /// If the VM's node fails, the VM is restarted on another node with a recreated root disk.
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
    /// Epoch of the last aborted migration, or 0 if there was none.
    #[serde(default)]
    #[serde(rename = "spent_epoch")]
    pub aborted_epoch: u64,
    #[serde(default, skip_serializing_if = "Snapshots::is_empty")]
    pub snapshots: Snapshots,
    #[serde(default, skip_serializing_if = "DiskState::is_default")]
    pub disks: DiskState,
    /// Set while the VM's disks are being replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<crate::activity::StartHold>,
    #[serde(default, skip_serializing_if = "VmSettings::is_default")]
    pub settings: VmSettings,
    #[serde(default, skip_serializing_if = "UpdateState::is_default")]
    pub updates: UpdateState,
    #[serde(default, skip_serializing_if = "InheritedIdentity::is_empty")]
    pub inherited: InheritedIdentity,
    /// The VM's passthrough devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_claims: Vec<crate::devices::DeviceClaim>,
    /// The machine type that the guest last ran with. It is written when a node first reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_machine_type: Option<String>,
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
    pub volumes: Vec<crate::storage::VolumeCopy>,
    /// Approximate time of the source node's last progress report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress_at_ms: Option<i64>,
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
}

/// A volume attached to a VM, with the data that the VM's node needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmVolume {
    pub id: VolumeId,
    pub name: Name,
    /// See [`Volume::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The volume's epoch.
    pub epoch: u64,
    /// The VM's generation in which the volume's attachment or detachment was last requested.
    #[serde(rename = "since")]
    pub since_generation: u64,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    pub size_bytes: u64,
    /// The image to create the volume from. Set only until the volume's file exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageReference>,
    /// The volume to copy. Set only until the volume's file exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceVolumeRef>,
    /// The volume has been created. A node that cannot find it must not create it again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub exists: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<plasmavmc_core::TrashSource>>,
    /// The volume is being detached.
    #[serde(default, skip_serializing_if = "is_false")]
    #[serde(rename = "leaving")]
    pub detaching: bool,
    /// The VM boots from this volume.
    #[serde(default, skip_serializing_if = "is_false")]
    pub boot: bool,
    /// The volume is the VM's root disk and is deleted with the VM.
    #[serde(default, skip_serializing_if = "is_false")]
    #[serde(rename = "own")]
    pub is_root_disk: bool,
}

/// The stored record of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub id: VolumeId,
    pub project_id: ProjectId,
    pub project: Name,
    pub name: Name,
    pub volume: Volume,
    /// The image that the volume was created from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageReference>,
    /// The volume that this one was copied from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceVolumeRef>,
    pub created_at_ms: i64,
    /// The volume's latest operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}

/// A reference to the source of a volume copy, with the source's metadata at the time of the copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceVolumeRef {
    pub id: VolumeId,
    pub name: Name,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

impl VolumeRecord {
    /// Returns the entry for this volume in a VM's record.
    pub fn to_vm_volume(&self, since: u64, detaching: bool) -> VmVolume {
        VmVolume {
            id: self.id,
            name: self.name.clone(),
            serial: self.volume.serial.clone(),
            epoch: self.volume.epoch,
            since_generation: since,
            class: self.volume.class,
            pool: self.volume.pool.clone(),
            size_bytes: self.volume.size_bytes,
            image: self.image.clone().filter(|_| !self.volume.provisioned),
            source: self.source.clone().filter(|_| !self.volume.provisioned),
            exists: self.volume.provisioned,
            restore: self.volume.restore.clone(),
            detaching,
            boot: false,
            is_root_disk: false,
        }
    }
}

impl Record for VolumeRecord {}

/// Marks that a node has pending work on a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeWorkRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub epoch: u64,
    pub generation: u64,
}

impl Record for VolumeWorkRecord {}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the form that serde calls")]
const fn is_false(value: &bool) -> bool {
    !*value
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

/// The last accepted status report for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedRecord {
    pub version: u32,
    pub epoch: u64,
    pub generation: u64,
    pub phase: Phase,
    pub reason: String,
    /// Read it with [`Self::state_cause`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<crate::state_cause::StateCause>,
    /// The agent's incarnation.
    pub reporter: String,
    pub seq: u64,
    pub pid: u32,
    pub started_at_ms: i64,
    pub accelerator: String,
    /// The guest is running with its vCPUs paused.
    #[serde(default)]
    pub paused: bool,
    /// Number of resets performed.
    #[serde(default)]
    pub resets: u64,
    /// How long the guest was paused on this node after migrating here.
    #[serde(default)]
    #[serde(rename = "stood_ms")]
    pub downtime_ms: u64,
    /// The usage counters of the VM's latest hypervisor process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meter: Option<CounterReading>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<RunningRecord>,
    /// `None` from an older agent, or before the disks were inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<DisksSeen>,
    /// When the report was accepted, by the server's clock. Used for display and to detect stuck VMs.
    pub accepted_at_ms: i64,
    /// The CPU model, machine type and QEMU of the running guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<plasmavmc_core::platform::GuestPlatform>,
}

impl Record for ObservedRecord {}

/// A VM's assignment to a node. It holds enough for the node's session to look up the VM's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub epoch: u64,
    pub generation: u64,
    /// How often the reconciler has rewritten the assignment to make the session send it again.
    #[serde(default)]
    pub nudges: u64,
    /// When the assignment was last rewritten for that purpose.
    #[serde(default)]
    pub nudged_at_ms: i64,
}

impl Record for AssignRecord {}

/// A VM instance that was evicted from a node. The node's agent must remove it when it reconnects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictedRecord {
    pub version: u32,
    pub epoch: u64,
    pub hypervisor: Hypervisor,
    /// The VM was migrated, so its disks are now on another node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub migrated: bool,
    /// The VM was restarted elsewhere without its directory, which must be moved into this trash item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash_item: Option<Uuid>,
}

impl Record for EvictedRecord {}

/// The holder of an address, a name or (on older servers) an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub project_id: ProjectId,
    pub vm: VmId,
    /// For an idempotency key: the SHA-256 of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_sha256: Option<String>,
    /// For an address: the security groups of its NIC. Empty: the project's default group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    /// For a virtual IP: the VMs that may use it, with their security groups. `vm` is the first of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holders: BTreeMap<VmId, BTreeSet<Name>>,
    /// For the IPv4 address of a dual-stack NIC: the NIC's IPv6 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<std::net::Ipv6Addr>,
}

impl Record for ClaimRecord {}

/// A node's properties as reported by its agent, and the settings made by administrators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub version: u32,
    pub capacity: Resources,
    pub network_mode: NetworkMode,
    pub accelerator: String,
    pub accelerator_reason: String,
    pub labels: Labels,
    pub agent_version: String,
    pub boot_id: String,
    /// The features that the agent supports beyond the first protocol version.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    /// Whether new VMs may be placed on the node. Set by administrators.
    pub schedulable: bool,
    /// Whether the node's VMs are being moved to other nodes. Set by administrators.
    #[serde(default, skip_serializing_if = "is_false")]
    pub draining: bool,
    /// Labels set by administrators. They override those reported by the agent.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[serde(rename = "own_labels")]
    pub admin_labels: Labels,
    #[serde(default)]
    pub architecture: String,
    /// Empty for an agent that predates support for several hypervisors. Such an agent runs QEMU.
    #[serde(default)]
    pub hypervisors: BTreeSet<Hypervisor>,
    #[serde(default)]
    pub cells: Vec<Cell>,
    /// SHA-256 of the images in the node's cache.
    #[serde(default)]
    pub images: BTreeSet<String>,
    /// The storage classes that the node supports.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub storage_classes: BTreeSet<StorageClass>,
    /// The sizes of the node's named storage pools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pools: BTreeMap<String, u64>,
    /// The node's QEMU and CPU capabilities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<plasmavmc_core::platform::Host>,
    /// The state of the node's tunnels and bridged networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<crate::overlay::NodeNetwork>,
}

impl NodeRecord {
    /// Returns the agent's labels merged with the administrators' labels, which take precedence.
    pub fn all_labels(&self) -> Labels {
        let mut merged: BTreeMap<String, String> = self.labels.clone().into();
        merged.extend(BTreeMap::from(self.admin_labels.clone()));
        // If the merged set exceeds the label limit, use only the administrators' labels.
        Labels::try_from(merged).unwrap_or_else(|_| self.admin_labels.clone())
    }
}

impl Record for NodeRecord {}

/// The claims on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocRecord {
    pub version: u32,
    pub alloc: plasmavmc_core::Alloc,
}

impl Record for AllocRecord {}

/// A project's limits and usage. Every transaction that creates or releases one of the project's VMs writes
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRecord {
    pub version: u32,
    pub limits: Quota,
    pub used: Usage,
}

impl Record for QuotaRecord {}

/// A placement group: VMs that are placed together or apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    pub version: u32,
    pub name: Name,
    pub rule: GroupRule,
    pub strict: bool,
    /// Where each member is placed.
    pub members: BTreeMap<VmId, Name>,
    pub created_at_ms: i64,
}

impl GroupRecord {
    /// Returns the scheduler's view of the group.
    pub fn scheduler_view(&self) -> Group {
        let mut members: BTreeMap<String, u32> = BTreeMap::new();
        for node in self.members.values() {
            *members.entry(node.to_string()).or_default() += 1;
        }
        Group {
            name: self.name.to_string(),
            rule: self.rule,
            strict: self.strict,
            members,
        }
    }
}

impl Record for GroupRecord {}

/// The private network of a NIC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmNetwork {
    pub name: Name,
    /// The network's cluster-wide number.
    pub number: u16,
    pub subnet: Network,
    /// A copy of the network's options.
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
}

/// A network's settings other than its subnet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkOptions {
    /// `None`: each node decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secondary_ranges: Vec<Network>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<plasmavmc_core::Subnet6>,
    /// Set if the network is a bridged one, not a private one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<crate::bridge::VmBridge>,
}

impl NetworkOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The networks of a project, by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworksRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub networks: BTreeMap<Name, NetworkRecord>,
}

/// One private network of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// The network's cluster-wide number.
    pub number: u16,
    pub subnet: Network,
    pub created_at_ms: i64,
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
}

impl NetworkRecord {
    /// Returns the copy of this network that is stored in a VM's record.
    pub fn to_vm_network(&self, name: &Name) -> VmNetwork {
        VmNetwork {
            name: name.clone(),
            number: self.number,
            subnet: self.subnet,
            options: self.options.clone(),
        }
    }
}

impl Record for NetworksRecord {}

/// A project's claim on a network number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkNumberRecord {
    pub version: u32,
    pub project_id: ProjectId,
}

impl Record for NetworkNumberRecord {}

/// A security group. The default group has a record once its rules were changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityGroupRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub name: Name,
    pub rules: BTreeSet<SecurityRule>,
    pub created_at_ms: i64,
}

impl Record for SecurityGroupRecord {}

/// The stored record of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub id: ImageId,
    pub name: Name,
    pub format: ImageFormat,
    pub sha256: String,
    pub size_bytes: u64,
    pub virtual_size_bytes: u64,
    pub created_at_ms: i64,
    /// Deletion has begun, so no new VM may be created from the image.
    #[serde(default)]
    pub deleting: bool,
    /// The only project that may use the image, or `None` for a public image. This also determines the
    /// record's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// The original name, if it contains dots. In `name` they are replaced by hyphens, so that older servers
    /// can read the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dotted_name: Option<ImageName>,
    /// The upload, if it was unpacked or converted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSourceRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(default)]
    pub kind: ImageKind,
    #[serde(default, skip_serializing_if = "ImageDefaults::is_empty")]
    pub defaults: ImageDefaults,
}

/// The upload that an image was created from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSourceRecord {
    /// The upload's nested formats, outermost first.
    pub formats: Vec<String>,
    pub sha256: String,
}

impl Record for ImageRecord {}
