//! Tests that guests' traffic is blocked while the firewall is missing or outdated and no agent has repaired
//! it yet.
//!
//! The blocking is done by the gate: tc filters on each tap, which pass only packets that the current ruleset
//! has seen. Port 7 of the guest is always open, and port 8 is open only in the outdated ruleset.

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

/// Sends a datagram with the text `case` until it arrives, which shows that the firewall is repaired. Fails
/// if a datagram with the text `forbidden` has arrived too.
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
    is_agent_stopped: bool,
}

/// `saved` is the path of an outdated ruleset.
fn cases(node: &Node, guest: &TapEndpoint, saved: &str) -> Vec<Case> {
    let flush = "nft flush ruleset".to_owned();
    let flush_and_load_outdated = format!("(echo flush ruleset; cat {saved}) | nft -f -");
    let load_outdated = format!("nft -f {saved}");
    let mut cases = Vec::new();
    for fault in [flush, flush_and_load_outdated, load_outdated] {
        for is_agent_stopped in [false, true] {
            cases.push(Case {
                fault: fault.clone(),
                is_agent_stopped,
            });
        }
    }

    let mut delete_tables = format!("nft delete table inet {}", node.table);
    if guest.bridged {
        delete_tables += &format!("; nft delete table bridge {}", node.table);
    }
    cases.push(Case {
        fault: delete_tables,
        is_agent_stopped: false,
    });
    cases
}

/// Breaks the firewall in each way of [`cases`], and checks that three forbidden packets never arrive: one to
/// a closed port of the guest, one with a forged source, and one from the guest to the host.
async fn check_port_fails_closed(mut node: Node, dir: &Path, guest: &TapEndpoint, outside: &TapEndpoint) {
    let variant = Variant::current();
    let (wildcard_address, forged) = if variant.ipv6 {
        ("[::]:9999", "2001:db8::66")
    } else {
        ("0.0.0.0:9999", "192.0.2.66")
    };
    let host_socket = UdpSocket::bind(wildcard_address).unwrap();
    host_socket.set_nonblocking(true).unwrap();
    let to_closed_port = outside.udp_frame((outside.address, 5001), guest, 8, "forbidden");
    let spoofed = guest.udp_frame((forged.parse().unwrap(), 5001), outside, 8, "forbidden");
    let to_host = guest.frame(&udp(
        (guest.address, 5001),
        (variant.gateway(&guest.guest), 9999),
        "forbidden",
    ));
    let send_forbidden = || {
        outside.send_frame(&to_closed_port);
        guest.send_frame(&spoofed);
        guest.send_frame(&to_host);
    };

    let saved = dir.join("saved.nft").display().to_string();
    for Case {
        fault,
        is_agent_stopped,
    } in cases(&node, guest, &saved)
    {
        // Without periodic checks, only the event of the fault can trigger the repair.
        // Save a ruleset in which port 8 is open, and then close that port.
        node.routed.disable_polling().await;
        open_ports(&node, &[7, 8]).await;
        outside.assert_udp_arrives(5001, guest, 8, "open").await;
        guest.assert_udp_arrives(5000, outside, 7, "open").await;
        shell(&format!("nft list ruleset >{saved}"));
        open_ports(&node, &[7]).await;

        // Break the firewall and send the forbidden packets before the agent can repair it.
        if is_agent_stopped {
            node.stop().await;
            shell(&fault);
            send_forbidden();
            // The packets stay blocked while a new agent has run a repair pass, but not yet attached the
            // guest.
            node = Node::start("node01", dir).await;
            node.routed.count_now().await;
            send_forbidden();
            node.routed
                .attach_port(&guest.guest, &["web".to_owned()])
                .await
                .unwrap();
        } else {
            // The guard holds off the repair until the end of this block.
            let _reconciler_guard = node.routed.exclude_reconciler().await;
            shell(&fault);
            send_forbidden();
        }

        // Allowed traffic resumes in both directions, and nothing forbidden arrives before or after that.
        let started = Instant::now();
        let case = format!("{fault}, agent stopped: {is_agent_stopped}");
        assert_no_leak(outside, guest, &case).await;
        println!("{case}: repaired after {:?}", started.elapsed());
        send_forbidden();
        assert_no_leak(guest, outside, &case).await;
        assert_no_leak(outside, guest, &format!("after {case}")).await;
        assert!(host_socket.recv(&mut [0; 16]).is_err(), "{case}");
    }

    // After a downgrade, an older agent deletes the qdiscs of a running guest's tap. That must remove the
    // gate too, so that allowed traffic still passes.
    node.stop().await;
    let tap = tap_name(&guest.guest.id);
    shell(&format!(
        "tc qdisc del dev {tap} root; tc qdisc del dev {tap} ingress"
    ));
    outside.assert_udp_arrives(5000, guest, 7, "rolled back").await;
    guest.assert_udp_arrives(5000, outside, 7, "rolled back").await;

    // As a control, all of the forbidden packets arrive without the gate and without a ruleset.
    shell("nft flush ruleset");
    outside.assert_arrives(&to_closed_port, guest, b"forbidden").await;
    guest.assert_arrives(&spoofed, outside, b"forbidden").await;
    guest.send_frame(&to_host);
    until("the host receives the guest's packet", || {
        host_socket.recv(&mut [0; 16]).is_ok()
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
