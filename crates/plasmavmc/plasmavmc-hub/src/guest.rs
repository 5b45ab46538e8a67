//! Calls that a node's agent serves from live state: commands for a VM's guest agent (`qemu-guest-agent`),
//! and metrics. The *hub* is a server's end of the connections to the node agents.
//!
//! ```text
//! server ──Forward──> the server that the node is connected to ──GuestCall (session)──> agent
//!                                                              <──Reply─────────────────┘
//! ```

use std::net::SocketAddr;
use std::time::Duration;

use hearth_service::client::{ChannelOptions, channel};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::agent::guest_call::Request as Call;
use plasmavmc_client::agent::guest_calls_client::GuestCallsClient;
use plasmavmc_client::agent::guest_calls_server::{GuestCalls, GuestCallsServer};
use plasmavmc_client::agent::guest_report::{Agent, Boot};
use plasmavmc_client::agent::{
    ForwardedGuestCall, GuestCall, GuestFailure, GuestInfoRequest, GuestReply, GuestReplyAck, GuestReport,
    guest_failure, hub_message,
};
use plasmavmc_client::guest::{BootState, GuestAgentState, GuestInfo, GuestInterface, MAX_OUTPUT_BYTES};
use plasmavmc_store::records::VmRecord;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::service::{Service, authenticate_caller, authenticate_node};
use crate::{Hub, PendingEntryGuard, lock};

/// Large enough for both output streams of a command, plus a margin.
const MAX_REPLY_BYTES: usize = 2 * MAX_OUTPUT_BYTES + (1 << 20);
/// Extra time that each hop adds to a call's timeout, so that the innermost timeout fires first and its error
/// is reported.
const HOP_MARGIN: Duration = Duration::from_secs(2);
const INFO_TIMEOUT: Duration = Duration::from_secs(10);

/// A call that is waiting for its reply.
pub(super) struct PendingCall {
    /// The node that the call was sent to. No other node may reply.
    node: Name,
    reply_sender: oneshot::Sender<GuestReply>,
}

pub(super) fn service(hub: &Hub) -> GuestCallsServer<Service> {
    GuestCallsServer::new(Service { hub: hub.clone() }).max_decoding_message_size(MAX_REPLY_BYTES)
}

/// A reusable handle for making calls to one node's agent.
pub struct NodeCalls {
    hub: Hub,
    node: Name,
    /// Channel to the server that the node is connected to; `None` if that is this server.
    relay: Option<Channel>,
}

impl Hub {
    /// Returns a handle for calls to a node's agent. Fails if the node is down.
    pub async fn node_calls(&self, node: &Name) -> Result<NodeCalls, ApiError> {
        let snapshot = self.inner.store.node(node).await?;
        let is_alive = snapshot.is_some_and(|snapshot| snapshot.alive);
        if !is_alive {
            return Err(unreachable_error(node, "it is down"));
        }
        let relay = match self.remote_hub_address(node).await? {
            Some(server) => Some(self.relay_channel(server)?),
            None => None,
        };
        Ok(NodeCalls {
            hub: self.clone(),
            node: node.clone(),
            relay,
        })
    }

    fn relay_channel(&self, server: SocketAddr) -> Result<Channel, ApiError> {
        let options = ChannelOptions {
            expected_identity: Some("service/plasmavmc"),
            ..ChannelOptions::default()
        };
        channel(
            &server.to_string(),
            Some(&self.inner.endpoints.identity),
            &options,
        )
        .map_err(|error| ApiError::internal("connecting to another server", error))
    }

    /// Queries the state of a running VM's guest.
    pub async fn guest_info(&self, vm: &VmRecord) -> Result<GuestInfo, ApiError> {
        let calls = self.node_calls(&vm.placement.node).await?;
        let reply = calls
            .call(Some(vm), Call::Info(GuestInfoRequest {}), INFO_TIMEOUT)
            .await?;
        Ok(guest_info_from_report(reply.info.unwrap_or_default()))
    }

    /// Sends a call to an agent that is connected to this server, and waits for the reply.
    async fn call_connected(&self, node: &Name, mut call: GuestCall) -> Result<GuestReply, ApiError> {
        call.call_id = uuid::Uuid::now_v7().to_string();
        let (reply_sender, reply_receiver) = oneshot::channel();
        let pending = PendingCall {
            node: node.clone(),
            reply_sender,
        };
        lock(&self.inner.guest_calls).insert(call.call_id.clone(), pending);
        let _remove_on_drop = PendingEntryGuard {
            table: &self.inner.guest_calls,
            id: call.call_id.clone(),
        };
        let session = self.agent_connection(node)?;
        let call_timeout = Duration::from_millis(call.timeout_ms.into());
        self.send_to_agent(node, hub_message::Kind::GuestCall(call))
            .await?;
        tokio::select! {
            reply = timeout(call_timeout + HOP_MARGIN, reply_receiver) => match reply {
                Ok(Ok(reply)) => Ok(reply),
                Ok(Err(_)) | Err(_) => Err(unreachable_error(node, "it did not respond in time")),
            },
            () = session.to_agent.closed() => Err(unreachable_error(node, "its connection was closed")),
            () = self.inner.tasks.stopping() => Err(unreachable_error(node, "this server is shutting down")),
        }
    }
}

