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
        let store = &self.hub.inner.store;
        match store.reconcile_holdings(&node, request.get_ref()).await {
            Ok(reply) => Ok(Response::new(reply)),
            // An agent opens its session despite an internal error, but not after most other errors. A
            // corrupt record is therefore reported as internal, so that it cannot lock out every node.
            Err(error @ StoreError::Damaged { .. }) => Err(Status::internal(error.to_string())),
            Err(error) => Err(ApiError::from(error).into()),
        }
    }
}
