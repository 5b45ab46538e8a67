//! The readiness of this node, and the addresses of all control-plane nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use chainfire_client::{Client, Member};
use futures::future::{join, join_all};
use hearth_service::error::ErrorKind;
use hearth_service::tasks::chain;

use crate::backend::Backend;

/// How long a status is cached. This bounds the work that unauthenticated health checks can cause.
const MAX_AGE: Duration = Duration::from_millis(500);
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1500);
/// The entry of [`Status::waiting_for`] that stands for Chainfire's quorum.
pub(crate) const QUORUM: &str = "quorum";

#[derive(Debug)]
pub(crate) struct Cluster {
    chainfire: Option<Client>,
    /// The time and result of the last check. The lock is held during a check, so that concurrent requests
    /// share it.
    last_check: tokio::sync::Mutex<(Option<Instant>, Status)>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    /// The reasons why this node is not ready. Empty if it is ready.
    pub(crate) problems: Vec<String>,
    /// The machine-readable form of `problems`: the names of the services that are not ready, and `quorum`.
    /// See [`hearth_service::health::WAITING_FOR`].
    pub(crate) waiting_for: Vec<String>,
    /// The last known addresses of the control-plane nodes, excluding loopback addresses.
    pub(crate) nodes: Option<BTreeSet<IpAddr>>,
}

impl Cluster {
    pub(crate) fn new(chainfire: Option<Client>) -> Self {
        Self {
            chainfire,
            last_check: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) async fn status(&self, backends: &[Backend]) -> Status {
        let mut last_check = self.last_check.lock().await;
        let (checked_at, status) = &mut *last_check;
        if checked_at.is_some_and(|at| at.elapsed() < MAX_AGE) {
            return status.clone();
        }

        let service_checks = join_all(backends.iter().map(readiness_problem));
        let (service_problems, members) = join(service_checks, self.members()).await;

        // The problems are replaced. `nodes` keeps its last value unless the members could be listed.
        status.problems.clear();
        status.waiting_for.clear();
        for (backend, problem) in backends.iter().zip(service_problems) {
            if let Some(problem) = problem {
                status.problems.push(problem);
                status.waiting_for.push(backend.name.clone());
            }
        }
        match members {
            Ok(members) => status.nodes = Some(members.iter().filter_map(member_ip).collect()),
            // Chainfire members that still run Hearth's first release do not know the proxy's role, and deny
            // the request. That does not mean that the quorum is lost.
            Err(ErrorKind::PermissionDenied) => {}
            Err(_) => {
                status.problems.push("Chainfire has no quorum".to_owned());
                status.waiting_for.push(QUORUM.to_owned());
            }
        }
        *checked_at = Some(Instant::now());
        status.clone()
    }

    /// Lists Chainfire's members. The read is linearizable, so success also proves that this node can reach a
    /// quorum.
    async fn members(&self) -> Result<Vec<Member>, ErrorKind> {
        let Some(chainfire) = &self.chainfire else {
            return Ok(vec![]);
        };
        match tokio::time::timeout(QUORUM_TIMEOUT, Box::pin(chainfire.member_list())).await {
            Ok(members) => members.map_err(|error| error.kind()),
            Err(_) => Err(ErrorKind::DeadlineExceeded),
        }
    }
}

/// Returns the IP address on which `member` serves clients, unless it is a loopback address.
fn member_ip(member: &Member) -> Option<IpAddr> {
    let address: SocketAddr = member.client_address()?.parse().ok()?;
    let ip = address.ip();
    if ip.is_loopback() { None } else { Some(ip) }
}

async fn readiness_problem(backend: &Backend) -> Option<String> {
    match backend.fetch("/readyz").await {
        Ok((status, _)) if status.is_success() => None,
        Ok(_) => Some(format!("{} is not ready", backend.name)),
        Err(error) => Some(format!("{}: {}", backend.name, chain(&error))),
    }
}
