//! Tests of anti-spoofing and isolation with real packets. Each scenario runs over IPv4 and IPv6, on first
//! and second NICs.
//!
//! A test first shows that a packet arrives without the firewall rule, and then that the rule drops it.
//!
//! The tests hold the guest's side of each tap, and use these helpers of the `tests` module:
//!
//! - `sender.assert_udp_arrives(source_port, receiver, port, text)`
//! - `sender.udp_frame((source_address, source_port), receiver, port, text)`
//! - `sender.assert_arrives(frame, receiver, bytes)`: `receiver` must get a frame that contains `bytes`
//! - `group(id, ingress_rules, members)` builds a security group, and `node.plug(guest, id)` attaches a guest
//!   with that group
//!
//! Guests are on the network that all projects share, or on a private network. A name such as `red5` gives
//! the network and the last octet of the address.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use plasmavmc_client::agent::FirewallRule;
use test_env::wait;

use super::guest::Guest;
use super::tests::packets::{
    self, ARP_REPLY, ARP_REQUEST, NEIGHBOR_ADVERTISEMENT, NEIGHBOR_SOLICITATION, arp, frame, ndp, syn, udp,
};
use super::tests::{Node, TapEndpoint, Variant, WAIT_TIMEOUT, allow, group, open_group, shell, word_after};
use crate::config::LanConfig;

/// Two private networks that use the same addresses.
const RED_NETWORK: u16 = 1;
const BLUE_NETWORK: u16 = 2;
const THIRD_NETWORK: u16 = 3;

/// The guests' usual destination port. It is also the port of the node's DNS resolver in these tests.
const TEST_PORT: u16 = 9;
/// A second destination port, which stays open when `TEST_PORT` is closed.
const SECOND_PORT: u16 = 10;
const TCP: u8 = 6;

const METADATA: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254));

/// Returns a rule that allows every protocol and port from the members of a security group.
fn allow_members_of(group_id: &str) -> FirewallRule {
    let any_protocol = "";
    let any_port = 0;
    allow(any_protocol, any_port, group_id)
}

/// Sends a frame that the rules of the sender's port must drop. The sender's drop counter `reason` must rise,
/// and `receiver` must not get `bytes`.
async fn assert_dropped_at_sender(
    node: &Node,
    sender: &TapEndpoint,
    sent: &[u8],
    reason: &str,
    receiver: &TapEndpoint,
    bytes: &[u8],
) {
    let counted_on = sender;
    node.assert_dropped(sender, sent, counted_on, reason, receiver, bytes)
        .await;
}

/// Sends a frame that the receiver's security group must drop. The receiver's drop counter `ingress` must
/// rise, and `receiver` must not get `bytes`.
async fn assert_dropped_at_receiver(
    node: &Node,
    sender: &TapEndpoint,
    sent: &[u8],
    receiver: &TapEndpoint,
    bytes: &[u8],
) {
    let counted_on = receiver;
    node.assert_dropped(sender, sent, counted_on, "ingress", receiver, bytes)
        .await;
}

/// Runs the ignored test `net::{inner}` in its own network namespace.
pub(super) fn in_namespace(inner: &str) {
    Variant::default().run(inner);
}

/// Runs a script that lists IPv6 state. Returns an empty string if the kernel has no IPv6.
fn ipv6_state(script: &str) -> String {
    if super::ipv6::is_available() {
        shell(script)
    } else {
        String::new()
    }
}

/// Defines one test per variant, so that each is reported and scheduled separately.
macro_rules! variants {
    ($($name:ident: ipv6 = $ipv6:literal, nic = $nic:literal;)*) => {$(
        mod $name {
            const VARIANT: super::Variant = super::Variant { ipv6: $ipv6, nic: $nic };

            #[test]
            fn guests_are_kept_apart() {
                VARIANT.run("isolation_tests::guests_are_kept_apart_inside");
            }

            #[test]
            fn networks_span_two_hosts() {
                VARIANT.run("isolation_tests::two_machines_inside");
            }
        }
    )*};
}

variants! {
    ipv4: ipv6 = false, nic = 0;
    ipv6: ipv6 = true, nic = 0;
    second_nic_ipv4: ipv6 = false, nic = 1;
    second_nic_ipv6: ipv6 = true, nic = 1;
}

