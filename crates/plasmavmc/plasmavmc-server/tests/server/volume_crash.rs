//! Crash tests of volume operations. A server is killed at each fail point, and the request is retried on
//! another server. Each operation must take effect once, and no keys or files may remain at the end.

use iam_client::{Node, Role};
use plasmavmc_client::types::{OperationState, VmCreate, Volume, VolumeState};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{SimAgent, WITH_VOLUMES};
use crate::crash::{retry_while_unavailable, send_until_fail_point};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::volumes::{volume_request, wait_for_volume_state};

const MIB: u64 = 1 << 20;

/// Each volume action, with the fail points on its path. A fail point is a place at which a test can halt the
/// server: before a commit (`decided`), after it (`written`), before it sends work to the node (`telling`),
/// or after it has received the node's report (`heard`).
const FAIL_POINTS: [(&str, &[&str]); 5] = [
    (
        "create",
        &[
            "volume.decided",
            "volume.written",
            "volume.telling",
            "volume.heard",
        ],
    ),
    (
        "attach",
        &[
            "volume.decided",
            "volume.written",
            "assign.telling",
            "observe.heard",
            "observe.written",
        ],
    ),
    (
        "resize",
        &[
            "volume.decided",
            "volume.written",
            "assign.telling",
            "observe.heard",
        ],
    ),
    (
        "detach",
        &[
            "volume.decided",
            "volume.written",
            "assign.telling",
            "observe.heard",
            "observe.written",
        ],
    ),
    (
        "delete",
        &[
            "volume.decided",
            "volume.written",
            "volume.telling",
            "volume.heard",
        ],
    ),
];
const ACTION_ORDER: [&str; 5] = ["create", "attach", "resize", "detach", "delete"];

/// Sends the request for one action on the volume `data`.
async fn send_action(client: &PlasmaClient, action: &str, vm: &str) -> Result<Volume, ClientError> {
    let project = name("default");
    let data = name("data");
    match action {
        "create" => {
            client
                .create_volume(&project, &volume_request("data", "shared", 2))
                .await
        }
        "attach" => client.attach_volume(&project, &data, vm).await,
        "resize" => client.resize_volume(&project, &data, 3 * MIB).await,
        "detach" => client.detach_volume(&project, &data).await,
        "delete" => client.delete_volume(&project, &data).await,
        other => panic!("{other}"),
    }
}

/// Waits until the action has taken effect.
async fn wait_for_effect(client: &PlasmaClient, action: &str) {
    let project = name("default");
    match action {
        "create" | "detach" => {
            wait_for_volume_state(client, &project, "data", VolumeState::Available).await;
        }
        "attach" => {
            wait_for_volume_state(client, &project, "data", VolumeState::Attached).await;
        }
        "resize" => {
            wait_until("the volume has grown", async || {
                let volume = client.get_volume(&project, &name("data")).await.unwrap();
                (volume.seen_bytes == 3 * MIB).then_some(())
            })
            .await
        }
        "delete" => {
            wait_until("the volume is deleted", async || {
                let result = client.get_volume(&project, &name("data")).await;
                result.is_err_and(|error| error.is_not_found()).then_some(())
            })
            .await
        }
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_actions_happen_exactly_once_after_a_crash_at_any_fail_point() {
    let cluster = Cluster::start().await;
    cluster.iam.project("default").unwrap();
    let token = cluster.user_token("root", Role::Admin, Node::Root);
    let project = name("default");
    let survivor = cluster.start_server("vmc-steady").await;
    let survivor_client = cluster.client(&survivor, &token);
    cluster.import_image(&survivor_client, "tiny").await;
    let points = FAIL_POINTS
        .iter()
        .flat_map(|(action, points)| points.iter().map(|point| (*action, *point)));
    for (number, (interrupted_action, point)) in points.enumerate() {
        // Each case gets its own server, node and VM. The agent connects to the server that will be killed,
        // and falls back to the survivor.
        let victim = cluster.start_server(&format!("vmc-{number}")).await;
        let node = format!("node{number}");
        let vm = format!("vm{number}");
        let hubs = vec![victim.endpoint(), survivor.endpoint()];
        let agent = SimAgent::start(&cluster, &node, hubs, WITH_VOLUMES).await;
        wait_until(
            "the node registers with the server that will be killed",
            async || {
                // The server sends the node's volume work at the start of every session.
                let agent_state = agent.state.lock().unwrap();
                agent_state
                    .received_messages
                    .contains(&"volume work")
                    .then_some(())
            },
        )
        .await;
        let victim_client = cluster.client(&victim, &token);
        victim_client
            .create_vm(&project, &VmCreate::new(&vm, "tiny"), None)
            .await
            .unwrap();
        wait_until_settled(&victim_client, &project, &vm).await;

        // Take a volume through all actions. One of them is interrupted, and retried on the other server.
        // The `Option` lets the one interrupted action consume the server.
        let mut victim = Some(victim);
        let mut operations = Vec::new();
        for action in ACTION_ORDER {
            let key = format!("{action}-{number}");
            let idempotent_client = survivor_client.with_idempotency_key(&key);
            if action == interrupted_action {
                let victim = victim.take().unwrap();
                let reached = victim.fail_points.arm(point);
                let idempotent_victim_client = victim_client.with_idempotency_key(&key);
                let request = send_action(&idempotent_victim_client, action, &vm);
                send_until_fail_point(point, reached, request).await;
                victim.kill();
            }
            let response = retry_while_unavailable(action, async || {
                send_action(&idempotent_client, action, &vm).await
            })
            .await;
            wait_for_effect(&survivor_client, action).await;

            // Repeating the completed request changes nothing.
            let replayed = send_action(&idempotent_client, action, &vm).await.unwrap();
            assert_eq!(
                replayed, response,
                "{interrupted_action} {point}: a repeated request gets the same response"
            );
            operations.push(response.operation.unwrap());
        }

        // All operations end, and nothing is left behind.
        for id in &operations {
            wait_until("the operation is done", async || {
                let operation = survivor_client.get_operation(&project, id).await.unwrap();
                (operation.state == OperationState::Done).then_some(())
            })
            .await;
        }
        assert!(
            agent.state.lock().unwrap().volume_files.is_empty(),
            "{interrupted_action} {point}: a file is left"
        );
        assert_eq!(agent.guests()[0].starts, 1);
        survivor_client.delete_vm(&project, &name(&vm)).await.unwrap();
        wait_until_deleted(&survivor_client, &project, &vm).await;
        wait_until("all keys are deleted", async || {
            cluster.vm_keys().await.is_empty().then_some(())
        })
        .await;
        drop(victim);
        agent.kill().await;
    }
}
