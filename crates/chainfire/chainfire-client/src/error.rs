//! The client's error type, and the classification of gRPC statuses for retries.

use hearth_service::client::never_sent;
use hearth_types::ErrorKind;
use tonic::{Code, Status};

/// Prefix of every error message from an etcd-compatible server.
const ETCD_PREFIX: &str = "etcdserver: ";

/// An error from a call to Chainfire.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The endpoint list is empty or contains an invalid endpoint.
    #[error("chainfire endpoint `{endpoint}` cannot be used: {reason}; expected `host:port`")]
    Endpoint {
        /// The endpoint as configured.
        endpoint: String,
        reason: String,
    },
    /// The members that responded have no leader (an election is in progress, or quorum is lost). Nothing was
    /// applied.
    #[error("chainfire has no leader at the moment; it needs a majority of its members")]
    NoLeader,
    /// Every endpoint was unreachable or rejected the call. Nothing was applied.
    #[error("no chainfire endpoint responds: {detail}")]
    Unavailable {
        /// The error from the last endpoint tried.
        detail: String,
    },
    /// The requested revision is no longer stored.
    #[error("the requested revision has been compacted")]
    Compacted,
    /// This client's identity may not access one of the keys.
    #[error("chainfire refuses this identity access to the key: permission denied")]
    PermissionDenied,
    /// The lease does not exist or has expired.
    #[error("the lease does not exist or has expired")]
    LeaseNotFound,
    /// A read got no response before its deadline.
    #[error("the request to chainfire timed out")]
    Timeout,
    /// A write was sent but no response arrived, so it may or may not have been applied. Read the current
    /// state before retrying.
    #[error("the outcome of the write is unknown: {detail}")]
    UnknownOutcome {
        /// The underlying failure.
        detail: String,
    },
    /// Any other error from the server, with the server's message.
    #[error("{message}")]
    Etcd {
        code: Code,
        /// The server's text, such as `etcdserver: duplicate key given in txn request`.
        message: String,
    },
}

impl Error {
    /// Returns the error kind that the calling service should use in its own HTTP or gRPC response.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Endpoint { .. } => ErrorKind::InvalidArgument,
            Error::NoLeader | Error::Unavailable { .. } | Error::UnknownOutcome { .. } => {
                ErrorKind::Unavailable
            }
            Error::Timeout => ErrorKind::DeadlineExceeded,
            Error::Compacted => ErrorKind::FailedPrecondition,
            Error::PermissionDenied => ErrorKind::PermissionDenied,
            Error::LeaseNotFound => ErrorKind::NotFound,
            Error::Etcd { code, .. } => match code {
                Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidArgument,
                Code::NotFound => ErrorKind::NotFound,
                Code::FailedPrecondition => ErrorKind::FailedPrecondition,
                Code::ResourceExhausted => ErrorKind::ResourceExhausted,
                Code::Unavailable => ErrorKind::Unavailable,
                Code::Unauthenticated => ErrorKind::Unauthenticated,
                Code::PermissionDenied => ErrorKind::PermissionDenied,
                Code::DataLoss => ErrorKind::DataLoss,
                Code::Unimplemented => ErrorKind::Unimplemented,
                _ => ErrorKind::Internal,
            },
        }
    }

    /// Whether a learner was not promoted because it has not yet caught up with the leader.
    pub fn is_learner_behind(&self) -> bool {
        self.has_etcd_text("in sync with leader")
    }

    /// Whether a change of the membership was refused because the started members would not form a quorum.
    pub fn lacks_started_members(&self) -> bool {
        self.has_etcd_text("not enough started members")
    }

    /// etcd's protocol tells errors of the same code apart only by their text.
    fn has_etcd_text(&self, text: &str) -> bool {
        matches!(self, Error::Etcd { message, .. } if message.contains(text))
    }

    /// Whether it is safe to retry the call immediately, with a chance of success.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Error::NoLeader | Error::Unavailable { .. } | Error::Timeout)
    }
}

/// Classification of a failed attempt, which decides whether the call may be retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AttemptFailure {
    /// Known not to have been applied. Any call may be retried on another endpoint.
    NotApplied(Error),
    /// May have been applied. Only idempotent calls may be retried.
    Unknown(String),
    /// A definitive error from the server. The call is not retried.
    Final(Error),
}

