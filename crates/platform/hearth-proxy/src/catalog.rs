//! The services' OpenAPI documents and the routes derived from them. The documents are fetched on demand, so
//! an idle proxy does no work.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_service::tasks::{TaskError, chain};
use serde_json::Value;

use crate::backend::Backend;
use crate::routes::Routes;

/// How long a complete snapshot is cached. A service may restart with new endpoints in the meantime.
const MAX_AGE: Duration = Duration::from_secs(30);
/// Minimum time between attempts while a document is missing.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct Catalog {
    current: Mutex<Arc<Snapshot>>,
    /// When the last refresh ended. The lock is held during a refresh, so that concurrent requests share it.
    refreshed_at: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// Indexed by backend. The last fetched document is kept while its service is down.
    documents: Vec<Option<Arc<Value>>>,
    pub(crate) routes: Routes,
}

impl Snapshot {
    pub(crate) fn document(&self, backend: usize) -> Option<&Value> {
        self.documents.get(backend)?.as_deref()
    }

    /// Returns the index of the first backend whose document has never been fetched.
    pub(crate) fn first_missing(&self) -> Option<usize> {
        self.documents.iter().position(Option::is_none)
    }
}

impl Catalog {
    pub(crate) fn current(&self) -> Arc<Snapshot> {
        self.current
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the snapshot, refreshing it first if it is stale or incomplete.
    pub(crate) async fn refresh_if_stale(&self, backends: &[Backend]) -> Arc<Snapshot> {
        let mut refreshed_at = self.refreshed_at.lock().await;
        let old = self.current();
        let max_age = if old.first_missing().is_some() {
            RETRY_INTERVAL
        } else {
            MAX_AGE
        };
        if refreshed_at.is_some_and(|at| at.elapsed() < max_age) {
            return old;
        }

        let results = join_all(backends.iter().map(fetch)).await;
        let mut new = Snapshot::default();
        for (index, (backend, result)) in backends.iter().zip(results).enumerate() {
            let document = match result {
                Ok(document) => Some(Arc::new(document)),
                Err(error) => {
                    tracing::debug!(
                        service = backend.name,
                        error = chain(&*error),
                        "no OpenAPI document"
                    );
                    // Keep the previous document, if there is one.
                    old.documents.get(index).cloned().flatten()
                }
            };
            if let Some(document) = &document {
                new.routes.add(index, document);
            }
            new.documents.push(document);
        }
        let new = Arc::new(new);
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = new.clone();
        *refreshed_at = Some(Instant::now());
        new
    }
}

async fn fetch(backend: &Backend) -> Result<Value, TaskError> {
    let (status, body) = backend.fetch("/openapi.json").await?;
    let document: Value = serde_json::from_slice(&body)?;
    if !status.is_success() || !document["paths"].is_object() {
        return Err(format!("the response ({status}) is not an OpenAPI document").into());
    }
    Ok(document)
}
