//! Tests that a private network's gateway does not shadow a real host that has the same address behind a
//! router.

use std::net::UdpSocket;

use super::packets::{icmp, udp};
use super::{Node, TapEndpoint, Variant, WAIT_TIMEOUT, open_group, shell};
use crate::net::routed::tap_name;

// ICMP message types.
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST6: u8 = 128;

#[test]
fn a_private_gateway_hides_no_real_host() {
    for ipv6 in [false, true] {
        Variant { ipv6, nic: 0 }.run("tests::gateway::inside");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test above in a network namespace of its own"]
async fn inside() {
    let variant = Variant::current();
    let dir = tempfile::tempdir().unwrap();
    let router = TapEndpoint::outside();
    let node = Node::start("node01", dir.path()).await;
    node.set_groups(vec![open_group()]).await;

    // Two guests in private network 1. The real host behind the router has the address of their gateway.
    let member = variant.private_guest("member", 1, 5);
    let other = variant.private_guest("other", 1, 6);
    let gateway_address = variant.gateway(&member);
    shell(&format!("ip route add {gateway_address} via {}", router.address));

    // An older agent assigned the gateway's address to each tap, which would hide the real host. Leave such a
    // tap for the agent to take over.
    let tap = tap_name(&other.id);
    plasmavmc_hypervisor::tap::create(&tap, false).unwrap();
    shell(&format!(
        "ip link set {tap} up; ip address add {gateway_address} dev {tap}"
    ));
    node.plug(&other, "open").await;
    let member = node.plug(&member, "open").await;
    let shared = node.plug(&variant.shared_guest("shared", 5), "open").await;

    // The node and guests of other networks reach the real host.
    let route = shell(&format!("ip route get {gateway_address}"));
    assert!(route.contains("dev out0"), "{route}");
    let packet = udp(
        (shared.address, 999),
        (gateway_address, 2049),
        "for the real host",
    );
    shared
        .assert_arrives(&shared.frame(&packet), &router, b"for the real host")
        .await;
    // The real host's packets reach the node: they are not dropped as coming from a local address.
    let node_address = if variant.ipv6 { "2001:db8::1" } else { "192.0.2.1" };
    let socket = UdpSocket::bind((node_address, 1000)).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    router.send_frame(&router.frame(&udp(
        (gateway_address, 2049),
        (socket.local_addr().unwrap().ip(), 1000),
        "reply",
    )));
    let (_, sender) = socket.recv_from(&mut [0; 16]).unwrap();
    assert_eq!(sender.ip(), gateway_address);

    // The network's own guests reach their gateway, also after a neighbor has left. The echo reply returns
    // the text to the sender.
    node.routed.detach(&other.id).await.unwrap();
    let ping = icmp(
        if variant.ipv6 { ECHO_REQUEST6 } else { ECHO_REQUEST },
        member.address,
        gateway_address,
        b"\0\0\0\0for the gateway",
    );
    member
        .assert_arrives(&member.frame(&ping), &member, b"for the gateway")
        .await;
    assert!(!router.has_received(b"for the gateway"));

    // An older agent must still be able to assign the gateway's address after a downgrade.
    shell(&format!(
        "ip address replace {gateway_address} dev {} nodad",
        tap_name(&member.guest.id)
    ));
    UdpSocket::bind((gateway_address, 0)).unwrap();

    // Once the last guest has left, only the route to the real host remains.
    node.routed.detach(&member.guest.id).await.unwrap();
    let routes = shell("ip route show table all");
    assert_eq!(
        routes.matches(&format!("{gateway_address} ")).count(),
        1,
        "{routes}"
    );
    node.stop().await;
}
