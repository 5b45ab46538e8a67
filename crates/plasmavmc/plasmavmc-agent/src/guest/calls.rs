//! Serves the control plane's calls to guests, and its requests for metrics.
//!
//! A call arrives on this node's session with the hub (the control plane's endpoint for agents). The reply
//! goes back in a separate gRPC request.

use std::sync::Arc;
use std::time::Duration;

use hearth_service::tasks::Kind;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::agent::guest_calls_client::GuestCallsClient;
use plasmavmc_client::agent::guest_report::{Agent, Boot, Interface};
use plasmavmc_client::agent::{GuestCall, GuestFailure, GuestReply, GuestReport, guest_failure};
use plasmavmc_client::guest::FILE_CHUNK_BYTES;
use plasmavmc_hypervisor::{BootProgress, GuestAgentError, MachineId};
use tokio::time::timeout;

use super::{Guest, GuestError};
use crate::hub_client::{CurrentHub, HUB_TIMEOUT};
use crate::node::Node;
use crate::usage;

/// How long a guest agent may take to describe its guest before it counts as unresponsive.
const INFO_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REGISTRATION_POLLS: u32 = 60;
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Serves a call in its own task. The number of tasks needs no global limit: calls that wait for a guest are
/// limited per guest, and the others finish quickly.
pub(crate) fn serve(node: &Arc<Node>, hub: &CurrentHub, call: GuestCall) {
    // Without a connection to the hub, the reply could not be delivered.
    let Some(channel) = hub.get() else { return };
    let tasks = &node.tasks;
    let node = node.clone();
    tasks.spawn("guest call", Kind::Background, async move {
        let call_id = call.call_id.clone();
        let limit = Duration::from_millis(call.timeout_ms.into());
        let timed_result = tokio::select! {
            result = timeout(limit, respond(&node, call)) => result,
            () = node.tasks.stopping() => return Ok(()),
        };
        let result = timed_result.unwrap_or_else(|_elapsed| Err(GuestAgentError::Timeout.into()));
        let mut reply = match result {
            Ok(reply) => reply,
            Err(error) => GuestReply {
                failure: Some(encode_failure(&error)),
                ..GuestReply::default()
            },
        };
        reply.call_id = call_id;
        if let Ok(Err(status)) = timeout(HUB_TIMEOUT, GuestCallsClient::new(channel).reply(reply)).await {
            tracing::debug!(%status, "the reply to a guest call was not delivered");
        }
        Ok(())
    });
}

fn encode_failure(error: &GuestError) -> GuestFailure {
    let kind = match error {
        GuestError::NoChannel => guest_failure::Kind::NoChannel,
        GuestError::NoAgent | GuestError::Agent(GuestAgentError::NotListening) => {
            guest_failure::Kind::NoAgent
        }
        GuestError::UnknownCommand(_) => guest_failure::Kind::NotFound,
        GuestError::Busy => guest_failure::Kind::Busy,
        GuestError::Agent(GuestAgentError::Timeout) | GuestError::Disconnected => {
            guest_failure::Kind::Timeout
        }
        _ => guest_failure::Kind::Rejected,
    };
    GuestFailure {
        kind: kind.into(),
        message: error.to_string(),
    }
}

async fn respond(node: &Arc<Node>, call: GuestCall) -> Result<GuestReply, GuestError> {
    let vm_id = || MachineId::try_from(call.vm_id.clone()).map_err(|_| GuestError::NotRunning);
    let mut reply = GuestReply::default();
    match call.request.as_ref().ok_or(GuestError::Unsupported)? {
        Request::Counters(query) if query.latest_samples => reply.latest_samples = node.latest_usage.get(),
        Request::Counters(query) => reply.counters = usage::counters(node, &query.vm_ids),
        Request::Pools(_) => reply.pools = node.volumes.pool_usage(),
        Request::History(query) => {
            // A call without a VM asks for the node's own history.
            let vm = if call.vm_id.is_empty() {
                None
            } else {
                Some(vm_id()?)
            };
            let history = node
                .history
                .read(vm.as_ref(), hearth_service::clock::now_s(), query.since_s);
            reply.history = Some(history.map_err(GuestError::History)?);
        }
        Request::Output(request) => {
            let output = crate::container::read_output(node, &vm_id()?, request).await;
            reply.output = Some(output.map_err(GuestError::Output)?);
        }
        Request::Info(_) => {
            let id = vm_id()?;
            wait_for_registration(node, &id).await;
            let guest = node.guests.get(&id)?;
            let _permit = guest.acquire_call_permit()?;
            let mut report = guest.report().await;
            let traffic = node.network.traffic(&node.vms.port(&guest.id));
            report.network_active = traffic.sent_bytes > 0;
            reply.info = Some(report);
        }
        // Commands and file access.
        request => {
            let guest = node.guests.get(&vm_id()?)?;
            let _permit = guest.acquire_call_permit()?;
            return guest.while_connected(guest.serve_exec_or_file(request)).await;
        }
    }
    Ok(reply)
}

