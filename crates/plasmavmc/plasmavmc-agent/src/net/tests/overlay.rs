//! Tests tunnels between three nodes, the third of which is behind a router. The test's own namespace is that
//! router.
//!
//! The tunnels together form the overlay. On each node, `hx0` is the tunnel of the shared network, `hx1` that
//! of the private network, and `hwg0` the WireGuard device that carries both if encryption is on.

use std::net::UdpSocket;

use nix::sched::{CloneFlags, setns};
use plasmavmc_client::agent::{HostNetworkStatus, HostNetworks, Overlay, OverlayPeer};
use tokio::runtime::Runtime;

use super::bridged::{datagram, has_programs, host_network, run_with_kernel_feature, set_up};
use super::packets::{ARP_REPLY, arp};
use super::*;
use crate::config::LanConfig;
use crate::net::isolation_tests::in_namespace;
use crate::net::{layout, restore_host};

/// Script that builds the test network. Nodes 1 and 2 are on the bridge `near`, and node 3 is on `far`. In
/// the loop, `$1` is the node's number, `$2` its bridge and `$3` the start of its subnet.
///
/// The router drops packets with a guest's source address, as cloud networks do. Its counter `clear` counts
/// these packets, and unencrypted tunnel packets (UDP port 14789).
const NETWORK: &str = r#"
    mount -t tmpfs run /run && mkdir /run/disk
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables || true
    ip link add near up type bridge mcast_snooping 0 && ip address add 192.0.2.254/24 dev near
    ip link add far up type bridge && ip address add 198.51.100.254/24 dev far
    for node in "1 near 192.0.2" "2 near 192.0.2" "3 far 198.51.100"; do
        set -- $node
        ip netns add node0$1
        ip link add port$1 up master $2 type veth peer name eth0 netns node0$1
        ip -n node0$1 link set lo up && ip -n node0$1 link set eth0 up
        ip -n node0$1 address add $3.$1/24 dev eth0 && ip -n node0$1 route add default via $3.254
    done
    nft 'table ip router { counter clear { }; chain prerouting { type filter hook prerouting priority 0;
        ip saddr 10.0.0.0/8 counter name clear drop; udp dport 14789 counter name clear; }; }'"#;

// The indexes of a host's two guests in `TestHost::endpoints`.
const PRIVATE: usize = 0;
const SHARED: usize = 1;

/// An additional address that a guest may claim, as it would after a VRRP failover.
const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);

#[test]
fn networks_cross_a_router() {
    in_namespace("tests::overlay::routed_inside");
}

#[test]
fn the_overlay_is_encrypted_with_wireguard() {
    if has_programs(&["wg"]) {
        run_with_kernel_feature(
            "WireGuard",
            "ip link add name wg0 type wireguard",
            "overlay::the_overlay_is_encrypted_with_wireguard",
            "overlay::encrypted_inside",
        );
    }
}

/// A node with one guest in a private network and one in the shared network.
struct TestHost {
    name: String,
    address: Ipv4Addr,
    runtime: Runtime,
    dir: tempfile::TempDir,
    node: Node,
    endpoints: [TapEndpoint; 2],
    /// The host's network configuration before the agent started. `stop` must restore it.
    initial_network: String,
}

/// Runs `work` in a node's network namespace.
fn in_node_namespace<T: Send>(node: &str, work: impl FnOnce() -> T + Send) -> T {
    let namespace = File::open(format!("/run/netns/{node}")).unwrap();
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        thread.join().unwrap()
    })
}

