//! Console proxying between a user's WebSocket and a gRPC stream that a node's agent opens. The *hub* is the
//! server's end of the connections to the agents.
//!
//! ```text
//! client ──GET console──> hub ──OpenConsole(id)──> agent
//!                          ^ <──ConsoleAttach(id)──┘         within RESPONSE_TIMEOUT, from the same node
//!                          └── bytes both ways, at most CONSOLE_QUEUE_CAPACITY chunks queued for the agent
//! ```

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Tasks;
use hearth_types::Name;
use plasmavmc_client::agent::open_console::Tunnel;
use plasmavmc_client::agent::{ConsoleChunk, OpenConsole, hub_message};
use plasmavmc_store::records::VmRecord;
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use crate::metrics::Metrics;
use crate::{Hub, PendingEntryGuard, RESPONSE_TIMEOUT, lock};

/// Maximum number of console chunks queued for an agent.
pub(super) const CONSOLE_QUEUE_CAPACITY: usize = 32;
/// How long to wait when sending the close frame to a client that is not reading.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same wait for a client whose access has been revoked.
const REVOKED_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A close frame can carry at most 123 bytes of reason (RFC 6455, section 5.5).
const MAX_CLOSE_REASON_BYTES: usize = 120;

/// A console request that is waiting for the agent to open its stream.
pub(super) struct PendingConsole {
    node: Name,
    peer_sender: oneshot::Sender<ConsolePeer>,
}

/// The agent's end of a console.
pub struct ConsolePeer {
    id: String,
    /// Data from the first chunk, which also carried the console id.
    initial_data: Bytes,
    /// The agent's error, if it could not open the console.
    open_error: Option<String>,
    from_agent: Streaming<ConsoleChunk>,
    to_agent: mpsc::Sender<Result<ConsoleChunk, Status>>,
}

impl Hub {
    /// Returns the address of the server that the node's agent is connected to, if that is not this server.
    pub async fn remote_hub_address(&self, node: &Name) -> Result<Option<std::net::SocketAddr>, ApiError> {
        if self.agent_connection(node).is_ok() {
            return Ok(None);
        }
        let hub_address = self.inner.store.hub_of(node).await?;
        if hub_address == self.inner.endpoints.address {
            // The agent is not connected here any more, and no other server has recorded its session.
            return Ok(None);
        }
        Ok(hub_address)
    }

    /// Asks a VM's agent to open its serial console, or the given `tunnel` instead.
    pub async fn open_console(&self, vm: &VmRecord, tunnel: Option<Tunnel>) -> Result<ConsolePeer, ApiError> {
        let node = &vm.placement.node;
        let id = uuid::Uuid::now_v7().to_string();
        let (peer_sender, peer_receiver) = oneshot::channel();
        lock(&self.inner.consoles).insert(
            id.clone(),
            PendingConsole {
                node: node.clone(),
                peer_sender,
            },
        );
        // Removes the pending entry again, also if this call fails or is cancelled.
        let _guard = PendingEntryGuard {
            table: &self.inner.consoles,
            id: id.clone(),
        };

        let open = OpenConsole {
            console_id: id,
            vm_id: vm.id.to_string(),
            tunnel,
        };
        self.send_to_agent(node, hub_message::Kind::OpenConsole(open))
            .await?;

        let timeout_error = || {
            ApiError::new(
                ErrorKind::DeadlineExceeded,
                format!(
                    "node {node} did not open the console of VM `{}` within 10 seconds",
                    vm.name
                ),
            )
            .hint("try again; `hearth vm show` tells whether it is running")
        };
        let Ok(Ok(peer)) = tokio::time::timeout(RESPONSE_TIMEOUT, peer_receiver).await else {
            return Err(timeout_error());
        };
        match peer.open_error {
            None => Ok(peer),
            Some(reason) => {
                let message = format!(
                    "node {node} could not open the console of VM `{}`: {reason}",
                    vm.name
                );
                Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                    .hint("check that the VM is running"))
            }
        }
    }
}

