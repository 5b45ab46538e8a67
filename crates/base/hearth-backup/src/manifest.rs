//! The manifest: the object that lists a backup's files and metadata.

use hearth_service::format::Format;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::chunk::ChunkRef;
use crate::crypto::MasterKey;
use crate::error::{BackupError, Result};

const FORMAT: Format = Format::new("the backup", VERSION);
pub(crate) const VERSION: u32 = 1;

/// The description of a committed backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) version: u32,
    pub namespace: String,
    /// The backup's id, unique within the namespace.
    pub id: String,
    /// Arbitrary metadata supplied by the caller.
    pub metadata: Value,
    /// The files, in the order in which they were written.
    pub files: Vec<BackupFile>,
    /// Bytes that this backup added to the repository, after deduplication and compression.
    pub added_bytes: u64,
}

/// A disk or another file of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    pub name: String,
    /// The logical size, including zeroes.
    pub size_bytes: u64,
    /// The compressed size of the file's chunks, including chunks shared with other backups.
    pub stored_bytes: u64,
    /// The chunks that hold the file's index, which in turn lists the data chunks.
    pub(crate) index: Vec<ChunkRef>,
}

/// The backups of a namespace.
#[derive(Debug, Default)]
pub struct Listing {
    /// The readable backups, sorted by id.
    pub backups: Vec<Manifest>,
    /// The id and error of each backup whose manifest is damaged or has a newer format.
    pub unreadable: Vec<(String, BackupError)>,
}

/// Returns the common prefix of the object names of a namespace's manifests.
pub(crate) fn prefix(namespace: &str) -> String {
    format!("backups/{namespace}/")
}

pub(crate) fn object_name(namespace: &str, id: &str) -> String {
    format!("{}{id}", prefix(namespace))
}

/// Validates a namespace or backup id. Both become parts of paths and URLs.
pub(crate) fn check_name(kind: &str, name: &str) -> Result<()> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if (1..=128).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(BackupError::Invalid(format!(
        "invalid {kind} {name:.140?}; use 1 to 128 letters, digits, `-` and `_`"
    )))
}

impl Manifest {
    #[must_use]
    pub fn file(&self, name: &str) -> Option<&BackupFile> {
        self.files.iter().find(|file| file.name == name)
    }

    pub(crate) fn object_name(&self) -> String {
        object_name(&self.namespace, &self.id)
    }

    pub(crate) fn seal(&self, key: &MasterKey) -> Result<Vec<u8>> {
        let json = serde_json::to_vec(self).map_err(BackupError::internal)?;
        key.seal(&self.object_name(), json)
    }

    pub(crate) fn open(key: &MasterKey, object: &str, sealed: Vec<u8>) -> Result<Self> {
        let unreadable = |_| BackupError::damaged(object, "is not a manifest");
        let json = key.open(object, sealed)?;
        // Check the version before the other fields, so that a newer format is not reported as damage. A
        // manifest without a version passes this check, and is rejected by the last step.
        let fields: Value = serde_json::from_slice(&json).map_err(unreadable)?;
        FORMAT.check(object, fields["version"].as_u64().unwrap_or(1))?;
        serde_json::from_value(fields).map_err(unreadable)
    }
}
