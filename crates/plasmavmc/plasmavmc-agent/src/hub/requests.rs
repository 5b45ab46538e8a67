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

/// Maximum number of connections to try for a console or transfer. The relay of a compute-only node sends
/// each connection to the next server in turn, and only the server that holds the session expects the call.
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
    if let Err(status) = call_on_new_connection(&context, |channel| {
        Box::pin(crate::transfer::serve(&context.node, channel, id.clone()))
    })
    .await
    {
        tracing::warn!(%status, "the control plane refused a disk transfer");
    }
}

/// Relays a serial console or a tunnel between the hub and the guest, until either side closes it.
pub(super) async fn serve_console(context: RequestContext, open: OpenConsole) {
    let chunk = |data: Bytes, error: String| ConsoleChunk {
        console_id: open.console_id.clone(),
        data: data.into(),
        error,
    };
    // `None` for a tunnel, which does not use the serial console.
    let viewer = open
        .tunnel
        .is_none()
        .then(|| context.node.vms.console(&open.vm_id));
    let first_chunk = match &viewer {
        Some(Ok(viewer)) => chunk(viewer.history.clone(), String::new()),
        Some(Err(error)) => chunk(Bytes::new(), error.to_string()),
        None => chunk(Bytes::new(), String::new()),
    };

    // Attach to the hub. The first chunk carries the console's history, or the reason why there is no
    // console.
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
        Err(status) => return tracing::warn!(%status, "the control plane refused a console"),
    };

    if let Some(tunnel) = &open.tunnel {
        if let Err(reason) = crate::tunnel::serve(&context.node, outbound, inbound, &open, tunnel).await {
            tracing::info!(vm = open.vm_id, why = reason, "VNC or backup stream interrupted");
        }
        return;
    }

    // Relay the serial console in both directions.
    let Some(Ok(mut viewer)) = viewer else { return };
    let to_hub = async {
        loop {
            let data = match viewer.output.recv().await {
                Ok(data) => data,
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    Bytes::from_static(b"\r\n[output skipped: this client is too slow]\r\n")
                }
                Err(broadcast::error::RecvError::Closed) => {
                    let _ = outbound
                        .send(chunk(Bytes::new(), "the VM has stopped".to_owned()))
                        .await;
                    break;
                }
            };
            if outbound.send(chunk(data, String::new())).await.is_err() {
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
