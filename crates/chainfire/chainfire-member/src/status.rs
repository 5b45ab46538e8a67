//! Converts errors to the gRPC statuses that etcd returns.

use chainfire_core::{Code, OpError};
use tonic::Status;

/// Converts an [`OpError`] to a status with etcd's code and message.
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

/// Logs a storage failure during a read. Its status is `Unavailable`, on which clients try another member.
pub fn storage_status<E: std::error::Error>(error: &E) -> Status {
    tracing::error!(%error, "stored state cannot be read");
    Status::unavailable("this member cannot read its stored data; use another member, and see its log")
}
