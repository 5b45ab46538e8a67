//! Tests of external addresses against a real kernel.

mod fixture;
mod host;

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::atomic::Ordering;

use plasmavmc_client::agent::{
    EdgeAddress, EdgeBackend, EdgeBalancer, EdgeCheck, EdgeForward, EdgeListener, EdgeNic, EdgeRelay,
};

use fixture::{CLIENT, Node, Vm, ask, cluster, echoes, eventually, line};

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
fn guest_sends_first(vm: &Vm, stream: &std::net::TcpStream) {
    vm.accepted
        .lock()
        .unwrap()
        .as_mut()
        .unwrap()
        .write_all(b"news\n")
        .unwrap();
    assert_eq!(line(stream).as_deref(), Some("news"));
}

#[test]
fn connections_of_a_floating_ip_survive_migrations_and_a_restart_of_the_agent() {
    for network in [0, 1] {
        let Some((lan, mut one, two)) = cluster() else {
            return;
        };
        let vm = Vm::new("web", network, 5, None);
        one.run(&vm, "outside");
        let before = one.traces();
        one.plan(&[attached(ADDRESS, &vm)], &[]);
        let inbound = lan.reaches(WEB, &format!("web {CLIENT}"));
        let outbound = vm
            .namespace
            .reaches("192.0.2.254:80", &format!("client {ADDRESS}"));

        two.plan(&[attached(ADDRESS, &vm)], &[]);
        assert!(!two.routed.edge.status().borrow().addresses[0].announced);
        vm.migrate(&one, &two);
        assert!(echoes(&inbound) && echoes(&outbound), "network {network}");
        vm.migrate(&two, &one);
        guest_sends_first(&vm, &inbound);
        assert!(echoes(&outbound), "network {network}");

        one.plan(&[], &[]);
        let sorted = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
        assert_eq!(sorted(&one.traces()), sorted(&before));
        one.plan(&[attached(ADDRESS, &vm)], &[]);
        let inbound = lan.reaches(WEB, &format!("web {CLIENT}"));
        one.restart_agent();
        guest_sends_first(&vm, &inbound);
        lan.sh("ip neighbor flush all");
        lan.reaches(WEB, &format!("web {CLIENT}"));
    }
}

#[test]
fn a_floating_ip_obeys_security_groups_and_moves_with_its_flows() {
    let Some((lan, one, two)) = cluster() else { return };
    // The same address in two private networks.
    let first = Vm::new("first", 1, 5, None);
    let second = Vm::new("second", 2, 5, None);
    let shared = Vm::new("shared", 0, 5, None);
    let far = Vm::new("far", 0, 6, None);
    one.run(&first, "client");
    one.run(&second, "outside");
    one.run(&shared, "outside");
    two.run(&far, "outside");
    one.plan(&[attached(ADDRESS, &first)], &[]);
    lan.reaches(WEB, &format!("first {CLIENT}"));
    for other in [&two.namespace, &second.namespace] {
        assert_eq!(other.greeting(WEB), None);
    }
    let flow = lan.udp("192.0.2.100:53");
    assert_eq!(ask(&flow).as_deref(), Some("first"));

    one.plan(
        &[attached(ADDRESS, &second), attached("192.0.2.101", &shared)],
        &[],
    );
    assert_eq!(ask(&flow).as_deref(), Some("second"));
    // The flow also moves if the old rules are unknown, as after a repair.
    one.routed.edge.state.blocking_lock().flows = Some(super::Flows::default());
    one.plan(&[attached(ADDRESS, &first)], &[]);
    assert_eq!(ask(&flow).as_deref(), Some("first"));
    one.plan(
        &[attached(ADDRESS, &second), attached("192.0.2.101", &shared)],
        &[],
    );
    far.namespace.reaches(WEB, "second 192.0.2.2");
    shared.namespace.reaches(WEB, "second 192.0.2.101");
    for near in [&one.namespace, &first.namespace, &second.namespace] {
        near.reaches(WEB, &format!("second {ADDRESS}"));
    }

    // Translating the node's own address or its router's would cut it off.
    one.plan(&[attached("192.0.2.1", &second), attached(CLIENT, &first)], &[]);
    let status = one.routed.edge.status().borrow().clone();
    assert!(
        status
            .addresses
            .iter()
            .all(|address| address.problem.contains("remove it from the pool"))
    );
    one.namespace.reaches("192.0.2.254:80", "client 192.0.2.1");
    assert_eq!(ask(&flow), None);
}

#[test]
fn an_ipv6_floating_ip_is_announced_and_survives_a_migration() {
    let Some((lan, one, two)) = cluster() else { return };
    let vm = Vm::new("web", 1, 5, Some("fd00:1::a00:5"));
    one.run(&vm, "outside");
    vm.namespace
        .sh("ip -6 route replace default via fd00:1::1 dev eth0 metric 1");
    for node in [&one, &two] {
        node.plan(&[attached("2001:db8::100", &vm)], &[]);
    }
    let inbound = lan.reaches("[2001:db8::100]:80", "web 2001:db8::254");
    vm.namespace.reaches("[2001:db8::254]:80", "client 2001:db8::100");
    one.namespace.reaches("[2001:db8::100]:80", "web 2001:db8::100");
    vm.migrate(&one, &two);
    assert!(echoes(&inbound));
}

