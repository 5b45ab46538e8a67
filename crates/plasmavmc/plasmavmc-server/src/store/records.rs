//! What stands in the store, as JSON. Each record carries its version; a reader refuses a newer one than it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hearth_types::{ImageId, Labels, Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::hardware::{ImageDefaults, ImageKind};
use plasmavmc_client::images::ImageName;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_client::types::{ImageFormat, RestartPolicy};
use plasmavmc_core::Reading;
use plasmavmc_core::{
    Cell, Desired, Group, GroupRule, Hypervisor, Migration, Network, NetworkMode, Phase, Quota, Resources,
    SecurityRule, Side, StorageClass, Usage, Volume, next_epoch,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::disks::{DiskState, DisksSeen};
use super::identity::Inherited;
use super::operation::OperationRef;
use super::port::Nics;
use super::snapshot::Snapshots;
use super::update::{RunningRecord, UpdateState};

/// The version of a record that every build reads.
pub(crate) const VERSION: u32 = 1;
/// The version of a record that the first release would misread.
pub(crate) const VERSION_2: u32 = 2;
/// The version of a record that needs a build with several NICs per VM, and the newest that this build reads.
pub(crate) const NEWEST_VERSION: u32 = 3;

const fn base_version() -> u32 {
    VERSION
}

/// A record that knows its version.
pub(crate) trait Record: Serialize + DeserializeOwned {
    /// The version that it is written with. One above [`VERSION`] replaces its field `version`.
    fn version(&self) -> u32;
}

/// The image a VM was made from, as it was then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageUse {
    pub(crate) id: ImageId,
    pub(crate) name: Name,
    pub(crate) sha256: String,
    pub(crate) size_bytes: u64,
    pub(crate) format: ImageFormat,
    /// See [`ImageRecord::dotted_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dotted_name: Option<ImageName>,
}

impl ImageUse {
    pub(crate) fn display_name(&self) -> String {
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
pub(crate) struct Placed {
    pub(crate) node: Name,
    pub(crate) epoch: u64,
    pub(crate) network_mode: NetworkMode,
    pub(crate) address: Ipv4Addr,
}

/// What is wanted of a VM. Written by the API only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmRecord {
    /// Always [`VERSION`]; see [`Self::required_version`].
    #[serde(skip_deserializing, default = "base_version")]
    pub(crate) version: u32,
    pub(crate) id: VmId,
    pub(crate) project_id: ProjectId,
    pub(crate) project: Name,
    pub(crate) name: Name,
    /// `None`: the root disk began empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<ImageUse>,
    pub(crate) resources: Resources,
    pub(crate) labels: Labels,
    pub(crate) ssh_keys: Vec<String>,
    pub(crate) user_data: String,
    pub(crate) hypervisor: Hypervisor,
    pub(crate) desired: Desired,
    /// Whether a stop cuts the power.
    pub(crate) forced: bool,
    /// After this many seconds a graceful stop is forced.
    pub(crate) stop_timeout_s: u32,
    pub(crate) generation: u64,
    /// While it runs, its CPUs stand still.
    #[serde(default)]
    pub(crate) paused: bool,
    /// Resets asked for since it was made.
    #[serde(default)]
    pub(crate) resets: u64,
    /// Generation of the last change of power; 0: the same as `generation`.
    #[serde(default)]
    pub(crate) power_generation: u64,
    pub(crate) placed: Placed,
    pub(crate) created_at_ms: i64,
    /// The idempotency key that an older server has created it with, freed together with it.
    pub(crate) idempotency_key: Option<String>,
    /// What was asked of it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) operation: Option<OperationRef>,
    /// What it asks of its node.
    #[serde(default)]
    pub(crate) wishes: Wishes,
    /// Groups that it is a member of.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) groups: BTreeSet<Name>,
    /// The project's network that it is in; none: the one that all projects share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) network: Option<VmNetwork>,
    /// Security groups that it is in; none: the project's default group. Its address's claim has the same.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) security_groups: BTreeSet<Name>,
    /// The options of NIC 0, and the other NICs; see [`Self::ports`].
    #[serde(default, skip_serializing_if = "Nics::is_default")]
    pub(crate) nics: Nics,
    /// Restarted on another node, its disk made anew, when its node is lost.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) ha: bool,
    #[serde(default)]
    pub(crate) restart: RestartPolicy,
    /// It boots from this in the place of its own disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rescue: Option<ImageUse>,
    /// What its CD-ROM drives hold, by their numbers from 1. The drives themselves are in its settings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cdroms: BTreeMap<u8, ImageUse>,
    /// Generation in which `rescue` has last changed; 0: never.
    #[serde(default)]
    pub(crate) boot_generation: u64,
    /// Volumes that it has, in the order in which it got them; they change with the volumes' own records, in the same
    /// transactions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) volumes: Vec<VmVolume>,
    /// It is on its way to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) migration: Option<MigrationRecord>,
    /// Epoch of the last migration that was given up; 0: none.
    #[serde(default)]
    pub(crate) spent_epoch: u64,
    #[serde(default, skip_serializing_if = "Snapshots::is_empty")]
    pub(crate) snapshots: Snapshots,
    #[serde(default, skip_serializing_if = "DiskState::is_default")]
    pub(crate) disks: DiskState,
    /// Its disks are being replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hold: Option<super::hold::Hold>,
    #[serde(default, skip_serializing_if = "VmSettings::is_default")]
    pub(crate) settings: VmSettings,
    #[serde(default, skip_serializing_if = "UpdateState::is_default")]
    pub(crate) updates: UpdateState,
    #[serde(default, skip_serializing_if = "Inherited::is_empty")]
    pub(crate) inherited: Inherited,
    /// The machine type that it last ran with. Written when that is first reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pinned_machine_type: Option<String>,
}

/// A migration under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MigrationRecord {
    pub(crate) to: Name,
    /// Identifier of its operation.
    pub(crate) operation: Uuid,
    pub(crate) way: Migration,
    /// The VM is stopped, and its files are copied.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) offline: bool,
}

