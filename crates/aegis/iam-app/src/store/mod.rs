//! Aegis's storage: a small key-value interface with compare-and-swap transactions, backed by Chainfire (the
//! cluster's replicated store) or by memory.

mod chainfire;
mod memory;
pub mod openid_records;
pub mod realm_records;
pub mod records;
pub(crate) mod rotation_records;
pub mod trust_records;
pub mod user_records;

use std::collections::HashMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::{Format, VersionError};
use hearth_types::PrincipalId;

pub use chainfire::ChainfireStore;
pub(crate) use chainfire::SECRET_PREFIX;
pub use memory::MemoryStore;

/// Maximum number of records that `list_descending` and `list_from` return.
pub const MAX_PAGE_RECORDS: usize = 1000;

/// The revision of a key that does not exist.
pub(crate) const ABSENT_REVISION: i64 = 0;

/// The format version of OAuth client and identity provider records that have access restrictions. A build
/// that reads only version 1 rejects such a record instead of ignoring the restrictions.
pub const RESTRICTED_VERSION: u32 = 2;

/// This build reads every format version up to [`RESTRICTED_VERSION`].
pub(crate) const FORMAT: Format = Format::new("the Aegis record", RESTRICTED_VERSION);

/// The storage backend.
#[derive(Clone, Debug)]
pub enum Store {
    /// The cluster's Chainfire, used in production.
    Chainfire(ChainfireStore),
    /// For tests: not persistent, and visible to one process only.
    Memory(MemoryStore),
}

/// A key and its value, with the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEntry {
    pub key: String,
    pub value: Vec<u8>,
    /// The revision to pass to `Commit::guard` to detect a concurrent change.
    pub mod_revision: i64,
}

/// A set of writes that is applied atomically if all guards hold.
#[derive(Clone, Debug, Default)]
pub struct Commit {
    /// Keys and the `mod_revision` that each must have. A revision of 0 means that the key must not exist.
    pub guards: Vec<(String, i64)>,
    /// Keys with their new values.
    pub puts: Vec<(String, Vec<u8>)>,
    /// Keys to delete.
    pub deletes: Vec<String>,
    /// Prefixes to delete with all keys under them.
    pub delete_prefixes: Vec<String>,
    /// The previous values of replaced or deleted records. They are used only for the audit log.
    pub before: Vec<(String, serde_json::Value)>,
    /// Further transactions, for a change of the authorization policy that is too large for one. The code
    /// that applies policy changes commits each of them first; [`Store::commit`] does not accept them.
    pub staged: Vec<Commit>,
}

/// An error from the store or the audit log.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A guard failed because of a concurrent write. Nothing was written.
    #[error("the resource was modified concurrently")]
    Conflict,
    /// Too many changes were competing, and this one gave up waiting. Nothing was written.
    #[error("too many concurrent changes")]
    Busy,
    /// The audit log cannot free space, and the caller has used up its daily allowance of audit records.
    /// Nothing was written.
    #[error("the audit log is full, and you have used today's share of it")]
    AuditFull,
    /// A write may or may not have happened.
    #[error("it is not known whether the change was stored")]
    Unknown(#[source] chainfire_client::Error),
    /// Chainfire did not respond, or rejected the request.
    #[error("Chainfire is unavailable")]
    Chainfire(#[source] chainfire_client::Error),
    /// A record cannot be parsed.
    #[error("the record `{0}` cannot be read; was it written by a newer version?")]
    Record(String),
    /// A newer build wrote the record.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// A secret could not be encrypted or decrypted with the seal key.
    #[error("the secret `{0}` cannot be encrypted or decrypted; is this the cluster's original seal key?")]
    Sealed(String),
    /// Something other than Aegis wrote to the audit log. All changes are rejected until that is resolved.
    #[error("the audit log was tampered with: `{0}` is not signed")]
    AuditLogTampered(String),
    /// FlareDB, which holds the archived audit records, did not respond or rejected the request.
    #[error("the archived audit records are unavailable")]
    FlareDb(#[from] flaredb_client::Error),
    /// Other servers have archived audit records, but this server has no FlareDB address configured.
    #[error("older audit records are archived in FlareDB, and this server's configuration has no `audit_pd`")]
    NoArchive,
    /// FlareDB lacks some records of an archived block.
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
            StoreError::AuditLogTampered(_) => Self::new(ErrorKind::DataLoss, error.to_string())
                .hint("changes are refused until this is resolved; see docs/guides/audit.md"),
            StoreError::Chainfire(_) | StoreError::Record(_) | StoreError::Sealed(_) => {
                Self::internal("the store", error)
            }
        }
    }
}

