//! The Chainfire backend of the store.
//!
//! Values under [`SECRET_PREFIX`] are encrypted with the seal key, with their storage key as associated data.
//! Without the seal key, Chainfire's data, log and backups reveal only ciphertext, and a value that is copied
//! to another key fails to decrypt.

use std::sync::Arc;

use chainfire_client::wire::etcdserverpb::{RangeRequest, range_request};
use chainfire_client::{Client, Compare, Error, KeyValue, Op, Txn, prefix_end};

use super::{Commit, StoreError, StoredEntry};
use crate::seal::Sealer;

/// The key prefix under which values are encrypted.
pub(crate) const SECRET_PREFIX: &str = "/aegis/v1/secret/";

/// A Chainfire client that encrypts and decrypts secret records transparently.
#[derive(Clone, Debug)]
pub struct ChainfireStore {
    client: Client,
    sealer: Arc<Sealer>,
}

fn to_store_error(error: Error) -> StoreError {
    match error {
        Error::UnknownOutcome { .. } => StoreError::Unknown(error),
        other => StoreError::Chainfire(other),
    }
}

impl ChainfireStore {
    /// Creates a store that encrypts secret records with `sealer`.
    #[must_use]
    pub fn new(client: Client, sealer: Arc<Sealer>) -> Self {
        Self { client, sealer }
    }

    fn decode_entry(&self, kv: &KeyValue) -> Result<StoredEntry, StoreError> {
        let key = kv.key_text().into_owned();
        let value = if key.starts_with(SECRET_PREFIX) {
            let plaintext = self.sealer.open(key.as_bytes(), &kv.value);
            plaintext.ok_or_else(|| StoreError::Sealed(key.clone()))?
        } else {
            kv.value.to_vec()
        };
        Ok(StoredEntry {
            key,
            value,
            mod_revision: kv.mod_revision,
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<StoredEntry>, StoreError> {
        let entry = self.client.get(key).await.map_err(to_store_error)?;
        entry.as_ref().map(|kv| self.decode_entry(kv)).transpose()
    }

    pub(super) async fn cluster_id(&self) -> Result<u64, StoreError> {
        // Only the response header is needed, so any key will do.
        let request = RangeRequest {
            key: SECRET_PREFIX.into(),
            ..RangeRequest::default()
        };
        let reply = self.client.range(request).await.map_err(to_store_error)?;
        Ok(reply.header.map_or(0, |header| header.cluster_id))
    }

    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<StoredEntry>, StoreError> {
        let listing = self.client.list(prefix).await.map_err(to_store_error)?;
        listing.kvs.iter().map(|kv| self.decode_entry(kv)).collect()
    }

    pub(super) async fn list_descending(
        &self,
        prefix: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let range_end = before.map_or_else(
            || prefix_end(prefix.as_bytes()),
            |before| before.to_owned().into(),
        );
        let range = RangeRequest {
            key: prefix.to_owned().into(),
            range_end,
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            sort_order: range_request::SortOrder::Descend.into(),
            sort_target: range_request::SortTarget::Key.into(),
            ..RangeRequest::default()
        };
        let reply = self.client.range(range).await.map_err(to_store_error)?;
        let kvs = reply.kvs.into_iter().map(KeyValue::from);
        kvs.map(|kv| self.decode_entry(&kv)).collect()
    }

    pub(super) async fn list_from(
        &self,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let range = RangeRequest {
            key: from.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            ..RangeRequest::default()
        };
        let reply = self.client.range(range).await.map_err(to_store_error)?;
        let kvs = reply.kvs.into_iter().map(KeyValue::from);
        kvs.map(|kv| self.decode_entry(&kv)).collect()
    }

    pub(super) async fn commit(&self, commit: Commit) -> Result<i64, StoreError> {
        let guards = commit
            .guards
            .iter()
            .map(|(key, revision)| Compare::mod_revision(key).equal(*revision));
        let deletes = commit.deletes.iter().map(Op::delete);
        let mut puts = Vec::with_capacity(commit.puts.len());
        for (key, value) in &commit.puts {
            if key.starts_with(SECRET_PREFIX) {
                let sealed = self.sealer.seal(key.as_bytes(), value);
                puts.push(Op::put(
                    key,
                    sealed.ok_or_else(|| StoreError::Sealed(key.clone()))?,
                ));
            } else {
                puts.push(Op::put(key, value));
            }
        }
        let prefixes = commit.delete_prefixes.iter().map(Op::delete_prefix);
        let txn = Txn::new().when(guards).then(deletes.chain(prefixes).chain(puts));
        let outcome = self.client.txn(txn).await.map_err(to_store_error)?;
        if outcome.succeeded {
            Ok(outcome.revision)
        } else {
            Err(StoreError::Conflict)
        }
    }
}
