//! Tests that a private network's gateway does not shadow a real host that has the same address behind a
//! router.

use std::net::UdpSocket;

use super::packets::{icmp, udp};
use super::{LIMIT, Node, Variant, Wire, open, shell};
use crate::net::routed::tap_name;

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
    let router = Wire::outside();
    let node = Node::start("node01", dir.path()).await;
    node.tell(vec![open()]).await;
    let member = variant.member("member", 1, 5);
    let other = variant.member("other", 1, 6);
    let real = variant.gateway(&member);
    shell(&format!("ip route add {real} via {}", router.address));
    // Set up the tap as an older agent would have left it.
    let tap = tap_name(&other.id);
    plasmavmc_hypervisor::tap::create(&tap, false).unwrap();
    shell(&format!("ip link set {tap} up; ip address add {real} dev {tap}"));
    node.plug(&other, "open").await;
    let member = node.plug(&member, "open").await;
    let shared = node.plug(&variant.neighbor("shared", 5), "open").await;

    let route = shell(&format!("ip route get {real}"));
    assert!(route.contains("dev out0"), "{route}");
    let packet = udp((shared.address, 999), (real, 2049), "for the real host");
    shared
        .arrives(&shared.frame(&packet), &router, b"for the real host")
        .await;
    let socket = UdpSocket::bind((if variant.ipv6 { "2001:db8::1" } else { "192.0.2.1" }, 1000)).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    router.send_frame(&router.frame(&udp(
        (real, 2049),
        (socket.local_addr().unwrap().ip(), 1000),
        "reply",
    )));
    assert_eq!(socket.recv_from(&mut [0; 16]).unwrap().1.ip(), real);

    // The network's own guests reach their gateway, also after a neighbor has left.
    node.routed.detach(&other.id).await.unwrap();
    let ping = icmp(
        if variant.ipv6 { 128 } else { 8 },
        member.address,
        real,
        b"\0\0\0\0for the gateway",
    );
    member
        .arrives(&member.frame(&ping), &member, b"for the gateway")
        .await;
    assert!(!router.has_heard(b"for the gateway"));
    // An older agent must still be able to assign the gateway's address after a downgrade.
    shell(&format!(
        "ip address replace {real} dev {} nodad",
        tap_name(&member.guest.id)
    ));
    UdpSocket::bind((real, 0)).unwrap();
    node.routed.detach(&member.guest.id).await.unwrap();
    let routes = shell("ip route show table all");
    assert_eq!(routes.matches(&format!("{real} ")).count(), 1, "{routes}");
    node.stop().await;
}
