//! Notifications by mail and webhook.
//!
//! Notifications are needed most when Chainfire is down, so sending does not depend on it. Each monitor keeps
//! an encrypted copy of the settings and its own ledger on disk. Among the monitors that respond to each
//! other, the first by node name is the sender.

mod channel;
mod deliver;
mod local_file;
mod notifier;
mod silence;
pub(crate) mod silence_api;
#[cfg(test)]
mod silence_tests;
mod store;
mod target;
pub(crate) mod target_api;
mod template;

use hearth_service::error::{ApiError, ErrorKind};

pub(crate) use self::notifier::{Notifier, spawn};

const LIST_PERMISSION: &str = "cluster.notification.list";
const SET_PERMISSION: &str = "cluster.notification.set";

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

fn validate_check_name(check: &str) -> Result<(), ApiError> {
    if monitor_core::alerts::is_known(check) {
        return Ok(());
    }
    Err(invalid(format!("unknown check `{check:.64}`"))
        .hint("use `job-failed`, `ha-restart` or a check in docs/guides/health.md"))
}
