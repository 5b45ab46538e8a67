//! Tests that an uplink moves into a bridge and back, and that the host stays reachable if the move fails.
//!
//! The uplink is the host's interface `eth0`. The agent creates the bridge `hbr-eth0`, and moves the
//! addresses and routes there. A separate shell process performs the move, and rolls it back unless the agent
//! confirms that the neighbors still reply. `apply_network` returns the network's error, or `""` on success.

use plasmavmc_client::agent::BridgedNetwork;

use super::bridged::{apply_network, host_network, network, set_networks, set_up, start, until};
use super::*;
use crate::net::isolation_tests::in_namespace;
use crate::net::restore_host;

/// Connects `eth0` to a router, and gives it varied addresses and routes that the move must preserve. The
/// last line waits until the link is up.
const HOST_SETUP: &str = "
    mount -t tmpfs run /run
    ip netns add router
    ip link add eth0 up mtu 1400 type veth peer name eth0 netns router
    ip -n router address add 192.0.2.254/24 dev eth0
    ip -n router address add fe80::1/64 dev eth0 nodad
    ip -n router address add 2001:db8::fe/64 dev eth0 nodad
    ip -n router link set eth0 up
    ip address add 192.0.2.1/24 broadcast + dev eth0
    ip address add 192.0.2.2/24 dev eth0
    ip address add 2001:db8::1/64 dev eth0 nodad
    ip route add default via 192.0.2.254 proto static metric 5 mtu 1300
    ip route add 198.51.100.0/24 via 203.0.113.1 dev eth0 onlink table 7 src 192.0.2.2
    ip route add 203.0.113.0/24 dev eth0
    ip route add default via fe80::1 dev eth0
    ip route add 2001:db8:1::/64 via 2001:db8::fe
    until ip -br link show eth0 | grep -q ' UP ' && ! ip route | grep -q linkdown; do sleep 0.1; done";
/// A firewall that drops all IPv4 input from a bridge. The router is still reachable over IPv6.
const BLOCK_BRIDGE_IPV4: &str =
    "nft 'table ip host { chain input { type filter hook input priority 0; iifname \"hbr*\" drop; }; }'";

#[test]
fn an_uplink_is_bridged_without_cutting_off_the_host() {
    in_namespace("tests::uplink::inside");
}

#[test]
fn agents_of_one_machine_share_an_uplink() {
    in_namespace("tests::uplink::shared_inside");
}

/// Returns a network on `eth0`. Each new configuration of the network has a higher generation.
fn uplink_in_generation(generation: u64) -> BridgedNetwork {
    BridgedNetwork {
        uplink: true,
        generation,
        ..network("eth0")
    }
}

fn assert_host_reachable() {
    shell("ip netns exec router ping -c 1 -w 20 192.0.2.1");
}

