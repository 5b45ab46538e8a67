//! The resources that projects own: their kinds, their quotas, and the API through which Aegis queries the
//! services that store them.
//!
//! To delete a project, Aegis closes it first and then counts its resources. Every transaction that creates a
//! resource includes the condition [`is_open`]. A creation that races with the deletion is therefore either
//! counted or rejected.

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

/// The condition that every transaction that creates a resource must include.
#[must_use]
pub fn is_open(project: ProjectId) -> Compare {
    Compare::absent(closed_key(project))
}

/// The error for an attempt to create a resource in a closed project.
#[must_use]
pub fn closed_error() -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "the project is being deleted and accepts no new resources",
    )
    .hint("`hearth project list` shows whether it still exists")
}

/// The project name under which a deleted project's resources are stored, so that the real name can be
/// reused.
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

/// Returns whether `name` is a [`placeholder_name`]. No real project can have such a name.
#[must_use]
pub fn is_placeholder(name: &Name) -> bool {
    name.as_str()
        .strip_prefix(PLACEHOLDER_PREFIX)
        .is_some_and(|id| id.len() == 32 && id.parse::<ProjectId>().is_ok())
}
