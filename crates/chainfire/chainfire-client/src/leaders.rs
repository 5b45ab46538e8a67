//! Queries each member for whether it has a leader, so that the caller can distinguish a cluster without
//! quorum from its own network partition.

use std::io::ErrorKind;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use crate::{
    Client,
    conn::maintenance_stub,
    login::auth_channel,
    wire::etcdserverpb::{StatusRequest, StatusResponse},
};

/// Response metadata key in which a member reports how long it has been without a leader.
const LEADERLESS_MS_KEY: &str = "hearth-leaderless-ms";

/// The result of querying one member for its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderProbeResult {
    /// The member did not respond in time.
    Nothing,
    /// The member's host refused the connection.
    Refused,
    /// The member has a leader.
    Leader,
    /// The member has no leader.
    NoLeader {
        /// Time without a leader, measured on the member's clock.
        for_ms: u64,
    },
}

impl Client {
    /// Queries all members concurrently for whether they have a leader. The results are in endpoint order.
    #[hearth_service::boxed]
    pub async fn probe_leaders(&self, timeout: Duration) -> Vec<LeaderProbeResult> {
        let deadline = Instant::now() + timeout;
        join_all(self.endpoints().iter().map(|(endpoint, channel)| async move {
            let mut stub = maintenance_stub(auth_channel(self.login(), channel.clone()));
            match timeout_at(deadline, stub.status(StatusRequest {})).await {
                Ok(Ok(reply)) => parse_leader_status(&reply),
                _ => probe_tcp(endpoint, deadline).await,
            }
        }))
        .await
    }
}

fn parse_leader_status(reply: &tonic::Response<StatusResponse>) -> LeaderProbeResult {
    let has_leader = reply.get_ref().leader != 0;
    if has_leader {
        return LeaderProbeResult::Leader;
    }
    let leaderless_ms = reply.metadata().get(LEADERLESS_MS_KEY);
    let for_ms = leaderless_ms
        .and_then(|value| value.to_str().ok())
        .and_then(|text| text.parse().ok());
    LeaderProbeResult::NoLeader {
        for_ms: for_ms.unwrap_or(0),
    }
}

/// Opens a TCP connection after a failed status request, to distinguish a host that refuses connections from
/// one that does not respond.
async fn probe_tcp(endpoint: &str, deadline: Instant) -> LeaderProbeResult {
    match timeout_at(deadline, TcpStream::connect(endpoint)).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => LeaderProbeResult::Refused,
        _ => LeaderProbeResult::Nothing,
    }
}
