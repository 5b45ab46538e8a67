//! What stands in the store, as JSON. Each record carries its version; a reader refuses a newer one than it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hearth_types::{ImageId, Labels, Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::hardware::{ImageDefaults, ImageKind};
use plasmavmc_client::images::ImageName;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_client::types::{ImageFormat, RestartPolicy};
use plasmavmc_core::{
    Cell, Desired, Group, GroupRule, Hypervisor, Migration, Network, NetworkMode, Phase, Quota, Reading,
    Resources, SecurityRule, Side, StorageClass, Usage, Volume, next_epoch,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::disks::{DiskState, DisksSeen};
use crate::identity::Inherited;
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

/// A value that is stored under a key of its own. Its first field is `version`.
pub trait Record: Serialize + DeserializeOwned {}

/// The image a VM was made from, as it was then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUse {
    pub id: ImageId,
    pub name: Name,
    pub sha256: String,
    pub size_bytes: u64,
    pub format: ImageFormat,
    /// See [`ImageRecord::dotted_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dotted_name: Option<ImageName>,
}

impl ImageUse {
    pub fn display_name(&self) -> String {
        let dotted = self.dotted_name.as_ref().map(ImageName::as_str);
        dotted.unwrap_or(self.name.as_str()).to_owned()
    }
}

impl From<&ImageRecord> for ImageUse {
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

/// Where a VM is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    pub node: Name,
    pub epoch: u64,
    pub network_mode: NetworkMode,
    pub address: Ipv4Addr,
}

/// What is wanted of a VM. Written by the API only.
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
    /// `None`: the root disk began empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageUse>,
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
    /// While it runs, its CPUs stand still.
    #[serde(default)]
    pub paused: bool,
    /// Resets asked for since it was made.
    #[serde(default)]
    pub resets: u64,
    /// Generation of the last change of power; 0: the same as `generation`.
    #[serde(default)]
    pub power_generation: u64,
    pub placed: Placed,
    pub created_at_ms: i64,
    /// The idempotency key that an older server has created it with, freed together with it.
    pub idempotency_key: Option<String>,
    /// What was asked of it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
    /// What it asks of its node.
    #[serde(default)]
    pub wishes: Wishes,
    /// Groups that it is a member of.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub groups: BTreeSet<Name>,
    /// The project's network that it is in; none: the one that all projects share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<VmNetwork>,
    /// Security groups that it is in; none: the project's default group. Its address's claim has the same.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    /// The options of NIC 0, and the other NICs; see [`Self::ports`].
    #[serde(default, skip_serializing_if = "Nics::is_default")]
    pub nics: Nics,
    /// Restarted on another node, its disk made anew, when its node is lost.
    #[serde(default, skip_serializing_if = "is_false")]
    pub ha: bool,
    #[serde(default)]
    pub restart: RestartPolicy,
    /// It boots from this in the place of its own disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescue: Option<ImageUse>,
    /// What its CD-ROM drives hold, by their numbers from 1. The drives themselves are in its settings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cdroms: BTreeMap<u8, ImageUse>,
    /// Generation in which `rescue` has last changed; 0: never.
    #[serde(default)]
    pub boot_generation: u64,
    /// Volumes that it has, in the order in which it got them; they change with the volumes' own records, in the same
    /// transactions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VmVolume>,
    /// It is on its way to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationRecord>,
    /// Epoch of the last migration that was given up; 0: none.
    #[serde(default)]
    pub spent_epoch: u64,
    #[serde(default, skip_serializing_if = "Snapshots::is_empty")]
    pub snapshots: Snapshots,
    #[serde(default, skip_serializing_if = "DiskState::is_default")]
    pub disks: DiskState,
    /// Its disks are being replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<crate::activity::Hold>,
    #[serde(default, skip_serializing_if = "VmSettings::is_default")]
    pub settings: VmSettings,
    #[serde(default, skip_serializing_if = "UpdateState::is_default")]
    pub updates: UpdateState,
    #[serde(default, skip_serializing_if = "Inherited::is_empty")]
    pub inherited: Inherited,
    /// Its passthrough devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_claims: Vec<crate::devices::DeviceClaim>,
    /// The machine type that it last ran with. Written when that is first reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_machine_type: Option<String>,
}

