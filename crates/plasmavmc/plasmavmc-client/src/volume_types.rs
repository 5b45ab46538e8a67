//! REST types for volumes.

use hearth_types::{Name, PageToken, ProjectId, VolumeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Parameters for creating a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeCreate {
    /// Name, unique in its project: a DNS label of 1 to 63 characters.
    #[schema(example = "data")]
    pub name: String,
    /// Size in bytes: whole MiB from 1 MiB to 16 TiB. 0 selects the size of the image or source.
    #[serde(default)]
    pub size_bytes: u64,
    /// Storage class: `local` (on one node), `shared` (available on every node) or `rbd` (Ceph). Default: `local`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub class: String,
    /// Node of a local volume. Default: the node with the most free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Image to copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Volume or snapshot to copy, attached or not. Without `source` and `image` the volume is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Create a read-only snapshot of `source`, which cannot be attached.
    #[serde(default, skip_serializing_if = "is_false")]
    pub snapshot: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_false(value: &bool) -> bool {
    !*value
}

/// Parameters for attaching a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeAttach {
    /// Name of the VM.
    pub vm: String,
}

/// Parameters for resizing a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeResize {
    /// New size in bytes, at least the current size.
    pub size_bytes: u64,
}

/// The state of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// The volume is being created.
    Creating,
    /// The volume is not attached.
    Available,
    /// The volume is being attached to a VM.
    Attaching,
    /// The volume is attached to a VM.
    Attached,
    /// The volume is being detached.
    Detaching,
    /// The volume is being resized while detached.
    Resizing,
    /// The volume is being deleted.
    Deleting,
}

impl VolumeState {
    /// Returns the name used in JSON and in CLI tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Available => "available",
            Self::Attaching => "attaching",
            Self::Attached => "attached",
            Self::Detaching => "detaching",
            Self::Resizing => "resizing",
            Self::Deleting => "deleting",
        }
    }
}

/// A persistent disk that outlives the VMs it is attached to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// Identifier, never reused.
    #[schema(value_type = String, format = Uuid)]
    pub id: VolumeId,
    /// Name, unique in the project.
    #[schema(value_type = String)]
    pub name: Name,
    /// Name of the project.
    #[schema(value_type = String)]
    pub project: Name,
    /// Identifier of the project.
    #[schema(value_type = String, format = Uuid)]
    pub project_id: ProjectId,
    /// Storage class: `local`, `shared` or `rbd`.
    pub class: String,
    /// Requested size in bytes.
    pub size_bytes: u64,
    /// Size last reported by the volume's node, in bytes.
    pub seen_bytes: u64,
    /// Current state.
    pub state: VolumeState,
    /// Explanation of the state, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_reason: Option<String>,
    /// The node that a local volume is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Name of the VM that the volume is attached to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Name of the image that the volume was created from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Name that the source volume had when this copy was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Whether the volume is a snapshot.
    #[serde(default, skip_serializing_if = "is_false")]
    pub snapshot: bool,
    /// The serial number by which a guest finds the disk (`/dev/disk/by-id/virtio-SERIAL`).
    pub serial: String,
    /// Fencing epoch, incremented whenever another holder is allowed to open the volume.
    pub epoch: u64,
    /// Id of the most recent operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
}

/// A page of volumes, in order of creation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeList {
    /// The volumes.
    pub items: Vec<Volume>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub next_page_token: Option<PageToken>,
}
