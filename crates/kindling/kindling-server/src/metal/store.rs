//! Stores the records and installation reports of bare-metal machines in Chainfire.

use std::collections::BTreeMap;

use chainfire_client::wire::etcdserverpb::RangeRequest;
use chainfire_client::{Op, Stored, Table, TableError, Txn};
use hearth_service::error::ApiError;
use hearth_service::format::Format;
use kindling_client::metal::{LogEntry, Mac};

use super::record::{MetalRecord, VERSION};
use crate::store::{FORMAT, NO_LEASE, Store};

const METAL_FORMAT: Format = Format::new("the Kindling record", VERSION);
const METAL_PREFIX: &str = "/kindling/v1/metal/";
/// Key prefix of installation reports, which are keyed by machine and sequence number.
const LOG_PREFIX: &str = "/kindling/v1/metallogs/";
/// Number of reports retained per machine.
const MAX_LOG_ENTRIES: u64 = 200;

/// Zero-pads a sequence number so that keys sort in numeric order.
pub(super) fn log_name(number: u64) -> String {
    format!("{number:010}")
}

impl Store {
    fn metal_table(&self) -> Table<MetalRecord> {
        Table::new(self.client(), METAL_PREFIX).versioned(METAL_FORMAT, "v")
    }

    fn log_table(&self, machine: &Mac) -> Table<LogEntry> {
        Table::new(self.client(), &format!("{LOG_PREFIX}{machine}/")).versioned(FORMAT, "v")
    }

    /// Returns Chainfire's cluster ID, which changes when a backup is restored. Every response header has the
    /// ID, so this reads an arbitrary key.
    pub(crate) async fn cluster_id(&self) -> Result<u64, ApiError> {
        let request = RangeRequest {
            key: METAL_PREFIX.into(),
            serializable: true,
            ..RangeRequest::default()
        };
        let response = self.client().range(request).await.map_err(TableError::from)?;
        Ok(response.header.map_or(0, |header| header.cluster_id))
    }

    /// Reads a machine's record. An approval or wipe that came back with a restored backup is dropped, so
    /// that it does not overwrite the disks a second time.
    pub(crate) async fn metal(&self, machine: &Mac) -> Result<Option<Stored<MetalRecord>>, ApiError> {
        let mut record = self.metal_table().get(&machine.to_string()).await?;
        if let Some(stored) = &mut record
            && stored.value.decision_cluster_id.is_some()
        {
            stored.value.withdraw_stale_decision(self.cluster_id().await?);
        }
        Ok(record)
    }

    /// Reads the records of all machines, and drops restored decisions as [`Self::metal`] does.
    pub(crate) async fn all_metal(&self) -> Result<BTreeMap<Mac, Stored<MetalRecord>>, ApiError> {
        let cluster_id = self.cluster_id().await?;
        let mut records = BTreeMap::new();
        for mut stored in self.metal_table().list().await? {
            stored.value.withdraw_stale_decision(cluster_id);
            let machine = stored
                .name
                .parse::<Mac>()
                .map_err(|error| ApiError::internal("reading the address of a machine", error))?;
            records.insert(machine, stored);
        }
        Ok(records)
    }

    /// Writes a record if it is still at `revision`, and returns false otherwise.
    pub(crate) async fn put_metal(
        &self,
        machine: &Mac,
        revision: i64,
        record: &MetalRecord,
    ) -> Result<bool, ApiError> {
        self.commit(self.put_metal_txn(machine, revision, record)?).await
    }

    /// Like [`Self::put_metal`], but the same transaction appends the record's latest report to the log, and
    /// trims the log.
    pub(crate) async fn put_metal_with_report(
        &self,
        machine: &Mac,
        revision: i64,
        record: &MetalRecord,
    ) -> Result<bool, ApiError> {
        let mut txn = self.put_metal_txn(machine, revision, record)?;
        if let Some(entry) = record.last_report() {
            let log = self.log_table(machine);
            txn = txn.then([log.put_op(&log_name(entry.number), entry, NO_LEASE)?]);
            if let Some(expired) = entry.number.checked_sub(MAX_LOG_ENTRIES) {
                txn = txn.then([Op::delete(log.key(&log_name(expired)))]);
            }
        }
        self.commit(txn).await
    }

    fn put_metal_txn(&self, machine: &Mac, revision: i64, record: &MetalRecord) -> Result<Txn, ApiError> {
        let table = self.metal_table();
        let name = machine.to_string();
        let put = table.put_op(&name, record, NO_LEASE)?;
        Ok(Txn::new().when([table.unchanged(&name, revision)]).then([put]))
    }

    /// Deletes a record and its log if the record is still at `revision`, and returns false otherwise.
    pub(crate) async fn forget_metal(&self, machine: &Mac, revision: i64) -> Result<bool, ApiError> {
        let table = self.metal_table();
        let name = machine.to_string();
        let changes = [
            Op::delete(table.key(&name)),
            Op::delete_prefix(self.log_table(machine).key("")),
        ];
        self.commit(Txn::new().when([table.unchanged(&name, revision)]).then(changes))
            .await
    }

    /// Returns the machine's reports with a sequence number above `after`.
    pub(crate) async fn metal_log(&self, machine: &Mac, after: u64) -> Result<Vec<LogEntry>, ApiError> {
        let entries = self
            .log_table(machine)
            .list()
            .await?
            .into_iter()
            .map(|stored| stored.value);
        Ok(entries.filter(|entry| entry.number > after).collect())
    }
}
