//! Tests of IPv6-specific behavior: neighbor discovery, extension headers, DHCPv6 with a real client, and the
//! host's forwarding.
//!
//! The guests Ann and Bob belong to one project. The outer tests start this binary again in a new network
//! namespace, where it runs the ignored `*_inside` tests.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use plasmavmc_client::relay::Origin;

use super::bridged::until;
use super::packets::{
    ALL_NODES, NEIGHBOR_ADVERTISEMENT, REDIRECT, ROUTER_ADVERTISEMENT, fragments, icmp, ndp, udp, with_header,
};
use super::{Node, TapEndpoint, Variant, allow, group, open_group, shell};
use crate::net::guest::Guest;
use crate::net::isolation_tests::three_guests;
use crate::net::restore_host;
use crate::net::routed::tap_name;

const IPV6: Variant = Variant { ipv6: true, nic: 0 };
/// The body of an options header that contains only padding.
const PADDING: [u8; 6] = [1, 4, 0, 0, 0, 0];
const IPV6_HEADER_BYTES: usize = 40;
/// The protocol number of ICMPv6, as a firewall rule takes it.
const ICMPV6: &str = "58";
// Types of IPv6 extension headers.
const ROUTING: u8 = 43;
const DESTINATION_OPTIONS: u8 = 60;

const DHCP6_SERVER_PORT: u16 = 547;
const DHCP6_CLIENT_PORT: u16 = 546;
const SSH_PORT: u16 = 22;
const OPEN_PORT: u16 = 10;
const CLOSED_PORT: u16 = 11;

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Sends `packet` once, and asserts that the sender's own port drops it and counts the drop as `reason`.
/// `victim` must not receive the packet's payload.
async fn assert_dropped_at_sender(
    node: &Node,
    sender: &TapEndpoint,
    packet: &[u8],
    reason: &str,
    victim: &TapEndpoint,
) {
    let payload = &packet[IPV6_HEADER_BYTES..];
    node.assert_dropped(sender, &sender.frame(packet), sender, reason, victim, payload)
        .await;
}

/// Sends `packet` once, and asserts that the receiver's security group drops it. `marker` is the text by
/// which the receiver would recognize the packet.
async fn assert_dropped_at_receiver(
    node: &Node,
    sender: &TapEndpoint,
    packet: &[u8],
    receiver: &TapEndpoint,
    marker: &[u8],
) {
    node.assert_dropped(
        sender,
        &sender.frame(packet),
        receiver,
        "ingress",
        receiver,
        marker,
    )
    .await;
}

