//! The state that the handlers share.

use std::sync::Arc;

use axum::extract::FromRef;
use iam_client::Authorizer;

use crate::catalog::Catalog;

/// What handlers share.
#[derive(Clone, FromRef)]
pub(crate) struct App {
    pub(crate) authorizer: Authorizer,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) public_pd: Arc<[String]>,
}
