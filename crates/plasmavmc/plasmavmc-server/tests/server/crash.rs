//! Crash tests of VM creation and deletion. A server is killed at each fail point, and the request is retried
//! on another server. The VM must be created once and started once, and its deletion must leave no keys
//! behind.
//!
//! A fail point is a named place in the server's code at which a test can halt the server.

use std::time::Duration;

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::types::{OperationState, Vm, VmCreate};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};

/// Fail points on the path of a creation.
const CREATE_FAIL_POINTS: [&str; 5] = [
    "create.decided",
    "create.written",
    "assign.telling",
    "observe.heard",
    "observe.written",
];
/// Fail points on the path of a deletion.
const DELETE_FAIL_POINTS: [&str; 7] = [
    "change.decided",
    "change.written",
    "assign.telling",
    "observe.heard",
    "observe.written",
    "release.decided",
    "release.written",
];

/// How long to wait for a server to reach a fail point. Generous enough for a loaded host.
const FAIL_POINT_TIMEOUT: Duration = Duration::from_secs(20);

/// Retries a request while it fails with a transport error or `Unavailable`. Panics on any other error.
pub(crate) async fn retry_while_unavailable<T>(
    description: &str,
    mut send: impl AsyncFnMut() -> Result<T, ClientError>,
) -> T {
    wait_until(description, async || match send().await {
        Ok(response) => Some(response),
        Err(ClientError::Transport { .. }) => None,
        Err(error) if error.kind() == Some(ErrorKind::Unavailable) => None,
        Err(error) => panic!("{description}: {error}"),
    })
    .await
}

/// Sends a request once and returns when the server reaches the fail point, whether or not a response has
/// arrived.
pub(crate) async fn send_until_fail_point<T>(
    point: &str,
    reached: tokio::sync::oneshot::Receiver<()>,
    request: impl Future<Output = Result<T, ClientError>>,
) {
    let mut request = std::pin::pin!(request);
    let mut reached = std::pin::pin!(tokio::time::timeout(FAIL_POINT_TIMEOUT, reached));
    let outcome = tokio::select! {
    outcome = &mut reached => outcome,
    // Some fail points come after the response, so keep waiting.
    _ = &mut request => reached.await,
    };
    assert!(matches!(outcome, Ok(Ok(()))), "`{point}` was not reached");
}

