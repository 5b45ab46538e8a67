//! Requests that may be repeated: with an idempotency key, the same request is carried out once and answered the same.
//!
//! The record of a request is written in the transaction of its change. So there is no moment at which the change
//! stands and a repetition would not find it, nor one at which two of them run: the second loses its transaction,
//! looks again, and gives the first one's answer. A request that was refused has changed nothing and leaves nothing.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use plasmavmc_store::records::VERSION;
use plasmavmc_store::requests::{RequestRecord, WriteSet};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Store, encode, keys, retry};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

pub use hearth_api::IdempotencyKey;

/// One request.
pub struct Once<'a> {
    store: &'a Store,
    keyed: Option<Keyed>,
}

/// A request that has an idempotency key.
#[derive(Clone, Debug)]
pub struct Keyed {
    /// Where its record is.
    at: String,
    call: &'static str,
    sha256: String,
}

impl Keyed {
    pub fn at(&self) -> &str {
        &self.at
    }

    /// Stores the request's response, unless the key is spent.
    pub fn write_set<T: Serialize>(&self, answer: &T) -> Result<WriteSet, ApiError> {
        let answer = serde_json::to_value(answer)
            .map_err(|error| ApiError::internal("storing the response of a request", error))?;
        let record = RequestRecord {
            version: VERSION,
            call: self.call.to_owned(),
            sha256: self.sha256.clone(),
            answer,
            at_ms: now_ms(),
        };
        Ok(WriteSet {
            guards: vec![Compare::absent(&self.at)],
            writes: vec![encode(&self.at, &record)?],
        })
    }
}

impl<'a> Once<'a> {
    /// A request to something in a project, or of the whole cluster: the same key means nothing elsewhere. `what`
    /// is everything that makes it another request.
    pub fn new(
        store: &'a Store,
        project: Option<ProjectId>,
        key: &IdempotencyKey,
        call: &'static str,
        what: &impl Serialize,
    ) -> Result<Self, ApiError> {
        let Some(key) = key.0.as_deref() else {
            return Ok(Self { store, keyed: None });
        };
        let keyed = Keyed {
            at: keys::request(project, key),
            call,
            sha256: sha256_of(&(call, what))?,
        };
        Ok(Self {
            store,
            keyed: Some(keyed),
        })
    }

    /// Carries the request out once: returns the stored response, or repeats `attempt` as [`retry`] does. Its transaction must
    /// include [`Self::write_set`].
    pub async fn run<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ApiError>
    where
        T: DeserializeOwned,
        F: Future<Output = Result<Option<T>, ApiError>>,
    {
        retry("a request", || async {
            if let Some(earlier) = self.earlier().await? {
                return Ok(Some(earlier));
            }
            let error = match attempt().await {
                Ok(response) => return Ok(response),
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            // The same request may just have taken the name or the last of the quota.
            self.earlier().await?.ok_or(error).map(Some)
        })
        .await
    }

    /// The answer, if this request was carried out before.
    pub async fn earlier<T: DeserializeOwned>(&self) -> Result<Option<T>, ApiError> {
        let Some(keyed) = &self.keyed else {
            return Ok(None);
        };
        let Some(found) = self.store.request(&keyed.at).await? else {
            return Ok(None);
        };
        if found.value.sha256 != keyed.sha256 {
            return Err(other_request(&found.value.call));
        }
        let answer = serde_json::from_value(found.value.answer);
        answer
            .map(Some)
            .map_err(|error| ApiError::internal("reading the stored response of an earlier request", error))
    }

    /// What goes into the transaction that carries it out.
    pub fn write_set<T: Serialize>(&self, answer: &T) -> Result<WriteSet, ApiError> {
        self.keyed
            .as_ref()
            .map_or_else(|| Ok(WriteSet::default()), |keyed| keyed.write_set(answer))
    }

    pub(crate) fn keyed(&self) -> Option<Keyed> {
        self.keyed.clone()
    }

    /// Keeps the answer to a request that found everything as it asks for. False: the same request was faster.
    pub async fn keep<T: Serialize>(&self, answer: &T, guards: Vec<Compare>) -> Result<bool, ApiError> {
        if self.keyed.is_none() {
            return Ok(true);
        }
        let mut write_set = self.write_set(answer)?;
        write_set.guards.extend(guards);
        Ok(self.store.keep_answer(write_set).await?)
    }

    /// Where the record of it is, if it has a key.
    pub fn at(&self) -> Option<&str> {
        self.keyed.as_ref().map(Keyed::at)
    }
}

/// The answer to a key that is spent.
pub(crate) fn other_request(call: &str) -> ApiError {
    let message = format!("this idempotency key was already used for a different request ({call})");
    ApiError::new(ErrorKind::Conflict, message).hint("use a new key for a new request")
}

pub(crate) fn sha256_of(what: &impl Serialize) -> Result<String, ApiError> {
    let bytes = serde_json::to_vec(what).map_err(|error| ApiError::internal("reading the request", error))?;
    Ok(hex::encode(Sha256::digest(bytes)))
}

impl<'a> crate::Scope<'a> {
    /// [`Once::new`] for a request in this project.
    pub fn once(
        &self,
        key: &IdempotencyKey,
        call: &'static str,
        what: &impl Serialize,
    ) -> Result<Once<'a>, ApiError> {
        Once::new(self.store, Some(self.project.id), key, call, what)
    }
}
