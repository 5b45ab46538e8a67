//! A simulated agent. It speaks the real protocol over mutual TLS, and immediately reports every assigned VM
//! as running.
//!
//! The hub is the part of the PlasmaVMC server to which agents connect.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, bail};
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{
    AgentMessage, Hello, NodeStatus, Observed, VmState, agent_message::Kind, hub_message,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// Counters shared by all simulated agents.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Number of agents whose session has begun.
    pub(super) connected: AtomicUsize,
    /// Number of VMs that have been reported as running.
    pub(super) assignments: AtomicUsize,
}

/// Runs until the session fails.
pub(super) async fn run(hub: Channel, node: String, progress: Arc<Progress>) -> Result<()> {
    let (to_hub, messages) = mpsc::channel(256);
    let send = async |kind| to_hub.send(AgentMessage { kind: Some(kind) }).await;
    let status = NodeStatus {
        vcpus: 256,
        memory_bytes: 1 << 40,
        disk_bytes: 1 << 44,
        network_mode: "routed".to_owned(),
        accelerator: "kvm".to_owned(),
        architecture: "x86_64".to_owned(),
        ..NodeStatus::default()
    };
    let hello = Hello {
        // These IDs change only when the host or the agent restarts, which a simulated agent never does.
        boot_id: node.clone(),
        incarnation: node.clone(),
        node,
        agent_version: "simulated".to_owned(),
        protocol_min: 1,
        protocol_max: 1,
        status: Some(status),
        features: vec![plasmavmc_client::trash::FEATURE.to_owned()],
    };
    send(Kind::Hello(hello)).await?;
    let session = AgentHubClient::new(hub)
        .session(ReceiverStream::new(messages))
        .await?;
    let mut from_hub = session.into_inner();

    let mut seq = 0;
    while let Some(message) = from_hub.message().await? {
        let assignments = match message.kind {
            // The hub begins a session with a full list of assignments, which is empty for a new node.
            Some(hub_message::Kind::FullSync(_)) => {
                progress.connected.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            Some(hub_message::Kind::Delta(delta)) => delta.upserts,
            _ => continue,
        };
        for assignment in assignments {
            for state in [VmState::Preparing, VmState::Starting, VmState::Running] {
                seq += 1;
                send(Kind::Observed(Observed {
                    vm_id: assignment.vm_id.clone(),
                    epoch: assignment.epoch,
                    observed_generation: assignment.generation,
                    seq,
                    state: state.into(),
                    ..Observed::default()
                }))
                .await?;
            }
            progress.assignments.fetch_add(1, Ordering::Relaxed);
        }
    }
    bail!("the server closed the session")
}
