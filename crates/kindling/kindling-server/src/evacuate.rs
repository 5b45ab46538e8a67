//! Drains a control-plane machine before it is removed: waits until the other machines hold its FlareDB
//! replicas and its image files.
//!
//! FlareDB is the cluster's database. It splits its data into replicated *regions*, each machine runs one
//! *store*, and its placement driver (PD) moves regions between stores. PlasmaVMC holds the VM image files.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use flaredb_client::Pd;
use flaredb_client::wire::own::RetireRequest;
use futures::future::join_all;
use hearth_node::{Layout, roles};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::{RestClient, Server};
use hearth_service::tls::Identity;
use hearth_types::Name;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::app::App;

/// How long one request waits for the data to move. It must be less than the clients' timeout of one minute.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough for the placement drivers to elect a leader.
const PD_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const PLASMAVMC: Server = Server {
    name: "PlasmaVMC",
    hint: "`hearth status` shows what runs",
};

/// The part of PlasmaVMC's health report that matters here.
#[derive(Deserialize)]
struct ImageReport {
    missing_images: BTreeSet<String>,
}

/// The two steps in which a FlareDB store is retired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetireStep {
    /// Move the store's regions to other stores.
    Drain,
    /// Remove the empty store from the cluster.
    Remove,
}

/// The draining of one machine that is being removed.
pub(crate) struct Evacuation {
    node: Name,
    address: IpAddr,
    /// Addresses of the remaining control-plane machines, starting with this server's.
    others: Vec<IpAddr>,
    pd: Pd,
    identity: Identity,
    plasmavmc_port: u16,
    kindling_port: u16,
}

impl Evacuation {
    pub(crate) async fn new(app: &App, node: &Name, address: IpAddr) -> Result<Self, ApiError> {
        // The node spec can override the standard ports.
        let layout = app.config.node_dir.as_deref().map(Layout::load).transpose();
        let layout = layout.map_err(|error| ApiError::internal("reading the node spec", error))?;
        let port_of = |role_port: roles::Port| match &layout {
            Some(layout) => layout.port(role_port),
            None => role_port.standard,
        };

        let mut others = Vec::from_iter(app.control_plane().await?.iter().map(|other| other.address));
        others.retain(|other| *other != address);
        // `false` sorts first, so this server's own address moves to the front.
        others.sort_by_key(|other| *other != app.address.ip());

        // The departing machine's placement driver is listed last.
        let pd_addresses: Vec<String> = others
            .iter()
            .chain([&address])
            .map(|host| SocketAddr::new(*host, port_of(roles::FLAREDB_PD)).to_string())
            .collect();
        Ok(Self {
            pd: Pd::with_deadline(&pd_addresses, Some(app.identity.clone()), PD_TIMEOUT)?,
            node: node.clone(),
            address,
            others,
            identity: app.identity.clone(),
            plasmavmc_port: port_of(roles::PLASMAVMC),
            kindling_port: app.address.port(),
        })
    }

