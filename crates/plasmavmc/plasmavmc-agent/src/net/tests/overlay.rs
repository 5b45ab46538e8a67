//! Tests tunnels between three nodes, the third of which is behind a router. The test's own namespace is that
//! router.

use std::net::UdpSocket;

use nix::sched::{CloneFlags, setns};
use plasmavmc_client::agent::{HostNetworkStatus, HostNetworks, Overlay, OverlayPeer};
use tokio::runtime::Runtime;

use super::bridged::{datagram, has_programs, host_network, set_up, where_kernel_has};
use super::packets::{ANSWER, arp};
use super::*;
use crate::config::LanConfig;
use crate::net::isolation_tests::in_namespace;
use crate::net::{layout, restore_host};

/// Script that builds the test network. Its router drops packets with a guest's source address, as cloud
/// networks do, and counts these and unencrypted tunnel packets.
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

const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);

#[test]
fn networks_cross_a_router() {
    in_namespace("tests::overlay::routed_inside");
}

#[test]
fn the_overlay_is_encrypted_with_wireguard() {
    if has_programs(&["wg"]) {
        where_kernel_has(
            "WireGuard",
            "ip link add name wg0 type wireguard",
            "overlay::the_overlay_is_encrypted_with_wireguard",
            "overlay::encrypted_inside",
        );
    }
}

/// A node with one guest in a private network and one in the shared network.
struct Machine {
    name: String,
    address: Ipv4Addr,
    runtime: Runtime,
    dir: tempfile::TempDir,
    node: Node,
    wires: [Wire; 2],
    untouched: String,
}

/// Runs `work` in a node's network namespace.
fn on<T: Send>(node: &str, work: impl FnOnce() -> T + Send) -> T {
    let namespace = File::open(format!("/run/netns/{node}")).unwrap();
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        thread.join().unwrap()
    })
}

