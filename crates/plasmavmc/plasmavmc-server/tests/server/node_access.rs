//! Tests that a node can act only for itself and its own VMs. The *hub* is the server's endpoint for agents.

use hearth_service::client::{ChannelOptions, channel};
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::disk_transfer_client::DiskTransferClient;
use plasmavmc_client::agent::guest_calls_client::GuestCallsClient;
use plasmavmc_client::agent::{
    AgentMessage, ConsoleChunk, GuestReply, Hello, NodeStatus, TransferFrame, agent_message, hub_message,
    transfer_frame,
};
use plasmavmc_client::types::VmCreate;
use tonic::Code;
use tonic::transport::Channel;

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name};
use crate::lifecycle::wait_until_settled;
use crate::migration::wait_for_nodes;

/// A node that has learned the IDs of the hub's requests to another node.
#[derive(Clone, Debug)]
pub(crate) struct Impostor(Channel);

impl Impostor {
    /// Responds to the request in place of the real node. If the hub accepted this response, the real node's
    /// would come too late.
    pub(crate) async fn respond(self, request: &hub_message::Kind) {
        match request {
            hub_message::Kind::OpenConsole(open) => {
                let chunk = ConsoleChunk {
                    console_id: open.console_id.clone(),
                    data: b"password: ".to_vec(),
                    error: String::new(),
                };
                let attached = AgentHubClient::new(self.0)
                    .console_attach(futures::stream::iter([chunk]))
                    .await;
                // Wait for the stream to end, which means that the hub has handled the attempt.
                let _ = attached.unwrap().into_inner().message().await;
            }
            hub_message::Kind::OpenTransfer(id) => {
                let frame = TransferFrame {
                    kind: Some(transfer_frame::Kind::Attach(id.clone())),
                };
                let _ = DiskTransferClient::new(self.0)
                    .attach(futures::stream::iter([frame]))
                    .await;
            }
            hub_message::Kind::GuestCall(call) => {
                let reply = GuestReply {
                    call_id: call.call_id.clone(),
                    ..GuestReply::default()
                };
                GuestCallsClient::new(self.0).reply(reply).await.unwrap();
            }
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_cannot_hijack_the_consoles_guest_calls_or_transfers_of_another() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let profile = NodeProfile {
        features: &["guest_calls", "disk_transfer"],
        ..SMALL
    };
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    wait_until_settled(&client, &project, "web").await;
    let other_node = cluster.identity("node/node02");
    let hub = channel(&server.endpoint(), Some(&other_node), &ChannelOptions::default()).unwrap();
    agent.state.lock().unwrap().impostor = Some(Impostor(hub.clone()));

    // From now on the impostor responds to each request before the real node does. The console, the guest
    // call for metrics and the disk transfer for an image must all still be served by the real node.
    let mut console = client.console(&project, &name("web")).await.unwrap();
    assert_eq!(console.recv().await.unwrap().unwrap(), "login: ");
    let since_s = 60;
    let metrics = client.vm_metrics(&project, &name("web"), since_s).await.unwrap();
    assert_eq!(metrics.points.len(), 1);
    client
        .create_image(&project, &"copy".parse().unwrap(), "web")
        .await
        .unwrap();

    // Only servers relay transfers.
    let relayed = DiskTransferClient::new(hub).relay(futures::stream::empty()).await;
    assert_eq!(relayed.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_can_register_only_under_its_own_name() {
    let cluster = Cluster::start().await;
    let (server, client, _) = cluster.start_default_server().await;
    let hello = |node: &str| AgentMessage {
        kind: Some(agent_message::Kind::Hello(Hello {
            node: node.to_owned(),
            incarnation: "one".to_owned(),
            protocol_min: 1,
            protocol_max: 1,
            status: Some(NodeStatus {
                network_mode: "user".to_owned(),
                ..NodeStatus::default()
            }),
            features: vec![plasmavmc_client::trash::FEATURE.to_owned()],
            ..Hello::default()
        })),
    };

    // Opens a session with the certificate `identity`, claiming to be `node`. Returns the hub's status code.
    let try_register = async |identity: &str, node: &str| {
        let hub = channel(
            &server.endpoint(),
            Some(&cluster.identity(identity)),
            &ChannelOptions::default(),
        );
        // Keep the request stream open, so that only the hub can end the session.
        let messages =
            futures::StreamExt::chain(futures::stream::iter([hello(node)]), futures::stream::pending());
        let mut responses = match AgentHubClient::new(hub.unwrap()).session(messages).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return status.code(),
        };
        match responses.message().await {
            Ok(Some(_)) => Code::Ok,
            Ok(None) => panic!("the stream ended without a message"),
            Err(status) => status.code(),
        }
    };

    assert_eq!(try_register("node/node01", "node02").await, Code::InvalidArgument);
    assert_eq!(
        try_register("service/aegis", "node02").await,
        Code::PermissionDenied
    );
    assert!(
        client.list_nodes().await.unwrap().items.is_empty(),
        "a refused hello registers nothing"
    );
    assert_eq!(try_register("node/node01", "node01").await, Code::Ok);
    assert_eq!(client.list_nodes().await.unwrap().items.len(), 1);
}
