//! Tests of external addresses against a real kernel.
//!
//! The client is 192.0.2.254. Node N is 192.0.2.N on the LAN, and 198.51.100.N on the cluster link. A guest's
//! number is the last byte of its address. A *greeting* is a server's name and the client address that it
//! sees. Guests greet on TCP port 80, answer with their name on UDP port 53, and serve HTTP on port 8080.
//!
//! A *plan* tells a node its external addresses and relays. A *relay* is a port on a backend's node through
//! which a load balancer reaches that backend. Guests run in the security group `outside`, which admits every
//! peer that is not a guest, or in `client`, which admits only the client.

mod fixture;
mod host;

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::atomic::Ordering;

use plasmavmc_client::agent::{
    EdgeAddress, EdgeBackend, EdgeBalancer, EdgeCheck, EdgeForward, EdgeListener, EdgeNic, EdgeRelay,
};

use fixture::{
    CLIENT, Namespace, Node, PRIVATE_NETWORK, SHARED_NETWORK, Vm, cluster, echoes, eventually,
    query_guest_name, read_line,
};

/// The external address of the tests, and its port 80.
const ADDRESS: &str = "192.0.2.100";
const WEB: &str = "192.0.2.100:80";

/// The `peer` of a guest that runs on the node itself.
const SAME_NODE: &str = "";
/// The failure reason of a healthy backend.
const HEALTHY: &str = "";
// Each backend has three consecutive relay ports: for TCP 80, UDP 53 and the health check.
const NEAR_RELAY_BASE: u32 = 61_000;
const FAR_RELAY_BASE: u32 = 61_010;

fn nic(vm: &Vm) -> Option<EdgeNic> {
    Some(EdgeNic {
        vm_id: vm.id(),
        index: 0,
    })
}

