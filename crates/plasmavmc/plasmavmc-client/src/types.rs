//! JSON request and response types of the `/v1` REST API.
//!
//! Sizes are in bytes, and times are RFC 3339 strings in UTC. Fields are never removed, and readers must
//! treat newly added fields as optional. In field names, `claimed` means allocated, `weight` is a placement
//! score, and `room` is the part of that score that comes from utilization.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hearth_types::{ErrorKind, ImageId, Labels, Name, PageToken, ProjectId, VmId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

pub use crate::network_types::{Network, NetworkCreate, NetworkList};
pub use crate::orphan_types::{Adoption, Orphan, OrphanAdopt, OrphanKind, OrphanList};
pub use crate::security_types::{
    SecurityGroup, SecurityGroupCreate, SecurityGroupList, SecurityRule, SecurityRulesChange,
    VmSecurityGroups,
};
pub use crate::usage_types::{MonthUsage, VmUsage, VmUsageList};
pub use crate::volume_types::{Volume, VolumeAttach, VolumeCreate, VolumeList, VolumeResize, VolumeState};

/// Parameters for creating a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmCreate {
    /// Name, unique in the project: a DNS label of 1 to 63 characters.
    #[schema(example = "web")]
    pub name: String,
    /// Name of the image to boot. Omit it with `boot_volume`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(example = "tiny")]
    pub image: String,
    /// Name of an existing volume to boot from instead of an image. The volume outlives the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_volume: Option<String>,
    /// `shared` or `rbd` makes the root disk a volume that is named after the VM and deleted with it. Default: a disk on
    /// the VM's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_class: Option<String>,
    /// Virtual CPUs, 1 to 64.
    #[serde(default = "default_vcpus")]
    pub vcpus: u32,
    /// Memory in bytes: a multiple of 1 MiB, at least 64 MiB.
    #[serde(default = "default_memory")]
    pub memory_bytes: u64,
    /// Size of the root disk in bytes. 0 selects the image's size, which is also the minimum.
    #[serde(default)]
    pub disk_bytes: u64,
    /// SSH public keys in `authorized_keys` format.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    /// User data for cloud-init, Ignition or Talos; by default at most 64 KiB.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user_data: String,
    /// Labels of the VM.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: Labels,
    /// Labels that the node must have.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub node_selector: Labels,
    /// Network mode that the node must have: `routed` or `user`. Default: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_mode: Option<String>,
    /// Hypervisor, such as `kvm` (QEMU), `microvm` or `firecracker`. Default: `kvm`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hypervisor: String,
    /// Architecture that the node must have, such as `x86_64`. Default: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// Features that the node must have, such as `kvm` (hardware virtualization).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub features: Vec<String>,
    /// Require CPUs and memory from a single NUMA cell.
    #[serde(default, skip_serializing_if = "is_false")]
    pub one_numa_cell: bool,
    /// Placement groups to join, at most 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Private network to attach to. Default: the network shared by all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Security groups, at most 8. Default: the project's `default` group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// High availability: restart the VM on another node if its node is lost. A shared root volume keeps its data; a
    /// local root disk is recreated from the image.
    #[serde(default, skip_serializing_if = "is_false")]
    pub ha: bool,
    /// Restart policy. Default: `on-failure`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartPolicy>,
    /// Start the VM immediately.
    #[serde(default = "default_true")]
    pub start: bool,
}

const fn default_vcpus() -> u32 {
    1
}

const fn default_memory() -> u64 {
    256 << 20
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_false(value: &bool) -> bool {
    !*value
}

const fn default_true() -> bool {
    true
}

impl VmCreate {
    /// Creates a request with the defaults: one vCPU, 256 MiB of memory, the image's disk size, and an
    /// immediate start.
    #[must_use]
    pub fn new(name: impl Into<String>, image: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            image: image.into(),
            boot_volume: None,
            volume_class: None,
            vcpus: default_vcpus(),
            memory_bytes: default_memory(),
            disk_bytes: 0,
            ssh_keys: Vec::new(),
            user_data: String::new(),
            labels: Labels::default(),
            node_selector: Labels::default(),
            network_mode: None,
            hypervisor: String::new(),
            architecture: None,
            features: Vec::new(),
            one_numa_cell: false,
            groups: Vec::new(),
            network: None,
            security_groups: Vec::new(),
            ha: false,
            restart: None,
            start: true,
        }
    }
}

