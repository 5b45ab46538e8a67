//! PlasmaVMC's data in Chainfire: keys, records, and the transactions that change them.
//!
//! This crate does not know about HTTP, permissions or connections to agents.
//!
//! Entry points: [`Store`], [`keys`], [`records`].
//!
//! Invariants: each change is one transaction, guarded by the revisions of the records that were read to
//! decide on it. When a transaction's outcome is unknown, the caller reads the records again.

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

pub mod activity;
pub mod background;
pub mod backups;
pub mod bridge;
pub mod changes;
mod concurrent;
pub mod deferred;
pub mod devices;
pub mod disks;
mod dry_run;
pub mod edge;
pub mod failover;
pub mod hubs;
pub mod identity;
mod idle;
pub mod image;
pub mod incidents;
pub mod jobs;
pub mod keys;
pub mod maintenance;
pub mod migration;
pub mod network;
pub mod node;
pub mod observe;
pub mod operation;
pub mod overlay;
pub mod port;
pub mod port_claims;
pub mod power;
pub mod project;
pub mod project_locks;
mod project_names;
pub mod quota;
pub mod reads;
pub mod records;
pub mod recovery;
pub mod requests;
pub mod security;
pub mod shutdown;
pub mod snapshot;
mod snapshot_plan;
pub mod state_cause;
pub mod storage;
pub mod sweep;
pub mod time;
pub mod trash;
pub mod update;
pub mod usage;
pub mod vm;
pub mod vm_batch;
pub mod vm_config;
pub mod volume;
pub mod volume_sweep;

use std::sync::Arc;

use chainfire_client::{Client, Compare, KeyValue, Op, OpOutcome, Table, TableError, Txn, TxnOutcome};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::fail_points::FailPoints;
use hearth_service::format::{Format, VersionError};
use hearth_service::tasks::Tasks;
use hearth_types::{ProjectId, VmId};
use iam_client::projects::{closed_key, is_open};
use records::{NEWEST_VERSION, Record};

use crate::project_locks::ProjectLocks;
use crate::requests::WriteSet;

const FORMAT: Format = Format::new("the PlasmaVMC record", NEWEST_VERSION);

/// An error from a [`Store`] operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error("{action}")]
    Chainfire {
        action: &'static str,
        #[source]
        source: chainfire_client::Error,
    },
    #[error("the record at `{key}` cannot be read: {reason}")]
    Damaged { key: String, reason: String },
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("{action} failed after too many conflicting changes")]
    Contended { action: &'static str },
    #[error("the project is being deleted")]
    ProjectClosed,
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match &error {
            StoreError::Chainfire { source, .. } => match source.kind() {
                kind @ (ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => Self::new(
                    kind,
                    "Chainfire is unavailable, so the request may or may not have taken effect",
                )
                .hint("retry it with the same idempotency key; `hearth status` shows the cluster's health")
                .source(error),
                kind @ ErrorKind::ResourceExhausted => Self::new(
                    kind,
                    format!("Chainfire is rejecting writes: {source}"),
                )
                .hint(
                    "delete what you no longer need; `hearth status` tells an administrator how to add space",
                )
                .source(error),
                _ => Self::internal("accessing Chainfire", error),
            },
            StoreError::Damaged { .. } => {
                Self::new(ErrorKind::DataLoss, "a stored record is corrupt").source(error)
            }
            StoreError::ProjectClosed => iam_client::projects::closed_error(),
            StoreError::Version(_) => Self::new(ErrorKind::FailedPrecondition, error.to_string()),
            StoreError::Contended { .. } => Self::new(ErrorKind::Unavailable, "too many concurrent changes")
                .hint("try again")
                .source(error),
        }
    }
}

/// Returns a `map_err` closure that adds a description of the failed action, such as "listing images", to a
/// Chainfire error.
pub fn while_doing(action: &'static str) -> impl FnOnce(chainfire_client::Error) -> StoreError {
    move |source| StoreError::Chainfire { action, source }
}

