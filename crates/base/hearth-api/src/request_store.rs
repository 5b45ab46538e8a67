//! Where a service keeps the state of idempotent and conditional requests.
//!
//! ```text
//! PREFIX/keys/DIGEST    an idempotency record; its lease ends after 24 hours
//! PREFIX/locks/DIGEST   held during a conditional update of one resource
//! PREFIX/audit/...      audit records that wait for Aegis
//! ```

use std::fmt;
use std::sync::Arc;

use axum::http::request::Parts;
use chainfire_client::Client;
use hearth_service::error::ApiError;
use hearth_service::tasks::Tasks;

use crate::audit::Outbox;
use crate::record_budget::RecordBudget;

type Authenticate = dyn Fn(&Parts) -> Result<String, ApiError> + Send + Sync;

/// A service's prefix in Chainfire, and how it authenticates a request.
#[derive(Clone)]
pub struct RequestStore {
    pub(crate) client: Client,
    pub(crate) prefix: &'static str,
    pub(crate) outbox: Option<Outbox>,
    pub(crate) budget: RecordBudget,
    pub(crate) tasks: Tasks,
    pub(crate) authenticate: Arc<Authenticate>,
    pub(crate) seal_key: Arc<[u8]>,
}

impl fmt::Debug for RequestStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestStore")
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

impl RequestStore {
    /// Keeps records under `prefix`, which ends with a slash and holds nothing else. `authenticate` returns a stable
    /// name of a request's caller: the keys of different callers never meet.
    pub fn new(
        client: &Client,
        prefix: &'static str,
        tasks: &Tasks,
        authenticate: impl Fn(&Parts) -> Result<String, ApiError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            client: client.clone(),
            prefix,
            outbox: Some(Outbox::new(client, prefix, tasks)),
            budget: RecordBudget::default(),
            tasks: tasks.clone(),
            authenticate: Arc::new(authenticate),
            seal_key: Arc::default(),
        }
    }

    /// Writes no audit records, for tests without Chainfire.
    #[must_use]
    pub fn without_audit(mut self) -> Self {
        self.outbox = None;
        self
    }

    /// Encrypts the records with a secret that all servers of the service share. Required where requests or responses
    /// carry secrets: without it, guessing the idempotency key opens a record in a backup.
    #[must_use]
    pub fn sealed(mut self, key: &[u8]) -> Self {
        self.seal_key = key.into();
        self
    }
}