/// The state of a VM as last reported to the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmState {
    /// Placed on a node that has not reported on it yet.
    Scheduled,
    /// The node is downloading the image and creating the disk and network.
    Preparing,
    /// The guest is starting.
    Starting,
    /// The guest is running.
    Running,
    /// The guest is shutting down.
    Stopping,
    /// The guest is off; its disk is kept.
    Stopped,
    /// The last attempt failed; see `state_reason`. The node keeps retrying.
    Failed,
    /// The VM is being deleted.
    Deleting,
    /// The node is unreachable; the guest may still be running.
    Unknown,
}

impl VmState {
    /// Returns the name used in JSON and in CLI tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Preparing => "preparing",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Deleting => "deleting",
            Self::Unknown => "unknown",
        }
    }
}

impl std::fmt::Display for VmState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// The desired power state of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Power {
    /// Running.
    On,
    /// Stopped.
    Off,
}

/// When a guest that exits on its own is restarted on its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// Restart after the guest's process or its node fails.
    #[default]
    OnFailure,
    /// Restart after failures, and also after the guest shuts itself down.
    Always,
    /// Never restart; the VM stays off until it is started explicitly.
    Never,
}

impl RestartPolicy {
    pub const ALL: [Self; 3] = [Self::OnFailure, Self::Always, Self::Never];

    /// Returns the name used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::OnFailure => "on-failure",
            Self::Always => "always",
            Self::Never => "never",
        }
    }
}

/// A virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Vm {
    /// Identifier, never reused.
    #[schema(value_type = String, format = Uuid)]
    pub id: VmId,
    /// Name, unique in the project.
    #[schema(value_type = String)]
    pub name: Name,
    /// Name of the project.
    #[schema(value_type = String)]
    pub project: Name,
    /// Identifier of the project.
    #[schema(value_type = String, format = Uuid)]
    pub project_id: ProjectId,
    /// Name of the image that the VM was created from.
    pub image: String,
    /// Identifier of that image.
    #[schema(value_type = String, format = Uuid)]
    pub image_id: ImageId,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// Size of the root disk in bytes.
    pub disk_bytes: u64,
    /// Labels.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: Labels,
    /// Placement groups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Private network. Absent for the network shared by all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Security groups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// Whether the VM is restarted on another node if its node is lost.
    #[serde(default, skip_serializing_if = "is_false")]
    pub ha: bool,
    /// Restart policy.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// Hypervisor.
    #[serde(default)]
    pub hypervisor: String,
    /// Image that the VM boots from while in rescue mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescue_image: Option<String>,
    /// Name of the boot volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_volume: Option<String>,
    /// Names of the attached volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Desired power state.
    pub desired_power: Power,
    /// Current state.
    pub state: VmState,
    /// Whether a pause is requested.
    #[serde(default)]
    pub desired_paused: bool,
    /// Whether the guest is paused.
    #[serde(default)]
    pub paused: bool,
    /// Explanation of the state, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_reason: Option<String>,
    /// The node that the VM is placed on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Target node of the live migration in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<String>,
    /// IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// DNS name, which resolves while the VM is running.
    pub dns_name: String,
    /// `kvm` or `tcg`, once the guest has been started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accelerator: Option<String>,
    /// Id of the most recent operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    /// Incremented every time the VM is placed on a node.
    pub epoch: u64,
    /// Version of the desired state, incremented by every change.
    pub generation: u64,
    /// The generation that `state` reflects. Below `generation` until the node has applied the latest change.
    pub observed_generation: u64,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Time of the last start (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
}

