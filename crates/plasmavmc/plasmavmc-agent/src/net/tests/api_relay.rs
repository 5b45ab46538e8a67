//! Tests which connections of a guest reach the API proxy on its own node, and from which address.

use std::net::{IpAddr, Ipv4Addr};

use plasmavmc_client::agent::SecurityGroup;
use tokio::net::TcpListener;

use super::packets::{Socket, ack, syn};
use super::{Node, TapEndpoint, Variant, WAIT_TIMEOUT, allow, open_group, shell};
use crate::net::routed::tap_name;

const NODE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const FLOATING_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100));
const API_PORT: u16 = 8440;

#[test]
fn a_guest_reaches_the_api_of_its_node_within_its_security_groups() {
    Variant::default().run("tests::api_relay::inside");
}

fn connect(guest: &TapEndpoint, source_port: u16, to: Socket) {
    let from = (guest.address, source_port);
    guest.send_frame(&guest.frame(&syn(from, to, b"")));
    loop {
        let frame = guest.received.recv_timeout(WAIT_TIMEOUT).unwrap();
        if let Some(packet) = ack(from, to, &frame) {
            return guest.send_frame(&guest.frame(&packet));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test above in a network namespace of its own"]
async fn inside() {
    let variant = Variant::current();
    let dir = tempfile::tempdir().unwrap();
    let _router = TapEndpoint::outside();
    shell(&format!("ip address add {FLOATING_ADDRESS}/32 dev out0"));
    let proxy = TcpListener::bind((NODE_ADDRESS, API_PORT)).await.unwrap();
    let mut node = Node::start("node01", dir.path()).await;
    node.routed.api_address = Some(proxy.local_addr().unwrap());
    let web_only = SecurityGroup {
        id: "web".to_owned(),
        egress: vec![allow("tcp", 443, "")],
        ..Default::default()
    };
    node.set_groups(vec![open_group(), web_only]).await;

    // The private networks use the same addresses.
    let guests = [
        variant.shared_guest("shared", 5),
        variant.private_guest("first", 1, 5),
        variant.private_guest("second", 2, 5),
    ];
    for guest in &guests {
        let guest = node.plug(guest, "open").await;
        for address in [NODE_ADDRESS, FLOATING_ADDRESS] {
            let source_port = if address == NODE_ADDRESS { 1000 } else { 1001 };
            connect(&guest, source_port, (address, API_PORT));
            let accepted = tokio::time::timeout(WAIT_TIMEOUT, proxy.accept()).await;
            let (_, client) = accepted.unwrap().unwrap();
            assert_eq!(client.ip(), NODE_ADDRESS);
        }

        let other_port = syn((guest.address, 1002), (NODE_ADDRESS, API_PORT + 3), b"");
        node.assert_dropped(
            &guest,
            &guest.frame(&other_port),
            &guest,
            "host",
            &guest,
            b"unused",
        )
        .await;
    }

    for guest in [
        variant.shared_guest("closed", 6),
        variant.private_guest("private", 1, 6),
    ] {
        let guest = node.plug(&guest, "web").await;
        let packet = syn((guest.address, 1000), (NODE_ADDRESS, API_PORT), b"");
        node.assert_dropped(&guest, &guest.frame(&packet), &guest, "egress", &guest, b"unused")
            .await;
    }

    // One of the port's chains refers to another, which must not keep them from being deleted.
    let [shared, ..] = &guests;
    node.routed.detach(&shared.id).await.unwrap();
    assert!(!shell("nft list ruleset").contains(&tap_name(&shared.id)));
    node.stop().await;
}
