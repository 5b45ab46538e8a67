//! Tests of volumes against the real router and store, with simulated agents.

use std::collections::BTreeMap;

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{OperationState, QuotaLimits, VmCreate, Volume, VolumeCreate, VolumeState};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{SMALL, SimAgent, WITH_VOLUMES};
use crate::harness::{Cluster, assert_refused, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::migration::wait_for_nodes;

const MIB: u64 = 1 << 20;

/// Returns a request for a volume. For a copy, an empty class and a size of 0 stand for those of the source.
pub(crate) fn volume_request(volume: &str, class: &str, mib: u64) -> VolumeCreate {
    VolumeCreate {
        name: volume.to_owned(),
        size_bytes: mib * MIB,
        class: class.to_owned(),
        ..VolumeCreate::default()
    }
}

/// Returns a request for a VM that is pinned to `node`.
fn vm_on(vm: &str, node: &str) -> VmCreate {
    VmCreate {
        node_selector: serde_json::from_value(serde_json::json!({ "rack": node })).unwrap(),
        ..VmCreate::new(vm, "tiny")
    }
}

/// Waits until the volume is in `state`, and returns it.
pub(crate) async fn wait_for_volume_state(
    client: &PlasmaClient,
    project: &Name,
    volume: &str,
    state: VolumeState,
) -> Volume {
    wait_until(&format!("`{volume}` is {state:?}"), async || {
        let current = client.get_volume(project, &name(volume)).await.unwrap();
        (current.state == state).then_some(current)
    })
    .await
}

async fn wait_until_volume_deleted(client: &PlasmaClient, project: &Name, volume: &str) {
    wait_until("the volume no longer exists", async || {
        let result = client.get_volume(project, &name(volume)).await;
        result.is_err_and(|error| error.is_not_found()).then_some(())
    })
    .await;
}

/// Waits until the volume's operation ends. Returns its state and its error message, empty on success.
async fn wait_for_outcome(
    client: &PlasmaClient,
    project: &Name,
    volume: &Volume,
) -> (OperationState, String) {
    let id = volume.operation.clone().unwrap();
    wait_until("the operation has ended", async || {
        let operation = client.get_operation(project, &id).await.unwrap();
        let has_ended = matches!(operation.state, OperationState::Done | OperationState::Failed);
        has_ended.then(|| (operation.state, operation.error.unwrap_or_default()))
    })
    .await
}

async fn wait_for_success(client: &PlasmaClient, project: &Name, volume: &Volume) {
    let (state, error) = wait_for_outcome(client, project, volume).await;
    assert_eq!(state, OperationState::Done, "{error}");
}

/// Returns the sizes of the volumes that are assigned to the agent's guests, by volume id.
fn assigned_volumes(agent: &SimAgent) -> BTreeMap<String, u64> {
    let guests = agent.guests();
    let volumes = guests.iter().filter_map(|guest| guest.assignment.spec.as_ref());
    let volumes = volumes.flat_map(|spec| &spec.volumes);
    volumes
        .map(|volume| (volume.volume_id.clone(), volume.size_bytes))
        .collect()
}

/// Formats the error of a request that must have been refused.
fn refusal_line(case: &str, result: Result<Volume, ClientError>) -> String {
    let error = result.expect_err(case);
    format!("{case}: {:?}: {error}\n", error.kind().unwrap())
}

async fn delete_vm_and_wait(client: &PlasmaClient, project: &Name, vm: &str) {
    client.delete_vm(project, &name(vm)).await.unwrap();
    wait_until_deleted(client, project, vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_moves_between_vms_and_is_deleted_without_leftovers() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], WITH_VOLUMES).await;
    wait_until("the node registers", async || {
        (!client.list_nodes().await.unwrap().items.is_empty()).then_some(())
    })
    .await;

    // Create a local volume of 8 MiB.
    let created = client
        .create_volume(&project, &volume_request("data", "local", 8))
        .await
        .unwrap();
    assert_eq!(created.state, VolumeState::Creating);
    assert_eq!(created.node.as_deref(), Some("node1"));
    let available = wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
    assert_eq!(available.seen_bytes, 8 * MIB);
    assert_eq!(
        wait_for_outcome(&client, &project, &created).await,
        (OperationState::Done, String::new())
    );
    let nodes = client.list_nodes().await.unwrap();
    assert_eq!(
        nodes.items[0].disk_bytes_claimed,
        8 * MIB,
        "the volume claims disk space on its node"
    );

    attach_and_grow_on_two_vms(&client, &project, &agent).await;
    let quota = client.get_quota(&project).await.unwrap();
    assert_eq!(quota.volumes_used, 1);
    assert_eq!(quota.volume_bytes_used, 10 * MIB);

    check_volume_outlives_its_vm(&client, &project, &agent).await;

    // Deleting everything leaves no files and no keys.
    delete_vm_and_wait(&client, &project, "a").await;
    let deleting = client.delete_volume(&project, &name("data")).await.unwrap();
    wait_until_volume_deleted(&client, &project, "data").await;
    wait_for_success(&client, &project, &deleting).await;
    assert!(agent.state.lock().unwrap().volume_files.is_empty());
    wait_until("all keys are deleted", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
}

/// Attaches `data` to the new VMs `a` and `b` in turn, and grows it by 1 MiB on each. It stays on `b`.
async fn attach_and_grow_on_two_vms(client: &PlasmaClient, project: &Name, agent: &SimAgent) {
    for vm in ["a", "b"] {
        client
            .create_vm(project, &VmCreate::new(vm, "tiny"), None)
            .await
            .unwrap();
        wait_until_settled(client, project, vm).await;
        let attached = client.attach_volume(project, &name("data"), vm).await.unwrap();
        let volume = wait_for_volume_state(client, project, "data", VolumeState::Attached).await;
        assert_eq!(volume.vm.as_deref(), Some(vm));
        assert_eq!(client.get_vm(project, &name(vm)).await.unwrap().volumes, ["data"]);
        wait_for_success(client, project, &attached).await;
        let new_size = volume.size_bytes + MIB;
        let resized = client
            .resize_volume(project, &name("data"), new_size)
            .await
            .unwrap();
        wait_for_success(client, project, &resized).await;
        assert_eq!(
            assigned_volumes(agent).get(&volume.id.to_string()),
            Some(&new_size)
        );
        if vm == "a" {
            let detached = client.detach_volume(project, &name("data")).await.unwrap();
            wait_for_success(client, project, &detached).await;
            let unattached = wait_for_volume_state(client, project, "data", VolumeState::Available).await;
            assert!(unattached.vm.is_none() && assigned_volumes(agent).is_empty());
        }
    }
}

/// Deleting the VM `b` detaches `data` but keeps it. The detached volume can still grow.
async fn check_volume_outlives_its_vm(client: &PlasmaClient, project: &Name, agent: &SimAgent) {
    delete_vm_and_wait(client, project, "b").await;
    let unattached = wait_for_volume_state(client, project, "data", VolumeState::Available).await;
    assert_eq!(unattached.size_bytes, 10 * MIB);
    let grown = client
        .resize_volume(project, &name("data"), 12 * MIB)
        .await
        .unwrap();
    wait_for_success(client, project, &grown).await;
    let agent_state = agent.state.lock().unwrap();
    let file_sizes: Vec<_> = agent_state.volume_files.values().copied().collect();
    assert_eq!(file_sizes, [12 * MIB]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_volume_requests_are_refused_with_a_reason() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];

    // Each refusal adds a line to `errors`, which is compared at the end.
    let mut errors = String::new();
    let result = client
        .create_volume(&project, &volume_request("x", "local", 1))
        .await;
    errors += &refusal_line("no node", result);

    // Start three nodes with a VM each. The third has no volume support.
    let _agent1 = SimAgent::start(&cluster, "node1", hub.clone(), WITH_VOLUMES).await;
    let _agent2 = SimAgent::start(&cluster, "node2", hub.clone(), WITH_VOLUMES).await;
    let _old = SimAgent::start(&cluster, "node3", hub, SMALL).await;
    wait_for_nodes(&client, 3).await;
    for (vm, node) in [("a", "node1"), ("b", "node2"), ("old", "node3")] {
        client.create_vm(&project, &vm_on(vm, node), None).await.unwrap();
        wait_until_settled(&client, &project, vm).await;
    }

    // Create two volumes, each named after its storage class.
    let on_node1 = VolumeCreate {
        node: Some("node1".to_owned()),
        ..volume_request("local", "local", 4)
    };
    client.create_volume(&project, &on_node1).await.unwrap();
    client
        .create_volume(&project, &volume_request("shared", "shared", 4))
        .await
        .unwrap();
    wait_for_volume_state(&client, &project, "local", VolumeState::Available).await;
    wait_for_volume_state(&client, &project, "shared", VolumeState::Available).await;

    errors += &refused_creations(&client, &project).await;
    errors += &refused_changes(&client, &project).await;
    errors += &refused_by_quota(&client, &project).await;

    // Replace the random ids by names.
    for vm in client.all_vms(&project, 10).await.unwrap() {
        errors = errors.replace(&vm.id.to_string(), &format!("<{}>", vm.name));
    }
    for volume in client.all_volumes(&project, 10).await.unwrap() {
        errors = errors.replace(&volume.id.to_string(), &format!("<{}>", volume.name));
    }
    expect_test::expect![[r#"
        no node: FailedPrecondition: no reachable node has `local` storage; check `hearth node list`
        size 0: InvalidArgument: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 16 TiB
        odd size: InvalidArgument: invalid volume size of 1048577 bytes; use whole MiB from 1 MiB to 16 TiB
        17 TiB: InvalidArgument: invalid volume size of 18691697672192 bytes; use whole MiB from 1 MiB to 16 TiB
        1 TiB of 100 GiB: ResourceExhausted: no node has enough free disk space; request less or delete unused resources; `hearth node list` shows free capacity
        class: InvalidArgument: invalid storage class `fast`; use `local`, `shared` or `rbd`
        name: InvalidArgument: the name `../x` has the character `.`; use a-z, 0-9 and -
        taken: AlreadyExists: project `default` already has a volume `local` (<local>); choose another name, or delete that volume first
        image: InvalidArgument: image `none` not found; list images with `hearth image list`
        node: FailedPrecondition: node `node9` cannot take a new volume now; check in `hearth node list` that the node exists, is ready and is not cordoned
        shared on a node: InvalidArgument: a shared volume cannot be placed on a node; omit the node, or use the class `local`
        no VM: NotFound: VM `ghost` not found in project `default`; list VMs with `hearth vm list`
        no such storage: FailedPrecondition: node node3 has no `shared` storage; set `shared_dir` in that agent's configuration; see docs/guides/volumes.md
        not attached: FailedPrecondition: the volume is not attached to a VM
        twice: FailedPrecondition: the volume is already attached to this VM
        delete attached: FailedPrecondition: the volume is already attached to VM <a>; detach it first
        smaller: InvalidArgument: the volume has 4 MiB and cannot shrink; create a smaller one and copy the data
        too many: ResourceExhausted: the project has 2 volumes, and its quota is 2; request less, delete unused resources or ask for a higher quota; see `hearth quota show`
        too large: ResourceExhausted: the project's volumes use 8 MiB, its quota is 9 MiB, and 2 MiB more were requested; request less, delete unused resources or ask for a higher quota; see `hearth quota show`
    "#]].assert_eq(&errors);
}

/// Expects the volume `local`, and nodes with 100 GiB of disk space each.
async fn refused_creations(client: &PlasmaClient, project: &Name) -> String {
    let mib_per_tib = 1 << 20;
    let valid = || volume_request("x", "local", 1);
    let odd_size = VolumeCreate {
        size_bytes: MIB + 1,
        ..valid()
    };
    let unknown_image = VolumeCreate {
        image: Some("none".to_owned()),
        ..valid()
    };
    let unknown_node = VolumeCreate {
        node: Some("node9".to_owned()),
        ..valid()
    };
    let shared_on_node = VolumeCreate {
        node: Some("node1".to_owned()),
        ..volume_request("x", "shared", 1)
    };
    let mut errors = String::new();
    for (case, request) in [
        ("size 0", volume_request("x", "local", 0)),
        ("odd size", odd_size),
        ("17 TiB", volume_request("x", "local", 17 * mib_per_tib)),
        ("1 TiB of 100 GiB", volume_request("x", "local", mib_per_tib)),
        ("class", volume_request("x", "fast", 1)),
        ("name", volume_request("../x", "local", 1)),
        ("taken", volume_request("local", "local", 1)),
        ("image", unknown_image),
        ("node", unknown_node),
        ("shared on a node", shared_on_node),
    ] {
        errors += &refusal_line(case, client.create_volume(project, &request).await);
    }
    errors
}

/// Expects the detached volumes `local` and `shared`, and the VM `old` on the node without volume support.
/// Leaves the volume `local` attached to the VM `a`.
async fn refused_changes(client: &PlasmaClient, project: &Name) -> String {
    let mut errors = String::new();
    let result = client.attach_volume(project, &name("local"), "ghost").await;
    errors += &refusal_line("no VM", result);
    let result = client.attach_volume(project, &name("shared"), "old").await;
    errors += &refusal_line("no such storage", result);
    let result = client.detach_volume(project, &name("local")).await;
    errors += &refusal_line("not attached", result);
    client.attach_volume(project, &name("local"), "a").await.unwrap();
    wait_for_volume_state(client, project, "local", VolumeState::Attached).await;
    let result = client.attach_volume(project, &name("local"), "a").await;
    errors += &refusal_line("twice", result);
    let result = client.delete_volume(project, &name("local")).await;
    errors += &refusal_line("delete attached", result);
    let result = client.resize_volume(project, &name("local"), MIB).await;
    errors += &refusal_line("smaller", result);
    errors
}

/// The project must have two volumes of 4 MiB each.
async fn refused_by_quota(client: &PlasmaClient, project: &Name) -> String {
    let mut errors = String::new();
    let limits = QuotaLimits {
        volumes: Some(2),
        volume_bytes: Some(9 * MIB),
        ..QuotaLimits::default()
    };
    client.set_quota(project, &limits).await.unwrap();
    let result = client
        .create_volume(project, &volume_request("x", "local", 1))
        .await;
    errors += &refusal_line("too many", result);
    let result = client.resize_volume(project, &name("local"), 6 * MIB).await;
    errors += &refusal_line("too large", result);
    // Growing to exactly the quota is allowed.
    client
        .resize_volume(project, &name("local"), 5 * MIB)
        .await
        .unwrap();
    errors
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_detach_fails_if_the_guest_does_not_release_the_volume() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], WITH_VOLUMES).await;
    wait_until("the node registers", async || {
        (!client.list_nodes().await.unwrap().items.is_empty()).then_some(())
    })
    .await;
    client
        .create_vm(&project, &VmCreate::new("a", "tiny"), None)
        .await
        .unwrap();
    wait_until_settled(&client, &project, "a").await;
    client
        .create_volume(&project, &volume_request("data", "shared", 4))
        .await
        .unwrap();
    wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
    client.attach_volume(&project, &name("data"), "a").await.unwrap();
    wait_for_volume_state(&client, &project, "data", VolumeState::Attached).await;

    // The guest keeps the volume, which the simulated agent reports as "it is mounted".
    agent.state.lock().unwrap().refuses_detach = true;
    let detached = client.detach_volume(&project, &name("data")).await.unwrap();
    let (state, error) = wait_for_outcome(&client, &project, &detached).await;
    assert_eq!(state, OperationState::Failed);
    assert_eq!(error.as_str(), "it is still attached: it is mounted");
    wait_for_volume_state(&client, &project, "data", VolumeState::Attached).await;

    // A second attempt succeeds once the guest releases the volume.
    agent.state.lock().unwrap().refuses_detach = false;
    let detached = client.detach_volume(&project, &name("data")).await.unwrap();
    wait_for_success(&client, &project, &detached).await;
    wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creates_respect_the_quota_and_only_one_concurrent_attach_wins() {
    const VMS: usize = 4;
    const VOLUMES: usize = 12;
    const VOLUME_QUOTA: u32 = 7;
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let second_server = cluster.start_server("vmc-2").await;
    let token = cluster.user_token("rita", iam_client::Role::Admin, iam_client::Node::Root);
    let second_client = cluster.client(&second_server, &token);
    let _agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], WITH_VOLUMES).await;
    wait_until("the node registers", async || {
        (!client.list_nodes().await.unwrap().items.is_empty()).then_some(())
    })
    .await;
    for vm in 0..VMS {
        client
            .create_vm(&project, &VmCreate::new(format!("vm{vm}"), "tiny"), None)
            .await
            .unwrap();
    }

    // Request more volumes than the quota allows, through both servers at once.
    let limits = QuotaLimits {
        volumes: Some(VOLUME_QUOTA),
        ..QuotaLimits::default()
    };
    client.set_quota(&project, &limits).await.unwrap();
    let creates = (0..VOLUMES).map(|number| {
        let client = if number % 2 == 0 { &client } else { &second_client };
        let project = &project;
        async move {
            client
                .create_volume(project, &volume_request(&format!("v{number}"), "shared", 1))
                .await
        }
    });
    let results = futures::future::join_all(creates).await;
    let created: Vec<&Volume> = results.iter().filter_map(|result| result.as_ref().ok()).collect();
    assert_eq!(created.len(), VOLUME_QUOTA as usize, "{results:?}");
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert_eq!(error.kind(), Some(ErrorKind::ResourceExhausted), "{error}");
    }
    assert_eq!(
        client.get_quota(&project).await.unwrap().volumes_used,
        VOLUME_QUOTA
    );

    // All VMs race for one volume.
    let volume = created[0].name.clone();
    let attaches = (0..VMS).map(|vm| {
        let client = if vm % 2 == 0 { &client } else { &second_client };
        let project = &project;
        let volume = &volume;
        async move { client.attach_volume(project, volume, &format!("vm{vm}")).await }
    });
    let attached = futures::future::join_all(attaches).await;
    assert_eq!(
        attached.iter().filter(|result| result.is_ok()).count(),
        1,
        "{attached:?}"
    );
    wait_for_volume_state(&client, &project, volume.as_str(), VolumeState::Attached).await;
    let vms = client.all_vms(&project, 10).await.unwrap();
    assert_eq!(vms.iter().filter(|vm| !vm.volumes.is_empty()).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_runs_on_the_volumes_node_and_blocks_deletion_of_its_source() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent1 = SimAgent::start(&cluster, "node1", vec![server.endpoint()], WITH_VOLUMES).await;
    let agent2 = SimAgent::start(&cluster, "node2", vec![server.endpoint()], WITH_VOLUMES).await;
    wait_for_nodes(&client, 2).await;

    // Attach the shared volume `data` to the VM `a` on node2, which must therefore make any copy of it.
    client
        .create_vm(&project, &vm_on("a", "node2"), None)
        .await
        .unwrap();
    wait_until_settled(&client, &project, "a").await;
    client
        .create_volume(&project, &volume_request("data", "shared", 4))
        .await
        .unwrap();
    let data = wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
    client.attach_volume(&project, &name("data"), "a").await.unwrap();
    wait_for_volume_state(&client, &project, "data", VolumeState::Attached).await;

    snapshot_while_deleting_the_vm(&client, &project, &agent2, &data).await;
    check_snapshot_is_read_only(&client, &project).await;
    restore_from_snapshot(&client, &project, &agent1, &agent2).await;
    check_snapshot_needs_a_source(&client, &project).await;

    // Deleting everything leaves no keys.
    client.delete_volume(&project, &name("monday")).await.unwrap();
    wait_until_volume_deleted(&client, &project, "monday").await;
    delete_vm_and_wait(&client, &project, "b").await;
    wait_for_volume_state(&client, &project, "back", VolumeState::Available).await;
    client.delete_volume(&project, &name("back")).await.unwrap();
    wait_until_volume_deleted(&client, &project, "back").await;
    wait_until("all keys are deleted", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
}

/// Takes the snapshot `monday` of `data` and deletes the VM `a`. The deletion waits until the VM's node has
/// copied the attached volume.
async fn snapshot_while_deleting_the_vm(
    client: &PlasmaClient,
    project: &Name,
    agent2: &SimAgent,
    data: &Volume,
) {
    let snapshot = VolumeCreate {
        source: Some("data".to_owned()),
        snapshot: true,
        ..volume_request("monday", "", 0)
    };

    // The node holds back the copy, so the deletion stays queued.
    agent2.state.lock().unwrap().defers_volume_tasks = true;
    client.create_volume(project, &snapshot).await.unwrap();
    let deleting = client.delete_vm(project, &name("a")).await.unwrap();
    let operation_id = deleting.operation.unwrap();
    let deletion = client.get_operation(project, &operation_id).await.unwrap();
    let detail = deletion.detail.unwrap();
    assert!(detail.contains("`monday` is still being copied"), "{detail}");

    // Once the copy is made, the deletion completes.
    agent2.run_deferred_tasks().await;
    wait_until_deleted(client, project, "a").await;
    let monday = wait_for_volume_state(client, project, "monday", VolumeState::Available).await;
    assert!(monday.snapshot);
    assert_eq!(monday.source.as_deref(), Some("data"));
    assert_eq!(monday.size_bytes, 4 * MIB);
    let copy_sources = agent2.state.lock().unwrap().copy_sources.clone();
    assert_eq!(
        copy_sources.get(&monday.id.to_string()),
        Some(&data.id.to_string())
    );
}

/// Creates the VM `b`, and checks that the snapshot can be neither attached to it nor resized.
async fn check_snapshot_is_read_only(client: &PlasmaClient, project: &Name) {
    client
        .create_vm(project, &vm_on("b", "node1"), None)
        .await
        .unwrap();
    wait_until_settled(client, project, "b").await;
    for result in [
        client.attach_volume(project, &name("monday"), "b").await,
        client.resize_volume(project, &name("monday"), 8 * MIB).await,
    ] {
        let error = result.unwrap_err();
        assert!(error.to_string().contains("snapshots are read-only"), "{error}");
    }
}

/// The snapshot `monday` outlives its source `data`, and cannot be deleted while the new volume `back` is
/// copied from it. Leaves `back` attached to the VM `b`.
async fn restore_from_snapshot(client: &PlasmaClient, project: &Name, agent1: &SimAgent, agent2: &SimAgent) {
    client.delete_volume(project, &name("data")).await.unwrap();
    wait_until_volume_deleted(client, project, "data").await;
    let request = VolumeCreate {
        source: Some("monday".to_owned()),
        ..volume_request("back", "", 6)
    };
    // Either node may be chosen to copy a detached shared volume, so both hold back their tasks.
    for agent in [agent1, agent2] {
        agent.state.lock().unwrap().defers_volume_tasks = true;
    }
    client.create_volume(project, &request).await.unwrap();
    let rejection = client.delete_volume(project, &name("monday")).await.unwrap_err();
    assert!(
        rejection.to_string().contains("still being copied from it"),
        "{rejection}"
    );
    agent1.run_deferred_tasks().await;
    agent2.run_deferred_tasks().await;
    let restored = wait_for_volume_state(client, project, "back", VolumeState::Available).await;
    assert!(!restored.snapshot);
    assert_eq!(restored.size_bytes, 6 * MIB);
    assert_eq!(restored.class.as_str(), "shared");
    client.attach_volume(project, &name("back"), "b").await.unwrap();
    wait_for_volume_state(client, project, "back", VolumeState::Attached).await;
}

async fn check_snapshot_needs_a_source(client: &PlasmaClient, project: &Name) {
    let without_source = VolumeCreate {
        snapshot: true,
        ..volume_request("x", "", 0)
    };
    let rejection = client.create_volume(project, &without_source).await.unwrap_err();
    assert!(
        rejection.to_string().contains("a snapshot needs a source volume"),
        "{rejection}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_shutting_down_gets_no_vm_and_no_volume() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], WITH_VOLUMES).await;
    wait_for_nodes(&client, 1).await;
    let session_key = "/plasmavmc/v1/sessions/node1";
    cluster
        .store
        .put(session_key, r#"{"is_stopping": true}"#)
        .await
        .unwrap();

    // A new server's cache of the nodes cannot be older than that write.
    let second = cluster.start_server("second").await;
    let client = cluster.client_with(&second, cluster.admin_token());
    let volume = volume_request("data", "local", 8);
    let vm = VmCreate::new("web", "tiny");
    assert_refused(client.create_volume(&project, &volume).await, "no reachable node");
    assert_refused(
        client.create_vm(&project, &vm, None).await,
        "no node can take the VM",
    );

    // The node's next agent publishes a new session.
    cluster.store.put(session_key, "{}").await.unwrap();
    client.create_volume(&project, &volume).await.unwrap();
}
