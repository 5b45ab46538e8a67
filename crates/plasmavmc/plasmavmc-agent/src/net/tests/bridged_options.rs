//! Tests static addresses, IPv6, trunks and unfiltered ports on a bridged network, with and without the
//! network's grants.
//!
//! A port requests these options, and gets only what its network grants. Trunks and unfiltered ports also
//! require that the network trusts the port's MAC address. Each phase sends the same named cases, and
//! compares the names of those that arrive with an expected list.

use plasmavmc_client::agent::BridgedNetwork;
use plasmavmc_core::bridged_port::BridgedOptions;

use super::bridged::{apply_network, bridged, network, set_networks, set_up, start};
use super::packets::{
    ALL_NODES, NEIGHBOR_ADVERTISEMENT, NEIGHBOR_SOLICITATION, ROUTER_ADVERTISEMENT, fragments, icmp, ndp,
    with_header,
};
use super::*;

#[test]
fn a_bridged_port_gets_what_its_network_grants() {
    Variant::default().run("tests::bridged_options::inside");
}

// Positions in an Ethernet frame.
const SOURCE_MAC_AND_ETHERTYPE: std::ops::Range<usize> = 6..14;
const LAST_BYTE_OF_SOURCE_MAC: usize = 11;
const VLAN_TAG_OFFSET: usize = 12;
const ETHERNET_HEADER_BYTES: usize = 14;

