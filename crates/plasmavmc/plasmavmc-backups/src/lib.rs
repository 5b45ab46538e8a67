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
//! A *target* is a directory or S3 bucket that holds one encrypted repository. A *restore drill* is a cluster
//! that was restored as a test while the original still runs, and that writes to no repository.
//!
//! Invariants:
//!
//! - The repository is the only source of truth for which backups exist.
//! - A project's backups are stored in a namespace named after its id, so a later project of the same name
//!   cannot see them.
//! - Passphrases and S3 keys are stored encrypted, and are never sent to a node. A node that is backed up gets
//!   only the key of its project's chunk ids.

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

mod app;
pub mod catalog;
pub mod cluster;
pub mod contents;
mod database;
mod download_limiter;
mod export_reader;
pub mod garbage;
pub mod health;
mod integrity;
pub mod jobs;
pub mod location;
pub mod metadata;
mod name;
pub mod probe;
mod projects;
mod quota;
pub mod remote;
pub mod repositories;
pub mod rescue;
pub mod restore;
pub mod retention;
mod schedule_settings;
pub mod scheduler;
pub mod schedules;
mod snapshots;
mod target_lookup;
pub mod targets;

use std::net::SocketAddr;

use plasmavmc_store::background::{BackgroundTask, Term};

pub use self::app::Backups;
pub use self::repositories::Repositories;

/// Returns the background tasks that run on every server. `address` is where the other servers reach this
/// one.
pub fn background_tasks(app: &Backups, address: SocketAddr) -> Vec<BackgroundTask> {
    app.repositories.set_servers(remote::Servers {
        store: app.store().clone(),
        identity: app.hub().identity().clone(),
        own_address: address,
    });
    let mut tasks = vec![probe::task(app.store(), address), cluster::node::task(app)];
    if !app.repositories.is_drill() {
        tasks.extend([rescue::task(app), integrity::reports::task(app)]);
    }
    tasks
}

/// Returns the background tasks that run only on the leader.
pub fn leader_tasks(app: &Backups, term: &Term) -> Vec<BackgroundTask> {
    let mut tasks = vec![cluster::job::task(app, term), cluster::restore::import::task(app)];
    if !app.repositories.is_drill() {
        tasks.extend([
            scheduler::task(app, term),
            garbage::task(app),
            integrity::assessment::task(app),
        ]);
        let scrub_interval = app.config().scrub_interval();
        tasks.extend(scrub_interval.map(|interval| integrity::scrub::task(app, interval)));
    }
    tasks
}
