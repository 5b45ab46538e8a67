//! Backups that the cluster takes, stores and restores.
//!
//! ```text
//!   request or schedule --> job record + operation --> runner (one elected server) --> repository
//!                                                        '--> transfer --> the VM's node
//! ```
//!
//! It does not know HTTP routes, or how a node reads a disk.
//!
//! Entry points: [`Backups`], and one module per resource.
//!
//! Invariants: the repository alone says which backups exist; a project's backups are in the namespace of its id, so a
//! later project of the same name does not see them; passphrases and S3 keys are stored sealed and never reach a node.

#![allow(
    missing_docs,
    missing_debug_implementations,
    reason = "internal to plasmavmc-server"
)]

pub mod catalog;
pub mod cluster;
pub mod garbage;
pub mod health;
pub mod jobs;
pub mod location;
pub mod metadata;
pub mod probe;
pub mod repositories;
pub mod rescue;
pub mod restore;
pub mod retention;
pub mod scheduler;
pub mod schedules;
pub mod targets;

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use axum::extract::FromRef;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::Name;
use iam_client::Authorizer;
use plasmavmc_vms::App;
use plasmavmc_vms::vm::invalid;

pub use self::repositories::Repositories;

/// The server's state, with the backup repositories. Clones share it.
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

/// Starts the background tasks of the server that others reach at `address`.
pub fn spawn(app: &Backups, address: SocketAddr) {
    app.repositories.set_address(address);
    let server = app.clone();
    app.tasks().spawn("backup jobs", Kind::Background, async move {
        tokio::select! {
            () = jobs::runner::run(&server, address) => {}
            () = probe::answer_forever(server.store(), address) => {}
            () = cluster::publish_spec_forever(&server) => {}
            () = rescue::run(&server) => {}
            () = server.tasks().stopping() => {}
        }
        Ok(())
    });
}

fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))
}

fn precondition(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message)
}

fn contended() -> ApiError {
    ApiError::new(ErrorKind::Unavailable, "too many concurrent changes").hint("try again")
}

/// An error with its hint, as one line.
fn describe(error: &ApiError) -> String {
    match &error.hint {
        Some(hint) => format!("{}; {hint}", error.message),
        None => error.message.clone(),
    }
}

fn size_text(bytes: u64) -> String {
    match bytes {
        0..0x10_0000 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        0x10_0000..0x2_8000_0000 => format!("{} MiB", bytes >> 20),
        _ => format!("{} GiB", bytes >> 30),
    }
}