fn table_error(action: &'static str) -> impl FnOnce(TableError) -> StoreError {
    move |error| match error {
        TableError::Chainfire(source) => StoreError::Chainfire { action, source },
        TableError::Invalid { key, source } => StoreError::Damaged {
            key,
            reason: source.to_string(),
        },
        TableError::Version(error) => error.into(),
        TableError::Contended(_) => StoreError::Contended { action },
    }
}

/// A record and its modification revision, for use in an [`unchanged`] guard. Revision 0 means that the key
/// does not exist.
#[derive(Clone, Debug)]
pub struct Stored<T> {
    pub value: T,
    pub revision: i64,
}

impl<T> From<chainfire_client::Stored<T>> for Stored<T> {
    fn from(stored: chainfire_client::Stored<T>) -> Self {
        Self {
            value: stored.value,
            revision: stored.revision,
        }
    }
}

/// Handle to PlasmaVMC's data in Chainfire. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Store {
    client: Client,
    /// Batches concurrent single-key reads.
    reads: Arc<reads::ReadBatcher>,
    /// Serializes the freeing of VMs in a project, whose transactions would conflict on its quota record.
    freeing_locks: Arc<ProjectLocks>,
    /// Held from counting a project's resources for a quota check until the new resource is written.
    counting_locks: Arc<ProjectLocks>,
    fail_points: FailPoints,
    release_stopped_vms: bool,
}

impl Store {
    pub fn new(client: Client, fail_points: FailPoints, tasks: Tasks) -> Self {
        Self {
            reads: Arc::new(reads::ReadBatcher::new(client.clone(), tasks)),
            client,
            freeing_locks: Arc::new(ProjectLocks::default()),
            counting_locks: Arc::default(),
            release_stopped_vms: false,
            fail_points,
        }
    }

    pub const fn fail_points(&self) -> &FailPoints {
        &self.fail_points
    }

    pub const fn client(&self) -> &Client {
        &self.client
    }

    fn table<T>(&self, prefix: &str) -> Table<T> {
        Table::new(&self.client, prefix).versioned(FORMAT, "version")
    }

    pub async fn get<T: Record>(&self, key: &str) -> Result<Option<Stored<T>>, StoreError> {
        let result = self.reads.get(key).await;
        let kv = result.map_err(while_doing("reading a record"))?;
        kv.as_ref().map(decode).transpose()
    }

    /// Returns up to `limit` records under `prefix` that follow the position `after`, and whether more
    /// remain.
    async fn page<T: Record>(
        &self,
        action: &'static str,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<Stored<T>>, bool), StoreError> {
        let (records, has_more) = self
            .table(prefix)
            .page(after, limit)
            .await
            .map_err(table_error(action))?;
        Ok((records.into_iter().map(Stored::from).collect(), has_more))
    }

    /// Runs a transaction, adding a change feed record for each project whose VMs or operations it writes.
    ///
    /// A transaction that creates a VM, volume or image is also guarded on its project being open, so it
    /// cannot race with the project's deletion. It fails with [`StoreError::ProjectClosed`] if the project is
    /// closed.
    pub async fn txn(&self, action: &'static str, txn: Txn) -> Result<TxnOutcome, StoreError> {
        self.txn_with_vm_change(action, txn, None).await
    }

    /// Like [`Self::txn`], but also lists `vm` as changed although the transaction does not write that VM's
    /// record.
    async fn txn_with_vm_change(
        &self,
        action: &'static str,
        txn: Txn,
        vm: Option<(ProjectId, VmId)>,
    ) -> Result<TxnOutcome, StoreError> {
        let txn = changes::with_change_records(txn, vm)?;
        let Some(project) = project::creates_in(&txn) else {
            return self.client.txn(txn).await.map_err(while_doing(action));
        };
        let txn = txn
            .when([is_open(project)])
            .otherwise([Op::get(closed_key(project))]);
        let outcome = self.client.txn(txn).await.map_err(while_doing(action))?;
        // The read of the project's closed marker is the last operation of the failure branch.
        if !outcome.succeeded && outcome.get(outcome.responses.len().saturating_sub(1)).is_some() {
            return Err(StoreError::ProjectClosed);
        }
        Ok(outcome)
    }
}