impl VmRecord {
    /// The number of the project's network that it is in.
    pub(crate) fn network_number(&self) -> Option<u16> {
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
    pub(crate) fn next_epoch(&self) -> u64 {
        next_epoch(self.placed.epoch, self.spent_epoch)
    }

    /// The volume that it boots from.
    pub(crate) fn boot_volume(&self) -> Option<&VmVolume> {
        self.volumes.iter().find(|volume| volume.boot)
    }
}

/// A volume of a VM: what its node has to know of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmVolume {
    pub(crate) id: VolumeId,
    pub(crate) name: Name,
    /// See [`Volume::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) serial: Option<String>,
    /// The volume's epoch.
    pub(crate) epoch: u64,
    /// The VM's generation in which it was last attached or was to be detached.
    pub(crate) since: u64,
    pub(crate) class: StorageClass,
    pub(crate) size_bytes: u64,
    /// What it is made from, while its file is not there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<ImageUse>,
    /// The volume that it is a copy of, while its file is not there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<VolumeUse>,
    /// It has been created: a node that does not find it must not create it again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) exists: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restore: Option<Box<plasmavmc_core::TrashSource>>,
    /// It is to be detached.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) leaving: bool,
    /// The VM boots from it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) boot: bool,
    /// It is the VM's own disk and goes with it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) own: bool,
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) version: u32,
    pub(crate) id: VolumeId,
    pub(crate) project_id: ProjectId,
    pub(crate) project: Name,
    pub(crate) name: Name,
    pub(crate) volume: Volume,
    /// What it was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<ImageUse>,
    /// The volume that it was copied from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<VolumeUse>,
    pub(crate) created_at_ms: i64,
    /// What was asked of it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) operation: Option<OperationRef>,
}

/// A volume that another one is a copy of, as it was then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeUse {
    pub(crate) id: VolumeId,
    pub(crate) name: Name,
    pub(crate) class: StorageClass,
}

impl VolumeRecord {
    /// As its VM's record has it.
    pub(crate) fn of_vm(&self, since: u64, leaving: bool) -> VmVolume {
        VmVolume {
            id: self.id,
            name: self.name.clone(),
            serial: self.volume.serial.clone(),
            epoch: self.volume.epoch,
            since,
            class: self.volume.class,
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

impl Record for VolumeRecord {
    fn version(&self) -> u32 {
        if self.volume.class == StorageClass::Rbd {
            return VERSION_2;
        }
        self.version
    }
}

/// That a node has to do something about a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeWorkRecord {
    pub(crate) version: u32,
    pub(crate) project_id: ProjectId,
    pub(crate) epoch: u64,
    pub(crate) generation: u64,
}

impl Record for VolumeWorkRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the form that serde calls")]
const fn is_false(value: &bool) -> bool {
    !*value
}

/// What a VM asks of its node, beside room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wishes {
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) node_selector: Labels,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) network_mode: Option<NetworkMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) architecture: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) features: BTreeSet<String>,
    #[serde(default)]
    pub(crate) one_cell: bool,
}

impl Record for VmRecord {
    fn version(&self) -> u32 {
        self.required_version()
    }
}

