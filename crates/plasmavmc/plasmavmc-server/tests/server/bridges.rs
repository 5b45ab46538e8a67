//! Tests of bridged networks and the overlay: which projects may use a LAN, on which nodes, and with which
//! addresses.
//!
//! A bridged network puts VMs directly on a LAN of the nodes. Its grants say what projects may do there:
//! which static addresses and trunk VLANs they may use, and which projects are trusted with trunks and
//! unfiltered NICs. The overlay is the set of tunnels between the nodes.

use std::sync::{Arc, Mutex};

use hearth_types::Name;
use plasmavmc_client::agent::{BridgeStatus, BridgedLease, HostNetworkStatus, HostNetworks};
use plasmavmc_client::bridges::{BridgedNetworkConfig, BridgedNetworkCreate};
use plasmavmc_client::overlay::OverlayUpdate;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::{PlasmaClient, names};
use serde_json::{Value, json};

use crate::agent::{NETWORKED, NodeProfile, SimAgent, SimAgentState};
use crate::harness::{Cluster, Server, assert_refused, name, wait_until};
use crate::lifecycle::wait_until_deleted;

const UNTRUSTED_ERROR: &str = "may not have unfiltered or trunk NICs";

/// The node address in tests that do not use the overlay.
const NO_ADDRESS: &str = "";

/// Starts an agent that reports a host network status, with this address and without WireGuard.
async fn start_node(cluster: &Cluster, server: &Server, node: &str, address: &str) -> SimAgent {
    let profile = NodeProfile {
        features: &[
            "security_groups",
            "networks",
            "nics",
            "bridged_options",
            "snapshots",
        ],
        ..NETWORKED
    };
    let mut agent_state = SimAgentState::default();
    agent_state.network = Some(HostNetworkStatus {
        address: address.to_owned(),
        wireguard_missing: "the kernel has no WireGuard".to_owned(),
        ..Default::default()
    });
    SimAgent::start_with(
        cluster,
        node,
        vec![server.endpoint()],
        profile,
        Arc::new(Mutex::new(agent_state)),
    )
    .await
}

/// Waits until the node has received a host network configuration that satisfies `predicate`, and returns it.
async fn wait_for_host_networks(agent: &SimAgent, predicate: impl Fn(&HostNetworks) -> bool) -> HostNetworks {
    wait_until("the node receives the host networks", async || {
        agent
            .state
            .lock()
            .unwrap()
            .host_networks
            .clone()
            .filter(&predicate)
    })
    .await
}

fn config(fields: Value) -> BridgedNetworkConfig {
    serde_json::from_value(fields).unwrap()
}

fn network_request(network: &str, fields: Value) -> BridgedNetworkCreate {
    serde_json::from_value(json!({"name": network, "config": fields})).unwrap()
}

/// Returns the configuration of a VM whose first NIC is on the network `lan`.
fn bridged_vm(vm: &str, mut nic: Value) -> VmConfig {
    let mut config = VmConfig::from(plasmavmc_client::types::VmCreate::new(vm, "tiny"));
    config.vm.memory_bytes = 64 << 20;
    nic["index"] = 0.into();
    nic["network"] = "lan".into();
    config.nics.push(serde_json::from_value(nic).unwrap());
    config
}

/// Returns the settings of a network that is offered to all projects and has every kind of grant.
fn lan_with_grants(static_range: &str, trusted_projects: &[&str]) -> Value {
    json!({
        "bridge": "br0",
        "all_projects": true,
        "grants": {
            "static_ranges": [static_range, "2001:db8::/64"],
            "ipv6_prefixes": ["2001:db8::/64"],
            "trunk_vlans": [10],
            "trusted_projects": trusted_projects,
        },
    })
}

