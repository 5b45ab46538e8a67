//! What projects own: the kinds of resources, their quotas, and how Aegis asks the services about them.
//!
//! Aegis closes a project before it counts the resources, and a transaction that creates one requires [`is_open`]. So a creation
//! that races with the project's deletion is either counted or refused.

mod kinds;
mod limits;
mod rest;
pub mod service;
pub mod wire;

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};

pub use kinds::{KindInfo, ResourceKind, Service};
pub use limits::{DEFAULT_QUOTA_KEY, Limits, QuotaRecord, quota_key};

/// The markers of projects that are deleted, or are being deleted.
pub const CLOSED_PROJECTS: &str = "/aegis/v1/public/closed-projects/";
const PLACEHOLDER_PREFIX: &str = "deleted-";

/// The key that exists while a project accepts no new resources.
#[must_use]
pub fn closed_key(project: ProjectId) -> String {
    format!("{CLOSED_PROJECTS}{project}")
}

/// The condition of a transaction that creates a resource.
#[must_use]
pub fn is_open(project: ProjectId) -> Compare {
    Compare::absent(closed_key(project))
}

/// The error of a creation in a closed project.
#[must_use]
pub fn closed_error() -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "the project is being deleted and accepts no new resources",
    )
    .hint("`hearth project list` shows whether it still exists")
}

/// The project name that a deleted project's resources carry, which frees the real one.
#[must_use]
#[expect(
    clippy::expect_used,
    reason = "the prefix and 32 hexadecimal digits are a DNS label"
)]
pub fn placeholder_name(project: ProjectId) -> Name {
    format!("{PLACEHOLDER_PREFIX}{}", project.as_uuid().simple())
        .parse()
        .expect("a valid name")
}

/// Whether this is a [`placeholder_name`]. No project can have one.
#[must_use]
pub fn is_placeholder(name: &Name) -> bool {
    name.as_str()
        .strip_prefix(PLACEHOLDER_PREFIX)
        .is_some_and(|id| id.len() == 32 && id.parse::<ProjectId>().is_ok())
}
