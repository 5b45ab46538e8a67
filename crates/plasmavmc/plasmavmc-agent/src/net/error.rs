//! Errors of guest networking.

use std::io::ErrorKind;
use std::time::Duration;

/// A failure to set up a guest's network.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetError {
    #[error("network settings of the VM: {0}")]
    Invalid(String),
    #[error("cannot {action} the tap device `{tap}`: {reason}")]
    Tap {
        action: &'static str,
        tap: String,
        reason: String,
    },
    #[error(
        "cannot reach the resolver {0}: it is on another host, and `hubs` has no `host:port` entry to relay through"
    )]
    Resolver(std::net::SocketAddr),
    #[error("{0}")]
    Host(String),
    #[error("nft: {0}")]
    Nft(String),
    #[error("`{command}` was not done after {} s; the host may be overloaded", limit.as_secs())]
    TimedOut { command: String, limit: Duration },
    #[error("cannot {action}")]
    Io {
        action: &'static str,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Seed(#[from] SeedError),
}

impl NetError {
    pub(super) fn io(action: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Io { action, source }
    }

    /// Whether the host was only too slow. That says nothing about what the host can do, so the caller must
    /// try again, and must not fall back to something else or remember the failure.
    pub(super) fn is_timeout(&self) -> bool {
        match self {
            Self::TimedOut { .. } | Self::Seed(SeedError::TimedOut(_)) => true,
            // A socket reports its read timeout as `WouldBlock`.
            Self::Io { source, .. } => matches!(source.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock),
            _ => false,
        }
    }

    /// Replaces a refusal with an explanation of it. A timeout stays what it is.
    pub(super) fn explain_refusal(self, explain: impl FnOnce(&Self) -> String) -> Self {
        if self.is_timeout() {
            return self;
        }
        Self::Host(explain(&self))
    }
}

/// A failure to create a seed drive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SeedError {
    #[error("cannot write the seed drive")]
    Io(#[from] std::io::Error),
    #[error("genisoimage: {0}")]
    Tool(String),
    #[error("genisoimage: not done after {} s", .0.as_secs())]
    TimedOut(Duration),
}