/// Decodes a record, refusing format versions that this build does not know.
pub fn decode<T: Record>(kv: &KeyValue) -> Result<Stored<T>, StoreError> {
    let damaged = |reason: String| StoreError::Damaged {
        key: kv.key_text().into_owned(),
        reason,
    };
    FORMAT.check_json(kv.key_text(), "version", &kv.value)?;
    let value: T = serde_json::from_slice(&kv.value).map_err(|error| damaged(error.to_string()))?;
    Ok(Stored {
        value,
        revision: kv.mod_revision,
    })
}

/// Returns the operation that writes `value` to `key`.
pub fn encode<T: Record>(key: &str, value: &T) -> Result<Op, StoreError> {
    let bytes = serde_json::to_vec(value).map_err(|error| StoreError::Damaged {
        key: key.to_owned(),
        reason: error.to_string(),
    })?;
    Ok(Op::put(key, bytes))
}

/// Returns a guard that `key` is still at `revision`. Revision 0 requires that the key does not exist.
pub fn unchanged(key: &str, revision: i64) -> Compare {
    Compare::mod_revision(key).equal(revision)
}

/// Returns the key-value pairs that the transaction's operation at `index` read.
pub(crate) fn response_kvs(outcome: &TxnOutcome, index: usize) -> &[KeyValue] {
    match outcome.responses.get(index) {
        Some(OpOutcome::Get { kvs }) => kvs,
        _ => &[],
    }
}

impl Store {
    pub async fn list_all<T: Record>(&self, prefix: &str) -> Result<Vec<Stored<T>>, StoreError> {
        let listing = self.client().list(prefix).await;
        let listing = listing.map_err(while_doing("listing records"))?;
        listing.kvs.iter().map(decode).collect()
    }

    /// Like [`Self::commit`], with one fail point before the commit and one after it.
    #[hearth_service::boxed]
    pub async fn commit_with_fail_points(
        &self,
        points: [&'static str; 2],
        action: &'static str,
        change: WriteSet,
    ) -> Result<bool, StoreError> {
        self.fail_points.reach(points[0]).await;
        let committed = self.commit(action, change).await?;
        self.fail_points.reach(points[1]).await;
        Ok(committed)
    }

    /// Applies the writes of `change` atomically. Returns false, and writes nothing, if one of its guards
    /// fails.
    pub async fn commit(&self, action: &'static str, change: WriteSet) -> Result<bool, StoreError> {
        let txn = Txn::new().when(change.guards).then(change.writes);
        Ok(self.txn(action, txn).await?.succeeded)
    }
}

/// Runs an optimistic read-modify-write `attempt` until it returns a value. `Ok(None)` means that its
/// transaction lost a conflict and is retried. Fails with [`StoreError::Contended`] when the retries are
/// exhausted.
pub async fn retry<T, E, F>(action: &'static str, mut attempt: impl FnMut() -> F) -> Result<T, E>
where
    E: From<StoreError>,
    F: Future<Output = Result<Option<T>, E>>,
{
    let mut retry = chainfire_client::Retry::new();
    while retry.attempt().await.is_ok() {
        if let Some(result) = attempt().await? {
            return Ok(result);
        }
    }
    Err(StoreError::Contended { action }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let kv = KeyValue {
            key: "/k".into(),
            value: r#"{"version":99}"#.into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        };
        let error = ApiError::from(decode::<records::VmRecord>(&kv).unwrap_err());
        assert!(
            error.to_string().contains("`/k` has format version 99"),
            "{error}"
        );
    }
}
