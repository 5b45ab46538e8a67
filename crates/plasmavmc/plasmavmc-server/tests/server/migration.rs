//! Tests of live migration, draining and maintenance. A VM must run on exactly one node, however its
//! migration is interrupted.
//!
//! A *drain* cordons a node, so that it gets no new VMs, and migrates its VMs away. *Maintenance* does the
//! same, and brings the VMs back when it ends. A VM's *epoch* grows with each attempt to place it on a node.

use std::sync::{Arc, Mutex};

use hearth_types::{ErrorKind, Name};
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{
    NodeUpdate, Operation, OperationState, Vm, VmCreate, VmMigrate, VmState, VolumeState,
};

use crate::agent::{Guest, GuestMigrationState, MigrationBehavior, SimAgent, SimAgentState, WITH_MIGRATION};
use crate::crash::{retry_while_unavailable, send_until_fail_point};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::volumes::wait_for_volume_state;

/// The server's fail points on the path of a migration. A test can halt the server at each of them.
const FAIL_POINTS: [&str; 6] = [
    "migrate.decided",
    "migrate.begun",
    "migrate.reachable",
    "migrate.handed",
    "migrate.moved",
    "observe.written",
];

fn vm_on_shared_storage(vm: &str) -> VmCreate {
    VmCreate {
        volume_class: Some("shared".to_owned()),
        ..VmCreate::new(vm, "tiny")
    }
}

fn migrate_to(node: &str) -> VmMigrate {
    VmMigrate {
        to: Some(node.to_owned()),
    }
}

/// Waits until exactly `count` nodes have registered.
pub(crate) async fn wait_for_nodes(client: &PlasmaClient, count: usize) {
    wait_until("the nodes register", async || {
        (client.list_nodes().await.unwrap().items.len() == count).then_some(())
    })
    .await;
}

/// Waits until the operation of `vm` has succeeded or failed, and returns it.
pub(crate) async fn wait_for_operation(client: &PlasmaClient, project: &Name, vm: &Vm) -> Operation {
    let id = vm.operation.as_ref().unwrap();
    wait_until("the operation ends", async || {
        let operation = client.get_operation(project, id).await.unwrap();
        matches!(operation.state, OperationState::Done | OperationState::Failed).then_some(operation)
    })
    .await
}

/// Returns the nodes on which the VM's vCPUs are running.
fn nodes_running_vm(agents: &[&SimAgent], vm: &Vm) -> Vec<String> {
    let is_running_copy = |guest: &Guest| {
        guest.assignment.vm_id == vm.id.to_string()
            && guest.migration_state == GuestMigrationState::Local
            && guest.state == plasmavmc_client::agent::VmState::Running
    };
    agents
        .iter()
        .filter(|agent| agent.guests().iter().any(is_running_copy))
        .map(|agent| agent.node.clone())
        .collect()
}