impl NodeCalls {
    /// Makes a call about `vm`, or about the node itself if `vm` is `None`.
    pub async fn call(
        &self,
        vm: Option<&VmRecord>,
        request: Call,
        call_timeout: Duration,
    ) -> Result<GuestReply, ApiError> {
        let call = GuestCall {
            // The server that the agent is connected to assigns the id.
            call_id: String::new(),
            vm_id: vm.map(|vm| vm.id.to_string()).unwrap_or_default(),
            timeout_ms: u32::try_from(call_timeout.as_millis()).unwrap_or(u32::MAX),
            request: Some(request),
        };
        let mut reply = match &self.relay {
            None => self.hub.call_connected(&self.node, call).await?,
            Some(relay) => self.call_through_relay(relay, call, call_timeout).await?,
        };
        match reply.failure.take() {
            Some(failure) => Err(api_error(&self.node, vm, &failure)),
            None => Ok(reply),
        }
    }

    /// Sends a call to the server that the node is connected to, and waits for the reply.
    async fn call_through_relay(
        &self,
        relay: &Channel,
        call: GuestCall,
        call_timeout: Duration,
    ) -> Result<GuestReply, ApiError> {
        let mut client = GuestCallsClient::new(relay.clone()).max_decoding_message_size(MAX_REPLY_BYTES);
        let forwarded = client.forward(ForwardedGuestCall {
            node: self.node.to_string(),
            call: Some(call),
        });
        match timeout(call_timeout + 2 * HOP_MARGIN, forwarded).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(ApiError::new(ErrorKind::Unavailable, status.message()).hint("try again")),
            Err(_) => Err(unreachable_error(
                &self.node,
                "its server did not respond in time",
            )),
        }
    }
}

#[tonic::async_trait]
impl GuestCalls for Service {
    async fn reply(&self, request: Request<GuestReply>) -> Result<Response<GuestReplyAck>, Status> {
        let node = authenticate_node(&self.hub, &request)?;
        let reply = request.into_inner();
        let mut calls = lock(&self.hub.inner.guest_calls);
        let is_from_expected_node = calls
            .get(&reply.call_id)
            .is_some_and(|pending| pending.node == node);
        if is_from_expected_node && let Some(pending) = calls.remove(&reply.call_id) {
            // The caller may have timed out or been cancelled.
            let _ = pending.reply_sender.send(reply);
        }
        Ok(Response::new(GuestReplyAck {}))
    }

    async fn forward(&self, request: Request<ForwardedGuestCall>) -> Result<Response<GuestReply>, Status> {
        if !authenticate_caller(&self.hub, &request)?.is_service("plasmavmc") {
            return Err(Status::permission_denied(
                "only PlasmaVMC servers may forward calls",
            ));
        }
        let ForwardedGuestCall { node, call } = request.into_inner();
        let (Ok(node), Some(call)) = (node.parse(), call) else {
            return Err(Status::invalid_argument("a node and a call are required"));
        };
        Ok(Response::new(self.hub.call_connected(&node, call).await?))
    }
}

fn unreachable_error(node: &Name, reason: &str) -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        format!("the agent of node {node} is not reachable: {reason}"),
    )
    .hint("check `hearth node list` and try again")
}

/// Converts the failure of a call about `vm`, or about `node` itself if `vm` is `None`.
fn api_error(node: &Name, vm: Option<&VmRecord>, failure: &GuestFailure) -> ApiError {
    let (subject, name) = match vm {
        Some(vm) => ("VM", &vm.name),
        None => ("node", node),
    };
    let error = |kind| ApiError::new(kind, format!("{subject} `{name}`: {}", failure.message));
    match failure.kind() {
        guest_failure::Kind::Rejected => error(ErrorKind::FailedPrecondition),
        guest_failure::Kind::NoChannel => error(ErrorKind::FailedPrecondition)
            .hint("a QEMU VM that an older version started gets one when it is stopped and started"),
        guest_failure::Kind::NoAgent if vm.is_some_and(|vm| vm.microvm.container.is_some()) => {
            error(ErrorKind::FailedPrecondition).hint(format!("`hearth vm start {name} --wait-for guest` waits until it runs"))
        }
        guest_failure::Kind::NoAgent => error(ErrorKind::FailedPrecondition).hint(format!(
            "install qemu-guest-agent in the guest; `hearth vm start {name} --wait --wait-for guest` waits until it runs"
        )),
        guest_failure::Kind::NotFound => error(ErrorKind::NotFound)
            .hint("results are kept for ten minutes, and not across a restart of the guest or its agent"),
        guest_failure::Kind::Busy => error(ErrorKind::ResourceExhausted).hint("try again"),
        guest_failure::Kind::Timeout => error(ErrorKind::DeadlineExceeded)
            .hint(format!("the request may still take effect; check the guest with `hearth vm console {name}`")),
    }
}

fn guest_info_from_report(report: GuestReport) -> GuestInfo {
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let mut info = GuestInfo::default();
    info.agent = match report.agent() {
        Agent::NoChannel => GuestAgentState::NoChannel,
        Agent::NotRunning => GuestAgentState::NotRunning,
        Agent::Unresponsive => GuestAgentState::Unresponsive,
        Agent::Connected => GuestAgentState::Connected,
    };
    info.boot = match report.boot() {
        Boot::Unknown => BootState::Unknown,
        Boot::Firmware => BootState::Firmware,
        Boot::Started => BootState::Started,
        Boot::Failed => BootState::Failed,
    };
    info.boot_failure = non_empty(report.boot_failure);
    info.network_active = report.network_active;
    info.hostname = non_empty(report.hostname);
    info.os_id = non_empty(report.os_id);
    info.os_name = non_empty(report.os_name);
    info.kernel = non_empty(report.kernel);
    for reported in report.interfaces {
        let mut interface = GuestInterface::default();
        interface.name = reported.name;
        interface.mac = reported.mac;
        interface.addresses = reported.addresses;
        info.interfaces.push(interface);
    }
    info
}
