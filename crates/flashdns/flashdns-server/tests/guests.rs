//! Tests of guest queries as nodes relay them: which names each guest sees, and that one guest cannot starve
//! the others. A dnstap listener records the traffic.

use std::{
    io::{Read, Write},
    net::{SocketAddr, SocketAddrV4, TcpStream, UdpSocket},
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    process::Command,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use crate::common::{Bed, PATIENCE, Running, dig_until, installed, skip};
use flashdns_core::{Rtype, forward::Asked};
use flashdns_server::config::{ForwardConfig, ForwardZoneConfig};
use plasmavmc_dns::{names::PublishedName, relay::Origin};

const NOERROR: u8 = 0;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;

pub(crate) fn guest(project: &str, network: u16, address: [u8; 4]) -> Origin {
    Origin {
        project: Some(project.parse().unwrap()),
        network,
        guest: SocketAddrV4::new(address.into(), 5353),
        gateway: [10, 77, 0, 1].into(),
    }
}

const ID: [u8; 2] = [7, 9];

fn question(name: &str, rtype: Rtype, id: [u8; 2]) -> Vec<u8> {
    Asked::new(name.parse().unwrap(), rtype).query(id)
}

/// Simulates a node on this host that relays its guests' queries.
pub(crate) struct Node {
    udp: UdpSocket,
    server: SocketAddr,
}

impl Node {
    pub(crate) fn new(server: &Running) -> Self {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        udp.set_read_timeout(Some(PATIENCE)).unwrap();
        udp.connect(server.dns).unwrap();
        Self {
            udp,
            server: server.dns,
        }
    }

    fn send(&self, origin: &Origin, question: &[u8]) {
        self.udp
            .send(&[&origin.header(false), question].concat())
            .unwrap();
    }

    /// Sends the query over UDP and TCP, and asserts that the replies are equal. Returns the response code
    /// and the reply.
    pub(crate) fn ask(&self, origin: &Origin, name: &str, rtype: Rtype) -> (u8, Vec<u8>) {
        let question = question(name, rtype, ID);
        self.send(origin, &question);
        let mut reply = vec![0; 4096];
        let length = loop {
            let length = self.udp.recv(&mut reply).unwrap();
            if reply[..2] == ID {
                break length;
            }
        };
        reply.truncate(length);
        let mut stream = TcpStream::connect(self.server).unwrap();
        let framed = [
            &origin.header(true),
            &u16::try_from(question.len()).unwrap().to_be_bytes()[..],
            &question,
        ];
        // Write in small chunks, because a network may split the stream anywhere.
        for part in framed.concat().chunks(9) {
            stream.write_all(part).unwrap();
        }
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut same = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut same).unwrap();
        assert_eq!(reply, same, "{name}");
        (reply[3] & 0xf, reply)
    }
}

fn holds(reply: &[u8], bytes: &[u8]) -> bool {
    reply.windows(bytes.len()).any(|part| part == bytes)
}