#[test]
fn forged_discovery_and_extension_headers_are_dropped() {
    IPV6.run("tests::dual_stack::forgeries_inside");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test above in a network namespace of its own"]
async fn forgeries_inside() {
    // Panics unless this runs in the test's own network namespace.
    Variant::current();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("node01", dir.path()).await;
    let [ann, bob, _] = three_guests(&node, |guest| guest).await;

    // Bob accepts everything from Ann, so only anti-spoofing stops her forged packets.
    let ann_ip = ann.address;
    let bob_ip = bob.address;
    let third_guest_ip = address("fd77::a4d:d");
    let ann_mac = ann.guest.mac;
    // Any six bytes serve as a foreign MAC address.
    let foreign_mac = *b"forged";
    let dhcp_offer = udp((ann_ip, DHCP6_SERVER_PORT), (bob_ip, DHCP6_CLIENT_PORT), "forged");
    // Each row has the drop counter that must rise, and a packet. The receiver recognizes a packet by its
    // payload.
    let forgeries = [
        (
            "router_advert",
            icmp(
                ROUTER_ADVERTISEMENT,
                ann_ip,
                bob_ip,
                b"\0\0\0\0\0\0\0\0\0\0\0\0forged",
            ),
        ),
        (
            "router_advert",
            with_header(
                &icmp(ROUTER_ADVERTISEMENT, ann_ip, bob_ip, b"\0\0\0\0forged"),
                DESTINATION_OPTIONS,
                PADDING,
            ),
        ),
        ("router_advert", icmp(REDIRECT, ann_ip, bob_ip, b"\0\0\0\0forged")),
        (
            "dhcp_server",
            with_header(&dhcp_offer, DESTINATION_OPTIONS, PADDING),
        ),
        // Ann claims that another guest's address, and then her own, is at a foreign MAC address.
        (
            "ndp",
            ndp(
                NEIGHBOR_ADVERTISEMENT,
                foreign_mac,
                ann_ip,
                bob_ip,
                third_guest_ip,
            ),
        ),
        (
            "ndp",
            ndp(NEIGHBOR_ADVERTISEMENT, foreign_mac, ann_ip, bob_ip, ann_ip),
        ),
        // No routing header is allowed.
        (
            "ipv6",
            with_header(&udp((ann_ip, 1), (bob_ip, 9), "forged"), ROUTING, [0; 6]),
        ),
    ];

    // As a control, each forged packet arrives while Ann's rules are removed.
    node.nft(node.flush_anti_spoofing, &ann);
    for (_, packet) in &forgeries {
        ann.assert_arrives(&ann.frame(packet), &bob, &packet[IPV6_HEADER_BYTES..])
            .await;
    }

    // With her rules restored, they are all dropped. So are the packets below, which a router would not pass
    // on to Bob, and which therefore have no control.
    node.routed.rewrite_rules().await;
    let link_local = address("fe80::11");
    let router = address("fe80::1");
    let on_link = [
        (
            "router_advert",
            icmp(ROUTER_ADVERTISEMENT, link_local, ALL_NODES.into(), &[0; 12]),
        ),
        // Ann claims Bob's address, and then the router's.
        (
            "ndp",
            ndp(
                NEIGHBOR_ADVERTISEMENT,
                ann_mac,
                link_local,
                ALL_NODES.into(),
                bob_ip,
            ),
        ),
        (
            "ndp",
            ndp(
                NEIGHBOR_ADVERTISEMENT,
                ann_mac,
                link_local,
                ALL_NODES.into(),
                router,
            ),
        ),
        // She sends as the router, and from a link-local address to another guest.
        ("source", udp((router, 1), (ALL_NODES.into(), 9), "forged")),
        ("source", udp((link_local, 1), (bob_ip, 9), "forged")),
        // She calls the host at its link-local address and at the gateway's.
        ("host", udp((link_local, 1), (router, SSH_PORT), "forged")),
        ("host", udp((ann_ip, 1), (address("fd77::1"), SSH_PORT), "forged")),
    ];
    for (reason, packet) in forgeries.iter().chain(&on_link) {
        assert_dropped_at_sender(&node, &ann, packet, reason, &bob).await;
    }
    ports_are_found_behind_headers(&node, &ann, &bob).await;
    node.stop().await;
}

/// Checks that the rules see the ports behind extension headers and in fragments.
async fn ports_are_found_behind_headers(node: &Node, ann: &TapEndpoint, bob: &TapEndpoint) {
    let rules = vec![allow("udp", OPEN_PORT.into(), "p1/default")];
    node.set_groups(vec![group("p1/default", rules, &[&ann.guest, &bob.guest])])
        .await;
    let udp_behind_header = |port, text: &str| {
        with_header(
            &udp((ann.address, 2), (bob.address, port), text),
            DESTINATION_OPTIONS,
            PADDING,
        )
    };
    let allowed = udp_behind_header(OPEN_PORT, "allowed");
    ann.assert_arrives(&ann.frame(&allowed), bob, b"allowed").await;
    let denied = udp_behind_header(CLOSED_PORT, "denied");
    assert_dropped_at_receiver(node, ann, &denied, bob, b"denied").await;

    // The first fragment holds both the options header and the UDP header. The last argument of `fragments`
    // is the packet's ID.
    let options_header_bytes = 8;
    let both_headers_bytes = 16;
    let [first, second] = fragments(&udp_behind_header(OPEN_PORT, "in pieces"), both_headers_bytes, 1);
    ann.send_frame(&ann.frame(&first));
    ann.assert_arrives(&ann.frame(&second), bob, b"in pieces").await;
    let [first, second] = fragments(
        &udp_behind_header(CLOSED_PORT, "no pieces"),
        both_headers_bytes,
        2,
    );
    ann.send_frame(&ann.frame(&first));
    assert_dropped_at_receiver(node, ann, &second, bob, b"no pieces").await;

    // A first fragment without the UDP header is dropped, because no rule could see the ports.
    let [first, _] = fragments(
        &udp_behind_header(CLOSED_PORT, "headless"),
        options_header_bytes,
        3,
    );
    assert_dropped_at_sender(node, ann, &first, "ipv6", bob).await;
}

/// A child process that is killed when dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A Linux network stack in its own namespace, whose `eth0` is connected to a guest's tap.
struct GuestStack {
    namespace_process: KillOnDrop,
}

impl GuestStack {
    fn plug(guest: &Guest) -> Self {
        // A sleeping process keeps the new namespace alive.
        let namespace_process = KillOnDrop(
            Command::new("unshare")
                .args(["--net", "sleep", "300"])
                .spawn()
                .unwrap(),
        );
        shell("ip tuntap add eth0 mode tap");
        let [inner, outer] =
            ["eth0", &tap_name(&guest.id)].map(|tap| plasmavmc_hypervisor::tap::open(tap).unwrap());
        let pid = namespace_process.0.id();
        let mac = guest.mac_text();
        // Wait until the process has entered its namespace, and move `eth0` there. Without duplicate address
        // detection, the addresses can be used at once.
        shell(&format!(
            "while [ $(readlink /proc/{pid}/ns/net) = $(readlink /proc/$$/ns/net) ]; do sleep 0.05; done
             ip link set eth0 address {mac} netns {pid}
             nsenter -t {pid} -n sh -ec 'echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set eth0 up'"
        ));
        let copy = |from: &File, to: &File| {
            let mut from = from.try_clone().unwrap();
            let mut to = to.try_clone().unwrap();
            std::thread::spawn(move || {
                let mut buffer = [0; 2048];
                while let Ok(length) = from.read(&mut buffer) {
                    let _ = to.write_all(&buffer[..length]);
                }
            });
        };
        copy(&inner, &outer);
        copy(&outer, &inner);
        Self { namespace_process }
    }

    fn pid(&self) -> u32 {
        self.namespace_process.0.id()
    }

    fn run(&self, script: &str) -> String {
        shell(&format!("nsenter -t {} -n sh -ec '{script}'", self.pid()))
    }

    /// Runs dhclient until it is bound, and returns the address, name servers and search domain. Its script
    /// changes nothing outside the namespace.
    async fn lease(&self, dir: &Path) -> String {
        let dir = tempfile::tempdir_in(dir).unwrap();
        let [script, result_file, leases, pid_file] =
            ["script", "bound", "leases", "pid"].map(|name| dir.path().join(name).display().to_string());
        // Once dhclient is bound, the script assigns the address and writes the lease to `result_file`.
        let text = format!(
            "#!/bin/sh\n[ $reason = BOUND6 ] || exit 0\nip addr add $new_ip6_address/$new_ip6_prefixlen dev $interface\n\
             echo $new_ip6_address $new_dhcp6_name_servers $new_dhcp6_domain_search > {result_file}\n"
        );
        std::fs::write(&script, text).unwrap();
        shell(&format!("chmod +x {script}; touch {leases}"));
        until("eth0 has a link-local address", || {
            self.run("ip -6 addr show eth0").contains("fe80")
        })
        .await;
        let client = Command::new("nsenter")
            .args([
                "-t",
                &self.pid().to_string(),
                "-n",
                "dhclient",
                "-6",
                "-d",
                "-cf",
                "/dev/null",
            ])
            .args(["-sf", &script, "-lf", &leases, "-pf", &pid_file, "eth0"])
            .stdin(Stdio::null())
            .spawn();
        let _client = KillOnDrop(client.unwrap());
        let read = || std::fs::read_to_string(&result_file).unwrap_or_default();
        until("dhclient is bound", || read().ends_with('\n')).await;
        read()
    }
}

#[test]
fn dhclient_configures_a_guest() {
    if Command::new("dhclient").arg("--version").output().is_err() {
        return test_env::skip("needs `dhclient` (apt-get install isc-dhcp-client)");
    }
    IPV6.run("tests::dual_stack::dhclient_inside");
}

/// Starts a fake resolver that echoes each query as its response. It asserts that the query comes from the
/// guest 10.0.0.5 in private network 1. Port 9 is where `Node::start` expects its resolver.
fn start_fake_resolver() {
    let socket = UdpSocket::bind("127.0.0.1:9").unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 1024];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            // The agent puts a header with the query's origin in front of the DNS message.
            let (origin, dns_start) = Origin::read(&buffer[..length]).unwrap().unwrap();
            assert_eq!(origin.network, 1);
            assert_eq!(origin.guest.ip().octets(), [10, 0, 0, 5]);
            // Set the DNS header's "response" bit.
            buffer[dns_start + 2] |= 0x80;
            socket.send_to(&buffer[dns_start..length], from).unwrap();
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test above in a network namespace of its own"]
async fn dhclient_inside() {
    let variant = Variant::current();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("node01", dir.path()).await;
    start_fake_resolver();

    // Two guests in private network 1, at 10.0.0.5 (fd10::a00:5) and 10.0.0.6 (fd10::a00:6). The first has a
    // small MTU, and the second is connected by its NIC 1.
    let mut first = variant.private_guest("first", 1, 5);
    first.options.mtu = Some(1400);
    let second = Variant { nic: 1, ..variant }.private_guest("second", 1, 6);

    // The group allows only pings, because neighbor discovery, DHCPv6 and DNS need no rule.
    let any_port = 0;
    let mut pings = group(
        "pings",
        vec![allow(ICMPV6, any_port, "pings")],
        &[&first, &second],
    );
    pings.egress.clone_from(&pings.ingress);
    node.set_groups(vec![pings]).await;
    for guest in [&first, &second] {
        node.routed.attach(guest, &["pings".to_owned()]).await.unwrap();
    }
    let [first, second] = [&first, &second].map(GuestStack::plug);
    check_autoconfiguration(&first, &second, dir.path()).await;
    check_connectivity(&node, &first, &second).await;
    node.stop().await;
}

/// The guests configure themselves through DHCPv6 and router advertisements.
async fn check_autoconfiguration(first: &GuestStack, second: &GuestStack, dir: &Path) {
    let leases = tokio::join!(first.lease(dir), second.lease(dir));
    assert_eq!(leases.0, "fd10::a00:5 fd10::1 default.hearth.internal.\n");
    assert_eq!(leases.1, "fd10::a00:6 fd10::1 default.hearth.internal.\n");
    for stack in [first, second] {
        until("the router advertisement arrives", || {
            stack.run("ip -6 route").contains("fd10::/64")
        })
        .await;
    }
    let routes = first.run("ip -6 route");
    assert!(routes.contains("default via fe80::1"), "{routes}");
    assert!(routes.contains("mtu 1400"), "{routes}");
    assert!(
        !second.run("ip -6 route").contains("default"),
        "only NIC 0 has a default route"
    );
}

async fn check_connectivity(node: &Node, first: &GuestStack, second: &GuestStack) {
    // The guests reach their gateway, each other and the resolver.
    first.run("for to in fd10::1 fe80::1%eth0 fd10::a00:6; do ping -q -c 1 -w 30 $to; done");

    // A fragmented ping. The first try may fail, because the larger fragments exceed the other guest's MTU
    // until the node has sent "packet too big".
    second.run("ping -q -c 1 -w 2 -s 3000 fd10::a00:5 || ping -q -c 1 -w 30 -s 3000 fd10::a00:5");
    let answer = first.run("dig +tries=5 @fd10::1 web.default.hearth.internal AAAA");
    assert!(answer.contains("status: NOERROR"), "{answer}");

    // None of this traffic was counted as dropped.
    for reason in ["ndp", "source", "host", "ingress", "egress"] {
        let drops = node.routed.count_now().await;
        assert!(
            drops.values().all(|counters| counters[reason] == 0),
            "ordinary traffic was dropped: {drops:?}"
        );
    }
}

#[test]
fn the_host_forwards_only_for_guests_and_keeps_its_routes() {
    IPV6.run("tests::dual_stack::host_inside");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test above in a network namespace of its own"]
async fn host_inside() {
    let variant = Variant::current();
    let dir = tempfile::tempdir().unwrap();
    // The host has two links, each with one other host: `uplink` and `neighbor`.
    let uplink = TapEndpoint::outside();
    shell("ip tuntap add lan1 mode tap; ip addr add 2001:db8:1::1/64 dev lan1 nodad; ip link set lan1 up");
    let mut neighbor = variant.shared_guest("lan", 98);
    neighbor.ipv6 = "2001:db8:1::2".parse().ok();
    let neighbor = TapEndpoint::plug_into("lan1", &neighbor);

    // The host learns its default route from a router advertisement.
    let advertisement = icmp(
        ROUTER_ADVERTISEMENT,
        address("fe80::99"),
        ALL_NODES.into(),
        // Hop limit 64, no flags, and a router lifetime of 0x0708 = 1800 s.
        &[64, 0, 0x07, 0x08, 0, 0, 0, 0, 0, 0, 0, 0],
    );
    let has_default_route = || shell("ip -6 route").contains("default via fe80::99");
    until("the host has a default route", || {
        uplink.send_frame(&uplink.frame(&advertisement));
        has_default_route()
    })
    .await;
    // `grep .` prints each file's name with its content.
    let settings = || {
        shell(
            "cd /proc/sys/net/ipv6; grep . fwmark_reflect conf/*/forwarding conf/*/accept_ra conf/*/proxy_ndp",
        )
    };
    let before = settings();

    // The agent turns on forwarding for its guest. The host must keep the route that it has learned.
    let node = Node::start("node01", dir.path()).await;
    node.set_groups(vec![open_group()]).await;
    let guest = node.plug(&variant.private_guest("guest", 1, 5), "open").await;
    assert!(has_default_route());
    guest.assert_udp_arrives(1, &neighbor, 10, "from a guest").await;

    // Traffic between two other hosts is not forwarded: the chain `guests_only` counts and drops it.
    let transit_frame = uplink.udp_frame((uplink.address, 1), &neighbor, 10, "through the host");
    uplink.send_frame(&transit_frame);
    assert!(shell("nft list chain ip6 hearth_node01 guests_only").contains("packets 1 "));
    assert!(!neighbor.has_received(b"through the host"));

    // The administrator makes the host a router, and then reverts that. Each `count_now` runs a repair pass,
    // in which the agent first lifts its restriction and then restores it.
    shell("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
    node.routed.count_now().await;
    uplink
        .assert_arrives(&transit_frame, &neighbor, b"through the host")
        .await;
    shell("echo 0 > /proc/sys/net/ipv6/conf/all/forwarding");
    node.routed.count_now().await;
    guest
        .assert_udp_arrives(2, &neighbor, 10, "from a guest again")
        .await;
    assert!(shell("nft list tables").contains("ip6 hearth_node01"));

    // `restore_host` undoes all of the agent's changes.
    node.stop().await;
    restore_host(dir.path()).await.unwrap();
    assert_eq!(settings(), before);
    assert_eq!(shell("nft list tables"), "");
    assert!(has_default_route());
    assert!(!shell("ip -6 rule").contains("fwmark"));
}
