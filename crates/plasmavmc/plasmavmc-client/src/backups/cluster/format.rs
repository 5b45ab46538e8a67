//! The format of a cluster backup in its repository. The server writes it, and `hearth cluster restore` reads
//! it without a server.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use hearth_service::format::{Format, VersionError};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ClusterBackup;
use crate::integrity::Integrity;

/// Format version of [`Metadata`], the file names and [`Handover`].
pub const VERSION: u32 = 1;
/// Version check that rejects backups written in a newer format.
pub const FORMAT: Format = Format::new("the cluster backup", VERSION);

/// Prefix of a cluster's namespace in a repository. Each cluster has one namespace.
pub const NAMESPACE_PREFIX: &str = "cluster-";
/// Name of the file that holds the Chainfire backup.
pub const CHAINFIRE_FILE: &str = "chainfire";
/// Prefix for files from a node's data directory. The rest of the name is the file's path in that directory.
pub const NODE_FILE_PREFIX: &str = "node/";
/// Paths under which the TLS certificate and key of the cluster's public name are backed up and restored.
pub const PUBLIC_CERTIFICATE_FILES: [&str; 2] = ["pki/public-name.crt", "pki/public-name.key"];

/// Returns the file name of the FlareDB backup of `keyspace`.
#[must_use]
pub fn database_file(keyspace: u32) -> String {
    format!("database/{keyspace}")
}

/// The metadata stored in a cluster backup's manifest.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metadata {
    /// The format version; see [`VERSION`].
    pub version: u32,
    /// Name of the target that the backup was written to.
    pub target: String,
    /// Start time in milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    pub description: String,
    /// Whether the schedule took the backup.
    pub scheduled: bool,
    /// Whether VM disks and volumes were requested.
    pub disks: bool,
    /// The text of each control-plane node's spec (its configuration file), by node name.
    pub specs: BTreeMap<String, String>,
    /// The nodes that run VMs.
    pub compute_nodes: Vec<String>,
    /// Names of the included databases, by keyspace.
    pub databases: BTreeMap<u32, String>,
    /// Whether the cluster has volumes in Ceph.
    pub has_rbd_volumes: bool,
    /// What could not be backed up, and why.
    pub omitted: Vec<String>,
    /// Time of the last verification in Unix milliseconds, and whether the backup was intact.
    pub verification: Option<(i64, bool)>,
}

/// Errors from parsing a manifest's metadata.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// The manifest was written in a newer format.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The manifest does not describe a cluster backup.
    #[error("`{0}` is not a cluster backup")]
    Invalid(String),
}

fn rfc3339(unix_ms: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.try_into().unwrap_or(0));
    humantime::format_rfc3339_seconds(time).to_string()
}

impl Metadata {
    /// Parses the metadata of the backup `id`.
    pub fn parse(id: &str, fields: &Value) -> Result<Self, MetadataError> {
        // Check the version first, because a newer format may not deserialize. Without a version, this check
        // passes and deserializing fails.
        FORMAT.check(id, fields["version"].as_u64().unwrap_or(1))?;
        Self::deserialize(fields).map_err(|_| MetadataError::Invalid(id.to_owned()))
    }

    /// Returns whether the last verification found corruption.
    #[must_use]
    pub const fn is_corrupt(&self) -> bool {
        matches!(self.verification, Some((_, false)))
    }

    /// Converts the metadata into the API representation of the backup.
    #[must_use]
    pub fn summary(&self, id: &str, stored_bytes: u64) -> ClusterBackup {
        let state = match self.verification {
            None => "unverified",
            Some((_, false)) => "corrupt",
            Some((_, true)) if self.omitted.is_empty() => "ok",
            Some((_, true)) => "partial",
        };
        let integrity = self
            .verification
            .map(|(at_ms, is_intact)| Integrity::checked(is_intact, rfc3339(at_ms), String::new()));
        ClusterBackup {
            integrity: Some(integrity.unwrap_or_default()),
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

/// File name of the [`Handover`] in PlasmaVMC's data directory. It is also the context label with which
/// [`Handover::target`] is encrypted.
pub const HANDOVER_FILE: &str = "cluster-restore.json";

/// The file that `hearth cluster restore` writes for PlasmaVMC, which then restores the images and disks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Handover {
    /// The format version; see [`VERSION`].
    pub version: u32,
    /// Unique id that distinguishes this restore from earlier ones.
    pub id: String,
    /// The backup's id.
    pub backup: String,
    /// When the backup was started, in milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// Size of each file in the backup, by name.
    pub files: BTreeMap<String, u64>,
    /// The repository's current location and secrets: a [`crate::backups::BackupTargetCreate`] that is
    /// encrypted with the cluster's seal key.
    pub target: String,
    /// If set, the named node takes over the VMs and volumes of all other nodes, and those nodes are deleted.
    pub move_to: Option<String>,
    /// Whether the shared and RBD volumes are still intact and must not be overwritten.
    pub keep_shared_volumes: bool,
    /// The name of the cluster's first node if this restore is a drill: a test that must leave the original
    /// cluster's storage alone. Shared and RBD volumes are then restored as local volumes. Those that are not
    /// attached to a VM go to this node.
    pub drill_node: Option<String>,
    /// Items that `hearth cluster restore` itself could not restore.
    pub not_restored: Vec<String>,
    /// Whether the contents of a database were lost. `None` if an older release, which lacked this field,
    /// wrote the file.
    pub data_missing: Option<bool>,
}
