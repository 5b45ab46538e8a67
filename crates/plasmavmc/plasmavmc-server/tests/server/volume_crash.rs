//! Crash tests of volume operations. A server is killed at each fail point, and the request is retried on
//! another server. Each operation must take effect once, and no keys or files may remain at the end.

use iam_client::{Node, Role};
use plasmavmc_client::types::{OperationState, VmCreate, Volume, VolumeState};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{KEEPS, SimAgent};
use crate::crash::{ask_and_cut, insist};
use crate::harness::{Cluster, name, until};
use crate::lifecycle::{gone, settled};
use crate::volumes::{is, wanted};

const MIB: u64 = 1 << 20;

/// Each volume action, with the fail points on its path.
const POINTS: [(&str, &[&str]); 5] = [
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
const ORDER: [&str; 5] = ["create", "attach", "resize", "detach", "delete"];

/// Sends the request for one action on the volume `data`.
async fn ask(client: &PlasmaClient, act: &str, vm: &str) -> Result<Volume, ClientError> {
    let project = name("default");
    let data = name("data");
    match act {
        "create" => client.create_volume(&project, &wanted("data", "shared", 2)).await,
        "attach" => client.attach_volume(&project, &data, vm).await,
        "resize" => client.resize_volume(&project, &data, 3 * MIB).await,
        "detach" => client.detach_volume(&project, &data).await,
        "delete" => client.delete_volume(&project, &data).await,
        other => panic!("{other}"),
    }
}

/// Waits until the action has taken effect.
async fn is_so(client: &PlasmaClient, act: &str) {
    let project = name("default");
    match act {
        "create" | "detach" => drop(is(client, &project, "data", VolumeState::Available).await),
        "attach" => drop(is(client, &project, "data", VolumeState::Attached).await),
        "resize" => {
            until("the volume has grown", async || {
                let volume = client.get_volume(&project, &name("data")).await.unwrap();
                (volume.seen_bytes == 3 * MIB).then_some(())
            })
            .await
        }
        _ => {
            until("the volume is deleted", async || {
                let seen = client.get_volume(&project, &name("data")).await;
                seen.is_err_and(|error| error.is_not_found()).then_some(())
            })
            .await
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_die_at_every_point_and_everything_is_done_once() {
    let cluster = Cluster::start().await;
    cluster.world.project("default").unwrap();
    let token = cluster.user("root", Role::Admin, Node::Root);
    let project = name("default");
    let steady = cluster.server("vmc-steady").await;
    let steadily = cluster.client(&steady, &token);
    cluster.import(&steadily, "tiny").await;
    let points = POINTS
        .iter()
        .flat_map(|(act, points)| points.iter().map(|point| (*act, *point)));
    for (number, (cut, point)) in points.enumerate() {
        let victim = cluster.server(&format!("vmc-{number}")).await;
        let node = format!("node{number}");
        let vm = format!("vm{number}");
        let hubs = vec![victim.endpoint(), steady.endpoint()];
        let agent = SimAgent::start(&cluster, &node, hubs, KEEPS).await;
        until(
            "the node registers with the server that will be killed",
            async || {
                agent
                    .memory
                    .lock()
                    .unwrap()
                    .heard
                    .contains(&"volume work")
                    .then_some(())
            },
        )
        .await;
        let client = cluster.client(&victim, &token);
        client
            .create_vm(&project, &VmCreate::new(&vm, "tiny"), None)
            .await
            .unwrap();
        settled(&client, &project, &vm).await;
        let mut victim = Some(victim);
        let mut operations = Vec::new();
        for act in ORDER {
            let key = format!("{act}-{number}");
            let keyed = steadily.with_idempotency_key(&key);
            if act == cut {
                let victim = victim.take().unwrap();
                let reached = victim.fail_points.arm(point);
                let dying = client.with_idempotency_key(&key);
                ask_and_cut(point, reached, ask(&dying, act, &vm)).await;
                victim.kill();
            }
            let answer = insist(act, async || ask(&keyed, act, &vm).await).await;
            is_so(&steadily, act).await;
            let again = ask(&keyed, act, &vm).await.unwrap();
            assert_eq!(
                again, answer,
                "{cut} {point}: a repeated request gets the same response"
            );
            operations.push(answer.operation.unwrap());
        }
        for id in &operations {
            until("the operation is done", async || {
                let operation = steadily.get_operation(&project, id).await.unwrap();
                (operation.state == OperationState::Done).then_some(())
            })
            .await;
        }
        assert!(
            agent.memory.lock().unwrap().files.is_empty(),
            "{cut} {point}: a file is left"
        );
        assert_eq!(agent.guests()[0].starts, 1);
        steadily.delete_vm(&project, &name(&vm)).await.unwrap();
        gone(&steadily, &project, &vm).await;
        until("all keys are deleted", async || {
            cluster.keys_of_vms().await.is_empty().then_some(())
        })
        .await;
        drop(victim);
        agent.die().await;
    }
}