impl Vm {
    /// Returns whether the node has applied the latest generation and the VM is in its desired power and
    /// pause state. This does not cover deletion, which is complete when the VM is no longer found.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let desired_state = match self.desired_power {
            Power::On => VmState::Running,
            Power::Off => VmState::Stopped,
        };
        // Only a running VM can be paused.
        let should_be_paused = self.desired_paused && desired_state == VmState::Running;
        let pause_matches = self.paused == should_be_paused;
        self.observed_generation >= self.generation && self.state == desired_state && pause_matches
    }
}

/// A page of VMs, in order of creation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmList {
    /// The VMs.
    pub items: Vec<Vm>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub next_page_token: Option<PageToken>,
}

/// Selects a page of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PageQuery {
    /// Maximum number of items, 1 to 1000. Default: 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub page_size: Option<u32>,
    /// The `next_page_token` of the previous page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(value_type = Option<String>)]
    pub page_token: Option<PageToken>,
}

/// Parameters for stopping a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmStop {
    /// Power off immediately instead of shutting down the guest.
    #[serde(default)]
    pub force: bool,
    /// Seconds to wait for the shutdown before powering off, 1 to 3600. Default: the VM's `shutdown_timeout_s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u32>,
}

/// Parameters for a live migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmMigrate {
    /// Target node. Default: chosen by the scheduler.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

/// Parameters for rescue mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRescue {
    /// Name of the image to boot.
    pub image: String,
}

/// The state of the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// The node has not reported on the operation yet.
    Pending,
    /// The node is executing the operation.
    Running,
    /// The operation has completed.
    Done,
    /// The operation has failed; see `error`.
    Failed,
}

impl OperationState {
    /// Returns the name used in JSON and in CLI tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
        }
    }
}

/// An asynchronous change to a VM or volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Operation {
    /// Identifier; identifiers sort by creation time.
    pub id: String,
    /// `create`, `start`, `stop`, `delete`, `pause`, `resume`, `reset` or `migrate` for a VM; `create_volume`,
    /// `attach_volume`, `detach_volume`, `resize_volume` or `delete_volume` for a volume; or a job such as `backup`,
    /// `create_image`, `upload_volume` or `drain`. More kinds may be added.
    pub kind: String,
    /// Name of the project; `cluster` for an operation of the cluster.
    #[schema(value_type = String)]
    pub project: Name,
    /// Name of the operation's subject: a VM, volume, image, node or backup target.
    #[schema(value_type = String)]
    pub vm: Name,
    /// Identifier of the VM.
    #[schema(value_type = String, format = Uuid)]
    pub vm_id: VmId,
    /// Name of the volume, for volume operations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub volume: Option<Name>,
    /// The principal that requested the operation.
    pub who: String,
    /// The state of the operation.
    pub state: OperationState,
    /// The steps observed so far.
    pub steps: Vec<OperationStep>,
    /// Why the operation failed, or what currently blocks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Progress or result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Completion time (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
}

/// A step of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationStep {
    /// Name of the step.
    pub name: String,
    /// When the step was observed (RFC 3339).
    pub at: String,
}

/// A page of operations, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationList {
    /// The operations.
    pub items: Vec<Operation>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub next_page_token: Option<PageToken>,
}

/// Disk image format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImageFormat {
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
    /// A raw disk.
    Raw,
}

impl ImageFormat {
    /// Returns the name used in JSON, query strings and the agent protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Raw => "raw",
        }
    }
}

/// A public image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Image {
    /// Identifier.
    #[schema(value_type = String, format = Uuid)]
    pub id: ImageId,
    /// Name, unique in the cluster.
    #[schema(value_type = String)]
    pub name: Name,
    /// Format of the stored file.
    pub format: ImageFormat,
    /// SHA-256 of the stored file, 64 hexadecimal digits.
    pub sha256: String,
    /// Size of the stored file in bytes.
    pub size_bytes: u64,
    /// Size of the disk that a guest sees.
    pub virtual_size_bytes: u64,
    /// Import time (RFC 3339).
    pub created_at: String,
}

