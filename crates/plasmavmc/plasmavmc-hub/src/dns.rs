//! Relays DNS queries from guests on nodes without a FlashDNS server to the FlashDNS server on this host.

use std::time::Duration;

use plasmavmc_client::agent::dns_relay_server::DnsRelay;
use plasmavmc_client::agent::{DnsQuery, DnsResponse};
use plasmavmc_client::relay::{Origin, exchange};
use tonic::{Request, Response, Status};

use crate::service::{Service, authenticate_node};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl DnsRelay for Service {
    async fn resolve(&self, request: Request<DnsQuery>) -> Result<Response<DnsResponse>, Status> {
        authenticate_node(&self.hub, &request)?;
        let DnsQuery { message, tcp } = request.into_inner();
        // Without the header FlashDNS would grant the query the privileges of a local client.
        if !matches!(Origin::read(&message), Ok(Some(_))) {
            return Err(Status::invalid_argument(
                "the query does not start with a guest header",
            ));
        }
        let resolver = self.hub.inner.config.resolver;
        match tokio::time::timeout(QUERY_TIMEOUT, exchange(resolver, &message, tcp)).await {
            Ok(Ok(message)) => Ok(Response::new(DnsResponse { message })),
            Ok(Err(error)) => Err(Status::unavailable(format!(
                "cannot query FlashDNS at {resolver}: {error}"
            ))),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "FlashDNS at {resolver} did not respond"
            ))),
        }
    }
}