/// Returns a floating IP that is attached to the VM.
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
    for network in [SHARED_NETWORK, PRIVATE_NETWORK] {
        let Some((lan, mut node1, node2)) = cluster() else {
            return;
        };
        let vm = Vm::new("web", network, 5);
        node1.run_in_group(&vm, "outside");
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
        let line_set = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
        assert_eq!(line_set(&node1.host_state()), line_set(&before));

        // A restarted agent keeps open connections, and answers ARP again without a new plan.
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
    let first = Vm::new("first", PRIVATE_NETWORK, 5);
    let second = Vm::new("second", PRIVATE_NETWORK + 1, 5);
    let shared = Vm::new("shared", SHARED_NETWORK, 5);
    let far = Vm::new("far", SHARED_NETWORK, 6);
    node1.run_in_group(&first, "client");
    node1.run_in_group(&second, "outside");
    node1.run_in_group(&shared, "outside");
    node2.run_in_group(&far, "outside");

    // Only the client passes the security group of `first`.
    node1.set_plan(&[attached(ADDRESS, &first)], &[]);
    lan.wait_for_greeting(WEB, &format!("first {CLIENT}"));
    for other in [&node2.namespace, &second.namespace] {
        assert_eq!(other.greeting(WEB), None);
    }
    let flow = lan.udp("192.0.2.100:53");
    assert_eq!(query_guest_name(&flow).as_deref(), Some("first"));

    // An open UDP flow follows the address to another guest.
    node1.set_plan(
        &[attached(ADDRESS, &second), attached("192.0.2.101", &shared)],
        &[],
    );
    assert_eq!(query_guest_name(&flow).as_deref(), Some("second"));

    // The flow also moves if the old rules are unknown, as after a repair.
    node1.routed.edge.state.blocking_lock().flows = Some(super::Flows::default());
    node1.set_plan(&[attached(ADDRESS, &first)], &[]);
    assert_eq!(query_guest_name(&flow).as_deref(), Some("first"));

    // Every kind of client reaches the address. A guest on another node appears as that node, and a guest
    // with a floating IP as that IP. Other clients on this node appear as the address itself.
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
    let vm = Vm::dual_stack("web", PRIVATE_NETWORK, 5, "fd00:1::a00:5");
    node1.run_in_group(&vm, "outside");
    vm.namespace
        .sh("ip -6 route replace default via fd00:1::1 dev eth0 metric 1");
    for node in [&node1, &node2] {
        node.set_plan(&[attached("2001:db8::100", &vm)], &[]);
    }

    // The address works from the LAN, as the guest's source, and from the node itself.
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
    let old = Vm::new("old", SHARED_NETWORK, 5);
    let new = Vm::new("new", SHARED_NETWORK, 6);
    node1.run_in_group(&old, "outside");
    node2.run_in_group(&new, "outside");
    node1.set_plan(&[attached(ADDRESS, &old)], &[]);

    // Without its lease, the old node still answers ARP requests.
    node1.routed.edge.set_lease(false);
    lan.sh("ip neighbor flush all");
    lan.wait_for_greeting(WEB, &format!("old {CLIENT}"));
    // The new node's announcement takes the address over.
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
    let near = Vm::new("near", SHARED_NETWORK, 5);
    let far = Vm::new("far", PRIVATE_NETWORK, 5);
    node1.run_in_group(&near, "outside");
    node2.run_in_group(&far, "outside");
    let web_forward = |vm: &Vm, port, peer: &str| EdgeForward {
        udp: false,
        first_port: port,
        last_port: port,
        target_port: 80,
        nic: nic(vm),
        peer: peer.to_owned(),
    };
    // Each node's plan names the node of each guest. The range of UDP ports includes the guests' port 53.
    let address_with_peers = |near_peer: &str, far_peer: &str| EdgeAddress {
        address: ADDRESS.to_owned(),
        forwards: vec![
            web_forward(&near, 8001, near_peer),
            web_forward(&far, 8002, far_peer),
            EdgeForward {
                udp: true,
                first_port: 50,
                last_port: 60,
                target_port: 50,
                nic: nic(&far),
                peer: far_peer.to_owned(),
            },
        ],
        ..EdgeAddress::default()
    };
    let announced = EdgeAddress {
        announce_forwards: true,
        ..address_with_peers(SAME_NODE, "198.51.100.2")
    };
    node1.set_plan(&[announced], &[]);
    node2.set_plan(&[address_with_peers("198.51.100.1", SAME_NODE)], &[]);

    // The client keeps its address. A guest that connects to a guest on the other node appears as its own
    // node.
    lan.wait_for_greeting("192.0.2.100:8001", &format!("near {CLIENT}"));
    near.namespace
        .wait_for_greeting("192.0.2.100:8002", "far 198.51.100.1");
    far.namespace
        .wait_for_greeting("192.0.2.100:8001", "near 198.51.100.2");
    assert_eq!(
        query_guest_name(&lan.udp("192.0.2.100:53")).as_deref(),
        Some("far")
    );
    // Port 80 is not forwarded.
    assert_eq!(lan.greeting(WEB), None);

    // A forwarded connection survives migrations.
    let stream = lan.wait_for_greeting("192.0.2.100:8002", &format!("far {CLIENT}"));
    far.migrate(&node2, &node1);
    assert_guest_can_send_first(&far, &stream);
    far.migrate(&node1, &node2);
    assert!(echoes(&stream));
}

/// Returns a backend's relays, from the port `base` on. `peer` is the node of the load balancer.
fn relays(vm: &Vm, base: u32, peer: &str) -> [EdgeRelay; 3] {
    let tcp_relay = |port, target_port| EdgeRelay {
        balancer: ADDRESS.to_owned(),
        peer: peer.to_owned(),
        udp: false,
        port,
        vm_id: vm.id(),
        target_port,
    };
    let web = tcp_relay(base, 80);
    let dns = EdgeRelay {
        udp: true,
        ..tcp_relay(base + 1, 53)
    };
    let health_check = tcp_relay(base + 2, 8080);
    [web, dns, health_check]
}

