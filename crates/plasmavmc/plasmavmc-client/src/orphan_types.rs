//! REST types for orphans: VMs and volumes that exist on a node but in no project, usually after a restore of Chainfire.

use std::net::Ipv4Addr;

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The kind of an orphan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OrphanKind {
    /// A virtual machine.
    Vm,
    /// A volume.
    Volume,
}

/// A VM or volume that exists on a node but belongs to no project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Orphan {
    /// Id of the VM or volume; adoption keeps it.
    pub id: String,
    /// Whether the orphan is a VM or a volume.
    pub kind: OrphanKind,
    /// Former name of a VM. Nodes do not know the names of volumes.
    #[schema(value_type = Option<String>)]
    pub name: Option<Name>,
    /// Former project of a VM.
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// Whether the former project still exists. Another project of the same name does not count.
    pub project_exists: bool,
    /// The node that reported the orphan.
    #[schema(value_type = String)]
    pub node: Name,
    /// Address of a VM.
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// Virtual CPUs of a VM; 0 for a volume.
    pub vcpus: u32,
    /// Memory of a VM; 0 for a volume.
    pub memory_bytes: u64,
    /// Size of a VM's root disk, or of the volume.
    pub disk_bytes: u64,
    /// Id of the orphaned VM that a volume is attached to.
    pub attached_to: Option<String>,
    /// The VM was stopped because its address or network had been reassigned before its node reported it.
    pub conflict: bool,
    /// Creation time (RFC 3339).
    pub created_at: String,
}

/// All orphans of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OrphanList {
    /// VMs, then volumes, each in the order of creation.
    pub items: Vec<Orphan>,
    /// Nodes that have not reported since the restore. Until they do, or are cordoned, no VM or network can be created.
    #[schema(value_type = Vec<String>)]
    pub awaited_nodes: Vec<Name>,
}

/// Parameters for adopting an orphan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OrphanAdopt {
    /// The project to adopt the orphan into. Default for a VM: its former project, if that still exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The new name. Default for a VM: its former name. Default for a volume: `volume-` followed by the end
    /// of its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// The result of an adoption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Adoption {
    /// Id of the VM or volume.
    pub id: String,
    /// Whether the adopted resource is a VM or a volume.
    pub kind: OrphanKind,
    /// The project that now owns the resource.
    #[schema(value_type = String)]
    pub project: Name,
    /// Name of the resource in that project.
    #[schema(value_type = String)]
    pub name: Name,
    /// Descriptions of other changes that the adoption made.
    pub notes: Vec<String>,
}
