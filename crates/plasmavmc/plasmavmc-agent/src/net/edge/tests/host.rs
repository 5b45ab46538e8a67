//! Tests of a node's own network: repairs, findings, and port forwards on the node's address.
//!
//! The client is 192.0.2.254. Node N is 192.0.2.N on the LAN, and 198.51.100.N on the cluster link. A guest's
//! number is the last byte of its address. A *greeting* is a server's name and the client address that it
//! sees. A *finding* is a problem that `hearth status` shows. `WEB` is port 80 of the external address
//! `ADDRESS`. A guest called `near` runs on node 1, and one called `far` on node 2.

use std::net::TcpListener;
use std::time::Instant;

use plasmavmc_client::agent::{EdgePlan, HostNetworks, Overlay, OverlayPeer};
use test_env::wait;

use super::*;
use crate::net::private_network::RoutingRules;
use crate::net::routed::tap_name;

/// Script that prints the kernel state which the agent sets up, without the values that differ between runs.
const DUMP_STATE: &str = r#"
    {
      # Devices and addresses.
      ip -o link | cut -d' ' -f2-7 | sed 's/NO-CARRIER,//'
      ip -o address show scope global | cut -d: -f2-
      # Routes, proxied neighbors, and the tunnels' default destinations.
      ip -4 route show table all
      ip -6 route show table all | grep fd00
      ip -6 neighbor show proxy
      bridge fdb | grep ^00:00
      # Qdiscs, and the filters of the guests' taps.
      tc qdisc | cut -d' ' -f2,5
      for tap in $(ip -o link | grep -o 'hv[0-9a-f]\{12\}'); do
        tc filter show dev $tap
        tc filter show dev $tap ingress
      done
      # Sysctls, each with its file name.
      cd /proc/sys/net
      grep . ipv4/conf/[eh]*/forwarding ipv4/conf/*/proxy_arp ipv?/fwmark_reflect ipv6/conf/all/forwarding
      # The firewall, without set elements and without its generation number (in marks that start with 4847).
      nft -s list ruleset | grep -v '4847\|generation_\|elements\|^\s*"'
    } | sed 's/index [0-9]*//' | sort
    # Routing rules are not sorted, because their order matters.
    ip rule
    ip -6 rule"#;

/// Commands that break the host's network, each of which causes a kernel event. `TAP` is replaced with the
/// tap of a guest on a private network.
const FAULTS: &[&str] = &[
    // Devices. `hx1` is the tunnel of network 1, and `hl...b` is the veth through which the node reaches its
    // own external addresses.
    "ip link set eth1 down; ip link set eth1 up",
    "ip link set TAP down",
    "ip link set TAP down; ip link set TAP up",
    "ip link set TAP mtu 1300",
    "ip address flush dev TAP",
    "ip link delete hx1",
    "ip link set $(ip -o link | grep -o -m1 'hl........b') down",
    // Routing. 0x48480001 is the table of network 1, and 0x48470000 marks packets that the firewall has not
    // checked.
    "ip route delete 10.77.0.0/16; ip rule delete table 0x48480001; ip -6 rule delete table 0x48480001",
    "ip route flush table 0x48480001; ip -6 route flush table 0x48480001",
    "ip rule delete fwmark 0x48470000/0xffff0000",
    // Sysctls and traffic control.
    "cd /proc/sys/net; echo 0 | tee ipv?/fwmark_reflect ipv4/conf/*/proxy_arp ipv4/conf/[eh]*/forwarding ipv6/conf/all/forwarding",
    "tc qdisc delete dev TAP root; tc qdisc delete dev TAP ingress",
    // The firewall.
    "nft flush ruleset",
    "nft insert rule inet hearth_node1 TAP_receives accept",
    "nft 'add chain inet hearth_node1.edge more { type filter hook forward priority 0; policy drop; }'",
    "nft delete table inet hearth_node1.overlay",
    "nft add table inet hearth_node1.bridged",
];

/// Connects the nodes' private networks through tunnels. With `tunnel_shared`, the shared network uses one
/// too.
fn set_overlay(nodes: [&Node; 2], tunnel_shared: bool) {
    let peers = [1, 2].map(|number| OverlayPeer {
        node: format!("node{number}"),
        address: format!("198.51.100.{number}"),
        ..Default::default()
    });
    let networks = HostNetworks {
        overlay: Some(Overlay {
            peers: peers.into(),
            tunnel_shared,
            ..Default::default()
        }),
        ..Default::default()
    };
    for node in nodes {
        node.namespace
            .block_on(node.routed.set_host_networks(networks.clone()))
            .unwrap();
    }
}

/// Runs one periodic repair pass, which `count_now` does before it reads the drop counters.
fn run_repair_pass(node: &Node) {
    node.namespace.block_on(node.routed.count_now());
}

/// Returns the networks in which a node's probe gets a reply from the other node.
fn reachable_networks(node: &Node) -> Vec<u16> {
    let probes = node.namespace.block_on(node.routed.probe_networks());
    probes
        .iter()
        .filter(|probe| !probe.responders.is_empty())
        .map(|probe| probe.network)
        .collect()
}

#[test]
fn host_faults_are_repaired_on_kernel_events_or_reported() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let mut private = Vm::dual_stack("private", PRIVATE_NETWORK, 5, "fd00:1::a00:5");
    let shared = Vm::new("shared", SHARED_NETWORK, 5);
    let far_private = Vm::new("far", PRIVATE_NETWORK, 6);
    let far_shared = Vm::new("far", SHARED_NETWORK, 6);
    // A rate limit adds qdiscs, which must be repaired too.
    private.guest.options.ingress_bits_per_second = 100_000_000;
    let tunnel_shared = false;
    set_overlay([&node1, &node2], tunnel_shared);
    // Without polling, only kernel events can trigger the repairs.
    node1.namespace.block_on(node1.routed.disable_polling());
    for (node, vm) in [
        (&node1, &private),
        (&node1, &shared),
        (&node2, &far_private),
        (&node2, &far_shared),
    ] {
        node.run_in_group(vm, "all");
    }
    node1.set_plan(&[attached(ADDRESS, &private)], &[]);

    let check_connectivity = || {
        private.namespace.wait_for_greeting("10.0.0.6:80", "far 10.0.0.5");
        shared
            .namespace
            .wait_for_greeting("10.77.0.6:80", "far 10.77.0.5");
        lan.wait_for_greeting(WEB, &format!("private {CLIENT}"));
    };

    // Injects each fault, and waits until the kernel's state is as before.
    let tap = tap_name(&private.guest.id);
    let check_repairs = |faults: &[&str]| {
        check_connectivity();
        run_repair_pass(&node1);
        let before = node1.namespace.sh(DUMP_STATE);
        for fault in faults {
            // Keep the agent from repairing the fault before the test has seen its effect.
            let reconciler_guard = node1.namespace.block_on(node1.routed.exclude_reconciler());
            node1.namespace.sh(&fault.replace("TAP", &tap));
            assert_ne!(node1.namespace.sh(DUMP_STATE), before, "{fault}");
            drop(reconciler_guard);
            let started = Instant::now();
            wait::until(&format!("{fault} is repaired"), fixture::WAIT_TIMEOUT, || {
                // Read the state between two reconciler passes, so that no partial change is visible.
                let _reconciler_guard = node1.namespace.block_on(node1.routed.exclude_reconciler());
                let now = node1.namespace.sh(DUMP_STATE);
                wait::require(now == before, || {
                    let now_lines: BTreeSet<&str> = now.lines().collect();
                    let before_lines: BTreeSet<&str> = before.lines().collect();
                    let unexpected = &now_lines - &before_lines;
                    let missing = &before_lines - &now_lines;
                    format!("{unexpected:#?} instead of {missing:#?}")
                })
            });
            println!("repaired within {:?}: {fault}", started.elapsed());
            check_connectivity();
        }
        node1.wait_for_findings(&[]);
        assert_eq!(reachable_networks(&node1), [SHARED_NETWORK, PRIVATE_NETWORK]);
    };

    check_repairs(FAULTS);

    // A tunnel for the shared network adds the device `hx0` and a routing rule with priority 999.
    let tunnel_shared = true;
    set_overlay([&node1, &node2], tunnel_shared);
    check_repairs(&["ip link set hx0 down", "ip rule delete priority 999"]);

    check_blocked_tunnel_is_detected(&node1, &node2, &private);
    check_lost_carrier_is_reported(&lan, &node1);
    check_deleted_tap_is_reported(&node1, &private, &tap);
}

