//! Errors of guest networking.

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
}

/// A failure to create a seed drive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SeedError {
    #[error("cannot write the seed drive")]
    Io(#[from] std::io::Error),
    #[error("genisoimage: {0}")]
    Tool(String),
}
