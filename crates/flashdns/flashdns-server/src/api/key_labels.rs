//! Stores the labels of TSIG keys.
//!
//! A key's own record never changes, because its digest is the key's ID. The labels therefore have a record of
//! their own, outside the prefix that the name servers watch.

use chainfire_client::{Compare, Op, Retry, Table, TableError, Txn};
use flashdns_client::keys::KeyDetails;
use flashdns_core::DnsName;
use flashdns_nameserver::store::keys;
use hearth_api::labels::{self, LabelPatch};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::Format;
use hearth_types::Labels;
use serde::{Deserialize, Serialize};

use super::app::{App, store_error};

const PREFIX: &str = "/flashdns/labels/v1/keys/";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the labels of the TSIG key", VERSION);
const NO_LEASE: i64 = 0;

#[derive(Serialize, Deserialize)]
struct KeyLabelsRecord {
    version: u32,
    /// The ID of the key. An earlier release deletes a key without its labels, which a later key of the same name
    /// must not get.
    key: String,
    labels: Labels,
}

/// Returns the Chainfire key of the labels of the TSIG key `name`.
pub(super) fn key(name: &DnsName) -> String {
    format!("{PREFIX}{name}")
}

impl App {
    fn key_labels(&self) -> Table<KeyLabelsRecord> {
        Table::new(&self.store, PREFIX).versioned(FORMAT, "version")
    }

    /// Returns the operation that stores the labels of the key with this name and ID.
    pub(super) fn put_key_labels(&self, name: &DnsName, id: &str, labels: &Labels) -> Result<Op, ApiError> {
        if labels.is_empty() {
            return Ok(Op::delete(key(name)));
        }
        let record = KeyLabelsRecord {
            version: VERSION,
            key: id.to_owned(),
            labels: labels.clone(),
        };
        Ok(self.key_labels().put_op(&name.to_string(), &record, NO_LEASE)?)
    }

    pub(super) async fn add_key_labels(&self, keys: &mut [KeyDetails]) -> Result<(), ApiError> {
        let records = match &*keys {
            [only] => Vec::from_iter(self.key_labels().get(&only.name).await?),
            _ => self.key_labels().list().await?,
        };
        let keyring = self.keys.load();
        for details in keys {
            let position = records.binary_search_by(|record| record.name.cmp(&details.name));
            let known_key = details
                .name
                .parse::<DnsName>()
                .ok()
                .and_then(|name| keyring.get(&name));
            if let (Ok(position), Some(known_key)) = (position, known_key)
                && records[position].value.key == known_key.id
            {
                details.labels = records[position].value.labels.clone();
            }
        }
        Ok(())
    }

    /// Applies `patch` to the labels of the key with this name and ID, and returns the result.
    pub(super) async fn patch_key_labels(
        &self,
        name: &DnsName,
        id: &str,
        patch: &LabelPatch,
    ) -> Result<Labels, ApiError> {
        let table = self.key_labels();
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(TableError::from)?;
            let stored_key = self.store.get(keys::key(name)).await.map_err(store_error)?;
            let Some(stored_key) = stored_key.filter(|stored| keys::id(&stored.value) == id) else {
                return Err(ApiError::new(
                    ErrorKind::NotFound,
                    format!("the key `{name}` was deleted"),
                ));
            };
            let record = table.get(&name.to_string()).await?;
            let revision = record.as_ref().map_or(0, |record| record.revision);
            let current = record
                .filter(|record| record.value.key == id)
                .map(|record| record.value.labels);
            let new = labels::patched(&current.unwrap_or_default(), patch)?;
            let unchanged = [
                table.unchanged(&name.to_string(), revision),
                Compare::mod_revision(keys::key(name)).equal(stored_key.mod_revision),
            ];
            let txn = Txn::new()
                .when(unchanged)
                .then([self.put_key_labels(name, id, &new)?]);
            if self.store.txn(txn).await.map_err(store_error)?.succeeded {
                return Ok(new);
            }
        }
    }
}
