//! The state that the handlers share.

use std::sync::Arc;

use axum::extract::FromRef;
use iam_client::Authorizer;

use crate::catalog::Catalog;

#[derive(Clone, FromRef)]
pub(crate) struct App {
    pub(crate) authorizer: Authorizer,
    pub(crate) chainfire: chainfire_client::Client,
    /// Held from counting a project's databases until the new one is added, so that concurrent requests to
    /// this gateway cannot exceed the project's quota.
    pub(crate) admission: Arc<tokio::sync::Mutex<()>>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) public_pd: Arc<[String]>,
}