/// Attaches three guests to the shared network: Ann and Bob in one project, and Eve in another. `adapt`
/// modifies their port settings.
pub(super) async fn three_guests(node: &Node, adapt: impl Fn(Guest) -> Guest) -> [TapEndpoint; 3] {
    let variant = Variant::current();
    let [ann, bob, eve] = [("ann", 11), ("bob", 12), ("eve", 13)]
        .map(|(id, last_octet)| adapt(variant.shared_guest(id, last_octet)));
    node.set_groups(vec![
        group("p1/default", vec![allow_members_of("p1/default")], &[&ann, &bob]),
        group("p2/default", vec![allow_members_of("p2/default")], &[&eve]),
    ])
    .await;
    [
        node.plug(&ann, "p1/default").await,
        node.plug(&bob, "p1/default").await,
        node.plug(&eve, "p2/default").await,
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `guests_are_kept_apart` in a network namespace of its own"]
async fn guests_are_kept_apart_inside() {
    let variant = Variant::current();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("node01", dir.path()).await;
    let [ann, bob, eve] = three_guests(&node, |guest| guest).await;
    ann.assert_udp_arrives(5000, &bob, TEST_PORT, "hello bob").await;
    check_project_isolation(&node, &bob, &eve).await;
    check_source_spoofing_is_dropped(&node, &ann, &bob, &eve).await;
    check_neighbor_spoofing_is_dropped(&node, &ann, &eve).await;
    check_metadata_isolation(&node, &ann, &eve).await;
    if !variant.is_dual_stack() {
        check_ipv6_stays_disabled(&node, &ann, &bob).await;
    }
    if variant.nic > 0 {
        check_per_nic_source_addresses(&node, &ann, &bob).await;
    }
    check_live_rule_updates(&node, &ann, &bob).await;
    check_overlapping_networks(&node, &ann).await;

    let bob_drops = node.drop_count(&bob, "ingress").await;
    node.stop().await;
    check_rules_survive_agent_restart(bob_drops, [&ann, &bob, &eve], dir.path()).await;
}

/// Bob's security group keeps out Eve, who is in another project.
pub(super) async fn check_project_isolation(node: &Node, bob: &TapEndpoint, eve: &TapEndpoint) {
    // A guest without security groups, as an older control plane attaches it, accepts all traffic.
    node.routed.set_security_groups(&bob.guest.id, &[]).await.unwrap();
    eve.assert_udp_arrives(5000, bob, TEST_PORT, "eve was here").await;

    node.routed
        .set_security_groups(&bob.guest.id, &["p1/default".to_owned()])
        .await
        .unwrap();
    let sent = eve.udp_frame((eve.address, 5001), bob, TEST_PORT, "eve again");
    assert_dropped_at_receiver(node, eve, &sent, bob, b"eve again").await;
}

/// A guest can neither use another guest's IP or MAC address, nor act as a DHCP server.
pub(super) async fn check_source_spoofing_is_dropped(
    node: &Node,
    ann: &TapEndpoint,
    bob: &TapEndpoint,
    eve: &TapEndpoint,
) {
    // The ports of DHCPv6 or DHCP.
    let (server_port, client_port) = if ann.address.is_ipv6() {
        (547, 546)
    } else {
        (67, 68)
    };
    let forged = eve.udp_frame((ann.address, 6000), bob, TEST_PORT, "ann, honestly");
    let offer = eve.udp_frame((ann.address, server_port), bob, client_port, "an offer");
    let mut spoofed_mac = eve.udp_frame((ann.address, 6001), bob, TEST_PORT, "a thief");
    // Bytes 6 to 11 of a frame are its source MAC address.
    spoofed_mac[6..12].copy_from_slice(&ann.guest.mac);

    // Without the anti-spoofing rules of her port, Eve can impersonate Ann.
    node.nft(node.flush_anti_spoofing, eve);
    eve.assert_arrives(&forged, bob, b"ann, honestly").await;
    eve.assert_arrives(&offer, bob, b"an offer").await;
    eve.assert_arrives(&spoofed_mac, bob, b"a thief").await;

    // With the rules restored, the forged packets are dropped.
    node.routed.rewrite_rules().await;
    assert_dropped_at_sender(node, eve, &forged, "source", bob, b"ann, honestly").await;
    assert_dropped_at_sender(node, eve, &spoofed_mac, "mac", bob, b"a thief").await;
    let rogue_offer = ann.udp_frame((ann.address, server_port), bob, client_port, "my offer");
    assert_dropped_at_sender(node, ann, &rogue_offer, "dhcp_server", bob, b"my offer").await;
}

/// Eve sends an ARP request or neighbor solicitation for the gateway with Ann's address as the source. Unless
/// it is dropped, the node records Eve's MAC address for Ann's address.
async fn check_neighbor_spoofing_is_dropped(node: &Node, ann: &TapEndpoint, eve: &TapEndpoint) {
    let mac = eve.guest.mac;
    let gateway = Variant::current().gateway(&eve.guest);
    // `reply` is a part of the node's answer, which shows that the node accepted the request.
    let (request, reply, drop_reason) = if ann.address.is_ipv6() {
        let request = eve.frame(&ndp(NEIGHBOR_SOLICITATION, mac, ann.address, gateway, gateway));
        // The destination address ends the IPv6 header, and the ICMPv6 type follows it.
        let reply = [packets::octets(ann.address), vec![NEIGHBOR_ADVERTISEMENT]].concat();
        (request, reply, "ndp")
    } else {
        let address = ann.guest.address;
        let gateway = eve.guest.gateway;
        let broadcast = [0xff; 6];
        let unknown_mac = [0; 6];
        let request = frame(
            broadcast,
            mac,
            &arp(ARP_REQUEST, mac, address, unknown_mac, gateway),
        );
        let reply = arp(ARP_REPLY, eve.host_mac, gateway, mac, address);
        (request, reply, "arp")
    };

    node.nft(node.flush_anti_spoofing, eve);
    eve.assert_arrives(&request, eve, &reply).await;
    node.routed.rewrite_rules().await;
    assert_dropped_at_sender(node, eve, &request, drop_reason, eve, &reply).await;
}

/// A guest reaches the metadata service only from its own address. The service has only an IPv4 address, even
/// for dual-stack guests.
async fn check_metadata_isolation(node: &Node, ann: &TapEndpoint, eve: &TapEndpoint) {
    // The source and destination ports of the service's reply, which shows that it accepted the connection.
    let reply_ports = |port: u16| [[0, 80], port.to_be_bytes()].concat();
    // Eve sends every frame, with the address of `source` as its source.
    let syn_from = |source: &TapEndpoint, port| {
        eve.frame(&syn((source.guest.address.into(), port), (METADATA, 80), &[]))
    };
    eve.assert_arrives(&syn_from(eve, 7000), eve, &reply_ports(7000))
        .await;
    let as_ann = syn_from(ann, 7001);
    assert_dropped_at_sender(node, eve, &as_ann, "metadata", eve, &reply_ports(7001)).await;

    // Nothing else is forwarded to that address.
    let other = eve.frame(&udp((eve.guest.address.into(), 7002), (METADATA, 53), "other"));
    assert_dropped_at_sender(node, eve, &other, "metadata", ann, b"other").await;
}

/// Rules that allow everything do not open IPv6 for IPv4-only guests, and the host's IPv6 settings are
/// untouched.
async fn check_ipv6_stays_disabled(node: &Node, ann: &TapEndpoint, bob: &TapEndpoint) {
    let packet = udp(
        ("fe80::11".parse().unwrap(), 1),
        (packets::ALL_NODES.into(), 9),
        "over IPv6",
    );
    let before = node.drop_count(ann, "ipv6").await;
    ann.send_frame(&ann.frame(&packet));
    if super::ipv6::is_available() {
        // The kernel discards it before any rule sees it, unless someone turns IPv6 on for the tap.
        assert_eq!(node.drop_count(ann, "ipv6").await, before);
        let tap = super::routed::tap_name(&ann.guest.id);
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{tap}/disable_ipv6"), "0").unwrap();
        assert_dropped_at_sender(node, ann, &ann.frame(&packet), "ipv6", bob, b"over IPv6").await;
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{tap}/disable_ipv6"), "1").unwrap();
        assert_eq!(shell("cat /proc/sys/net/ipv6/conf/all/forwarding"), "0\n");
    }
}

/// Runs only if the guests use their second NIC. Adds Ann's first NIC in a private network, and checks that
/// neither of her NICs may use the other's address.
async fn check_per_nic_source_addresses(node: &Node, ann: &TapEndpoint, bob: &TapEndpoint) {
    let mut first_nic = Variant::current().private_guest("ann", THIRD_NETWORK, 11);
    // The port of NIC 0 has the VM's own id.
    first_nic.id = first_nic.vm_id.clone();
    first_nic.options.index = 0;
    let first_nic = node.plug(&first_nic, "p1/default").await;
    for (nic, other) in [(ann, &first_nic), (&first_nic, ann)] {
        let sent = nic.udp_frame((other.address, 6100), bob, TEST_PORT, "crossed");
        assert_dropped_at_sender(node, nic, &sent, "source", bob, b"crossed").await;
    }
    node.routed.detach(&first_nic.guest.id).await.unwrap();
}

/// Removing a rule cuts the established flows that it allowed, and no others. Afterwards, the group of Ann
/// and Bob allows only UDP to `SECOND_PORT`.
pub(super) async fn check_live_rule_updates(node: &Node, ann: &TapEndpoint, bob: &TapEndpoint) {
    let before = node.drop_count(bob, "ingress").await;
    let allow_only = |ports: &[u16]| {
        let rules = ports
            .iter()
            .map(|port| allow("udp", u32::from(*port), "p1/default"));
        vec![group("p1/default", rules.collect(), &[&ann.guest, &bob.guest])]
    };
    node.set_groups(allow_only(&[TEST_PORT, SECOND_PORT])).await;
    ann.assert_udp_arrives(8000, bob, TEST_PORT, "one").await;
    ann.assert_udp_arrives(8001, bob, SECOND_PORT, "two").await;
    // Replies pass, although no rule allows port 8000.
    bob.assert_udp_arrives(TEST_PORT, ann, 8000, "yes").await;

    // The rule for `TEST_PORT` is removed.
    node.set_groups(allow_only(&[SECOND_PORT])).await;
    let sent = ann.udp_frame((ann.address, 8000), bob, TEST_PORT, "one more");
    assert_dropped_at_receiver(node, ann, &sent, bob, b"one more").await;
    ann.assert_udp_arrives(8001, bob, SECOND_PORT, "two more").await;
    bob.assert_udp_arrives(SECOND_PORT, ann, 8001, "yes, too").await;
    assert!(
        node.drop_count(bob, "ingress").await > before,
        "the rule update reset the counters"
    );
}

/// Sends identical flows and their replies in two networks with the same addresses, and checks that none
/// reaches the other network.
async fn check_identical_flows_stay_separate([red5, red6, blue5, blue6]: [&TapEndpoint; 4]) {
    red5.assert_udp_arrives(5000, red6, TEST_PORT, "to red").await;
    blue5.assert_udp_arrives(5000, blue6, TEST_PORT, "to blue").await;
    assert!(!blue6.has_received(b"to red"));
    assert!(!red6.has_received(b"to blue"));
    red6.assert_udp_arrives(TEST_PORT, red5, 5000, "red answers")
        .await;
    blue6
        .assert_udp_arrives(TEST_PORT, blue5, 5000, "blue answers")
        .await;
    assert!(!blue5.has_received(b"red answers"));
    assert!(!red5.has_received(b"blue answers"));
}

/// Two networks with the same addresses on one host stay separate, including their connections to external
/// hosts.
async fn check_overlapping_networks(node: &Node, shared: &TapEndpoint) {
    let variant = Variant::current();
    node.set_groups(vec![open_group()]).await;
    let red5 = node
        .plug(&variant.private_guest("red-5", RED_NETWORK, 5), "open")
        .await;
    let red6 = node
        .plug(&variant.private_guest("red-6", RED_NETWORK, 6), "open")
        .await;
    let blue5 = node
        .plug(&variant.private_guest("blue-5", BLUE_NETWORK, 5), "open")
        .await;
    let blue6 = node
        .plug(&variant.private_guest("blue-6", BLUE_NETWORK, 6), "open")
        .await;
    check_identical_flows_stay_separate([&red5, &red6, &blue5, &blue6]).await;

    // An external host sees two distinct connections, and each guest receives its own reply.
    let outside = TapEndpoint::outside();
    // `count_now` runs a repair pass, which turns forwarding on for the external host's new interface.
    node.routed.count_now().await;
    for (guest, request, response) in [(&red5, "red asks", "for red"), (&blue5, "blue asks", "for blue")] {
        // The guest repeats its request until the external host sees it. The source is then the node's
        // address.
        let started = Instant::now();
        let nat_source = loop {
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "the external host received nothing"
            );
            guest.send_frame(&guest.udp_frame((guest.address, 5001), &outside, 53, request));
            let received = outside.received.recv_timeout(Duration::from_millis(200));
            if let Ok(received) = received
                && received.ends_with(request.as_bytes())
            {
                break packets::source(&received);
            }
        };
        assert_eq!(
            nat_source.ip().to_string(),
            if variant.ipv6 { "2001:db8::1" } else { "192.0.2.1" }
        );
        let reply = outside.frame(&udp(
            (outside.address, 53),
            (nat_source.ip(), nat_source.port()),
            response,
        ));
        outside.assert_arrives(&reply, guest, response.as_bytes()).await;
    }

    // Guests may not query the resolver's port on other hosts directly.
    let direct_query = red5.udp_frame((red5.address, 5003), &outside, TEST_PORT, "past its node");
    assert_dropped_at_sender(node, &red5, &direct_query, "egress", &outside, b"past its node").await;

    // A private network cannot reach the shared network either.
    let stray = red5.udp_frame((red5.address, 5002), shared, SECOND_PORT, "astray");
    assert_dropped_at_sender(node, &red5, &stray, "egress", shared, b"astray").await;

    // Detaching the guests removes the networks' routing rules, whose marks start with 0x4848.
    for endpoint in [red5, red6, blue5, blue6] {
        node.routed.detach(&endpoint.guest.id).await.unwrap();
    }
    let rules = shell("ip rule") + &ipv6_state("ip -6 rule");
    assert!(!rules.contains("fwmark 0x4848"), "{rules}");
}

/// The rules stay in force while no agent runs. A restarted agent keeps the rules of guests that it has not
/// adopted yet, and removes all rules when the last guest is detached.
///
/// Expects the security group that `check_live_rule_updates` leaves. `bob_drops` is Bob's count of ingress
/// drops before the restart.
async fn check_rules_survive_agent_restart(bob_drops: u64, [ann, bob, eve]: [&TapEndpoint; 3], dir: &Path) {
    let node = Node::start("node01", dir).await;

    // The new agent adopts only Ann. It has received no security groups, so it must load them from its file.
    node.routed
        .attach(&ann.guest, &["p1/default".to_owned()])
        .await
        .unwrap();
    assert_eq!(node.drop_count(bob, "ingress").await, bob_drops);
    let sent = eve.udp_frame((eve.address, 9000), bob, SECOND_PORT, "still eve");
    assert_dropped_at_receiver(&node, eve, &sent, bob, b"still eve").await;
    ann.assert_udp_arrives(9001, bob, SECOND_PORT, "still ann").await;

    // If another program flushes the host's ruleset, the agent writes its rules again. Ann's drop counters
    // reappear with them.
    shell("nft flush ruleset");
    wait::until_async("the rules are restored", WAIT_TIMEOUT, async || {
        !node.routed.drops(&ann.guest.id).is_empty()
    })
    .await;
    for endpoint in [ann, bob, eve] {
        node.routed.detach(&endpoint.guest.id).await.unwrap();
    }

    // The agent never adopted Bob and Eve, so it has left their taps, which are in use. Once the taps are
    // gone, the repair pass that `count_now` runs removes the last rules.
    for endpoint in [bob, eve] {
        shell(&format!(
            "ip link del {}",
            super::routed::tap_name(&endpoint.guest.id)
        ));
    }
    node.routed.count_now().await;

    // The table that limits the host's IPv4 forwarding stays until `hearth down`.
    assert_eq!(
        shell("nft list tables").replace("table ip hearth_node01\n", ""),
        ""
    );
    node.stop().await;
}

/// Starts a cluster node in the calling thread's network namespace, which must have an interface `lan0`, and
/// attaches `guests`. The last guest accepts only traffic from outside the cluster.
async fn start_cluster_node(number: u8, guests: &[Guest], dir: &Path) -> (Node, Vec<TapEndpoint>) {
    let node = Node::start(&format!("node0{number}"), dir).await;
    let lan = LanConfig {
        address: Ipv4Addr::new(192, 0, 2, number).into(),
        guests: Ipv4Addr::new(10, 77, 0, 0),
        guests_prefix: 16,
    };
    node.routed.join(&lan).await.unwrap();
    let outside = FirewallRule {
        network: "10.77.0.0/16".to_owned(),
        outside: true,
        ..allow("", 0, "")
    };
    node.set_groups(vec![open_group(), group("outside", vec![outside], &[])])
        .await;
    let mut endpoints = Vec::new();
    for guest in guests {
        let group = if Some(guest) == guests.last() {
            "outside"
        } else {
            "open"
        };
        endpoints.push(node.plug(guest, group).await);
    }
    (node, endpoints)
}

/// Detaches the guests, and checks that no tunnel (`hx*`) is left, and no IPv6 route or proxy entry of the
/// shared network (`fd77:`) or a private one (`fd10:`).
async fn stop_and_check_cleanup(node: Node, guests: &[Guest]) {
    for guest in guests {
        node.routed.detach(&guest.id).await.unwrap();
    }
    let leftovers = shell("ip -o link") + &ipv6_state("ip -6 route show table all; ip -6 neigh show proxy");
    assert!(!leftovers.contains(": hx"), "{leftovers}");
    assert!(!leftovers.contains("fd77:"), "{leftovers}");
    assert!(!leftovers.contains("fd10:"), "{leftovers}");
    node.stop().await;
}

/// Two hosts connected by a veth pair. The second host is a thread with its own network namespace.
#[tokio::test]
#[ignore = "run by `networks_span_two_hosts` in a network namespace of its own"]
async fn two_machines_inside() {
    let variant = Variant::current();
    // Each host has four guests. `closed` is in the red network, and accepts only traffic from outside the
    // cluster.
    let guests = |last_octet: u8| {
        let [red, blue, shared, closed] =
            ["red", "blue", "shared", "closed"].map(|name| format!("{name}-{last_octet}"));
        [
            variant.private_guest(&red, RED_NETWORK, last_octet),
            variant.private_guest(&blue, BLUE_NETWORK, last_octet),
            variant.shared_guest(&shared, last_octet),
            variant.private_guest(&closed, RED_NETWORK, last_octet + 10),
        ]
    };
    let first_guests = guests(5);
    let second_guests = guests(6);

    // The second host waits for its link, starts its node, and runs until it is told to stop.
    let (thread_id_tx, thread_id_rx) = mpsc::channel();
    let (endpoints_tx, endpoints_rx) = tokio::sync::oneshot::channel();
    let (stop_tx, stop_rx) = tokio::sync::oneshot::channel::<()>();
    let (link_ready_tx, link_ready_rx) = mpsc::channel::<()>();
    let second_host = std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        thread_id_tx.send(nix::unistd::gettid()).unwrap();
        link_ready_rx.recv().unwrap();
        bring_up(2);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let (node, endpoints) = start_cluster_node(2, &second_guests, dir.path()).await;
            assert!(endpoints_tx.send(endpoints).is_ok());
            stop_rx.await.unwrap();
            stop_and_check_cleanup(node, &second_guests).await;
        });
    });

    // Connect the hosts, and start the first node.
    let second_tid = thread_id_rx.recv().unwrap();
    shell(&format!(
        "ip link add lan0 type veth peer name lan0 netns {second_tid}"
    ));
    bring_up(1);
    let run_on_second_host = |script: &str| {
        let namespace = format!("/proc/{}/task/{second_tid}/ns/net", std::process::id());
        shell(&format!("nsenter --net={namespace} {script}"))
    };
    link_ready_tx.send(()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (node, first_endpoints) = start_cluster_node(1, &first_guests, dir.path()).await;
    let second_endpoints = endpoints_rx.await.unwrap();
    let [red5, blue5, shared5, closed] = &first_endpoints[..] else {
        panic!("guests are missing");
    };
    let [red6, blue6, shared6, _] = &second_endpoints[..] else {
        panic!("guests are missing");
    };

    // Every network connects its guests across the hosts.
    check_identical_flows_stay_separate([red5, red6, blue5, blue6]).await;
    shared5
        .assert_udp_arrives(5000, shared6, TEST_PORT, "shared")
        .await;
    shared6
        .assert_udp_arrives(TEST_PORT, shared5, 5000, "shared answers")
        .await;

    // A guest on another host does not count as `outside`.
    closed
        .assert_udp_arrives(5000, red6, TEST_PORT, "from closed")
        .await;
    let sent = red6.udp_frame((red6.address, 6000), closed, SECOND_PORT, "a neighbor");
    assert_dropped_at_receiver(&node, red6, &sent, closed, b"a neighbor").await;

    let blue_tunnel = run_on_second_host("ip -o link show hx2");
    check_private_network_isolation(&node, red5, [blue6, shared6], &blue_tunnel).await;
    check_neighbor_entry_is_refreshed(&node, shared5, run_on_second_host).await;

    stop_tx.send(()).unwrap();
    stop_and_check_cleanup(node, &first_guests).await;
    second_host.join().unwrap();
}

