//! JSON records of one type under one key prefix.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::{Format, VersionError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::wire::etcdserverpb::RangeRequest;
use crate::{Client, Compare, ContendedError, Error, KeyValue, Op, Retry, Txn, prefix_end};

const NO_LEASE: i64 = 0;
/// The revision that a missing record has in a comparison.
const ABSENT_REVISION: i64 = 0;

/// An error from a table operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TableError {
    /// The call to Chainfire failed.
    #[error(transparent)]
    Chainfire(#[from] Error),
    /// A record could not be decoded or encoded.
    #[error("the record at `{key}` is invalid")]
    Invalid {
        key: String,
        source: Arc<serde_json::Error>,
    },
    /// The record was written in a newer format than this build supports.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// Every attempt conflicted with a concurrent change.
    #[error(transparent)]
    Contended(#[from] ContendedError),
}

impl From<TableError> for ApiError {
    fn from(error: TableError) -> Self {
        match &error {
            TableError::Chainfire(source) => match source.kind() {
                kind @ (ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => Self::new(
                    kind,
                    "Chainfire is unavailable, so the request may or may not have taken effect",
                )
                .hint("`hearth status` shows its health; retry with the same idempotency key")
                .source(error),
                kind @ ErrorKind::ResourceExhausted => {
                    Self::new(kind, format!("Chainfire refuses writes: {source}"))
                        .hint("if its disk or quota is full, free some space, then retry")
                        .source(error)
                }
                _ => Self::internal("accessing Chainfire", error),
            },
            TableError::Invalid { .. } => {
                Self::new(ErrorKind::DataLoss, "a stored record is damaged").source(error)
            }
            TableError::Version(_) => Self::new(ErrorKind::FailedPrecondition, error.to_string()),
            TableError::Contended(contended) => Self::from(*contended),
        }
    }
}

/// A decoded record with its name and revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored<T> {
    /// The key without the table's prefix.
    pub name: String,
    pub value: T,
    /// The revision of the record's last change.
    pub revision: i64,
}

/// The action that [`Table::update`] takes on a record.
#[derive(Debug)]
pub enum Update<T> {
    /// Creates or replaces the record.
    Put(T),
    /// Deletes the record.
    Delete,
    /// Writes nothing.
    Keep,
}

/// The records of type `T` under a prefix. Clones share the connection.
pub struct Table<T> {
    client: Client,
    prefix: String,
    /// The newest supported format, and the JSON field that holds a record's version.
    version: Option<(Format, &'static str)>,
    record: PhantomData<fn() -> T>,
}

impl<T> Clone for Table<T> {
    fn clone(&self) -> Self {
        Self {
            version: self.version,
            ..Self::new(&self.client, &self.prefix)
        }
    }
}

impl<T> fmt::Debug for Table<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.prefix).finish()
    }
}

impl<T> Table<T> {
    /// Creates a table whose keys are `prefix` followed by a name. With an empty prefix, names are whole
    /// keys.
    pub fn new(client: &Client, prefix: &str) -> Self {
        Self {
            client: client.clone(),
            prefix: prefix.to_owned(),
            version: None,
            record: PhantomData,
        }
    }

    /// Makes reads reject records whose top-level `field` holds a version newer than `format`.
    #[must_use]
    pub const fn versioned(mut self, format: Format, field: &'static str) -> Self {
        self.version = Some((format, field));
        self
    }

    /// Returns the client, for transactions over several records.
    pub const fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the full key of the record `name`.
    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns a condition that holds if the record is still at `revision`. Revision 0 means that the record
    /// does not exist.
    pub fn unchanged(&self, name: &str, revision: i64) -> Compare {
        Compare::mod_revision(self.key(name)).equal(revision)
    }

    pub(crate) fn name_of(&self, key: &[u8]) -> String {
        let name = key.strip_prefix(self.prefix.as_bytes()).unwrap_or(key);
        String::from_utf8_lossy(name).into_owned()
    }

    fn invalid(&self, name: &str, source: serde_json::Error) -> TableError {
        TableError::Invalid {
            key: self.key(name),
            source: Arc::new(source),
        }
    }
}

impl<T: Serialize + DeserializeOwned> Table<T> {
    /// Decodes a pair that a transaction or a watch returned.
    pub fn decode(&self, kv: &KeyValue) -> Result<Stored<T>, TableError> {
        if let Some((format, field)) = self.version {
            format.check_json(kv.key_text(), field, &kv.value)?;
        }
        let name = self.name_of(&kv.key);
        Ok(Stored {
            value: serde_json::from_slice(&kv.value).map_err(|source| self.invalid(&name, source))?,
            name,
            revision: kv.mod_revision,
        })
    }

    /// Returns an operation that writes a record and attaches it to `lease` (0 for no lease).
    pub fn put_op(&self, name: &str, value: &T, lease: i64) -> Result<Op, TableError> {
        let bytes = serde_json::to_vec(value).map_err(|source| self.invalid(name, source))?;
        Ok(Op::put_with_lease(self.key(name), bytes, lease))
    }

    /// Reads one record.
    pub async fn get(&self, name: &str) -> Result<Option<Stored<T>>, TableError> {
        let entry = self.client.get(self.key(name)).await?;
        entry.map(|kv| self.decode(&kv)).transpose()
    }

    /// Reads all records at one revision, in name order.
    pub async fn list(&self) -> Result<Vec<Stored<T>>, TableError> {
        let listing = self.client.list(&self.prefix).await?;
        listing.kvs.iter().map(|kv| self.decode(kv)).collect()
    }

    /// Reads up to `limit` records whose names sort after `after`. Also returns whether there are more.
    pub async fn page(&self, after: Option<&str>, limit: u32) -> Result<(Vec<Stored<T>>, bool), TableError> {
        let start = match after {
            // The next key in byte order is the same one with a zero byte appended.
            Some(name) => self.key(name) + "\0",
            None => self.prefix.clone(),
        };
        let range = RangeRequest {
            key: start.into(),
            range_end: prefix_end(self.prefix.as_bytes()),
            limit: limit.into(),
            ..Default::default()
        };
        let page = self.client.range(range).await?;
        let records = page
            .kvs
            .into_iter()
            .map(|kv| self.decode(&kv.into()))
            .collect::<Result<Vec<_>, _>>()?;
        Ok((records, page.more))
    }

    /// Reads a record, applies `change`, and writes the result with a compare-and-swap. Retries if the record
    /// changed in between, so `change` may run several times.
    ///
    /// `change` returns the action and a result for the caller. This method returns that result and the
    /// revision of the write, which is 0 for [`Update::Keep`].
    pub async fn update<R, E: From<TableError>>(
        &self,
        name: &str,
        mut change: impl FnMut(Option<T>) -> Result<(Update<T>, R), E>,
    ) -> Result<(R, i64), E> {
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(TableError::from)?;
            let current = self.get(name).await?;
            let read_revision = current.as_ref().map_or(ABSENT_REVISION, |stored| stored.revision);
            let unchanged = self.unchanged(name, read_revision);
            let (action, result) = change(current.map(|stored| stored.value))?;
            let op = match action {
                Update::Put(value) => self.put_op(name, &value, NO_LEASE)?,
                Update::Delete => Op::delete(self.key(name)),
                Update::Keep => return Ok((result, 0)),
            };
            let txn = Txn::new().when([unchanged]).then([op]);
            let outcome = self.client.txn(txn).await.map_err(TableError::from)?;
            if outcome.succeeded {
                return Ok((result, outcome.revision));
            }
        }
    }
}
