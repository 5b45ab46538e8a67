//! Where Aegis keeps everything: a small guarded key-value interface, on Chainfire or in memory.

mod chainfire;
mod memory;
pub mod openid_records;
pub mod records;
pub mod trust_records;
pub mod user_records;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::{Format, VersionError};

pub use chainfire::ChainfireStore;
pub(crate) use chainfire::SECRET;
pub use memory::MemoryStore;

/// Most records that one listing reads.
pub const MAX_LISTED: usize = 1000;

/// The version of OAuth clients and identity providers, whose restrictions a build that reads only version 1 would ignore.
pub const RESTRICTED_VERSION: u32 = 2;

pub(crate) const FORMAT: Format = Format::new("the Aegis record", RESTRICTED_VERSION);

/// A store. `Memory` loses everything at the end and serves one process: it is for tests.
#[derive(Clone, Debug)]
pub enum Store {
    /// The cluster's.
    Chainfire(ChainfireStore),
    /// One process's.
    Memory(MemoryStore),
}

/// A stored value with the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Its key.
    pub key: String,
    /// Its bytes.
    pub value: Vec<u8>,
    /// What a guard compares with.
    pub mod_revision: i64,
}

/// Writes that happen together or not at all.
#[derive(Clone, Debug, Default)]
pub struct Commit {
    /// Keys that must have been changed last at these revisions; 0: must not exist.
    pub guards: Vec<(String, i64)>,
    /// Keys with their new values.
    pub puts: Vec<(String, Vec<u8>)>,
    /// Keys to delete.
    pub deletes: Vec<String>,
    /// Prefixes to delete with all keys under them.
    pub delete_prefixes: Vec<String>,
    /// What records that are replaced or deleted say until then. It is not written anywhere but into the audit trail.
    pub before: Vec<(String, serde_json::Value)>,
    /// Writes that would not fit into one transaction. A policy change commits them first, one by one.
    pub staged: Vec<Commit>,
}

/// Why the store did not do it.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A guard did not hold: somebody else was faster. Nothing was written.
    #[error("the resource was modified concurrently")]
    Conflict,
    /// Too many wait for their turn. Nothing was written.
    #[error("too many concurrent changes")]
    Busy,
    /// The audit log cannot make room, and the caller has used its share. Nothing was written.
    #[error("the audit log is full, and you have used today's share of it")]
    AuditFull,
    /// A write may or may not have happened.
    #[error("it is not known whether the change was stored")]
    Unknown(#[source] chainfire_client::Error),
    /// The store does not answer, or refuses.
    #[error("Chainfire is unavailable")]
    Chainfire(#[source] chainfire_client::Error),
    /// A record is not what this version can read.
    #[error("the record `{0}` cannot be read; was it written by a newer version?")]
    Record(String),
    /// A newer build wrote the record.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// A secret that this seal key does not open, or that could not be sealed.
    #[error("the secret `{0}` cannot be encrypted or decrypted; is this the cluster's original seal key?")]
    Sealed(String),
    /// Somebody has written to the audit trail past Aegis. Nothing is changed until that is cleared up.
    #[error("the audit log was tampered with: `{0}` is not signed")]
    Trail(String),
    /// FlareDB, which has the older records of the audit trail, does not answer or refuses.
    #[error("the archived audit records are unavailable")]
    FlareDb(#[from] flaredb_client::Error),
    /// Other servers have moved records there, and this one is not told where it is.
    #[error("older audit records are archived in FlareDB, and this server's configuration has no `audit_pd`")]
    NoArchive,
    /// FlareDB has not all records that a pointer stands for.
    #[error("the audit records of block `{0}` are missing from FlareDB")]
    LostBlock(String),
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match &error {
            StoreError::Conflict => {
                Self::new(ErrorKind::Conflict, error.to_string()).hint("read it again and retry")
            }
            StoreError::Busy => {
                Self::new(ErrorKind::Unavailable, error.to_string()).hint("retry in a moment")
            }
            StoreError::AuditFull => Self::new(ErrorKind::ResourceExhausted, error.to_string())
                .hint("retry later; `hearth status` shows whether FlareDB is running"),
            StoreError::Unknown(_) => Self::new(ErrorKind::Unavailable, error.to_string())
                .hint("check whether it took effect before retrying")
                .source(error),
            StoreError::Chainfire(cause) if cause.is_retryable() => {
                Self::new(ErrorKind::Unavailable, "Chainfire is unavailable")
                    .hint("retry in a moment")
                    .source(error)
            }
            StoreError::Chainfire(cause) if cause.kind() == ErrorKind::ResourceExhausted => {
                Self::new(ErrorKind::ResourceExhausted, format!("Chainfire is rejecting writes: {cause}"))
                    .hint("`hearth doctor` on a node shows whether a disk or Chainfire's quota is full")
                    .source(error)
            }
            StoreError::FlareDb(_) => Self::new(ErrorKind::Unavailable, error.to_string())
                .hint("`hearth db status` shows whether FlareDB is available; the newest 256 records do not need it")
                .source(error),
            StoreError::NoArchive | StoreError::Version(_) => {
                Self::new(ErrorKind::FailedPrecondition, error.to_string())
            }
            StoreError::LostBlock(_) => {
                Self::new(ErrorKind::DataLoss, error.to_string()).hint("see docs/guides/audit.md")
            }
            StoreError::Trail(_) => Self::new(ErrorKind::DataLoss, error.to_string())
                .hint("changes are refused until this is resolved; see docs/guides/audit.md"),
            StoreError::Chainfire(_) | StoreError::Record(_) | StoreError::Sealed(_) => {
                Self::internal("the store", error)
            }
        }
    }
}

impl Store {
    /// The value now.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn get(&self, key: &str) -> Result<Option<Stored>, StoreError> {
        match self {
            Self::Chainfire(store) => store.get(key).await,
            Self::Memory(store) => {
                interleave().await;
                Ok(store.get(key))
            }
        }
    }

    /// The id of the cluster behind it, which is another one after each restore; 0 in memory.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn cluster_id(&self) -> Result<u64, StoreError> {
        match self {
            Self::Chainfire(store) => store.cluster_id().await,
            Self::Memory(_) => Ok(0),
        }
    }

    /// The values under a prefix in key order.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn list(&self, prefix: &str) -> Result<Vec<Stored>, StoreError> {
        match self {
            Self::Chainfire(store) => store.list(prefix).await,
            Self::Memory(store) => {
                interleave().await;
                Ok(store.list(prefix))
            }
        }
    }

    /// The last values under a prefix that stand before the key `before`, last first, at most `limit`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn list_back(
        &self,
        prefix: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Stored>, StoreError> {
        let limit = limit.min(MAX_LISTED);
        match self {
            Self::Chainfire(store) => store.list_back(prefix, before, limit).await,
            Self::Memory(store) => Ok(store.list_back(prefix, before, limit)),
        }
    }

    /// The first values under a prefix from the key `from` on, in key order, at most `limit`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn list_on(&self, prefix: &str, from: &str, limit: usize) -> Result<Vec<Stored>, StoreError> {
        let limit = limit.min(MAX_LISTED);
        match self {
            Self::Chainfire(store) => store.list_on(prefix, from, limit).await,
            Self::Memory(store) => Ok(store.list_on(prefix, from, limit)),
        }
    }

    /// Writes all of it if every guard holds, and returns the revision that it made.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when a guard does not hold.
    pub async fn commit(&self, commit: Commit) -> Result<i64, StoreError> {
        assert!(
            !commit.puts.is_empty() || !commit.deletes.is_empty() || !commit.delete_prefixes.is_empty(),
            "a commit writes something"
        );
        assert!(commit.staged.is_empty(), "only a policy change has stages");
        match self {
            Self::Chainfire(store) => store.commit(commit).await,
            Self::Memory(store) => {
                interleave().await;
                store.commit(commit)
            }
        }
    }
}

