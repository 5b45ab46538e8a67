//! The gRPC service through which agents report the VMs and volumes on their nodes (see
//! `plasmavmc_store::recovery`).

use hearth_service::error::ApiError;
use plasmavmc_client::agent::node_holdings_server::NodeHoldings;
use plasmavmc_client::agent::{Holdings, HoldingsReply};
use plasmavmc_store::StoreError;
use tonic::{Request, Response, Status};

use crate::service::{Service, authenticate_node};

#[tonic::async_trait]
impl NodeHoldings for Service {
    async fn report(&self, request: Request<Holdings>) -> Result<Response<HoldingsReply>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        match self
            .hub
            .inner
            .store
            .reconcile_holdings(&node, request.get_ref())
            .await
        {
            Ok(reply) => Ok(Response::new(reply)),
            // Report a corrupt record as an internal error. Retrying would not help, and one corrupt record
            // must not prevent every node from connecting.
            Err(error @ StoreError::Damaged { .. }) => Err(Status::internal(error.to_string())),
            Err(error) => Err(ApiError::from(error).into()),
        }
    }
}
