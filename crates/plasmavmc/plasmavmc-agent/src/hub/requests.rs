//! Serves the control plane's requests that run in tasks of their own: actions such as a reset, consoles and
//! disk transfers.
//!
//! The *hub* is the control plane's endpoint for agents. A *tunnel* is a console stream that carries VNC or
//! backup data instead of the serial port.

use std::sync::Arc;

use bytes::Bytes;
use hearth_service::tls::Identity;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{
    Action, ActionResult, AgentMessage, ConsoleChunk, OpenConsole, action, agent_message,
};
use tokio::sync::{Semaphore, broadcast, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::send;
use crate::hub_client::{HUB_TIMEOUT, dial};
use crate::node::Node;

/// Maximum number of connections to try for a console or transfer. On a compute-only node, the hub's address
/// is a local relay that sends each connection to the next control-plane server in turn. Only the server that
/// holds this node's session expects the call. The others respond with `NotFound`.
const MAX_ATTACH_ATTEMPTS: usize = 32;

const CONSOLE_QUEUE_CAPACITY: usize = 16;

/// The state shared by the tasks that serve the hub's requests for actions, consoles and disk transfers.
#[derive(Clone)]
pub(super) struct RequestContext {
    pub(super) node: Arc<Node>,
    pub(super) hub: String,
    pub(super) identity: Option<Identity>,
    pub(super) outbound: mpsc::Sender<AgentMessage>,
    /// Limits the number of concurrent requests.
    pub(super) slots: Arc<Semaphore>,
}

pub(super) async fn run_action(context: RequestContext, action: Action) {
    let outcome = match action.kind {
        Some(action::Kind::Reset(_)) => {
            context
                .node
                .vms
                .reset_once(&action.action_id, &action.vm_id, action.epoch)
                .await
        }
        None => Err("this agent does not support that action".to_owned()),
    };
    let ok = outcome.is_ok();
    let result = ActionResult {
        action_id: action.action_id,
        ok,
        error: outcome.err().unwrap_or_default(),
    };
    if let Err(error) = send(&context.outbound, agent_message::Kind::ActionResult(result)).await {
        tracing::debug!(%error, "the result of an action was not delivered; the hub will ask again");
    }
}

/// Makes a call on a separate connection, so that its traffic cannot congest the session. Retries until the
/// call reaches the server that expects it.
async fn call_on_new_connection<T, F>(
    context: &RequestContext,
    call: impl Fn(Channel) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let mut attempts = 1;
    loop {
        let channel = dial(&context.hub, context.identity.as_ref())
            .map_err(|error| Status::unavailable(error.to_string()))?;
        match call(channel).await {
            Err(status) if status.code() == tonic::Code::NotFound && attempts < MAX_ATTACH_ATTEMPTS => {
                attempts += 1
            }
            result => return result,
        }
    }
}

pub(super) async fn serve_transfer(context: RequestContext, id: String) {
    let result = call_on_new_connection(&context, |channel| {
        Box::pin(crate::transfer::serve(&context.node, channel, id.clone()))
    })
    .await;
    if let Err(status) = result {
        tracing::warn!(%status, "the control plane refused a disk transfer");
    }
}

/// Relays a serial console or a tunnel between the hub and the guest, until either side closes it.
pub(super) async fn serve_console(context: RequestContext, open: OpenConsole) {
    let data_chunk = |data: Bytes| ConsoleChunk {
        console_id: open.console_id.clone(),
        data: data.into(),
        error: String::new(),
    };
    let error_chunk = |error: String| ConsoleChunk {
        error,
        ..data_chunk(Bytes::new())
    };
    let is_tunnel = open.tunnel.is_some();
    let serial_console = if is_tunnel {
        None
    } else {
        Some(context.node.vms.console(&open.vm_id))
    };
    // The first chunk carries the serial console's history, or the reason why there is no console. For a
    // tunnel, it is empty.
    let first_chunk = match &serial_console {
        Some(Ok(viewer)) => data_chunk(viewer.history.clone()),
        Some(Err(error)) => error_chunk(error.to_string()),
        None => data_chunk(Bytes::new()),
    };

    // Attach to the hub.
    let attached = call_on_new_connection(&context, |channel| async {
        let mut client = AgentHubClient::new(channel);
        let (outbound, queue) = mpsc::channel(CONSOLE_QUEUE_CAPACITY);
        // The queue is still empty, so this does not block.
        let _ = outbound.send(first_chunk.clone()).await;
        let response = timeout(HUB_TIMEOUT, client.console_attach(ReceiverStream::new(queue))).await;
        let inbound = response
            .map_err(|_| Status::deadline_exceeded("no response"))??
            .into_inner();
        Ok((client, outbound, inbound))
    });
    let (_client, outbound, mut inbound) = match attached.await {
        Ok(stream) => stream,
        Err(status) => {
            tracing::warn!(%status, "the control plane refused a console");
            return;
        }
    };

    if let Some(tunnel) = &open.tunnel {
        if let Err(reason) = crate::tunnel::serve(&context.node, outbound, inbound, &open, tunnel).await {
            tracing::info!(vm = open.vm_id, why = reason, "VNC or backup stream interrupted");
        }
        return;
    }

    let Some(Ok(mut viewer)) = serial_console else {
        // The first chunk has already reported the error.
        return;
    };

    // Relay the serial console in both directions.
    let to_hub = async {
        loop {
            let data = match viewer.output.recv().await {
                Ok(data) => data,
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    Bytes::from_static(b"\r\n[output skipped: this client is too slow]\r\n")
                }
                Err(broadcast::error::RecvError::Closed) => {
                    let _ = outbound.send(error_chunk("the VM has stopped".to_owned())).await;
                    break;
                }
            };
            if outbound.send(data_chunk(data)).await.is_err() {
                break;
            }
        }
    };
    let to_guest = async {
        while let Ok(Some(chunk)) = inbound.message().await {
            if !chunk.error.is_empty() || viewer.input.send(Bytes::from(chunk.data)).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = to_hub => {}
        () = to_guest => {}
    }
}
