//! Connects a disk transfer to a node's agent, directly or through the server that the agent is connected to.
//!
//! ```text
//! server ──Relay(node)──> the agent's server ──open_transfer(id)──> agent
//!                                          ^ <──────Attach(id)──────┘
//! ```

use std::net::SocketAddr;

use hearth_service::client::{ChannelOptions, channel};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::Name;
use plasmavmc_client::agent::disk_transfer_client::DiskTransferClient;
use plasmavmc_client::agent::disk_transfer_server::DiskTransfer;
use plasmavmc_client::agent::transfer_frame::Kind as Frame;
use plasmavmc_client::agent::{TransferFailure, TransferFrame, hub_message};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::service::{ResponseStream, Service, authenticate_caller, authenticate_node};
use crate::{Hub, MAX_MESSAGE_BYTES, PendingEntryGuard, RESPONSE_TIMEOUT, lock};

/// Number of frames that can wait to be sent. Each frame is up to 4 MiB.
const FRAME_QUEUE_CAPACITY: usize = 2;

/// Both directions of a transfer. Dropping it cancels the transfer.
pub struct TransferPipe {
    pub to_agent: mpsc::Sender<TransferFrame>,
    pub from_agent: Streaming<TransferFrame>,
}

/// A transfer that is waiting for the node's agent to attach.
pub(super) struct PendingTransfer {
    node: Name,
    pipe_sender: oneshot::Sender<TransferPipe>,
}

fn unreachable_error(node: &Name, reason: &str) -> ApiError {
    let message = format!("cannot reach the agent of node {node} for a disk transfer: {reason}");
    ApiError::new(ErrorKind::Unavailable, message).hint("check `hearth node list` and try again")
}

impl Hub {
    /// Opens a transfer to a node's agent, wherever it is connected.
    pub(crate) async fn open_transfer(&self, node: &Name) -> Result<TransferPipe, ApiError> {
        match self.remote_hub_address(node).await? {
            Some(server) => self.open_relay(node, server).await,
            None => self.open_direct(node).await,
        }
    }

    /// Asks an agent that is connected to this server to attach to a new transfer, and waits until it has.
    async fn open_direct(&self, node: &Name) -> Result<TransferPipe, ApiError> {
        let id = uuid::Uuid::now_v7().to_string();
        let (pipe_sender, pipe_receiver) = oneshot::channel();
        let pending = PendingTransfer {
            node: node.clone(),
            pipe_sender,
        };
        lock(&self.inner.transfers).insert(id.clone(), pending);
        let _remove_on_drop = PendingEntryGuard {
            table: &self.inner.transfers,
            id: id.clone(),
        };
        self.send_to_agent(node, hub_message::Kind::OpenTransfer(id))
            .await?;
        match timeout(RESPONSE_TIMEOUT, pipe_receiver).await {
            Ok(Ok(pipe)) => Ok(pipe),
            Ok(Err(_)) | Err(_) => Err(unreachable_error(node, "it did not respond in time")),
        }
    }

    /// Opens a transfer through `server`, which the node's agent is connected to.
    async fn open_relay(&self, node: &Name, server: SocketAddr) -> Result<TransferPipe, ApiError> {
        let options = ChannelOptions {
            expected_identity: Some("service/plasmavmc"),
            ..ChannelOptions::default()
        };
        let channel = channel(
            &server.to_string(),
            Some(&self.inner.endpoints.identity),
            &options,
        )
        .map_err(|error| unreachable_error(node, &error.to_string()))?;
        let mut client = DiskTransferClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let (to_agent, queue) = mpsc::channel(FRAME_QUEUE_CAPACITY);

        // The first frame names the node. Queueing it cannot fail: the queue is empty and its receiver is
        // still held here.
        let kind = Some(Frame::Relay(node.to_string()));
        let _ = to_agent.try_send(TransferFrame { kind });
        let response = timeout(RESPONSE_TIMEOUT, client.relay(ReceiverStream::new(queue))).await;
        let response = response.map_err(|_| unreachable_error(node, "its server did not respond in time"))?;
        let response = response.map_err(|status| unreachable_error(node, status.message()))?;
        Ok(TransferPipe {
            to_agent,
            from_agent: response.into_inner(),
        })
    }
}