impl TestHost {
    fn start(number: u8, address: [u8; 4]) -> Self {
        let name = format!("node0{number}");
        let address = Ipv4Addr::from(address);
        in_node_namespace(&name, || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let dir = tempfile::tempdir().unwrap();
            let initial_network = host_network();
            let guests = [
                Variant::default().private_guest("private", 1, 10 + number),
                Variant::default().shared_guest("shared", 10 + number),
            ];
            let (node, endpoints) = runtime.block_on(async {
                let node = Node::start(&name, dir.path()).await;
                let lan = LanConfig {
                    address: address.into(),
                    guests: Ipv4Addr::new(10, 77, 0, 0),
                    guests_prefix: 16,
                };
                node.routed.join(&lan).await.unwrap();
                node.set_groups(vec![open_group()]).await;
                let endpoints = [
                    node.plug(&guests[0], "open").await,
                    node.plug(&guests[1], "open").await,
                ];
                (node, endpoints)
            });
            Self {
                name: name.clone(),
                address,
                runtime,
                dir,
                node,
                endpoints,
                initial_network,
            }
        })
    }

    fn status(&self) -> HostNetworkStatus {
        self.node.routed.host_status.borrow().clone()
    }

    fn peer(&self) -> OverlayPeer {
        OverlayPeer {
            node: self.name.clone(),
            address: self.address.to_string(),
            public_key: self.status().public_key,
        }
    }

    fn set_overlay(&self, overlay: &Overlay) {
        let runtime = &self.runtime;
        let routed = &self.node.routed;
        let networks = HostNetworks {
            overlay: Some(overlay.clone()),
            ..Default::default()
        };
        in_node_namespace(&self.name, || {
            runtime.block_on(routed.set_host_networks(networks)).unwrap()
        });
    }

    /// Checks that this node's guest in the `PRIVATE` or `SHARED` network exchanges datagrams with the
    /// corresponding guest of `other`.
    fn assert_guests_connect(&self, other: &Self, network: usize, text: &str) {
        let local = &self.endpoints[network];
        let remote = &other.endpoints[network];
        self.runtime.block_on(async {
            local.assert_udp_arrives(5000, remote, 7, text).await;
            remote.assert_udp_arrives(7, local, 5000, text).await;
        });
    }

    /// Checks that the node itself exchanges datagrams with `other`'s guest in the shared network.
    fn assert_reaches_guest_of(&self, other: &Self) {
        let socket = in_node_namespace(&self.name, || UdpSocket::bind("0.0.0.0:5001").unwrap());
        let guest = &other.endpoints[SHARED];
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let reply = udp((guest.address, 7), (self.address.into(), 5001), "reply");
        // The test plays the guest: it replies as soon as the node's datagram has arrived.
        let started = Instant::now();
        while socket.recv(&mut [0; 16]).is_err() {
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "the guest's reply did not arrive"
            );
            socket
                .send_to(b"from the node", (guest.guest.address, 7))
                .unwrap();
            if guest.has_received(b"from the node") {
                guest.send_frame(&guest.frame(&reply));
            }
        }
    }

    /// Allows this node's guest in the shared network to use [`VIRTUAL_IP`].
    fn allow_virtual_ip(&self) {
        let runtime = &self.runtime;
        let routed = &self.node.routed;
        let mut guest = self.endpoints[SHARED].guest.clone();
        guest.options.allowed = vec![VIRTUAL_IP.into()];
        in_node_namespace(&self.name, || {
            runtime
                .block_on(routed.attach_port(&guest, &["open".to_owned()]))
                .unwrap()
        });
    }

    /// Makes this node's guest in the shared network claim [`VIRTUAL_IP`], and checks that `other` replaces a
    /// stale neighbor entry on `device`.
    fn assert_virtual_ip_is_announced(&self, other: &Self, device: &str) {
        let endpoint = &self.endpoints[SHARED];
        let stale_mac = "02:00:00:00:00:99";
        let neighbor_command =
            |verb: &str| format!("ip -n {} neighbor {verb} {VIRTUAL_IP} dev {device}", other.name);
        shell(&format!(
            "{} lladdr {stale_mac} nud stale",
            neighbor_command("replace")
        ));
        let claim = arp(ARP_REPLY, endpoint.guest.mac, VIRTUAL_IP, [0xff; 6], VIRTUAL_IP);
        let started = Instant::now();
        while word_after(&shell(&neighbor_command("show")), "lladdr").unwrap() == stale_mac {
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "the virtual IP was not announced on {device}"
            );
            endpoint.send_frame(&frame([0xff; 6], endpoint.guest.mac, &claim));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Stops the agent, and checks that `restore_host` undoes all of its changes.
    fn stop(self) {
        let runtime = &self.runtime;
        let node = self.node;
        let dir = &self.dir;
        let final_network = in_node_namespace(&self.name, || {
            runtime.block_on(node.stop());
            runtime.block_on(restore_host(dir.path())).unwrap();
            host_network()
        });
        assert_eq!(final_network, self.initial_network);
    }
}

