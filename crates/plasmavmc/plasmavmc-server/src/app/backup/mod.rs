//! Backups that the cluster takes, stores and restores.
//!
//! ```text
//!   request or schedule --> job record + operation --> runner (one elected server) --> repository
//!                                                        '--> transfer --> the VM's node
//! ```
//!
//! Invariants: the repository alone says which backups exist; a project's backups are in the namespace of its id, so a
//! later project of the same name does not see them; passphrases and S3 keys are stored sealed and never reach a node.

pub(crate) mod catalog;
pub(crate) mod cluster;
mod garbage;
pub(crate) mod health;
pub(crate) mod jobs;
mod location;
mod metadata;
mod probe;
mod repositories;
mod rescue;
pub(crate) mod restore;
mod retention;
mod scheduler;
pub(crate) mod schedules;
pub(crate) mod targets;

use std::net::SocketAddr;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::Name;

pub(crate) use self::repositories::Repositories;
use super::App;
use super::vm::invalid;

/// Starts the background tasks of the server that others reach at `address`.
pub(crate) fn spawn(app: &App, address: SocketAddr) {
    app.0.repositories.set_address(address);
    let server = app.clone();
    app.tasks().spawn("backup jobs", Kind::Background, async move {
        tokio::select! {
            () = jobs::runner::run(&server, address) => {}
            () = probe::answer_forever(&server.0.store, address) => {}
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