/// A migration under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRecord {
    pub to: Name,
    /// Identifier of its operation.
    pub operation: Uuid,
    pub way: Migration,
    /// The VM is stopped, and its files are copied.
    #[serde(default, skip_serializing_if = "is_false")]
    pub offline: bool,
    /// The copies that the target gets of its local volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<crate::storage::VolumeCopy>,
    /// About when the source last reported progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress_at_ms: Option<i64>,
}

impl VmRecord {
    /// The number of the project's network that it is in.
    pub fn network_number(&self) -> Option<u16> {
        self.network.as_ref().map(|network| network.number)
    }

    /// Where a node stands in the VM's migration, if it has anything to do with the VM.
    pub(crate) fn side_of(&self, node: &Name) -> Option<Side> {
        if self.placed.node == *node {
            return Some(Side::Source);
        }
        let target = self.migration.as_ref().is_some_and(|moving| moving.to == *node);
        target.then_some(Side::Target)
    }

    /// The epoch of its next change of place.
    pub fn next_epoch(&self) -> u64 {
        next_epoch(self.placed.epoch, self.spent_epoch)
    }

    /// The volume that it boots from.
    pub fn boot_volume(&self) -> Option<&VmVolume> {
        self.volumes.iter().find(|volume| volume.boot)
    }
}

/// A volume of a VM: what its node has to know of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmVolume {
    pub id: VolumeId,
    pub name: Name,
    /// See [`Volume::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The volume's epoch.
    pub epoch: u64,
    /// The VM's generation in which it was last attached or was to be detached.
    pub since: u64,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    pub size_bytes: u64,
    /// What it is made from, while its file is not there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageUse>,
    /// The volume that it is a copy of, while its file is not there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<VolumeUse>,
    /// It has been created: a node that does not find it must not create it again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub exists: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<plasmavmc_core::TrashSource>>,
    /// It is to be detached.
    #[serde(default, skip_serializing_if = "is_false")]
    pub leaving: bool,
    /// The VM boots from it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub boot: bool,
    /// It is the VM's own disk and goes with it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub own: bool,
}

/// A volume.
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
    /// What it was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageUse>,
    /// The volume that it was copied from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<VolumeUse>,
    pub created_at_ms: i64,
    /// What was asked of it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}

/// A volume that another one is a copy of, as it was then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUse {
    pub id: VolumeId,
    pub name: Name,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

impl VolumeRecord {
    /// As its VM's record has it.
    pub fn of_vm(&self, since: u64, leaving: bool) -> VmVolume {
        VmVolume {
            id: self.id,
            name: self.name.clone(),
            serial: self.volume.serial.clone(),
            epoch: self.volume.epoch,
            since,
            class: self.volume.class,
            pool: self.volume.pool.clone(),
            size_bytes: self.volume.size_bytes,
            image: self.image.clone().filter(|_| !self.volume.made),
            source: self.source.clone().filter(|_| !self.volume.made),
            exists: self.volume.made,
            restore: self.volume.restore.clone(),
            leaving,
            boot: false,
            own: false,
        }
    }
}

impl Record for VolumeRecord {}

/// That a node has to do something about a volume.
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

/// What a VM asks of its node, beside room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wishes {
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub node_selector: Labels,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_mode: Option<NetworkMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    #[serde(default)]
    pub one_cell: bool,
}

impl Record for VmRecord {}

/// The last report accepted about a VM.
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
    /// It runs, and its CPUs stand still.
    #[serde(default)]
    pub paused: bool,
    /// Resets done.
    #[serde(default)]
    pub resets: u64,
    /// How long the guest has stood still here after it had come from another node.
    #[serde(default)]
    pub stood_ms: u64,
    /// What the counters of its last process have shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meter: Option<Reading>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<RunningRecord>,
    /// `None` from an older agent, or before the disks were inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<DisksSeen>,
    /// When it was accepted, by this server's clock: for people and for noticing what is stuck.
    pub accepted_at_ms: i64,
    /// The CPU model, machine type and QEMU of the running guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<plasmavmc_core::platform::Running>,
}

impl Record for ObservedRecord {}

