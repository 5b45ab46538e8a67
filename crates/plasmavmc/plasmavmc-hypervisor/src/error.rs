//! The error type of this crate. Its messages are written for the operator who has to act on them.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::qemu_errors::{self, QmpErrorKind};

/// Failure of an operation on a machine.
#[derive(Debug, thiserror::Error)]
pub enum HypervisorError {
    /// The specification contains an unusable value.
    #[error("invalid machine specification: {0}")]
    Invalid(String),
    /// No backend of that name is registered.
    #[error("no hypervisor `{name}` on this node; it has {available}")]
    Unknown {
        name: String,
        /// The registered names, separated by commas.
        available: String,
    },
    /// A start was requested while the machine's process is running.
    #[error("machine `{0}` is already running")]
    AlreadyRunning(String),
    /// The machine's state does not allow the requested action.
    #[error("machine `{machine}` is {state}: it cannot {action}")]
    WrongState {
        machine: String,
        state: &'static str,
        /// The requested action, as a verb phrase.
        action: &'static str,
    },
    /// Another operation is using the disks. The same request may succeed later.
    #[error("{0}")]
    Busy(&'static str),
    /// The hypervisor does not support the operation.
    #[error("{hypervisor} cannot {operation}")]
    Unsupported {
        hypervisor: &'static str,
        /// The requested operation, and what to do instead.
        operation: String,
    },
    /// The hypervisor's API rejected a request.
    #[error("{program} refused `{request}`: {message}")]
    Refused {
        program: &'static str,
        /// A summary of the request.
        request: String,
        /// The hypervisor's error message.
        message: String,
    },
    /// The image is unsafe or unusable as a base image.
    #[error("image `{path}` is refused: {reason}")]
    BadImage { path: PathBuf, reason: String },
    /// A program on the host failed.
    #[error("{program} failed: {message}")]
    Program {
        program: &'static str,
        /// The program's error message, or its exit status.
        message: String,
    },
    /// The monitor of a running machine failed or sent an unexpected response.
    #[error("monitor of the machine: {0}")]
    Monitor(String),
    /// QEMU's monitor rejected a command.
    #[error("monitor of the machine: {command}: {description}")]
    Qmp {
        command: &'static str,
        kind: QmpErrorKind,
        description: String,
    },
    /// `qemu-img` cannot lock an image, because another process has it open.
    #[error("qemu-img failed: {message}")]
    ImageLocked { message: String },
    /// An operation timed out.
    #[error("{operation} took longer than {limit_ms} ms")]
    Timeout { operation: &'static str, limit_ms: u64 },
    /// A merge or copy would use the space reserved for guests and the cluster's stores.
    #[error(
        "not enough space for `{path}`: {} MiB are free, and it needs at least {} MiB including the reserve; free space on that file system",
        .free_bytes >> 20,
        (.needed_bytes + crate::space::RESERVE_BYTES).div_ceil(1 << 20)
    )]
    NoSpace {
        /// The file being written.
        path: PathBuf,
        /// The free space on that file's file system.
        free_bytes: u64,
        /// The number of bytes still to be written, if known.
        needed_bytes: u64,
    },
    /// A file or process operation failed.
    #[error("cannot {action} `{path}`")]
    Io {
        /// The failed action, as a verb.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl HypervisorError {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Whether QEMU's monitor rejected a command for this reason.
    pub(crate) fn is_qmp(&self, expected: QmpErrorKind) -> bool {
        matches!(self, Self::Qmp { kind, .. } if *kind == expected)
    }

    /// Whether the host's disk is full. Retrying will not help until an operator frees space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            Self::Program { message, .. } => qemu_errors::is_disk_full(message),
            _ => false,
        }
    }
}

pub(crate) fn timed_out(operation: &'static str, limit: Duration) -> HypervisorError {
    HypervisorError::Timeout {
        operation,
        limit_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
    }
}