/// Starts the three nodes, and returns them with an overlay that lists them all but is not yet applied.
fn cluster() -> ([TestHost; 3], Overlay) {
    set_up(NETWORK);
    let hosts = [(1, [192, 0, 2, 1]), (2, [192, 0, 2, 2]), (3, [198, 51, 100, 3])];
    let hosts = hosts.map(|(number, address)| TestHost::start(number, address));
    let overlay = Overlay {
        peers: hosts.iter().map(TestHost::peer).collect(),
        tunnel_shared: true,
        ..Default::default()
    };
    (hosts, overlay)
}

fn reset_clear_text_counter() {
    shell("nft reset counter ip router clear");
}

/// Whether the router has seen unencrypted guest packets since the last call or reset.
fn saw_clear_text() -> bool {
    // The command prints the counter's value before it resets it.
    !shell("nft reset counter ip router clear").contains("packets 0 ")
}

#[test]
#[ignore = "run by `networks_cross_a_router` in a network namespace of its own"]
fn routed_inside() {
    let (hosts, mut overlay) = cluster();
    let [first, second, third] = &hosts;
    check_partly_upgraded_cluster(&hosts);

    // After the upgrade, all traffic uses unicast tunnels.
    first.allow_virtual_ip();
    hosts.iter().for_each(|host| host.set_overlay(&overlay));
    first.assert_virtual_ip_is_announced(third, "hx0");
    // The tunnel has left its multicast group, which is in 239.255.0.0/16.
    assert!(!shell("ip -n node01 -d link show hx1").contains("239.255"));
    for (source, other, network) in [
        (first, second, PRIVATE),
        (second, third, PRIVATE),
        (first, second, SHARED),
        (third, first, SHARED),
    ] {
        source.assert_guests_connect(other, network, "unicast");
    }
    first.assert_reaches_guest_of(third);
    assert!(saw_clear_text());
    assert_only_peers_are_accepted(first, &overlay);

    overlay.encrypted = true;
    check_encryption_fails_closed(&hosts, &overlay);

    // Without `tunnel_shared`, the shared network uses the nodes' common link again. 10.77.0.12 is the second
    // node's guest.
    let shared_not_tunneled = Overlay {
        peers: overlay.peers.clone(),
        ..Default::default()
    };
    hosts
        .iter()
        .for_each(|host| host.set_overlay(&shared_not_tunneled));
    assert!(shell("ip -n node01 route get 10.77.0.12").contains("eth0"));
    first.assert_guests_connect(second, SHARED, "on the link again");
    hosts.into_iter().for_each(TestHost::stop);
}

/// Simulates an upgrade: like an older agent, the second node gets no overlay configuration and is not
/// listed as a peer. It is reached by multicast, and over the common link for the shared network.
fn check_partly_upgraded_cluster(hosts: &[TestHost; 3]) {
    let [first, second, third] = hosts;
    let upgrading = Overlay {
        peers: vec![first.peer(), third.peer()],
        multicast: true,
        ..Default::default()
    };
    first.set_overlay(&upgrading);
    third.set_overlay(&upgrading);
    for (source, other, network) in [
        (first, second, PRIVATE),
        (second, first, SHARED),
        (first, third, PRIVATE),
    ] {
        source.assert_guests_connect(other, network, "upgrading");
    }
}