#[test]
fn a_node_without_its_lease_answers_until_another_node_announces_the_address() {
    let Some((lan, one, two)) = cluster() else { return };
    let old = Vm::new("old", 0, 5, None);
    let new = Vm::new("new", 0, 6, None);
    one.run(&old, "outside");
    two.run(&new, "outside");
    one.plan(&[attached(ADDRESS, &old)], &[]);
    one.routed.edge.set_lease(false);
    lan.sh("ip neighbor flush all");
    lan.reaches(WEB, &format!("old {CLIENT}"));
    two.plan(&[attached(ADDRESS, &new)], &[]);
    lan.reaches(WEB, &format!("new {CLIENT}"));
    // Once the new owner has dropped the address, any response would come from the old owner.
    two.plan(&[], &[]);
    eventually("the old node stops responding", || {
        lan.sh("ip neighbor flush all");
        lan.greeting(WEB).is_none()
    });
}

#[test]
fn port_forwards_reach_guests_on_both_nodes_with_the_clients_address() {
    let Some((lan, one, two)) = cluster() else { return };
    let near = Vm::new("near", 0, 5, None);
    let far = Vm::new("far", 1, 5, None);
    one.run(&near, "outside");
    two.run(&far, "outside");
    // `nodes` holds the numbers of the nodes that run the two guests.
    let plan = |node: &Node, own: u8, nodes: [u8; 2]| {
        let forward = |vm: &Vm, at: u8, udp, (first_port, last_port), target_port| EdgeForward {
            udp,
            first_port,
            last_port,
            target_port,
            nic: nic(vm),
            peer: if at == own {
                String::new()
            } else {
                format!("198.51.100.{at}")
            },
        };
        let address = EdgeAddress {
            address: ADDRESS.to_owned(),
            forwards: vec![
                forward(&near, nodes[0], false, (8001, 8001), 80),
                forward(&far, nodes[1], false, (8002, 8002), 80),
                forward(&far, nodes[1], true, (50, 60), 50),
            ],
            announce_forwards: own == 1,
            ..EdgeAddress::default()
        };
        node.plan(&[address], &[]);
    };
    plan(&one, 1, [1, 2]);
    plan(&two, 2, [1, 2]);
    lan.reaches("192.0.2.100:8001", &format!("near {CLIENT}"));
    near.namespace.reaches("192.0.2.100:8002", "far 198.51.100.1");
    far.namespace.reaches("192.0.2.100:8001", "near 198.51.100.2");
    assert_eq!(ask(&lan.udp("192.0.2.100:53")).as_deref(), Some("far"));
    assert_eq!(lan.greeting(WEB), None);

    let stream = lan.reaches("192.0.2.100:8002", &format!("far {CLIENT}"));
    far.migrate(&two, &one);
    guest_sends_first(&far, &stream);
    far.migrate(&one, &two);
    assert!(echoes(&stream));
}

#[test]
fn a_load_balancer_uses_the_healthy_backends_of_both_nodes() {
    let Some((lan, one, two)) = cluster() else { return };
    let near = Vm::new("near", 0, 5, None);
    let far = Vm::new("far", 1, 5, None);
    one.run(&near, "outside");
    two.run(&far, "outside");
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
        one.plan(&[address], &relays(&near, 61_000, ""));
    };
    two.plan(&[], &relays(&far, 61_010, "198.51.100.1"));
    plan("192.0.2.0/24");
    let has_health = |expected: [&str; 2]| {
        eventually(&format!("the backends are {expected:?}"), || {
            let status = one.routed.edge.status().borrow().clone();
            status.addresses[0]
                .backends
                .iter()
                .map(|backend| backend.reason.as_str())
                .eq(expected)
        });
    };
    has_health(["", ""]);
    for client in [&lan, &near.namespace, &far.namespace, &one.namespace] {
        client.reaches(WEB, &format!("near {ADDRESS}"));
        client.reaches(WEB, "far 198.51.100.1");
    }
    // Rewriting the rules deletes connections that they did not translate. Balanced connections keep their
    // backend.
    let balanced = ["far 198.51.100.1", &format!("near {ADDRESS}")].map(|backend| lan.reaches(WEB, backend));
    one.namespace.block_on(one.routed.edge.restore_rules());
    assert!(balanced.iter().all(echoes));
    host::docker_is_reported(&lan, &one);
    host::a_filtering_bridge_is_reported(&lan, &one);
    has_health(["", ""]);
    // Only the load balancer may connect to the relays.
    assert_eq!(lan.greeting("192.0.2.100:61000"), None);
    for relay in ["192.0.2.100:61000", "198.51.100.2:61010"] {
        assert_eq!(near.namespace.greeting(relay), None);
    }

    let mut flows = std::iter::repeat_with(|| lan.udp("192.0.2.100:53")).take(8);
    let flow = flows.find(|flow| ask(flow).as_deref() == Some("far")).unwrap();
    let draining = lan.reaches(WEB, "far 198.51.100.1");
    far.http_status.store(503, Ordering::Relaxed);
    has_health(["", "HTTP status 503"]);
    assert_eq!(ask(&flow).as_deref(), Some("near"));
    assert!(echoes(&draining));
    for _ in 0..4 {
        assert_eq!(lan.greeting(WEB), Some(format!("near {ADDRESS}")));
    }
    far.http_status.store(204, Ordering::Relaxed);
    near.freeze();
    has_health(["no response within 1 s", ""]);
    for _ in 0..4 {
        assert_eq!(lan.greeting(WEB).as_deref(), Some("far 198.51.100.1"));
    }
    plan("203.0.113.0/24");
    assert_eq!(lan.greeting(WEB), None);
    far.freeze();
    one.reports(&["balancer-unhealthy"]);
}
