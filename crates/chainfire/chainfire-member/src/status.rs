//! Converts errors to the gRPC statuses that etcd returns.

use chainfire_core::{Code, OpError};
use tonic::Status;

/// A refusal as it goes over the wire.
pub fn status(error: OpError) -> Status {
    let code = match error.code() {
        Code::InvalidArgument => tonic::Code::InvalidArgument,
        Code::NotFound => tonic::Code::NotFound,
        Code::PermissionDenied => tonic::Code::PermissionDenied,
        Code::ResourceExhausted => tonic::Code::ResourceExhausted,
        Code::FailedPrecondition => tonic::Code::FailedPrecondition,
        Code::OutOfRange => tonic::Code::OutOfRange,
        Code::Unavailable => tonic::Code::Unavailable,
        Code::DataLoss => tonic::Code::DataLoss,
        Code::Canceled => tonic::Code::Cancelled,
        Code::DeadlineExceeded => tonic::Code::DeadlineExceeded,
        Code::Unauthenticated => tonic::Code::Unauthenticated,
    };
    Status::new(code, error.text())
}

/// Storage failed under a read: the log has the detail, the caller what etcd would say.
pub fn storage_status<E: std::error::Error>(error: &E) -> Status {
    tracing::error!(%error, "stored state cannot be read");
    status(OpError::Corrupt)
}