/// Waits briefly until the guest is in `node.guests`. A VM's task reports the VM as running just before it
/// registers the guest, so a call can arrive in between.
async fn wait_for_registration(node: &Node, id: &MachineId) {
    for _ in 0..MAX_REGISTRATION_POLLS {
        if node.guests.get(id).is_ok() {
            return;
        }
        tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
    }
}

impl Guest {
    fn acquire_call_permit(&self) -> Result<tokio::sync::OwnedSemaphorePermit, GuestError> {
        self.calls
            .clone()
            .try_acquire_owned()
            .map_err(|_| GuestError::Busy)
    }

    async fn serve_exec_or_file(&self, request: &Request) -> Result<GuestReply, GuestError> {
        let mut reply = GuestReply::default();
        match request {
            Request::ExecStart(start) => reply.exec = Some(self.start_command(start).await?),
            Request::ExecPoll(poll) => reply.exec = Some(self.poll_command(poll).await?),
            Request::FileRead(read) => {
                let mut agent = self.lock_thawed_agent().await?;
                let length = FILE_CHUNK_BYTES.min(read.length as usize);
                reply.data = agent.read_file(&read.path, read.offset, length).await?;
            }
            Request::FileWrite(write) => {
                let mut agent = self.lock_thawed_agent().await?;
                agent
                    .write_file(&write.path, write.offset, &write.data, write.mode)
                    .await?;
            }
            Request::Signal(signal) => self.lock_thawed_agent().await?.signal_command(signal).await?,
            Request::Info(_)
            | Request::Output(_)
            | Request::Counters(_)
            | Request::History(_)
            | Request::Pools(_) => {
                return Err(GuestError::Unsupported);
            }
        }
        Ok(reply)
    }

    async fn report(&self) -> GuestReport {
        let mut report = GuestReport::default();
        report.set_boot(match self.probe().boot {
            BootProgress::Unknown => Boot::Unknown,
            BootProgress::Firmware => Boot::Firmware,
            BootProgress::Started => Boot::Started,
            BootProgress::Failed(_) => Boot::Failed,
        });
        if let BootProgress::Failed(reason) = self.probe().boot {
            reason.clone_into(&mut report.boot_failure);
        }
        // `describe` changes this to `Connected` once the guest agent answers a ping.
        report.set_agent(Agent::Unresponsive);
        match timeout(INFO_TIMEOUT, self.describe(&mut report)).await {
            Ok(Err(GuestError::NoChannel)) => report.set_agent(Agent::NoChannel),
            Ok(Err(GuestError::NoAgent | GuestError::Agent(GuestAgentError::NotListening))) => {
                report.set_agent(Agent::NotRunning)
            }
            // The status is already right: `Connected` if the ping succeeded, and otherwise `Unresponsive`.
            _ => {}
        }
        report
    }

    /// Fills `report` with what the guest agent returns. Errors after the ping are ignored, because the guest
    /// may have disabled any of these commands.
    async fn describe(&self, report: &mut GuestReport) -> Result<(), GuestError> {
        let mut agent = self.lock_thawed_agent().await?;
        agent.ping().await?;
        report.set_agent(Agent::Connected);
        report.hostname = agent.hostname().await.unwrap_or_default();
        let os = agent.os().await.unwrap_or_default();
        report.os_id = os.id;
        report.os_name = os.pretty_name;
        report.kernel = os.kernel_release;
        for interface in agent.interfaces().await.unwrap_or_default() {
            let addresses = interface.addresses.iter();
            report.interfaces.push(Interface {
                addresses: addresses.map(|(ip, prefix)| format!("{ip}/{prefix}")).collect(),
                name: interface.name,
                mac: interface.mac,
            });
        }
        Ok(())
    }
}
