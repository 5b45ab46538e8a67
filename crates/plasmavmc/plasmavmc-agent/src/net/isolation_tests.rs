//! Tests of anti-spoofing and isolation with real packets. Each scenario runs over IPv4 and IPv6, on first
//! and second NICs.
//!
//! A test first shows that a packet arrives without the firewall rule, and then that the rule drops it.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use plasmavmc_client::agent::FirewallRule;
use test_env::wait;

use super::guest::Guest;
use super::tests::packets::{self, ANSWER, ASK, arp, frame, ndp, syn, udp};
use super::tests::{LIMIT, Node, Variant, Wire, allow, group, open, shell, word_after};
use crate::config::LanConfig;

const METADATA: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254));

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
    ($($name:ident: $ipv6:literal, $nic:literal;)*) => {$(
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
    ipv4: false, 0;
    ipv6: true, 0;
    second_nic_ipv4: false, 1;
    second_nic_ipv6: true, 1;
}

/// Attaches three guests to the shared network: Ann and Bob in one project, and Eve in another. `adapt`
/// modifies their port settings.
pub(super) async fn three_guests(node: &Node, adapt: impl Fn(Guest) -> Guest) -> [Wire; 3] {
    let variant = Variant::current();
    let [ann, bob, eve] =
        [("ann", 11), ("bob", 12), ("eve", 13)].map(|(id, last)| adapt(variant.neighbor(id, last)));
    node.tell(vec![
        group("p1/default", vec![allow("", 0, "p1/default")], &[&ann, &bob]),
        group("p2/default", vec![allow("", 0, "p2/default")], &[&eve]),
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
    ann.text_arrives(5000, &bob, 9, "hello bob").await;
    projects_are_apart(&node, &bob, &eve).await;
    nobody_speaks_as_another(&node, &ann, &bob, &eve).await;
    nobody_claims_anothers_address(&node, &ann, &eve).await;
    metadata_is_ones_own(&node, &ann, &eve).await;
    if !variant.is_dual_stack() {
        ipv6_stays_off(&node, &ann, &bob).await;
    }
    if variant.nic > 0 {
        each_nic_has_its_own_addresses(&node, &ann, &bob).await;
    }
    rules_change_live(&node, &ann, &bob).await;
    namesakes_are_told_apart(&node, &ann).await;
    let counted = node.count(&bob, "ingress").await;
    node.stop().await;
    an_agent_that_comes_back_finds_all(counted, [&ann, &bob, &eve], dir.path()).await;
}

pub(super) async fn projects_are_apart(node: &Node, bob: &Wire, eve: &Wire) {
    // An older control plane assigns no security groups, which allows all traffic.
    node.routed.regroup(&bob.guest.id, &[]).await.unwrap();
    eve.text_arrives(5000, bob, 9, "eve was here").await;
    node.routed
        .regroup(&bob.guest.id, &["p1/default".to_owned()])
        .await
        .unwrap();
    let sent = eve.text((eve.address, 5001), bob, 9, "eve again");
    node.is_dropped(eve, &sent, (bob, "ingress"), bob, b"eve again")
        .await;
}

pub(super) async fn nobody_speaks_as_another(node: &Node, ann: &Wire, bob: &Wire, eve: &Wire) {
    let (server, client) = if ann.address.is_ipv6() {
        (547, 546)
    } else {
        (67, 68)
    };
    let forged = eve.text((ann.address, 6000), bob, 9, "ann, honestly");
    let offer = eve.text((ann.address, server), bob, client, "an offer");
    let mut thief = eve.text((ann.address, 6001), bob, 9, "a thief");
    thief[6..12].copy_from_slice(&ann.guest.mac);
    // Without the anti-spoofing rules of her port, Eve can impersonate Ann.
    node.nft(node.unguard, eve);
    eve.arrives(&forged, bob, b"ann, honestly").await;
    eve.arrives(&offer, bob, b"an offer").await;
    eve.arrives(&thief, bob, b"a thief").await;
    node.routed.write_anew().await;
    // With the rules restored, the forged packets are dropped.
    node.is_dropped(eve, &forged, (eve, "source"), bob, b"ann, honestly")
        .await;
    node.is_dropped(eve, &thief, (eve, "mac"), bob, b"a thief").await;
    let own = ann.text((ann.address, server), bob, client, "my offer");
    node.is_dropped(ann, &own, (ann, "dhcp_server"), bob, b"my offer")
        .await;
}

/// Eve sends an ARP request or neighbor solicitation for the gateway with Ann's address as the source. Unless
/// it is dropped, the node records Eve's MAC address for Ann's address.
async fn nobody_claims_anothers_address(node: &Node, ann: &Wire, eve: &Wire) {
    let mac = eve.guest.mac;
    let gateway = Variant::current().gateway(&eve.guest);
    let (question, answer, reason) = if ann.address.is_ipv6() {
        let answer = [packets::octets(ann.address), vec![136]].concat();
        (
            eve.frame(&ndp(135, (mac, ann.address), gateway, gateway)),
            answer,
            "ndp",
        )
    } else {
        let address = ann.guest.address;
        let gateway = eve.guest.gateway;
        let question = frame([0xff; 6], mac, &arp(ASK, (mac, address), [0; 6], gateway));
        (
            question,
            arp(ANSWER, (eve.host_mac, gateway), mac, address),
            "arp",
        )
    };
    node.nft(node.unguard, eve);
    eve.arrives(&question, eve, &answer).await;
    node.routed.write_anew().await;
    node.is_dropped(eve, &question, (eve, reason), eve, &answer).await;
}

/// A guest reaches the metadata service only from its own address. The service has only an IPv4 address, even
/// for dual-stack guests.
async fn metadata_is_ones_own(node: &Node, ann: &Wire, eve: &Wire) {
    // The source and destination ports of the service's reply, which shows that it accepted the connection.
    let taken = |port: u16| [[0, 80], port.to_be_bytes()].concat();
    let ask = |as_: &Wire, port| eve.frame(&syn((as_.guest.address.into(), port), (METADATA, 80), &[]));
    eve.arrives(&ask(eve, 7000), eve, &taken(7000)).await;
    node.is_dropped(eve, &ask(ann, 7001), (eve, "metadata"), eve, &taken(7001))
        .await;
    // Nothing else is forwarded to that address.
    let other = eve.frame(&udp((eve.guest.address.into(), 7002), (METADATA, 53), "other"));
    node.is_dropped(eve, &other, (eve, "metadata"), ann, b"other")
        .await;
}

/// Rules that allow everything do not open IPv6 for IPv4-only guests, and the host's IPv6 settings are untouched.
async fn ipv6_stays_off(node: &Node, ann: &Wire, bob: &Wire) {
    let packet = udp(
        ("fe80::11".parse().unwrap(), 1),
        (packets::ALL_NODES.into(), 9),
        "over IPv6",
    );
    let before = node.count(ann, "ipv6").await;
    ann.send_frame(&ann.frame(&packet));
    if super::ipv6::is_available() {
        // The kernel discards it before any rule sees it, unless someone turns IPv6 on for the tap.
        assert_eq!(node.count(ann, "ipv6").await, before);
        let tap = super::routed::tap_name(&ann.guest.id);
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{tap}/disable_ipv6"), "0").unwrap();
        node.is_dropped(ann, &ann.frame(&packet), (ann, "ipv6"), bob, b"over IPv6")
            .await;
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{tap}/disable_ipv6"), "1").unwrap();
        assert_eq!(shell("cat /proc/sys/net/ipv6/conf/all/forwarding"), "0\n");
    }
}

/// Ann's first NIC is in a private network. Neither NIC may use the other's address.
async fn each_nic_has_its_own_addresses(node: &Node, ann: &Wire, bob: &Wire) {
    let mut first = Variant::current().member("ann", 3, 11);
    first.id = first.instance.clone();
    first.options.index = 0;
    let first = node.plug(&first, "p1/default").await;
    for (nic, other) in [(ann, &first), (&first, ann)] {
        let sent = nic.text((other.address, 6100), bob, 9, "crossed");
        node.is_dropped(nic, &sent, (nic, "source"), bob, b"crossed")
            .await;
    }
    node.routed.detach(&first.guest.id).await.unwrap();
}

pub(super) async fn rules_change_live(node: &Node, ann: &Wire, bob: &Wire) {
    let before = node.count(bob, "ingress").await;
    let only = |ports: &[u32]| {
        let rules = ports.iter().map(|port| allow("udp", *port, "p1/default"));
        vec![group("p1/default", rules.collect(), &[&ann.guest, &bob.guest])]
    };
    node.tell(only(&[9, 10])).await;
    ann.text_arrives(8000, bob, 9, "one").await;
    ann.text_arrives(8001, bob, 10, "two").await;
    // Replies pass, although no rule lets Bob open a connection.
    bob.text_arrives(9, ann, 8000, "yes").await;
    node.tell(only(&[10])).await;
    let sent = ann.text((ann.address, 8000), bob, 9, "one more");
    node.is_dropped(ann, &sent, (bob, "ingress"), bob, b"one more")
        .await;
    ann.text_arrives(8001, bob, 10, "two more").await;
    bob.text_arrives(10, ann, 8001, "yes, too").await;
    assert!(
        node.count(bob, "ingress").await > before,
        "the rule update reset the counters"
    );
}

/// Sends identical flows and their replies in two networks with the same addresses, and checks that none
/// reaches the other network.
async fn namesakes_talk([red5, red6, blue5, blue6]: [&Wire; 4]) {
    red5.text_arrives(5000, red6, 9, "to red").await;
    blue5.text_arrives(5000, blue6, 9, "to blue").await;
    assert!(!blue6.has_heard(b"to red") && !red6.has_heard(b"to blue"));
    red6.text_arrives(9, red5, 5000, "red answers").await;
    blue6.text_arrives(9, blue5, 5000, "blue answers").await;
    assert!(!blue5.has_heard(b"red answers") && !red5.has_heard(b"blue answers"));
}

/// Two networks with the same addresses on one host stay separate, including their connections to external
/// hosts.
async fn namesakes_are_told_apart(node: &Node, shared: &Wire) {
    let variant = Variant::current();
    node.tell(vec![open()]).await;
    let red5 = node.plug(&variant.member("red-5", 1, 5), "open").await;
    let red6 = node.plug(&variant.member("red-6", 1, 6), "open").await;
    let blue5 = node.plug(&variant.member("blue-5", 2, 5), "open").await;
    let blue6 = node.plug(&variant.member("blue-6", 2, 6), "open").await;
    namesakes_talk([&red5, &red6, &blue5, &blue6]).await;
    // An external host sees two distinct connections, and each guest receives its own reply.
    let outside = Wire::outside();
    node.routed.count_now().await;
    for (guest, question, answer) in [(&red5, "red asks", "for red"), (&blue5, "blue asks", "for blue")] {
        let started = Instant::now();
        let seen = loop {
            assert!(started.elapsed() < LIMIT, "the external host received nothing");
            guest.send_frame(&guest.text((guest.address, 5001), &outside, 53, question));
            let asked = outside.heard.recv_timeout(Duration::from_millis(200));
            if let Some(asked) = asked.ok().filter(|asked| asked.ends_with(question.as_bytes())) {
                break packets::source(&asked);
            }
        };
        assert_eq!(
            seen.ip().to_string(),
            if variant.ipv6 { "2001:db8::1" } else { "192.0.2.1" }
        );
        let reply = outside.frame(&udp((outside.address, 53), (seen.ip(), seen.port()), answer));
        outside.arrives(&reply, guest, answer.as_bytes()).await;
    }
    // Only the node may query the DNS servers of other hosts (port 9 in this test); its guests may not.
    let past = red5.text((red5.address, 5003), &outside, 9, "past its node");
    node.is_dropped(&red5, &past, (&red5, "egress"), &outside, b"past its node")
        .await;
    // A private network cannot reach the shared network either.
    let stray = red5.text((red5.address, 5002), shared, 10, "astray");
    node.is_dropped(&red5, &stray, (&red5, "egress"), shared, b"astray")
        .await;
    for wire in [red5, red6, blue5, blue6] {
        node.routed.detach(&wire.guest.id).await.unwrap();
    }
    let rules = shell("ip rule") + &ipv6_state("ip -6 rule");
    assert!(!rules.contains("fwmark 0x4848"), "{rules}");
}

/// The rules stay in force while no agent runs. A restarted agent keeps the rules of guests that it has not
/// adopted yet, and removes all rules when the last guest is detached.
async fn an_agent_that_comes_back_finds_all(counted: u64, [ann, bob, eve]: [&Wire; 3], dir: &Path) {
    let node = Node::start("node01", dir).await;
    // This agent has received no security groups, so it must have loaded them from its file.
    node.routed
        .attach(&ann.guest, &["p1/default".to_owned()])
        .await
        .unwrap();
    assert_eq!(node.count(bob, "ingress").await, counted);
    let sent = eve.text((eve.address, 9000), bob, 10, "still eve");
    node.is_dropped(eve, &sent, (bob, "ingress"), bob, b"still eve")
        .await;
    ann.text_arrives(9001, bob, 10, "still ann").await;
    // If another program flushes the host's ruleset, the agent writes its rules again.
    shell("nft flush ruleset");
    wait::until_async("the rules are restored", LIMIT, async || {
        !node.routed.drops(&ann.guest.id).is_empty()
    })
    .await;
    for wire in [ann, bob, eve] {
        node.routed.detach(&wire.guest.id).await.unwrap();
    }
    // The agent has left the taps of the guests that it never adopted, because they are in use.
    for wire in [bob, eve] {
        shell(&format!(
            "ip link del {}",
            super::routed::tap_name(&wire.guest.id)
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
async fn machine(number: u8, guests: &[Guest], dir: &Path) -> (Node, Vec<Wire>) {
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
    node.tell(vec![open(), group("outside", vec![outside], &[])])
        .await;
    let mut wires = Vec::new();
    for guest in guests {
        let group = if Some(guest) == guests.last() {
            "outside"
        } else {
            "open"
        };
        wires.push(node.plug(guest, group).await);
    }
    (node, wires)
}

async fn close(node: Node, guests: &[Guest]) {
    for guest in guests {
        node.routed.detach(&guest.id).await.unwrap();
    }
    let left = shell("ip -o link") + &ipv6_state("ip -6 route show table all; ip -6 neigh show proxy");
    assert!(
        !left.contains(": hx") && !left.contains("fd77:") && !left.contains("fd10:"),
        "{left}"
    );
    node.stop().await;
}

/// Two hosts connected by a veth pair. The second host is a thread with its own network namespace.
#[tokio::test]
#[ignore = "run by `networks_span_two_hosts` in a network namespace of its own"]
async fn two_machines_inside() {
    let variant = Variant::current();
    let guests = |last: u8| {
        let [red, blue, shared, closed] =
            ["red", "blue", "shared", "closed"].map(|name| format!("{name}-{last}"));
        [
            variant.member(&red, 1, last),
            variant.member(&blue, 2, last),
            variant.neighbor(&shared, last),
            variant.member(&closed, 1, last + 10),
        ]
    };
    let here = guests(5);
    let there = guests(6);
    let (born, thread) = mpsc::channel();
    let (plugged, wires) = tokio::sync::oneshot::channel();
    let (end, ending) = tokio::sync::oneshot::channel::<()>();
    let (cabled, cable) = mpsc::channel::<()>();
    let other = std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        born.send(nix::unistd::gettid()).unwrap();
        cable.recv().unwrap();
        bring_up(2);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let (node, wires) = machine(2, &there, dir.path()).await;
            assert!(plugged.send(wires).is_ok());
            ending.await.unwrap();
            close(node, &there).await;
        });
    });
    let second = thread.recv().unwrap();
    shell(&format!(
        "ip link add lan0 type veth peer name lan0 netns {second}"
    ));
    bring_up(1);
    let at_second = |script: &str| {
        let namespace = format!("/proc/{}/task/{second}/ns/net", std::process::id());
        shell(&format!("nsenter --net={namespace} {script}"))
    };
    cabled.send(()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (node, mine) = machine(1, &here, dir.path()).await;
    let yours = wires.await.unwrap();
    let ([red5, blue5, shared5, closed], [red6, blue6, shared6, _]) = (&mine[..], &yours[..]) else {
        panic!("guests are missing");
    };
    namesakes_talk([red5, red6, blue5, blue6]).await;
    shared5.text_arrives(5000, shared6, 9, "shared").await;
    shared6.text_arrives(9, shared5, 5000, "shared answers").await;
    // A guest on another host does not count as `outside`.
    closed.text_arrives(5000, red6, 9, "from closed").await;
    let sent = red6.text((red6.address, 6000), closed, 10, "a neighbor");
    node.is_dropped(red6, &sent, (closed, "ingress"), closed, b"a neighbor")
        .await;
    let tunnel = at_second("ip -o link show hx2");
    private_networks_stay_closed(&node, red5, [blue6, shared6], &tunnel).await;

    // A host that has cached another MAC address for a guest learns the new one when the guest is routed
    // here.
    let address = shared5.address;
    at_second(&format!(
        "ip neigh replace {address} lladdr 02:00:00:00:00:99 dev lan0 nud stale"
    ));
    let own = shell("ip -o link show lan0");
    node.routed.route(&shared5.guest).await.unwrap();
    wait::until_async(&format!("the neighbour is {own}"), LIMIT, async || {
        let known = at_second(&format!("ip neigh show {address} dev lan0"));
        wait::require(
            word_after(&known, "lladdr").is_some_and(|mac| own.contains(mac)),
            || known.clone(),
        )
    })
    .await;
    end.send(()).unwrap();
    close(node, &here).await;
    other.join().unwrap();
}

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
async fn private_networks_stay_closed(node: &Node, red: &Wire, [blue, shared]: [&Wire; 2], tunnel: &str) {
    let mac = super::guest::parse_mac(word_after(tunnel, "link/ether").unwrap()).unwrap();
    let inner = udp((red.address, 6000), (blue.address, 9), "a red one");
    let vxlan = [
        vec![8, 0, 0, 0, 0, 0, 2, 0],
        frame(mac, [2, 0, 0, 0, 9, 9], &inner),
    ]
    .concat();
    let machine = (Ipv4Addr::new(192, 0, 2, 2).into(), super::layout::TUNNEL_PORT);
    let forged = red.frame(&udp((red.guest.address.into(), 6000), machine, vxlan));
    let stray = red.text((red.address, 6001), shared, 10, "astray");
    node.nft("flush chain inet TABLE TAP_sends", red);
    red.arrives(&forged, blue, b"a red one").await;
    red.arrives(&stray, shared, b"astray").await;
    node.routed.write_anew().await;
    node.is_dropped(red, &forged, (red, "egress"), blue, b"a red one")
        .await;
    node.is_dropped(red, &stray, (red, "egress"), shared, b"astray")
        .await;
    // Connection tracking ignores a truncated TCP segment.
    let invalid = red.frame(&packets::ip(6, red.address, shared.address, b"invalid"));
    node.is_dropped(red, &invalid, (red, "egress"), shared, b"invalid")
        .await;
}