impl Machine {
    fn start(number: u8, address: [u8; 4]) -> Self {
        let name = format!("node0{number}");
        let address = Ipv4Addr::from(address);
        on(&name, || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let dir = tempfile::tempdir().unwrap();
            let untouched = host_network();
            let guests = [
                Variant::default().member("private", 1, 10 + number),
                Variant::default().neighbor("shared", 10 + number),
            ];
            let (node, wires) = runtime.block_on(async {
                let node = Node::start(&name, dir.path()).await;
                let lan = LanConfig {
                    address: address.into(),
                    guests: Ipv4Addr::new(10, 77, 0, 0),
                    guests_prefix: 16,
                };
                node.routed.join(&lan).await.unwrap();
                node.tell(vec![open()]).await;
                let wires = [
                    node.plug(&guests[0], "open").await,
                    node.plug(&guests[1], "open").await,
                ];
                (node, wires)
            });
            Self {
                name: name.clone(),
                address,
                runtime,
                dir,
                node,
                wires,
                untouched,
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

    fn set(&self, overlay: &Overlay) {
        let runtime = &self.runtime;
        let routed = &self.node.routed;
        let networks = HostNetworks {
            overlay: Some(overlay.clone()),
            ..Default::default()
        };
        on(&self.name, || {
            runtime.block_on(routed.set_host_networks(networks)).unwrap()
        });
    }

    /// Checks that this node's guest in the private (0) or shared (1) network exchanges datagrams with the
    /// corresponding guest of `other`.
    fn talks_with(&self, other: &Self, network: usize, text: &str) {
        let ours = &self.wires[network];
        let theirs = &other.wires[network];
        self.runtime.block_on(async {
            ours.text_arrives(5000, theirs, 7, text).await;
            theirs.text_arrives(7, ours, 5000, text).await;
        });
    }

    /// Checks that the node itself exchanges datagrams with `other`'s guest in the shared network.
    fn talks_to_guest_of(&self, other: &Self) {
        let socket = on(&self.name, || UdpSocket::bind("0.0.0.0:5001").unwrap());
        let guest = &other.wires[1];
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let reply = udp((guest.address, 7), (self.address.into(), 5001), "reply");
        let started = Instant::now();
        while socket.recv(&mut [0; 16]).is_err() {
            assert!(started.elapsed() < LIMIT, "the guest's reply did not arrive");
            socket
                .send_to(b"from the node", (guest.guest.address, 7))
                .unwrap();
            if guest.has_heard(b"from the node") {
                guest.send_frame(&guest.frame(&reply));
            }
        }
    }

    /// Allows this node's guest in the shared network to use [`VIRTUAL_IP`].
    fn allow_virtual_ip(&self) {
        let runtime = &self.runtime;
        let routed = &self.node.routed;
        let mut guest = self.wires[1].guest.clone();
        guest.options.allowed = vec![VIRTUAL_IP.into()];
        on(&self.name, || {
            runtime
                .block_on(routed.attach_port(&guest, &["open".to_owned()]))
                .unwrap()
        });
    }

    /// Makes that guest claim the virtual IP, and checks that `other` updates its neighbor entry on `device`.
    fn announces_virtual_ip(&self, other: &Self, device: &str) {
        let wire = &self.wires[1];
        let stale = "02:00:00:00:00:99";
        let neighbor = |verb: &str| format!("ip -n {} neighbor {verb} {VIRTUAL_IP} dev {device}", other.name);
        shell(&format!("{} lladdr {stale} nud stale", neighbor("replace")));
        let claim = arp(ANSWER, (wire.guest.mac, VIRTUAL_IP), [0xff; 6], VIRTUAL_IP);
        let started = Instant::now();
        while word_after(&shell(&neighbor("show")), "lladdr").unwrap() == stale {
            assert!(
                started.elapsed() < LIMIT,
                "the virtual IP was not announced on {device}"
            );
            wire.send_frame(&frame([0xff; 6], wire.guest.mac, &claim));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn stop(self) {
        let runtime = &self.runtime;
        let node = self.node;
        let dir = &self.dir;
        let left = on(&self.name, || {
            runtime.block_on(node.stop());
            runtime.block_on(restore_host(dir.path())).unwrap();
            host_network()
        });
        assert_eq!(left, self.untouched);
    }
}

fn cluster() -> ([Machine; 3], Overlay) {
    set_up(NETWORK);
    let machines = [(1, [192, 0, 2, 1]), (2, [192, 0, 2, 2]), (3, [198, 51, 100, 3])];
    let machines = machines.map(|(number, address)| Machine::start(number, address));
    let overlay = Overlay {
        peers: machines.iter().map(Machine::peer).collect(),
        tunnel_shared: true,
        ..Default::default()
    };
    (machines, overlay)
}

/// Whether the router has seen unencrypted guest packets since the last call.
fn saw_clear_text() -> bool {
    !shell("nft reset counter ip router clear").contains("packets 0 ")
}

#[test]
#[ignore = "run by `networks_cross_a_router` in a network namespace of its own"]
fn routed_inside() {
    let (machines, mut overlay) = cluster();
    let [first, second, third] = &machines;
    // Simulate an upgrade: like an older agent, the second node gets no overlay configuration and is not
    // listed as a peer.
    let upgrading = Overlay {
        peers: vec![first.peer(), third.peer()],
        multicast: true,
        ..Default::default()
    };
    first.set(&upgrading);
    third.set(&upgrading);
    for (one, other, network) in [(first, second, 0), (second, first, 1), (first, third, 0)] {
        one.talks_with(other, network, "upgrading");
    }

    first.allow_virtual_ip();
    machines.iter().for_each(|machine| machine.set(&overlay));
    first.announces_virtual_ip(third, "hx0");
    assert!(!shell("ip -n node01 -d link show hx1").contains("239.255"));
    for (one, other, network) in [
        (first, second, 0),
        (second, third, 0),
        (first, second, 1),
        (third, first, 1),
    ] {
        one.talks_with(other, network, "unicast");
    }
    first.talks_to_guest_of(third);
    assert!(saw_clear_text());
    only_peers_get_in(first, &overlay);

    overlay.encrypted = true;
    if first.status().public_key.is_empty() {
        machines.iter().for_each(|machine| machine.set(&overlay));
        let status = first.status();
        assert!(
            !status.encrypted && status.overlay_error.starts_with("encryption is on, but"),
            "{status:?}"
        );
        saw_clear_text();
        for (ours, theirs) in first.wires.iter().zip(&third.wires) {
            ours.send_frame(&ours.text((ours.address, 5000), theirs, 7, "secret"));
            std::thread::sleep(Duration::from_millis(300));
            assert!(!theirs.has_heard(b"secret") && !saw_clear_text());
        }
    }

    machines.iter().for_each(|machine| {
        machine.set(&Overlay {
            peers: overlay.peers.clone(),
            ..Default::default()
        })
    });
    assert!(shell("ip -n node01 route get 10.77.0.12").contains("eth0"));
    first.talks_with(second, 1, "on the link again");
    machines.into_iter().for_each(Machine::stop);
}

/// Checks that a tunnel packet from the router arrives only while the router is listed as a peer.
fn only_peers_get_in(node: &Machine, overlay: &Overlay) {
    let wire = &node.wires[0];
    let mac = shell("ip -n node01 -br link show hx1");
    let mac = crate::net::guest::parse_mac(mac.split_whitespace().nth(2).unwrap()).unwrap();
    let inner = datagram(
        ([2, 0, 0, 0, 9, 9], mac),
        (Ipv4Addr::new(10, 0, 0, 99), 1),
        (wire.guest.address, 7),
        "a stranger",
    );
    let packet = [&[8, 0, 0, 0, 0, 0, 1, 0][..], &inner].concat();
    let socket = UdpSocket::bind("192.0.2.254:0").unwrap();
    let mut with_router = overlay.clone();
    with_router.peers.push(OverlayPeer {
        address: "192.0.2.254".to_owned(),
        ..Default::default()
    });
    for (overlay, arrives) in [(&with_router, true), (overlay, false)] {
        node.set(overlay);
        socket
            .send_to(&packet, (node.address, layout::TUNNEL_PORT))
            .unwrap();
        let wait = if arrives {
            LIMIT
        } else {
            Duration::from_millis(300)
        };
        let mut heard = std::iter::from_fn(|| wire.heard.recv_timeout(wait).ok());
        assert_eq!(heard.any(|frame| frame.ends_with(b"a stranger")), arrives);
    }
}

#[test]
#[ignore = "run by `the_overlay_is_encrypted_with_wireguard` in a network namespace of its own"]
fn encrypted_inside() {
    let (machines, mut overlay) = cluster();
    let [first, second, third] = &machines;
    overlay.encrypted = true;
    for machine in &machines {
        machine.set(&overlay);
        let status = machine.status();
        assert!(status.encrypted && status.overlay_error.is_empty(), "{status:?}");
    }
    saw_clear_text();
    for (one, other, network) in [(first, second, 0), (first, third, 0), (third, first, 1)] {
        one.talks_with(other, network, "encrypted");
    }
    first.talks_to_guest_of(third);
    assert!(!saw_clear_text());
    let key = std::fs::read_to_string(first.dir.path().join("wireguard.key")).unwrap();
    assert!(!format!("{:?}", first.status()).contains(key.trim()));

    overlay.encrypted = false;
    machines.iter().for_each(|machine| machine.set(&overlay));
    first.talks_with(third, 0, "in the clear");
    assert!(saw_clear_text() && !shell("ip -n node01 link").contains("hwg0"));
    overlay.encrypted = true;
    first.set(&overlay);
    machines.into_iter().for_each(Machine::stop);
}