/// A name, and the frames of one packet. Only a fragmented packet has more than one frame.
type Case = (&'static str, Vec<Vec<u8>>);

/// Returns the names of the cases whose frames arrive, separated by spaces. Each case is followed by an ARP
/// probe that always arrives, and so marks the end of the case.
fn names_of_arriving_cases(from: &TapEndpoint, to: &TapEndpoint, cases: &[Case]) -> String {
    let end_marker = frame(
        [0xff; 6],
        from.guest.mac,
        &packets::arp(
            packets::ARP_REQUEST,
            from.guest.mac,
            Ipv4Addr::UNSPECIFIED,
            [0; 6],
            Ipv4Addr::new(192, 0, 2, 99),
        ),
    );
    let mut arrived = Vec::new();
    for (name, frames) in cases {
        for frame in frames {
            from.send_frame(frame);
        }
        from.send_frame(&end_marker);
        let received = to.frames_before(&end_marker);
        // Fragments may be reassembled on the way, so a case is recognized by its Ethernet header alone.
        let sent_header = &frames[0][SOURCE_MAC_AND_ETHERTYPE];
        if received
            .iter()
            .any(|frame| &frame[SOURCE_MAC_AND_ETHERTYPE] == sent_header)
        {
            arrived.push(*name);
        }
    }
    arrived.join(" ")
}

/// Inserts an 802.1Q tag into each of a case's frames.
fn tagged(frames: &[Vec<u8>], vlan: u8) -> Vec<Vec<u8>> {
    let mut frames = frames.to_vec();
    for frame in &mut frames {
        frame.splice(VLAN_TAG_OFFSET..VLAN_TAG_OFFSET, [0x81, 0, 0, vlan]);
    }
    frames
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

// The addresses that the guest derives from its MAC address.
const SLAAC: &str = "2001:db8::848:ff:fe00:b";
const LINK_LOCAL: &str = "fe80::848:ff:fe00:b";

const ROUTER: &str = "2001:db8::1";
/// The type of the IPv6 extension header with destination options.
const DESTINATION_OPTIONS: u8 = 60;
/// The body of an options header that contains only padding.
const PADDING: [u8; 6] = [1, 4, 0, 0, 0, 0];
const DHCP6_SERVER_PORT: u16 = 547;
const DHCP6_CLIENT_PORT: u16 = 546;
// The guest's security group admits only `OPEN_PORT`.
const OPEN_PORT: u16 = 7;
const CLOSED_PORT: u16 = 8;

/// Returns the names of the test frames that pass from the guest to the LAN.
fn delivered_outbound(guest: &TapEndpoint, lan: &TapEndpoint) -> String {
    let single_frame = |packet: Vec<u8>| vec![guest.frame_for(lan, &packet)];
    let udp_from = |source: &str| {
        let source = ip(source);
        let destination = if source.is_ipv6() { ip(ROUTER) } else { lan.address };
        single_frame(udp((source, 1), (destination, 7), "hello"))
    };
    let neighbor_claim = |target: &str| {
        single_frame(ndp(
            NEIGHBOR_ADVERTISEMENT,
            guest.guest.mac,
            ip(LINK_LOCAL),
            ALL_NODES.into(),
            ip(target),
        ))
    };
    let advertisement = icmp(ROUTER_ADVERTISEMENT, ip(LINK_LOCAL), ALL_NODES.into(), &[0; 28]);
    let advertisement_behind_header = with_header(&advertisement, DESTINATION_OPTIONS, PADDING);
    let fragmented_advertisement = |first_fragment_bytes: usize, packet_id: u8| {
        let packets = fragments(&advertisement_behind_header, first_fragment_bytes, packet_id);
        packets.map(single_frame).concat()
    };
    let solicited_node_group = ip("ff02::1:ff00:b");
    let tunnel = single_frame(udp(
        (guest.address, 1),
        (lan.address, crate::net::layout::TUNNEL_PORT),
        "hello",
    ));
    let mut other_mac = udp_from("192.0.2.11");
    other_mac[0][LAST_BYTE_OF_SOURCE_MAC] = 0x77;
    names_of_arriving_cases(
        guest,
        lan,
        &[
            // The guest uses its own addresses. `dad` is duplicate address detection.
            ("static4", udp_from("192.0.2.11")),
            ("slaac", udp_from(SLAAC)),
            ("static6", udp_from("2001:db8::11")),
            ("own-claim", neighbor_claim(SLAAC)),
            (
                "dad",
                single_frame(icmp(
                    NEIGHBOR_SOLICITATION,
                    ip("::"),
                    solicited_node_group,
                    &[vec![0; 4], packets::octets(ip(SLAAC))].concat(),
                )),
            ),
            // On a trunk, any source MAC address is allowed. Only VLAN 10 is both requested and granted.
            ("vlan10", tagged(&other_mac, 10)),
            ("vlan20", tagged(&other_mac, 20)),
            ("vlan30", tagged(&other_mac, 30)),
            ("vlan0", tagged(&other_mac, 0)),
            // Packets to the port of the nodes' tunnels never pass.
            ("tunnel", tunnel.clone()),
            ("tagged-tunnel", tagged(&tunnel, 10)),
            // Forgeries, which only an unfiltered port may send. `ra` is a router advertisement.
            ("forged4", udp_from("192.0.2.66")),
            ("forged6", udp_from("2001:db8::66")),
            ("other-prefix", udp_from("2001:db9::848:ff:fe00:b")),
            ("other-mac", other_mac),
            ("routers-claim", neighbor_claim(ROUTER)),
            ("ra", single_frame(advertisement)),
            (
                "ra-behind-header",
                single_frame(advertisement_behind_header.clone()),
            ),
            // The options header has 8 bytes. A first fragment of 16 bytes therefore includes the start of
            // the advertisement, and one of 8 bytes does not.
            ("ra-in-fragments", fragmented_advertisement(16, 1)),
            ("ra-in-second-fragment", fragmented_advertisement(8, 2)),
            (
                "dhcp6-server",
                single_frame(udp(
                    (ip(LINK_LOCAL), DHCP6_SERVER_PORT),
                    (ip("fe80::2"), DHCP6_CLIENT_PORT),
                    "offer",
                )),
            ),
        ],
    )
}

/// Returns the names of the test frames that pass from the LAN to the guest.
fn delivered_inbound(guest: &TapEndpoint, lan: &TapEndpoint) -> String {
    let single_frame = |packet: Vec<u8>| vec![lan.frame_for(guest, &packet)];
    let to_port = |port| single_frame(udp((ip(ROUTER), 2), (ip(SLAAC), port), "hello"));
    names_of_arriving_cases(
        lan,
        guest,
        &[
            (
                "ra",
                single_frame(icmp(
                    ROUTER_ADVERTISEMENT,
                    ip("fe80::1"),
                    ALL_NODES.into(),
                    &[0; 12],
                )),
            ),
            ("open", to_port(OPEN_PORT)),
            // Security groups do not apply to a trunk's VLANs, so only the VLAN decides these two cases.
            ("vlan10", tagged(&to_port(CLOSED_PORT), 10)),
            ("vlan30", tagged(&to_port(OPEN_PORT), 30)),
            ("closed", to_port(CLOSED_PORT)),
        ],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `a_bridged_port_gets_what_its_network_grants` in a network namespace of its own"]
async fn inside() {
    set_up(
        "ip link add br0 up type bridge mcast_snooping 0; ip tuntap add lan0 mode tap; ip link set lan0 master br0 up",
    );
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;

    // The port requests VLANs 10 and 20, while the network grants 10 and 30.
    let mut port = bridged("router", 11);
    port.options.bridged = BridgedOptions {
        static_ipv4: true,
        static_ipv6: "2001:db8::11".parse().ok(),
        trunk_vlans: [10, 20].into(),
        unfiltered: true,
    };
    let mut network_with_grants = BridgedNetwork {
        static_ranges: vec!["192.0.2.11".to_owned(), "2001:db8::10-2001:db8::70".to_owned()],
        ipv6_prefixes: vec!["2001:db8::/48".to_owned()],
        trunk_vlans: vec![10, 30],
        ..network("br0")
    };
    assert_eq!(apply_network(&node, network_with_grants.clone()).await, "");
    // Only bridges that opt in pass their frames to the IP rules.
    shell("cd /proc/sys/net/bridge; echo 0 | tee bridge-nf-call-iptables bridge-nf-call-ip6tables");

    // A routed dual-stack guest makes the host restrict IPv6 forwarding. The bridged port's IPv6 traffic must
    // pass despite that.
    let _routed = node
        .plug(&Variant { ipv6: true, nic: 0 }.shared_guest("routed", 5), "web")
        .await;
    node.set_groups(vec![group("web", vec![allow("udp", OPEN_PORT.into(), "")], &[])])
        .await;
    let mut guest = node.plug(&port, "web").await;
    let mut lan = TapEndpoint::plug_into("lan0", &bridged("lan", 254));
    guest.bridged = true;
    lan.bridged = true;
    // Both taps are ready once one frame has passed in each direction.
    guest.assert_udp_arrives(1, &lan, 7, "first").await;
    lan.assert_udp_arrives(7, &guest, 1, "first").await;
    // Drain the frames that are still queued at the LAN host, by running a case whose result is ignored.
    let blank_frame = vec![0; ETHERNET_HEADER_BYTES];
    names_of_arriving_cases(&guest, &lan, &[("rest", vec![blank_frame])]);

    // The network does not trust the port yet. The port gets its addresses, but no trunk, and stays filtered.
    let outbound = || delivered_outbound(&guest, &lan);
    let inbound = || delivered_inbound(&guest, &lan);
    let legitimate = "static4 slaac static6 own-claim dad";
    assert_eq!(outbound(), legitimate);
    assert_eq!(inbound(), "ra open");

    // A trusted port is unfiltered, and gets the VLANs that are both requested and granted.
    network_with_grants.trusted_macs.push(port.mac_text());
    set_networks(&node, vec![network_with_grants]).await;
    let forged = "forged4 forged6 other-prefix other-mac routers-claim ra ra-behind-header ra-in-fragments ra-in-second-fragment dhcp6-server";
    assert_eq!(outbound(), format!("{legitimate} vlan10 {forged}"));
    assert_eq!(inbound(), "ra open vlan10 closed");

    // A trusted port that asks to be filtered keeps its trunk.
    port.options.bridged.unfiltered = false;
    node.routed.attach(&port, &["web".to_owned()]).await.unwrap();
    assert_eq!(outbound(), format!("{legitimate} vlan10"));
    assert_eq!(inbound(), "ra open vlan10");

    // The ruleset must be loadable after an administrator has saved it.
    shell("(echo flush ruleset; nft list ruleset) | nft --check -f -");

    // Without any grant, nothing passes.
    set_networks(&node, vec![network("br0")]).await;
    assert_eq!(outbound(), "");
    assert_eq!(inbound(), "");
    node.stop().await;
}
