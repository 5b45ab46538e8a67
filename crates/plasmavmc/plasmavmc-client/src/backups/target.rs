//! REST types of backup targets.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A passphrase or secret key. The server encrypts it at rest and never returns it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
#[schema(value_type = String, format = Password)]
pub struct BackupSecret(String);

impl BackupSecret {
    /// Returns the secret in plain text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for BackupSecret {
    fn from(secret: String) -> Self {
        Self(secret)
    }
}

impl fmt::Debug for BackupSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupSecret(..)")
    }
}

/// A location in an S3-compatible object store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupS3Bucket {
    /// URL of the service, such as `https://s3.eu-central-1.amazonaws.com`.
    #[schema(min_length = 1, max_length = 1024)]
    pub endpoint: String,
    /// Name of the bucket, which is created if it does not exist.
    #[schema(min_length = 1, max_length = 255)]
    pub bucket: String,
    /// Prefix of all object keys.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(max_length = 512)]
    pub prefix: String,
    /// Region for request signatures. Default: `us-east-1`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(max_length = 64)]
    pub region: String,
    /// CA certificates in PEM format, for an endpoint that the system's CAs do not cover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 60_000)]
    pub ca_certificate: Option<String>,
}

/// Credentials for an object store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupS3Credentials {
    /// The access key id.
    #[schema(min_length = 1, max_length = 256)]
    pub access_key: String,
    /// The secret access key.
    pub secret_key: BackupSecret,
}

/// Parameters for adding a backup target. Set either `directory`, or `s3` with `s3_credentials`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupTargetCreate {
    /// Name of the target.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// Absolute path of a directory that all control-plane nodes share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 1024)]
    pub directory: Option<String>,
    /// The bucket of an S3 target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub s3: Option<BackupS3Bucket>,
    /// Credentials for the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub s3_credentials: Option<BackupS3Credentials>,
    /// The passphrase that encrypts a new repository or opens an existing one.
    pub passphrase: BackupSecret,
    /// Projects that may use the target. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 1000)]
    pub projects: Vec<String>,
    /// Combined write limit for all backups to the target, in bytes per second: at least 1 MiB, or 0 for no
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_limit: Option<u64>,
    /// Read limit for restores, verifications and downloads, in bytes per second: at least 1 MiB, or 0 for no
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_limit: Option<u64>,
}

/// Changes to a backup target. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupTargetUpdate {
    /// The directory to which the target's repository was moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Offer the target to all projects (true), or only to `projects` (false).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all_projects: Option<bool>,
    /// Offer the target only to these projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 1000)]
    pub projects: Option<Vec<String>>,
    /// A new passphrase for the repository. Existing backups are not re-encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub passphrase: Option<BackupSecret>,
    /// New credentials for the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub s3_credentials: Option<BackupS3Credentials>,
    /// Combined write limit for all backups to the target, in bytes per second: at least 1 MiB, or 0 for no
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_limit: Option<u64>,
    /// Read limit for restores, verifications and downloads, in bytes per second: at least 1 MiB, or 0 for no
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_limit: Option<u64>,
}

/// A location where backups are stored. The per-project list includes only the name and kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupTarget {
    /// Name of the target.
    pub name: String,
    /// `directory` or `s3`.
    pub kind: String,
    /// The directory, or the URL of the bucket and prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// Whether every project may use the target.
    pub all_projects: bool,
    /// The projects that may use the target if `all_projects` is false.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Whether garbage collection is pending or running.
    #[serde(default)]
    pub gc_pending: bool,
    /// The last garbage collection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub last_gc: Option<BackupGarbageCollection>,
    /// Warnings about a newly created target.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Combined write limit for all backups to the target, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_limit: Option<u64>,
    /// Read limit for restores, verifications and downloads, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_limit: Option<u64>,
}

/// The result of a garbage collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupGarbageCollection {
    /// Completion time (RFC 3339).
    pub ended_at: String,
    /// Space freed, in bytes.
    pub freed_bytes: u64,
    /// The error message, if the collection failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A list of backup targets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupTargetList {
    /// The targets, ordered by name.
    pub items: Vec<BackupTarget>,
}

/// The result of a successful check of a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupTargetCheck {
    /// Number of backups in the repository.
    pub backups: u64,
    /// Control-plane servers that did not respond, so their access to a directory target could not be
    /// checked.
    pub unchecked_servers: Vec<String>,
}