/// The second host has cached a wrong MAC address for a guest. When the first node starts routing to that
/// guest, as after a migration, the second host learns the MAC address of the first.
async fn check_neighbor_entry_is_refreshed(
    node: &Node,
    shared5: &TapEndpoint,
    run_on_second_host: impl Fn(&str) -> String,
) {
    let address = shared5.address;
    run_on_second_host(&format!(
        "ip neigh replace {address} lladdr 02:00:00:00:00:99 dev lan0 nud stale"
    ));
    let first_link = shell("ip -o link show lan0");
    node.routed.route(&shared5.guest).await.unwrap();
    wait::until_async(
        &format!("the neighbour is {first_link}"),
        WAIT_TIMEOUT,
        async || {
            let neighbor_entry = run_on_second_host(&format!("ip neigh show {address} dev lan0"));
            wait::require(
                word_after(&neighbor_entry, "lladdr").is_some_and(|mac| first_link.contains(mac)),
                || neighbor_entry.clone(),
            )
        },
    )
    .await;
}

/// Configures `lan0` in the calling thread's network namespace, with `machine` as the last part of its
/// addresses.
fn bring_up(machine: u8) {
    shell(&format!(
        "ip link set lo up; ip addr add 192.0.2.{machine}/24 dev lan0; ip link set lan0 up"
    ));
    if Variant::current().ipv6 {
        shell(&format!("ip addr add 2001:db8::{machine}/64 dev lan0 nodad"));
    }
}

