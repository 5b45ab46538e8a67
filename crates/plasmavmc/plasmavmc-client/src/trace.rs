//! REST types and client call for packet traces, which show the rule or missing route that allows or drops a
//! packet.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::types::SecurityRule;
use crate::{ClientError, PlasmaClient};

/// The packet to trace, treated as the first packet of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TraceRequest {
    /// The sender: a VM of the project, one of its NICs as `VM/INDEX`, an IP address, or `outside`.
    #[param(example = "web", max_length = 100)]
    pub from: String,
    /// The receiver, in any form that `from` accepts.
    #[param(example = "db", max_length = 100)]
    pub to: String,
    /// A protocol, with a single port if the protocol has ports: `tcp:443`, `udp:53`, `icmp`, `icmpv6`, `gre`
    /// or `proto:47`.
    #[param(example = "tcp:443", max_length = 100)]
    pub traffic: String,
    /// Use IPv6. An IPv6 address or `icmpv6` implies it.
    #[serde(default)]
    pub ipv6: bool,
}

impl TraceRequest {
    /// Creates a request. The packet is IPv4 unless an endpoint or the protocol implies IPv6.
    #[must_use]
    pub fn new(from: impl Into<String>, to: impl Into<String>, traffic: impl Into<String>) -> Self {
        Self {
            from: from.into(),
            to: to.into(),
            traffic: traffic.into(),
            ipv6: false,
        }
    }
}

/// What would happen to a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Trace {
    /// `allowed`, `dropped`, or `unknown` if the result depends on another project or a node's state differs
    /// from its configuration.
    #[schema(example = "dropped")]
    pub verdict: String,
    /// Source address. Absent if the sender has no address in the packet's family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Destination address. Absent if the receiver has no address in the packet's family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The decisions along the packet's path, in order.
    pub steps: Vec<TraceStep>,
}

/// One decision about a traced packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TraceStep {
    /// `source`, `route`, `egress`, `ingress`, `destination`, or `node` if a node might not have applied its
    /// configuration.
    pub stage: String,
    /// `allowed`, `dropped` or `unknown`.
    pub verdict: String,
    /// A human-readable reason for the verdict.
    pub detail: String,
    /// The security group whose rule allows the packet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_group: Option<String>,
    /// The rule that allows the packet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<SecurityRule>,
}

impl PlasmaClient {
    /// Traces a packet without sending it.
    pub async fn trace_packet(&self, project: &Name, packet: &TraceRequest) -> Result<Trace, ClientError> {
        let path = format!("/v1/projects/{project}/network-trace");
        let request = self.rest.request(Method::GET, &path).query(packet);
        self.call("tracing a packet", request).await
    }
}
