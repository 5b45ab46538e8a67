//! Tests of NICs: validation, ownership of addresses, and the release of each claim once the node has removed
//! the NIC.

use hearth_types::Name;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::snapshots::VmClone;
use plasmavmc_client::{ClientError, PlasmaClient};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::agent::{NETWORKED, SimAgent, Size};
use crate::harness::{Cluster, Server, name, until};
use crate::lifecycle::{gone, settled};

const NODE: Size = Size {
    features: &["security_groups", "networks", "vm_update", "snapshots", "nics"],
    ..NETWORKED
};

fn body<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).unwrap()
}

/// A cluster with one node, and the project `default` with the network `back`.
struct Fixture {
    client: PlasmaClient,
    project: Name,
    agent: SimAgent,
    server: Server,
    cluster: Cluster,
}

impl Fixture {
    async fn start(node: Size) -> Self {
        let cluster = Cluster::start().await;
        let (server, client, project) = cluster.ready().await;
        let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], node).await;
        until("the node registers", async || {
            client.list_nodes().await.unwrap().items.pop()
        })
        .await;
        let back = json!({"name": "back", "subnet": "10.0.0.0/24", "secondary_ranges": ["10.244.0.0/16"]});
        client.create_network_from(&project, &body(back)).await.unwrap();
        Self {
            client,
            project,
            agent,
            server,
            cluster,
        }
    }

    async fn create(&self, project: &str, vm: &str, nics: Value) -> Result<VmDetails, ClientError> {
        let request = json!({"name": vm, "image": "tiny", "memory_bytes": 64 << 20, "nics": nics});
        self.client.create_vm_from(&name(project), &body(request)).await
    }

    async fn delete(&self, vm: &str) {
        self.client.delete_vm(&self.project, &name(vm)).await.unwrap();
        gone(&self.client, &self.project, vm).await;
    }

    /// Returns whether the store has a claim on the given IP or MAC address.
    async fn is_claimed(&self, what: &str) -> bool {
        let keys = self.cluster.keys_of_vms().await;
        keys.iter().any(|key| key.rsplit('/').next() == Some(what))
    }

    /// Deletes the network and asserts that no keys remain.
    async fn nothing_is_left(&self) {
        self.client
            .delete_network(&self.project, &name("back"))
            .await
            .unwrap();
        assert_eq!(self.cluster.keys_of_vms().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_takes_what_another_vm_has() {
    let it = Fixture::start(NODE).await;
    it.cluster.world.project("other").unwrap();
    let allow = |address: &str| json!([{"address": address}]);
    let nics = json!([
        {"index": 0, "address": "10.77.0.5", "mac": "02:00:00:00:00:05", "allowed_addresses": allow("10.77.0.100")},
        {"network": "back", "allowed_addresses": allow("10.244.1.0/24")},
    ]);
    it.create("default", "web", nics).await.unwrap();
    let mut refusals = Vec::new();
    for (project, nics) in [
        ("other", json!([{"index": 0, "address": "10.77.0.5"}])),
        ("other", json!([{"index": 0, "address": "10.77.0.100"}])),
        ("other", json!([{"index": 0, "mac": "02-00-00-00-00-05"}])),
        ("other", json!([{"index": 0, "mac": "52:54:0a:4d:00:05"}])),
        (
            "other",
            json!([{"index": 0, "allowed_addresses": allow("10.77.0.100")}]),
        ),
        (
            "other",
            json!([{"index": 0, "allowed_addresses": allow("10.77.0.0/24")}]),
        ),
        (
            "other",
            json!([{"index": 0, "allowed_addresses": allow("10.77.0.1")}]),
        ),
        (
            "other",
            json!([{"index": 0, "allowed_addresses": allow("192.0.2.1")}]),
        ),
        ("other", json!([{"network": "back"}])),
        (
            "default",
            json!([{"index": 0, "allowed_addresses": allow("10.77.0.5")}]),
        ),
        (
            "default",
            json!([{"network": "back", "allowed_addresses": allow("10.244.1.7")}]),
        ),
        (
            "default",
            json!([{"network": "back", "allowed_addresses": allow("0.0.0.0/0")}]),
        ),
        ("default", json!([{"network": "back", "address": "10.0.0.255"}])),
        (
            "default",
            json!([{"network": "back", "mac": "01:00:5e:00:00:12"}]),
        ),
        ("default", json!([{"network": "back", "mtu": 576}])),
        (
            "default",
            json!([{"network": "back", "egress_bits_per_second": 1}]),
        ),
        ("default", json!([{"network": "back", "index": 8}])),
        ("default", json!([{"index": 0}, {"index": 0}])),
        ("default", json!([{}])),
    ] {
        refusals.push(it.create(project, "new", nics).await.unwrap_err().to_string());
    }
    let client = &it.client;
    let project = &it.project;
    let back = name("back");
    let no_ranges = body(json!({"secondary_ranges": []}));
    refusals.push(
        client
            .update_network(project, &back, &no_ranges)
            .await
            .unwrap_err()
            .to_string(),
    );
    let shared_range = body(json!({"secondary_ranges": ["10.77.0.0/24"]}));
    refusals.push(
        client
            .update_network(project, &back, &shared_range)
            .await
            .unwrap_err()
            .to_string(),
    );
    refusals.push(
        client
            .remove_nic(project, &name("web"), 0)
            .await
            .unwrap_err()
            .to_string(),
    );
    refusals.push(
        client
            .delete_network(project, &back)
            .await
            .unwrap_err()
            .to_string(),
    );
    let messages = refusals.iter().map(|text| text.split("; ").next().unwrap());
    expect_test::expect![[r"
        10.77.0.5 is already in use in that network
        10.77.0.100 is already in use in that network
        02:00:00:00:00:05 is already in use in that network
        52:54:0a:4d:00:05 is in the range of generated MAC addresses
        10.77.0.100 is already in use in that network
        the allowed address 10.77.0.0/24 does not fit the NIC's network
        the allowed address 10.77.0.1 does not fit the NIC's network
        the allowed address 192.0.2.1 does not fit the NIC's network
        network `back` not found in project `other`
        10.77.0.5 is already in use in that network
        10.244.1.7 overlaps 10.244.1.0/24, which is allowed for VM `web`
        the allowed address 0.0.0.0/0 does not fit the NIC's network
        a NIC in 10.0.0.0/24 cannot have the address 10.0.0.255
        `01:00:5e:00:00:12` is not a unicast MAC address
        invalid MTU 576
        invalid rate limit of 1 bits per second
        invalid NIC index 8
        the VM already has a NIC 0
        NICs 0 and 1 would be in the same network
        VM `web` has allowed addresses in a range that would be removed
        10.77.0.0/24 overlaps the reserved range 10.77.0.0/16
        NIC 0 cannot be removed
        network `back` still has 1 VMs"]]
    .assert_eq(&messages.collect::<Vec<_>>().join("\n"));

    // A virtual IP is shared within the project, and stays claimed until its last holder is gone.
    let peer = json!([{"index": 0, "allowed_addresses": allow("10.77.0.100")}]);
    it.create("default", "peer", peer).await.unwrap();
    it.delete("web").await;
    assert!(it.is_claimed("10.77.0.100").await && !it.is_claimed("10.77.0.5").await);
    it.delete("peer").await;
    it.nothing_is_left().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_nic_keeps_its_address_until_the_node_has_removed_it() {
    let it = Fixture::start(NODE).await;
    let client = &it.client;
    let project = &it.project;
    let web = name("web");
    it.create("default", "web", json!([])).await.unwrap();
    let nic = body(json!({"network": "back", "address": "10.0.0.5", "mac": "02:00:00:00:00:05"}));
    let keyed = client.with_idempotency_key("add-1");
    let added = keyed.add_nic(project, &web, &nic).await.unwrap();
    assert_eq!(keyed.add_nic(project, &web, &nic).await.unwrap(), added);
    client
        .update_network(project, &name("back"), &body(json!({"mtu": 9000})))
        .await
        .unwrap();
    settled(client, project, "web").await;
    let assigned = it
        .agent
        .guests()
        .remove(0)
        .assignment
        .spec
        .unwrap()
        .secondary_nics;
    let assigned: Vec<_> = assigned
        .iter()
        .map(|nic| (nic.index, nic.address.as_str(), nic.network_mtu))
        .collect();
    assert_eq!(assigned, [(1, "10.0.0.5", 9000)]);
    let published = it
        .cluster
        .store
        .list(plasmavmc_client::names::PREFIX)
        .await
        .unwrap();
    let published = plasmavmc_client::names::secondary_nics(&published.kvs[0].value);
    assert_eq!(
        json!(published),
        json!([{"network": 1, "addresses": ["10.0.0.5"]}])
    );

    let clone = client
        .clone_vm(project, &web, &VmClone::new("copy"))
        .await
        .unwrap();
    let own = &added.nics[1];
    let cloned = &clone.nics[1];
    assert!(cloned.network == own.network && cloned.address != own.address && cloned.mac != own.mac);
    settled(client, project, "copy").await;
    it.delete("copy").await;

    it.agent.hang_up().await;
    assert_eq!(client.remove_nic(project, &web, 1).await.unwrap().nics.len(), 1);
    assert!(it.is_claimed("10.0.0.5").await && it.is_claimed("02:00:00:00:00:05").await);
    client.delete_network(project, &name("back")).await.unwrap_err();
    it.agent.die().await;
    let _agent = SimAgent::start_with(
        &it.cluster,
        "node01",
        vec![it.server.endpoint()],
        NODE,
        it.agent.memory.clone(),
    )
    .await;
    settled(client, project, "web").await;
    assert!(!it.is_claimed("10.0.0.5").await && !it.is_claimed("02:00:00:00:00:05").await);

    // Deleting the VM must not release the address a second time, because another VM now holds it.
    it.create("default", "heir", json!([nic])).await.unwrap();
    it.delete("web").await;
    assert!(it.is_claimed("10.0.0.5").await);
    it.delete("heir").await;
    it.nothing_is_left().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_agent_gets_no_nic_that_it_would_ignore() {
    let it = Fixture::start(NETWORKED).await;
    let unplaced = it.create("default", "two", json!([{"network": "back"}])).await;
    assert!(unplaced.unwrap_err().to_string().contains("nics"));
    it.create("default", "web", json!([])).await.unwrap();
    let limit = body(json!({"egress_bits_per_second": 1_000_000}));
    let refused = it.client.update_nic(&it.project, &name("web"), 0, &limit).await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("lacks the feature `nics`")
    );
}
