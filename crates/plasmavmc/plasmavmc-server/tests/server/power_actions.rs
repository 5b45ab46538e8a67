//! Tests of pause, resume and reset, of unsupported agent releases, and of access to VM tokens.
//!
//! The hub is the server's endpoint for node agents. A VM's generation counts the changes to its desired
//! state.

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Vm, VmCreate, VmState, VmStop};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::wait_until_settled;

/// Creates the VM `web` and waits until it runs. The request is retried until a node has registered.
async fn create_running_vm(client: &PlasmaClient, project: &Name) -> Vm {
    let request = VmCreate::new("web", "tiny");
    wait_until("the VM is placed", async || {
        client.create_vm(project, &request, None).await.ok()
    })
    .await;
    wait_until_settled(client, project, "web").await
}

/// Asserts that the request failed with `FailedPrecondition`, and returns the error message.
fn precondition_error(outcome: Result<Vm, ClientError>) -> String {
    let error = outcome.unwrap_err();
    assert_eq!(error.kind(), Some(ErrorKind::FailedPrecondition), "{error}");
    error.to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_is_paused_resumed_and_reset() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let web = name("web");
    create_running_vm(&client, &project).await;

    // The VM was created in generation 1. The first pause adds a generation, and a repeated pause adds none.
    let paused_generation = 2;
    for _ in 0..2 {
        let accepted = client.pause_vm(&project, &web).await.unwrap();
        assert!(accepted.desired_paused);
        assert_eq!(accepted.generation, paused_generation);
        let paused = wait_until_settled(&client, &project, "web").await;
        assert_eq!(paused.state, VmState::Running);
        assert!(paused.paused);
    }
    assert!(agent.guests()[0].paused);

    // A reset reaches the guest and leaves it paused.
    client.reset_vm(&project, &web).await.unwrap();
    let reset = wait_until_settled(&client, &project, "web").await;
    assert!(reset.paused);
    assert_eq!(agent.guests()[0].resets, 1);

    client.resume_vm(&project, &web).await.unwrap();
    let resumed = wait_until_settled(&client, &project, "web").await;
    assert!(!resumed.paused);
    // The reset and the resume add one generation each. A repeated resume adds none.
    let resumed_generation = paused_generation + 2;
    assert_eq!(resumed.generation, resumed_generation);
    assert_eq!(
        client.resume_vm(&project, &web).await.unwrap().generation,
        resumed_generation
    );
    assert!(!agent.guests()[0].paused);

    check_start_and_stop_while_paused(&client, &project, &web).await;

    // In the whole test, the guest was reset once and booted once.
    assert_eq!(agent.guests()[0].resets, 1);
    assert_eq!(agent.guests()[0].starts, 1);
}

/// Starting a paused guest resumes it. Stopping it clears the pause.
async fn check_start_and_stop_while_paused(client: &PlasmaClient, project: &Name, web: &Name) {
    client.pause_vm(project, web).await.unwrap();
    assert!(wait_until_settled(client, project, "web").await.paused);
    client.start_vm(project, web).await.unwrap();
    assert!(!wait_until_settled(client, project, "web").await.paused);
    client.pause_vm(project, web).await.unwrap();
    client.stop_vm(project, web, &VmStop::default()).await.unwrap();
    let stopped = wait_until_settled(client, project, "web").await;
    assert_eq!(stopped.state, VmState::Stopped);
    assert!(!stopped.paused);
    assert!(!stopped.desired_paused);
    for outcome in [
        client.pause_vm(project, web).await,
        client.resume_vm(project, web).await,
        client.reset_vm(project, web).await,
    ] {
        assert!(precondition_error(outcome).contains("is not running"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_of_an_unsupported_release_gets_no_work() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];
    let agent = SimAgent::start(&cluster, "node01", hub.clone(), SMALL).await;
    let web = create_running_vm(&client, &project).await.name;
    agent.disconnect().await;

    // Rewrite the node's record as a server of the old release would have registered the agent.
    let key = "/plasmavmc/v1/nodes/node01/info";
    let stored = cluster.store.get(key).await.unwrap().unwrap();
    let mut info: serde_json::Value = serde_json::from_slice(&stored.value).unwrap();
    info["features"] = serde_json::json!(["pause", "resets"]);
    cluster.store.put(key, info.to_string()).await.unwrap();

    // The hub refuses the old agent's session. The node's VM cannot be paused, and no new VM is placed there.
    let unsupported = NodeProfile {
        is_supported: false,
        ..SMALL
    };
    let old_agent = SimAgent::start(&cluster, "node01", hub.clone(), unsupported).await;
    let refusal = wait_until("the hub refuses the agent", async || {
        old_agent.state.lock().unwrap().session_error.clone()
    })
    .await;
    assert!(
        refusal.contains("run `hearth down` on every machine"),
        "{refusal}"
    );
    assert!(old_agent.state.lock().unwrap().received_messages.is_empty());
    assert!(precondition_error(client.pause_vm(&project, &web).await).contains(&refusal));
    let db = VmCreate::new("db", "tiny");
    let error = client.create_vm(&project, &db, None).await.unwrap_err();
    assert!(error.to_string().contains("no node can take the VM"), "{error}");

    // Once the node is down, a change is accepted, because no unsupported agent can apply it incorrectly.
    old_agent.kill().await;
    client.stop_vm(&project, &web, &VmStop::default()).await.unwrap();

    // After an upgrade of the agent, the node works again.
    let _upgraded = SimAgent::start(&cluster, "node01", hub, SMALL).await;
    wait_until("the node accepts VMs again", async || {
        client.create_vm(&project, &db, None).await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_can_request_tokens_only_for_its_own_guests() {
    use hearth_service::client::{ChannelOptions, channel};
    use plasmavmc_client::agent::VmTokenRequest;
    use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
    use tonic::Code;

    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let vm = create_running_vm(&client, &project).await;

    // Aegis, the identity service, issues the tokens. This test runs no Aegis server, so the VM's own node
    // passes the check and then gets `Unavailable`.
    for (caller, code) in [
        ("node/node02", Code::NotFound),
        ("service/flashdns", Code::PermissionDenied),
        ("node/node01", Code::Unavailable),
    ] {
        let hub = channel(
            &server.endpoint(),
            Some(&cluster.identity(caller)),
            &ChannelOptions::default(),
        )
        .unwrap();
        let request = VmTokenRequest {
            vm_id: vm.id.to_string(),
            project: project.to_string(),
            audience: String::new(),
        };
        let status = AgentHubClient::new(hub).vm_token(request).await.unwrap_err();
        assert_eq!(status.code(), code, "{caller}");
    }
}