/// The last report accepted about a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObservedRecord {
    pub(crate) version: u32,
    pub(crate) epoch: u64,
    pub(crate) generation: u64,
    pub(crate) phase: Phase,
    pub(crate) reason: String,
    /// The agent's incarnation.
    pub(crate) reporter: String,
    pub(crate) seq: u64,
    pub(crate) pid: u32,
    pub(crate) started_at_ms: i64,
    pub(crate) accelerator: String,
    /// It runs, and its CPUs stand still.
    #[serde(default)]
    pub(crate) paused: bool,
    /// Resets done.
    #[serde(default)]
    pub(crate) resets: u64,
    /// How long the guest has stood still here after it had come from another node.
    #[serde(default)]
    pub(crate) stood_ms: u64,
    /// What the counters of its last process have shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) meter: Option<Reading>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) running: Option<RunningRecord>,
    /// `None` from an older agent, or before the disks were inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) disks: Option<DisksSeen>,
    /// When it was accepted, by this server's clock: for people and for noticing what is stuck.
    pub(crate) accepted_at_ms: i64,
    /// The CPU model, machine type and QEMU of the running guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) platform: Option<plasmavmc_core::platform::Running>,
}

impl Record for ObservedRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// A VM's assignment to a node: enough for the node's session to find the rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AssignRecord {
    pub(crate) version: u32,
    pub(crate) project_id: ProjectId,
    pub(crate) epoch: u64,
    pub(crate) generation: u64,
    /// How often it was written unchanged, to have it sent once more.
    #[serde(default)]
    pub(crate) nudges: u64,
    /// When that was last.
    #[serde(default)]
    pub(crate) nudged_at_ms: i64,
}

impl Record for AssignRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// An incarnation that was taken away from a node: its agent is to remove it when it is back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EvictedRecord {
    pub(crate) version: u32,
    pub(crate) epoch: u64,
    pub(crate) hypervisor: Hypervisor,
    /// A migration has left the disks on another node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) migrated: bool,
    /// The VM was restarted without its directory, which goes into this trash item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) trash_item: Option<Uuid>,
}

impl Record for EvictedRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// The holder of an address, a name or (on older servers) an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClaimRecord {
    pub(crate) version: u32,
    pub(crate) project_id: ProjectId,
    pub(crate) vm: VmId,
    /// Of an idempotency key: the SHA-256 of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) request_sha256: Option<String>,
    /// Of an address: the security groups that its VM is in; none: the project's default group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) security_groups: BTreeSet<Name>,
    /// Of a virtual IP: the VMs that may use it, with their security groups. `vm` is the first of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) holders: BTreeMap<VmId, BTreeSet<Name>>,
    /// Of the IPv4 address of a dual-stack NIC: its IPv6 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6: Option<std::net::Ipv6Addr>,
}

impl Record for ClaimRecord {
    fn version(&self) -> u32 {
        if self.holders.is_empty() && self.ipv6.is_none() {
            self.version
        } else {
            NEWEST_VERSION
        }
    }
}

/// What a node is. Written from what its agent says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    pub(crate) version: u32,
    pub(crate) capacity: Resources,
    pub(crate) network_mode: NetworkMode,
    pub(crate) accelerator: String,
    pub(crate) accelerator_reason: String,
    pub(crate) labels: Labels,
    pub(crate) agent_version: String,
    pub(crate) boot_id: String,
    /// What its agent can do beyond the first protocol.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) features: BTreeSet<String>,
    /// Set by people.
    pub(crate) schedulable: bool,
    /// Its VMs are to go elsewhere. Set by people.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) draining: bool,
    /// Labels set by people, over those that the agent says.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) own_labels: Labels,
    #[serde(default)]
    pub(crate) architecture: String,
    /// None: an agent of before there were several; it runs QEMU.
    #[serde(default)]
    pub(crate) hypervisors: BTreeSet<Hypervisor>,
    #[serde(default)]
    pub(crate) cells: Vec<Cell>,
    /// SHA-256 of the images in the node's cache.
    #[serde(default)]
    pub(crate) images: BTreeSet<String>,
    /// Where it can keep volumes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) storage_classes: BTreeSet<StorageClass>,
    /// Its QEMU and CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<plasmavmc_core::platform::Host>,
    /// Its tunnels and bridged networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) network: Option<super::overlay::NodeNetwork>,
}

impl NodeRecord {
    /// All labels: those set by people win.
    pub(crate) fn all_labels(&self) -> Labels {
        let mut all: BTreeMap<String, String> = self.labels.clone().into();
        all.extend(BTreeMap::from(self.own_labels.clone()));
        // Both together may be more than one resource may have: then people's count.
        Labels::try_from(all).unwrap_or_else(|_| self.own_labels.clone())
    }
}

