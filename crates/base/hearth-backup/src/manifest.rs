//! What a backup consists of.

use hearth_service::format::Format;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::chunk::ChunkRef;
use crate::crypto::MasterKey;
use crate::error::{BackupError, Result};

const FORMAT: Format = Format::new("the backup", VERSION);
pub(crate) const VERSION: u32 = 1;

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) version: u32,
    /// The namespace that it belongs to.
    pub namespace: String,
    /// Its id in the namespace.
    pub id: String,
    /// The caller's description of it.
    pub metadata: Value,
    /// Its files, in the order in which they were written.
    pub files: Vec<BackupFile>,
    /// Bytes that it added to the repository, after deduplication and compression.
    pub added_bytes: u64,
}

/// A disk or another file of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    /// Its name in the backup.
    pub name: String,
    /// Its size, including zeroes.
    pub size_bytes: u64,
    /// The compressed size of its chunks, including those that it shares with other backups.
    pub stored_bytes: u64,
    pub(crate) index: Vec<ChunkRef>,
}

/// The backups of a namespace.
#[derive(Debug, Default)]
pub struct Listing {
    /// The readable ones, sorted by id.
    pub backups: Vec<Manifest>,
    /// The ids of those whose manifest is damaged or too new, with the reason.
    pub unreadable: Vec<(String, BackupError)>,
}

pub(crate) fn object_name(namespace: &str, id: &str) -> String {
    format!("backups/{namespace}/{id}")
}

/// Namespaces and ids become parts of paths and URLs.
pub(crate) fn check_name(what: &str, name: &str) -> Result<()> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if (1..=128).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(BackupError::Invalid(format!(
        "invalid {what} {name:.140?}; use 1 to 128 letters, digits, `-` and `_`"
    )))
}

impl Manifest {
    /// The file of that name.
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
        let fields: Value = serde_json::from_slice(&key.open(object, sealed)?).map_err(unreadable)?;
        FORMAT.check(object, fields["version"].as_u64().unwrap_or(1))?;
        serde_json::from_value(fields).map_err(unreadable)
    }
}
