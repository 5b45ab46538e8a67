//! Tests of concurrent requests on several servers, whose conflicts are resolved by the store's transactions.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Vm, VmCreate};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::migration::wait_for_nodes;

pub(crate) const SERVERS: usize = 3;
/// The memory of a VM whose request does not specify any.
const DEFAULT_VM_MEMORY_MIB: u64 = 256;

/// Three servers of one cluster, each with a client that is signed in as `root`.
pub(crate) struct ServerGroup {
    pub(crate) servers: Vec<Server>,
    pub(crate) clients: Vec<PlasmaClient>,
}

/// Starts the servers, and creates the project `default` and the image `tiny`.
pub(crate) async fn start_three_servers(cluster: &Cluster) -> ServerGroup {
    cluster.iam.project("default").unwrap();
    let token = cluster.admin_token();
    let mut servers = Vec::new();
    for number in 0..SERVERS {
        servers.push(cluster.start_server(&format!("vmc-{number}")).await);
    }
    let clients: Vec<_> = servers
        .iter()
        .map(|server| cluster.client_with(server, token.clone()))
        .collect();
    cluster.import_image(&clients[0], "tiny").await;
    ServerGroup { servers, clients }
}

/// Creates VMs concurrently through all servers. Returns the VMs that were placed and the error kinds of the
/// other requests.
async fn create_all(clients: &[PlasmaClient], names: &[String]) -> (Vec<Vm>, Vec<ErrorKind>) {
    let project = name("default");
    let creations = names.iter().enumerate().map(|(index, vm)| {
        let client = &clients[index % clients.len()];
        let project = &project;
        async move { client.create_vm(project, &VmCreate::new(vm, "tiny"), None).await }
    });
    let mut placed = Vec::new();
    let mut errors = Vec::new();
    for outcome in futures::future::join_all(creations).await {
        match outcome {
            Ok(vm) => placed.push(vm),
            Err(error) => errors.push(error.kind().unwrap()),
        }
    }
    (placed, errors)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_fill_the_nodes_exactly() {
    const NODES: usize = 4;
    const VMS_PER_NODE: usize = 6;
    const REQUESTS: usize = 60;
    let cluster = Cluster::start().await;
    let ServerGroup { servers, clients } = start_three_servers(&cluster).await;

    // Memory is the limiting resource of each node.
    let profile = NodeProfile {
        vcpus: 64,
        memory_mib: DEFAULT_VM_MEMORY_MIB * VMS_PER_NODE as u64,
        network_mode: "routed",
        ..SMALL
    };
    let mut agents = Vec::new();
    for node in 0..NODES {
        let hub = servers[node % SERVERS].endpoint();
        agents.push(SimAgent::start(&cluster, &format!("node{node}"), vec![hub], profile).await);
    }
    wait_until("all nodes register", async || {
        let nodes = clients[0].list_nodes().await.unwrap().items;
        (nodes.len() == NODES).then_some(())
    })
    .await;

    // Request more VMs than fit. Exactly the capacity is placed, and each VM gets its own address.
    let names: Vec<_> = (0..REQUESTS).map(|number| format!("vm-{number}")).collect();
    let (placed, errors) = create_all(&clients, &names).await;
    assert_eq!(placed.len(), NODES * VMS_PER_NODE);
    assert_eq!(
        errors,
        vec![ErrorKind::ResourceExhausted; REQUESTS - NODES * VMS_PER_NODE]
    );
    let addresses: BTreeSet<_> = placed.iter().map(|vm| vm.address.unwrap()).collect();
    assert_eq!(addresses.len(), placed.len(), "an address was assigned twice");

    // Each node's claimed memory equals both its capacity and the memory of the VMs that were placed on it.
    let nodes = clients[1].list_nodes().await.unwrap().items;
    let mut memory_by_node: BTreeMap<String, u64> = BTreeMap::new();
    for vm in &placed {
        *memory_by_node.entry(vm.node.clone().unwrap()).or_default() += vm.memory_bytes;
    }
    for node in &nodes {
        assert_eq!(
            node.memory_bytes_claimed, node.memory_bytes,
            "{} is not filled exactly",
            node.name
        );
        assert_eq!(memory_by_node.get(&node.name), Some(&node.memory_bytes_claimed));
    }
    wait_until("all guests run", async || {
        let guests: usize = agents.iter().map(|agent| agent.guests().len()).sum();
        (guests == placed.len()).then_some(())
    })
    .await;

    // Deleting the VMs leaves no keys and no guests.
    let project = name("default");
    for (index, vm) in placed.iter().enumerate() {
        clients[index % SERVERS]
            .delete_vm(&project, &vm.name)
            .await
            .unwrap();
    }
    wait_until("everything is freed", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
    assert!(agents.iter().all(|agent| agent.guests().is_empty()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_many_concurrent_creates_gets_a_name() {
    let cluster = Cluster::start().await;
    let ServerGroup { servers, clients } = start_three_servers(&cluster).await;
    let _agent = SimAgent::start(&cluster, "node01", vec![servers[0].endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        clients[0].list_nodes().await.unwrap().items.pop()
    })
    .await;
    let (placed, errors) = create_all(&clients, &vec!["web".to_owned(); 12]).await;
    assert_eq!(placed.len(), 1);
    assert_eq!(errors, vec![ErrorKind::AlreadyExists; 11]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_network_is_used_to_its_last_address() {
    let cluster = Cluster::start().await;
    cluster.iam.project("default").unwrap();
    let token = cluster.user_token("root", Role::Admin, Node::Root);
    let mut config = Cluster::default_config();

    // Thirteen of the sixteen addresses are usable: all but the network's, the gateway's and the one that
    // ends in 255.
    config.routed_network = "10.77.9.240/28".parse().unwrap();
    let server = cluster.start_server_with("vmc-1", config).await;
    let client = cluster.client(&server, &token);
    cluster.import_image(&client, "tiny").await;
    let profile = NodeProfile {
        vcpus: 64,
        memory_mib: 8192,
        network_mode: "routed",
        ..SMALL
    };
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    let names: Vec<_> = (0..16).map(|number| format!("vm-{number}")).collect();
    let (placed, errors) = create_all(&[client], &names).await;
    let addresses: BTreeSet<_> = placed.iter().map(|vm| vm.address.unwrap()).collect();
    assert_eq!(placed.len(), 13);
    assert_eq!(addresses.len(), 13);
    assert_eq!(errors, vec![ErrorKind::ResourceExhausted; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_shares_transactions_and_is_still_spread_and_idempotent() {
    const NODES: usize = 3;
    const VMS: usize = 30;
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let mut agents = Vec::new();
    for node in 0..NODES {
        let profile = NodeProfile { vcpus: 64, ..SMALL };
        agents
            .push(SimAgent::start(&cluster, &format!("node{node}"), vec![server.endpoint()], profile).await);
    }
    wait_for_nodes(&client, NODES).await;

    // Send each request twice, as a client would after a broken connection.
    let requests = (0..2 * VMS)
        .map(|number| crate::fill::create_with_retries(&client, &project, format!("vm-{}", number / 2)));
    let created = futures::future::try_join_all(requests).await.unwrap();
    assert!(created.chunks(2).all(|pair| pair[0].id == pair[1].id));

    // Keys that were created at the same revision were written by the same transaction.
    let name_keys = cluster.store.list("/plasmavmc/v1/vmnames/").await.unwrap().kvs;
    let transactions: BTreeSet<i64> = name_keys.iter().map(|name| name.create_revision).collect();
    assert_eq!(name_keys.len(), VMS);
    assert!(transactions.len() < VMS, "some VMs should share a transaction");
    assert_eq!(client.get_quota(&project).await.unwrap().vms_used as usize, VMS);

    // Batching does not pile the VMs onto one node.
    wait_until("every guest runs", async || {
        (agents.iter().map(|agent| agent.guests().len()).sum::<usize>() == VMS).then_some(())
    })
    .await;
    let spread: Vec<usize> = agents.iter().map(|agent| agent.guests().len()).collect();
    let even_share = VMS / NODES;
    let tolerated = even_share - 3..=even_share + 3;
    assert!(
        spread.iter().all(|guests| tolerated.contains(guests)),
        "{spread:?}"
    );
}
