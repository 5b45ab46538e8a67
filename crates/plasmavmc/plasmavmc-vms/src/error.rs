//! The API errors that several kinds of request share.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use plasmavmc_core::{Explain, OverQuota, VolumeRequestError};

pub fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

pub fn precondition(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message)
}

pub(crate) fn over_quota(excess: &OverQuota) -> ApiError {
    ApiError::new(ErrorKind::ResourceExhausted, excess.to_string())
        .hint("request less, delete unused resources or ask for a higher quota; see `hearth quota show`")
}

pub fn contended() -> ApiError {
    ApiError::new(ErrorKind::Unavailable, "too many concurrent changes").hint("try again")
}

/// Formats an error and its hint as one line.
pub fn describe_error(error: &ApiError) -> String {
    match &error.hint {
        Some(hint) => format!("{}; {hint}", error.message),
        None => error.message.clone(),
    }
}

/// Converts a validation error into an `InvalidArgument` error.
pub fn validation_error(error: &impl Explain) -> ApiError {
    explained_error(ErrorKind::InvalidArgument, error)
}

pub(crate) fn explained_error(kind: ErrorKind, error: &impl Explain) -> ApiError {
    let explanation = error.explain();
    let api_error = ApiError::new(kind, explanation.message);
    match explanation.hint {
        Some(hint) => api_error.hint(hint),
        None => api_error,
    }
}

pub(crate) fn vm_name_taken(name: &Name, project: &Name, holder: VmId) -> ApiError {
    let message = format!("VM `{name}` already exists in project `{project}` ({holder})");
    ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name, or delete that VM first")
}

/// Converts a rejected volume change into an API error.
pub fn volume_error(error: &VolumeRequestError) -> ApiError {
    let kind = match error {
        VolumeRequestError::Class(_) | VolumeRequestError::Size(_) | VolumeRequestError::Shrinks(_) => {
            ErrorKind::InvalidArgument
        }
        VolumeRequestError::TooMany => ErrorKind::ResourceExhausted,
        VolumeRequestError::Deleting
        | VolumeRequestError::InUse(_)
        | VolumeRequestError::Attached
        | VolumeRequestError::Detaching
        | VolumeRequestError::NotAttached
        | VolumeRequestError::WrongNode { .. }
        | VolumeRequestError::Boot
        | VolumeRequestError::Frozen
        | VolumeRequestError::PinsHaVm => ErrorKind::FailedPrecondition,
    };
    explained_error(kind, error)
}

/// Returns the error for purging a VM or volume that is already being moved to the trash.
pub(crate) fn already_deleting(name: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        format!("`{name}` is already being moved to the trash"),
    )
    .hint("destroy it with `hearth trash purge` when that has finished")
}
