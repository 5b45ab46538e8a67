//! The gRPC service through which agents report their trash (deleted disks that are kept for a while) and
//! announce shutdowns. An *incarnation* identifies one run of the agent process.

use hearth_service::error::ApiError;
use plasmavmc_client::agent::node_disks_server::NodeDisks;
use plasmavmc_client::agent::{Shutdown, ShutdownRecorded, TrashOrders, TrashReport};
use plasmavmc_store::time::now_ms;
use tonic::{Request, Response, Status};

use crate::service::{Service, authenticate_node};

#[tonic::async_trait]
impl NodeDisks for Service {
    async fn sync_trash(&self, request: Request<TrashReport>) -> Result<Response<TrashOrders>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        let hub = &self.hub.inner;
        let report = request.get_ref();
        let class = report
            .class
            .parse()
            .map_err(|_| Status::invalid_argument("unknown storage class"))?;
        let purges = hub
            .store
            .sync_trash(&node, class, report, hub.config.trash_retention_ms())
            .await;
        let mut orders = TrashOrders {
            purges: purges.map_err(ApiError::from)?,
            ..TrashOrders::default()
        };
        if !report.entries.is_empty() {
            orders.shares = hub.store.trash_shares(&node, class).await?;
            orders.default_share_bytes = hub.store.default_trash_share_bytes().await?;
        }
        Ok(Response::new(orders))
    }

    async fn announce_shutdown(
        &self,
        request: Request<Shutdown>,
    ) -> Result<Response<ShutdownRecorded>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        let shutdown = request.get_ref();
        let announcement = self.hub.inner.store.announce_shutdown(
            &node,
            &shutdown.incarnation,
            shutdown.whole_node,
            now_ms(),
        );
        announcement.await.map_err(ApiError::from)?;
        Ok(Response::new(ShutdownRecorded {}))
    }
}