/// Creates the network `lan`, and has the node report it as ready.
async fn create_ready_lan(client: &PlasmaClient, agent: &SimAgent, fields: Value) {
    client
        .create_bridged_network(&network_request("lan", fields))
        .await
        .unwrap();
    let lan = wait_for_host_networks(agent, |networks| !networks.bridges.is_empty())
        .await
        .bridges
        .remove(0);
    let ready = BridgeStatus {
        number: lan.number,
        name: lan.name,
        generation: lan.generation,
        error: String::new(),
    };
    agent.report_network(|status| status.bridges = vec![ready]).await;
    wait_until("the network is ready", async || {
        let nodes = client.get_bridged_network(&name("lan")).await.unwrap().nodes;
        nodes.iter().any(|node| node.state == "ready").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_gets_the_dhcp_lease_that_its_node_reports() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let node_without_lan = start_node(&cluster, &server, "node01", "192.0.2.1/24").await;
    let node_with_lan = start_node(&cluster, &server, "node02", "192.0.2.2/24").await;
    create_ready_lan(
        &client,
        &node_with_lan,
        json!({"bridge": "vmbr0", "projects": ["default"]}),
    )
    .await;

    check_lan_restrictions(&client, &project).await;

    // VMs are placed on the node that has the LAN, and have no address until they get a lease.
    let mut macs = Vec::new();
    for vm_name in ["a", "b", "c"] {
        let created = client
            .create_vm_from(&project, &bridged_vm(vm_name, json!({})))
            .await
            .unwrap();
        assert_eq!(created.vm.node.as_deref(), Some("node02"));
        assert_eq!(created.vm.address, None);
        macs.push(created.nics[0].mac.clone());
    }
    check_leases(
        &cluster,
        &client,
        &project,
        &node_with_lan,
        &node_without_lan,
        &macs,
    )
    .await;
    check_lan_is_deleted_only_after_its_vms(&cluster, &client, &project).await;
}

/// Only the project `default` may use the network. It does not see the host details, and cannot choose its
/// own addresses.
async fn check_lan_restrictions(client: &PlasmaClient, project: &Name) {
    let other = name("other");
    let result = client.create_vm_from(&other, &bridged_vm("a", json!({}))).await;
    assert_refused(result, "network `lan` not found");
    let offered_to_other = client.list_bridged_networks(Some(&other)).await.unwrap().items;
    assert!(offered_to_other.is_empty());
    let offered = client.list_bridged_networks(Some(project)).await.unwrap().items;
    assert!(
        offered[0].config.bridge.is_none() && offered[0].nodes.is_empty(),
        "{offered:?}"
    );
    for (nic, reason) in [
        (
            json!({"mac": "02:00:00:00:00:01"}),
            "does not allow chosen MAC addresses",
        ),
        (json!({"address": "192.0.2.1"}), "the LAN's DHCP server assigns"),
        (
            json!({"allowed_addresses": [{"address": "192.0.2.1"}]}),
            "the LAN's DHCP server assigns",
        ),
    ] {
        let result = client.create_vm_from(project, &bridged_vm("a", nic)).await;
        assert_refused(result, reason);
    }
}

/// Reports leases for the VMs `a`, `b` and `c`, whose MAC addresses are `macs`.
async fn check_leases(
    cluster: &Cluster,
    client: &PlasmaClient,
    project: &Name,
    node_with_lan: &SimAgent,
    node_without_lan: &SimAgent,
    macs: &[String],
) {
    // Every node is told the MAC addresses of all VMs on the network, and the network's number.
    let networks = wait_for_host_networks(node_without_lan, |networks| {
        networks.bridges.iter().any(|lan| lan.macs.len() == 3)
    })
    .await;
    let lan_number = networks.bridges[0].number;

    // Indexes into `macs`.
    let [vm_a, vm_b, vm_c] = [0, 1, 2];
    // A node reports an expired lease with this address.
    let expired_address = "0.0.0.0";
    let lease = |vm: usize, address: &str| BridgedLease {
        network: lan_number,
        mac: macs[vm].clone(),
        address: address.to_owned(),
    };
    let dns_record = async |vm: &str| {
        let entry = cluster.store.get(names::key(project, &name(vm))).await.unwrap();
        entry.map(|kv| names::parse(&kv.key, &kv.value).unwrap())
    };

    // A node that does not run `c` reports a lease for it, which must be ignored. The lease of `a` comes from
    // the VM's own node, and is published in DNS.
    node_without_lan
        .report_network(|status| status.leases = vec![lease(vm_c, "192.0.2.66")])
        .await;
    node_with_lan
        .report_network(|status| status.leases = vec![lease(vm_a, "192.0.2.50")])
        .await;
    let record = wait_until("the lease is published", async || dns_record("a").await).await;
    assert_eq!(record.addresses[0].to_string().as_str(), "192.0.2.50");
    // The record belongs to no private network.
    assert_eq!(record.network, 0);

    // `b` is reported with the address that `a` still has, which must be ignored. Then the lease of `a`
    // expires.
    node_with_lan
        .report_network(|status| status.leases.push(lease(vm_b, "192.0.2.50")))
        .await;
    node_with_lan
        .report_network(|status| status.leases = vec![lease(vm_a, expired_address)])
        .await;
    wait_until("the expired lease is withdrawn", async || {
        dns_record("a").await.is_none().then_some(())
    })
    .await;

    // No VM has an address now, so neither of the two bad reports was accepted.
    for vm in ["a", "b", "c"] {
        assert_eq!(client.get_vm(project, &name(vm)).await.unwrap().address, None);
    }

    // The same lease for `b` is accepted now that the address is free.
    node_with_lan
        .report_network(|status| status.leases.push(lease(vm_b, "192.0.2.50")))
        .await;
    wait_until("the address is free for another VM", async || {
        dns_record("b").await
    })
    .await;
}

/// The network can be neither changed nor deleted while it has VMs.
async fn check_lan_is_deleted_only_after_its_vms(cluster: &Cluster, client: &PlasmaClient, project: &Name) {
    let lan = name("lan");
    assert_eq!(
        client.get_bridged_network(&lan).await.unwrap().vms,
        ["default/a", "default/b", "default/c"]
    );
    assert_refused(client.delete_bridged_network(&lan).await, "still has 3 VMs");
    let tagged = config(json!({"bridge": "vmbr0", "vlan": 9}));
    let result = client.update_bridged_network(&lan, &tagged).await;
    assert_refused(result, "cannot change");
    for vm in ["a", "b", "c"] {
        client.delete_vm(project, &name(vm)).await.unwrap();
        wait_until_deleted(client, project, vm).await;
    }
    client.delete_bridged_network(&lan).await.unwrap();
    assert_eq!(cluster.vm_keys().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_come_from_the_range_and_bad_settings_are_refused() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = start_node(&cluster, &server, "node01", NO_ADDRESS).await;
    let with_range = |range: &str| json!({"uplink": "eth1", "all_projects": true, "addresses": {"subnet": "192.0.2.0/24", "range": range}});
    create_ready_lan(&client, &agent, with_range("192.0.2.10-192.0.2.11")).await;

    // A second network with invalid or conflicting settings is refused.
    for (fields, reason) in [
        (json!({}), "either `bridge` or `uplink`"),
        (
            json!({"bridge": "a", "uplink": "b"}),
            "either `bridge` or `uplink`",
        ),
        (json!({"bridge": "br0 up"}), "not a valid interface name"),
        (json!({"bridge": "br0", "vlan": 4095}), "invalid VLAN ID"),
        (
            json!({"bridge": "br0", "projects": ["ghost"]}),
            "project `ghost` not found",
        ),
        (json!({"uplink": "eth1"}), "`lan` already uses `eth1`"),
        (with_range("192.0.2.10-192.0.3.10"), "not a host address"),
    ] {
        let result = client
            .create_bridged_network(&network_request("other", fields))
            .await;
        assert_refused(result, reason);
    }

    // Exhaust the range of two addresses, and then grow it.
    let create =
        async |vm_name: &str, nic: Value| client.create_vm_from(&project, &bridged_vm(vm_name, nic)).await;
    let result = create("a", json!({"address": "192.0.2.1"})).await;
    assert_refused(result, "outside the range");
    create("a", json!({"address": "192.0.2.10"})).await.unwrap();
    assert_eq!(
        create("b", json!({})).await.unwrap().vm.address,
        Some([192, 0, 2, 11].into())
    );
    assert_refused(create("c", json!({})).await, "no free address");
    let set_range = async |range: &str| {
        client
            .update_bridged_network(&name("lan"), &config(with_range(range)))
            .await
    };
    assert_refused(set_range("192.0.2.11-192.0.2.12").await, "can only grow");
    set_range("192.0.2.10-192.0.2.12").await.unwrap();
    assert_eq!(
        create("c", json!({})).await.unwrap().vm.address,
        Some([192, 0, 2, 12].into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_overlay_tracks_the_nodes_and_is_encrypted_only_if_all_support_it() {
    let cluster = Cluster::start().await;
    let (server, client, _) = cluster.start_default_server().await;

    // `node02` runs an older agent, which reports no host network status.
    let older_node02 = SimAgent::start(&cluster, "node02", vec![server.endpoint()], NETWORKED).await;
    let node01 = start_node(&cluster, &server, "node01", "192.0.2.1/24").await;
    // Waits until `node01` is sent an overlay with this many peers, which include `node01` itself.
    let wait_for_overlay = async |peers: usize, multicast: bool| {
        let predicate = |networks: &HostNetworks| {
            networks
                .overlay
                .iter()
                .any(|overlay| overlay.peers.len() == peers && overlay.multicast == multicast)
        };
        wait_for_host_networks(&node01, predicate).await.overlay.unwrap()
    };

    // An older agent is not listed as a peer, and makes the overlay use multicast. It also keeps the network
    // that all projects share from being tunneled (`tunnel_shared`).
    let multicast = true;
    let unicast = false;
    assert!(!wait_for_overlay(1, multicast).await.tunnel_shared);

    // Encryption is refused while any node lacks WireGuard or has an older agent.
    let mut encrypt = OverlayUpdate::default();
    encrypt.encrypted = Some(true);
    let result = client.update_overlay(&encrypt).await;
    assert_refused(result, "node01 cannot encrypt: the kernel has no WireGuard");
    let enable_wireguard = |status: &mut HostNetworkStatus| {
        status.public_key = "key".to_owned();
        status.wireguard_missing = String::new();
    };
    node01.report_network(enable_wireguard).await;
    wait_for_host_networks(&node01, |networks| {
        networks
            .overlay
            .iter()
            .any(|overlay| overlay.peers[0].public_key == "key")
    })
    .await;
    let result = client.update_overlay(&encrypt).await;
    assert_refused(result, "node02 cannot encrypt: its agent is too old");

    // The older agent was never sent the host networks.
    let older_messages = older_node02.state.lock().unwrap().received_messages.clone();
    assert!(!older_messages.contains(&"host networks"));

    // Upgrade the older agent. The two nodes are in different subnets, so the shared network is now tunneled.
    older_node02.disconnect().await;
    let node02 = start_node(&cluster, &server, "node02", "198.51.100.2/24").await;
    assert!(wait_for_overlay(2, unicast).await.tunnel_shared);
    node02.report_network(enable_wireguard).await;
    wait_until("encryption is accepted", async || {
        client.update_overlay(&encrypt).await.ok()
    })
    .await;
    wait_for_host_networks(&node02, |networks| {
        networks.overlay.iter().any(|overlay| overlay.encrypted)
    })
    .await;

    // Once encryption is enabled, an older agent is refused a session and therefore gets no VMs.
    let older_node03 = SimAgent::start(&cluster, "node03", vec![server.endpoint()], NETWORKED).await;
    let _node04 = start_node(&cluster, &server, "node04", "192.0.2.4/24").await;
    wait_for_overlay(3, unicast).await;
    assert!(older_node03.state.lock().unwrap().received_messages.is_empty());

    // The overlay lists `node01`, `node02` and `node04`. The last one is blocked, because it has no
    // WireGuard.
    let nodes = client.get_overlay().await.unwrap().nodes;
    assert_eq!(nodes.len(), 3);
    assert_eq!(nodes[2].transport.as_str(), "blocked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_addresses_trunks_and_unfiltered_nics_need_a_grant() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let agent = start_node(&cluster, &server, "node01", NO_ADDRESS).await;

    create_ready_lan(
        &client,
        &agent,
        lan_with_grants("192.0.2.10-192.0.2.19", &["default"]),
    )
    .await;
    check_invalid_grants_are_refused(&client).await;

    // The trusted project `default` may use all grants, and does so for its VM `router`.
    let other = name("other");
    let router = name("router");
    let nic_fields = json!({"address": "192.0.2.10", "ipv6_address": "2001:db8::10", "trunk_vlans": [10], "unfiltered": true});
    let nic = client
        .create_vm_from(&project, &bridged_vm("router", nic_fields))
        .await
        .unwrap()
        .nics
        .remove(0);
    assert!(nic.unfiltered);
    assert_eq!(nic.trunk_vlans, vec![10]);
    assert_eq!(nic.ipv6_address, "2001:db8::10".parse().ok());

    check_untrusted_project(&client, &other).await;
    check_nic_changes_need_grants(&client, &project, &other, &router).await;

    // Of the two VMs on the network, `router` and `web`, the node is told to trust only `router`.
    let networks = wait_for_host_networks(&agent, |networks| networks.bridges[0].macs.len() == 2).await;
    assert_eq!(networks.bridges[0].trusted_macs, [nic.mac]);

    check_older_client_keeps_grants(&client).await;
    check_revoked_trust(&cluster, &client, &project, &agent, &router).await;
}

async fn check_invalid_grants_are_refused(client: &PlasmaClient) {
    for (fields, reason) in [
        (
            json!({"bridge": "b", "grants": {"ipv6_prefixes": ["fe80::/64"]}}),
            "not a global or unique local",
        ),
        // This address is in the range that Hearth itself assigns to guests.
        (
            json!({"bridge": "b", "grants": {"static_ranges": ["10.77.0.9"]}}),
            "guests' range",
        ),
        (
            json!({"bridge": "b", "grants": {"trunk_vlans": [0]}}),
            "invalid VLAN ID",
        ),
        (
            json!({"bridge": "b", "grants": {"trunk_vlans": [2]}, "vlan": 3}),
            "cannot have trunks",
        ),
    ] {
        let result = client
            .create_bridged_network(&network_request("bad", fields))
            .await;
        assert_refused(result, reason);
    }
}

/// The untrusted project `other` gets no unfiltered or trunk NICs, and no addresses that are outside the
/// static ranges or in use by `router`. Finally creates its VM `web` with an ordinary NIC.
async fn check_untrusted_project(client: &PlasmaClient, other: &Name) {
    for (nic, reason) in [
        (json!({"unfiltered": true}), UNTRUSTED_ERROR),
        (json!({"trunk_vlans": [10]}), UNTRUSTED_ERROR),
        (json!({"address": "192.0.2.1"}), "not a static address"),
        (
            json!({"allowed_addresses": [{"address": "192.0.2.1"}]}),
            "not a static address",
        ),
        // This address is in the range, but has the EUI-64 form that guests derive from a MAC address.
        (
            json!({"ipv6_address": "2001:db8::848:ff:fe00:1"}),
            "not a static address",
        ),
        (json!({"address": "192.0.2.10"}), "already in use"),
        (json!({"ipv6_address": "2001:db8::10"}), "already in use"),
    ] {
        let result = client.create_vm_from(other, &bridged_vm("web", nic)).await;
        assert_refused(result, reason);
    }
    client
        .create_vm_from(other, &bridged_vm("web", json!({})))
        .await
        .unwrap();
}

/// The rules for new VMs also apply to changes of an existing VM.
async fn check_nic_changes_need_grants(client: &PlasmaClient, project: &Name, other: &Name, router: &Name) {
    let update_nic = async |project, vm: &str, fields| {
        client
            .update_nic(project, &name(vm), 0, &serde_json::from_value(fields).unwrap())
            .await
    };
    let result = update_nic(other, "web", json!({"unfiltered": true})).await;
    assert_refused(result, UNTRUSTED_ERROR);
    let result = update_nic(project, "router", json!({"trunk_vlans": [20]})).await;
    assert_refused(result, "does not offer VLAN 20");
    // A NIC that names no network is not on the bridged network, so it cannot be unfiltered.
    let unbridged_nic = serde_json::from_value(json!({"unfiltered": true})).unwrap();
    let result = client.add_nic(project, router, &unbridged_nic).await;
    assert_refused(result, "only a bridged NIC");
}

/// An older client reads `config` and writes it back. `config` is returned without the grants, and writing it
/// back must not remove them.
async fn check_older_client_keeps_grants(client: &PlasmaClient) {
    let lan = client.get_bridged_network(&name("lan")).await.unwrap();
    assert_eq!(lan.config.grants, None);
    assert_eq!(lan.grants.trusted_projects.len(), 1);
    let updated = client
        .update_bridged_network(&name("lan"), &lan.config)
        .await
        .unwrap();
    assert_eq!(updated.grants, lan.grants);
}

/// Removes `project` from the trusted projects while its VM `router` has an unfiltered NIC with the static
/// address 192.0.2.10.
async fn check_revoked_trust(
    cluster: &Cluster,
    client: &PlasmaClient,
    project: &Name,
    agent: &SimAgent,
    router: &Name,
) {
    let revoke_trust_with_range = async |range: &str| {
        client
            .update_bridged_network(&name("lan"), &config(lan_with_grants(range, &[])))
            .await
    };

    // The static range cannot lose an address that a VM has.
    assert_refused(
        revoke_trust_with_range("192.0.2.11").await,
        "which VM default/router has",
    );
    revoke_trust_with_range("192.0.2.10").await.unwrap();

    // The project is no longer trusted, so the node filters the NIC regardless of what the VM's record or a
    // snapshot contains.
    wait_for_host_networks(agent, |networks| networks.bridges[0].trusted_macs.is_empty()).await;
    let clone = serde_json::from_value(json!({"name": "copy"})).unwrap();
    assert_refused(client.clone_vm(project, router, &clone).await, UNTRUSTED_ERROR);

    // Deleting the VM releases its static IPv4 and IPv6 addresses.
    client.delete_vm(project, router).await.unwrap();
    wait_until_deleted(client, project, "router").await;
    revoke_trust_with_range("192.0.2.11").await.unwrap();
    assert!(
        cluster
            .store
            .list("/plasmavmc/v1/staticipv6/")
            .await
            .unwrap()
            .kvs
            .is_empty()
    );
}