/// Waits until the VM runs only on the node that the control plane reports, and nothing of it remains on
/// other nodes: no guest, no claim on their capacity, and no eviction record, which tells a node to remove
/// its copy. Returns the VM, which must be the only one in the cluster.
async fn wait_for_single_copy(cluster: &Cluster, client: &PlasmaClient, agents: &[&SimAgent], vm: &Vm) -> Vm {
    let mut last_summary = String::new();
    wait_until("the VM runs only on its assigned node", async || {
        let current = client.get_vm(&vm.project, &vm.name).await.ok()?;
        let nodes = client.list_nodes().await.ok()?.items;
        let claimed_nodes: Vec<_> = nodes
            .iter()
            .filter(|node| node.vms > 0)
            .map(|node| node.name.clone())
            .collect();
        let copies: usize = agents.iter().map(|agent| agent.guests().len()).sum();
        let assigned_node = current.node.clone()?;
        let running_nodes = nodes_running_vm(agents, vm);
        let evictions = cluster.store.list("/plasmavmc/v1/evicted/").await.ok()?.kvs.len();

        // Print each change, so that a timeout shows how far the cluster got.
        let summary = format!(
            "{:?} on {assigned_node}, going to {:?}, claims {claimed_nodes:?}, {copies} copies, \
             runs on {running_nodes:?}, {evictions} evicted",
            current.state, current.moving_to
        );
        if summary != last_summary {
            println!("{summary}");
            last_summary = summary;
        }

        let has_converged = current.state == VmState::Running
            && current.moving_to.is_none()
            && claimed_nodes == [assigned_node.clone()]
            && running_nodes == [assigned_node]
            && copies == 1
            && evictions == 0;
        has_converged.then_some(current)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_vm_moves_with_its_disk_and_its_address() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];
    let agent1 = SimAgent::start(&cluster, "node1", hub.clone(), WITH_MIGRATION).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &vm_on_shared_storage("web"), None)
        .await
        .unwrap();
    let web = wait_until_settled(&client, &project, "web").await;
    let single_node_result = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await;
    assert!(
        single_node_result
            .unwrap_err()
            .to_string()
            .contains("there is no other node")
    );
    let agent2 = SimAgent::start(&cluster, "node2", hub, WITH_MIGRATION).await;
    wait_for_nodes(&client, 2).await;

    check_migration_to_node2(&cluster, &client, &project, &web, &agent1, &agent2).await;
    check_pause_during_migration_to_node1(&client, &project, &web).await;
    check_invalid_targets_are_refused(&client, &project, &web).await;
    client.delete_vm(&project, &web.name).await.unwrap();
    wait_until_deleted(&client, &project, "web").await;
    wait_until("all keys are deleted", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
}

/// The VM keeps its id and address, and both the VM and its root volume `web` advance to epoch 2.
async fn check_migration_to_node2(
    cluster: &Cluster,
    client: &PlasmaClient,
    project: &Name,
    web: &Vm,
    agent1: &SimAgent,
    agent2: &SimAgent,
) {
    let idempotent_client = client.with_idempotency_key("away");
    let migrating = idempotent_client
        .migrate_vm(project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    let operation = wait_for_operation(client, project, &migrating).await;
    assert_eq!(operation.kind.as_str(), "migrate", "{operation:?}");
    assert_eq!(operation.state, OperationState::Done, "{operation:?}");
    // The simulated agent always reports a downtime of 90 ms.
    let detail = operation.detail.unwrap();
    assert_eq!(detail, "migrated from node1 to node2 with 90 ms of downtime");

    let agents = [agent1, agent2];
    let migrated = wait_for_single_copy(cluster, client, &agents, web).await;
    assert_eq!(migrated.node.as_deref(), Some("node2"));
    assert_eq!(migrated.epoch, 2);
    assert_eq!(migrated.address, web.address);
    assert_eq!(migrated.id, web.id);
    assert_eq!(
        wait_for_volume_state(client, project, "web", VolumeState::Attached)
            .await
            .epoch,
        2
    );
    assert_eq!(
        agent2.guests()[0].starts,
        0,
        "the guest was not booted on the target"
    );

    let replayed = idempotent_client
        .migrate_vm(project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(replayed, migrating, "a repeated request gets the same response");
}

/// A pause does not abort the migration, and is applied on whichever node has the VM.
async fn check_pause_during_migration_to_node1(client: &PlasmaClient, project: &Name, web: &Vm) {
    let migrating_back = client
        .migrate_vm(project, &web.name, &migrate_to("node1"))
        .await
        .unwrap();
    client.pause_vm(project, &web.name).await.unwrap();
    assert_eq!(
        wait_for_operation(client, project, &migrating_back).await.kind,
        "migrate"
    );
    wait_until("the VM is paused on node1", async || {
        let vm = client.get_vm(project, &web.name).await.unwrap();
        (vm.paused && vm.node.as_deref() == Some("node1")).then_some(())
    })
    .await;
}

/// Expects the VM to be on node1.
async fn check_invalid_targets_are_refused(client: &PlasmaClient, project: &Name, web: &Vm) {
    for (request, kind, expected_message) in [
        (
            migrate_to("node1"),
            ErrorKind::FailedPrecondition,
            "is already on node node1",
        ),
        (
            migrate_to("ghost"),
            ErrorKind::ResourceExhausted,
            "node `ghost` not found",
        ),
        (
            migrate_to("../x"),
            ErrorKind::InvalidArgument,
            "is not a valid node name",
        ),
    ] {
        let error = client.migrate_vm(project, &web.name, &request).await.unwrap_err();
        assert!(error.to_string().contains(expected_message), "{error}");
        assert_eq!(error.kind(), Some(kind), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_migration_leaves_the_vm_on_its_source_node() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];
    let agent1 = SimAgent::start(&cluster, "node1", hub.clone(), WITH_MIGRATION).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &vm_on_shared_storage("web"), None)
        .await
        .unwrap();
    let web = wait_until_settled(&client, &project, "web").await;
    let agent2 = SimAgent::start(&cluster, "node2", hub.clone(), WITH_MIGRATION).await;
    wait_for_nodes(&client, 2).await;
    let agents = [&agent1, &agent2];

    check_failure_on_either_node(&cluster, &client, &project, &web, agents).await;

    // Until node2 has restarted, every migration to it stalls.
    agent2.state.lock().unwrap().migration_behavior = MigrationBehavior::Stall;
    check_stop_supersedes_migration(&client, &project, &web).await;
    check_cancellation(&cluster, &server, &client, &project, &web).await;

    // The target node dies during the migration.
    let migrating = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    agent2.kill().await;
    let failed = wait_for_operation(&client, &project, &migrating).await;
    assert_eq!(failed.error.as_deref(), Some("node node2 became unreachable"));
    let restarted = SimAgent::start_with(&cluster, "node2", hub, WITH_MIGRATION, agent2.state.clone()).await;
    let agents = [&agent1, &restarted];
    wait_for_single_copy(&cluster, &client, &agents, &web).await;

    // A migration now succeeds. Each of the five failed ones has used up an epoch: the failures on the source
    // and on the target, the stop, the cancellation and the dead target.
    restarted.state.lock().unwrap().migration_behavior = MigrationBehavior::Succeed;
    let migrating = client
        .migrate_vm(&project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(
        wait_for_operation(&client, &project, &migrating).await.state,
        OperationState::Done
    );
    let migrated = wait_for_single_copy(&cluster, &client, &agents, &web).await;
    assert_eq!(migrated.node.as_deref(), Some("node2"));
    let first_epoch = 1;
    let failed_migrations = 5;
    assert_eq!(migrated.epoch, first_epoch + failed_migrations + 1);
}

/// The source fails the migration, and then the target does.
async fn check_failure_on_either_node(
    cluster: &Cluster,
    client: &PlasmaClient,
    project: &Name,
    web: &Vm,
    agents: [&SimAgent; 2],
) {
    for failing_agent in agents {
        failing_agent.state.lock().unwrap().migration_behavior = MigrationBehavior::Fail;
        let migrating = client
            .migrate_vm(project, &web.name, &VmMigrate::default())
            .await
            .unwrap();
        let failed = wait_for_operation(client, project, &migrating).await;
        assert_eq!(failed.error.as_deref(), Some("simulated migration failure"));
        let unmoved = wait_for_single_copy(cluster, client, &agents, web).await;
        assert_eq!(unmoved.node, web.node.clone());
        assert_eq!(unmoved.epoch, 1);
        failing_agent.state.lock().unwrap().migration_behavior = MigrationBehavior::Succeed;
    }
}

/// A stop supersedes a stalled migration instead of waiting for it.
async fn check_stop_supersedes_migration(client: &PlasmaClient, project: &Name, web: &Vm) {
    let migrating = client
        .migrate_vm(project, &web.name, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(migrating.moving_to.as_deref(), Some("node2"));

    // A second request for the same target joins the running operation.
    let repeated = client
        .migrate_vm(project, &web.name, &migrate_to("node2"))
        .await
        .unwrap();
    assert_eq!(repeated.operation, migrating.operation);

    client
        .stop_vm(project, &web.name, &plasmavmc_client::types::VmStop::default())
        .await
        .unwrap();
    let failed = wait_for_operation(client, project, &migrating).await;
    assert!(failed.error.unwrap().contains("superseded by `stop`"));
    wait_until("the VM is stopped", async || {
        let vm = client.get_vm(project, &web.name).await.unwrap();
        (vm.state == VmState::Stopped).then_some(())
    })
    .await;

    // The following checks need a running VM.
    client.start_vm(project, &web.name).await.unwrap();
    wait_until_settled(client, project, "web").await;
}

/// A stalled migration can be cancelled, but not by a viewer.
async fn check_cancellation(
    cluster: &Cluster,
    server: &Server,
    client: &PlasmaClient,
    project: &Name,
    web: &Vm,
) {
    let migrating = client
        .migrate_vm(project, &web.name, &VmMigrate::default())
        .await
        .unwrap();

    let id = migrating.operation.as_ref().unwrap();
    let viewer = cluster.client(server, &cluster.user_token("vera", Role::Viewer, Node::Root));
    let denied = viewer.cancel_operation(Some(project), id).await.unwrap_err();
    assert_eq!(denied.kind(), Some(ErrorKind::PermissionDenied));
    client.cancel_operation(Some(project), id).await.unwrap();
    assert_eq!(
        wait_for_operation(client, project, &migrating)
            .await
            .error
            .unwrap(),
        "cancelled by root; the VM stays on node node1"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_copy_runs_after_a_server_crash_at_any_migration_fail_point() {
    let cluster = Cluster::start().await;
    cluster.iam.project("default").unwrap();
    let token = cluster.user_token("root", Role::Admin, Node::Root);
    let project = name("default");
    let survivor = cluster.start_server("vmc-steady").await;
    let survivor_client = cluster.client(&survivor, &token);
    cluster.import_image(&survivor_client, "tiny").await;

    // Each round has a new server and new agents. The agents keep their guests in `agent_states`, so the VM
    // that the first round creates migrates back and forth between the two nodes.
    let agent_states: [Arc<Mutex<SimAgentState>>; 2] = Default::default();
    let mut web = None;
    for (number, point) in FAIL_POINTS.into_iter().enumerate() {
        let victim = cluster.start_server(&format!("vmc-{number}")).await;
        let hubs = [victim.endpoint(), survivor.endpoint()];
        let agents = connect_agents(&cluster, &hubs, &agent_states).await;
        if web.is_none() {
            survivor_client
                .create_vm(&project, &vm_on_shared_storage("web"), None)
                .await
                .unwrap();
            web = Some(wait_until_settled(&survivor_client, &project, "web").await);
        }
        let vm = web.clone().unwrap();
        let agent_refs = [&agents[0], &agents[1]];
        let before = wait_for_single_copy(&cluster, &survivor_client, &agent_refs, &vm).await;

        // Kill the server at the fail point.
        let idempotent_client = cluster
            .client(&victim, &token)
            .with_idempotency_key(&format!("go-{number}"));
        let reached = victim.fail_points.arm(point);
        send_until_fail_point(
            point,
            reached,
            idempotent_client.migrate_vm(&project, &vm.name, &VmMigrate::default()),
        )
        .await;
        victim.kill();

        // Repeat the request on the surviving server.
        let idempotent_client = survivor_client.with_idempotency_key(&format!("go-{number}"));
        let migrating = retry_while_unavailable(point, async || {
            idempotent_client
                .migrate_vm(&project, &vm.name, &VmMigrate::default())
                .await
        })
        .await;
        let operation = wait_for_operation(&survivor_client, &project, &migrating).await;
        assert_eq!(operation.state, OperationState::Done, "{point}: {operation:?}");
        let after = wait_for_single_copy(&cluster, &survivor_client, &agent_refs, &vm).await;
        assert_ne!(after.node, before.node, "{point}");
        for agent in &agents {
            agent.disconnect().await;
        }
    }
}

/// Starts the agents of node1 and node2 with their earlier state, and waits until both have synchronized.
/// `hubs` are the servers' endpoints, of which the agents try the first one first.
async fn connect_agents(
    cluster: &Cluster,
    hubs: &[String],
    agent_states: &[Arc<Mutex<SimAgentState>>],
) -> Vec<SimAgent> {
    let mut agents = Vec::new();
    for (node, agent_state) in ["node1", "node2"].into_iter().zip(agent_states) {
        agent_state.lock().unwrap().received_messages.clear();
        agents.push(
            SimAgent::start_with(cluster, node, hubs.to_vec(), WITH_MIGRATION, agent_state.clone()).await,
        );
    }
    for agent_state in agent_states {
        wait_until(
            "the node registers with the server that will be killed",
            async || {
                agent_state
                    .lock()
                    .unwrap()
                    .received_messages
                    .contains(&"full sync")
                    .then_some(())
            },
        )
        .await;
    }
    agents
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_keeps_only_the_vms_that_cannot_move() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];
    let _agent1 = SimAgent::start(&cluster, "node1", hub.clone(), WITH_MIGRATION).await;
    wait_for_nodes(&client, 1).await;
    for vm in ["one", "two", "three"] {
        client
            .create_vm(&project, &vm_on_shared_storage(vm), None)
            .await
            .unwrap();
        wait_until_settled(&client, &project, vm).await;
    }

    // A simulated node's `rack` label is its name, so this selector pins the VM to node1.
    let pinned = VmCreate {
        node_selector: serde_json::from_value(serde_json::json!({ "rack": "node1" })).unwrap(),
        ..VmCreate::new("own", "tiny")
    };
    client.create_vm(&project, &pinned, None).await.unwrap();
    wait_until_settled(&client, &project, "own").await;

    // Without another node, all four VMs stay. Their `stays` field gives the reason.
    let drain = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    let node = client.update_node(&name("node1"), &drain).await.unwrap();
    assert!(node.draining && !node.schedulable);
    let blocked = client.node_vms(&name("node1")).await.unwrap().items;
    let without_target = blocked.iter().filter(|vm| {
        let reason = vm.stays.as_deref().unwrap_or_default();
        reason == "there is no other node"
    });
    assert_eq!(blocked.len(), 4, "{blocked:?}");
    assert_eq!(without_target.count(), 4, "{blocked:?}");

    // The drain continues when a node with free capacity joins.
    let _agent2 = SimAgent::start(&cluster, "node2", hub, WITH_MIGRATION).await;
    let remaining = wait_until("only the pinned VM remains", async || {
        let remaining = client.node_vms(&name("node1")).await.unwrap().items;
        (remaining.len() == 1).then_some(remaining)
    })
    .await;
    assert_eq!(remaining[0].name, name("own"));
    let reason = remaining[0].stays.as_deref().unwrap();
    assert!(reason.contains("it lacks the label rack=node1"), "{reason}");
    for vm in ["one", "two", "three"] {
        assert_eq!(
            wait_until_settled(&client, &project, vm).await.node.as_deref(),
            Some("node2")
        );
    }

    // An uncordon ends the drain.
    let uncordon = NodeUpdate {
        schedulable: Some(true),
        ..NodeUpdate::default()
    };
    let node = client.update_node(&name("node1"), &uncordon).await.unwrap();
    assert!(node.schedulable && !node.draining);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vms_leave_for_maintenance_and_return_afterwards() {
    use plasmavmc_client::maintenance::{Maintenance, MaintenanceState};

    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];
    let node1 = name("node1");
    let _agent1 = SimAgent::start(&cluster, "node1", hub.clone(), WITH_MIGRATION).await;
    wait_for_nodes(&client, 1).await;
    for vm in ["one", "two", "three", "deleted"] {
        client
            .create_vm(&project, &vm_on_shared_storage(vm), None)
            .await
            .unwrap();
        wait_until_settled(&client, &project, vm).await;
    }
    let _agent2 = SimAgent::start(&cluster, "node2", hub, WITH_MIGRATION).await;
    wait_for_nodes(&client, 2).await;
    let node_is_empty = async || {
        client
            .node_vms(&node1)
            .await
            .unwrap()
            .items
            .is_empty()
            .then_some(())
    };
    let maintenance_has_ended =
        async || (client.get_maintenance(&node1).await.unwrap() == Maintenance::default()).then_some(());

    // Maintenance moves all four VMs to node2.
    client.set_maintenance(&node1, true).await.unwrap();
    wait_until("the node is empty", node_is_empty).await;

    // Repeating the request keeps the record of the VMs that must return.
    let repeated = client.set_maintenance(&node1, true).await.unwrap();
    let vms_to_return = 4;
    assert_eq!(repeated, Maintenance::new(MaintenanceState::On, vms_to_return));

    // Only the VMs that came from node1, and still exist, return to it.
    client
        .create_vm(&project, &vm_on_shared_storage("later"), None)
        .await
        .unwrap();
    client.delete_vm(&project, &name("deleted")).await.unwrap();
    client.set_maintenance(&node1, false).await.unwrap();
    wait_until("the VMs are back", maintenance_has_ended).await;
    for (vm, node) in [
        ("one", "node1"),
        ("two", "node1"),
        ("three", "node1"),
        ("later", "node2"),
    ] {
        assert_eq!(
            wait_until_settled(&client, &project, vm).await.node.unwrap(),
            node,
            "{vm}"
        );
    }

    // An uncordon ends maintenance and leaves the VMs where they are.
    client.set_maintenance(&node1, true).await.unwrap();
    wait_until("the node is empty", node_is_empty).await;
    let schedulable = |value| NodeUpdate {
        schedulable: Some(value),
        ..NodeUpdate::default()
    };
    client.update_node(&node1, &schedulable(true)).await.unwrap();
    wait_until("maintenance is over", maintenance_has_ended).await;
    assert_eq!(node_is_empty().await, Some(()));

    // Disabling maintenance on a node that is not in maintenance does not lift its cordon.
    client.update_node(&node1, &schedulable(false)).await.unwrap();
    client.set_maintenance(&node1, false).await.unwrap();
    assert!(!client.get_node(&node1).await.unwrap().schedulable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_is_an_operation_that_can_be_cancelled_and_outlives_its_server() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent1 = SimAgent::start(&cluster, "node1", vec![server.endpoint()], WITH_MIGRATION).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &vm_on_shared_storage("web"), None)
        .await
        .unwrap();
    wait_until_settled(&client, &project, "web").await;
    let drain = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    let wait_for_drain = async |state| {
        wait_until("the drain reaches the expected state", async || {
            let max_operations = 10;
            let list = async || client.cluster_operations(max_operations).await;
            let latest = retry_while_unavailable("listing", list).await.pop()?;
            (latest.kind == "drain" && latest.state == state).then_some(latest)
        })
        .await
    };

    // Without another node the drain waits. Cancelling it leaves the node cordoned.
    client.update_node(&name("node1"), &drain).await.unwrap();
    let stuck = wait_for_drain(OperationState::Running).await;
    assert_eq!(
        stuck.detail.unwrap(),
        "VMs left: 1; default/web cannot move: there is no other node"
    );
    // A drain belongs to no project.
    client.cancel_operation(None, &stuck.id).await.unwrap();
    assert_eq!(
        wait_for_drain(OperationState::Failed).await.error.unwrap(),
        "cancelled by root"
    );
    let node = client.list_nodes().await.unwrap().items.remove(0);
    assert!(!node.draining && !node.schedulable);

    // A second drain is finished by the next server, once a node has joined.
    client.update_node(&name("node1"), &drain).await.unwrap();
    let running = wait_for_drain(OperationState::Running).await;
    let server = cluster
        .replace_server(server, "vmc-1", Cluster::default_config())
        .await;
    let agent2 = SimAgent::start(&cluster, "node2", vec![server.endpoint()], WITH_MIGRATION).await;
    let finished = wait_for_drain(OperationState::Done).await;
    assert_eq!(finished.id, running.id);
    assert_eq!(finished.who.as_str(), "root");
    let web = wait_until_settled(&client, &project, "web").await;
    wait_for_single_copy(&cluster, &client, &[&agent1, &agent2], &web).await;

    check_pause_cannot_be_cancelled(&client, &project, &agent2).await;
}

/// An operation that a node carries out cannot be cancelled. The VM's agent is disconnected first, so that
/// the pause stays unfinished.
async fn check_pause_cannot_be_cancelled(client: &PlasmaClient, project: &Name, agent2: &SimAgent) {
    agent2.disconnect().await;
    let pause = client
        .pause_vm(project, &name("web"))
        .await
        .unwrap()
        .operation
        .unwrap();
    let error = client.cancel_operation(Some(project), &pause).await.unwrap_err();
    assert!(
        error.to_string().contains("`pause` cannot be cancelled"),
        "{error}"
    );
}