/// The probes of both nodes detect a firewall that drops tunnel packets.
fn check_blocked_tunnel_is_detected(node1: &Node, node2: &Node, private: &Vm) {
    // 14789 is the tunnels' UDP port.
    node2
        .namespace
        .sh("nft 'table ip wall { chain c { type filter hook input priority 0; udp dport 14789 drop; }; }'");
    assert_eq!(private.namespace.greeting("10.0.0.6:80"), None);
    assert_eq!(reachable_networks(node1), Vec::<u16>::new());
    assert_eq!(reachable_networks(node2), Vec::<u16>::new());
}

/// An uplink without carrier is reported, even after it has lost its address.
fn check_lost_carrier_is_reported(lan: &Namespace, node1: &Node) {
    let unreachable = || node1.routed.edge.status().borrow().unreachable.clone();
    // `lan1` is the LAN's end of the cable to node 1.
    lan.sh("ip link set lan1 down");
    node1.wait_for_findings(&["uplink-down", "address-unreachable"]);

    // Remove the address, as a network manager would, and leave a default route through the cluster link.
    node1
        .namespace
        .sh("ip -4 address flush dev eth0; ip route replace default via 198.51.100.2");
    run_repair_pass(node1);
    assert_eq!(unreachable(), [ADDRESS]);

    // The findings disappear when the address and the carrier return.
    node1.namespace.sh("ip address add 192.0.2.1/24 dev eth0");
    lan.sh("ip link set lan1 up");
    node1.wait_for_findings(&[]);
    assert!(unreachable().is_empty());
}

