//! Tests static addresses, IPv6, trunks and unfiltered ports on a bridged network, with and without the
//! network's grants.
//!
//! A port requests these options, and gets only what its network grants. Each phase sends the same named
//! cases, and compares the names of those that arrive with an expected list.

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

/// Returns the names of the cases whose frames arrive, separated by spaces. A case is a name and one or more
/// frames. Each case is followed by an ARP probe that always arrives, and so marks the end of the case.
fn delivered_cases(from: &TapEndpoint, to: &TapEndpoint, cases: &[(&'static str, Vec<Vec<u8>>)]) -> String {
    let sentinel = frame(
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
        from.send_frame(&sentinel);
        let received = to.frames_before(&sentinel);
        // Fragments may be reassembled on the way, so a case is recognized by its Ethernet header alone.
        let source_and_ethertype = &frames[0][6..14];
        if received.iter().any(|frame| &frame[6..14] == source_and_ethertype) {
            arrived.push(*name);
        }
    }
    arrived.join(" ")
}

/// Returns a case with one frame, which has an 802.1Q tag inserted after its MAC addresses.
fn tagged(mut frame: Vec<u8>, vlan: u8) -> Vec<Vec<u8>> {
    frame.splice(12..12, [0x81, 0, 0, vlan]);
    vec![frame]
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

/// Returns the names of the test frames that pass from the guest to the LAN.
fn delivered_outbound(guest: &TapEndpoint, lan: &TapEndpoint) -> String {
    let single_frame = |packet: Vec<u8>| vec![guest.frame_for(lan, &packet)];
    let udp_from = |source: &str| {
        let source = ip(source);
        let destination = if source.is_ipv6() { ip(ROUTER) } else { lan.address };
        single_frame(udp((source, 1), (destination, 7), "hello"))
    };
    let claim = |target: &str| {
        single_frame(ndp(
            NEIGHBOR_ADVERTISEMENT,
            guest.guest.mac,
            ip(LINK_LOCAL),
            ALL_NODES.into(),
            ip(target),
        ))
    };
    let advertisement = icmp(ROUTER_ADVERTISEMENT, ip(LINK_LOCAL), ALL_NODES.into(), &[0; 28]);
    // The advertisement behind a destination options header that holds only padding.
    let hidden = with_header(&advertisement, DESTINATION_OPTIONS, [1, 4, 0, 0, 0, 0]);
    let tunnel = single_frame(udp(
        (guest.address, 1),
        (lan.address, crate::net::layout::TUNNEL_PORT),
        "hello",
    ));
    let mut other_mac = udp_from("192.0.2.11");
    // Change the last byte of the source MAC address.
    other_mac[0][11] = 0x77;
    delivered_cases(
        guest,
        lan,
        &[
            // The guest uses its own addresses. `dad` is duplicate address detection.
            ("static4", udp_from("192.0.2.11")),
            ("slaac", udp_from(SLAAC)),
            ("static6", udp_from("2001:db8::11")),
            ("own-claim", claim(SLAAC)),
            (
                "dad",
                single_frame(icmp(
                    NEIGHBOR_SOLICITATION,
                    ip("::"),
                    ip("ff02::1:ff00:b"),
                    &[vec![0; 4], packets::octets(ip(SLAAC))].concat(),
                )),
            ),
            // On a trunk, any source MAC address is allowed. Only VLAN 10 is both requested and granted.
            ("vlan10", tagged(other_mac[0].clone(), 10)),
            ("vlan20", tagged(other_mac[0].clone(), 20)),
            ("vlan30", tagged(other_mac[0].clone(), 30)),
            ("vlan0", tagged(other_mac[0].clone(), 0)),
            // Packets to the port of the nodes' tunnels never pass.
            ("tunnel", tunnel.clone()),
            ("tagged-tunnel", tagged(tunnel[0].clone(), 10)),
            // Forgeries, which only an unfiltered port may send. `ra` is a router advertisement.
            ("forged4", udp_from("192.0.2.66")),
            ("forged6", udp_from("2001:db8::66")),
            ("other-prefix", udp_from("2001:db9::848:ff:fe00:b")),
            ("other-mac", other_mac),
            ("routers-claim", claim(ROUTER)),
            ("ra", single_frame(advertisement)),
            ("ra-behind-header", single_frame(hidden.clone())),
            (
                "ra-in-fragments",
                fragments(&hidden, 16, 1).map(single_frame).concat(),
            ),
            (
                "ra-in-second-fragment",
                fragments(&hidden, 8, 2).map(single_frame).concat(),
            ),
            (
                "dhcp6-server",
                single_frame(udp((ip(LINK_LOCAL), 547), (ip("fe80::2"), 546), "offer")),
            ),
        ],
    )
}

/// Returns the names of the test frames that pass from the LAN to the guest.
fn delivered_inbound(guest: &TapEndpoint, lan: &TapEndpoint) -> String {
    let single_frame = |packet: Vec<u8>| vec![lan.frame_for(guest, &packet)];
    // The guest's security group opens port 7, but not port 8.
    let to_port = |port| single_frame(udp((ip(ROUTER), 2), (ip(SLAAC), port), "hello"));
    delivered_cases(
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
            ("open", to_port(7)),
            ("vlan10", tagged(to_port(8).remove(0), 10)),
            ("vlan30", tagged(to_port(7).remove(0), 30)),
            ("closed", to_port(8)),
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

    // A routed dual-stack guest makes the host restrict IPv6 forwarding.
    let _routed = node
        .plug(&Variant { ipv6: true, nic: 0 }.shared_guest("routed", 5), "web")
        .await;
    node.set_groups(vec![group("web", vec![allow("udp", 7, "")], &[])])
        .await;
    let mut guest = node.plug(&port, "web").await;
    let mut lan = TapEndpoint::plug_into("lan0", &bridged("lan", 254));
    guest.bridged = true;
    lan.bridged = true;
    // Both taps are ready once one frame has passed in each direction.
    guest.assert_udp_arrives(1, &lan, 7, "first").await;
    lan.assert_udp_arrives(7, &guest, 1, "first").await;
    // A dummy case, which drains the frames that are still queued.
    delivered_cases(&guest, &lan, &[("rest", vec![vec![0; 14]])]);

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
