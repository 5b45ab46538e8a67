//! The handle to Chainfire, the replicated key-value store, through which every read and transaction passes.
//!
//! A *guard* is a condition that must hold for a transaction to commit.

use std::sync::Arc;

use chainfire_client::{Client, Op, Table, Txn, TxnOutcome};
use hearth_service::fail_points::FailPoints;
use hearth_service::tasks::Tasks;
use hearth_types::{ProjectId, VmId};
use iam_client::projects::{closed_key, is_open};

use super::changes::with_change_records;
use super::codec::{FORMAT, Record, Stored, decode};
use super::error::{StoreError, table_error, while_doing};
use super::label_indexes::LabelIndexes;
use super::project_locks::ProjectLocks;
use super::reads::ReadBatcher;
use super::write_set::WriteSet;
use crate::keys::{self, owning_project};

/// Key prefixes of the name claims, which keep names unique in a project. Every creation of a VM, volume or
/// image writes such a claim.
const NAME_CLAIM_PREFIXES: [&str; 3] = [keys::VM_NAMES, keys::VOLUME_NAMES, keys::PROJECT_IMAGE_NAMES];

/// Handle to PlasmaVMC's data in Chainfire. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Store {
    pub(crate) client: Client,
    /// Batches concurrent single-key reads.
    reads: Arc<ReadBatcher>,
    /// Serializes the transactions that release deleted VMs of one project. They all write the project's
    /// quota record, and would otherwise conflict.
    pub(crate) freeing_locks: Arc<ProjectLocks>,
    /// Held from counting a project's resources for a quota check until the new resource is written.
    pub(crate) counting_locks: Arc<ProjectLocks>,
    pub(crate) label_indexes: Arc<LabelIndexes>,
    pub(crate) fail_points: FailPoints,
    /// Whether a stopped VM gives its vCPUs and memory back to its node.
    pub(crate) release_stopped_vms: bool,
}

impl Store {
    pub fn new(client: Client, fail_points: FailPoints, tasks: Tasks) -> Self {
        Self {
            reads: Arc::new(ReadBatcher::new(client.clone(), tasks)),
            client,
            freeing_locks: Arc::new(ProjectLocks::default()),
            counting_locks: Arc::default(),
            label_indexes: Arc::default(),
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
    pub(crate) async fn page<T: Record>(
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
    pub(crate) async fn txn_with_vm_change(
        &self,
        action: &'static str,
        txn: Txn,
        vm: Option<(ProjectId, VmId)>,
    ) -> Result<TxnOutcome, StoreError> {
        let txn = with_change_records(txn, vm)?;
        let Some(project) = creates_in(&txn) else {
            return self.client.txn(txn).await.map_err(while_doing(action));
        };

        // If the transaction fails, its failure branch also reads the key that marks the project as closed.
        // That read tells a closed project from any other failed guard.
        let txn = txn
            .when([is_open(project)])
            .otherwise([Op::get(closed_key(project))]);
        let outcome = self.client.txn(txn).await.map_err(while_doing(action))?;
        let closed_marker_index = outcome.responses.len().saturating_sub(1);
        if !outcome.succeeded && outcome.get(closed_marker_index).is_some() {
            return Err(StoreError::ProjectClosed);
        }
        Ok(outcome)
    }

    pub async fn list_all<T: Record>(&self, prefix: &str) -> Result<Vec<Stored<T>>, StoreError> {
        let listing = self.client().list(prefix).await;
        let listing = listing.map_err(while_doing("listing records"))?;
        listing.kvs.iter().map(decode).collect()
    }

    /// Like [`Self::commit`], with one fail point before the commit and one after it.
    #[hearth_service::boxed]
    pub async fn commit_with_fail_points(
        &self,
        fail_points: [&'static str; 2],
        action: &'static str,
        change: WriteSet,
    ) -> Result<bool, StoreError> {
        let [before_commit, after_commit] = fail_points;
        self.fail_points.reach(before_commit).await;
        let committed = self.commit(action, change).await?;
        self.fail_points.reach(after_commit).await;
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

/// Returns the project in which a transaction creates a VM, volume or image, if it does.
pub(crate) fn creates_in(txn: &Txn) -> Option<ProjectId> {
    txn.written()
        .filter(|(_, is_put)| *is_put)
        .find_map(|(key, _)| owning_project(key, &NAME_CLAIM_PREFIXES))
}
