//! REST types of backups and their jobs.

use hearth_types::PageToken;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Parameters for backing up a VM or a database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupCreate {
    /// Name of the VM; empty for a database.
    pub vm: String,
    /// Name of the target. Default: the project's only target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// A note to store with the backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(max_length = 1024)]
    pub description: String,
    /// Read the whole disks instead of the changes since the last backup. Data is deduplicated either way.
    #[serde(default)]
    pub full: bool,
    /// Data volumes to leave out, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub exclude_volumes: Vec<String>,
    /// Name of a database of the project, to back up instead of a VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
}

/// Parameters for verifying a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupVerify {
    /// Also boot the backup in a temporary VM without network access, and fail unless the guest boots.
    #[serde(default)]
    pub boot: bool,
    /// Seconds to wait for the guest. Default: 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 3600)]
    pub boot_timeout_s: Option<u32>,
}

/// Parameters for restoring a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupRestore {
    /// Name of the restored VM. Default: its name in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Option<String>,
    /// If a VM of that name exists, replace its disks and settings.
    #[serde(default)]
    pub overwrite: bool,
    /// Whether to start the VM afterwards. Default: start it only if it overwrites a VM that was running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<bool>,
    /// A private network to use instead of the one in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Use the network that all projects share instead of the one in the backup.
    #[serde(default)]
    pub shared_network: bool,
    /// Security groups to use instead of those in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 8)]
    pub security_groups: Option<Vec<String>>,
    /// Storage class of all restored volumes. Default: their classes in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_class: Option<String>,
    /// Storage pool of all new local disks. Default: their pools in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Give the guest a new instance id and SMBIOS UUID, and a new VM also new addresses and disk serials, even if the
    /// original no longer exists. cloud-init then runs the user data again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_identity: bool,
    /// Ignore the node labels, features, CPU model and machine type that the VM required.
    #[serde(default)]
    pub any_node: bool,
    /// Restore what is intact of a damaged backup. Lost ranges become zeroes, and the operation's result lists them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_damaged: bool,
}

/// An accepted backup, verification or restore job. Poll its operation for progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupJob {
    /// Id of the backup.
    pub id: String,
    /// Id of the operation.
    pub operation: String,
    /// Name of the target.
    pub target: String,
    /// Name of the VM that is backed up, verified or restored.
    pub vm: String,
    /// Parts of the VM that a restore cannot reproduce exactly.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// A complete backup of a VM or a database. It depends on no other backup and on no image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Backup {
    /// Id of the backup.
    pub id: String,
    /// Name of the target.
    pub target: String,
    /// Name of the VM's project at the time of the backup.
    pub project: String,
    /// Whether the project was deleted or is in another cluster. Only cluster administrators see such a
    /// backup.
    pub foreign: bool,
    /// Name of the VM at the time of the backup.
    pub vm: String,
    /// Id of the VM.
    pub vm_id: String,
    /// The schedule that took the backup and whose retention applies to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The note given at creation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// `stopped` (the VM was off), `filesystem` (the guest agent froze its file systems) or `crash` (as after a power cut).
    /// For a database, `transaction`: its transactional keys are as of one timestamp.
    pub consistency: String,
    /// Whether only the changes since an earlier backup were read.
    pub incremental: bool,
    /// Virtual CPUs of the VM.
    pub vcpus: u32,
    /// Memory of the VM.
    pub memory_bytes: u64,
    /// The disks and firmware state in the backup.
    pub disks: Vec<BackupDisk>,
    /// Data read from the VM's node.
    pub read_bytes: u64,
    /// Compressed size, including data shared with other backups.
    pub stored_bytes: u64,
    /// Bytes that the backup added to the target, after deduplication and compression.
    pub added_bytes: u64,
    /// The last verification by this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub verification: Option<BackupVerification>,
    /// The last check of the backup's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub integrity: Option<crate::integrity::Integrity>,
    /// The point in time that the backup represents (RFC 3339).
    pub created_at: String,
    /// Name of the database, for a database backup. `vm` and `vm_id` are then empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// Parts of the VM that the backup does not include.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
}

/// A disk or state file in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupDisk {
    /// `root`, `volume`, `state` or `database`.
    pub kind: String,
    /// Name of the volume or state file; `root` for the root disk.
    pub name: String,
    /// Size as seen by the guest.
    pub size_bytes: u64,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupVerification {
    /// Whether all data was read and matched its checksums.
    pub intact: bool,
    /// Whether the guest booted; absent without a boot test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub booted: Option<bool>,
    /// A description of the findings.
    pub detail: String,
    /// Completion time (RFC 3339).
    pub verified_at: String,
}

/// A page of backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupList {
    /// The backups, oldest first.
    pub items: Vec<Backup>,
    /// Targets and backups that could not be read, and are missing from `items`.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub next_page_token: Option<PageToken>,
}

/// Selects the backups to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct BackupFilter {
    /// Only backups on this target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Only backups of VMs with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Backups of all projects. Only for cluster administrators.
    #[serde(default)]
    #[param(required = false)]
    pub all_projects: bool,
}

/// Query parameters that locate a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct BackupLocator {
    /// Name of the target. Default: all targets are searched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Selects one VM within a cluster backup, as `PROJECT/NAME`. Only for cluster administrators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_vm: Option<String>,
}

/// Selects the bytes to download from a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct BackupDownload {
    /// Name of the target. Default: all targets are searched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Selects one VM within a cluster backup, as `PROJECT/NAME`. Only for cluster administrators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_vm: Option<String>,
    /// Name of a data volume. Default: the root disk, or the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Offset of the first byte. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The maximum number of bytes. Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub length: Option<u64>,
}

impl BackupDownload {
    /// The server reads a range of up to this length before it responds, so damage in it is an error response.
    pub const CHECKED_RANGE_BYTES: u64 = 4 << 20;
}