/// Accepts an agent's console stream and passes it to the pending [`Hub::open_console`] call.
pub(super) async fn attach(
    hub: &Hub,
    node: &Name,
    mut from_agent: Streaming<ConsoleChunk>,
    to_agent: mpsc::Sender<Result<ConsoleChunk, Status>>,
) {
    let reject = |status: Status| {
        // The queue cannot be full, because nothing has been sent yet.
        let _ = to_agent.try_send(Err(status));
    };
    let first = tokio::select! {
        first = tokio::time::timeout(RESPONSE_TIMEOUT, from_agent.message()) => first,
        () = hub.inner.tasks.stopping() => return,
    };
    let Ok(Ok(Some(chunk))) = first else {
        reject(Status::deadline_exceeded(
            "the first chunk with the console id was not received",
        ));
        return;
    };
    let Some(pending) = take_pending_console(hub, node, &chunk.console_id) else {
        reject(Status::not_found("no client is waiting for this console"));
        return;
    };
    let peer = ConsolePeer {
        id: chunk.console_id,
        initial_data: chunk.data.into(),
        open_error: if chunk.error.is_empty() {
            None
        } else {
            Some(chunk.error)
        },
        from_agent,
        to_agent: to_agent.clone(),
    };
    if pending.peer_sender.send(peer).is_err() {
        reject(Status::cancelled("the console client disconnected"));
    }
}

/// Removes and returns the request for a console. Only the node that was asked to open it may take it.
fn take_pending_console(hub: &Hub, node: &Name, console_id: &str) -> Option<PendingConsole> {
    let mut consoles = lock(&hub.inner.consoles);
    if consoles.get(console_id)?.node != *node {
        return None;
    }
    consoles.remove(console_id)
}

/// Why a console session ended. It determines the WebSocket close code.
enum CloseReason {
    Normal,
    Failed(String),
    Revoked(String),
}

/// Proxies bytes in both directions until either side closes or `revoked` completes with the reason why the
/// user lost access. `on_output` is called with all data sent to the client. Returns the error message if the
/// session did not end normally.
pub async fn proxy_console(
    socket: WebSocket,
    peer: ConsolePeer,
    revoked: impl Future<Output = String> + Send,
    metrics: Metrics,
    tasks: Tasks,
    on_output: &mut (dyn FnMut(&[u8]) + Send),
) -> Option<String> {
    metrics.consoles_open.inc();
    let ConsolePeer {
        id,
        initial_data,
        mut from_agent,
        to_agent,
        ..
    } = peer;
    let (mut to_client, mut from_client) = socket.split();

    let forward_input = async {
        while let Some(Ok(message)) = from_client.next().await {
            let data = match message {
                Message::Binary(data) => data,
                Message::Text(text) => Bytes::from(text),
                Message::Close(_) => break,
                Message::Ping(_) | Message::Pong(_) => continue,
            };
            let chunk = ConsoleChunk {
                console_id: id.clone(),
                data: data.into(),
                error: String::new(),
            };
            if to_agent.send(Ok(chunk)).await.is_err() {
                return CloseReason::Failed("the agent closed the console".to_owned());
            }
        }
        CloseReason::Normal
    };
    let forward_output = async {
        on_output(&initial_data);
        if !initial_data.is_empty() && to_client.send(Message::Binary(initial_data)).await.is_err() {
            return CloseReason::Normal;
        }
        loop {
            let chunk = match from_agent.message().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return CloseReason::Normal,
                Err(status) => return CloseReason::Failed(status.message().to_owned()),
            };
            if !chunk.error.is_empty() {
                return CloseReason::Failed(chunk.error);
            }
            on_output(&chunk.data);
            if !chunk.data.is_empty() && to_client.send(Message::Binary(chunk.data.into())).await.is_err() {
                return CloseReason::Normal;
            }
        }
    };

    let close_reason = tokio::select! {
        close_reason = forward_input => close_reason,
        close_reason = forward_output => close_reason,
        cause = revoked => CloseReason::Revoked(cause),
        () = tasks.stopping() => CloseReason::Failed("the server is shutting down; reconnect".to_owned()),
    };
    metrics.consoles_open.dec();

    // Release the agent's end first, because the close frame may have to wait for a slow client.
    drop((from_agent, to_agent));
    let close_timeout = if matches!(close_reason, CloseReason::Revoked(_)) {
        REVOKED_CLOSE_TIMEOUT
    } else {
        CLOSE_TIMEOUT
    };
    let (code, error_message) = match close_reason {
        CloseReason::Normal => (close_code::NORMAL, None),
        CloseReason::Failed(cause) => (close_code::ERROR, Some(cause)),
        CloseReason::Revoked(cause) => (close_code::POLICY, Some(cause)),
    };
    let frame = CloseFrame {
        code,
        reason: truncate_close_reason(error_message.clone().unwrap_or_default()).into(),
    };
    let close = to_client.send(Message::Close(Some(frame)));
    // Ignore the result, because the client may already have disconnected.
    let _ = tokio::time::timeout(close_timeout, close).await;
    error_message
}

fn truncate_close_reason(mut text: String) -> String {
    let end = text.floor_char_boundary(MAX_CLOSE_REASON_BYTES);
    text.truncate(end);
    text
}