/// A VM's assignment to a node: enough for the node's session to find the rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub epoch: u64,
    pub generation: u64,
    /// How often it was written unchanged, to have it sent once more.
    #[serde(default)]
    pub nudges: u64,
    /// When that was last.
    #[serde(default)]
    pub nudged_at_ms: i64,
}

impl Record for AssignRecord {}

/// An incarnation that was taken away from a node: its agent is to remove it when it is back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictedRecord {
    pub version: u32,
    pub epoch: u64,
    pub hypervisor: Hypervisor,
    /// A migration has left the disks on another node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub migrated: bool,
    /// The VM was restarted without its directory, which goes into this trash item.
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
    /// Of an idempotency key: the SHA-256 of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_sha256: Option<String>,
    /// Of an address: the security groups that its VM is in; none: the project's default group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    /// Of a virtual IP: the VMs that may use it, with their security groups. `vm` is the first of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holders: BTreeMap<VmId, BTreeSet<Name>>,
    /// Of the IPv4 address of a dual-stack NIC: its IPv6 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<std::net::Ipv6Addr>,
}

impl Record for ClaimRecord {}

/// What a node is. Written from what its agent says.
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
    /// What its agent can do beyond the first protocol.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    /// Set by people.
    pub schedulable: bool,
    /// Its VMs are to go elsewhere. Set by people.
    #[serde(default, skip_serializing_if = "is_false")]
    pub draining: bool,
    /// Labels set by people, over those that the agent says.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub own_labels: Labels,
    #[serde(default)]
    pub architecture: String,
    /// None: an agent of before there were several; it runs QEMU.
    #[serde(default)]
    pub hypervisors: BTreeSet<Hypervisor>,
    #[serde(default)]
    pub cells: Vec<Cell>,
    /// SHA-256 of the images in the node's cache.
    #[serde(default)]
    pub images: BTreeSet<String>,
    /// Where it can keep volumes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub storage_classes: BTreeSet<StorageClass>,
    /// The sizes of its named storage pools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pools: BTreeMap<String, u64>,
    /// Its QEMU and CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<plasmavmc_core::platform::Host>,
    /// Its tunnels and bridged networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<crate::overlay::NodeNetwork>,
}

impl NodeRecord {
    /// All labels: those set by people win.
    pub fn all_labels(&self) -> Labels {
        let mut all: BTreeMap<String, String> = self.labels.clone().into();
        all.extend(BTreeMap::from(self.own_labels.clone()));
        // Both together may be more than one resource may have: then people's count.
        Labels::try_from(all).unwrap_or_else(|_| self.own_labels.clone())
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

/// What a project may take, and what its VMs take. Written by everything that makes or frees a VM of the project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRecord {
    pub version: u32,
    pub limits: Quota,
    pub used: Usage,
}

impl Record for QuotaRecord {}

/// A group of VMs that are placed with regard to each other.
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
    /// As the scheduler sees it.
    pub fn seen(&self) -> Group {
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
    /// Its number in the cluster.
    pub number: u16,
    pub subnet: Network,
    /// A copy of the network's.
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
}

/// What a private network has besides its subnet.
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

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// Its number in the cluster.
    pub number: u16,
    pub subnet: Network,
    pub created_at_ms: i64,
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
}

impl NetworkRecord {
    /// The network as a VM's record has it.
    pub fn of_vm(&self, name: &Name) -> VmNetwork {
        VmNetwork {
            name: name.clone(),
            number: self.number,
            subnet: self.subnet,
            options: self.options.clone(),
        }
    }
}

impl Record for NetworksRecord {}

/// That a network's number is taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NumberRecord {
    pub version: u32,
    pub project_id: ProjectId,
}

impl Record for NumberRecord {}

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

/// An image.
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
    /// Deletion has begun: no VM may be made from it any more.
    #[serde(default)]
    pub deleting: bool,
    /// The only project that may use it; `None` for a public image. It also decides the record's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// The name as written, if it has dots. `name` has hyphens for them, so that older servers can read the record.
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

/// The upload that an image was made from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSourceRecord {
    /// Outermost first.
    pub formats: Vec<String>,
    pub sha256: String,
}

impl Record for ImageRecord {}
