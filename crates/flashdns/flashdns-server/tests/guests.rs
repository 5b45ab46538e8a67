//! Tests of guest queries as nodes relay them: which names each guest sees, and that one guest cannot starve
//! the others. A dnstap listener records the traffic.
//!
//! A *guest* is a tenant's VM. Its host, a *node*, relays each query with a header that names the guest's
//! project and network.

use std::{
    io::{Read, Write},
    net::{SocketAddr, SocketAddrV4, TcpStream, UdpSocket},
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    process::Command,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use crate::common::{
    RunningServer, TestCluster, WAIT_TIMEOUT, dig_until, installed, skip,
    wire::{self, NOERROR, NXDOMAIN, SERVFAIL},
};
use flashdns_core::{Rtype, forward::ForwardQuery};
use flashdns_server::config::{ForwardConfig, ForwardZoneConfig};
use plasmavmc_dns::{names::PublishedName, relay::Origin};

/// Describes a guest as its node does when it relays a query. `network` is 0 outside private networks.
pub(crate) fn guest(project: &str, network: u16, address: [u8; 4]) -> Origin {
    Origin {
        project: Some(project.parse().unwrap()),
        network,
        guest: SocketAddrV4::new(address.into(), 5353),
        gateway: [10, 77, 0, 1].into(),
    }
}

const QUERY_ID: [u8; 2] = [7, 9];
/// Differs from `QUERY_ID`, so that `RelayNode::query` skips the replies to a flood.
const FLOOD_QUERY_ID: [u8; 2] = [0; 2];

const NO_PRIVATE_NETWORK: u16 = 0;
const PRIVATE_NETWORK: u16 = 7;

fn build_query(name: &str, rtype: Rtype, id: [u8; 2]) -> Vec<u8> {
    ForwardQuery::new(name.parse().unwrap(), rtype).to_message(id)
}

/// Simulates a node on this host that relays its guests' queries.
pub(crate) struct RelayNode {
    udp: UdpSocket,
    server: SocketAddr,
}

impl RelayNode {
    pub(crate) fn new(server: &RunningServer) -> Self {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        udp.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        udp.connect(server.dns).unwrap();
        Self {
            udp,
            server: server.dns,
        }
    }

    fn send(&self, origin: &Origin, guest_query: &[u8]) {
        let is_tcp = false;
        self.udp
            .send(&[&origin.header(is_tcp), guest_query].concat())
            .unwrap();
    }

    /// Sends the query over UDP and TCP, and asserts that the replies are equal. Returns the reply.
    pub(crate) fn query(&self, origin: &Origin, name: &str, rtype: Rtype) -> Vec<u8> {
        let guest_query = build_query(name, rtype, QUERY_ID);
        self.send(origin, &guest_query);
        let mut reply = vec![0; 4096];
        // Skip the late replies to a flood.
        let length = loop {
            let length = self.udp.recv(&mut reply).unwrap();
            if reply[..2] == QUERY_ID {
                break length;
            }
        };
        reply.truncate(length);

        let mut stream = TcpStream::connect(self.server).unwrap();
        let is_tcp = true;
        let framed = [
            &origin.header(is_tcp),
            &u16::try_from(guest_query.len()).unwrap().to_be_bytes()[..],
            &guest_query,
        ];
        // Write in small chunks, because a network may split the stream anywhere.
        for part in framed.concat().chunks(9) {
            stream.write_all(part).unwrap();
        }
        let tcp_reply = wire::read_framed(&mut stream).unwrap();
        assert_eq!(reply, tcp_reply, "{name}");
        reply
    }
}

fn contains_bytes(reply: &[u8], bytes: &[u8]) -> bool {
    reply.windows(bytes.len()).any(|part| part == bytes)
}

/// Starts a dnstap listener, and returns its socket path and thread. When the server disconnects, the thread
/// returns the captured messages as `dnstap-read` prints them.
fn start_dnstap_listener(dir: &Path) -> (PathBuf, JoinHandle<String>) {
    let socket = dir.join("tap.sock");
    let file = dir.join("tap");
    let listener = UnixListener::bind(&socket).unwrap();
    let capture = move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut read_control_frame = || {
            // A control frame starts with three fields of four bytes: zero, the length of the rest, and the
            // type. The length is small enough to fit into its last byte.
            let mut head = [0; 8];
            stream.read_exact(&mut head).unwrap();
            let mut rest = vec![0; usize::from(head[7])];
            stream.read_exact(&mut rest).unwrap();
            [&head[..], &rest].concat()
        };
        // Answer the READY frame with ACCEPT, which differs only in its type.
        const READY: u32 = 4;
        const ACCEPT: u32 = 1;
        let mut accept = read_control_frame();
        let frame_type = &mut accept[8..12];
        assert_eq!(*frame_type, READY.to_be_bytes());
        frame_type.copy_from_slice(&ACCEPT.to_be_bytes());
        stream.write_all(&accept).unwrap();

        // Everything that follows is a valid dnstap file.
        let mut captured = Vec::new();
        stream.read_to_end(&mut captured).unwrap();
        std::fs::write(&file, captured).unwrap();
        let output = Command::new("dnstap-read").arg(&file).output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    (socket, std::thread::spawn(capture))
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_see_only_their_own_names_and_cannot_starve_each_other() {
    if !installed("dnstap-read") {
        return skip("dnstap-read is not installed (apt install bind9-dnsutils)");
    }
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    publish_vm_names(&cluster).await;
    let silent_upstream = UdpSocket::bind("127.0.0.1:0").unwrap();
    let refusing_upstream = "127.0.0.1:1";
    let dir = tempfile::tempdir().unwrap();
    let (socket, dnstap_thread) = start_dnstap_listener(dir.path());
    let mut config = cluster.config(cluster.data.path().to_owned());
    config.flashdns.dnstap_socket = Some(socket);
    config.flashdns.forward = ForwardConfig {
        networks: vec!["127.0.0.0/8".to_owned()],
        upstreams: vec![refusing_upstream.to_owned()],
        zones: vec![ForwardZoneConfig {
            name: "silent.example".to_owned(),
            upstreams: vec![silent_upstream.local_addr().unwrap().to_string()],
        }],
    };
    let server = cluster.serve_config(&config, None).await;
    dig_until(server.dns, &["web.shop.hearth.internal", "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;

    let node = RelayNode::new(&server);
    let default_guest = guest("default", NO_PRIVATE_NETWORK, [10, 77, 0, 5]);
    let shop_guest = guest("shop", NO_PRIVATE_NETWORK, [10, 77, 0, 6]);
    check_visible_names(&node, &default_guest, &shop_guest);
    // A client that is no guest does not see the names of a private network either.
    assert_eq!(server.dig(&["db.shop.hearth.internal", "A"]).status, "NXDOMAIN");

    check_flood_does_not_delay_others(&node, &default_guest, &shop_guest);
    // The server has dropped most of the flood's 3000 queries.
    let dropped = "flashdns_forwarded_total{outcome=\"dropped\"}";
    assert!(server.metric(&cluster.pki, dropped).await >= 2500);

    server.stop().await;
    let dnstap_log = dnstap_thread.join().unwrap();
    check_dnstap_log(&dnstap_log);
}

async fn publish_vm_names(cluster: &TestCluster) {
    for (project, name, address, network) in [
        ("default", "web", "10.77.0.5", NO_PRIVATE_NETWORK),
        ("shop", "web", "10.77.0.6", NO_PRIVATE_NETWORK),
        ("shop", "db", "10.20.0.6", PRIVATE_NETWORK),
    ] {
        let published = PublishedName {
            project: project.parse().unwrap(),
            name: name.parse().unwrap(),
            vm: "0190d0c0-0000-7000-8000-000000000001".parse().unwrap(),
            addresses: vec![address.parse().unwrap()],
            ttl_s: 30,
            network,
        };
        cluster
            .store
            .put(published.key(), published.value().unwrap())
            .await
            .unwrap();
    }
}

fn check_visible_names(node: &RelayNode, default_guest: &Origin, shop_guest: &Origin) {
    let assert_resolves = |origin: &Origin, name: &str, rtype: Rtype, data: &[u8]| {
        let reply = node.query(origin, name, rtype);
        assert_eq!(wire::rcode(&reply), NOERROR, "{name}");
        assert!(contains_bytes(&reply, data), "{name}: {reply:?}");
    };
    let assert_hidden = |origin: &Origin, name: &str, rtype: Rtype| {
        assert_eq!(wire::rcode(&node.query(origin, name, rtype)), NXDOMAIN, "{name}");
    };

    // A guest sees only its project's names.
    assert_resolves(
        default_guest,
        "web.default.hearth.internal",
        Rtype::A,
        &[10, 77, 0, 5],
    );
    assert_hidden(default_guest, "web.shop.hearth.internal", Rtype::A);
    assert_hidden(default_guest, "6.0.77.10.in-addr.arpa", Rtype::PTR);
    assert_resolves(
        default_guest,
        "5.0.77.10.in-addr.arpa",
        Rtype::PTR,
        b"\x03web\x07default",
    );
    assert_resolves(shop_guest, "web.shop.hearth.internal", Rtype::A, &[10, 77, 0, 6]);

    // The names of a private network are visible only from inside that network.
    let private_guest = guest("shop", PRIVATE_NETWORK, [10, 20, 0, 6]);
    assert_hidden(shop_guest, "db.shop.hearth.internal", Rtype::A);
    assert_resolves(
        &private_guest,
        "db.shop.hearth.internal",
        Rtype::A,
        &[10, 20, 0, 6],
    );
    assert_resolves(
        &private_guest,
        "6.0.20.10.in-addr.arpa",
        Rtype::PTR,
        b"\x02db\x04shop",
    );

    // Guests' queries for external names are forwarded. The upstream refuses them.
    let reply = node.query(default_guest, "elsewhere.example", Rtype::A);
    assert_eq!(wire::rcode(&reply), SERVFAIL);
}

/// One guest floods an upstream that never answers. The other guest's query after each batch confirms that
/// the server has read the batch.
fn check_flood_does_not_delay_others(node: &RelayNode, default_guest: &Origin, shop_guest: &Origin) {
    for batch in 0..30 {
        for number in 0..100 {
            let name = format!("n{batch}x{number}.silent.example");
            node.send(default_guest, &build_query(&name, Rtype::A, FLOOD_QUERY_ID));
        }
        let reply = node.query(shop_guest, "web.shop.hearth.internal", Rtype::A);
        assert_eq!(wire::rcode(&reply), NOERROR);
    }

    // The other guest's query is still forwarded at once, and gets the default upstream's failure.
    let started = Instant::now();
    let reply = node.query(shop_guest, "other.example", Rtype::A);
    assert_eq!(wire::rcode(&reply), SERVFAIL);
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
}

/// `CQ` marks a client's query, and `CR` the response.
fn check_dnstap_log(dnstap_log: &str) {
    for (kind, name) in [
        (" CQ ", "web.default.hearth.internal/IN/A"),
        (" CR ", "web.default.hearth.internal/IN/A"),
        (" CR ", "elsewhere.example/IN/A"),
        (" CQ ", "n0x0.silent.example/IN/A"),
    ] {
        assert!(
            dnstap_log
                .lines()
                .any(|line| line.contains(kind) && line.contains(name)),
            "{kind} {name}"
        );
    }
    assert!(dnstap_log.contains("TCP") && dnstap_log.contains("UDP"));
}
