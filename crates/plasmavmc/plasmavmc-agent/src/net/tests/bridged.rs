//! Runs the isolation tests on bridged ports, and tests their DHCP against dnsmasq and BusyBox's client.
//!
//! The LAN is the bridge `br0`, and the endpoint `lan` is a host on it that is not a VM. The guests Ann and
//! Bob belong to one project, and Eve, who sends the forged frames, belongs to another.

use dhcproto::v4::{DhcpOption, Message, MessageType, Opcode};
use dhcproto::{Encodable, Encoder};
use plasmavmc_client::agent::{BridgeStatus, BridgedDhcp, BridgedNetwork, HostNetworks};
use test_env::wait;

use super::packets::{
    ALL_NODES, ARP_REPLY, NEIGHBOR_ADVERTISEMENT, REDIRECT, ROUTER_ADVERTISEMENT, arp, icmp, with_header,
};
use super::*;
use crate::net::isolation_tests::{
    check_live_rule_updates, check_project_isolation, check_source_spoofing_is_dropped, in_namespace,
    three_guests,
};
use crate::net::{layout, restore_host};

const NETWORK: u16 = 7;
const UNTAGGED: u32 = 0;
const DHCP_SERVER_PORT: u16 = 67;
const DHCP_CLIENT_PORT: u16 = 68;
const DHCP6_SERVER_PORT: u16 = 547;
const DHCP6_CLIENT_PORT: u16 = 546;
/// The type of the IPv6 extension header with destination options.
const DESTINATION_OPTIONS: u8 = 60;
/// The body of an options header that contains only padding.
const PADDING: [u8; 6] = [1, 4, 0, 0, 0, 0];
/// A VLAN tag is inserted at this position of a frame, after the two MAC addresses.
const VLAN_TAG_OFFSET: usize = 12;
/// The port of the nodes' name servers, as `Node::start` configures it.
const RESOLVER_PORT: u16 = 9;
const METADATA_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
/// An address in the routed network that all projects share.
const SHARED_NETWORK_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 9);
const BROADCAST: [u8; 6] = [0xff; 6];
const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);

#[test]
fn bridged_guests_are_kept_apart() {
    in_namespace("tests::bridged::kept_apart_inside");
}

#[test]
fn a_bridged_guest_gets_a_lease() {
    if has_programs(&["dnsmasq", "busybox"]) {
        in_namespace("tests::bridged::lease_inside");
    }
}

#[test]
fn a_bridged_guest_gets_a_lease_on_a_vlan() {
    let probe = "ip link add name probe0 type veth && ip link add link probe0 name vlan1 type vlan id 1";
    if has_programs(&["dnsmasq", "busybox"]) {
        run_with_kernel_feature(
            "802.1Q",
            probe,
            "bridged::a_bridged_guest_gets_a_lease_on_a_vlan",
            "bridged::vlan_inside",
        );
    }
}

/// Returns whether all the programs are installed. Reports the test as skipped if one is missing.
pub(super) fn has_programs(programs: &[&str]) -> bool {
    let missing = programs
        .iter()
        .find(|program| Command::new(program).arg("--help").output().is_err());
    if let Some(program) = missing {
        test_env::skip(format_args!("needs `{program}`"));
    }
    missing.is_none()
}

/// Runs a scenario that needs a kernel feature, which the shell command `probe` tries to use.
///
/// If this kernel has the feature, the ignored test `inner` runs in a namespace. Otherwise the calling test,
/// `outer`, runs again in a VM with Debian's kernel, but only in a full test run.
pub(super) fn run_with_kernel_feature(feature: &str, probe: &str, outer: &str, inner: &str) {
    let probed = Command::new("unshare")
        .args(["--net", "sh", "-c", probe])
        .output();
    if probed.is_ok_and(|output| output.status.success()) {
        return in_namespace(&format!("tests::{inner}"));
    }
    assert!(!test_env::is_in_guest(), "Debian's kernel lacks {feature}");
    let is_skipped = test_env::requires_full(&format!(
        "this kernel has no {feature}; its test under Debian's kernel"
    ));
    if !is_skipped {
        let console = test_env::run_in_guest(&format!("net::tests::{outer}")).unwrap();
        // One result for `outer`, and one for `inner`.
        assert!(console.matches("ok. 1 passed").count() == 2, "{console}");
    }
}

