//! Tests of live migration, draining and maintenance. A VM must run on exactly one node, however its
//! migration is interrupted.

use std::sync::{Arc, Mutex};

use hearth_types::{ErrorKind, Name};
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{
    NodeUpdate, Operation, OperationState, Vm, VmCreate, VmMigrate, VmState, VolumeState,
};

use crate::agent::{MOVES, Memory, Mood, SimAgent, Way};
use crate::crash::{ask_and_cut, insist};
use crate::harness::{Cluster, name, until};
use crate::lifecycle::{gone, settled};
use crate::volumes::is;

/// The server's fail points on the path of a migration.
const POINTS: [&str; 6] = [
    "migrate.decided",
    "migrate.begun",
    "migrate.reachable",
    "migrate.handed",
    "migrate.moved",
    "observe.written",
];

fn on_shared(vm: &str) -> VmCreate {
    VmCreate {
        volume_class: Some("shared".to_owned()),
        ..VmCreate::new(vm, "tiny")
    }
}

fn to(node: &str) -> VmMigrate {
    VmMigrate {
        to: Some(node.to_owned()),
    }
}

/// Waits until exactly `count` nodes have registered.
pub(crate) async fn nodes(client: &PlasmaClient, count: usize) {
    until("the nodes register", async || {
        (client.list_nodes().await.unwrap().items.len() == count).then_some(())
    })
    .await;
}

/// Waits until the operation of `vm` has succeeded or failed, and returns it.
pub(crate) async fn ended(client: &PlasmaClient, project: &Name, vm: &Vm) -> Operation {
    let id = vm.operation.as_ref().unwrap();
    until("the operation ends", async || {
        let operation = client.get_operation(project, id).await.unwrap();
        matches!(operation.state, OperationState::Done | OperationState::Failed).then_some(operation)
    })
    .await
}

/// Returns the nodes on which the VM's vCPUs are running.
fn running_on(agents: &[&SimAgent], vm: &Vm) -> Vec<String> {
    let runs = |agent: &&&SimAgent| {
        agent.guests().iter().any(|guest| {
            guest.assignment.vm_id == vm.id.to_string()
                && guest.way == Way::Here
                && guest.state == plasmavmc_client::agent::VmState::Running
        })
    };
    agents
        .iter()
        .filter(runs)
        .map(|agent| agent.node.clone())
        .collect()
}