/// Lists the host's routes, without link-local ones and without the transient flag `linkdown`.
fn routes() -> String {
    shell("ip -4 route show table all | sort; ip -6 route | grep -v ^fe80 | sort").replace(" linkdown", "")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `an_uplink_is_bridged_without_cutting_off_the_host` in a network namespace of its own"]
async fn inside() {
    set_up(HOST_SETUP);
    let dir = tempfile::tempdir().unwrap();
    let without_agent = host_network();
    let node = start(dir.path()).await;
    let before_move = host_network();
    let routes_before = routes();

    // The move keeps all routes and the MTU. Deleting the network undoes the move.
    assert_eq!(apply_network(&node, uplink_in_generation(1)).await, "");
    assert_eq!(routes(), routes_before.replace("eth0", "hbr-eth0"));
    assert!(shell("ip link show hbr-eth0").contains("mtu 1400"));
    assert_host_reachable();
    check_broken_bridge_is_repaired(&routes_before).await;
    set_networks(&node, Vec::new()).await;
    until("the deleted network is undone", || host_network() == before_move).await;
    check_failed_moves(&node, &before_move).await;

    // The agent stops between the move and its confirmation. The rollback must happen without a new agent.
    // Generations 2 to 5 were the failed moves. The firewall keeps the agent from confirming this one.
    shell(BLOCK_BRIDGE_IPV4);
    set_networks(&node, vec![uplink_in_generation(6)]).await;
    until("the routes have moved", || {
        routes().contains("via fe80::1 dev hbr-eth0")
    })
    .await;
    node.stop().await;
    shell("nft delete table ip host");
    until("the move is rolled back", || host_network() == before_move).await;
    assert_host_reachable();

    // Leave a half-finished move, as if the shell process had been killed together with the agent. The next
    // agent must roll back from this state and try again.
    shell(
        "ip link add hbr-eth0 up type bridge && ip link set eth0 master hbr-eth0 && ip -4 address flush dev eth0",
    );
    let node = start(dir.path()).await;
    assert_eq!(apply_network(&node, uplink_in_generation(6)).await, "");
    assert_eq!(routes(), routes_before.replace("eth0", "hbr-eth0"));
    node.stop().await;
    restore_host(dir.path()).await.unwrap();
    assert_eq!(host_network(), without_agent);
    assert_host_reachable();
}

/// The agent repairs a bridge that another program has broken.
async fn check_broken_bridge_is_repaired(routes_before: &str) {
    for fault in [
        "ip link set eth0 nomaster",
        "ip link delete hbr-eth0",
        "ip address add 192.0.2.1/24 broadcast + dev eth0; ip link set eth0 nomaster",
    ] {
        shell(fault);
        until(fault, || {
            // The agent marks its bridge with an alias that starts with this text.
            let is_bridge_marked = shell("ip link").contains("Hearth uplink");
            is_bridge_marked
                && shell("ip link show eth0").contains("master hbr-eth0")
                && routes() == routes_before.replace("eth0", "hbr-eth0")
        })
        .await;
        assert_host_reachable();
    }
}

/// Each obstacle makes the move fail, and leaves the host as it was.
async fn check_failed_moves(node: &Node, before_move: &str) {
    struct Obstacle<'a> {
        /// The shell command that creates the obstacle.
        setup: &'a str,
        /// Part of the expected error.
        reason: &'a str,
        /// The shell command that removes the obstacle.
        removal: &'a str,
    }
    let block_bridge_ipv6 = BLOCK_BRIDGE_IPV4.replace("table ip", "table ip6");
    let obstacles = [
        Obstacle {
            setup: "ip address add 192.0.2.3/24 dev eth0 valid_lft 600 preferred_lft 600",
            reason: "comes from a DHCP client",
            removal: "ip address delete 192.0.2.3/24 dev eth0",
        },
        Obstacle {
            setup: "nft 'table ip host { chain input { iifname eth0 accept; }; }'",
            reason: "table ip host refers to it by name",
            removal: "nft delete table ip host",
        },
        Obstacle {
            setup: BLOCK_BRIDGE_IPV4,
            reason: "was rolled back: the node no longer reached 192.0.2.254",
            removal: "nft delete table ip host",
        },
        Obstacle {
            setup: &block_bridge_ipv6,
            reason: "was rolled back: the node no longer reached 2001:db8::fe",
            removal: "nft delete table ip6 host",
        },
    ];
    for (generation, obstacle) in (2..).zip(obstacles) {
        shell(obstacle.setup);
        let error = apply_network(node, uplink_in_generation(generation)).await;
        assert!(error.contains(obstacle.reason), "{error}");
        shell(obstacle.removal);
        assert_eq!(host_network(), before_move);
        assert_host_reachable();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `agents_of_one_machine_share_an_uplink` in a network namespace of its own"]
async fn shared_inside() {
    set_up(HOST_SETUP);
    let without_agent = host_network();
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let node1 = Node::start("node01", dirs[0].path()).await;
    let node2 = Node::start("node02", dirs[1].path()).await;
    let node3 = Node::start("node03", dirs[2].path()).await;
    let before_move = host_network();
    let bridged_routes = routes().replace("eth0", "hbr-eth0");
    let apply_to_all = async |generation| {
        let apply_to = |node| apply_network(node, uplink_in_generation(generation));
        let errors: [String; 3] = tokio::join!(apply_to(&node1), apply_to(&node2), apply_to(&node3)).into();
        assert_eq!(errors, ["", "", ""]);
        assert_eq!(routes(), bridged_routes);
        assert_host_reachable();
    };

    // All three agents apply the network at once, and then delete it. An agent lists the uplinks that it uses
    // in `uplinks.json`.
    apply_to_all(1).await;
    for node in [&node1, &node2, &node3] {
        set_networks(node, Vec::new()).await;
    }
    until("the deleted network is undone", || host_network() == before_move).await;
    until("every agent has released the uplink", || {
        dirs.iter().all(|dir| !dir.path().join("uplinks.json").exists())
    })
    .await;

    // The same bridge device stays until its last user has released it.
    apply_to_all(2).await;
    let bridge_index = || shell("ip -o link show hbr-eth0 | cut -d: -f1");
    let original_index = bridge_index();
    for (node, dir) in [node1, node2, node3].into_iter().zip(&dirs) {
        assert_eq!(bridge_index(), original_index);
        assert_eq!(routes(), bridged_routes.clone());
        node.stop().await;
        restore_host(dir.path()).await.unwrap();
        assert_host_reachable();
    }
    assert_eq!(host_network(), without_agent);
}
