//! Failover tests. Once a lost node has been fenced, its highly available (HA) VMs restart on other nodes,
//! and its other VMs are left untouched.
//!
//! Each node's *guard* is its fencing agent, and holds a lease in the store. After the lease has ended, the
//! leading server marks the node as fenced. A VM's *epoch* counts its placements on a node.

use std::time::{Duration, Instant};

use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guard::{GuardRecord, lease_key, record_key};
use plasmavmc_client::types::{Vm, VmCreate, VmState};
use test_env::wait;

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server, WAIT_TIMEOUT, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::migration::wait_for_nodes;

/// Timeout for a failover. It covers the 20 s for which the store must be stable, the safety margin, and a
/// loaded host.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(90);

/// Writes the record and the lease key that the node's guard would write. Returns the lease id.
pub(crate) async fn register_guard(cluster: &Cluster, node: &str) -> i64 {
    let record = GuardRecord {
        version: 1,
        node: node.to_owned(),
        boot_id: "boot".to_owned(),
        incarnation: "run".to_owned(),
        fenced_at_ms: None,
    };
    let value = serde_json::to_vec(&record).unwrap();
    let lease = cluster.store.lease_grant(600).await.unwrap().id();
    cluster.store.put(record_key(node), &value).await.unwrap();
    cluster
        .store
        .put_with_lease(lease_key(node), &value, lease)
        .await
        .unwrap();
    lease
}

async fn create_ha_vm(client: &PlasmaClient, vm: &str) -> Vm {
    let mut request = VmCreate::new(vm, "tiny");
    request.ha = true;
    create_running_vm(client, &request).await
}

async fn create_pinned_vm(client: &PlasmaClient, vm: &str, node: &str) -> Vm {
    let mut request = VmCreate::new(vm, "tiny");
    request.node_selector = rack_selector(node);
    create_running_vm(client, &request).await
}

async fn create_running_vm(client: &PlasmaClient, request: &VmCreate) -> Vm {
    client.create_vm(&name("default"), request, None).await.unwrap();
    wait_until_settled(client, &name("default"), &request.name).await
}

/// Returns a selector that matches only `node`. A simulated node's `rack` label is its name.
fn rack_selector(node: &str) -> hearth_types::Labels {
    let labels = std::collections::BTreeMap::from([("rack".to_owned(), node.to_owned())]);
    hearth_types::Labels::try_from(labels).unwrap()
}

/// Returns the explanation of why the VM is not being restarted on another node.
async fn failover_blocker(client: &PlasmaClient, vm: &str) -> String {
    let explanation = client.explain_vm(&name("default"), &name(vm)).await.unwrap();
    explanation.restart_elsewhere.unwrap()
}

async fn is_fenced(cluster: &Cluster, node: &str) -> bool {
    let entry = cluster.store.get(record_key(node)).await.unwrap();
    let record = entry.map(|kv| serde_json::from_slice::<GuardRecord>(&kv.value).unwrap());
    record.is_some_and(|record| record.fenced_at_ms.is_some())
}

/// Waits until the VM runs on a different node than in `before`.
async fn wait_for_failover(client: &PlasmaClient, before: &Vm) -> Vm {
    let started_at = Instant::now();
    let vm = wait::until_async("the VM runs on another node", FAILOVER_TIMEOUT, async || {
        let vm = client.get_vm(&name("default"), &before.name).await.unwrap();
        let has_moved = vm.node != before.node && vm.state == VmState::Running;
        wait::require(has_moved, || format!("{vm:?}")).map(|()| vm)
    })
    .await;
    println!("failed over after {:.1} s", started_at.elapsed().as_secs_f64());
    vm
}

