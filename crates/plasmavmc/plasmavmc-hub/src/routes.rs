//! Assembles the hub's gRPC services, each with its limit on the message size.

use plasmavmc_client::agent::agent_hub_server::AgentHubServer;
use plasmavmc_client::agent::disk_transfer_server::DiskTransferServer;
use plasmavmc_client::agent::dns_relay_server::DnsRelayServer;
use plasmavmc_client::agent::node_disks_server::NodeDisksServer;
use plasmavmc_client::agent::node_holdings_server::NodeHoldingsServer;

use crate::service::Service;
use crate::{Hub, MAX_MESSAGE_BYTES, guest};

/// Maximum size of a node's *holdings* report, which lists the VMs and volumes on the node. It is large
/// enough for a thousand VMs that the control plane has no record of, with their user data.
const MAX_HOLDINGS_BYTES: usize = 64 << 20;
/// Maximum size of a relayed DNS query: a full TCP message and its PROXY header.
const MAX_DNS_BYTES: usize = 65 << 10;

impl Hub {
    /// Returns the gRPC services as routes to merge into the REST router.
    pub fn routes(&self) -> axum::Router {
        let service = || Service { hub: self.clone() };
        let agents = AgentHubServer::new(service())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let holdings = NodeHoldingsServer::new(service()).max_decoding_message_size(MAX_HOLDINGS_BYTES);
        let dns = DnsRelayServer::new(service()).max_decoding_message_size(MAX_DNS_BYTES);
        let transfers = DiskTransferServer::new(service()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        tonic::service::Routes::new(agents)
            .add_service(dns)
            .add_service(guest::service(self))
            .add_service(holdings)
            .add_service(NodeDisksServer::new(service()))
            .add_service(transfers)
            .into_axum_router()
    }
}
