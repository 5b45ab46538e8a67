//! The state that the handlers share.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::FromRef;
use hearth_service::error::ApiError;
use hearth_types::Labels;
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

impl App {
    /// Returns the labels of the databases that have any, by keyspace.
    pub(crate) async fn labels(&self) -> Result<BTreeMap<u32, Labels>, ApiError> {
        // Until labels are supported, the placement driver may be of a release that cannot be asked for them.
        if !hearth_api::labels::is_supported(&self.chainfire).await? {
            return Ok(BTreeMap::new());
        }
        Ok(self.catalog.pd().database_labels().await?)
    }
}