#[derive(Clone, Copy, Debug)]
enum InterruptedRequest {
    Create,
    Delete,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_and_delete_happen_exactly_once_after_a_crash_at_any_fail_point() {
    let cluster = Cluster::start().await;
    cluster.iam.project("default").unwrap();
    let token = cluster.user_token("root", Role::Admin, Node::Root);
    let project = name("default");

    // This server is never killed. It starts first, so it wins the election and runs the leader's background
    // tasks. A killed server is therefore never the leader.
    let survivor = cluster.start_server("vmc-steady").await;
    let survivor_client = cluster.client(&survivor, &token);
    cluster.import_image(&survivor_client, "tiny").await;

    // Each fail point gets a round with a server, a node and a VM of its own.
    let create_rounds = CREATE_FAIL_POINTS.map(|point| (InterruptedRequest::Create, point));
    let delete_rounds = DELETE_FAIL_POINTS.map(|point| (InterruptedRequest::Delete, point));
    let rounds = create_rounds.into_iter().chain(delete_rounds);
    for (round, (interrupted_request, point)) in rounds.enumerate() {
        let victim = cluster.start_server(&format!("vmc-{round}")).await;
        let agent = connect_agent(&cluster, round, &victim, &survivor).await;
        let victim_client = cluster.client(&victim, &token);
        let vm = format!("vm-{round}");
        let request = vm_on_node(&vm, &agent.node);
        let create_key = format!("create-{round}");
        let delete_key = format!("delete-{round}");

        let created = match interrupted_request {
            // Kill the server during the creation, and retry the creation on the survivor.
            InterruptedRequest::Create => {
                let reached = victim.fail_points.arm(point);
                let first_attempt = victim_client.create_vm(&project, &request, Some(&create_key));
                send_until_fail_point(point, reached, first_attempt).await;
                victim.kill();
                let retry = async || {
                    survivor_client
                        .create_vm(&project, &request, Some(&create_key))
                        .await
                };
                let created = retry_while_unavailable(point, retry).await;
                assert_created_once(&survivor_client, &agent, &created).await;
                created
            }
            // Create the VM undisturbed, and kill the server during the deletion.
            InterruptedRequest::Delete => {
                let created = victim_client
                    .create_vm(&project, &request, Some(&create_key))
                    .await
                    .unwrap();
                wait_until_settled(&victim_client, &project, &vm).await;
                let delete_client = victim_client.with_idempotency_key(&delete_key);
                let reached = victim.fail_points.arm(point);
                send_until_fail_point(point, reached, delete_client.delete_vm(&project, &name(&vm))).await;
                victim.kill();
                created
            }
        };

        // The survivor deletes the VM, and nothing of it remains.
        finish_deletion(&survivor_client, &created, &delete_key).await;
        wait_until("all keys of the VM are deleted", async || {
            cluster.vm_keys().await.is_empty().then_some(())
        })
        .await;
        assert!(agent.guests().is_empty(), "{interrupted_request:?} {point}");
        agent.kill().await;
    }
}

/// Returns a request for a VM that must be placed on `node`. A simulated node's `rack` label is its name.
fn vm_on_node(vm: &str, node: &str) -> VmCreate {
    VmCreate {
        node_selector: serde_json::from_value(serde_json::json!({"rack": node})).unwrap(),
        ..VmCreate::new(vm, "tiny")
    }
}

/// Starts an agent that connects to `victim` and can fall back to `survivor`. Waits for the "full sync", the
/// message in which a server sends a newly registered node its VMs.
async fn connect_agent(cluster: &Cluster, round: usize, victim: &Server, survivor: &Server) -> SimAgent {
    let agent = SimAgent::start(
        cluster,
        &format!("node{round}"),
        vec![victim.endpoint(), survivor.endpoint()],
        SMALL,
    )
    .await;
    wait_until(
        "the node registers with the server that will be killed",
        async || {
            agent
                .state
                .lock()
                .unwrap()
                .received_messages
                .contains(&"full sync")
                .then_some(())
        },
    )
    .await;
    agent
}

/// Checks that a retried creation produced one VM that started once.
async fn assert_created_once(client: &PlasmaClient, agent: &SimAgent, created: &Vm) {
    let project = name("default");
    let running = wait_until_settled(client, &project, created.name.as_str()).await;
    assert_eq!(running.id, created.id);
    let max_vms = 10;
    let vms = client.all_vms(&project, max_vms).await.unwrap();
    assert_eq!(vms.len(), 1, "{vms:?}");
    let guests = agent.guests();
    assert_eq!(guests.len(), 1);
    assert_eq!(guests[0].starts, 1);
}

/// Deletes the VM, or retries its interrupted deletion. Checks that the operations of both the creation and
/// the deletion finish.
async fn finish_deletion(client: &PlasmaClient, created: &Vm, idempotency_key: &str) {
    let project = name("default");
    let vm = created.name.clone();
    let idempotent_client = client.with_idempotency_key(idempotency_key);
    let deleted = retry_while_unavailable("the deletion", async || {
        idempotent_client.delete_vm(&project, &vm).await
    })
    .await;
    wait_until_deleted(client, &project, vm.as_str()).await;
    let replayed = idempotent_client.delete_vm(&project, &vm).await.unwrap();
    assert_eq!(replayed, deleted, "a repeated request gets the same response");
    for response in [created, &deleted] {
        let id = response.operation.as_ref().unwrap();
        wait_until("the operation is done", async || {
            let operation = client.get_operation(&project, id).await.unwrap();
            (operation.state == OperationState::Done).then_some(())
        })
        .await;
    }
}