/// Lists the host's devices, addresses, routes, routing rules and nftables tables.
pub(super) fn host_network() -> String {
    // Of a device, only the name and its bridge are kept. `sed` removes the interface indexes, which change
    // when a device is recreated.
    let devices = "ip -o link | grep -o '^[0-9]*: [^:]*\\|master [^ ]*' | sed 's/^[0-9]*//' | sort";
    let addresses = "ip -o address show scope global | sed 's/^[0-9]*//' | sort";
    let routes = "ip -4 route show table all | sort; ip -6 route | grep -v ^fe80 | sort";
    shell(&format!(
        "{devices}; {addresses}; {routes}; ip rule; nft list tables"
    ))
}

/// Starts a node whose test helpers address the tables of bridged ports instead of those of routed ports.
pub(super) async fn start(dir: &Path) -> Node {
    let mut node = Node::start("node01", dir).await;
    node.table += ".bridged";
    // `Node::nft` replaces `TABLE` and `TAP` with the real names.
    node.flush_anti_spoofing = "flush chain bridge TABLE TAP_from; flush chain inet TABLE TAP_passes";
    node
}

/// Runs the script that builds a scenario's network. Panics outside the scenario's namespace.
pub(super) fn set_up(script: &str) {
    // `Variant::current` panics outside the namespace.
    assert_eq!(Variant::current(), Variant::default());
    shell(script);
}

pub(super) fn network(interface: &str) -> BridgedNetwork {
    BridgedNetwork {
        name: "lan".to_owned(),
        number: NETWORK.into(),
        interface: interface.to_owned(),
        ..Default::default()
    }
}

pub(super) async fn set_networks(node: &Node, bridges: Vec<BridgedNetwork>) {
    let networks = HostNetworks {
        bridges,
        overlay: None,
        shared_subnet: "10.77.0.0/16".to_owned(),
    };
    node.routed.set_host_networks(networks).await.unwrap();
}

/// Configures one network on the node, and returns its error, which is empty if the network is ready.
pub(super) async fn apply_network(node: &Node, network: BridgedNetwork) -> String {
    let generation = network.generation;
    set_networks(node, vec![network]).await;
    let mut status = node.routed.host_status.clone();
    let is_current = |bridge: &BridgeStatus| bridge.generation == generation;
    let reported = status.wait_for(|status| status.bridges.iter().any(is_current));
    let status = tokio::time::timeout(WAIT_TIMEOUT, reported)
        .await
        .unwrap()
        .unwrap();
    status.bridges[0].error.clone()
}

pub(super) async fn until(description: &str, mut is_done: impl FnMut() -> bool) {
    wait::until_async(description, WAIT_TIMEOUT, async || is_done()).await;
}

/// Returns a guest on the bridged network, with the address 192.0.2.`last_octet`.
pub(super) fn bridged(id: &str, last_octet: u8) -> Guest {
    Guest {
        mac: [0x0a, 0x48, 0, 0, 0, last_octet],
        address: Ipv4Addr::new(192, 0, 2, last_octet),
        prefix: 24,
        gateway: Ipv4Addr::new(192, 0, 2, 1),
        network: NETWORK,
        bridged: true,
        ..guest(id)
    }
}

/// Builds a frame with an IPv4 UDP datagram.
pub(super) fn datagram(
    macs: ([u8; 6], [u8; 6]),
    from: (Ipv4Addr, u16),
    to: (Ipv4Addr, u16),
    data: impl AsRef<[u8]>,
) -> Vec<u8> {
    let (from_mac, to_mac) = macs;
    let [from, to] = [from, to].map(|(address, port)| (IpAddr::V4(address), port));
    frame(to_mac, from_mac, &udp(from, to, data))
}