/// Starts a dnstap listener, and returns its socket path and thread. When the server disconnects, the thread
/// returns the captured messages as `dnstap-read` prints them.
fn listen(folder: &Path) -> (PathBuf, JoinHandle<String>) {
    let socket = folder.join("tap.sock");
    let file = folder.join("tap");
    let listener = UnixListener::bind(&socket).unwrap();
    let body = move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut control = || {
            let mut head = [0; 8];
            stream.read_exact(&mut head).unwrap();
            let mut body = vec![0; usize::from(head[7])];
            stream.read_exact(&mut body).unwrap();
            [&head[..], &body].concat()
        };
        // Answer the READY frame with ACCEPT, which differs only in its type.
        let mut accept = control();
        assert_eq!(accept[8..12], [0, 0, 0, 4]);
        accept[11] = 1;
        stream.write_all(&accept).unwrap();
        let mut taken = Vec::new();
        stream.read_to_end(&mut taken).unwrap();
        std::fs::write(&file, taken).unwrap();
        let read = Command::new("dnstap-read").arg(&file).output().unwrap();
        assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
        String::from_utf8(read.stdout).unwrap()
    };
    (socket, std::thread::spawn(body))
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_see_their_own_and_leave_each_other_room() {
    if !installed("dnstap-read") {
        return skip("dnstap-read is not installed (apt install bind9-dnsutils)");
    }
    let Some(bed) = Bed::new() else { return };
    bed.ready().await;
    for (project, name, address, network) in [
        ("default", "web", "10.77.0.5", 0),
        ("shop", "web", "10.77.0.6", 0),
        ("shop", "db", "10.20.0.6", 7),
    ] {
        let published = PublishedName {
            project: project.parse().unwrap(),
            name: name.parse().unwrap(),
            vm: "0190d0c0-0000-7000-8000-000000000001".parse().unwrap(),
            addresses: vec![address.parse().unwrap()],
            ttl_s: 30,
            network,
        };
        bed.store
            .put(published.key(), published.value().unwrap())
            .await
            .unwrap();
    }
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let refusing = "127.0.0.1:1";
    let folder = tempfile::tempdir().unwrap();
    let (socket, tapped) = listen(folder.path());
    let mut config = bed.config(bed.data.path().to_owned());
    config.flashdns.dnstap_socket = Some(socket);
    config.flashdns.forward = ForwardConfig {
        networks: vec!["127.0.0.0/8".to_owned()],
        upstreams: vec![refusing.to_owned()],
        zones: vec![ForwardZoneConfig {
            name: "silent.example".to_owned(),
            upstreams: vec![silent.local_addr().unwrap().to_string()],
        }],
    };
    let server = bed.serve_config(&config, None).await;
    dig_until(server.dns, &["web.shop.hearth.internal", "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;

    let node = Node::new(&server);
    let mine = guest("default", 0, [10, 77, 0, 5]);
    let theirs = guest("shop", 0, [10, 77, 0, 6]);
    let inside = guest("shop", 7, [10, 20, 0, 6]);
    for (origin, name, rtype, code, data) in [
        (
            &mine,
            "web.default.hearth.internal",
            Rtype::A,
            NOERROR,
            Some(&[10, 77, 0, 5][..]),
        ),
        (&mine, "web.shop.hearth.internal", Rtype::A, NXDOMAIN, None),
        (&mine, "6.0.77.10.in-addr.arpa", Rtype::PTR, NXDOMAIN, None),
        (
            &mine,
            "5.0.77.10.in-addr.arpa",
            Rtype::PTR,
            NOERROR,
            Some(b"\x03web\x07default"),
        ),
        (
            &theirs,
            "web.shop.hearth.internal",
            Rtype::A,
            NOERROR,
            Some(&[10, 77, 0, 6]),
        ),
        (&theirs, "db.shop.hearth.internal", Rtype::A, NXDOMAIN, None),
        (
            &inside,
            "db.shop.hearth.internal",
            Rtype::A,
            NOERROR,
            Some(&[10, 20, 0, 6]),
        ),
        (
            &inside,
            "6.0.20.10.in-addr.arpa",
            Rtype::PTR,
            NOERROR,
            Some(b"\x02db\x04shop"),
        ),
        // Guests' queries for external names are forwarded. The upstream refuses them.
        (&mine, "elsewhere.example", Rtype::A, SERVFAIL, None),
    ] {
        let (got, reply) = node.ask(origin, name, rtype);
        assert_eq!(got, code, "{name}");
        assert!(data.is_none_or(|data| holds(&reply, data)), "{name}: {reply:?}");
    }
    assert_eq!(server.dig(&["db.shop.hearth.internal", "A"]).status, "NXDOMAIN");

    // One guest floods an upstream that never answers. The other guest's query after each batch confirms that
    // the server has read the batch.
    for hundred in 0..30 {
        for number in 0..100 {
            let name = format!("n{hundred}x{number}.silent.example");
            node.send(&mine, &question(&name, Rtype::A, [0; 2]));
        }
        assert_eq!(node.ask(&theirs, "web.shop.hearth.internal", Rtype::A).0, NOERROR);
    }
    let started = Instant::now();
    assert_eq!(node.ask(&theirs, "other.example", Rtype::A).0, SERVFAIL);
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
    let dropped = "flashdns_forwarded_total{outcome=\"dropped\"}";
    assert!(server.metric(&bed.pki, dropped).await >= 2500);

    server.stop().await;
    let told = tapped.join().unwrap();
    for (kind, name) in [
        (" CQ ", "web.default.hearth.internal/IN/A"),
        (" CR ", "web.default.hearth.internal/IN/A"),
        (" CR ", "elsewhere.example/IN/A"),
        (" CQ ", "n0x0.silent.example/IN/A"),
    ] {
        assert!(
            told.lines()
                .any(|line| line.contains(kind) && line.contains(name)),
            "{kind} {name}"
        );
    }
    assert!(told.contains("TCP") && told.contains("UDP"));
}
