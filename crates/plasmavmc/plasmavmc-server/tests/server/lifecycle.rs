//! API tests of the VM lifecycle, and wait helpers that other tests share.

use plasmavmc_client::names;
use plasmavmc_client::types::{NodeState, Power, Vm, VmCreate, VmState, VmStop};
use plasmavmc_client::{ClientError, PlasmaClient};

use hearth_types::{ErrorKind, Name};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::migration::wait_for_nodes;

pub(crate) const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP ada@laptop";

/// Waits until the VM has reached its desired state, and returns it.
pub(crate) async fn wait_until_settled(client: &PlasmaClient, project: &Name, vm: &str) -> Vm {
    wait_until(&format!("{vm} settles"), async || {
        let vm = client.get_vm(project, &name(vm)).await.unwrap();
        vm.is_settled().then_some(vm)
    })
    .await
}

/// Waits until the API no longer finds the VM.
pub(crate) async fn wait_until_deleted(client: &PlasmaClient, project: &Name, vm: &str) {
    wait_until(&format!("{vm} is deleted"), async || {
        match client.get_vm(project, &name(vm)).await {
            Err(error) if error.is_not_found() => Some(()),
            _ => None,
        }
    })
    .await;
}

fn error_kind(error: &ClientError) -> ErrorKind {
    error.kind().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_created_stopped_started_and_deleted_and_nothing_is_left() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        let node = client.list_nodes().await.unwrap().items.pop()?;
        (node.state == NodeState::Ready).then_some(())
    })
    .await;

    create_and_check_vm(&cluster, &client, &project, &agent).await;
    check_stop(&cluster, &client, &project).await;
    check_start_and_reset(&client, &project, &agent).await;

    let deleting = client.delete_vm(&project, &name("web")).await.unwrap();
    assert_eq!(deleting.state, VmState::Deleting);
    wait_until_deleted(&client, &project, "web").await;
    assert!(agent.guests().is_empty());
    assert_eq!(cluster.vm_keys().await, Vec::<String>::new());
    server.stop().await;
}

/// Creates the VM `web`, which the following steps use. A VM's generation starts at 1 and counts its changes.
async fn create_and_check_vm(cluster: &Cluster, client: &PlasmaClient, project: &Name, agent: &SimAgent) {
    let mut request = VmCreate::new("web", "tiny");
    request.ssh_keys = vec![SSH_KEY.to_owned()];
    let vm = client.create_vm(project, &request, None).await.unwrap();
    assert_eq!(vm.state, VmState::Scheduled);
    assert_eq!(vm.generation, 1);
    assert_eq!(vm.observed_generation, 0);
    assert_eq!(vm.node.as_deref(), Some("node01"));
    assert_eq!(vm.dns_name, "web.default.hearth.test");
    let vm = wait_until_settled(client, project, "web").await;
    assert_eq!(vm.state, VmState::Running);
    assert_eq!(vm.accelerator.as_deref(), Some("tcg"));

    // The node has received its settings, and its DNS name is published.
    let guest = agent.guests().pop().unwrap();
    let spec = guest.assignment.spec.unwrap();
    assert_eq!(spec.hostname.as_str(), "web");
    assert_eq!(spec.ssh_keys.len(), 1);
    let nic = spec.nic.unwrap();
    assert_eq!(Some(nic.address.parse().unwrap()), vm.address);
    assert_eq!(nic.gateway.as_str(), "10.77.0.1");
    assert_eq!(nic.prefix_length, 16);
    let dns_key = names::key(project, &name("web"));
    let dns_record = cluster
        .store
        .get(&dns_key)
        .await
        .unwrap()
        .expect("a running VM has a DNS record");
    let dns_record = names::parse(&dns_record.key, &dns_record.value).unwrap();
    assert_eq!(dns_record.vm, vm.id);
    assert_eq!(dns_record.addresses, vec![vm.address.unwrap()]);
}

/// A stop withdraws the DNS record, and can be repeated.
async fn check_stop(cluster: &Cluster, client: &PlasmaClient, project: &Name) {
    let dns_key = names::key(project, &name("web"));
    let stopping = client
        .stop_vm(project, &name("web"), &VmStop::default())
        .await
        .unwrap();
    assert_eq!(stopping.desired_power, Power::Off);
    assert_eq!(stopping.generation, 2);
    let stopped = wait_until_settled(client, project, "web").await;
    assert_eq!(stopped.state, VmState::Stopped);
    assert!(
        cluster.store.get(&dns_key).await.unwrap().is_none(),
        "a stopped VM has no DNS record"
    );
    let repeated = client
        .stop_vm(project, &name("web"), &VmStop::default())
        .await
        .unwrap();
    assert_eq!(repeated.generation, 2, "a second stop changes nothing");
}

