//! Crash tests of VM creation and deletion. A server is killed at each fail point, and the request is retried
//! on another server. The VM must be created once and started once, and its deletion must leave no keys
//! behind.

use std::time::Duration;

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::types::{OperationState, Vm, VmCreate};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, name, until};
use crate::lifecycle::{gone, settled};

/// Fail points on the path of a creation.
const CREATION: [&str; 5] = [
    "create.decided",
    "create.written",
    "assign.telling",
    "observe.heard",
    "observe.written",
];
/// Fail points on the path of a deletion.
const DELETION: [&str; 7] = [
    "change.decided",
    "change.written",
    "assign.telling",
    "observe.heard",
    "observe.written",
    "release.decided",
    "release.written",
];

/// How long to wait for a server to reach a fail point. Generous enough for a loaded host.
const REACHED: Duration = Duration::from_secs(20);

/// Retries a request while it fails with a transport error or `Unavailable`. Panics on any other error.
pub(crate) async fn insist<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<T, ClientError>) -> T {
    until(what, async || match ask().await {
        Ok(answer) => Some(answer),
        Err(ClientError::Transport { .. }) => None,
        Err(error) if error.kind() == Some(ErrorKind::Unavailable) => None,
        Err(error) => panic!("{what}: {error}"),
    })
    .await
}

/// Sends a request once and returns when the server reaches the fail point, whether or not a response has
/// arrived.
pub(crate) async fn ask_and_cut<T>(
    point: &str,
    reached: tokio::sync::oneshot::Receiver<()>,
    ask: impl Future<Output = Result<T, ClientError>>,
) {
    let mut ask = std::pin::pin!(ask);
    let mut reached = std::pin::pin!(tokio::time::timeout(REACHED, reached));
    tokio::select! {
        reached = &mut reached => assert!(matches!(reached, Ok(Ok(()))), "`{point}` was not reached"),
        _ = &mut ask => assert!(matches!(reached.await, Ok(Ok(()))), "`{point}` was not reached"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_die_at_every_point_and_every_vm_exists_once_and_goes_without_a_trace() {
    let cluster = Cluster::start().await;
    cluster.world.project("default").unwrap();
    let token = cluster.user("root", Role::Admin, Node::Root);
    let project = name("default");
    // This server is never killed. It starts first and wins the election for the sweep, so a killed server is
    // never the leader.
    let steady = cluster.server("vmc-steady").await;
    let steadily = cluster.client(&steady, &token);
    cluster.import(&steadily, "tiny").await;
    let points = CREATION
        .iter()
        .map(|point| ("create", *point))
        .chain(DELETION.iter().map(|point| ("delete", *point)));
    for (number, (request, point)) in points.enumerate() {
        let victim = cluster.server(&format!("vmc-{number}")).await;
        let agent = SimAgent::start(
            &cluster,
            &format!("node{number}"),
            vec![victim.endpoint(), steady.endpoint()],
            SMALL,
        )
        .await;
        until(
            "the node registers with the server that will be killed",
            async || {
                agent
                    .memory
                    .lock()
                    .unwrap()
                    .heard
                    .contains(&"full sync")
                    .then_some(())
            },
        )
        .await;
        let client = cluster.client(&victim, &token);
        let vm = format!("vm-{number}");
        let create = VmCreate {
            node_selector: serde_json::from_value(serde_json::json!({"rack": format!("node{number}")}))
                .unwrap(),
            ..VmCreate::new(&vm, "tiny")
        };
        let key = format!("create-{number}");
        let created: Vm;
        if request == "create" {
            let reached = victim.fail_points.arm(point);
            let ask = client.create_vm(&project, &create, Some(&key));
            ask_and_cut(point, reached, ask).await;
            victim.kill();
            let ask = async || steadily.create_vm(&project, &create, Some(&key)).await;
            created = insist(point, ask).await;
        } else {
            created = client.create_vm(&project, &create, Some(&key)).await.unwrap();
            settled(&client, &project, &vm).await;
            let delete = client.with_idempotency_key(&format!("delete-{number}"));
            let reached = victim.fail_points.arm(point);
            ask_and_cut(point, reached, delete.delete_vm(&project, &name(&vm))).await;
            victim.kill();
        }
        one_vm_and_then_none(&steadily, &agent, &created, request, number).await;
        until("all keys of the VM are deleted", async || {
            cluster.keys_of_vms().await.is_empty().then_some(())
        })
        .await;
        assert!(agent.guests().is_empty(), "{request} {point}");
        agent.die().await;
    }
}

/// Checks that a retried creation produced one VM that started once. Then deletes the VM, or retries its
/// interrupted deletion, and checks that both operations finish.
async fn one_vm_and_then_none(
    client: &PlasmaClient,
    agent: &SimAgent,
    created: &Vm,
    request: &str,
    number: usize,
) {
    let project = name("default");
    let vm = created.name.clone();
    if request == "create" {
        let running = settled(client, &project, vm.as_str()).await;
        assert_eq!(running.id, created.id);
        let all = client.all_vms(&project, 10).await.unwrap();
        assert_eq!(all.len(), 1, "{all:?}");
        let guests = agent.guests();
        assert_eq!((guests.len(), guests[0].starts), (1, 1));
    }
    let keyed = client.with_idempotency_key(&format!("delete-{number}"));
    let deleted = insist("the deletion", async || keyed.delete_vm(&project, &vm).await).await;
    gone(client, &project, vm.as_str()).await;
    let again = keyed.delete_vm(&project, &vm).await.unwrap();
    assert_eq!(again, deleted, "a repeated request gets the same response");
    for answer in [created, &deleted] {
        let id = answer.operation.as_ref().unwrap();
        until("the operation is done", async || {
            let operation = client.get_operation(&project, id).await.unwrap();
            (operation.state == OperationState::Done).then_some(())
        })
        .await;
    }
}
