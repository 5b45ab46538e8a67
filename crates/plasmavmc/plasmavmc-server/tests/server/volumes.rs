//! Tests of volumes against the real router and store, with simulated agents.

use std::collections::BTreeMap;

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{OperationState, QuotaLimits, Vm, VmCreate, Volume, VolumeCreate, VolumeState};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{KEEPS, SMALL, SimAgent};
use crate::harness::{Cluster, name, until};
use crate::lifecycle::{gone, settled};

const MIB: u64 = 1 << 20;

pub(crate) fn wanted(volume: &str, class: &str, mib: u64) -> VolumeCreate {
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
pub(crate) async fn is(client: &PlasmaClient, project: &Name, volume: &str, state: VolumeState) -> Volume {
    until(&format!("`{volume}` is {state:?}"), async || {
        let seen = client.get_volume(project, &name(volume)).await.unwrap();
        (seen.state == state).then_some(seen)
    })
    .await
}

async fn is_gone(client: &PlasmaClient, project: &Name, volume: &str) {
    until("the volume no longer exists", async || {
        let seen = client.get_volume(project, &name(volume)).await;
        seen.is_err_and(|error| error.is_not_found()).then_some(())
    })
    .await;
}

/// Waits until the volume's operation ends, and returns its state and error message.
async fn ended(client: &PlasmaClient, project: &Name, volume: &Volume) -> (OperationState, String) {
    let id = volume.operation.clone().unwrap();
    until("the operation has ended", async || {
        let operation = client.get_operation(project, &id).await.unwrap();
        let over = matches!(operation.state, OperationState::Done | OperationState::Failed);
        over.then(|| (operation.state, operation.error.unwrap_or_default()))
    })
    .await
}

/// Returns the sizes of the volumes that are assigned to the agent's guests, by volume id.
fn assigned(agent: &SimAgent) -> BTreeMap<String, u64> {
    let guests = agent.guests();
    let volumes = guests.iter().filter_map(|guest| guest.assignment.spec.as_ref());
    let volumes = volumes.flat_map(|spec| &spec.volumes);
    volumes
        .map(|volume| (volume.volume_id.clone(), volume.size_bytes))
        .collect()
}

async fn deleted(client: &PlasmaClient, project: &Name, vm: &str) {
    client.delete_vm(project, &name(vm)).await.unwrap();
    gone(client, project, vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_goes_from_vm_to_vm_and_leaves_nothing() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], KEEPS).await;
    until("the node registers", async || {
        (!client.list_nodes().await.unwrap().items.is_empty()).then_some(())
    })
    .await;
    let created = client
        .create_volume(&project, &wanted("data", "local", 8))
        .await
        .unwrap();
    assert_eq!(
        (created.state, created.node.as_deref()),
        (VolumeState::Creating, Some("node1"))
    );
    let made = is(&client, &project, "data", VolumeState::Available).await;
    assert_eq!(made.seen_bytes, 8 * MIB);
    assert_eq!(
        ended(&client, &project, &created).await,
        (OperationState::Done, String::new())
    );
    let nodes = client.list_nodes().await.unwrap();
    assert_eq!(
        nodes.items[0].disk_bytes_claimed,
        8 * MIB,
        "the volume claims disk space on its node"
    );

    for vm in ["a", "b"] {
        client
            .create_vm(&project, &VmCreate::new(vm, "tiny"), None)
            .await
            .unwrap();
        settled(&client, &project, vm).await;
        let attached = client.attach_volume(&project, &name("data"), vm).await.unwrap();
        let seen = is(&client, &project, "data", VolumeState::Attached).await;
        assert_eq!(seen.vm.as_deref(), Some(vm));
        assert_eq!(
            client.get_vm(&project, &name(vm)).await.unwrap().volumes,
            ["data"]
        );
        assert_eq!(ended(&client, &project, &attached).await.0, OperationState::Done);
        let larger = seen.size_bytes + MIB;
        let resized = client
            .resize_volume(&project, &name("data"), larger)
            .await
            .unwrap();
        assert_eq!(ended(&client, &project, &resized).await.0, OperationState::Done);
        assert_eq!(assigned(&agent).get(&seen.id.to_string()), Some(&larger));
        if vm == "a" {
            let detached = client.detach_volume(&project, &name("data")).await.unwrap();
            assert_eq!(ended(&client, &project, &detached).await.0, OperationState::Done);
            let free = is(&client, &project, "data", VolumeState::Available).await;
            assert!(free.vm.is_none() && assigned(&agent).is_empty());
        }
    }
    let quota = client.get_quota(&project).await.unwrap();
    assert_eq!((quota.volumes_used, quota.volume_bytes_used), (1, 10 * MIB));
    // Deleting a VM detaches its volumes but keeps them.
    deleted(&client, &project, "b").await;
    let free = is(&client, &project, "data", VolumeState::Available).await;
    assert_eq!(free.size_bytes, 10 * MIB);
    let grown = client
        .resize_volume(&project, &name("data"), 12 * MIB)
        .await
        .unwrap();
    assert_eq!(ended(&client, &project, &grown).await.0, OperationState::Done);
    assert_eq!(
        agent
            .memory
            .lock()
            .unwrap()
            .files
            .values()
            .copied()
            .collect::<Vec<_>>(),
        [12 * MIB]
    );
    deleted(&client, &project, "a").await;
    let going = client.delete_volume(&project, &name("data")).await.unwrap();
    is_gone(&client, &project, "data").await;
    assert_eq!(ended(&client, &project, &going).await.0, OperationState::Done);
    assert!(agent.memory.lock().unwrap().files.is_empty());
    until("all keys are deleted", async || {
        cluster.keys_of_vms().await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_is_refused_and_says_why() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let hub = vec![server.endpoint()];
    let refused = |result: Result<Volume, ClientError>| match result {
        Ok(volume) => panic!("the request was not refused: {volume:?}"),
        Err(error) => format!("{:?}: {error}", error.kind().unwrap()),
    };
    let mut said = String::new();
    let mut say = |what: &str, result| said += &format!("{what}: {}\n", refused(result));
    say(
        "no node",
        client.create_volume(&project, &wanted("x", "local", 1)).await,
    );
    let _one = SimAgent::start(&cluster, "node1", hub.clone(), KEEPS).await;
    let _two = SimAgent::start(&cluster, "node2", hub.clone(), KEEPS).await;
    let _old = SimAgent::start(&cluster, "node3", hub, SMALL).await;
    until("the nodes register", async || {
        (client.list_nodes().await.unwrap().items.len() == 3).then_some(())
    })
    .await;
    for (vm, node) in [("a", "node1"), ("b", "node2"), ("old", "node3")] {
        client.create_vm(&project, &vm_on(vm, node), None).await.unwrap();
        settled(&client, &project, vm).await;
    }
    let on_one = VolumeCreate {
        node: Some("node1".to_owned()),
        ..wanted("local", "local", 4)
    };
    client.create_volume(&project, &on_one).await.unwrap();
    client
        .create_volume(&project, &wanted("shared", "shared", 4))
        .await
        .unwrap();
    is(&client, &project, "local", VolumeState::Available).await;
    is(&client, &project, "shared", VolumeState::Available).await;
    say(
        "size 0",
        client.create_volume(&project, &wanted("x", "local", 0)).await,
    );
    let odd = VolumeCreate {
        size_bytes: MIB + 1,
        ..wanted("x", "local", 0)
    };
    say("odd size", client.create_volume(&project, &odd).await);
    say(
        "3 TiB",
        client
            .create_volume(&project, &wanted("x", "local", 3 << 20))
            .await,
    );
    say(
        "1 TiB of 100 GiB",
        client
            .create_volume(&project, &wanted("x", "local", 1 << 20))
            .await,
    );
    say(
        "class",
        client.create_volume(&project, &wanted("x", "fast", 1)).await,
    );
    say(
        "name",
        client.create_volume(&project, &wanted("../x", "local", 1)).await,
    );
    say(
        "taken",
        client.create_volume(&project, &wanted("local", "local", 1)).await,
    );
    let image = VolumeCreate {
        image: Some("none".to_owned()),
        ..wanted("x", "local", 1)
    };
    say("image", client.create_volume(&project, &image).await);
    let node = VolumeCreate {
        node: Some("node9".to_owned()),
        ..wanted("x", "local", 1)
    };
    say("node", client.create_volume(&project, &node).await);
    let both = VolumeCreate {
        node: Some("node1".to_owned()),
        ..wanted("x", "shared", 1)
    };
    say("shared on a node", client.create_volume(&project, &both).await);
    say(
        "no VM",
        client.attach_volume(&project, &name("local"), "ghost").await,
    );
    say(
        "no such storage",
        client.attach_volume(&project, &name("shared"), "old").await,
    );
    say(
        "not attached",
        client.detach_volume(&project, &name("local")).await,
    );
    client.attach_volume(&project, &name("local"), "a").await.unwrap();
    is(&client, &project, "local", VolumeState::Attached).await;
    say("twice", client.attach_volume(&project, &name("local"), "a").await);
    say(
        "delete attached",
        client.delete_volume(&project, &name("local")).await,
    );
    say(
        "smaller",
        client.resize_volume(&project, &name("local"), MIB).await,
    );
    let limits = QuotaLimits {
        volumes: Some(2),
        volume_bytes: Some(9 * MIB),
        ..QuotaLimits::default()
    };
    client.set_quota(&project, &limits).await.unwrap();
    say(
        "too many",
        client.create_volume(&project, &wanted("x", "local", 1)).await,
    );
    say(
        "too large",
        client.resize_volume(&project, &name("local"), 6 * MIB).await,
    );
    client
        .resize_volume(&project, &name("local"), 5 * MIB)
        .await
        .unwrap();
    let known: Vec<(String, String)> = client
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
    for (id, shown) in known {
        said = said.replace(&id, &shown);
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
    "#]].assert_eq(&said);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_that_keeps_its_volume_keeps_it_and_the_operation_says_so() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], KEEPS).await;
    until("the node registers", async || {
        (!client.list_nodes().await.unwrap().items.is_empty()).then_some(())
    })
    .await;
    client
        .create_vm(&project, &VmCreate::new("a", "tiny"), None)
        .await
        .unwrap();
    settled(&client, &project, "a").await;
    client
        .create_volume(&project, &wanted("data", "shared", 4))
        .await
        .unwrap();
    is(&client, &project, "data", VolumeState::Available).await;
    client.attach_volume(&project, &name("data"), "a").await.unwrap();
    is(&client, &project, "data", VolumeState::Attached).await;
    agent.memory.lock().unwrap().clinging = true;
    let detached = client.detach_volume(&project, &name("data")).await.unwrap();
    let (state, why) = ended(&client, &project, &detached).await;
    assert_eq!(
        (state, why.as_str()),
        (OperationState::Failed, "it is still attached: it is mounted")
    );
    is(&client, &project, "data", VolumeState::Attached).await;
    agent.memory.lock().unwrap().clinging = false;
    let detached = client.detach_volume(&project, &name("data")).await.unwrap();
    assert_eq!(ended(&client, &project, &detached).await.0, OperationState::Done);
    is(&client, &project, "data", VolumeState::Available).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_many_that_want_a_volume_at_once_one_gets_it_and_the_quota_is_exact() {
    const VMS: usize = 4;
    const VOLUMES: usize = 12;
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let second = cluster.server("vmc-2").await;
    let token = cluster.user("rita", iam_client::Role::Admin, iam_client::Node::Root);
    let other = cluster.client(&second, &token);
    let _agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], KEEPS).await;
    until("the node registers", async || {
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
        let client = if number % 2 == 0 { &client } else { &other };
        let project = &project;
        async move {
            client
                .create_volume(project, &wanted(&format!("v{number}"), "shared", 1))
                .await
        }
    });
    let made = futures::future::join_all(creates).await;
    let fit: Vec<&Volume> = made.iter().flatten().collect();
    assert_eq!(fit.len(), 7, "{made:?}");
    for error in made.iter().filter_map(|result| result.as_ref().err()) {
        assert_eq!(error.kind(), Some(ErrorKind::ResourceExhausted), "{error}");
    }
    assert_eq!(client.get_quota(&project).await.unwrap().volumes_used, 7);
    let volume = fit[0].name.clone();
    let attaches = (0..VMS).map(|vm| {
        let client = if vm % 2 == 0 { &client } else { &other };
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
    is(&client, &project, volume.as_str(), VolumeState::Attached).await;
    let having = client.all_vms(&project, 10).await.unwrap();
    assert_eq!(having.iter().filter(|vm| !vm.volumes.is_empty()).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_and_copies_are_made_where_the_volume_is_and_hold_it() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let one = SimAgent::start(&cluster, "node1", vec![server.endpoint()], KEEPS).await;
    let two = SimAgent::start(&cluster, "node2", vec![server.endpoint()], KEEPS).await;
    until("the nodes register", async || {
        (client.list_nodes().await.unwrap().items.len() == 2).then_some(())
    })
    .await;
    client
        .create_vm(&project, &vm_on("a", "node2"), None)
        .await
        .unwrap();
    settled(&client, &project, "a").await;
    client
        .create_volume(&project, &wanted("data", "shared", 4))
        .await
        .unwrap();
    let data = is(&client, &project, "data", VolumeState::Available).await;
    client.attach_volume(&project, &name("data"), "a").await.unwrap();
    is(&client, &project, "data", VolumeState::Attached).await;
    let snapshot = VolumeCreate {
        source: Some("data".to_owned()),
        snapshot: true,
        ..wanted("monday", "", 0)
    };
    two.memory.lock().unwrap().lazy = true;
    client.create_volume(&project, &snapshot).await.unwrap();
    let queued = client
        .delete_vm(&project, &name("a"))
        .await
        .unwrap()
        .operation
        .unwrap();
    let waiting = client
        .get_operation(&project, &queued)
        .await
        .unwrap()
        .detail
        .unwrap();
    assert!(waiting.contains("`monday` is still being copied"), "{waiting}");
    two.work_now().await;
    gone(&client, &project, "a").await;
    let monday = is(&client, &project, "monday", VolumeState::Available).await;
    assert_eq!(
        (monday.snapshot, monday.source.as_deref(), monday.size_bytes),
        (true, Some("data"), 4 * MIB)
    );
    assert_eq!(
        two.memory.lock().unwrap().copied.get(&monday.id.to_string()),
        Some(&data.id.to_string())
    );
    client
        .create_vm(&project, &vm_on("b", "node1"), None)
        .await
        .unwrap();
    settled(&client, &project, "b").await;
    for result in [
        client.attach_volume(&project, &name("monday"), "b").await,
        client.resize_volume(&project, &name("monday"), 8 * MIB).await,
    ] {
        let error = result.unwrap_err();
        assert!(error.to_string().contains("snapshots are read-only"), "{error}");
    }
    client.delete_volume(&project, &name("data")).await.unwrap();
    is_gone(&client, &project, "data").await;
    let back = VolumeCreate {
        source: Some("monday".to_owned()),
        ..wanted("back", "", 6)
    };
    for agent in [&one, &two] {
        agent.memory.lock().unwrap().lazy = true;
    }
    client.create_volume(&project, &back).await.unwrap();
    let refused = client.delete_volume(&project, &name("monday")).await.unwrap_err();
    assert!(
        refused.to_string().contains("still being copied from it"),
        "{refused}"
    );
    one.work_now().await;
    two.work_now().await;
    let back = is(&client, &project, "back", VolumeState::Available).await;
    assert_eq!(
        (back.snapshot, back.size_bytes, back.class.as_str()),
        (false, 6 * MIB, "shared")
    );
    client.attach_volume(&project, &name("back"), "b").await.unwrap();
    is(&client, &project, "back", VolumeState::Attached).await;
    let nothing = VolumeCreate {
        snapshot: true,
        ..wanted("x", "", 0)
    };
    let refused = client.create_volume(&project, &nothing).await.unwrap_err();
    assert!(
        refused.to_string().contains("a snapshot needs a source volume"),
        "{refused}"
    );
    for (volume, vm) in [("monday", None), ("back", Some("b"))] {
        if let Some(vm) = vm {
            deleted(&client, &project, vm).await;
            is(&client, &project, volume, VolumeState::Available).await;
        }
        client.delete_volume(&project, &name(volume)).await.unwrap();
        is_gone(&client, &project, volume).await;
    }
    until("all keys are deleted", async || {
        cluster.keys_of_vms().await.is_empty().then_some(())
    })
    .await;
}