impl Record for NodeRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// The claims on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AllocRecord {
    pub(crate) version: u32,
    pub(crate) alloc: plasmavmc_core::Alloc,
}

impl Record for AllocRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// What a project may take, and what its VMs take. Written by everything that makes or frees a VM of the project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuotaRecord {
    pub(crate) version: u32,
    pub(crate) limits: Quota,
    pub(crate) used: Usage,
}

impl Record for QuotaRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// A group of VMs that are placed with regard to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupRecord {
    pub(crate) version: u32,
    pub(crate) name: Name,
    pub(crate) rule: GroupRule,
    pub(crate) strict: bool,
    /// Where each member is placed.
    pub(crate) members: BTreeMap<VmId, Name>,
    pub(crate) created_at_ms: i64,
}

impl GroupRecord {
    /// As the scheduler sees it.
    pub(crate) fn seen(&self) -> Group {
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

impl Record for GroupRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// The private network of a NIC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmNetwork {
    pub(crate) name: Name,
    /// Its number in the cluster.
    pub(crate) number: u16,
    pub(crate) subnet: Network,
    /// A copy of the network's.
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub(crate) options: NetworkOptions,
}

/// What a private network has besides its subnet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NetworkOptions {
    /// `None`: each node decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mtu: Option<u16>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) secondary_ranges: Vec<Network>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6: Option<plasmavmc_core::Subnet6>,
    /// Set if the network is a bridged one, not a private one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bridge: Option<super::bridge::VmBridge>,
}

impl NetworkOptions {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The networks of a project, by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworksRecord {
    /// Always [`VERSION`]; the networks' options decide what is written.
    #[serde(skip_deserializing, default = "base_version")]
    pub(crate) version: u32,
    pub(crate) networks: BTreeMap<Name, NetworkRecord>,
}

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkRecord {
    /// Its number in the cluster.
    pub(crate) number: u16,
    pub(crate) subnet: Network,
    pub(crate) created_at_ms: i64,
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub(crate) options: NetworkOptions,
}

impl NetworkRecord {
    /// The network as a VM's record has it.
    pub(crate) fn of_vm(&self, name: &Name) -> VmNetwork {
        VmNetwork {
            name: name.clone(),
            number: self.number,
            subnet: self.subnet,
            options: self.options.clone(),
        }
    }
}

impl Record for NetworksRecord {
    fn version(&self) -> u32 {
        if self.networks.values().all(|network| network.options.is_default()) {
            VERSION
        } else {
            NEWEST_VERSION
        }
    }
}

/// That a network's number is taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NumberRecord {
    pub(crate) version: u32,
    pub(crate) project_id: ProjectId,
}

impl Record for NumberRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

/// A security group. The default group has a record once its rules were changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecurityGroupRecord {
    /// Always [`VERSION`]; the rules decide what is written.
    #[serde(skip_deserializing, default = "base_version")]
    pub(crate) version: u32,
    pub(crate) name: Name,
    pub(crate) rules: BTreeSet<SecurityRule>,
    pub(crate) created_at_ms: i64,
}

impl Record for SecurityGroupRecord {
    fn version(&self) -> u32 {
        if self.rules.iter().all(SecurityRule::is_basic) {
            self.version
        } else {
            NEWEST_VERSION
        }
    }
}

/// An image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    pub(crate) version: u32,
    pub(crate) id: ImageId,
    pub(crate) name: Name,
    pub(crate) format: ImageFormat,
    pub(crate) sha256: String,
    pub(crate) size_bytes: u64,
    pub(crate) virtual_size_bytes: u64,
    pub(crate) created_at_ms: i64,
    /// Deletion has begun: no VM may be made from it any more.
    #[serde(default)]
    pub(crate) deleting: bool,
    /// The only project that may use it; `None` for a public image. It also decides the record's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) project: Option<ProjectId>,
    /// The name as written, if it has dots. `name` has hyphens for them, so that older servers can read the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dotted_name: Option<ImageName>,
    /// The upload, if it was unpacked or converted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<ImageSourceRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
    #[serde(default)]
    pub(crate) kind: ImageKind,
    #[serde(default, skip_serializing_if = "ImageDefaults::is_empty")]
    pub(crate) defaults: ImageDefaults,
}

/// The upload that an image was made from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageSourceRecord {
    /// Outermost first.
    pub(crate) formats: Vec<String>,
    pub(crate) sha256: String,
}

impl Record for ImageRecord {
    fn version(&self) -> u32 {
        // An older server would create VMs that lack these disks. It treats all other images as it always has.
        if self.defaults.data_disks.is_empty() {
            self.version
        } else {
            VERSION_2
        }
    }
}
