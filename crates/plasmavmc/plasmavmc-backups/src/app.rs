//! The state that all backup requests, jobs and background tasks share.

use std::ops::Deref;
use std::sync::Arc;

use axum::extract::FromRef;
use futures::future::BoxFuture;
use hearth_api::dry_run::DryRunState;
use hearth_service::error::ApiError;
use iam_client::Authorizer;
use plasmavmc_vms::App;

use crate::repositories::Repositories;

/// The server's shared state, extended with the backup repositories. Clones refer to the same state.
#[derive(Clone)]
pub struct Backups {
    app: App,
    pub(crate) repositories: Arc<Repositories>,
}

impl Backups {
    pub fn new(app: App, repositories: Repositories) -> Self {
        Self {
            app,
            repositories: Arc::new(repositories),
        }
    }
}

impl DryRunState for Backups {
    fn for_dry_run(&self) -> BoxFuture<'_, Result<Self, ApiError>> {
        Box::pin(async {
            Ok(Self {
                app: self.app.for_dry_run().await?,
                ..self.clone()
            })
        })
    }

    fn simulate_background_work(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async {
            self.store().simulate_nodes().await?;
            self.nodes().refresh(self.store()).await?;
            Ok(())
        })
    }
}

impl Deref for Backups {
    type Target = App;

    fn deref(&self) -> &App {
        &self.app
    }
}

impl FromRef<Backups> for App {
    fn from_ref(backups: &Backups) -> Self {
        backups.app.clone()
    }
}

impl FromRef<Backups> for Authorizer {
    fn from_ref(backups: &Backups) -> Self {
        backups.authorizer().clone()
    }
}
