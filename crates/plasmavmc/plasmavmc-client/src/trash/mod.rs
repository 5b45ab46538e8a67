//! The trash: deleted VMs and volumes, and disks that were replaced or superseded.

mod entry;
mod rest;

use hearth_types::{Name, PageToken};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

pub use entry::EntryName;

use crate::types::OrphanKind;

/// Agent feature flag for the trash. An agent with this feature also never recreates a missing disk.
pub const FEATURE: &str = "trash";
/// Name that identifies the root disk among a VM's files in the agent protocol.
pub const ROOT_FILE: &str = "root";

/// Why an item is in the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrashReason {
    /// A user deleted the VM or volume.
    Deleted,
    /// A restore or upload overwrote the disks.
    Replaced,
    /// The VM was restarted on another node without these disks. They are kept until a user purges them.
    Superseded,
}

impl TrashReason {
    /// Returns the name used in JSON.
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
    /// Whether the item is a VM or a volume.
    pub kind: OrphanKind,
    /// Original name of the VM or volume.
    #[schema(value_type = String)]
    pub name: Name,
    /// Original id of the VM or volume.
    pub resource_id: String,
    /// Why the item is in the trash.
    pub reason: TrashReason,
    /// The node that stores the item. Absent if the item is entirely on shared storage.
    #[schema(value_type = Option<String>)]
    pub node: Option<Name>,
    /// Names of the volumes whose data the item holds.
    pub volumes: Vec<String>,
    /// Names of the VM's snapshots.
    pub snapshots: Vec<String>,
    /// Total virtual size of the disks.
    pub size_bytes: u64,
    /// Space used by the item's files, as last reported. RBD images are not counted.
    pub used_bytes: u64,
    /// Time at which the item was moved to the trash (RFC 3339).
    pub created_at: String,
    /// Time at which the item will be purged (RFC 3339); it may be purged earlier if space runs low. Absent
    /// if the item never expires.
    pub expires_at: Option<String>,
}

/// A page of a project's trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrashList {
    /// The items, oldest first.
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
    /// Name of the restored VM or volume. Default: its original name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Restore the disks into the stopped VM or the volume that they came from. The current disks are moved
    /// to the trash.
    #[serde(default)]
    pub overwrite: bool,
}

/// Query parameters for deleting a VM or volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
#[non_exhaustive]
pub struct DeleteQuery {
    /// Destroy the data immediately instead of moving it to the trash.
    pub purge: bool,
}
