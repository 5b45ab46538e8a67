//! Failover tests. Once a lost node has been fenced, its HA VMs restart on other nodes, and its other VMs are
//! left untouched.

use std::time::{Duration, Instant};

use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guard::{GuardRecord, lease_key, record_key};
use plasmavmc_client::types::{Vm, VmCreate, VmState};
use test_env::wait;

use crate::agent::{SMALL, SimAgent, Size};
use crate::harness::{Cluster, PATIENCE, Server, name, until};
use crate::lifecycle::settled;

/// Timeout for a failover. It covers the 20 s for which the store must be stable, the safety margin, and a
/// loaded host.
const TAKES: Duration = Duration::from_secs(90);

/// Writes the record and lease key that the node's guard (its fencing agent) would write. Returns the lease
/// id.
pub(crate) async fn guard(cluster: &Cluster, node: &str) -> i64 {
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

/// Creates a VM and waits until it runs. Only a VM without `ha` is pinned to `node`.
async fn create(client: &PlasmaClient, vm: &str, node: &str, ha: bool) -> Vm {
    let mut request = VmCreate::new(vm, "tiny");
    request.ha = ha;
    request.node_selector = if ha {
        hearth_types::Labels::default()
    } else {
        rack(node)
    };
    client.create_vm(&name("default"), &request, None).await.unwrap();
    settled(client, &name("default"), vm).await
}

fn rack(node: &str) -> hearth_types::Labels {
    let labels = std::collections::BTreeMap::from([("rack".to_owned(), node.to_owned())]);
    hearth_types::Labels::try_from(labels).unwrap()
}

/// Returns the explanation of why the VM is not being restarted on another node.
async fn why_not(client: &PlasmaClient, vm: &str) -> String {
    let explanation = client.explain_vm(&name("default"), &name(vm)).await.unwrap();
    explanation.restart_elsewhere.unwrap()
}

async fn fenced(cluster: &Cluster, node: &str) -> bool {
    let found = cluster.store.get(record_key(node)).await.unwrap();
    let record = found.map(|kv| serde_json::from_slice::<GuardRecord>(&kv.value).unwrap());
    record.is_some_and(|record| record.fenced_at_ms.is_some())
}

/// Waits until the VM runs on a different node than in `before`.
async fn is_elsewhere(client: &PlasmaClient, before: &Vm) -> Vm {
    let begin = Instant::now();
    let vm = wait::until_async("the VM runs on another node", TAKES, async || {
        let vm = client.get_vm(&name("default"), &before.name).await.unwrap();
        let has_moved = vm.node != before.node && vm.state == VmState::Running;
        wait::require(has_moved, || format!("{vm:?}")).map(|()| vm)
    })
    .await;
    println!("failed over after {:.1} s", begin.elapsed().as_secs_f64());
    vm
}

async fn nodes(cluster: &Cluster, server: &Server, client: &PlasmaClient) -> Vec<SimAgent> {
    let mut agents = Vec::new();
    for node in ["node01", "node02", "node03"] {
        agents.push(SimAgent::start(cluster, node, vec![server.endpoint()], SMALL).await);
    }
    until("the nodes register", async || {
        (client.list_nodes().await.unwrap().items.len() == 3).then_some(())
    })
    .await;
    agents
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_of_a_lost_node_are_restarted_elsewhere_and_its_own_are_left_alone() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let agents = nodes(&cluster, &server, &client).await;
    let mut leases = std::collections::BTreeMap::new();
    for node in ["node01", "node02"] {
        leases.insert(node.to_owned(), guard(&cluster, node).await);
    }
    let web = create(&client, "web", "", true).await;
    let lost = web.node.clone().unwrap();
    let own = create(&client, "own", &lost, false).await;
    assert!(
        why_not(&client, "own")
            .await
            .contains("its root disk is local to its node")
    );
    if !leases.contains_key(&lost) {
        assert!(why_not(&client, "web").await.contains("no guard has ever run"));
        leases.insert(lost.clone(), guard(&cluster, &lost).await);
    }
    assert!(why_not(&client, "web").await.contains("holds its lease"));
    let agent = agents.iter().find(|agent| agent.node == lost).unwrap();

    // A node whose agent has died is not lost as long as its guard holds the lease.
    agent.die().await;
    assert!(why_not(&client, "web").await.contains("holds its lease"));
    cluster.store.lease_revoke(leases[&lost]).await.unwrap();
    let there = is_elsewhere(&client, &web).await;
    assert_eq!((there.epoch, there.address, there.id), (2, web.address, web.id));
    assert!(fenced(&cluster, &lost).await);
    let still = client.get_vm(&project, &own.name).await.unwrap();
    assert_eq!(
        (still.node.as_ref(), still.epoch, still.state),
        (Some(&lost), 1, VmState::Unknown)
    );
    let claims = client.list_nodes().await.unwrap();
    let of = |node: &str| {
        claims
            .items
            .iter()
            .find(|n| n.name == node)
            .unwrap()
            .vcpus_claimed
    };
    assert_eq!((of(&lost), of(there.node.as_deref().unwrap())), (1, 1));

    // When the node returns, its stale copy of the HA VM is removed, and the local guest is unaffected.
    let hubs = vec![server.endpoint()];
    let upgraded = Size {
        features: &["trash"],
        ..SMALL
    };
    let back = SimAgent::start_with(&cluster, &lost, hubs, upgraded, agent.memory.clone()).await;
    until("the stale copy is removed", async || {
        let guests = back.guests();
        let ids: Vec<_> = guests
            .iter()
            .map(|guest| guest.assignment.vm_id.clone())
            .collect();
        (ids == [own.id.to_string()]).then_some(())
    })
    .await;
    assert_eq!(back.guests()[0].starts, 1, "the local guest was never stopped");
    until("the eviction record is deleted", async || {
        cluster
            .store
            .list("/plasmavmc/v1/evicted/")
            .await
            .unwrap()
            .kvs
            .is_empty()
            .then_some(())
    })
    .await;
    let end = client.get_vm(&project, &web.name).await.unwrap();
    assert_eq!(
        (end.node, end.epoch, end.state),
        (there.node, 2, VmState::Running)
    );
}

/// With a single node the leader does not poll the guards, so each step of this test must wake it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_only_node_is_fenced_and_gets_its_guest_back_with_each_new_lease() {
    let cluster = Cluster::start().await;
    let (server, client, _) = cluster.ready().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    let lease = guard(&cluster, "node01").await;
    create(&client, "web", "", true).await;
    agent.die().await;
    cluster.store.lease_revoke(lease).await.unwrap();
    wait::until_async("the node is fenced", TAKES, async || {
        fenced(&cluster, "node01").await
    })
    .await;
    // All rounds share one deadline. Without a wake-up, the leader's periodic fallback would take half a
    // minute for each round and miss it.
    let deadline = Instant::now() + PATIENCE;
    for _ in 0..5 {
        guard(&cluster, "node01").await;
        let record = cluster.store.get(record_key("node01")).await.unwrap().unwrap();
        until("the VM is assigned again", async || {
            assert!(Instant::now() < deadline, "new leases do not wake the leader");
            let assigned = cluster.store.list("/plasmavmc/v1/assign/").await.unwrap();
            assigned
                .kvs
                .into_iter()
                .find(|kv| kv.mod_revision > record.mod_revision)
        })
        .await;
    }
}
