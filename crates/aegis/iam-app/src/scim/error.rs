//! The error types of SCIM.

use hearth_service::error::{ApiError, ErrorKind};

/// The `scimType` of a 400 response (RFC 7644 section 3.12). It is attached to the [`ApiError`] as its
/// source.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ScimType {
    #[error("invalidFilter")]
    InvalidFilter,
    #[error("invalidPath")]
    InvalidPath,
    #[error("invalidSyntax")]
    InvalidSyntax,
    #[error("invalidValue")]
    InvalidValue,
    #[error("mutability")]
    Mutability,
    #[error("noTarget")]
    NoTarget,
}

impl ScimType {
    pub(super) fn error(self, message: impl Into<String>) -> ApiError {
        ApiError::new(ErrorKind::InvalidArgument, message).source(self)
    }
}
