//! Tests that guests' traffic is blocked while the firewall is missing or outdated and no agent has repaired
//! it yet.

use std::net::UdpSocket;

use super::bridged::{apply_network, bridged, network, set_up, start, until};
use super::*;

#[test]
fn routed_ports_fail_closed() {
    for ipv6 in [false, true] {
        Variant { ipv6, nic: 0 }.run("tests::fail_closed::routed_inside");
    }
}

#[test]
fn bridged_ports_fail_closed() {
    Variant::default().run("tests::fail_closed::bridged_inside");
}

/// Sets the guest's security group to admit only these UDP ports.
async fn open_ports(node: &Node, ports: &[u32]) {
    node.set_groups(vec![group(
        "web",
        ports.iter().map(|port| allow("udp", *port, "")).collect(),
        &[],
    )])
    .await;
}

/// Sends a sentinel datagram until it arrives, and fails if a forbidden datagram has arrived first.
async fn assert_no_leak(from: &TapEndpoint, to: &TapEndpoint, case: &str) {
    let started = Instant::now();
    loop {
        from.send_frame(&from.udp_frame((from.address, 5000), to, 7, case));
        tokio::time::sleep(Duration::from_millis(50)).await;
        let frames = Vec::from_iter(to.received.try_iter());
        assert!(
            !frames.iter().any(|frame| frame.ends_with(b"forbidden")),
            "{case}"
        );
        if frames.iter().any(|frame| frame.ends_with(case.as_bytes())) {
            return;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "not repaired: {case}");
    }
}

struct Case {
    /// A shell command that breaks the firewall.
    fault: String,
    /// Whether the agent is stopped while the command runs.
    is_stopped: bool,
}

/// `saved` is the path of an outdated ruleset.
fn cases(node: &Node, guest: &TapEndpoint, saved: &str) -> Vec<Case> {
    let flush = "nft flush ruleset".to_owned();
    let flush_and_load_outdated = format!("(echo flush ruleset; cat {saved}) | nft -f -");
    let load_outdated = format!("nft -f {saved}");
    let mut cases = Vec::new();
    for fault in [flush, flush_and_load_outdated, load_outdated] {
        for is_stopped in [false, true] {
            cases.push(Case {
                fault: fault.clone(),
                is_stopped,
            });
        }
    }

    let mut delete_tables = format!("nft delete table inet {}", node.table);
    if guest.bridged {
        delete_tables += &format!("; nft delete table bridge {}", node.table);
    }
    cases.push(Case {
        fault: delete_tables,
        is_stopped: false,
    });
    cases
}

async fn check_port_fails_closed(mut node: Node, dir: &Path, guest: &TapEndpoint, outside: &TapEndpoint) {
    let variant = Variant::current();
    let (wildcard_address, forged) = if variant.ipv6 {
        ("[::]:9999", "2001:db8::66")
    } else {
        ("0.0.0.0:9999", "192.0.2.66")
    };
    let host = UdpSocket::bind(wildcard_address).unwrap();
    host.set_nonblocking(true).unwrap();
    let to_closed_port = outside.udp_frame((outside.address, 5001), guest, 8, "forbidden");
    let spoofed = guest.udp_frame((forged.parse().unwrap(), 5001), outside, 8, "forbidden");
    let to_host = guest.frame(&udp(
        (guest.address, 5001),
        (variant.gateway(&guest.guest), 9999),
        "forbidden",
    ));
    let send_all = || {
        outside.send_frame(&to_closed_port);
        guest.send_frame(&spoofed);
        guest.send_frame(&to_host);
    };

    let saved = dir.join("saved.nft").display().to_string();
    for Case { fault, is_stopped } in cases(&node, guest, &saved) {
        // Save a ruleset in which port 8 is open, and then close that port.
        node.routed.disable_polling().await;
        open_ports(&node, &[7, 8]).await;
        outside.assert_udp_arrives(5001, guest, 8, "open").await;
        guest.assert_udp_arrives(5000, outside, 7, "open").await;
        shell(&format!("nft list ruleset >{saved}"));
        open_ports(&node, &[7]).await;

        // Break the firewall and send the forbidden packets before the agent can repair it.
        if is_stopped {
            node.stop().await;
            shell(&fault);
            send_all();
            node = Node::start("node01", dir).await;
            node.routed.count_now().await;
            send_all();
            node.routed
                .attach_port(&guest.guest, &["web".to_owned()])
                .await
                .unwrap();
        } else {
            let _reconciler_guard = node.routed.exclude_reconciler().await;
            shell(&fault);
            send_all();
        }
        let started = Instant::now();
        let case = format!("{fault}, agent stopped: {is_stopped}");
        assert_no_leak(outside, guest, &case).await;
        println!("{case}: repaired after {:?}", started.elapsed());
        send_all();
        assert_no_leak(guest, outside, &case).await;
        assert_no_leak(outside, guest, &format!("after {case}")).await;
        assert!(host.recv(&mut [0; 16]).is_err(), "{case}");
    }

    // Simulate what an older agent does to a running guest's tap. That must remove the gate too. As a
    // control, all of the forbidden packets then arrive once the ruleset is flushed.
    node.stop().await;
    let tap = tap_name(&guest.guest.id);
    shell(&format!(
        "tc qdisc del dev {tap} root; tc qdisc del dev {tap} ingress"
    ));
    outside.assert_udp_arrives(5000, guest, 7, "rolled back").await;
    guest.assert_udp_arrives(5000, outside, 7, "rolled back").await;
    shell("nft flush ruleset");
    outside.assert_arrives(&to_closed_port, guest, b"forbidden").await;
    guest.assert_arrives(&spoofed, outside, b"forbidden").await;
    guest.send_frame(&to_host);
    until("the host receives the guest's packet", || {
        host.recv(&mut [0; 16]).is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `routed_ports_fail_closed` in a network namespace of its own"]
async fn routed_inside() {
    let outside = TapEndpoint::outside();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("node01", dir.path()).await;
    let guest = node
        .plug(&Variant::current().shared_guest("web", 11), "web")
        .await;
    check_port_fails_closed(node, dir.path(), &guest, &outside).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `bridged_ports_fail_closed` in a network namespace of its own"]
async fn bridged_inside() {
    set_up(
        "echo 0 >/proc/sys/net/ipv4/conf/default/rp_filter
        ip link add br0 up type bridge; ip address add 192.0.2.1/24 dev br0
        ip tuntap add lan0 mode tap; ip link set lan0 master br0 up",
    );
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    assert_eq!(apply_network(&node, network("br0")).await, "");
    let mut guest = node.plug(&bridged("web", 11), "web").await;
    let mut lan = TapEndpoint::plug_into("lan0", &bridged("lan", 254));
    guest.bridged = true;
    lan.bridged = true;
    check_port_fails_closed(node, dir.path(), &guest, &lan).await;
}