/// Without WireGuard, requiring encryption must stop the traffic. Checks nothing on a machine that has
/// WireGuard.
fn check_encryption_fails_closed(hosts: &[TestHost; 3], overlay: &Overlay) {
    let [first, _, third] = hosts;
    let lacks_wireguard = first.status().public_key.is_empty();
    if lacks_wireguard {
        hosts.iter().for_each(|host| host.set_overlay(overlay));
        let status = first.status();
        assert!(!status.encrypted, "{status:?}");
        assert!(
            status.overlay_error.starts_with("encryption is on, but"),
            "{status:?}"
        );
        reset_clear_text_counter();
        for (local, remote) in first.endpoints.iter().zip(&third.endpoints) {
            local.send_frame(&local.udp_frame((local.address, 5000), remote, 7, "secret"));
            std::thread::sleep(Duration::from_millis(300));
            assert!(!remote.has_received(b"secret"));
            assert!(!saw_clear_text());
        }
    }
}

/// Checks that a tunnel packet from the router arrives only while the router is listed as a peer.
fn assert_only_peers_are_accepted(node: &TestHost, overlay: &Overlay) {
    let endpoint = &node.endpoints[PRIVATE];
    // The third column of the brief listing is the device's MAC address.
    let tunnel_link = shell("ip -n node01 -br link show hx1");
    let tunnel_mac = crate::net::guest::parse_mac(tunnel_link.split_whitespace().nth(2).unwrap()).unwrap();
    let stranger_mac = [2, 0, 0, 0, 9, 9];
    let inner = datagram(
        (stranger_mac, tunnel_mac),
        (Ipv4Addr::new(10, 0, 0, 99), 1),
        (endpoint.guest.address, 7),
        "a stranger",
    );

    // A VXLAN header for network 1, followed by the inner frame.
    let packet = [&[8, 0, 0, 0, 0, 0, 1, 0][..], &inner].concat();
    let socket = UdpSocket::bind("192.0.2.254:0").unwrap();
    let mut with_router = overlay.clone();
    with_router.peers.push(OverlayPeer {
        address: "192.0.2.254".to_owned(),
        ..Default::default()
    });
    for (overlay, should_arrive) in [(&with_router, true), (overlay, false)] {
        node.set_overlay(overlay);
        socket
            .send_to(&packet, (node.address, layout::TUNNEL_PORT))
            .unwrap();
        let wait = if should_arrive {
            WAIT_TIMEOUT
        } else {
            Duration::from_millis(300)
        };
        let mut frames = std::iter::from_fn(|| endpoint.received.recv_timeout(wait).ok());
        assert_eq!(frames.any(|frame| frame.ends_with(b"a stranger")), should_arrive);
    }
}

#[test]
#[ignore = "run by `the_overlay_is_encrypted_with_wireguard` in a network namespace of its own"]
fn encrypted_inside() {
    let (hosts, mut overlay) = cluster();
    let [first, second, third] = &hosts;

    // With encryption, all traffic passes, and the router sees none of it in the clear.
    overlay.encrypted = true;
    for host in &hosts {
        host.set_overlay(&overlay);
        let status = host.status();
        assert!(status.encrypted, "{status:?}");
        assert!(status.overlay_error.is_empty(), "{status:?}");
    }
    reset_clear_text_counter();
    for (source, other, network) in [
        (first, second, PRIVATE),
        (first, third, PRIVATE),
        (third, first, SHARED),
    ] {
        source.assert_guests_connect(other, network, "encrypted");
    }
    first.assert_reaches_guest_of(third);
    assert!(!saw_clear_text());

    // The status that goes to the control plane does not contain the private key.
    let private_key = std::fs::read_to_string(first.dir.path().join("wireguard.key")).unwrap();
    assert!(!format!("{:?}", first.status()).contains(private_key.trim()));

    // Turning encryption off removes the WireGuard device.
    overlay.encrypted = false;
    hosts.iter().for_each(|host| host.set_overlay(&overlay));
    first.assert_guests_connect(third, PRIVATE, "in the clear");
    assert!(saw_clear_text());
    assert!(!shell("ip -n node01 link").contains("hwg0"));

    // Turn it on again on one node, so that `stop` also has a WireGuard device to clean up.
    overlay.encrypted = true;
    first.set_overlay(&overlay);
    hosts.into_iter().for_each(TestHost::stop);
}
