//! What a cluster backup holds in its repository. The server writes it; `hearth cluster restore` reads it without a server.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use hearth_service::format::{Format, VersionError};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ClusterBackup;

/// The version of [`Metadata`], the file names and [`Handover`].
pub const VERSION: u32 = 1;
/// Refuses newer versions.
pub const FORMAT: Format = Format::new("the cluster backup", VERSION);

/// Each cluster has one namespace in a repository, whose name begins with this.
pub const NAMESPACE_PREFIX: &str = "cluster-";
/// A Chainfire backup.
pub const CHAINFIRE_FILE: &str = "chainfire";
/// Followed by a file's path in the data directory.
pub const NODE_FILE_PREFIX: &str = "node/";
/// The paths under which the certificate and key of the public name are backed up and restored.
pub const PUBLIC_CERTIFICATE_FILES: [&str; 2] = ["pki/public-name.crt", "pki/public-name.key"];

/// The name of the FlareDB backup of a keyspace.
#[must_use]
pub fn database_file(keyspace: u32) -> String {
    format!("database/{keyspace}")
}

/// The description in a backup's manifest.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metadata {
    /// [`VERSION`].
    pub version: u32,
    /// The target that it was written to.
    pub target: String,
    /// When it was started, in milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// Free text.
    pub description: String,
    /// Whether the schedule took it.
    pub scheduled: bool,
    /// Whether VM disks and volumes were asked for.
    pub disks: bool,
    /// The text of each control-plane node's spec, by node name.
    pub specs: BTreeMap<String, String>,
    /// The nodes that run VMs.
    pub compute_nodes: Vec<String>,
    /// The databases that it holds, by keyspace.
    pub databases: BTreeMap<u32, String>,
    /// Whether the cluster has volumes in Ceph.
    pub has_rbd_volumes: bool,
    /// What could not be backed up, and why.
    pub omitted: Vec<String>,
    /// When it was last read back, and whether it was intact then.
    pub verification: Option<(i64, bool)>,
}

/// Why a manifest cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// A newer build wrote it.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// It is something else.
    #[error("`{0}` is not a cluster backup")]
    Invalid(String),
}

fn rfc3339(unix_ms: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.try_into().unwrap_or(0));
    humantime::format_rfc3339_seconds(time).to_string()
}

impl Metadata {
    /// Reads the metadata of the backup `id`.
    pub fn parse(id: &str, fields: &Value) -> Result<Self, MetadataError> {
        FORMAT.check(id, fields["version"].as_u64().unwrap_or(1))?;
        Self::deserialize(fields).map_err(|_| MetadataError::Invalid(id.to_owned()))
    }

    /// Whether its last verification found damage.
    #[must_use]
    pub const fn is_corrupt(&self) -> bool {
        matches!(self.verification, Some((_, false)))
    }

    /// The backup as the API shows it.
    #[must_use]
    pub fn summary(&self, id: &str, stored_bytes: u64) -> ClusterBackup {
        let state = match self.verification {
            None => "unverified",
            Some((_, false)) => "corrupt",
            Some(_) if self.omitted.is_empty() => "ok",
            Some(_) => "partial",
        };
        ClusterBackup {
            id: id.to_owned(),
            target: self.target.clone(),
            created_at: rfc3339(self.created_at_ms),
            description: self.description.clone(),
            scheduled: self.scheduled,
            disks: self.disks,
            nodes: self.specs.keys().cloned().collect(),
            databases: self.databases.values().cloned().collect(),
            vms: Vec::new(),
            stored_bytes,
            omitted: self.omitted.clone(),
            state: state.to_owned(),
            verified_at: self.verification.map(|(at_ms, _)| rfc3339(at_ms)),
        }
    }
}

/// The name of the [`Handover`] in PlasmaVMC's data directory, and the context that its target is sealed for.
pub const HANDOVER_FILE: &str = "cluster-restore.json";

/// What `hearth cluster restore` leaves for PlasmaVMC, which restores the images and disks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Handover {
    /// [`VERSION`].
    pub version: u32,
    /// Tells this restore from earlier ones.
    pub id: String,
    /// The backup's id.
    pub backup: String,
    /// When the backup was started, in milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// The size of each of its files.
    pub files: BTreeMap<String, u64>,
    /// Where the repository is now, and its secrets: a sealed [`crate::backups::BackupTargetCreate`].
    pub target: String,
    /// The node that takes over the VMs and volumes of all others, which are deleted.
    pub move_to: Option<String>,
    /// Shared and RBD volumes have survived, and must not be overwritten.
    pub keep_shared_volumes: bool,
    /// In a drill: the first node. Shared and RBD volumes become local ones, on this node if no VM has them.
    pub drill_node: Option<String>,
    /// What the command itself could not restore.
    pub not_restored: Vec<String>,
}