/// A guest can reach neither another private network by forging tunnel packets, nor the shared network
/// through NAT. `tunnel` is the `ip link` output for the other host's tunnel device of the network of `blue`.
async fn check_private_network_isolation(
    node: &Node,
    red: &TapEndpoint,
    [blue, shared]: [&TapEndpoint; 2],
    tunnel: &str,
) {
    let mac = super::guest::parse_mac(word_after(tunnel, "link/ether").unwrap()).unwrap();
    let inner = udp((red.address, 6000), (blue.address, TEST_PORT), "a red one");
    let vxlan_header_of_blue_network = vec![8, 0, 0, 0, 0, 0, 2, 0];
    let arbitrary_source_mac = [2, 0, 0, 0, 9, 9];
    let vxlan = [
        vxlan_header_of_blue_network,
        frame(mac, arbitrary_source_mac, &inner),
    ]
    .concat();
    let tunnel_endpoint = (Ipv4Addr::new(192, 0, 2, 2).into(), super::layout::TUNNEL_PORT);
    let forged = red.frame(&udp((red.guest.address.into(), 6000), tunnel_endpoint, vxlan));
    let stray = red.udp_frame((red.address, 6001), shared, SECOND_PORT, "astray");

    // Without the chain that checks what the guest sends, both packets arrive.
    node.nft("flush chain inet TABLE TAP_sends", red);
    red.assert_arrives(&forged, blue, b"a red one").await;
    red.assert_arrives(&stray, shared, b"astray").await;

    node.routed.rewrite_rules().await;
    assert_dropped_at_sender(node, red, &forged, "egress", blue, b"a red one").await;
    assert_dropped_at_sender(node, red, &stray, "egress", shared, b"astray").await;

    // A truncated TCP segment is dropped too, although connection tracking ignores it.
    let invalid = red.frame(&packets::ip(TCP, red.address, shared.address, b"invalid"));
    assert_dropped_at_sender(node, red, &invalid, "egress", shared, b"invalid").await;
}