/// A list of public images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageList {
    /// The images, ordered by name.
    pub items: Vec<Image>,
}

/// The parameters of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ImageQuery {
    /// Format of the uploaded file.
    #[param(inline)]
    pub format: ImageFormat,
    /// SHA-256 of the bytes, 64 hexadecimal digits; an upload that does not match is refused.
    pub sha256: String,
}

/// Whether the node is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node's agent holds its lease.
    Ready,
    /// The lease has expired: the agent or the host is down or unreachable.
    Down,
}

/// A host that runs VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    /// Name.
    pub name: String,
    /// Whether the node is available.
    pub state: NodeState,
    /// Whether new VMs may be placed on the node.
    pub schedulable: bool,
    /// Whether the node's VMs are being migrated to other nodes.
    #[serde(default)]
    pub draining: bool,
    /// Virtual CPUs available to guests.
    pub vcpus: u32,
    /// Memory available to guests, in bytes.
    pub memory_bytes: u64,
    /// Disk space available to guests, in bytes.
    pub disk_bytes: u64,
    /// Virtual CPUs allocated to VMs.
    pub vcpus_claimed: u32,
    /// Memory allocated to VMs, in bytes.
    pub memory_bytes_claimed: u64,
    /// Disk space allocated to VMs, in bytes.
    pub disk_bytes_claimed: u64,
    /// Number of VMs placed on the node.
    pub vms: u32,
    /// `routed` or `user`.
    pub network_mode: String,
    /// `kvm` or `tcg`.
    pub accelerator: String,
    /// Why this accelerator was chosen.
    pub accelerator_reason: String,
    /// Version of the node's agent.
    pub agent_version: String,
    /// Labels from the agent's configuration, overridden by those set through the API.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: Labels,
    /// CPU architecture; empty if unknown.
    #[serde(default)]
    pub architecture: String,
    /// Available hypervisors.
    #[serde(default)]
    pub hypervisors: Vec<String>,
    /// Number of NUMA cells.
    #[serde(default)]
    pub numa_cells: u32,
}

/// Changes to a node. Omitted fields stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeUpdate {
    /// Whether new VMs may be placed on the node; `false` cordons it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedulable: Option<bool>,
    /// `true` cordons the node and live-migrates its running VMs away, until this is set to `false` or the node is
    /// uncordoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining: Option<bool>,
    /// Labels to set; `null` removes one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A VM on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeVm {
    /// Name of the project.
    #[schema(value_type = String)]
    pub project: Name,
    /// Name.
    #[schema(value_type = String)]
    pub name: Name,
    /// Identifier.
    #[schema(value_type = String, format = Uuid)]
    pub id: VmId,
    /// Current state.
    pub state: VmState,
    /// Target node of the live migration in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<String>,
    /// Why the VM cannot be live-migrated now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stays: Option<String>,
}

/// The VMs of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeVmList {
    /// The VMs, ordered by identifier.
    pub items: Vec<NodeVm>,
}

/// A list of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeList {
    /// The nodes, ordered by name.
    pub items: Vec<Node>,
}

/// The resource limits of a project. An omitted limit means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaLimits {
    /// Number of VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<u32>,
    /// Virtual CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Memory in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Total size of root disks in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Number of volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u32>,
    /// Total size of volumes in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

/// A project's limits and current usage. A VM counts until it is deleted, running or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    /// Name of the project.
    #[schema(value_type = String)]
    pub project: Name,
    /// The limits.
    pub limits: QuotaLimits,
    /// Number of VMs.
    pub vms_used: u32,
    /// Virtual CPUs in use.
    pub vcpus_used: u32,
    /// Memory in use, in bytes.
    pub memory_bytes_used: u64,
    /// Total size of root disks in bytes.
    pub disk_bytes_used: u64,
    /// Number of volumes.
    #[serde(default)]
    pub volumes_used: u32,
    /// Total size of volumes in bytes.
    #[serde(default)]
    pub volume_bytes_used: u64,
}