/// Waits until the VM runs only on the node that the control plane reports, with no other guest, claim or
/// eviction record left. Returns the VM.
async fn one_copy(cluster: &Cluster, client: &PlasmaClient, agents: &[&SimAgent], vm: &Vm) -> Vm {
    let mut last = String::new();
    until("the VM runs only on its assigned node", async || {
        let now = client.get_vm(&vm.project, &vm.name).await.ok()?;
        let nodes = client.list_nodes().await.ok()?.items;
        let claimed = nodes.iter().filter(|node| node.vms > 0);
        let claimed: Vec<_> = claimed.map(|node| node.name.clone()).collect();
        let copies: usize = agents.iter().map(|agent| agent.guests().len()).sum();
        let here = now.node.clone()?;
        let running = running_on(agents, vm);
        let evicted = cluster.store.list("/plasmavmc/v1/evicted/").await.ok()?.kvs.len();
        let seen = format!("{:?} on {here}, going to {:?}, claims {claimed:?}, {copies} copies, runs on {running:?}, {evicted} evicted",
            now.state, now.moving_to);
        if seen != last {
            println!("{seen}");
            last = seen;
        }
        let so = now.state == VmState::Running
            && now.moving_to.is_none()
            && claimed == [here.clone()]
            && running == [here]
            && (copies, evicted) == (1, 0);
        so.then_some(now)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_vm_moves_with_its_disk_and_its_address() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let hub = vec![server.endpoint()];
    let a = SimAgent::start(&cluster, "node1", hub.clone(), MOVES).await;
    nodes(&client, 1).await;
    client.create_vm(&project, &on_shared("web"), None).await.unwrap();
    let web = settled(&client, &project, "web").await;
    let alone = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await;
    assert!(alone.unwrap_err().to_string().contains("there is no other node"));
    let b = SimAgent::start(&cluster, "node2", hub, MOVES).await;
    nodes(&client, 2).await;

    let keyed = client.with_idempotency_key("away");
    let begun = keyed
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    let done = ended(&client, &project, &begun).await;
    assert_eq!(
        (done.kind.as_str(), done.state),
        ("migrate", OperationState::Done),
        "{done:?}"
    );
    let detail = done.detail.unwrap();
    assert_eq!(detail, "migrated from node1 to node2 with 90 ms of downtime");
    let agents = [&a, &b];
    let there = one_copy(&cluster, &client, &agents, &web).await;
    assert_eq!((there.node.as_deref(), there.epoch), (Some("node2"), 2));
    assert_eq!((there.address, there.id), (web.address, web.id));
    assert_eq!(is(&client, &project, "web", VolumeState::Attached).await.epoch, 2);
    assert_eq!(b.guests()[0].starts, 0, "the guest was not booted on the target");
    let again = keyed
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(again, begun, "a repeated request gets the same response");

    // A pause does not abort the migration, and is applied on whichever node has the VM.
    let back = client
        .migrate_vm(&project, &web.name, &to("node1"))
        .await
        .unwrap();
    client.pause_vm(&project, &web.name).await.unwrap();
    assert_eq!(ended(&client, &project, &back).await.kind, "migrate");
    until("the VM is paused on node1", async || {
        let vm = client.get_vm(&project, &web.name).await.unwrap();
        (vm.paused && vm.node.as_deref() == Some("node1")).then_some(())
    })
    .await;

    for (request, kind, why) in [
        (
            to("node1"),
            ErrorKind::FailedPrecondition,
            "is already on node node1",
        ),
        (
            to("ghost"),
            ErrorKind::ResourceExhausted,
            "node `ghost` not found",
        ),
        (to("../x"), ErrorKind::InvalidArgument, "is not a valid node name"),
    ] {
        let refused = client
            .migrate_vm(&project, &web.name, &request)
            .await
            .unwrap_err();
        assert!(refused.to_string().contains(why), "{refused}");
        assert_eq!(refused.kind(), Some(kind), "{refused}");
    }
    client.delete_vm(&project, &web.name).await.unwrap();
    gone(&client, &project, "web").await;
    until("all keys are deleted", async || {
        cluster.keys_of_vms().await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_comes_between_leaves_the_vm_where_it_was() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let hub = vec![server.endpoint()];
    let a = SimAgent::start(&cluster, "node1", hub.clone(), MOVES).await;
    nodes(&client, 1).await;
    client.create_vm(&project, &on_shared("web"), None).await.unwrap();
    let web = settled(&client, &project, "web").await;
    let b = SimAgent::start(&cluster, "node2", hub.clone(), MOVES).await;
    nodes(&client, 2).await;
    let agents = [&a, &b];

    for clumsy in agents {
        clumsy.memory.lock().unwrap().mood = Mood::Clumsy;
        let begun = client
            .migrate_vm(&project, &web.name, &VmMigrate::default())
            .await
            .unwrap();
        let failed = ended(&client, &project, &begun).await;
        assert_eq!(failed.error.as_deref(), Some("it slipped"));
        let still = one_copy(&cluster, &client, &agents, &web).await;
        assert_eq!((still.node, still.epoch), (web.node.clone(), 1));
        clumsy.memory.lock().unwrap().mood = Mood::Willing;
    }

    // A stop supersedes a stalled migration instead of waiting for it.
    b.memory.lock().unwrap().mood = Mood::Silent;
    let begun = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(begun.moving_to.as_deref(), Some("node2"));
    let same = client
        .migrate_vm(&project, &web.name, &to("node2"))
        .await
        .unwrap();
    assert_eq!(same.operation, begun.operation);
    client
        .stop_vm(&project, &web.name, &plasmavmc_client::types::VmStop::default())
        .await
        .unwrap();
    let failed = ended(&client, &project, &begun).await;
    assert!(failed.error.unwrap().contains("superseded by `stop`"));
    until("the VM is stopped", async || {
        let vm = client.get_vm(&project, &web.name).await.unwrap();
        (vm.state == VmState::Stopped).then_some(())
    })
    .await;
    client.start_vm(&project, &web.name).await.unwrap();
    settled(&client, &project, "web").await;

    let begun = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    let id = begun.operation.as_ref().unwrap();
    let viewer = cluster.client(&server, &cluster.user("vera", Role::Viewer, Node::Root));
    let denied = viewer.cancel_operation(Some(&project), id).await.unwrap_err();
    assert_eq!(denied.kind(), Some(ErrorKind::PermissionDenied));
    client.cancel_operation(Some(&project), id).await.unwrap();
    assert_eq!(
        ended(&client, &project, &begun).await.error.unwrap(),
        "cancelled by root; the VM stays on node node1"
    );

    // The target node dies during the migration.
    let begun = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    b.die().await;
    let failed = ended(&client, &project, &begun).await;
    assert_eq!(failed.error.as_deref(), Some("node node2 became unreachable"));
    let back = SimAgent::start_with(&cluster, "node2", hub, MOVES, b.memory.clone()).await;
    let agents = [&a, &back];
    one_copy(&cluster, &client, &agents, &web).await;

    // Each of the five failed migrations has used up an epoch.
    back.memory.lock().unwrap().mood = Mood::Willing;
    let begun = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(ended(&client, &project, &begun).await.state, OperationState::Done);
    let there = one_copy(&cluster, &client, &agents, &web).await;
    assert_eq!((there.node.as_deref(), there.epoch), (Some("node2"), 7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_die_at_every_point_of_a_migration_and_one_copy_runs() {
    let cluster = Cluster::start().await;
    cluster.world.project("default").unwrap();
    let token = cluster.user("root", Role::Admin, Node::Root);
    let project = name("default");
    let steady = cluster.server("vmc-steady").await;
    let steadily = cluster.client(&steady, &token);
    cluster.import(&steadily, "tiny").await;
    let memories: [Arc<Mutex<Memory>>; 2] = Default::default();
    let mut web = None;
    for (number, point) in POINTS.into_iter().enumerate() {
        let victim = cluster.server(&format!("vmc-{number}")).await;
        let hubs = vec![victim.endpoint(), steady.endpoint()];
        let mut agents = Vec::new();
        for (node, memory) in ["node1", "node2"].into_iter().zip(&memories) {
            memory.lock().unwrap().heard.clear();
            agents.push(SimAgent::start_with(&cluster, node, hubs.clone(), MOVES, memory.clone()).await);
        }
        for memory in &memories {
            until(
                "the node registers with the server that will be killed",
                async || memory.lock().unwrap().heard.contains(&"full sync").then_some(()),
            )
            .await;
        }
        if web.is_none() {
            steadily
                .create_vm(&project, &on_shared("web"), None)
                .await
                .unwrap();
            web = Some(settled(&steadily, &project, "web").await);
        }
        let vm = web.clone().unwrap();
        let both = [&agents[0], &agents[1]];
        let before = one_copy(&cluster, &steadily, &both, &vm).await;
        let keyed = cluster
            .client(&victim, &token)
            .with_idempotency_key(&format!("go-{number}"));
        let reached = victim.fail_points.arm(point);
        ask_and_cut(
            point,
            reached,
            keyed.migrate_vm(&project, &vm.name, &VmMigrate::default()),
        )
        .await;
        victim.kill();
        let keyed = steadily.with_idempotency_key(&format!("go-{number}"));
        let begun = insist(point, async || {
            keyed.migrate_vm(&project, &vm.name, &VmMigrate::default()).await
        })
        .await;
        let done = ended(&steadily, &project, &begun).await;
        assert_eq!(done.state, OperationState::Done, "{point}: {done:?}");
        let after = one_copy(&cluster, &steadily, &both, &vm).await;
        assert_ne!(after.node, before.node, "{point}");
        for agent in &agents {
            agent.hang_up().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_keeps_only_what_cannot_leave() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let hub = vec![server.endpoint()];
    let _a = SimAgent::start(&cluster, "node1", hub.clone(), MOVES).await;
    nodes(&client, 1).await;
    for vm in ["one", "two", "three"] {
        client.create_vm(&project, &on_shared(vm), None).await.unwrap();
        settled(&client, &project, vm).await;
    }
    let pinned = VmCreate {
        node_selector: serde_json::from_value(serde_json::json!({ "rack": "node1" })).unwrap(),
        ..VmCreate::new("own", "tiny")
    };
    client.create_vm(&project, &pinned, None).await.unwrap();
    settled(&client, &project, "own").await;
    let drain = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    let node = client.update_node(&name("node1"), &drain).await.unwrap();
    assert!(node.draining && !node.schedulable);
    let stay = client.node_vms(&name("node1")).await.unwrap().items;
    let nowhere = stay.iter().filter(|vm| {
        let why = vm.stays.as_deref().unwrap_or_default();
        why == "there is no other node"
    });
    assert_eq!((stay.len(), nowhere.count()), (4, 4), "{stay:?}");

    // The drain continues when a node with free capacity joins.
    let _b = SimAgent::start(&cluster, "node2", hub, MOVES).await;
    let left = until("only the pinned VM remains", async || {
        let left = client.node_vms(&name("node1")).await.unwrap().items;
        (left.len() == 1).then_some(left)
    })
    .await;
    assert_eq!(left[0].name, name("own"));
    let why = left[0].stays.as_deref().unwrap();
    assert!(why.contains("it lacks the label rack=node1"), "{why}");
    for vm in ["one", "two", "three"] {
        assert_eq!(
            settled(&client, &project, vm).await.node.as_deref(),
            Some("node2")
        );
    }
    let open = NodeUpdate {
        schedulable: Some(true),
        ..NodeUpdate::default()
    };
    let node = client.update_node(&name("node1"), &open).await.unwrap();
    assert!(node.schedulable && !node.draining);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vms_leave_for_maintenance_and_return_afterwards() {
    use plasmavmc_client::maintenance::{Maintenance, MaintenanceState};

    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let hub = vec![server.endpoint()];
    let node1 = name("node1");
    let _a = SimAgent::start(&cluster, "node1", hub.clone(), MOVES).await;
    nodes(&client, 1).await;
    for vm in ["one", "two", "three", "deleted"] {
        client.create_vm(&project, &on_shared(vm), None).await.unwrap();
        settled(&client, &project, vm).await;
    }
    let _b = SimAgent::start(&cluster, "node2", hub, MOVES).await;
    nodes(&client, 2).await;
    let empty = async || {
        client
            .node_vms(&node1)
            .await
            .unwrap()
            .items
            .is_empty()
            .then_some(())
    };
    let over =
        async || (client.get_maintenance(&node1).await.unwrap() == Maintenance::default()).then_some(());

    client.set_maintenance(&node1, true).await.unwrap();
    until("the node is empty", empty).await;
    // Repeating the request keeps the record of the VMs that must return.
    let again = client.set_maintenance(&node1, true).await.unwrap();
    assert_eq!(again, Maintenance::new(MaintenanceState::On, 4));
    client
        .create_vm(&project, &on_shared("later"), None)
        .await
        .unwrap();
    client.delete_vm(&project, &name("deleted")).await.unwrap();
    client.set_maintenance(&node1, false).await.unwrap();
    until("the VMs are back", over).await;
    for (vm, node) in [
        ("one", "node1"),
        ("two", "node1"),
        ("three", "node1"),
        ("later", "node2"),
    ] {
        assert_eq!(settled(&client, &project, vm).await.node.unwrap(), node, "{vm}");
    }

    // An uncordon ends maintenance and leaves the VMs where they are.
    client.set_maintenance(&node1, true).await.unwrap();
    until("the node is empty", empty).await;
    let schedulable = |value| NodeUpdate {
        schedulable: Some(value),
        ..NodeUpdate::default()
    };
    client.update_node(&node1, &schedulable(true)).await.unwrap();
    until("maintenance is over", over).await;
    assert_eq!(empty().await, Some(()));
    // Disabling maintenance on a node that is not in maintenance does not lift its cordon.
    client.update_node(&node1, &schedulable(false)).await.unwrap();
    client.set_maintenance(&node1, false).await.unwrap();
    assert!(!client.get_node(&node1).await.unwrap().schedulable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_is_an_operation_that_can_be_cancelled_and_outlives_its_server() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let a = SimAgent::start(&cluster, "node1", vec![server.endpoint()], MOVES).await;
    nodes(&client, 1).await;
    client.create_vm(&project, &on_shared("web"), None).await.unwrap();
    settled(&client, &project, "web").await;
    let drain = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    let newest = async |state| {
        until("the drain reaches the expected state", async || {
            let mut all = insist("listing", async || client.cluster_operations(10).await).await;
            all.pop()
                .filter(|operation| operation.kind == "drain" && operation.state == state)
        })
        .await
    };
    client.update_node(&name("node1"), &drain).await.unwrap();
    let stuck = newest(OperationState::Running).await;
    assert_eq!(
        stuck.detail.unwrap(),
        "VMs left: 1; default/web cannot move: there is no other node"
    );
    client.cancel_operation(None, &stuck.id).await.unwrap();
    assert_eq!(
        newest(OperationState::Failed).await.error.unwrap(),
        "cancelled by root"
    );
    let node = client.list_nodes().await.unwrap().items.remove(0);
    assert!(!node.draining && !node.schedulable);

    client.update_node(&name("node1"), &drain).await.unwrap();
    let running = newest(OperationState::Running).await;
    let server = cluster.replace(server, "vmc-1", Cluster::config()).await;
    let b = SimAgent::start(&cluster, "node2", vec![server.endpoint()], MOVES).await;
    let done = newest(OperationState::Done).await;
    assert_eq!((done.id, done.who.as_str()), (running.id, "root"));
    one_copy(
        &cluster,
        &client,
        &[&a, &b],
        &settled(&client, &project, "web").await,
    )
    .await;

    // An operation that a node carries out cannot be cancelled.
    b.hang_up().await;
    let pause = client
        .pause_vm(&project, &name("web"))
        .await
        .unwrap()
        .operation
        .unwrap();
    let refused = client.cancel_operation(Some(&project), &pause).await.unwrap_err();
    assert!(
        refused.to_string().contains("`pause` cannot be cancelled"),
        "{refused}"
    );
}
