//! Tests of external addresses against a real kernel.
//!
//! The client is 192.0.2.254. Node N is 192.0.2.N on the LAN, and 198.51.100.N on the cluster link. `Vm::new`
//! takes a name, a network (0 is the shared one), the address's last byte and an IPv6 address. `run` takes a
//! security group. A *greeting* is a server's name and the client address that it sees.

mod fixture;
mod host;

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::atomic::Ordering;

use plasmavmc_client::agent::{
    EdgeAddress, EdgeBackend, EdgeBalancer, EdgeCheck, EdgeForward, EdgeListener, EdgeNic, EdgeRelay,
};

use fixture::{CLIENT, Node, Vm, cluster, echoes, eventually, query_guest_name, read_line};

const ADDRESS: &str = "192.0.2.100";
const WEB: &str = "192.0.2.100:80";

fn nic(vm: &Vm) -> Option<EdgeNic> {
    Some(EdgeNic {
        vm_id: vm.id(),
        index: 0,
    })
}

fn attached(address: &str, vm: &Vm) -> EdgeAddress {
    EdgeAddress {
        address: address.to_owned(),
        attached: nic(vm),
        ..EdgeAddress::default()
    }
}

/// Checks that data from the guest arrives without the client sending first. `stream` is the client's end of
/// the connection that the guest accepted last.
fn assert_guest_can_send_first(vm: &Vm, stream: &std::net::TcpStream) {
    vm.accepted
        .lock()
        .unwrap()
        .as_mut()
        .unwrap()
        .write_all(b"news\n")
        .unwrap();
    assert_eq!(read_line(stream).as_deref(), Some("news"));
}

#[test]
fn connections_of_a_floating_ip_survive_migrations_and_a_restart_of_the_agent() {
    for network in [0, 1] {
        let Some((lan, mut node1, node2)) = cluster() else {
            return;
        };
        let vm = Vm::new("web", network, 5, None);
        node1.run(&vm, "outside");
        let before = node1.host_state();
        node1.set_plan(&[attached(ADDRESS, &vm)], &[]);
        let inbound = lan.wait_for_greeting(WEB, &format!("web {CLIENT}"));
        let outbound = vm
            .namespace
            .wait_for_greeting("192.0.2.254:80", &format!("client {ADDRESS}"));

        // The address moves with the guest, whichever side sends first afterwards.
        node2.set_plan(&[attached(ADDRESS, &vm)], &[]);
        assert!(!node2.routed.edge.status().borrow().addresses[0].announced);
        vm.migrate(&node1, &node2);
        assert!(echoes(&inbound), "network {network}");
        assert!(echoes(&outbound), "network {network}");
        vm.migrate(&node2, &node1);
        assert_guest_can_send_first(&vm, &inbound);
        assert!(echoes(&outbound), "network {network}");

        // An empty plan leaves nothing on the host.
        node1.set_plan(&[], &[]);
        let sorted = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
        assert_eq!(sorted(&node1.host_state()), sorted(&before));
        node1.set_plan(&[attached(ADDRESS, &vm)], &[]);
        let inbound = lan.wait_for_greeting(WEB, &format!("web {CLIENT}"));
        node1.restart_agent();
        assert_guest_can_send_first(&vm, &inbound);
        lan.sh("ip neighbor flush all");
        lan.wait_for_greeting(WEB, &format!("web {CLIENT}"));
    }
}

#[test]
fn a_floating_ip_obeys_security_groups_and_moves_with_its_flows() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };

    // The same address in two private networks.
    let first = Vm::new("first", 1, 5, None);
    let second = Vm::new("second", 2, 5, None);
    let shared = Vm::new("shared", 0, 5, None);
    let far = Vm::new("far", 0, 6, None);
    node1.run(&first, "client");
    node1.run(&second, "outside");
    node1.run(&shared, "outside");
    node2.run(&far, "outside");
    node1.set_plan(&[attached(ADDRESS, &first)], &[]);
    lan.wait_for_greeting(WEB, &format!("first {CLIENT}"));
    for other in [&node2.namespace, &second.namespace] {
        assert_eq!(other.greeting(WEB), None);
    }
    let flow = lan.udp("192.0.2.100:53");
    assert_eq!(query_guest_name(&flow).as_deref(), Some("first"));

    node1.set_plan(
        &[attached(ADDRESS, &second), attached("192.0.2.101", &shared)],
        &[],
    );
    assert_eq!(query_guest_name(&flow).as_deref(), Some("second"));

    // The flow also moves if the old rules are unknown, as after a repair.
    node1.routed.edge.state.blocking_lock().flows = Some(super::Flows::default());
    node1.set_plan(&[attached(ADDRESS, &first)], &[]);
    assert_eq!(query_guest_name(&flow).as_deref(), Some("first"));
    node1.set_plan(
        &[attached(ADDRESS, &second), attached("192.0.2.101", &shared)],
        &[],
    );
    far.namespace.wait_for_greeting(WEB, "second 192.0.2.2");
    shared.namespace.wait_for_greeting(WEB, "second 192.0.2.101");
    for local_client in [&node1.namespace, &first.namespace, &second.namespace] {
        local_client.wait_for_greeting(WEB, &format!("second {ADDRESS}"));
    }

    // Translating the node's own address or its router's would cut it off.
    node1.set_plan(&[attached("192.0.2.1", &second), attached(CLIENT, &first)], &[]);
    let status = node1.routed.edge.status().borrow().clone();
    assert!(
        status
            .addresses
            .iter()
            .all(|address| address.problem.contains("remove it from the pool"))
    );
    node1
        .namespace
        .wait_for_greeting("192.0.2.254:80", "client 192.0.2.1");
    assert_eq!(query_guest_name(&flow), None);
}