/// The policy of a placement group: `apart` (anti-affinity) or `together` (affinity).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum GroupRule {
    /// Anti-affinity: on different nodes.
    Apart,
    /// Affinity: on the same node.
    Together,
}

impl GroupRule {
    /// Returns the name used in JSON and in CLI tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Apart => "apart",
            Self::Together => "together",
        }
    }
}

/// Parameters for creating a placement group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupCreate {
    /// Name, unique in its project.
    pub name: String,
    /// Affinity or anti-affinity.
    pub rule: GroupRule,
    /// Reject a VM that cannot satisfy the rule. Otherwise the rule is only a preference.
    #[serde(default)]
    pub strict: bool,
}

/// A placement group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Group {
    /// Name, unique in the project.
    #[schema(value_type = String)]
    pub name: Name,
    /// Affinity or anti-affinity.
    pub rule: GroupRule,
    /// Whether the rule is a requirement rather than a preference.
    pub strict: bool,
    /// Number of VMs in the group.
    pub vms: u32,
    /// The members; omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<GroupMember>,
    /// Creation time (RFC 3339).
    pub created_at: String,
}

/// A member of a placement group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupMember {
    /// Identifier.
    #[schema(value_type = String, format = Uuid)]
    pub id: VmId,
    /// Name.
    #[schema(value_type = String)]
    pub name: Name,
    /// The node that the VM is placed on.
    pub node: String,
}

/// A list of placement groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupList {
    /// The groups, ordered by name.
    pub items: Vec<Group>,
}

/// The scheduler's evaluation of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// Whether the VM could be placed now.
    pub placeable: bool,
    /// Whether the VM would be restarted on another node if its node were lost, and what prevents that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_elsewhere: Option<String>,
    /// Why the project's quota rejects the VM, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<String>,
    /// All nodes: eligible ones, best first, then the others by name.
    pub nodes: Vec<NodeExplanation>,
}

/// The scheduler's evaluation of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeExplanation {
    /// Name of the node.
    pub node: String,
    /// Whether the VM can be placed on the node.
    pub fits: bool,
    /// Whether the VM is currently placed on the node.
    #[serde(default)]
    pub current: bool,
    /// Why the VM cannot be placed on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
    /// The node's score, if the VM can be placed on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<PlacementScore>,
}

/// A node's placement score, in millionths. The lowest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = WeightShown)]
pub struct PlacementScore {
    /// Sum of the other fields.
    pub total: u64,
    /// Utilization of the node's scarcest resource after the placement (the free share, if the policy packs
    /// VMs).
    pub room: u64,
    /// Penalty for violating preferred placement groups.
    pub groups: u64,
    /// Penalty for not having the image cached.
    pub image: u64,
}

/// The body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// The error.
    pub error: ErrorDetail,
}

/// What happened, why, and what to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorDetail {
    /// One of the closed set of kinds, such as `not_found`.
    #[schema(value_type = String)]
    pub kind: ErrorKind,
    /// What happened and why.
    pub message: String,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The request id, as in the server's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

#[deprecated(note = "use `PlacementScore`")]
pub type WeightShown = PlacementScore;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimal_create_request_uses_defaults() {
        let create: VmCreate = serde_json::from_str(r#"{"name":"web","image":"tiny"}"#).unwrap();
        assert_eq!(create, VmCreate::new("web", "tiny"));
        assert!(serde_json::from_str::<VmCreate>(r#"{"name":"web","image":"tiny","cpus":2}"#).is_err());
    }

    #[test]
    fn states_display_as_in_json() {
        for state in [VmState::Scheduled, VmState::Running, VmState::Unknown] {
            assert_eq!(serde_json::to_string(&state).unwrap(), format!("\"{state}\""));
        }
        assert_eq!(format!("{:<9}|", VmState::Failed), "failed   |");
    }
}