    /// Waits until the other machines hold all of the machine's data. After `DRAIN_TIMEOUT` it fails, usually
    /// with a conflict. The data keeps moving, and the caller can repeat the request.
    ///
    /// `has_images` is false for a machine whose roles store no images.
    pub(crate) async fn drain(&self, has_images: bool) -> Result<(), ApiError> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        self.retire_store(RetireStep::Drain, deadline).await?;
        if !has_images {
            return Ok(());
        }
        loop {
            match self.check_images().await {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    /// Removes the drained store from FlareDB.
    pub(crate) async fn finish(&self) -> Result<(), ApiError> {
        self.retire_store(RetireStep::Remove, Instant::now() + PD_TIMEOUT)
            .await
    }

    fn still_draining_error(&self, remaining_data: &str) -> ApiError {
        ApiError::new(
            ErrorKind::Conflict,
            format!("`{}` still has {remaining_data}", self.node),
        )
        .hint("its data is moving to the other nodes; keep it running, and repeat the request")
    }

    /// Repeats the request to FlareDB's placement driver until the store has no regions left.
    async fn retire_store(&self, step: RetireStep, deadline: Instant) -> Result<(), ApiError> {
        let request = RetireRequest {
            node: self.node.to_string(),
            address: self.address.to_string(),
            remove: step == RetireStep::Remove,
        };
        loop {
            match self.pd.retire(&request).await {
                // The response is the number of regions that the store still has.
                Ok(0) => return Ok(()),
                Ok(regions) if Instant::now() >= deadline => {
                    return Err(self.still_draining_error(&format!("replicas of {regions} FlareDB regions")));
                }
                Ok(_) => sleep(POLL_INTERVAL).await,
                Err(flaredb_client::Error::Invalid(reason)) => {
                    let message = format!("cannot drain the FlareDB store of `{}`: {reason}", self.node);
                    return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Fails while the machine may hold the only copy of an image. Succeeds if the machine is down, because
    /// nothing can be copied from it.
    async fn check_images(&self) -> Result<(), ApiError> {
        let missing_on_others = self.images_missing_on_others().await;
        let others_have_all_images = missing_on_others.as_ref().is_some_and(BTreeSet::is_empty);
        if others_have_all_images || !self.is_machine_up().await {
            return Ok(());
        }

        // Images that the departing machine lacks too are already lost, and must not block the removal.
        let already_lost = self.missing_images(self.address).await;
        let (Some(missing_on_others), Some(already_lost)) = (missing_on_others, already_lost) else {
            let message = format!(
                "cannot check that other nodes have the images of `{}`: PlasmaVMC does not respond",
                self.node
            );
            return Err(ApiError::new(ErrorKind::Unavailable, message)
                .hint("`hearth status` shows why; then try again"));
        };
        match missing_on_others.difference(&already_lost).next() {
            Some(image) => Err(self.still_draining_error(&format!("the only copy of the image {image}"))),
            None => Ok(()),
        }
    }

    /// Asks the remaining machines, and returns the images that none of those that respond has. Returns
    /// `None` if no machine responds.
    async fn images_missing_on_others(&self) -> Option<BTreeSet<String>> {
        let reports = join_all(self.others.iter().map(|other| self.missing_images(*other))).await;
        reports
            .into_iter()
            .flatten()
            .reduce(|common, report| common.intersection(&report).cloned().collect())
    }

    /// Returns whether the departing machine accepts connections on Kindling's port.
    async fn is_machine_up(&self) -> bool {
        let connect = TcpStream::connect((self.address, self.kindling_port));
        matches!(timeout(REPORT_TIMEOUT, connect).await, Ok(Ok(_)))
    }

    /// Returns the images that `host` lacks, or `None` if its PlasmaVMC does not respond.
    async fn missing_images(&self, host: IpAddr) -> Option<BTreeSet<String>> {
        let url = format!("https://{}", SocketAddr::new(host, self.plasmavmc_port));
        let tls = rustls::ClientConfig::clone(&self.identity.client_config());
        let client = RestClient::new(PLASMAVMC, &url, tls, None, REPORT_TIMEOUT).ok()?;
        let report = client
            .strict_json::<ImageReport>(client.request(reqwest::Method::GET, "/internal/health"))
            .await;
        match report {
            Ok(report) => Some(report.missing_images),
            Err(error) => {
                tracing::warn!(%host, %error, "cannot check which images a machine has");
                None
            }
        }
    }
}

#[cfg(test)]
mod guard_tests;

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use hearth_service::config::TlsConfig;
    use hearth_service::pki::{Authority, LeafRequest};

    use super::*;

    #[tokio::test]
    async fn an_unresponsive_plasmavmc_fails_a_removal_with_a_retryable_error() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        let request = LeafRequest {
            trust_domain: "hearth.internal".into(),
            path: "service/kindling".into(),
            dns: vec![],
            ips: vec![],
            lifetime: Duration::from_secs(3600),
        };
        let leaf = authority.issue(&request, SystemTime::now()).unwrap();
        let [ca, cert, key] = ["ca", "cert", "key"].map(|name| directory.path().join(name));
        std::fs::write(&ca, authority.cert_pem()).unwrap();
        std::fs::write(&cert, &leaf.cert_pem).unwrap();
        std::fs::write(&key, &leaf.key_pem).unwrap();
        // Connections succeed, so the machine is up, but nothing responds.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let evacuation = Evacuation {
            node: "node01".parse().unwrap(),
            address: address.ip(),
            others: vec![],
            pd: Pd::with_deadline(&[address.to_string()], None, PD_TIMEOUT).unwrap(),
            identity: Identity::load(&TlsConfig { ca, cert, key }).unwrap(),
            plasmavmc_port: address.port(),
            kindling_port: address.port(),
        };
        let error = evacuation.check_images().await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unavailable, "{error:?}");
    }
}