#[test]
fn an_ipv6_floating_ip_is_announced_and_survives_a_migration() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let vm = Vm::new("web", 1, 5, Some("fd00:1::a00:5"));
    node1.run(&vm, "outside");
    vm.namespace
        .sh("ip -6 route replace default via fd00:1::1 dev eth0 metric 1");
    for node in [&node1, &node2] {
        node.set_plan(&[attached("2001:db8::100", &vm)], &[]);
    }
    let inbound = lan.wait_for_greeting("[2001:db8::100]:80", "web 2001:db8::254");
    vm.namespace
        .wait_for_greeting("[2001:db8::254]:80", "client 2001:db8::100");
    node1
        .namespace
        .wait_for_greeting("[2001:db8::100]:80", "web 2001:db8::100");
    vm.migrate(&node1, &node2);
    assert!(echoes(&inbound));
}

#[test]
fn a_node_without_its_lease_answers_until_another_node_announces_the_address() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let old = Vm::new("old", 0, 5, None);
    let new = Vm::new("new", 0, 6, None);
    node1.run(&old, "outside");
    node2.run(&new, "outside");
    node1.set_plan(&[attached(ADDRESS, &old)], &[]);
    node1.routed.edge.set_lease(false);
    lan.sh("ip neighbor flush all");
    lan.wait_for_greeting(WEB, &format!("old {CLIENT}"));
    node2.set_plan(&[attached(ADDRESS, &new)], &[]);
    lan.wait_for_greeting(WEB, &format!("new {CLIENT}"));
    // Once the new owner has dropped the address, any response would come from the old owner.
    node2.set_plan(&[], &[]);
    eventually("the old node stops responding", || {
        lan.sh("ip neighbor flush all");
        lan.greeting(WEB).is_none()
    });
}

#[test]
fn port_forwards_reach_guests_on_both_nodes_with_the_clients_address() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let near = Vm::new("near", 0, 5, None);
    let far = Vm::new("far", 1, 5, None);
    node1.run(&near, "outside");
    node2.run(&far, "outside");
    // `nodes` holds the numbers of the nodes that run the two guests.
    let plan = |node: &Node, node_number: u8, nodes: [u8; 2]| {
        let forward = |vm: &Vm, guest_node: u8, udp, (first_port, last_port), target_port| EdgeForward {
            udp,
            first_port,
            last_port,
            target_port,
            nic: nic(vm),
            peer: if guest_node == node_number {
                String::new()
            } else {
                format!("198.51.100.{guest_node}")
            },
        };
        let address = EdgeAddress {
            address: ADDRESS.to_owned(),
            forwards: vec![
                forward(&near, nodes[0], false, (8001, 8001), 80),
                forward(&far, nodes[1], false, (8002, 8002), 80),
                forward(&far, nodes[1], true, (50, 60), 50),
            ],
            announce_forwards: node_number == 1,
            ..EdgeAddress::default()
        };
        node.set_plan(&[address], &[]);
    };
    plan(&node1, 1, [1, 2]);
    plan(&node2, 2, [1, 2]);
    lan.wait_for_greeting("192.0.2.100:8001", &format!("near {CLIENT}"));
    near.namespace
        .wait_for_greeting("192.0.2.100:8002", "far 198.51.100.1");
    far.namespace
        .wait_for_greeting("192.0.2.100:8001", "near 198.51.100.2");
    assert_eq!(
        query_guest_name(&lan.udp("192.0.2.100:53")).as_deref(),
        Some("far")
    );
    assert_eq!(lan.greeting(WEB), None);

    // A forwarded connection survives migrations.
    let stream = lan.wait_for_greeting("192.0.2.100:8002", &format!("far {CLIENT}"));
    far.migrate(&node2, &node1);
    assert_guest_can_send_first(&far, &stream);
    far.migrate(&node1, &node2);
    assert!(echoes(&stream));
}