/// Starts the stopped VM, and then resets it.
async fn check_start_and_reset(client: &PlasmaClient, project: &Name, agent: &SimAgent) {
    client.start_vm(project, &name("web")).await.unwrap();
    let vm = wait_until_settled(client, project, "web").await;
    assert_eq!(vm.state, VmState::Running);
    assert_eq!(vm.generation, 3);
    client.reset_vm(project, &name("web")).await.unwrap();
    wait_until_settled(client, project, "web").await;
    assert_eq!(agent.guests()[0].resets, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_console_carries_bytes_both_ways() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;

    // A console needs a VM that exists and is running.
    let missing_vm_error = client.console(&project, &name("web")).await.unwrap_err();
    assert_eq!(error_kind(&missing_vm_error), ErrorKind::NotFound);
    let request = VmCreate {
        start: false,
        ..VmCreate::new("web", "tiny")
    };
    wait_until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    wait_until_settled(&client, &project, "web").await;
    let stopped_vm_error = client.console(&project, &name("web")).await.unwrap_err();
    assert_eq!(error_kind(&stopped_vm_error), ErrorKind::FailedPrecondition);
    client.start_vm(&project, &name("web")).await.unwrap();
    wait_until_settled(&client, &project, "web").await;

    // The simulated console echoes its input in upper case, and closes on `bye`.
    let mut console = client.console(&project, &name("web")).await.unwrap();
    assert_eq!(console.recv().await.unwrap().unwrap(), "login: ");
    console.send("hello").await.unwrap();
    assert_eq!(console.recv().await.unwrap().unwrap(), "HELLO");
    console.send("bye").await.unwrap();
    assert_eq!(console.recv().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_creations_explain_the_reason_and_leave_no_keys() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let no_nodes_error = client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap_err();
    assert_eq!(error_kind(&no_nodes_error), ErrorKind::ResourceExhausted);
    assert!(
        no_nodes_error.to_string().contains("no agent has registered yet"),
        "{no_nodes_error}"
    );

    let low_memory = NodeProfile {
        memory_mib: 128,
        ..SMALL
    };
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], low_memory).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;

    // Returns the error for a request that `change` has modified. Even the unmodified request is refused,
    // because the default VM does not fit on the node.
    let creation_error = async |change: fn(&mut VmCreate)| {
        let mut request = VmCreate::new("web", "tiny");
        change(&mut request);
        let error = client.create_vm(&project, &request, None).await.unwrap_err();
        format!("{}: {error}", error_kind(&error))
    };
    assert_eq!(
        creation_error(|_| {}).await,
        "resource_exhausted: no node can take the VM: node01: the VM needs 256 MiB, and 128 MiB of 128 MiB memory is free; change the VM, or add a node that can run it; `hearth node list` shows free capacity and `hearth vm create --explain` the reasons for each node"
    );
    assert_eq!(
        creation_error(|request| request.memory_bytes = 0).await,
        "invalid_argument: invalid memory size 0 bytes; use 64 MiB to 1 TiB"
    );
    assert_eq!(
        creation_error(|request| request.name = "../../x".to_owned()).await,
        "invalid_argument: the name `../../x` has the character `.`; use a-z, 0-9 and -"
    );
    let misnamed = VmCreate::new("we_b", "tiny");
    let Err(ClientError::Api { detail, .. }) = client.create_vm(&project, &misnamed, None).await else {
        panic!("the name is accepted");
    };
    assert_eq!(detail.hint.as_deref(), Some("use a-z, 0-9 and -"));
    assert_eq!(
        creation_error(|request| request.image = "windows".to_owned()).await,
        "invalid_argument: image `windows` not found; list images with `hearth image list`"
    );
    assert_eq!(cluster.vm_keys().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_idempotency_key_returns_the_same_vm() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    let create = async |request: &VmCreate, key| client.create_vm(&project, request, Some(key)).await;
    let first = wait_until("the VM is placed", async || create(&request, "key-1").await.ok()).await;

    // Concurrent retries return the first VM.
    let (a, b) = tokio::join!(create(&request, "key-1"), create(&request, "key-1"));
    assert_eq!(a.unwrap().id, first.id);
    assert_eq!(b.unwrap().id, first.id);

    // A different request with the same key, the same name with a new key, and a malformed key are refused.
    let reused_key_error = create(&VmCreate::new("db", "tiny"), "key-1").await.unwrap_err();
    assert_eq!(error_kind(&reused_key_error), ErrorKind::Conflict);
    let duplicate_name_error = create(&request, "key-2").await.unwrap_err();
    assert_eq!(error_kind(&duplicate_name_error), ErrorKind::AlreadyExists);
    let invalid_key_error = create(&request, "a b").await.unwrap_err();
    assert_eq!(error_kind(&invalid_key_error), ErrorKind::InvalidArgument);

    client.delete_vm(&project, &name("web")).await.unwrap();
    wait_until_deleted(&client, &project, "web").await;
    assert_eq!(cluster.vm_keys().await, Vec::<String>::new());

    // A retry that arrives after the deletion does not create a second VM.
    assert_eq!(create(&request, "key-1").await.unwrap().id, first.id);
    assert_eq!(cluster.vm_keys().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vms_address_comes_from_the_range_of_its_nodes_network_mode() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let user_mode = NodeProfile {
        network_mode: "user",
        ..SMALL
    };
    let hub = || vec![server.endpoint()];
    let _routed = SimAgent::start(&cluster, "node01", hub(), SMALL).await;
    let user_mode_agent = SimAgent::start(&cluster, "node02", hub(), user_mode).await;
    wait_for_nodes(&client, 2).await;

    // In user mode, the address is from the configured `user_network`, and the NIC has no gateway or
    // resolvers.
    let request = VmCreate {
        network_mode: Some("user".to_owned()),
        ..VmCreate::new("web", "tiny")
    };
    let vm = client.create_vm(&project, &request, None).await.unwrap();
    assert_eq!(vm.node.as_deref(), Some("node02"));
    assert!(
        vm.address.unwrap().to_string().starts_with("127.77."),
        "{:?}",
        vm.address
    );
    wait_until_settled(&client, &project, "web").await;
    let guest = user_mode_agent.guests().pop().unwrap();
    let nic = guest.assignment.spec.unwrap().nic.unwrap();
    assert_eq!(nic.gateway.as_str(), "");
    assert_eq!(nic.resolvers.len(), 0);

    // In routed mode, the address is from `routed_network`. A simulated node's `rack` label is its name.
    let rack_selector = serde_json::from_value(serde_json::json!({"rack": "node01"})).unwrap();
    let request = VmCreate {
        node_selector: rack_selector,
        ..VmCreate::new("db", "tiny")
    };
    let vm = client.create_vm(&project, &request, None).await.unwrap();
    assert_eq!(vm.node.as_deref(), Some("node01"));
    assert!(
        vm.address.unwrap().to_string().starts_with("10.77."),
        "{:?}",
        vm.address
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_vms_resources_are_not_freed_while_its_node_is_down() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    wait_until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    wait_until_settled(&client, &project, "web").await;
    let before = cluster.vm_keys().await;

    // While the node is down, the VM's state is unknown, and its deletion is accepted but cannot finish.
    agent.kill().await;
    let vm = client.get_vm(&project, &name("web")).await.unwrap();
    assert_eq!(vm.state, VmState::Unknown);
    assert!(vm.state_reason.unwrap().contains("node01"));
    let error = client
        .create_vm(&project, &VmCreate::new("db", "tiny"), None)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("its agent is unreachable"), "{error}");
    let deleting = client.delete_vm(&project, &name("web")).await.unwrap();
    assert_eq!(deleting.state, VmState::Deleting);

    // The server's sweep removes dangling records every second. Wait for two sweeps, which must not free
    // anything.
    tokio::time::sleep(std::time::Duration::from_millis(2500)).await;
    assert_eq!(cluster.vm_keys().await, before);

    // The deletion finishes once the node is back.
    let _restarted = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until_deleted(&client, &project, "web").await;
    assert_eq!(cluster.vm_keys().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vms_are_listed_page_by_page() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    for number in 0..5 {
        let request = VmCreate {
            start: false,
            ..VmCreate::new(format!("vm-{number}"), "tiny")
        };
        client.create_vm(&project, &request, None).await.unwrap();
    }

    let mut listed_names = Vec::new();
    let mut page = plasmavmc_client::types::PageQuery {
        page_size: Some(2),
        page_token: None,
    };
    loop {
        let list = client.list_vms(&project, &page).await.unwrap();
        assert!(list.items.len() <= 2);
        listed_names.extend(list.items.iter().map(|vm| vm.name.to_string()));
        page.page_token = list.next_page_token;
        if page.page_token.is_none() {
            break;
        }
    }
    assert_eq!(listed_names, ["vm-0", "vm-1", "vm-2", "vm-3", "vm-4"]);

    let max_vms = 3;
    assert_eq!(client.all_vms(&project, max_vms).await.unwrap().len(), max_vms);

    page.page_size = Some(0);
    assert_eq!(
        error_kind(&client.list_vms(&project, &page).await.unwrap_err()),
        ErrorKind::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_full_of_large_vms_can_connect_again() {
    const VMS: usize = 150;
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let profile = NodeProfile {
        vcpus: 64,
        memory_mib: 16384,
        ..SMALL
    };
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;

    // Together, these assignments exceed the 4 MiB limit of a gRPC message.
    let creations = (0..VMS).map(|number| {
        let client = &client;
        let project = &project;
        let request = VmCreate {
            user_data: "#".repeat(32 << 10),
            memory_bytes: 64 << 20,
            start: false,
            ..VmCreate::new(format!("vm-{number}"), "tiny")
        };
        async move { client.create_vm(project, &request, None).await.unwrap() }
    });
    futures::future::join_all(creations).await;
    wait_until("the agent has all VMs", async || {
        (agent.guests().len() == VMS).then_some(())
    })
    .await;
    agent.kill().await;
    let restarted = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    wait_until("a new agent receives all VMs", async || {
        (restarted.guests().len() == VMS).then_some(())
    })
    .await;

    // The server has split the assignments over a full sync and several deltas.
    let received = restarted.state.lock().unwrap().received_messages.clone();
    assert_eq!(
        received[..5],
        ["welcome", "storage plan", "full sync", "delta", "delta"]
    );
}
