//! Stores machine records and revocations in Chainfire.

use std::collections::BTreeMap;

use chainfire_client::{Client, Compare, Op, Stored, Table, TableError, Txn};
use hearth_service::error::ApiError;
use hearth_service::format::Format;
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::record::{MachineRecord, VERSION};

pub(crate) const FORMAT: Format = Format::new("the Kindling record", VERSION);
pub(crate) const MACHINES_PREFIX: &str = "/kindling/v1/machines/";
/// Revocations of removed machines, keyed by the machine name in their certificates.
pub(crate) const REVOKED_PREFIX: &str = "/kindling/v1/refused/";
/// Idempotency records and locks of the REST API.
pub(crate) const REQUESTS_PREFIX: &str = "/kindling/v1/requests/";

/// The revision of a record that does not exist. A write that expects it creates the record.
pub(crate) const ABSENT_REVISION: i64 = 0;
/// The lease ID of a record that never expires.
pub(crate) const NO_LEASE: i64 = 0;

/// The revocation of one machine's certificates.
#[derive(Serialize, Deserialize)]
struct RevocationRecord {
    v: u32,
    node: Name,
}

/// Kindling's tables in Chainfire. Clones share the connections.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    machines: Table<MachineRecord>,
    revocations: Table<RevocationRecord>,
}

pub(crate) fn encode_json(value: &impl Serialize) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(value).map_err(|error| ApiError::internal("encoding JSON", error))
}

impl Store {
    pub(crate) fn new(client: &Client) -> Self {
        Self {
            machines: Table::new(client, MACHINES_PREFIX).versioned(FORMAT, "v"),
            revocations: Table::new(client, REVOKED_PREFIX),
        }
    }

    pub(crate) const fn client(&self) -> &Client {
        self.machines.client()
    }

    pub(crate) async fn machine(&self, node: &Name) -> Result<Option<Stored<MachineRecord>>, ApiError> {
        Ok(self.machines.get(node.as_str()).await?)
    }

    pub(crate) async fn machines(&self) -> Result<BTreeMap<Name, Stored<MachineRecord>>, ApiError> {
        let mut machines = BTreeMap::new();
        for stored in self.machines.list().await? {
            let node: Name = stored
                .name
                .parse()
                .map_err(|error| ApiError::internal("reading the name of a machine", error))?;
            machines.insert(node, stored);
        }
        Ok(machines)
    }

    /// Returns the names of the revoked machines. Only the keys are read, so a record in an unknown format
    /// cannot hide a revocation.
    pub(crate) async fn revoked(&self) -> Result<Vec<String>, ApiError> {
        let listing = self
            .client()
            .list(REVOKED_PREFIX)
            .await
            .map_err(TableError::from)?;
        let keys = listing.kvs.iter().map(|kv| kv.key_text());
        Ok(keys
            .filter_map(|key| key.strip_prefix(REVOKED_PREFIX).map(str::to_owned))
            .collect())
    }

    /// Writes a record if its revision is still `revision` ([`ABSENT_REVISION`] if it must not exist).
    /// Returns `false` if the write failed this check or its outcome is unknown.
    ///
    /// The transaction also requires that the machine is not revoked, so a writer that races with a removal
    /// cannot recreate the record.
    pub(crate) async fn put(
        &self,
        node: &Name,
        revision: i64,
        record: &MachineRecord,
    ) -> Result<bool, ApiError> {
        let not_revoked = Compare::absent(self.revocations.key(&record.machine));
        let txn = Txn::new()
            .when([self.machines.unchanged(node.as_str(), revision), not_revoked])
            .then([self.machines.put_op(node.as_str(), record, NO_LEASE)?]);
        self.commit(txn).await
    }

    /// Deletes a machine's record. If the machine was admitted and so may have certificates, the same
    /// transaction revokes them. Returns `false` if the record has changed or the outcome is unknown.
    pub(crate) async fn remove(&self, node: &Name, stored: &Stored<MachineRecord>) -> Result<bool, ApiError> {
        let mut changes = vec![Op::delete(self.machines.key(node.as_str()))];
        let was_admitted = stored.value.address().is_some();
        if was_admitted {
            changes.push(self.revoke_op(&stored.value.machine, node.clone())?);
        }
        let unchanged = self.machines.unchanged(node.as_str(), stored.revision);
        self.commit(Txn::new().when([unchanged]).then(changes)).await
    }

    /// Revokes the certificates of a machine, whether or not it still has a record. A malformed machine name
    /// is ignored.
    pub(crate) async fn revoke(&self, machine: &str) -> Result<(), ApiError> {
        // A machine name is the node name, a hyphen and a random suffix.
        let node = machine.rsplit_once('-').map_or(machine, |(node, _)| node);
        let Ok(node) = node.parse() else { return Ok(()) };
        self.commit(Txn::new().then([self.revoke_op(machine, node)?]))
            .await
            .map(drop)
    }

    fn revoke_op(&self, machine: &str, node: Name) -> Result<Op, TableError> {
        self.revocations
            .put_op(machine, &RevocationRecord { v: VERSION, node }, NO_LEASE)
    }

    /// Commits `txn` and returns whether its conditions held. An unknown outcome also returns `false`, so the
    /// caller must read again to learn the state.
    pub(crate) async fn commit(&self, txn: Txn) -> Result<bool, ApiError> {
        match self.client().txn(txn).await {
            Ok(outcome) => Ok(outcome.succeeded),
            Err(chainfire_client::Error::UnknownOutcome { .. }) => Ok(false),
            Err(error) => Err(TableError::from(error).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use chainfire_client::ClientConfig;

    use super::*;

    #[tokio::test]
    async fn a_newer_format_is_refused() {
        let kv = chainfire_client::KeyValue {
            key: "/k".into(),
            value: r#"{"v":2}"#.into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        };
        // The client connects lazily, and this test sends no request.
        let client = Client::connect(&ClientConfig::new(["127.0.0.1:2379"]), None).unwrap();
        let error = Store::new(&client).machines.decode(&kv).unwrap_err();
        assert!(error.to_string().contains("`/k` has format version 2"), "{error}");
    }
}