/// Classifies the status of a failed attempt.
pub(crate) fn classify_status(status: &Status) -> AttemptFailure {
    let message = status.message();
    if never_sent(status) {
        return AttemptFailure::NotApplied(Error::Unavailable {
            detail: message.to_owned(),
        });
    }
    match message.strip_prefix(ETCD_PREFIX) {
        Some("no leader" | "not leader") => return AttemptFailure::NotApplied(Error::NoLeader),
        // The server rejects these before it proposes anything to Raft.
        Some("too many requests" | "not capable" | "rpc not supported for learner") => {
            return AttemptFailure::NotApplied(Error::Unavailable {
                detail: message.to_owned(),
            });
        }
        Some("mvcc: required revision has been compacted") => return AttemptFailure::Final(Error::Compacted),
        Some("requested lease not found") => return AttemptFailure::Final(Error::LeaseNotFound),
        Some("permission denied") => return AttemptFailure::Final(Error::PermissionDenied),
        _ => {}
    }
    // Only a status that tonic has built from a local transport error has a source.
    let is_transport_error = std::error::Error::source(status).is_some();
    if is_transport_error {
        // The status comes from the transport, not from the server, so its code is misleading: HTTP/2's
        // ENHANCE_YOUR_CALM maps to `ResourceExhausted`, which would look like a full disk.
        return AttemptFailure::Unknown(message.to_owned());
    }
    match status.code() {
        Code::PermissionDenied => AttemptFailure::Final(Error::PermissionDenied),
        // The stream or connection broke, or the server gave up waiting: the write may be in the log.
        Code::Unavailable => AttemptFailure::Unknown(message.to_owned()),
        // These codes also leave the outcome unknown, unless the message is one of etcd's own errors.
        Code::Cancelled | Code::DeadlineExceeded | Code::Unknown | Code::Internal
            if !message.starts_with(ETCD_PREFIX) =>
        {
            AttemptFailure::Unknown(message.to_owned())
        }
        code => AttemptFailure::Final(Error::Etcd {
            code,
            message: message.to_owned(),
        }),
    }
}

/// Returns the error for a failed read that is not retried.
pub(crate) fn final_error(status: &Status) -> Error {
    match classify_status(status) {
        AttemptFailure::NotApplied(error) | AttemptFailure::Final(error) => error,
        AttemptFailure::Unknown(detail) => Error::Unavailable { detail },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_classified_by_code_and_message() {
        let classify = |code, text: &str| classify_status(&Status::new(code, text));
        assert_eq!(
            classify(Code::Unavailable, "etcdserver: no leader"),
            AttemptFailure::NotApplied(Error::NoLeader)
        );
        assert!(matches!(
            classify(Code::Unavailable, "etcdserver: request timed out"),
            AttemptFailure::Unknown(_)
        ));
        assert!(matches!(
            classify(Code::Unavailable, "connection reset"),
            AttemptFailure::Unknown(_)
        ));
        assert!(matches!(
            classify(Code::Unknown, "transport error"),
            AttemptFailure::Unknown(_)
        ));
        assert_eq!(
            classify(
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted"
            ),
            AttemptFailure::Final(Error::Compacted)
        );
        assert_eq!(
            classify(Code::NotFound, "etcdserver: requested lease not found"),
            AttemptFailure::Final(Error::LeaseNotFound)
        );
        assert_eq!(
            classify(Code::PermissionDenied, "etcdserver: permission denied"),
            AttemptFailure::Final(Error::PermissionDenied)
        );
        assert!(matches!(
            classify(
                Code::InvalidArgument,
                "etcdserver: duplicate key given in txn request"
            ),
            AttemptFailure::Final(Error::Etcd {
                code: Code::InvalidArgument,
                ..
            })
        ));
    }

    #[test]
    fn a_transport_error_has_an_unknown_outcome() {
        let mut status = Status::resource_exhausted("h2 protocol error: http2 error");
        assert!(matches!(classify_status(&status), AttemptFailure::Final(_)));
        status.set_source(std::sync::Arc::new(std::io::Error::other("enhance your calm")));
        assert!(matches!(classify_status(&status), AttemptFailure::Unknown(_)));
    }

    #[test]
    fn a_refused_connection_counts_as_not_applied() {
        let refused = tonic::ConnectError("connection refused".into());
        let status = Status::from_error(Box::new(refused));
        assert!(matches!(
            classify_status(&status),
            AttemptFailure::NotApplied(Error::Unavailable { .. })
        ));
    }

    #[test]
    fn a_write_that_may_be_in_the_log_is_neither_refused_nor_retryable() {
        for code in [Code::Cancelled, Code::DeadlineExceeded, Code::Internal] {
            let attempt = classify_status(&Status::new(code, "stream closed"));
            assert!(matches!(attempt, AttemptFailure::Unknown(_)), "{code:?}");
        }
        for text in ["etcdserver: leader changed", "etcdserver: server stopped"] {
            assert!(
                matches!(
                    classify_status(&Status::unavailable(text)),
                    AttemptFailure::Unknown(_)
                ),
                "{text}"
            );
        }
        let unknown = Error::UnknownOutcome {
            detail: String::new(),
        };
        assert!(!unknown.is_retryable());
        assert!(Error::NoLeader.is_retryable());
    }
}