/// Sends `frame` once, and asserts that the sender's own port drops it and counts the drop as `reason`.
/// `marker` is the text by which `victim` would recognize the frame.
async fn assert_dropped_at_sender(
    node: &Node,
    sender: &TapEndpoint,
    frame: &[u8],
    reason: &str,
    victim: &TapEndpoint,
    marker: &[u8],
) {
    node.assert_dropped(sender, frame, sender, reason, victim, marker)
        .await;
}

/// Asserts that the ingress rules of `to` drop a datagram from `from`'s `source_port` to `port`.
async fn assert_ingress_refused(
    node: &Node,
    from: &TapEndpoint,
    source_port: u16,
    port: u16,
    to: &TapEndpoint,
) {
    let sent = from.udp_frame((from.address, source_port), to, port, "refused");
    node.assert_dropped(from, &sent, to, "ingress", to, b"refused")
        .await;
}

/// Builds a DHCP request that `from` sends in the name of the client `mac`.
fn dhcp_request(from: &TapEndpoint, mac: [u8; 6]) -> Vec<u8> {
    let source = (Ipv4Addr::UNSPECIFIED, DHCP_CLIENT_PORT);
    broadcast_dhcp(from, source, DHCP_SERVER_PORT, &dhcp_message(mac))
}

/// Builds a server's acknowledgement, which leases `address` to the client `mac`.
fn dhcp_ack(from: &TapEndpoint, mac: [u8; 6], address: Ipv4Addr, lease_s: u32) -> Vec<u8> {
    let mut message = dhcp_message(mac);
    message.set_opcode(Opcode::BootReply).set_yiaddr(address);
    message
        .opts_mut()
        .insert(DhcpOption::MessageType(MessageType::Ack));
    message.opts_mut().insert(DhcpOption::AddressLeaseTime(lease_s));
    broadcast_dhcp(
        from,
        (from.guest.address, DHCP_SERVER_PORT),
        DHCP_CLIENT_PORT,
        &message,
    )
}

/// The transaction ID spells `DHCP`, so that a receiver can recognize the frame.
fn dhcp_message(mac: [u8; 6]) -> Message {
    let mut message = Message::default();
    message.set_chaddr(&mac).set_xid(u32::from_be_bytes(*b"DHCP"));
    message
}

fn broadcast_dhcp(from: &TapEndpoint, source: (Ipv4Addr, u16), port: u16, message: &Message) -> Vec<u8> {
    let destination = (Ipv4Addr::BROADCAST, port);
    let mut bytes = Vec::new();
    message.encode(&mut Encoder::new(&mut bytes)).unwrap();
    datagram((from.guest.mac, BROADCAST), source, destination, bytes)
}