impl Store {
    /// Returns the current value of `key`.
    pub async fn get(&self, key: &str) -> Result<Option<StoredEntry>, StoreError> {
        match self {
            Self::Chainfire(store) => store.get(key).await,
            Self::Memory(store) => {
                interleave().await;
                Ok(store.get(key))
            }
        }
    }

    /// Returns the Chainfire cluster ID, which changes with every restore. The memory store returns 0.
    pub async fn cluster_id(&self) -> Result<u64, StoreError> {
        match self {
            Self::Chainfire(store) => store.cluster_id().await,
            Self::Memory(_) => Ok(0),
        }
    }

    /// Returns all entries under `prefix` in key order.
    pub async fn list(&self, prefix: &str) -> Result<Vec<StoredEntry>, StoreError> {
        match self {
            Self::Chainfire(store) => store.list(prefix).await,
            Self::Memory(store) => {
                interleave().await;
                Ok(store.list(prefix))
            }
        }
    }

    /// Returns up to `limit` entries under `prefix` in descending key order, starting below the key `before`.
    pub async fn list_descending(
        &self,
        prefix: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let limit = limit.min(MAX_PAGE_RECORDS);
        match self {
            Self::Chainfire(store) => store.list_descending(prefix, before, limit).await,
            Self::Memory(store) => Ok(store.list_descending(prefix, before, limit)),
        }
    }

    /// Returns up to `limit` entries under `prefix` in key order, starting at the key `from`.
    pub async fn list_from(
        &self,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let limit = limit.min(MAX_PAGE_RECORDS);
        match self {
            Self::Chainfire(store) => store.list_from(prefix, from, limit).await,
            Self::Memory(store) => Ok(store.list_from(prefix, from, limit)),
        }
    }

    /// Applies all writes atomically if every guard holds, and returns the new revision.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if a guard does not hold.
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

/// Yields to other tasks, as a network round trip would, so that tests on the memory store exercise races.
async fn interleave() {
    tokio::task::yield_now().await;
}

impl Commit {
    /// Requires that `key` was last changed at `mod_revision`, or that it does not exist if `mod_revision` is
    /// 0.
    #[must_use]
    pub fn guard(mut self, key: impl Into<String>, mod_revision: i64) -> Self {
        self.guards.push((key.into(), mod_revision));
        self
    }

    /// Requires that `key` does not exist.
    #[must_use]
    pub fn guard_absent(self, key: impl Into<String>) -> Self {
        self.guard(key, ABSENT_REVISION)
    }

    /// Writes a record.
    #[must_use]
    pub fn put<T: serde::Serialize>(mut self, key: impl Into<String>, record: &T) -> Self {
        // Records are plain structs with text keys: writing them as JSON cannot fail.
        self.puts
            .push((key.into(), serde_json::to_vec(record).unwrap_or_default()));
        self
    }

    /// Merges the guards and writes of `other`, which must write different keys.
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

    /// Replaces `old` with `new`, or deletes the record if `new` is `None`. The audit log shows both values.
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

impl StoredEntry {
    /// Parses the value as a JSON record.
    ///
    /// # Errors
    /// [`StoreError::Version`] or [`StoreError::Record`] if this build cannot read the record.
    pub fn read<T: serde::de::DeserializeOwned>(&self) -> Result<T, StoreError> {
        FORMAT.check_json(&self.key, "v", &self.value)?;
        serde_json::from_slice(&self.value).map_err(|_| StoreError::Record(self.key.clone()))
    }
}

impl Store {
    /// Reads all records with the key `{prefix}{user ID}{suffix}`.
    pub(crate) async fn records_by_user<T: serde::de::DeserializeOwned>(
        &self,
        prefix: &str,
        suffix: &str,
    ) -> Result<HashMap<PrincipalId, T>, StoreError> {
        let mut records = HashMap::new();
        for stored in self.list(prefix).await? {
            let id_text = stored
                .key
                .strip_prefix(prefix)
                .and_then(|rest| rest.strip_suffix(suffix));
            if let Some(id_text) = id_text
                && let Ok(id) = id_text.parse::<PrincipalId>()
            {
                records.insert(id, stored.read()?);
            }
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let stored = StoredEntry {
            key: "/k".to_owned(),
            value: br#"{"v":3}"#.to_vec(),
            mod_revision: 1,
        };
        let error = ApiError::from(stored.read::<serde_json::Value>().unwrap_err());
        assert!(error.to_string().contains("`/k` has format version 3"), "{error}");
    }
}
