//! Connects to other members' peer ports.

use std::time::Duration;

use hearth_service::{
    client::{
        AddressError, ChannelOptions, ConnectError, Security as ChannelSecurity, channel_with, connect_raw,
    },
    external_tls::ExternalTls,
    raw::RawStream,
    tls::Identity,
};
use tonic::transport::Channel;

use crate::{
    config::Chainfire,
    members::urls,
    peer::wire::{HelloRequest, MEMBER_IDENTITY, peer_client::PeerClient},
};

#[derive(Debug, Clone)]
enum Security {
    /// A member of a Hearth cluster always uses TLS, regardless of the URL's scheme.
    Hearth(Identity),
    /// Outside a Hearth cluster, the URL's scheme selects TLS or plain text, as in etcd.
    Standalone(Option<ExternalTls>),
}

/// How this member connects to its peers.
#[derive(Debug, Clone)]
pub struct Dialer {
    security: Security,
    /// The election timeout, but at least one second.
    connect_timeout: Duration,
}

/// Why a peer's address cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("`{0}` uses TLS, but this member has neither --peer-trusted-ca-file nor --peer-auto-tls")]
    NoTls(String),
}

impl Dialer {
    pub fn hearth(identity: Identity, config: &Chainfire) -> Dialer {
        Dialer::new(Security::Hearth(identity), config)
    }

    pub fn standalone(tls: Option<ExternalTls>, config: &Chainfire) -> Dialer {
        Dialer::new(Security::Standalone(tls), config)
    }

    fn new(security: Security, config: &Chainfire) -> Dialer {
        let connect_timeout = config.election_timeout().max(Duration::from_secs(1));
        Dialer {
            security,
            connect_timeout,
        }
    }

    /// Whether a server listens at the address and rejects the peer protocol. A member that is still starting
    /// does not respond at all, so it does not count.
    pub async fn finds_other_server(&self, address: &str) -> bool {
        let is_rejected = async {
            let Some(endpoint) = urls::endpoints(address).next() else {
                return false;
            };
            // Connect first, so that a closed port is not mistaken for a rejection.
            if tokio::net::TcpStream::connect(endpoint).await.is_err() {
                return false;
            }
            let Ok(peer_channel) = self.connect(address) else {
                return false;
            };
            let mut peer = PeerClient::new(peer_channel);
            peer.hello(HelloRequest {}).await.is_err()
        };
        // Give up before the channel's own timeout, whose error would look like a rejection.
        tokio::select! {
            biased;
            () = tokio::time::sleep(self.connect_timeout / 2) => false,
            rejected = is_rejected => rejected,
        }
    }

    /// Creates a channel to the first URL of a member's address.
    pub fn connect(&self, address: &str) -> Result<Channel, DialError> {
        self.target(address)?.channel()
    }

    /// Resolves how to reach the first URL of a member's address.
    pub(crate) fn target(&self, address: &str) -> Result<Target, DialError> {
        let mut options = ChannelOptions {
            connect_timeout: self.connect_timeout,
            timeout: None,
            keep_alive: 2 * self.connect_timeout,
            expected_identity: None,
        };
        let security = match &self.security {
            Security::Hearth(identity) => {
                options.expected_identity = Some(MEMBER_IDENTITY);
                ChannelSecurity::Identity(identity.clone())
            }
            Security::Standalone(_) if address.starts_with("http://") => ChannelSecurity::Plaintext,
            Security::Standalone(Some(tls)) => ChannelSecurity::External(tls.clone()),
            Security::Standalone(None) => return Err(DialError::NoTls(address.to_owned())),
        };
        Ok(Target {
            endpoint: urls::endpoints(address).next().unwrap_or_default().to_owned(),
            security,
            options,
        })
    }
}

/// A member's peer port.
pub(crate) struct Target {
    endpoint: String,
    security: ChannelSecurity,
    options: ChannelOptions,
}

impl Target {
    pub(crate) fn channel(&self) -> Result<Channel, DialError> {
        Ok(channel_with(
            &self.endpoint,
            self.security.clone(),
            &self.options,
        )?)
    }

    /// Opens a connection for Raft's messages.
    pub(crate) async fn connect_raw(&self) -> Result<RawStream, ConnectError> {
        connect_raw(&self.endpoint, self.security.clone(), &self.options).await
    }
}
