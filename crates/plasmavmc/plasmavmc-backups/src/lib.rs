//! Creates, stores and restores the cluster's backups.
//!
//! ```text
//!   request or schedule --> job record + operation --> job runner (on the leader) ---> repository
//!                                                        '--> transfer --> the VM's node
//! ```
//!
//! This crate does not know about HTTP routes, or how a node reads a disk.
//!
//! Entry points: [`Backups`], and one module per resource.
//!
//! Invariants:
//!
//! - The repository is the only source of truth for which backups exist.
//! - A project's backups are stored in a namespace named after its id, so a later project of the same name
//!   cannot see them.
//! - Passphrases and S3 keys are stored encrypted, and are never sent to a node.

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

pub mod catalog;
pub mod cluster;
pub mod contents;
mod database;
pub mod garbage;
pub mod health;
pub mod jobs;
pub mod location;
pub mod metadata;
pub mod probe;
mod projects;
mod quota;
pub mod repositories;
pub mod rescue;
pub mod restore;
pub mod retention;
pub mod scheduler;
pub mod schedules;
mod snapshots;
pub mod targets;

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use axum::extract::FromRef;
use futures::future::BoxFuture;
use hearth_api::dry_run::DryRunState;
use hearth_service::error::ApiError;
use hearth_types::Name;
use iam_client::Authorizer;
use plasmavmc_store::background::{BackgroundTask, Term};
use plasmavmc_vms::App;
use plasmavmc_vms::error::{contended, describe_error, invalid, precondition};

pub use self::repositories::Repositories;

/// The server's shared state, extended with the backup repositories. Clones refer to the same state.
#[derive(Clone)]
pub struct Backups {
    app: App,
    repositories: Arc<Repositories>,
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

/// Returns the background tasks that run on every server. `address` is where the other servers reach this
/// one.
pub fn background_tasks(app: &Backups, address: SocketAddr) -> Vec<BackgroundTask> {
    app.repositories.set_address(address);
    let mut tasks = vec![probe::task(app.store(), address), cluster::node::task(app)];
    tasks.extend((!app.repositories.is_drill()).then(|| rescue::task(app)));
    tasks
}

/// Returns the background tasks that run only on the leader.
pub fn leader_tasks(app: &Backups, term: &Term) -> Vec<BackgroundTask> {
    let mut tasks = vec![cluster::job::task(app, term), cluster::restore::import::task(app)];
    if !app.repositories.is_drill() {
        tasks.extend([scheduler::task(app, term), garbage::task(app)]);
    }
    tasks
}

fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))
}
