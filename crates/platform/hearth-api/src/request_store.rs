//! Storage in Chainfire for a service's idempotency records, resource locks and audit outbox.
//!
//! ```text
//! PREFIX/keys/DIGEST    an idempotency record; its lease expires after 24 hours
//! PREFIX/locks/DIGEST   held during a conditional update of one resource
//! PREFIX/audit/...      audit records that Aegis has not collected yet
//! ```

use std::fmt;
use std::sync::Arc;

use axum::http::request::Parts;
use chainfire_client::Client;
use hearth_service::error::ApiError;
use hearth_service::tasks::Tasks;

use crate::audit::Outbox;
use crate::record_budget::RecordBudget;
use crate::routes::Route;

type Authenticate = dyn Fn(&Parts) -> Result<String, ApiError> + Send + Sync;

/// A service's key prefix in Chainfire, together with the function that authenticates its requests.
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
    /// Creates a store under `prefix`, which must end with a slash and contain no other data. `authenticate`
    /// returns a stable name for a request's caller. Idempotency keys are scoped to that name, so those of
    /// different callers never collide.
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

    /// Returns the outbox if the requests to `route` are audited.
    pub(crate) fn outbox_for(&self, route: &Route) -> Option<&Outbox> {
        if route.rules.is_audited {
            self.outbox.as_ref()
        } else {
            None
        }
    }

    /// Disables audit records, for tests that run without Chainfire.
    #[must_use]
    pub fn without_audit(mut self) -> Self {
        self.outbox = None;
        self
    }

    /// Encrypts the idempotency records with a secret that all servers of the service share. This is required
    /// if requests or responses carry secrets: otherwise anyone with a backup of Chainfire could decrypt a
    /// record by guessing its idempotency key.
    #[must_use]
    pub fn sealed(mut self, key: &[u8]) -> Self {
        self.seal_key = key.into();
        self
    }
}
