//! The `AgentHub` gRPC service: agent sessions, consoles, VM tokens and image downloads. Each handler
//! authenticates the caller and then delegates to the hub.

use futures::StreamExt;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use plasmavmc_client::agent::agent_hub_server::AgentHub;
use plasmavmc_client::agent::{
    AgentMessage, ConsoleChunk, FetchImageRequest, HubMessage, ImageChunk, VmTokenRequest, VmTokenResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::service::{ResponseStream, Service, authenticate_caller, authenticate_node};
use crate::{AGENT_QUEUE_CAPACITY, console, session};

#[tonic::async_trait]
impl AgentHub for Service {
    type SessionStream = ReceiverStream<Result<HubMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        // Record which server holds this node's session, so that other servers can relay requests to the
        // agent.
        if let Some(address) = self.hub.inner.endpoints.address {
            self.hub
                .inner
                .store
                .set_node_hub(&node, address)
                .await
                .map_err(ApiError::from)?;
        }
        let (to_agent, messages) = mpsc::channel(AGENT_QUEUE_CAPACITY);
        let hub = self.hub.clone();
        let inbound = request.into_inner();
        // Return the response stream immediately: the agent may wait for it before it sends `Hello`.
        self.hub
            .inner
            .tasks
            .spawn("agent session", Kind::Background, async move {
                session::run(hub, node, inbound, to_agent).await;
                Ok(())
            });
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    type ConsoleAttachStream = ReceiverStream<Result<ConsoleChunk, Status>>;

    async fn console_attach(
        &self,
        request: Request<Streaming<ConsoleChunk>>,
    ) -> Result<Response<Self::ConsoleAttachStream>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        let (to_agent, chunks) = mpsc::channel(console::CONSOLE_QUEUE_CAPACITY);
        let hub = self.hub.clone();
        let inbound = request.into_inner();
        self.hub
            .inner
            .tasks
            .spawn("console attach", Kind::Background, async move {
                console::attach(&hub, &node, inbound, to_agent).await;
                Ok(())
            });
        Ok(Response::new(ReceiverStream::new(chunks)))
    }

    async fn vm_token(&self, request: Request<VmTokenRequest>) -> Result<Response<VmTokenResponse>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        let token = self.hub.vm_token(&node, request.into_inner()).await?;
        Ok(Response::new(VmTokenResponse { token }))
    }

    type FetchImageStream = ResponseStream<ImageChunk>;

    async fn fetch_image(
        &self,
        request: Request<FetchImageRequest>,
    ) -> Result<Response<Self::FetchImageStream>, Status> {
        let is_server = authenticate_caller(&self.hub, &request)?.is_service("plasmavmc");
        if !is_server {
            authenticate_node(&self.hub, &request)?;
        }
        let images = &self.hub.inner.images;
        let request = request.into_inner();
        let read_error = |error: std::io::Error| Status::from(ApiError::internal("reading the image", error));
        let local_image = images.files.read(&request.sha256, request.offset).await;
        let Some(bytes) = local_image.map_err(read_error)? else {
            // Only an agent's request is forwarded to other servers. Forwarding a server's request could
            // loop.
            if !is_server
                && let Some(chunks) = images.fetch_from_peers(&request).await.map_err(ApiError::from)?
            {
                return Ok(Response::new(Box::pin(chunks)));
            }
            let message = format!("no reachable server has image {}", request.sha256);
            let hint = "start the node that it was imported on, or import the same file again";
            return Err(ApiError::new(ErrorKind::NotFound, message).hint(hint).into());
        };
        let chunks = bytes.map(move |chunk| match chunk {
            Ok(data) => Ok(ImageChunk { data: data.into() }),
            Err(error) => Err(read_error(error)),
        });
        Ok(Response::new(Box::pin(chunks)))
    }
}
