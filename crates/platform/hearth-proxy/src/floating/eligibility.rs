//! Decides whether this node is healthy enough to hold the floating address.
//!
//! A ready node is eligible. If no node is ready, so is one that can still sign users in. Otherwise one
//! service that fails everywhere would take the issuer and all other APIs with it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use hearth_service::rest::{RestClient, Server};
use hearth_service::tls::Identity;
use http::Method;
use serde::Deserialize;

use crate::cluster::{QUORUM, Status};
use crate::session::AEGIS;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The holder gives up after this many failed checks in a row, so that the address outlasts an election.
const MAX_FAILED_CHECKS: u32 = 2;
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const PEER: Server = Server {
    name: "the API proxy",
    hint: "`hearth status` shows whether it runs",
};

/// The part of another node's `/.well-known/hearth` that matters here.
#[derive(Deserialize)]
struct PeerDiscovery {
    ready: bool,
    floating_address: Option<PeerAddress>,
}

#[derive(Deserialize)]
struct PeerAddress {
    address: IpAddr,
}

pub(crate) struct Eligibility {
    /// The floating address, with the API's port.
    pub(crate) floating: SocketAddr,
    pub(crate) own_address: IpAddr,
    pub(crate) identity: Identity,
    /// Checks this node's readiness.
    pub(crate) readiness: Box<dyn Fn() -> BoxFuture<'static, Status> + Send + Sync>,
}

impl Eligibility {
    /// Returns the reason if this node is not eligible.
    pub(super) async fn check(&self) -> Result<(), String> {
        let status = (self.readiness)().await;
        if status.problems.is_empty() {
            return Ok(());
        }
        let is_essential = |name: &String| name == AEGIS || name == QUORUM;
        if status.waiting_for.iter().any(is_essential) || self.has_ready_peer(&status).await {
            return Err(status.problems.join("; "));
        }
        Ok(())
    }

    /// Resolves with the reason once this node is no longer eligible.
    pub(super) async fn lost(&self) -> String {
        let mut failed_checks = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Err(reason) = self.check().await else {
                failed_checks = 0;
                continue;
            };
            failed_checks += 1;
            if failed_checks == MAX_FAILED_CHECKS {
                return reason;
            }
        }
    }

    async fn has_ready_peer(&self, status: &Status) -> bool {
        let nodes = status.nodes.iter().flatten().copied();
        let peers = nodes.filter(|node| *node != self.own_address);
        let checks: Vec<_> = peers.map(|peer| self.is_ready_candidate(peer)).collect();
        join_all(checks).await.contains(&true)
    }

    async fn is_ready_candidate(&self, peer: IpAddr) -> bool {
        let url = format!("https://{}", SocketAddr::new(peer, self.floating.port()));
        let tls = rustls::ClientConfig::clone(&self.identity.client_config());
        let no_token = None;
        let Ok(client) = RestClient::new(PEER, &url, tls, no_token, PEER_TIMEOUT) else {
            return false;
        };
        let request = client.request(Method::GET, "/.well-known/hearth");
        let Ok(discovery) = client.strict_json::<PeerDiscovery>(request).await else {
            return false;
        };
        let peers_address = discovery.floating_address.map(|floating| floating.address);
        discovery.ready && peers_address == Some(self.floating.ip())
    }
}
