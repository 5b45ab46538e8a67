//! The errors of the store, and how API clients see them.

use chainfire_client::TableError;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::VersionError;

/// An error from a `Store` operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error("{action}")]
    Chainfire {
        action: &'static str,
        #[source]
        source: chainfire_client::Error,
    },
    #[error("the record at `{key}` cannot be read: {reason}")]
    Damaged { key: String, reason: String },
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("{action} failed after too many conflicting changes")]
    Contended { action: &'static str },
    #[error("the project is being deleted")]
    ProjectClosed,
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match &error {
            StoreError::Chainfire { source, .. } => match source.kind() {
                kind @ (ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => Self::new(
                    kind,
                    "Chainfire is unavailable, so the request may or may not have taken effect",
                )
                .hint("retry it with the same idempotency key; `hearth status` shows the cluster's health")
                .source(error),
                kind @ ErrorKind::ResourceExhausted => Self::new(
                    kind,
                    format!("Chainfire is rejecting writes: {source}"),
                )
                .hint(
                    "delete what you no longer need; `hearth status` tells an administrator how to add space",
                )
                .source(error),
                _ => Self::internal("accessing Chainfire", error),
            },
            StoreError::Damaged { .. } => {
                Self::new(ErrorKind::DataLoss, "a stored record is corrupt").source(error)
            }
            StoreError::ProjectClosed => iam_client::projects::closed_error(),
            StoreError::Version(_) => Self::new(ErrorKind::FailedPrecondition, error.to_string()),
            StoreError::Contended { .. } => Self::new(ErrorKind::Unavailable, "too many concurrent changes")
                .hint("try again")
                .source(error),
        }
    }
}

/// Returns a `map_err` closure that adds a description of the failed action, such as "listing images", to a
/// Chainfire error.
pub fn while_doing(action: &'static str) -> impl FnOnce(chainfire_client::Error) -> StoreError {
    move |source| StoreError::Chainfire { action, source }
}

pub(crate) fn table_error(action: &'static str) -> impl FnOnce(TableError) -> StoreError {
    move |error| match error {
        TableError::Chainfire(source) => StoreError::Chainfire { action, source },
        TableError::Invalid { key, source } => StoreError::Damaged {
            key,
            reason: source.to_string(),
        },
        TableError::Version(error) => error.into(),
        TableError::Contended(_) => StoreError::Contended { action },
    }
}

/// Whether the failed write may have been applied anyway.
pub(crate) fn is_outcome_unknown(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Chainfire {
            source: chainfire_client::Error::UnknownOutcome { .. },
            ..
        }
    )
}