async fn start_nodes(cluster: &Cluster, server: &Server, client: &PlasmaClient) -> Vec<SimAgent> {
    let mut agents = Vec::new();
    for node in ["node01", "node02", "node03"] {
        agents.push(SimAgent::start(cluster, node, vec![server.endpoint()], SMALL).await);
    }
    wait_for_nodes(client, 3).await;
    agents
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ha_vms_of_a_lost_node_fail_over_and_its_local_vms_are_left_alone() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agents = start_nodes(&cluster, &server, &client).await;
    let mut leases = std::collections::BTreeMap::new();
    for node in ["node01", "node02"] {
        leases.insert(node.to_owned(), register_guard(&cluster, node).await);
    }

    // Put an HA VM and a VM with a local disk on the node that will be lost.
    let web = create_ha_vm(&client, "web").await;
    let lost_node = web.node.clone().unwrap();
    let local_vm = create_pinned_vm(&client, "own", &lost_node).await;
    assert!(
        failover_blocker(&client, "own")
            .await
            .contains("its root disk is local to its node")
    );

    // The scheduler may have chosen node03, which has no guard yet.
    if !leases.contains_key(&lost_node) {
        assert!(
            failover_blocker(&client, "web")
                .await
                .contains("no guard has ever run")
        );
        leases.insert(lost_node.clone(), register_guard(&cluster, &lost_node).await);
    }
    assert!(failover_blocker(&client, "web").await.contains("holds its lease"));
    let agent = agents.iter().find(|agent| agent.node == lost_node).unwrap();

    // A node whose agent has died is not lost as long as its guard holds the lease.
    agent.kill().await;
    assert!(failover_blocker(&client, "web").await.contains("holds its lease"));

    // Once the lease is gone, the HA VM restarts elsewhere and the other VM stays.
    cluster.store.lease_revoke(leases[&lost_node]).await.unwrap();
    let failed_over = wait_for_failover(&client, &web).await;
    assert_eq!(failed_over.epoch, 2);
    assert_eq!(failed_over.address, web.address);
    assert_eq!(failed_over.id, web.id);
    assert!(is_fenced(&cluster, &lost_node).await);
    let unmoved = client.get_vm(&project, &local_vm.name).await.unwrap();
    assert_eq!(unmoved.node.as_ref(), Some(&lost_node));
    assert_eq!(unmoved.epoch, 1);
    assert_eq!(unmoved.state, VmState::Unknown);
    check_each_node_claims_one_vcpu(&client, &lost_node, &failed_over).await;

    // When the node returns, its stale copy of the HA VM is removed, and the local guest is unaffected.
    let hubs = vec![server.endpoint()];
    let with_trash = NodeProfile {
        features: &["trash"],
        ..SMALL
    };
    let restarted = SimAgent::start_with(&cluster, &lost_node, hubs, with_trash, agent.state.clone()).await;
    check_only_the_local_guest_remains(&cluster, &restarted, &local_vm).await;
    let final_vm = client.get_vm(&project, &web.name).await.unwrap();
    assert_eq!(final_vm.node, failed_over.node);
    assert_eq!(final_vm.epoch, 2);
    assert_eq!(final_vm.state, VmState::Running);
}

/// The lost node still accounts for the local VM's vCPU, and the HA VM's vCPU has moved to its new node.
async fn check_each_node_claims_one_vcpu(client: &PlasmaClient, lost_node: &str, failed_over: &Vm) {
    let nodes = client.list_nodes().await.unwrap().items;
    let claimed_vcpus = |node_name: &str| {
        let node = nodes.iter().find(|node| node.name == node_name).unwrap();
        node.vcpus_claimed
    };
    assert_eq!(claimed_vcpus(lost_node), 1);
    assert_eq!(claimed_vcpus(failed_over.node.as_deref().unwrap()), 1);
}

async fn check_only_the_local_guest_remains(cluster: &Cluster, restarted: &SimAgent, local_vm: &Vm) {
    wait_until("the stale copy is removed", async || {
        let guests = restarted.guests();
        let ids: Vec<_> = guests
            .iter()
            .map(|guest| guest.assignment.vm_id.clone())
            .collect();
        (ids == [local_vm.id.to_string()]).then_some(())
    })
    .await;
    assert_eq!(
        restarted.guests()[0].starts,
        1,
        "the local guest was never stopped"
    );
    wait_until("the eviction record is deleted", async || {
        let evictions = cluster.store.list("/plasmavmc/v1/evicted/").await.unwrap();
        evictions.kvs.is_empty().then_some(())
    })
    .await;
}

/// With a single node the leader does not poll the guards, so each step of this test must wake it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_is_fenced_and_gets_its_guest_back_with_each_new_lease() {
    let cluster = Cluster::start().await;
    let (server, client, _) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    let lease = register_guard(&cluster, "node01").await;
    create_ha_vm(&client, "web").await;
    agent.kill().await;
    cluster.store.lease_revoke(lease).await.unwrap();
    wait::until_async("the node is fenced", FAILOVER_TIMEOUT, async || {
        is_fenced(&cluster, "node01").await
    })
    .await;

    // In each round the guard returns with a new lease, and the leader must write the VM's assignment again.
    // All rounds share one deadline. Without a wake-up, the leader's periodic fallback would take half a
    // minute for each round and miss that deadline.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for _ in 0..5 {
        register_guard(&cluster, "node01").await;
        let guard_record = cluster.store.get(record_key("node01")).await.unwrap().unwrap();
        wait_until("the VM is assigned again", async || {
            assert!(Instant::now() < deadline, "new leases do not wake the leader");
            let assigned = cluster.store.list("/plasmavmc/v1/assign/").await.unwrap();
            assigned
                .kvs
                .into_iter()
                .find(|kv| kv.mod_revision > guard_record.mod_revision)
        })
        .await;
    }
}