/// Returns a group with the rules of a project's default group: it admits its own members, and hosts that
/// are not VMs (the peer `outside`).
fn default_group(id: &str, members: &[&Guest]) -> SecurityGroup {
    let outside = FirewallRule {
        network: "10.77.0.0/16".to_owned(),
        outside: true,
        ..Default::default()
    };
    group(id, vec![allow("", 0, id), outside], members)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `bridged_guests_are_kept_apart` in a network namespace of its own"]
async fn kept_apart_inside() {
    set_up("ip link add br0 up type bridge && ip tuntap add lan0 mode tap && ip link set lan0 master br0 up");
    let dir = tempfile::tempdir().unwrap();
    let before = host_network();
    let node = start(dir.path()).await;
    assert_eq!(apply_network(&node, network("br0")).await, "");

    // As on a host without Docker, only bridges that opt in pass their frames to the IP rules.
    std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0").unwrap();
    let mut endpoints = three_guests(&node, |guest| bridged(guest.id.as_str(), guest.mac[5])).await;
    let mut lan = TapEndpoint::plug_into("lan0", &bridged("lan", 254));
    for endpoint in &mut endpoints {
        endpoint.bridged = true;
    }
    lan.bridged = true;
    let [ann, bob, eve] = endpoints;

    ann.assert_udp_arrives(5000, &bob, 9, "hello bob").await;
    check_project_isolation(&node, &bob, &eve).await;
    check_source_spoofing_is_dropped(&node, &ann, &bob, &eve).await;
    only_the_lan_is_outside(&node, [&ann, &bob, &eve], &lan).await;
    spoofing_is_dropped(&node, &ann, &eve, &lan).await;
    no_ipv6_passes(&node, &ann, &eve, &lan).await;
    a_host_firewall_is_reported(&node, &ann, &lan).await;
    only_the_lan_grants_leases(&node, &ann, &eve, &lan).await;
    check_live_rule_updates(&node, &ann, &bob).await;

    // The rules stay in place while no agent runs. The new agent attaches only Ann, and must keep Bob's rules
    // and counters. `check_live_rule_updates` has left only Bob's port 10 open.
    let drops_before = node.drop_count(&bob, "ingress").await;
    node.stop().await;
    let node = start(dir.path()).await;
    node.routed
        .attach(&ann.guest, &["p1/default".to_owned()])
        .await
        .unwrap();
    assert_eq!(node.drop_count(&bob, "ingress").await, drops_before);
    ann.assert_udp_arrives(9001, &bob, 10, "still ann").await;

    // Bob's port 9 is still closed after the ruleset has been flushed.
    shell("nft flush ruleset");
    assert_ingress_refused(&node, &ann, 9002, 9, &bob).await;

    check_port_is_reconnected(&node, &ann, &lan).await;

    node.routed.detach(&ann.guest.id).await.unwrap();
    // Bob and Eve remain, each with three `hb*` devices: a filter bridge and a veth pair.
    assert_eq!(host_network().matches(": hb").count(), 2 * 3);
    node.stop().await;
    restore_host(dir.path()).await.unwrap();
    assert_eq!(host_network(), before);
}

/// Breaks the guests' ports in two ways, and checks that a repair pass undoes both.
async fn check_port_is_reconnected(node: &Node, ann: &TapEndpoint, lan: &TapEndpoint) {
    // Remove the guests' veths (`hbo*`) from the LAN's bridge, as reloading the host's network configuration
    // does.
    let unplug_veths = "for port in $(ip -br link show master br0 | grep -o '^hbo[0-9a-f]*'); do ip link set $port nomaster; done";
    // Each guest has a small bridge of its own (`hbf*`), which passes its frames to the IP rules. Turn that
    // off.
    let bypass_ip_rules = "for bridge in $(ip -br link | grep -o '^hbf[0-9a-f]*'); do ip link set $bridge type bridge nf_call_iptables 0; done";
    shell(&format!("{unplug_veths}\n{bypass_ip_rules}"));

    // Reading the counters runs a repair pass.
    node.routed.count_now().await;
    ann.assert_udp_arrives(9003, lan, 7, "connected again").await;
    lan.assert_udp_arrives(7, ann, 9003, "filtered again").await;
}

/// Checks that a rule for the peer `outside` admits hosts of the LAN, but no VM of another project.
async fn only_the_lan_is_outside(node: &Node, [ann, bob, eve]: [&TapEndpoint; 3], lan: &TapEndpoint) {
    // So far, Bob's group has no such rule.
    assert_ingress_refused(node, lan, 5002, 7, bob).await;
    node.set_groups(vec![
        default_group("p1/default", &[&ann.guest, &bob.guest]),
        default_group("p2/default", &[&eve.guest]),
    ])
    .await;
    lan.assert_udp_arrives(5002, bob, 7, "from the LAN").await;
    assert_ingress_refused(node, eve, 5002, 7, bob).await;
    // Bob's rules have refused Eve's packet. It must not count as a connection to which Bob may reply.
    assert_ingress_refused(node, bob, 7, 5002, eve).await;
    // The LAN host is refused once its MAC address is listed as a VM on another node.
    let mut with_vm = network("br0");
    with_vm.macs.push(lan.guest.mac_text());
    set_networks(node, vec![with_vm]).await;
    assert_ingress_refused(node, lan, 5003, 7, bob).await;
    set_networks(node, vec![network("br0")]).await;
}

/// Checks that spoofed frames are dropped. As a control, each frame first reaches the LAN while Eve's rules
/// are removed.
async fn spoofing_is_dropped(node: &Node, ann: &TapEndpoint, eve: &TapEndpoint, lan: &TapEndpoint) {
    let ann_guest = &ann.guest;
    let eve_guest = &eve.guest;
    // An ARP reply from Eve which claims that `address` is at `mac`.
    let claim = |mac: [u8; 6], address: Ipv4Addr| {
        let reply = arp(ARP_REPLY, mac, address, BROADCAST, address);
        let mut sent = frame(BROADCAST, eve_guest.mac, &reply);
        sent.extend_from_slice(b"spoofed");
        sent
    };
    let datagram_to = |address, (source_port, port)| {
        datagram(
            (eve_guest.mac, lan.guest.mac),
            (eve_guest.address, source_port),
            (address, port),
            "spoofed",
        )
    };
    let mut tagged = datagram_to(ROUTER, (1, 7));
    let vlan_9_tag = [0x81, 0, 0, 9];
    tagged.splice(VLAN_TAG_OFFSET..VLAN_TAG_OFFSET, vlan_9_tag);
    // Each row has the drop counter that must rise, and a frame.
    let frames = [
        ("source", eve.udp_frame((ROUTER.into(), 6000), lan, 7, "spoofed")),
        ("arp", claim(eve_guest.mac, ROUTER)),
        ("arp", claim(ann_guest.mac, eve_guest.address)),
        ("ethertype", tagged),
        (
            "dhcp_server",
            datagram_to(ROUTER, (DHCP_SERVER_PORT, DHCP_CLIENT_PORT)),
        ),
        ("metadata", datagram_to(METADATA_ADDRESS, (7000, 80))),
        ("egress", datagram_to(ROUTER, (7000, layout::TUNNEL_PORT))),
        ("egress", datagram_to(ROUTER, (7000, RESOLVER_PORT))),
        ("egress", datagram_to(SHARED_NETWORK_ADDRESS, (7000, 7))),
    ];
    node.nft(node.flush_anti_spoofing, eve);
    for (_, sent) in &frames {
        lan.discard_received();
        eve.assert_arrives(sent, lan, b"spoofed").await;
    }
    node.routed.rewrite_rules().await;
    for (reason, sent) in &frames {
        assert_dropped_at_sender(node, eve, sent, reason, lan, b"spoofed").await;
    }

    // Eve cannot reach the host through the devices of her own port.
    let to_tap = datagram(
        (eve_guest.mac, eve.host_mac),
        (eve_guest.address, 1),
        (ROUTER, 7),
        "spoofed",
    );
    assert_dropped_at_sender(node, eve, &to_tap, "host", lan, b"spoofed").await;

    // Eve does not receive frames for other MAC addresses that the bridge floods. The second frame does
    // arrive, and marks the end of the wait.
    lan.send_frame(&datagram(
        (lan.guest.mac, [2, 0, 0, 0, 0, 2]),
        (ROUTER, 1),
        (eve_guest.address, 7),
        "not hers",
    ));
    lan.send_frame(&lan.udp_frame((lan.address, 1), eve, 7, "the next one"));
    let earlier = eve.frames_before(b"the next one");
    assert!(earlier.iter().all(|frame| !frame.ends_with(b"not hers")));
}

/// Checks that bridged ports carry no IPv6, so that a guest cannot pose as a router, a DHCPv6 server or
/// another host, nor use IPv6 to bypass its security groups. As a control, each frame first arrives while
/// Eve's rules are removed.
async fn no_ipv6_passes(node: &Node, ann: &TapEndpoint, eve: &TapEndpoint, lan: &TapEndpoint) {
    let [eve_address, router, ann_address] =
        ["fe80::13", "fe80::fe", "fd00::11"].map(|text| text.parse::<IpAddr>().unwrap());
    let all_nodes = ALL_NODES.into();
    let marker = b"over IPv6";
    // 33:33:00:00:00:01 is the MAC address of the all-nodes group.
    let to_all = |from: &TapEndpoint, packet: &[u8]| frame([0x33, 0x33, 0, 0, 0, 1], from.guest.mac, packet);
    let icmp_from_eve = |kind, body: &[u8]| icmp(kind, eve_address, all_nodes, &[body, &marker[..]].concat());
    let advertisement = icmp_from_eve(ROUTER_ADVERTISEMENT, &[0; 12]);
    // A neighbor advertisement for `address`, with the "override" flag.
    let claim = |address| {
        icmp_from_eve(
            NEIGHBOR_ADVERTISEMENT,
            &[vec![0x20, 0, 0, 0], packets::octets(address)].concat(),
        )
    };
    let packets = [
        advertisement.clone(),
        with_header(&advertisement, DESTINATION_OPTIONS, PADDING),
        icmp_from_eve(REDIRECT, &[0; 36]),
        udp(
            (eve_address, DHCP6_SERVER_PORT),
            (all_nodes, DHCP6_CLIENT_PORT),
            marker,
        ),
        claim(router),
        claim(ann_address),
        udp((ann_address, 1), (all_nodes, 7), marker),
    ];
    let mut frames = Vec::from(packets.map(|packet| ("ipv6", to_all(eve, &packet))));

    // Hosts accept a frame with VLAN 0 as untagged. Try both an 802.1Q and an 802.1ad tag.
    for tag in [[0x81, 0, 0, 0], [0x88, 0xa8, 0, 0]] {
        let mut tagged = to_all(eve, &advertisement);
        tagged.splice(VLAN_TAG_OFFSET..VLAN_TAG_OFFSET, tag);
        frames.push(("ethertype", tagged));
    }
    let inbound = to_all(lan, &udp((router, 1), (all_nodes, 7), "from the LAN's router"));

    // The control: remove Eve's rules in both directions.
    node.nft(
        &format!("{}; flush chain bridge TABLE TAP_to", node.flush_anti_spoofing),
        eve,
    );
    for (_, sent) in &frames {
        lan.discard_received();
        eve.assert_arrives(sent, lan, marker).await;
    }
    lan.assert_arrives(&inbound, eve, b"from the LAN's router").await;

    // With her rules restored, every frame is dropped.
    node.routed.rewrite_rules().await;
    for (reason, sent) in &frames {
        assert_dropped_at_sender(node, eve, sent, reason, lan, marker).await;
    }

    // The bridge flooded the control frames to Ann too, but her own rules blocked them.
    assert!(!ann.has_received(marker));

    // IPv6 from the LAN does not reach Eve either, while the IPv4 frame behind it does.
    eve.discard_received();
    lan.send_frame(&inbound);
    lan.send_frame(&lan.udp_frame((lan.address, 1), eve, 7, "over IPv4"));
    assert!(!eve.frames_before(b"over IPv4").contains(&inbound));
}

/// A host firewall that allows only routed guests (their taps are `hv*`) drops the frames of bridged ones.
/// The agent must report that, and suggest a command that fixes it.
async fn a_host_firewall_is_reported(node: &Node, ann: &TapEndpoint, lan: &TapEndpoint) {
    // As Docker does: the host's own bridge passes its frames to the firewall too.
    shell("echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables");
    let findings = async || node.routed.findings().await;
    assert_eq!(findings().await, []);
    shell(
        "nft 'table inet mine { chain pass { type filter hook forward priority 10; policy drop;
              iifname \"hv*\" accept; oifname \"hv*\" accept; counter; }; }'",
    );
    ann.send_frame(&ann.udp_frame((ann.address, 6100), lan, 7, "walled in"));
    until("the firewall drops the packet", || {
        !shell("nft list table inet mine").contains("packets 0 ")
    })
    .await;
    assert!(!lan.has_received(b"walled in"));

    let reported = findings().await;
    assert_eq!(reported.len(), 1, "{reported:?}");
    shell(reported[0].remedy.strip_prefix("run: ").unwrap());
    ann.assert_udp_arrives(6100, lan, 7, "let out").await;
    lan.assert_udp_arrives(7, ann, 6100, "let in").await;
    assert_eq!(findings().await, []);
    shell("nft delete table inet mine; echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables");
}

/// Checks that guests can neither request leases for others nor act as a DHCP server, and that the agent
/// follows the leases that the LAN grants.
async fn only_the_lan_grants_leases(node: &Node, ann: &TapEndpoint, eve: &TapEndpoint, lan: &TapEndpoint) {
    let lan_address = |last_octet| Ipv4Addr::new(192, 0, 2, last_octet);
    let reported_leases = || -> Vec<String> {
        let status = node.routed.host_status.borrow();
        status.leases.iter().map(|lease| lease.address.clone()).collect()
    };
    let mac = eve.guest.mac;
    let original_address = eve.guest.address;
    let hour_s = 3600;

    // Eve may ask for a lease for her own MAC address, but not for Ann's.
    eve.assert_arrives(&dhcp_request(eve, mac), lan, b"DHCP").await;
    let starvation_request = dhcp_request(eve, ann.guest.mac);
    assert_dropped_at_sender(node, eve, &starvation_request, "dhcp_client", lan, b"DHCP").await;

    // An acknowledgement from a guest is dropped, and creates no lease.
    for forger in [eve, ann] {
        let forged = dhcp_ack(forger, mac, lan_address(66), hour_s);
        assert_dropped_at_sender(node, forger, &forged, "dhcp_server", eve, b"DHCP").await;
    }
    assert_eq!(reported_leases(), Vec::<String>::new());

    // A lease from the LAN replaces Eve's address until it expires.
    lan.send_frame(&dhcp_ack(lan, mac, lan_address(50), hour_s));
    until("the lease is reported", || reported_leases() == ["192.0.2.50"]).await;
    let frame_from = |address: Ipv4Addr| eve.udp_frame((address.into(), 1), lan, 7, "leased");
    eve.assert_arrives(&frame_from(lan_address(50)), lan, b"leased")
        .await;
    assert_dropped_at_sender(node, eve, &frame_from(original_address), "source", lan, b"leased").await;

    // An expired lease is reported as 0.0.0.0.
    let expires_at_once = 0;
    lan.send_frame(&dhcp_ack(lan, mac, lan_address(50), expires_at_once));
    until("the lease expires", || reported_leases() == ["0.0.0.0"]).await;
    assert_dropped_at_sender(node, eve, &frame_from(lan_address(50)), "source", lan, b"leased").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `a_bridged_guest_gets_a_lease` in a network namespace of its own"]
async fn lease_inside() {
    check_leases(UNTAGGED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `a_bridged_guest_gets_a_lease_on_a_vlan` in a network namespace of its own"]
async fn vlan_inside() {
    let vlan = 42;
    check_leases(vlan).await;
}

/// A child process that is killed when dropped.
struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Requests a lease through a guest's tap, and returns the address, the router and the DNS servers.
fn request_lease(guest: &Guest, dir: &Path) -> String {
    let device = guest.id.as_str();
    let mac = guest.mac_text();
    let script = dir.join("script");
    shell(&format!(
        "ip tuntap add {device} mode tap && ip link set {device} address {mac} up"
    ));
    // The client runs on a second tap. Two threads copy frames between that tap and the guest's.
    let ends = [device, &tap_name(&guest.id)].map(|name| plasmavmc_hypervisor::tap::open(name).unwrap());
    for (from, to) in [(0, 1), (1, 0)] {
        let mut from = ends[from].try_clone().unwrap();
        let mut to = ends[to].try_clone().unwrap();
        std::thread::spawn(move || {
            let mut frame = [0; 2048];
            while let Ok(length) = from.read(&mut frame) {
                let _ = to.write(&frame[..length]);
            }
        });
    }
    // udhcpc runs this script for each event. Once it is bound, the script prints the lease.
    std::fs::write(
        &script,
        "#!/bin/sh\n[ \"$1\" != bound ] || printf %s \"$ip $router $dns\"\n",
    )
    .unwrap();
    let script = script.display();
    // Ask up to 60 times, a second apart, and exit with the first lease.
    shell(&format!(
        "chmod +x {script} && busybox udhcpc -f -q -n -t 60 -T 1 -i {device} -s {script}"
    ))
}

/// Attaches a guest without an address, checks that the LAN's server leases it `{subnet}.50` and that the
/// agent reports the lease, and detaches the guest again.
async fn check_lease_from_lan(node: &Node, subnet: &str, dir: &Path) {
    let guest = Guest {
        address: Ipv4Addr::UNSPECIFIED,
        ..bridged("first", 1)
    };
    node.routed.attach(&guest, &["none".to_owned()]).await.unwrap();
    // The server names no DNS servers, so the last field is empty.
    assert_eq!(request_lease(&guest, dir), format!("{subnet}.50 {subnet}.254 "));
    let status = &node.routed.host_status;
    until("the lease is reported", || {
        status
            .borrow()
            .leases
            .iter()
            .any(|lease| lease.address == format!("{subnet}.50"))
    })
    .await;

    node.routed.detach(&guest.id).await.unwrap();
    assert!(status.borrow().leases.is_empty());
    // Delete the client's tap, which `request_lease` has named after the guest.
    shell("ip link delete first");
}

/// Tests DHCP with a LAN server that leases 192.0.2.50 untagged, and 198.51.100.50 on the VLAN.
async fn check_leases(vlan: u32) {
    set_up(
        "ip link add br0 up type bridge && ip link add lan0 up type veth peer name lan1 && ip link set lan1 master br0 up
         ip address add 192.0.2.254/24 dev lan0",
    );
    let is_tagged = vlan != UNTAGGED;
    let subnet = if is_tagged { "198.51.100" } else { "192.0.2" };
    if is_tagged {
        shell(&format!(
            "ip link add link lan0 name lan2 up type vlan id {vlan} && ip address add 198.51.100.254/24 dev lan2"
        ));
    }
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let options = "--no-daemon --conf-file=/dev/null --port=0 --no-ping --leasefile-ro --interface=lan0 --interface=lan2 \
                   --dhcp-range=192.0.2.50,192.0.2.50 --dhcp-range=198.51.100.50,198.51.100.50";
    let _server = KillOnDrop(Command::new("dnsmasq").args(options.split(' ')).spawn().unwrap());
    let mut lan = BridgedNetwork {
        vlan,
        ..network("br0")
    };
    assert_eq!(apply_network(&node, lan.clone()).await, "");
    if is_tagged {
        // Make the bridge VLAN-aware, with the LAN's side as a trunk port.
        shell(&format!(
            "ip link set br0 type bridge vlan_filtering 1 && bridge vlan add dev lan1 vid {vlan}"
        ));
    }

    // The guest gets its lease from the LAN's server.
    check_lease_from_lan(&node, subnet, dir.path()).await;
    if is_tagged {
        // The VLAN also works on a bridge that ignores VLANs.
        shell("ip link set br0 type bridge vlan_filtering 0");
        check_lease_from_lan(&node, subnet, dir.path()).await;
    }

    // When Hearth assigns the addresses, the agent responds instead of the LAN's server.
    lan.generation += 1;
    lan.dhcp = Some(BridgedDhcp {
        gateway: "192.0.2.253".to_owned(),
        dns_servers: vec!["192.0.2.53".to_owned()],
    });
    assert_eq!(apply_network(&node, lan).await, "");
    let second = bridged("second", 100);
    node.routed.attach(&second, &["none".to_owned()]).await.unwrap();
    assert_eq!(
        request_lease(&second, dir.path()),
        "192.0.2.100 192.0.2.253 192.0.2.53"
    );
    node.stop().await;
}
