//! Machines in Chainfire.

use std::collections::BTreeMap;

use chainfire_client::{Client, Compare, Op, Txn};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::Format;
use hearth_types::Name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::record::{MachineRecord, VERSION};

const FORMAT: Format = Format::new("the Kindling record", VERSION);
pub(crate) const MACHINES: &str = "/kindling/v1/machines/";
/// Machines that were removed, by the name in their certificates.
pub(crate) const REFUSED: &str = "/kindling/v1/refused/";

/// A record with the revision of its last change.
#[derive(Clone, Debug)]
pub(crate) struct Kept {
    pub(crate) record: MachineRecord,
    pub(crate) revision: i64,
}

/// Says whose certificates are refused.
#[derive(Serialize, Deserialize)]
struct RefusedRecord {
    v: u32,
    node: Name,
}

/// The records. Clones share the connections.
#[derive(Clone, Debug)]
pub(crate) struct Store(Client);

pub(crate) fn failed(error: chainfire_client::Error) -> ApiError {
    let kind = match error.kind() {
        kind @ (ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => kind,
        _ => return ApiError::internal("reading or writing the machines", error),
    };
    ApiError::new(kind, "the store does not answer now")
        .hint("try again; `hearth status` shows what runs")
        .source(error)
}

fn key(node: &Name) -> String {
    format!("{MACHINES}{node}")
}

pub(crate) fn json(value: &impl Serialize) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(value).map_err(|error| ApiError::internal("writing a record", error))
}

/// Parses a record, unless a newer build wrote it.
pub(crate) fn read<T: DeserializeOwned>(kv: &chainfire_client::KeyValue) -> Result<T, ApiError> {
    FORMAT
        .check_json(kv.key_text(), "v", &kv.value)
        .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))?;
    serde_json::from_slice(&kv.value)
        .map_err(|error| ApiError::internal("reading the record of a machine", error))
}

fn record(kv: &chainfire_client::KeyValue) -> Result<Kept, ApiError> {
    Ok(Kept {
        record: read(kv)?,
        revision: kv.mod_revision,
    })
}

impl Store {
    pub(crate) const fn new(client: Client) -> Self {
        Self(client)
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.0
    }

    pub(crate) async fn machine(&self, node: &Name) -> Result<Option<Kept>, ApiError> {
        let kv = self.0.get(key(node)).await.map_err(failed)?;
        kv.as_ref().map(record).transpose()
    }

    pub(crate) async fn machines(&self) -> Result<BTreeMap<Name, Kept>, ApiError> {
        let listing = self.0.list(MACHINES).await.map_err(failed)?;
        let mut machines = BTreeMap::new();
        for kv in &listing.kvs {
            let text = kv.key_text();
            let name = text.strip_prefix(MACHINES).unwrap_or_default().parse();
            let name = name.map_err(|error| ApiError::internal("reading the name of a machine", error))?;
            machines.insert(name, record(kv)?);
        }
        Ok(machines)
    }

    /// Keeps a record if nothing has changed since `revision` (0: there was none). False when something has.
    pub(crate) async fn keep(
        &self,
        node: &Name,
        revision: i64,
        record: &MachineRecord,
    ) -> Result<bool, ApiError> {
        let same = Compare::mod_revision(key(node)).equal(revision);
        let never_refused = Compare::absent(format!("{REFUSED}{}", record.machine));
        let txn = Txn::new()
            .when([same, never_refused])
            .then([Op::put(key(node), json(record)?)]);
        self.commit(txn).await
    }

    /// Forgets a machine, and refuses its certificates if it may have any. False when its record has changed.
    pub(crate) async fn remove(&self, node: &Name, kept: &Kept) -> Result<bool, ApiError> {
        let mut changes = vec![Op::delete(key(node))];
        if kept.record.address().is_some() {
            let refused = RefusedRecord {
                v: VERSION,
                node: node.clone(),
            };
            let key = format!("{REFUSED}{}", kept.record.machine);
            changes.push(Op::put(key, json(&refused)?));
        }
        let same = Compare::mod_revision(key(node)).equal(kept.revision);
        self.commit(Txn::new().when([same]).then(changes)).await
    }

    /// Refuses the certificates of a machine whose record may be gone.
    pub(crate) async fn refuse(&self, machine: &str) -> Result<(), ApiError> {
        let node = machine.rsplit_once('-').map_or(machine, |(node, _)| node);
        let Ok(node) = node.parse() else { return Ok(()) };
        let record = json(&RefusedRecord { v: VERSION, node })?;
        let put = Op::put(format!("{REFUSED}{machine}"), record);
        self.commit(Txn::new().then([put])).await.map(drop)
    }

    /// False also when it cannot be known whether it was done: the caller looks again.
    pub(crate) async fn commit(&self, txn: Txn) -> Result<bool, ApiError> {
        match self.0.txn(txn).await {
            Ok(outcome) => Ok(outcome.succeeded),
            Err(chainfire_client::Error::UnknownOutcome { .. }) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let kv = chainfire_client::KeyValue {
            key: "/k".into(),
            value: r#"{"v":2}"#.into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        };
        let error = record(&kv).unwrap_err();
        assert!(error.to_string().contains("`/k` has format version 2"), "{error}");
    }
}
