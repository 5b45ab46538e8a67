//! Tests of NICs: validation, ownership of addresses, and the release of each claim once the node has removed
//! the NIC.
//!
//! A *claim* is the key in the store that reserves an IP or MAC address. NIC 0 is in the *shared network*,
//! 10.77.0.0/16, unless it names another. A NIC's *allowed addresses* are those that its guest may use
//! besides its own, such as a virtual IP.

use hearth_types::Name;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::snapshots::VmClone;
use plasmavmc_client::{ClientError, PlasmaClient};
use serde_json::{Value, json};

use crate::agent::{NETWORKED, NodeProfile, SimAgent};
use crate::harness::{Cluster, Server, body, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};

const WITH_NICS: NodeProfile = NodeProfile {
    features: &["security_groups", "networks", "vm_update", "snapshots", "nics"],
    ..NETWORKED
};

/// Returns a NIC's `allowed_addresses` with one entry.
fn allow(address: &str) -> Value {
    json!([{"address": address}])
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
    async fn start(profile: NodeProfile) -> Self {
        let cluster = Cluster::start().await;
        let (server, client, project) = cluster.start_default_server().await;
        let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
        wait_until("the node registers", async || {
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

    /// Creates a VM with the given NICs. NIC 0 exists even if `nics` does not list it.
    async fn create_vm(&self, project: &str, vm: &str, nics: Value) -> Result<VmDetails, ClientError> {
        let request = json!({"name": vm, "image": "tiny", "memory_bytes": 64 << 20, "nics": nics});
        self.client.create_vm_from(&name(project), &body(request)).await
    }

    async fn delete_vm(&self, vm: &str) {
        self.client.delete_vm(&self.project, &name(vm)).await.unwrap();
        wait_until_deleted(&self.client, &self.project, vm).await;
    }

    /// Returns whether the store has a claim on the given IP or MAC address. A claim's key ends with the
    /// address.
    async fn is_claimed(&self, address: &str) -> bool {
        let keys = self.cluster.vm_keys().await;
        keys.iter().any(|key| key.rsplit('/').next() == Some(address))
    }

    /// Deletes the network and asserts that no keys remain.
    async fn assert_no_keys_remain(&self) {
        self.client
            .delete_network(&self.project, &name("back"))
            .await
            .unwrap();
        assert_eq!(self.cluster.vm_keys().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicting_addresses_and_invalid_nics_are_refused() {
    let fixture = Fixture::start(WITH_NICS).await;
    fixture.cluster.iam.project("other").unwrap();

    // `web` has a fixed address and a virtual IP in the shared network, and part of the secondary range of
    // `back`.
    let nics = json!([
        {"index": 0, "address": "10.77.0.5", "mac": "02:00:00:00:00:05", "allowed_addresses": allow("10.77.0.100")},
        {"network": "back", "allowed_addresses": allow("10.244.1.0/24")},
    ]);
    fixture.create_vm("default", "web", nics).await.unwrap();

    let mut errors = refused_creations(&fixture).await;
    errors.extend(refused_changes(&fixture).await);
    // The messages are in the order of the requests. The hint after the first semicolon is left out.
    let messages = errors.iter().map(|text| text.split("; ").next().unwrap());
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
        NICs 0 and 1 would have the same address in one network
        VM `web` has allowed addresses in a range that would be removed
        10.77.0.0/24 overlaps the reserved range 10.77.0.0/16
        NIC 0 cannot be removed
        network `back` still has 1 VMs"]]
    .assert_eq(&messages.collect::<Vec<_>>().join("\n"));

    // A virtual IP is shared within the project, and stays claimed until its last holder is gone.
    let peer_nics = json!([{"index": 0, "allowed_addresses": allow("10.77.0.100")}]);
    fixture.create_vm("default", "peer", peer_nics).await.unwrap();
    fixture.delete_vm("web").await;
    assert!(fixture.is_claimed("10.77.0.100").await && !fixture.is_claimed("10.77.0.5").await);
    fixture.delete_vm("peer").await;
    fixture.assert_no_keys_remain().await;
}

/// Returns the errors for new VMs whose NICs are invalid or conflict with the addresses of `web`.
async fn refused_creations(fixture: &Fixture) -> Vec<String> {
    let mut errors = Vec::new();
    for (project, nics) in [
        // Another project requests the addresses of `web`, or a MAC address from the generated range.
        ("other", json!([{"index": 0, "address": "10.77.0.5"}])),
        ("other", json!([{"index": 0, "address": "10.77.0.100"}])),
        ("other", json!([{"index": 0, "mac": "02-00-00-00-00-05"}])),
        ("other", json!([{"index": 0, "mac": "52:54:0a:4d:00:05"}])),
        (
            "other",
            json!([{"index": 0, "allowed_addresses": allow("10.77.0.100")}]),
        ),
        // On the shared network: a whole range, the gateway, and an outside address.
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
        // Another project's network.
        ("other", json!([{"network": "back"}])),
        // In the same project: the address of `web`, part of its range, and all addresses.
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
        // A broadcast address, a multicast MAC address, and three numbers that are out of range.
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
        // Two NICs with one index, and two with one address.
        ("default", json!([{"index": 0}, {"index": 0}])),
        (
            "default",
            json!([{"index": 0, "address": "10.77.0.9"}, {"address": "10.77.0.9"}]),
        ),
    ] {
        let result = fixture.create_vm(project, "new", nics).await;
        errors.push(result.unwrap_err().to_string());
    }
    errors
}

/// Returns the errors for invalid changes to the network `back` and the VM `web`.
async fn refused_changes(fixture: &Fixture) -> Vec<String> {
    let mut errors = Vec::new();
    let client = &fixture.client;
    let project = &fixture.project;
    let back = name("back");
    let no_ranges = body(json!({"secondary_ranges": []}));
    let result = client.update_network(project, &back, &no_ranges).await;
    errors.push(result.unwrap_err().to_string());
    let shared_range = body(json!({"secondary_ranges": ["10.77.0.0/24"]}));
    let result = client.update_network(project, &back, &shared_range).await;
    errors.push(result.unwrap_err().to_string());
    let result = client.remove_nic(project, &name("web"), 0).await;
    errors.push(result.unwrap_err().to_string());
    let result = client.delete_network(project, &back).await;
    errors.push(result.unwrap_err().to_string());
    errors
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_nic_keeps_its_address_until_the_node_has_removed_it() {
    let fixture = Fixture::start(WITH_NICS).await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = name("web");
    fixture.create_vm("default", "web", json!([])).await.unwrap();

    // Add NIC 1 to a VM that has only NIC 0. A repeated request does not add a second one.
    let nic = body(json!({"network": "back", "address": "10.0.0.5", "mac": "02:00:00:00:00:05"}));
    let idempotent_client = client.with_idempotency_key("add-1");
    let added = idempotent_client.add_nic(project, &web, &nic).await.unwrap();
    assert_eq!(
        idempotent_client.add_nic(project, &web, &nic).await.unwrap(),
        added
    );
    client
        .update_network(project, &name("back"), &body(json!({"mtu": 9000})))
        .await
        .unwrap();
    wait_until_settled(client, project, "web").await;

    check_added_nic_is_published(&fixture).await;

    // A clone's NIC is in the same network, with its own addresses.
    let clone = client
        .clone_vm(project, &web, &VmClone::new("copy"))
        .await
        .unwrap();
    let original = &added.nics[1];
    let cloned = &clone.nics[1];
    assert!(
        cloned.network == original.network
            && cloned.address != original.address
            && cloned.mac != original.mac
    );
    wait_until_settled(client, project, "copy").await;
    fixture.delete_vm("copy").await;

    // While the agent is disconnected, the removed NIC's addresses stay claimed.
    fixture.agent.disconnect().await;
    let without_nic = client.remove_nic(project, &web, 1).await.unwrap();
    assert_eq!(without_nic.nics.len(), 1);
    assert!(fixture.is_claimed("10.0.0.5").await && fixture.is_claimed("02:00:00:00:00:05").await);
    client.delete_network(project, &name("back")).await.unwrap_err();

    // They are released once the agent is back.
    fixture.agent.kill().await;
    let _agent = SimAgent::start_with(
        &fixture.cluster,
        "node01",
        vec![fixture.server.endpoint()],
        WITH_NICS,
        fixture.agent.state.clone(),
    )
    .await;
    wait_until_settled(client, project, "web").await;
    assert!(!fixture.is_claimed("10.0.0.5").await && !fixture.is_claimed("02:00:00:00:00:05").await);

    // The VM `heir` takes over the address. Deleting `web` must not release that address a second time.
    fixture.create_vm("default", "heir", json!([nic])).await.unwrap();
    fixture.delete_vm("web").await;
    assert!(fixture.is_claimed("10.0.0.5").await);
    fixture.delete_vm("heir").await;
    fixture.assert_no_keys_remain().await;
}

/// The node and the DNS record both have NIC 1 of `web`, which must be the only VM. Its network `back` has
/// the number 1.
async fn check_added_nic_is_published(fixture: &Fixture) {
    let spec = fixture.agent.guests().remove(0).assignment.spec.unwrap();
    let assigned: Vec<_> = spec
        .secondary_nics
        .iter()
        .map(|nic| (nic.index, nic.address.as_str(), nic.network_mtu))
        .collect();
    assert_eq!(assigned, [(1, "10.0.0.5", 9000)]);

    let dns_records = fixture
        .cluster
        .store
        .list(plasmavmc_client::names::PREFIX)
        .await
        .unwrap();
    let published = plasmavmc_client::names::secondary_nics(&dns_records.kvs[0].value);
    assert_eq!(
        json!(published),
        json!([{"network": 1, "addresses": ["10.0.0.5"]}])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_agent_gets_no_nic_that_it_would_ignore() {
    // This profile lacks the feature `nics`, which both a second NIC and a rate limit need.
    let fixture = Fixture::start(NETWORKED).await;
    let unplaced = fixture
        .create_vm("default", "two", json!([{"network": "back"}]))
        .await;
    assert!(unplaced.unwrap_err().to_string().contains("nics"));
    fixture.create_vm("default", "web", json!([])).await.unwrap();
    let limit = body(json!({"egress_bits_per_second": 1_000_000}));
    let result = fixture
        .client
        .update_nic(&fixture.project, &name("web"), 0, &limit)
        .await;
    assert!(
        result
            .unwrap_err()
            .to_string()
            .contains("lacks the feature `nics`")
    );
}
