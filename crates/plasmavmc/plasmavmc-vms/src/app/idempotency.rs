//! Idempotent requests. A request that is repeated with the same idempotency key is executed once and always
//! gets the same response.
//!
//! The request's record is written in the same transaction as its change, on the condition that no such
//! record exists. A retry therefore always finds the record of a committed change, even after a crash. Of two
//! concurrent attempts, the second fails its transaction, reads the record and returns the first attempt's
//! response. A rejected request changes nothing and leaves no record.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::operation::idempotency::RequestRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Store, WriteSet, encode, keys, retry};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

pub use hearth_api::IdempotencyKey;

/// The idempotency state of one request. If the request has no idempotency key, nothing is stored or looked
/// up.
pub struct IdempotentRequest<'a> {
    store: &'a Store,
    keyed: Option<KeyedRequest>,
}

/// A request that has an idempotency key.
#[derive(Clone, Debug)]
pub struct KeyedRequest {
    /// The database key of the request's record.
    record_key: String,
    /// The name of the API call, such as `stop_vm`.
    call: &'static str,
    /// Digest of the call and its arguments, which detects reuse of the key for a different request.
    sha256: String,
    /// Differs from `sha256` if the request names a resource by ID. A job that stores the response knows only
    /// the arguments, with names in place of the IDs.
    arguments_sha256: String,
}

impl KeyedRequest {
    pub fn record_key(&self) -> &str {
        &self.record_key
    }

    /// Returns the write that stores the response, with a guard that fails if the key has already been used.
    pub fn write_set<T: Serialize>(&self, response: &T) -> Result<WriteSet, ApiError> {
        let response = serde_json::to_value(response)
            .map_err(|error| ApiError::internal("storing the response of a request", error))?;
        let record = RequestRecord {
            version: VERSION,
            call: self.call.to_owned(),
            sha256: self.sha256.clone(),
            response,
            at_ms: now_ms(),
        };
        Ok(WriteSet {
            guards: vec![Compare::absent(&self.record_key)],
            writes: vec![encode(&self.record_key, &record)?],
        })
    }
}

impl<'a> IdempotentRequest<'a> {
    /// Creates the idempotency state of a request. Keys are scoped to `project`, or to the cluster if it is
    /// `None`. `arguments` must contain everything that distinguishes this request from another request of
    /// the same `call`.
    pub fn new(
        store: &'a Store,
        project: Option<ProjectId>,
        key: &IdempotencyKey,
        call: &'static str,
        arguments: &impl Serialize,
    ) -> Result<Self, ApiError> {
        let Some(key) = key.0.as_deref() else {
            return Ok(Self { store, keyed: None });
        };
        let arguments_sha256 = sha256_of(&(call, arguments))?;
        let sha256 = match hearth_api::references::request_digest() {
            Some(request) => sha256_of(&(call, request))?,
            None => arguments_sha256.clone(),
        };
        let keyed = KeyedRequest {
            record_key: keys::request(project, key),
            call,
            sha256,
            arguments_sha256,
        };
        Ok(Self {
            store,
            keyed: Some(keyed),
        })
    }

    /// Executes the request at most once. Returns the stored response if there is one, and otherwise calls
    /// `attempt`. An attempt returns `Ok(None)` after a conflict, and is then repeated. Its transaction must
    /// include [`Self::write_set`].
    pub async fn run<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ApiError>
    where
        T: DeserializeOwned,
        F: Future<Output = Result<Option<T>, ApiError>>,
    {
        retry("a request", || async {
            if let Some(stored) = self.stored_response().await? {
                return Ok(Some(stored));
            }
            let error = match attempt().await {
                Ok(response) => return Ok(response),
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            // The attempt may have failed because a concurrent duplicate of this request just took the name
            // or the remaining quota. In that case, return the duplicate's response.
            match self.stored_response().await? {
                Some(stored) => Ok(Some(stored)),
                None => Err(error),
            }
        })
        .await
    }

    /// Returns the stored response if this request was already executed. Fails if the key was used for a
    /// different request.
    pub async fn stored_response<T: DeserializeOwned>(&self) -> Result<Option<T>, ApiError> {
        let Some(keyed) = &self.keyed else {
            return Ok(None);
        };
        let Some(record) = self.store.request(&keyed.record_key).await? else {
            return Ok(None);
        };
        if ![&keyed.sha256, &keyed.arguments_sha256].contains(&&record.value.sha256) {
            return Err(key_reused_error(&record.value.call));
        }
        let response = serde_json::from_value(record.value.response);
        response
            .map(Some)
            .map_err(|error| ApiError::internal("reading the stored response of an earlier request", error))
    }

    /// Returns the guard and write to include in the transaction that executes the request.
    pub fn write_set<T: Serialize>(&self, response: &T) -> Result<WriteSet, ApiError> {
        match &self.keyed {
            Some(keyed) => keyed.write_set(response),
            None => Ok(WriteSet::default()),
        }
    }

    pub(crate) fn keyed(&self) -> Option<KeyedRequest> {
        self.keyed.clone()
    }

    /// Stores the response of a request that needs no change, provided that `guards` hold. Returns `false` if
    /// a guard failed or a concurrent duplicate stored its response first.
    pub async fn store_response<T: Serialize>(
        &self,
        response: &T,
        guards: Vec<Compare>,
    ) -> Result<bool, ApiError> {
        if self.keyed.is_none() {
            return Ok(true);
        }
        let mut write_set = self.write_set(response)?;
        write_set.guards.extend(guards);
        Ok(self.store.store_response(write_set).await?)
    }

    /// Returns the database key of the request's record, if the request has an idempotency key.
    pub fn record_key(&self) -> Option<&str> {
        self.keyed.as_ref().map(KeyedRequest::record_key)
    }
}

/// Returns the error for an idempotency key that was already used for a different request.
pub(crate) fn key_reused_error(call: &str) -> ApiError {
    let message = format!("this idempotency key was already used for a different request ({call})");
    ApiError::new(ErrorKind::Conflict, message).hint("use a new key for a new request")
}

pub(crate) fn sha256_of(arguments: &impl Serialize) -> Result<String, ApiError> {
    let bytes =
        serde_json::to_vec(arguments).map_err(|error| ApiError::internal("reading the request", error))?;
    Ok(hex::encode(Sha256::digest(bytes)))
}