#[test]
fn a_load_balancer_uses_the_healthy_backends_of_both_nodes() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let near = Vm::new("near", 0, 5, None);
    let far = Vm::new("far", 1, 5, None);
    node1.run(&near, "outside");
    node2.run(&far, "outside");
    // Each backend has three consecutive relay ports: for TCP 80, UDP 53 and the health check. An empty
    // `peer` means the same node.
    let relays = |vm: &Vm, base: u32, peer: &str| {
        [(false, 0, 80), (true, 1, 53), (false, 2, 8080)].map(|(udp, offset, target_port)| EdgeRelay {
            balancer: ADDRESS.to_owned(),
            peer: peer.to_owned(),
            udp,
            port: base + offset,
            vm_id: vm.id(),
            target_port,
        })
    };
    let backend = |vm: &Vm, base: u32, peer: &str| EdgeBackend {
        vm_id: vm.id(),
        peer: peer.to_owned(),
        relay_ports: vec![base, base + 1],
        check_relay_port: base + 2,
    };
    let plan = |source: &str| {
        let balancer = EdgeBalancer {
            listeners: vec![
                EdgeListener { udp: false, port: 80 },
                EdgeListener { udp: true, port: 53 },
            ],
            backends: vec![backend(&near, 61_000, ""), backend(&far, 61_010, "198.51.100.2")],
            check: Some(EdgeCheck {
                http_path: "/".to_owned(),
                interval_s: 1,
                timeout_s: 1,
                healthy_threshold: 1,
                unhealthy_threshold: 2,
            }),
            allowed_sources: vec![source.to_owned()],
        };
        let address = EdgeAddress {
            address: ADDRESS.to_owned(),
            balancer: Some(balancer),
            ..EdgeAddress::default()
        };
        node1.set_plan(&[address], &relays(&near, 61_000, ""));
    };

    // Every client reaches both backends.
    node2.set_plan(&[], &relays(&far, 61_010, "198.51.100.1"));
    plan("192.0.2.0/24");
    // `expected` has the failure reasons of `near` and `far`. A healthy backend has an empty reason.
    let wait_for_health = |expected: [&str; 2]| {
        eventually(&format!("the backends are {expected:?}"), || {
            let status = node1.routed.edge.status().borrow().clone();
            status.addresses[0]
                .backends
                .iter()
                .map(|backend| backend.reason.as_str())
                .eq(expected)
        });
    };
    wait_for_health(["", ""]);
    for client in [&lan, &near.namespace, &far.namespace, &node1.namespace] {
        client.wait_for_greeting(WEB, &format!("near {ADDRESS}"));
        client.wait_for_greeting(WEB, "far 198.51.100.1");
    }

    // Rewriting the rules deletes connections that they did not translate. Balanced connections keep their
    // backend.
    let balanced =
        ["far 198.51.100.1", &format!("near {ADDRESS}")].map(|backend| lan.wait_for_greeting(WEB, backend));
    node1.namespace.block_on(node1.routed.edge.restore_rules());
    assert!(balanced.iter().all(echoes));
    host::check_docker_firewall_is_reported(&lan, &node1);
    host::check_filtering_bridge_is_reported(&lan, &node1);
    wait_for_health(["", ""]);

    // Only the load balancer may connect to the relays.
    assert_eq!(lan.greeting("192.0.2.100:61000"), None);
    for relay in ["192.0.2.100:61000", "198.51.100.2:61010"] {
        assert_eq!(near.namespace.greeting(relay), None);
    }

    // When a backend becomes unhealthy, its UDP flows move, and its TCP connections may finish.
    let mut flows = std::iter::repeat_with(|| lan.udp("192.0.2.100:53")).take(8);
    let flow = flows
        .find(|flow| query_guest_name(flow).as_deref() == Some("far"))
        .unwrap();
    let draining = lan.wait_for_greeting(WEB, "far 198.51.100.1");
    far.http_status.store(503, Ordering::Relaxed);
    wait_for_health(["", "HTTP status 503"]);
    assert_eq!(query_guest_name(&flow).as_deref(), Some("near"));
    assert!(echoes(&draining));
    for _ in 0..4 {
        assert_eq!(lan.greeting(WEB), Some(format!("near {ADDRESS}")));
    }

    // One backend recovers, and the other stops responding.
    far.http_status.store(204, Ordering::Relaxed);
    near.freeze();
    wait_for_health(["no response within 1 s", ""]);
    for _ in 0..4 {
        assert_eq!(lan.greeting(WEB).as_deref(), Some("far 198.51.100.1"));
    }

    // A client outside the allowed sources is refused.
    plan("203.0.113.0/24");
    assert_eq!(lan.greeting(WEB), None);
    far.freeze();
    node1.wait_for_findings(&["balancer-unhealthy"]);
}