/// Lets others run between two steps, as a store behind a network does: races in tests then happen.
async fn interleave() {
    tokio::task::yield_now().await;
}

impl Commit {
    /// Requires that `key` was changed last at `mod_revision`; 0: that it does not exist.
    #[must_use]
    pub fn guard(mut self, key: impl Into<String>, mod_revision: i64) -> Self {
        self.guards.push((key.into(), mod_revision));
        self
    }

    /// Writes a record.
    #[must_use]
    pub fn put<T: serde::Serialize>(mut self, key: impl Into<String>, record: &T) -> Self {
        // Records are plain structs with text keys: writing them as JSON cannot fail.
        self.puts
            .push((key.into(), serde_json::to_vec(record).unwrap_or_default()));
        self
    }

    /// Adds the guards and writes of a commit of other keys.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.guards.extend(other.guards);
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
        self.delete_prefixes.extend(other.delete_prefixes);
        self.before.extend(other.before);
        self.staged.extend(other.staged);
        self
    }

    /// Deletes a record.
    #[must_use]
    pub fn delete(mut self, key: impl Into<String>) -> Self {
        self.deletes.push(key.into());
        self
    }

    /// Writes a record, or deletes it, in the place of `old`, which the audit trail then shows beside it.
    #[must_use]
    pub fn replace<T: serde::Serialize>(mut self, key: String, old: Option<&T>, new: Option<&T>) -> Self {
        if let Some(old) = old {
            let old = serde_json::to_value(old).unwrap_or_default();
            self.before.push((key.clone(), old));
        }
        match new {
            Some(new) => self.put(key, new),
            None => self.delete(key),
        }
    }
}

impl Stored {
    /// The record in it.
    ///
    /// # Errors
    /// [`StoreError::Version`] or [`StoreError::Record`] when this version cannot read it.
    pub fn read<T: serde::de::DeserializeOwned>(&self) -> Result<T, StoreError> {
        FORMAT.check_json(&self.key, "v", &self.value)?;
        serde_json::from_slice(&self.value).map_err(|_| StoreError::Record(self.key.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let stored = Stored {
            key: "/k".to_owned(),
            value: br#"{"v":3}"#.to_vec(),
            mod_revision: 1,
        };
        let error = ApiError::from(stored.read::<serde_json::Value>().unwrap_err());
        assert!(error.to_string().contains("`/k` has format version 3"), "{error}");
    }
}