/// A deleted tap cannot be repaired. It is reported until its port is detached.
fn check_deleted_tap_is_reported(node1: &Node, private: &Vm, tap: &str) {
    node1.namespace.sh(&format!("ip link delete {tap}"));
    node1.wait_for_findings(&["host-network-drift"]);
    node1
        .namespace
        .block_on(node1.routed.detach(&private.guest.id))
        .unwrap();
    node1.wait_for_findings(&[]);
}

/// The reconciler, the edge and the VMs' workers list the kernel's state at the same time.
#[test]
fn concurrent_listings_of_the_host_network_succeed() {
    let Some((_lan, node, _other_node)) = cluster() else {
        return;
    };
    // The kernel needs several datagrams to list this many rules.
    node.namespace
        .sh("seq 1 600 | sed 's/.*/rule add fwmark & table 1/' | ip -batch -");
    let rules = RoutingRules::new(node.routed.netlink.clone(), "other");
    let list_repeatedly = || {
        let keep_others = true;
        node.namespace.block_on(async {
            for _ in 0..25 {
                rules.set(&BTreeSet::new(), keep_others).await.unwrap();
            }
        });
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(list_repeatedly);
        }
    });
}

/// Checks that a Docker-style firewall, which accepts only traffic of taps, is reported because the load
/// balancer cannot reach the other node's backend. Expects that `node` balances `WEB` over `near` and `far`.
pub(super) fn check_docker_firewall_is_reported(lan: &Namespace, node: &Node) {
    node.namespace.sh("iptables -N DOCKER-USER
        iptables -A FORWARD -j DOCKER-USER
        iptables -I DOCKER-USER -i hv+ -j ACCEPT
        iptables -I DOCKER-USER -o hv+ -j ACCEPT
        iptables -P FORWARD DROP");
    // The two backends take turns, so one of two connections goes to `far`.
    for _ in 0..2 {
        assert_ne!(lan.greeting(WEB).as_deref(), Some("far 198.51.100.1"));
    }

    // The finding's remedy is a command, which makes `far` reachable again.
    let forward_drop = node
        .findings()
        .into_iter()
        .find(|finding| finding.check == "forward-drop")
        .unwrap();
    node.namespace
        .sh(forward_drop.remedy.strip_prefix("run: ").unwrap());
    lan.wait_for_greeting(WEB, "far 198.51.100.1");
    node.wait_for_findings(&[]);
}

/// Moves the node's LAN address to a bridge that passes frames to the firewall, routes to the other node
/// through it, and checks that this is reported. Expects that `node` balances `WEB` over `near` and `far`.
pub(super) fn check_filtering_bridge_is_reported(lan: &Namespace, node: &Node) {
    if !std::path::Path::new("/proc/sys/net/bridge").exists() {
        return test_env::unsupported("bridged networks need the kernel module br_netfilter");
    }
    node.namespace.sh(&format!(
        "echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
         ip link add br0 address $(ip -br link show eth0 | awk '{{ print $3 }}') up type bridge
         ip address flush dev eth0; ip link set eth0 master br0; ip address add 192.0.2.1/24 dev br0
         ip route add default via {CLIENT}; ip route add 198.51.100.2 via 192.0.2.2"
    ));

    // Only the backend on this node is still reachable.
    lan.wait_for_greeting(WEB, &format!("near {ADDRESS}"));
    for _ in 0..2 {
        assert_ne!(lan.greeting(WEB).as_deref(), Some("far 198.51.100.1"));
    }

    // The finding's remedy is a command, which makes `far` reachable again.
    node.wait_for_findings(&["address-unreachable"]);
    node.namespace
        .sh(node.findings()[0].remedy.strip_prefix("run: ").unwrap());
    lan.wait_for_greeting(WEB, "far 198.51.100.1");
    node.wait_for_findings(&[]);
}

#[test]
fn ports_of_a_nodes_own_address_are_forwarded_unless_the_node_listens() {
    let Some((lan, node1, node2)) = cluster() else {
        return;
    };
    let near = Vm::new("near", PRIVATE_NETWORK, 5);
    let far = Vm::new("far", SHARED_NETWORK, 6);
    let closed = Vm::new("closed", SHARED_NETWORK, 7);
    // `closed` accepts only the LAN client. Node 1 itself listens on port 2222.
    node1.run_in_group(&near, "outside");
    node1.run_in_group(&closed, "client");
    node2.run_in_group(&far, "outside");
    let own_service = node1.namespace.enter(|| TcpListener::bind("[::]:2222")).unwrap();
    let forward = |vm: &Vm, port, peer: &str| EdgeForward {
        udp: false,
        first_port: port,
        last_port: port,
        target_port: 80,
        nic: nic(vm),
        peer: peer.to_owned(),
    };
    let set_forwards = |node: &Node, announce_forwards, forwards| {
        let node_addresses = vec![EdgeAddress {
            address: "192.0.2.1".to_owned(),
            forwards,
            announce_forwards,
            ..Default::default()
        }];
        node.namespace.block_on(node.routed.edge.set_plan(EdgePlan {
            node_addresses,
            ..Default::default()
        }));
    };
    // Both nodes get forwards of node 1's address. The flag tells a node whether the address is its own.
    let own_address = true;
    let other_nodes_address = false;
    set_forwards(
        &node1,
        own_address,
        vec![
            forward(&near, 80, SAME_NODE),
            forward(&far, 81, "198.51.100.2"),
            forward(&closed, 82, SAME_NODE),
            forward(&near, 2222, SAME_NODE),
        ],
    );
    set_forwards(&node2, other_nodes_address, vec![forward(&far, 81, SAME_NODE)]);
    check_forwards_work(&lan, &node1, &node2, &near);

    // A port on which the node itself listens is not forwarded.
    let _client = lan
        .enter(|| std::net::TcpStream::connect("192.0.2.1:2222"))
        .unwrap();
    own_service.set_nonblocking(true).unwrap();
    eventually("the node's own service gets the connection", || {
        own_service.accept().is_ok()
    });
    node1.wait_for_findings(&["port-forward-suspended"]);

    // Closing the socket causes no kernel event, so only the periodic pass notices it.
    drop(own_service);
    lan.wait_for_greeting("192.0.2.1:2222", &format!("near {CLIENT}"));

    // Without the plan, nothing is forwarded.
    node1.set_plan(&[], &[]);
    assert_eq!(lan.greeting("192.0.2.1:80"), None);
}

/// The forwards work from the LAN and from the node, subject to security groups.
fn check_forwards_work(lan: &Namespace, node1: &Node, node2: &Node, near: &Vm) {
    for (port, name) in [(80, "near"), (81, "far"), (82, "closed")] {
        lan.wait_for_greeting(&format!("192.0.2.1:{port}"), &format!("{name} {CLIENT}"));
    }
    assert!(echoes(
        &node1
            .namespace
            .wait_for_greeting("192.0.2.1:80", "near 192.0.2.1")
    ));

    // The security group of `closed` refuses both nodes.
    for client in [node1, node2] {
        assert_eq!(client.namespace.greeting("192.0.2.1:82"), None);
    }

    // Outbound connections from the node and its guest still work.
    node1
        .namespace
        .wait_for_greeting("192.0.2.254:80", "client 192.0.2.1");
    near.namespace
        .wait_for_greeting("192.0.2.254:80", "client 192.0.2.1");

    // nft can load its own listing of the rules again.
    node1
        .namespace
        .sh("(echo flush ruleset; nft list ruleset) | nft --check -f -");
}
