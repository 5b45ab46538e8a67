//! Machines that have no system yet, in Chainfire.

use std::collections::BTreeMap;

use chainfire_client::{Compare, KeyValue, Op, Txn};
use hearth_service::error::ApiError;
use kindling_client::metal::{LogEntry, Mac};

use super::record::MetalRecord;
use crate::store::{Store, failed, json, read};

const METAL: &str = "/kindling/v1/metal/";
/// Their reports, by machine and number.
const LOGS: &str = "/kindling/v1/metallogs/";
/// Reports that are remembered of a machine.
const MAX_LOG: u64 = 200;

/// A record with the revision of its last change.
#[derive(Clone, Debug)]
pub(crate) struct Kept {
    pub(crate) record: MetalRecord,
    pub(crate) revision: i64,
}

fn key(machine: &Mac) -> String {
    format!("{METAL}{machine}")
}

/// Numbers sort as text.
fn log_key(machine: &Mac, number: u64) -> String {
    format!("{LOGS}{machine}/{number:010}")
}

fn kept(kv: &KeyValue) -> Result<Kept, ApiError> {
    Ok(Kept {
        record: read(kv)?,
        revision: kv.mod_revision,
    })
}

impl Store {
    pub(crate) async fn metal(&self, machine: &Mac) -> Result<Option<Kept>, ApiError> {
        let kv = self.client().get(key(machine)).await.map_err(failed)?;
        kv.as_ref().map(kept).transpose()
    }

    pub(crate) async fn all_metal(&self) -> Result<BTreeMap<Mac, Kept>, ApiError> {
        let listing = self.client().list(METAL).await.map_err(failed)?;
        let mut machines = BTreeMap::new();
        for kv in &listing.kvs {
            let text = kv.key_text();
            let machine = text.strip_prefix(METAL).unwrap_or_default().parse();
            let machine =
                machine.map_err(|error| ApiError::internal("reading the address of a machine", error))?;
            machines.insert(machine, kept(kv)?);
        }
        Ok(machines)
    }

    /// Keeps a record, and its last report if that is new, unless something has changed since `revision` (0: there was
    /// none): then false.
    pub(crate) async fn keep_metal(
        &self,
        machine: &Mac,
        revision: i64,
        record: &MetalRecord,
        reported: bool,
    ) -> Result<bool, ApiError> {
        let mut changes = vec![Op::put(key(machine), json(record)?)];
        if let Some(entry) = record.last().filter(|_| reported) {
            changes.push(Op::put(log_key(machine, entry.number), json(entry)?));
            if let Some(old) = entry.number.checked_sub(MAX_LOG) {
                changes.push(Op::delete(log_key(machine, old)));
            }
        }
        let same = Compare::mod_revision(key(machine)).equal(revision);
        self.commit(Txn::new().when([same]).then(changes)).await
    }

    pub(crate) async fn forget_metal(&self, machine: &Mac, revision: i64) -> Result<bool, ApiError> {
        let changes = [
            Op::delete(key(machine)),
            Op::delete_prefix(format!("{LOGS}{machine}/")),
        ];
        let same = Compare::mod_revision(key(machine)).equal(revision);
        self.commit(Txn::new().when([same]).then(changes)).await
    }

    /// What it has reported after number `after`.
    pub(crate) async fn metal_log(&self, machine: &Mac, after: u64) -> Result<Vec<LogEntry>, ApiError> {
        let listing = self.client().list(format!("{LOGS}{machine}/")).await;
        let mut entries: Vec<LogEntry> = vec![];
        for kv in &listing.map_err(failed)?.kvs {
            entries.push(read(kv)?);
        }
        entries.retain(|entry| entry.number > after);
        Ok(entries)
    }
}
