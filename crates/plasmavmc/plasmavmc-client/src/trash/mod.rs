//! The trash: deleted VMs and volumes, and disks that were replaced or superseded.

mod entry;
mod rest;

use hearth_types::{Name, PageToken};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

pub use entry::EntryName;

use crate::types::OrphanKind;

/// The agent has a trash, and never recreates a missing disk.
pub const FEATURE: &str = "trash";
/// Stands for the root disk among a VM's files in the agent protocol.
pub const ROOT_FILE: &str = "root";

/// Why something is in the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrashReason {
    /// A user deleted it.
    Deleted,
    /// A restore or upload overwrote it.
    Replaced,
    /// The VM was restarted on another node without it. It is kept until a user purges it.
    Superseded,
}

impl TrashReason {
    /// Its name in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Replaced => "replaced",
            Self::Superseded => "superseded",
        }
    }
}

/// A VM or volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashItem {
    /// Id of the item.
    pub id: String,
    /// Whether it is a VM or a volume.
    pub kind: OrphanKind,
    /// The name that it had.
    #[schema(value_type = String)]
    pub name: Name,
    /// The id that it had.
    pub resource_id: String,
    /// Why it is in the trash.
    pub reason: TrashReason,
    /// The node that stores it. Absent if all of it is on shared storage.
    #[schema(value_type = Option<String>)]
    pub node: Option<Name>,
    /// Names of the volumes whose data it holds.
    pub volumes: Vec<String>,
    /// Names of the VM's snapshots.
    pub snapshots: Vec<String>,
    /// Total virtual size of its disks.
    pub size_bytes: u64,
    /// Space that its files take, as last reported. RBD images are not counted.
    pub used_bytes: u64,
    /// When it was put into the trash (RFC 3339).
    pub created_at: String,
    /// When it will be purged, unless space runs short earlier (RFC 3339). Absent if it never expires.
    pub expires_at: Option<String>,
}

/// A page of a project's trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashList {
    /// Oldest first.
    pub items: Vec<TrashItem>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub next_page_token: Option<PageToken>,
}

/// Parameters for restoring a trash item.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TrashRestore {
    /// The name. Default: the one that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Put the disks back into the stopped VM or the volume that they came from. Its present disks go to the trash.
    #[serde(default)]
    pub overwrite: bool,
}

/// Query parameters for deleting a VM or volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
#[non_exhaustive]
pub struct DeleteQuery {
    /// Destroy the data at once instead of moving it to the trash.
    pub purge: bool,
}
