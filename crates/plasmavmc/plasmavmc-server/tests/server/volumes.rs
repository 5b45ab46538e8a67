//! Tests of volumes against the real router and store, with simulated agents.

use std::collections::BTreeMap;

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{OperationState, QuotaLimits, Vm, VmCreate, Volume, VolumeCreate, VolumeState};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{SMALL, SimAgent, WITH_VOLUMES};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::migration::wait_for_nodes;

const MIB: u64 = 1 << 20;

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

/// Waits until the volume's operation ends, and returns its state and error message.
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

    // Attach the volume to each VM in turn, and grow it while it is attached.
    for vm in ["a", "b"] {
        client
            .create_vm(&project, &VmCreate::new(vm, "tiny"), None)
            .await
            .unwrap();
        wait_until_settled(&client, &project, vm).await;
        let attached = client.attach_volume(&project, &name("data"), vm).await.unwrap();
        let volume = wait_for_volume_state(&client, &project, "data", VolumeState::Attached).await;
        assert_eq!(volume.vm.as_deref(), Some(vm));
        assert_eq!(
            client.get_vm(&project, &name(vm)).await.unwrap().volumes,
            ["data"]
        );
        wait_for_success(&client, &project, &attached).await;
        let new_size = volume.size_bytes + MIB;
        let resized = client
            .resize_volume(&project, &name("data"), new_size)
            .await
            .unwrap();
        wait_for_success(&client, &project, &resized).await;
        assert_eq!(
            assigned_volumes(&agent).get(&volume.id.to_string()),
            Some(&new_size)
        );
        if vm == "a" {
            let detached = client.detach_volume(&project, &name("data")).await.unwrap();
            wait_for_success(&client, &project, &detached).await;
            let unattached = wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
            assert!(unattached.vm.is_none() && assigned_volumes(&agent).is_empty());
        }
    }
    let quota = client.get_quota(&project).await.unwrap();
    assert_eq!(quota.volumes_used, 1);
    assert_eq!(quota.volume_bytes_used, 10 * MIB);

    // Deleting a VM detaches its volumes but keeps them.
    delete_vm_and_wait(&client, &project, "b").await;
    let unattached = wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
    assert_eq!(unattached.size_bytes, 10 * MIB);
    let grown = client
        .resize_volume(&project, &name("data"), 12 * MIB)
        .await
        .unwrap();
    wait_for_success(&client, &project, &grown).await;
    assert_eq!(
        agent
            .state
            .lock()
            .unwrap()
            .volume_files
            .values()
            .copied()
            .collect::<Vec<_>>(),
        [12 * MIB]
    );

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_volume_requests_are_refused_with_a_reason() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];
    let format_error = |result: Result<Volume, ClientError>| match result {
        Ok(volume) => panic!("the request was not refused: {volume:?}"),
        Err(error) => format!("{:?}: {error}", error.kind().unwrap()),
    };
    let mut errors = String::new();
    let mut record_error = |case: &str, result| errors += &format!("{case}: {}\n", format_error(result));
    record_error(
        "no node",
        client
            .create_volume(&project, &volume_request("x", "local", 1))
            .await,
    );

    // Start three nodes with a VM each. The third has no volume support.
    let _agent1 = SimAgent::start(&cluster, "node1", hub.clone(), WITH_VOLUMES).await;
    let _agent2 = SimAgent::start(&cluster, "node2", hub.clone(), WITH_VOLUMES).await;
    let _old = SimAgent::start(&cluster, "node3", hub, SMALL).await;
    wait_for_nodes(&client, 3).await;
    for (vm, node) in [("a", "node1"), ("b", "node2"), ("old", "node3")] {
        client.create_vm(&project, &vm_on(vm, node), None).await.unwrap();
        wait_until_settled(&client, &project, vm).await;
    }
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

    // Invalid creations.
    record_error(
        "size 0",
        client
            .create_volume(&project, &volume_request("x", "local", 0))
            .await,
    );
    let odd = VolumeCreate {
        size_bytes: MIB + 1,
        ..volume_request("x", "local", 0)
    };
    record_error("odd size", client.create_volume(&project, &odd).await);
    record_error(
        "3 TiB",
        client
            .create_volume(&project, &volume_request("x", "local", 3 << 20))
            .await,
    );
    record_error(
        "1 TiB of 100 GiB",
        client
            .create_volume(&project, &volume_request("x", "local", 1 << 20))
            .await,
    );
    record_error(
        "class",
        client
            .create_volume(&project, &volume_request("x", "fast", 1))
            .await,
    );
    record_error(
        "name",
        client
            .create_volume(&project, &volume_request("../x", "local", 1))
            .await,
    );
    record_error(
        "taken",
        client
            .create_volume(&project, &volume_request("local", "local", 1))
            .await,
    );
    let image = VolumeCreate {
        image: Some("none".to_owned()),
        ..volume_request("x", "local", 1)
    };
    record_error("image", client.create_volume(&project, &image).await);
    let node = VolumeCreate {
        node: Some("node9".to_owned()),
        ..volume_request("x", "local", 1)
    };
    record_error("node", client.create_volume(&project, &node).await);
    let shared_on_node = VolumeCreate {
        node: Some("node1".to_owned()),
        ..volume_request("x", "shared", 1)
    };
    record_error(
        "shared on a node",
        client.create_volume(&project, &shared_on_node).await,
    );

    // Invalid attachments and changes.
    record_error(
        "no VM",
        client.attach_volume(&project, &name("local"), "ghost").await,
    );
    record_error(
        "no such storage",
        client.attach_volume(&project, &name("shared"), "old").await,
    );
    record_error(
        "not attached",
        client.detach_volume(&project, &name("local")).await,
    );
    client.attach_volume(&project, &name("local"), "a").await.unwrap();
    wait_for_volume_state(&client, &project, "local", VolumeState::Attached).await;
    record_error("twice", client.attach_volume(&project, &name("local"), "a").await);
    record_error(
        "delete attached",
        client.delete_volume(&project, &name("local")).await,
    );
    record_error(
        "smaller",
        client.resize_volume(&project, &name("local"), MIB).await,
    );

    // Requests beyond the quota.
    let limits = QuotaLimits {
        volumes: Some(2),
        volume_bytes: Some(9 * MIB),
        ..QuotaLimits::default()
    };
    client.set_quota(&project, &limits).await.unwrap();
    record_error(
        "too many",
        client
            .create_volume(&project, &volume_request("x", "local", 1))
            .await,
    );
    record_error(
        "too large",
        client.resize_volume(&project, &name("local"), 6 * MIB).await,
    );
    client
        .resize_volume(&project, &name("local"), 5 * MIB)
        .await
        .unwrap();

    // Replace the random ids by names.
    let placeholders: Vec<(String, String)> = client
        .all_vms(&project, 10)
        .await
        .unwrap()
        .into_iter()
        .map(|vm: Vm| (vm.id.to_string(), format!("<{}>", vm.name)))
        .chain(
            client
                .all_volumes(&project, 10)
                .await
                .unwrap()
                .into_iter()
                .map(|v| (v.id.to_string(), format!("<{}>", v.name))),
        )
        .collect();
    for (id, placeholder) in placeholders {
        errors = errors.replace(&id, &placeholder);
    }
    expect_test::expect![[r#"
        no node: FailedPrecondition: no reachable node has `local` storage; check `hearth node list`
        size 0: InvalidArgument: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 2 TiB
        odd size: InvalidArgument: invalid volume size of 1048577 bytes; use whole MiB from 1 MiB to 2 TiB
        3 TiB: InvalidArgument: invalid volume size of 3298534883328 bytes; use whole MiB from 1 MiB to 2 TiB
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
    agent.state.lock().unwrap().refuses_detach = true;
    let detached = client.detach_volume(&project, &name("data")).await.unwrap();
    let (state, error) = wait_for_outcome(&client, &project, &detached).await;
    assert_eq!(state, OperationState::Failed);
    assert_eq!(error.as_str(), "it is still attached: it is mounted");
    wait_for_volume_state(&client, &project, "data", VolumeState::Attached).await;
    agent.state.lock().unwrap().refuses_detach = false;
    let detached = client.detach_volume(&project, &name("data")).await.unwrap();
    wait_for_success(&client, &project, &detached).await;
    wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creates_respect_the_quota_and_only_one_concurrent_attach_wins() {
    const VMS: usize = 4;
    const VOLUMES: usize = 12;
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
    let limits = QuotaLimits {
        volumes: Some(7),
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
    let created: Vec<&Volume> = results.iter().flatten().collect();
    assert_eq!(created.len(), 7, "{results:?}");
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert_eq!(error.kind(), Some(ErrorKind::ResourceExhausted), "{error}");
    }
    assert_eq!(client.get_quota(&project).await.unwrap().volumes_used, 7);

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

    // Deleting the VM waits until its node has copied the attached volume.
    let snapshot = VolumeCreate {
        source: Some("data".to_owned()),
        snapshot: true,
        ..volume_request("monday", "", 0)
    };
    agent2.state.lock().unwrap().defers_volume_tasks = true;
    client.create_volume(&project, &snapshot).await.unwrap();
    let queued = client
        .delete_vm(&project, &name("a"))
        .await
        .unwrap()
        .operation
        .unwrap();
    let detail = client
        .get_operation(&project, &queued)
        .await
        .unwrap()
        .detail
        .unwrap();
    assert!(detail.contains("`monday` is still being copied"), "{detail}");
    agent2.run_deferred_tasks().await;
    wait_until_deleted(&client, &project, "a").await;
    let monday = wait_for_volume_state(&client, &project, "monday", VolumeState::Available).await;
    assert!(monday.snapshot);
    assert_eq!(monday.source.as_deref(), Some("data"));
    assert_eq!(monday.size_bytes, 4 * MIB);
    assert_eq!(
        agent2
            .state
            .lock()
            .unwrap()
            .copy_sources
            .get(&monday.id.to_string()),
        Some(&data.id.to_string())
    );

    // The snapshot is read-only.
    client
        .create_vm(&project, &vm_on("b", "node1"), None)
        .await
        .unwrap();
    wait_until_settled(&client, &project, "b").await;
    for result in [
        client.attach_volume(&project, &name("monday"), "b").await,
        client.resize_volume(&project, &name("monday"), 8 * MIB).await,
    ] {
        let error = result.unwrap_err();
        assert!(error.to_string().contains("snapshots are read-only"), "{error}");
    }

    // It outlives its source, and cannot be deleted while a new volume is copied from it.
    client.delete_volume(&project, &name("data")).await.unwrap();
    wait_until_volume_deleted(&client, &project, "data").await;
    let restored = VolumeCreate {
        source: Some("monday".to_owned()),
        ..volume_request("back", "", 6)
    };
    for agent in [&agent1, &agent2] {
        agent.state.lock().unwrap().defers_volume_tasks = true;
    }
    client.create_volume(&project, &restored).await.unwrap();
    let rejection = client.delete_volume(&project, &name("monday")).await.unwrap_err();
    assert!(
        rejection.to_string().contains("still being copied from it"),
        "{rejection}"
    );
    agent1.run_deferred_tasks().await;
    agent2.run_deferred_tasks().await;
    let restored = wait_for_volume_state(&client, &project, "back", VolumeState::Available).await;
    assert!(!restored.snapshot);
    assert_eq!(restored.size_bytes, 6 * MIB);
    assert_eq!(restored.class.as_str(), "shared");
    client.attach_volume(&project, &name("back"), "b").await.unwrap();
    wait_for_volume_state(&client, &project, "back", VolumeState::Attached).await;
    let without_source = VolumeCreate {
        snapshot: true,
        ..volume_request("x", "", 0)
    };
    let rejection = client.create_volume(&project, &without_source).await.unwrap_err();
    assert!(
        rejection.to_string().contains("a snapshot needs a source volume"),
        "{rejection}"
    );

    // Deleting everything leaves no keys.
    for (volume, vm) in [("monday", None), ("back", Some("b"))] {
        if let Some(vm) = vm {
            delete_vm_and_wait(&client, &project, vm).await;
            wait_for_volume_state(&client, &project, volume, VolumeState::Available).await;
        }
        client.delete_volume(&project, &name(volume)).await.unwrap();
        wait_until_volume_deleted(&client, &project, volume).await;
    }
    wait_until("all keys are deleted", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
}
