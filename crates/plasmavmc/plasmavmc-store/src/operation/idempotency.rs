//! Idempotency records, which hold the request digest and the response for each idempotency key.
//!
//! A record is written in the same transaction as the change that it describes. It is never modified, and the
//! reconciler eventually deletes it.

use chainfire_client::Txn;
use serde::{Deserialize, Serialize};

use crate::db::codec::Record;
use crate::{Store, StoreError, Stored, WriteSet};

/// A request that was executed under an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    pub version: u32,
    /// The call, such as `stop_vm`.
    pub call: String,
    /// SHA-256 of call, target and body.
    pub sha256: String,
    /// The response body.
    #[serde(rename = "answer")]
    pub response: serde_json::Value,
    /// When the request was executed, by the clock of the server that executed it.
    pub at_ms: i64,
}

impl Record for RequestRecord {}

impl Store {
    /// Returns the idempotency record stored at `key`.
    pub async fn request(&self, key: &str) -> Result<Option<Stored<RequestRecord>>, StoreError> {
        self.get(key).await
    }

    /// Stores the response to a request that changed nothing else. Returns false if a guard fails.
    pub async fn store_response(&self, write_set: WriteSet) -> Result<bool, StoreError> {
        let txn = Txn::new().when(write_set.guards).then(write_set.writes);
        Ok(self.txn("keeping an answer", txn).await?.succeeded)
    }
}
