//! Errors that many operations return, and the errors of start-up.

use feature_tables::FeatureLevel;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::pki::PkiError;
use hearth_types::Name;
use iam_authz::GraphError;
use iam_client::Denied;

use crate::seal::SealError;
use crate::store::StoreError;

pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

/// Returns the 404 error, which is the same for a missing object and one that the caller may not see.
pub(crate) fn no_such(kind: &str, name: &str) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("there is no {kind} `{name}` that you can access"),
    )
}

pub(crate) fn already_exists(kind: &str, name: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::AlreadyExists,
        format!("{kind} `{name}` already exists"),
    )
}

pub(crate) fn graph_error(error: GraphError) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, error.to_string())
}

/// Maps a denial on a scope to an error, reporting a scope that the caller cannot see as missing.
pub(crate) fn scope_denied(path: &str) -> impl Fn(Denied) -> ApiError + '_ {
    move |denied| match denied {
        Denied::Invisible => no_such("scope", path),
        other => other.into(),
    }
}

/// Minimum length of the bootstrap token. A shorter one was not created by `hearth cluster init`.
pub(crate) const MIN_TOKEN_LENGTH: usize = 16;

/// The reasons why Aegis cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("cannot read from or write to Chainfire")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error("the cluster's CA key does not match its certificate, or cannot be read")]
    Authority(#[from] PkiError),
    #[error("cannot create or read the token signing key")]
    SigningKey,
    #[error("cannot create or read the audit log's signing key")]
    AuditLogKey,
    /// A file is missing at the first start.
    #[error("this is the first start and the {0} cannot be read; `hearth cluster init` creates it")]
    Missing(&'static str),
    #[error(
        "the bootstrap token is shorter than {MIN_TOKEN_LENGTH} characters; `hearth cluster init` creates one"
    )]
    ShortToken,
    /// A newer build has finalized its upgrade.
    #[error(
        "the cluster is at feature level {0}, but this build of Hearth supports only level {newest}; run the newer build, or \
         restore a backup from before the upgrade",
        newest = FeatureLevel::NEWEST
    )]
    NewerCluster(FeatureLevel),
}