async fn first_frame(inbound: &mut Streaming<TransferFrame>) -> Result<Option<Frame>, Status> {
    let frame = timeout(RESPONSE_TIMEOUT, inbound.message()).await;
    let frame = frame.map_err(|_| Status::deadline_exceeded("the first frame was not received"))??;
    Ok(frame.and_then(|frame| frame.kind))
}

async fn forward(mut from: Streaming<TransferFrame>, to: mpsc::Sender<TransferFrame>) {
    while let Ok(Some(frame)) = from.message().await {
        if to.send(frame).await.is_err() {
            return;
        }
    }
}

/// Forwards frames in both directions until the agent closes its stream, which it does once the requester has
/// closed its own.
async fn relay(
    hub: &Hub,
    node: &Name,
    from_requester: Streaming<TransferFrame>,
    to_requester: mpsc::Sender<TransferFrame>,
) {
    match hub.open_direct(node).await {
        Ok(pipe) => {
            tokio::join!(
                forward(from_requester, pipe.to_agent),
                forward(pipe.from_agent, to_requester)
            );
        }
        Err(error) => {
            let kind = Some(Frame::Failed(TransferFailure {
                message: error.to_string(),
                temporary: true,
            }));

            // The requester may have gone away.
            let _ = to_requester.send(TransferFrame { kind }).await;
        }
    }
}

fn response_channel() -> (
    mpsc::Sender<TransferFrame>,
    Response<ResponseStream<TransferFrame>>,
) {
    let (sender, queue) = mpsc::channel(FRAME_QUEUE_CAPACITY);
    (
        sender,
        Response::new(Box::pin(ReceiverStream::new(queue).map(Ok))),
    )
}

#[tonic::async_trait]
impl DiskTransfer for Service {
    type AttachStream = ResponseStream<TransferFrame>;

    async fn attach(
        &self,
        request: Request<Streaming<TransferFrame>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        let mut from_agent = request.into_inner();
        let Some(Frame::Attach(id)) = first_frame(&mut from_agent).await? else {
            return Err(Status::invalid_argument("the first frame must name the transfer"));
        };
        let not_found = || Status::not_found("no such transfer is waiting for this node");
        let mut transfers = lock(&self.hub.inner.transfers);

        // An agent may only attach to a transfer that was opened for its own node.
        let is_for_node = transfers.get(&id).is_some_and(|pending| pending.node == node);
        if !is_for_node {
            return Err(not_found());
        }
        let pending = transfers.remove(&id).ok_or_else(not_found)?;
        let (to_agent, response) = response_channel();
        let pipe = TransferPipe { to_agent, from_agent };
        pending.pipe_sender.send(pipe).map_err(|_| not_found())?;
        Ok(response)
    }

    type RelayStream = ResponseStream<TransferFrame>;

    async fn relay(
        &self,
        request: Request<Streaming<TransferFrame>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        if !authenticate_caller(&self.hub, &request)?.is_service("plasmavmc") {
            return Err(Status::permission_denied(
                "only a PlasmaVMC server may relay a transfer",
            ));
        }
        let mut from_requester = request.into_inner();
        let node = match first_frame(&mut from_requester).await? {
            Some(Frame::Relay(node)) => node.parse::<Name>().ok(),
            _ => None,
        };
        let node = node.ok_or_else(|| Status::invalid_argument("the first frame must name the node"))?;
        let (to_requester, response) = response_channel();
        let hub = self.hub.clone();
        self.hub
            .inner
            .tasks
            .spawn("transfer relay", Kind::Background, async move {
                tokio::select! {
                    () = relay(&hub, &node, from_requester, to_requester) => {}
                    () = hub.inner.tasks.stopping() => {}
                }
                Ok(())
            });
        Ok(response)
    }
}