/// Makes the first node balance `ADDRESS` over its own guest `near` and the second node's guest `far`.
fn set_balancer_plan(node1: &Node, near: &Vm, far: &Vm, allowed_source: &str) {
    let backend = |vm: &Vm, base: u32, peer: &str| EdgeBackend {
        vm_id: vm.id(),
        peer: peer.to_owned(),
        relay_ports: vec![base, base + 1],
        check_relay_port: base + 2,
    };

    let balancer = EdgeBalancer {
        listeners: vec![
            EdgeListener { udp: false, port: 80 },
            EdgeListener { udp: true, port: 53 },
        ],
        backends: vec![
            backend(near, NEAR_RELAY_BASE, SAME_NODE),
            backend(far, FAR_RELAY_BASE, "198.51.100.2"),
        ],
        check: Some(EdgeCheck {
            http_path: "/".to_owned(),
            interval_s: 1,
            timeout_s: 1,
            healthy_threshold: 1,
            unhealthy_threshold: 2,
        }),
        allowed_sources: vec![allowed_source.to_owned()],
    };
    let address = EdgeAddress {
        address: ADDRESS.to_owned(),
        balancer: Some(balancer),
        ..EdgeAddress::default()
    };
    node1.set_plan(&[address], &relays(near, NEAR_RELAY_BASE, SAME_NODE));
}

/// Waits until the backends `near` and `far`, in this order, have these failure reasons.
fn wait_for_health(node: &Node, expected: [&str; 2]) {
    eventually(&format!("the backends are {expected:?}"), || {
        let status = node.routed.edge.status().borrow().clone();
        status.addresses[0]
            .backends
            .iter()
            .map(|backend| backend.reason.as_str())
            .eq(expected)
    });
}

#[test]
fn a_load_balancer_uses_the_healthy_backends_of_both_nodes() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let near = Vm::new("near", SHARED_NETWORK, 5);
    let far = Vm::new("far", PRIVATE_NETWORK, 5);
    node1.run_in_group(&near, "outside");
    node2.run_in_group(&far, "outside");

    // Every client reaches both backends. `near` sees the load balancer's address as the source, and `far`
    // the cluster address of node 1.
    node2.set_plan(&[], &relays(&far, FAR_RELAY_BASE, "198.51.100.1"));
    set_balancer_plan(&node1, &near, &far, "192.0.2.0/24");
    wait_for_health(&node1, [HEALTHY, HEALTHY]);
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

    // Each of these checks cuts `far` off, and then repairs the host.
    host::check_docker_firewall_is_reported(&lan, &node1);
    host::check_filtering_bridge_is_reported(&lan, &node1);
    wait_for_health(&node1, [HEALTHY, HEALTHY]);

    // Only the load balancer may connect to the relays.
    let near_relay = format!("{ADDRESS}:{NEAR_RELAY_BASE}");
    let far_relay = format!("198.51.100.2:{FAR_RELAY_BASE}");
    assert_eq!(lan.greeting(&near_relay), None);
    for relay in [&near_relay, &far_relay] {
        assert_eq!(near.namespace.greeting(relay), None);
    }
    check_failing_backends_and_refused_clients(&lan, &node1, &near, &far);
}

/// Expects that node 1 balances `ADDRESS` over `near` and `far`, and that both are healthy.
fn check_failing_backends_and_refused_clients(lan: &Namespace, node1: &Node, near: &Vm, far: &Vm) {
    // When a backend becomes unhealthy, its UDP flows move, and its TCP connections may finish.
    // The backends take turns, so one of the first few flows goes to `far`.
    let mut flows = std::iter::repeat_with(|| lan.udp("192.0.2.100:53")).take(8);
    let flow = flows
        .find(|flow| query_guest_name(flow).as_deref() == Some("far"))
        .unwrap();
    let draining = lan.wait_for_greeting(WEB, "far 198.51.100.1");
    far.http_status.store(503, Ordering::Relaxed);
    wait_for_health(node1, [HEALTHY, "HTTP status 503"]);
    assert_eq!(query_guest_name(&flow).as_deref(), Some("near"));
    assert!(echoes(&draining));
    for _ in 0..4 {
        assert_eq!(lan.greeting(WEB), Some(format!("near {ADDRESS}")));
    }

    // One backend recovers, and the other stops responding.
    far.http_status.store(204, Ordering::Relaxed);
    near.freeze();
    wait_for_health(node1, ["no response within 1 s", HEALTHY]);
    for _ in 0..4 {
        assert_eq!(lan.greeting(WEB).as_deref(), Some("far 198.51.100.1"));
    }

    // A client outside the allowed sources is refused.
    set_balancer_plan(node1, near, far, "203.0.113.0/24");
    assert_eq!(lan.greeting(WEB), None);

    // Without any healthy backend, the node reports a problem.
    far.freeze();
    node1.wait_for_findings(&["balancer-unhealthy"]);
}
