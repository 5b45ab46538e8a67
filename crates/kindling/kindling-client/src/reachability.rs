//! Checks that a machine and the cluster reach each other's ports, before the machine joins.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use hearth_service::rest::RestError;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use utoipa::ToSchema;

use crate::KindlingClient;
use crate::types::JoinPlanRequest;

/// Long enough for two lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The TCP ports of a control-plane node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodePorts {
    /// Node name.
    #[schema(value_type = String)]
    pub node: Name,
    /// IP address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The ports that the joining machine will connect to.
    pub ports: Vec<u16>,
}

/// The result of probing a joining machine, and what that machine should probe in turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PortProbe {
    /// The node that has probed.
    #[schema(value_type = String)]
    pub probed_by: Name,
    /// The address that the request came from, and that was probed.
    #[schema(value_type = String)]
    pub source: IpAddr,
    /// The joining machine's TCP ports that this node cannot reach.
    pub closed_ports: Vec<u16>,
    /// The control-plane nodes.
    pub control_plane: Vec<NodePorts>,
}

/// Returns those of `ports` on which `address` accepts no TCP connection.
pub async fn closed_ports(address: IpAddr, ports: &[u16]) -> Vec<u16> {
    let probes = ports.iter().map(async |port| {
        let connect = TcpStream::connect(SocketAddr::new(address, *port));
        let is_open = matches!(tokio::time::timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)));
        (!is_open).then_some(*port)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

impl KindlingClient {
    /// Has the server connect to the ports that the token's roles listen on, at the address that the request comes
    /// from. The token stays unused.
    pub async fn probe_ports(&self, request: &JoinPlanRequest) -> Result<PortProbe, RestError> {
        let request = self.rest.request(Method::POST, "/v1/join/probe").json(request);
        self.rest.json(request).await
    }
}
