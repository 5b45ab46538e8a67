//! Tests of the AF_XDP path. The server and its clients are in two network namespaces, joined by a veth pair.

#[path = "../../../flashdns-core/tests/common/mod.rs"]
mod common;
#[path = "../../../flashdns-core/tests/differential/zones.rs"]
#[expect(unreachable_pub, reason = "the file is shared with another test binary")]
mod generator;

use std::{
    fs::File,
    net::{SocketAddr, TcpStream, UdpSocket},
    process::Command,
};

use flashdns_core::Rtype;
use flashdns_server::Config;
use nix::sched::{CloneFlags, setns, unshare};
use serde_json::json;
use test_env::wait;

use super::ZoneFixture;
use crate::common::{TestCluster, WAIT_TIMEOUT, dig, wire};
use generator::{Random, random_query, zone_text};

const SERVER_V4: &str = "192.0.2.53:53";
const SERVER_V6: &str = "[2001:db8::53]:53";
const LOOPBACK: &str = "127.0.0.1:53";

/// Runs `ip` once for each line.
fn ip(lines: &str) {
    for line in lines.lines() {
        let output = Command::new("ip").args(line.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "ip {line}: {output:?}");
    }
}

/// The clients' network namespace. The test's own threads are in the server's.
struct Clients(File);

impl Clients {
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter_and_work = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_work).join().unwrap())
    }

    /// Creates the veth pair, whose end at the server is `dns0`.
    fn connect(&self) {
        let server_thread = nix::unistd::gettid();
        self.run(|| {
            ip(&format!(
                "link add client0 type veth peer name dns0 netns {server_thread}
                 address add 192.0.2.1/24 dev client0
                 address add 2001:db8::1/64 dev client0 nodad
                 link set client0 up"
            ));
        });
        ip("address add 192.0.2.53/24 dev dns0
            address add 2001:db8::53/64 dev dns0 nodad
            link set dns0 up");
    }

    fn socket(&self, server: &str) -> UdpSocket {
        self.run(|| socket_to(server))
    }
}

fn socket_to(server: &str) -> UdpSocket {
    let server: SocketAddr = server.parse().unwrap();
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
    socket.connect(server).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket
}

fn exchange(socket: &UdpSocket, query: &[u8]) -> Vec<u8> {
    socket.send(query).unwrap();
    let mut reply = vec![0; 4096];
    let length = socket.recv(&mut reply).unwrap();
    reply.truncate(length);
    reply
}

fn soa_query() -> Vec<u8> {
    wire::query(1, "hearth.internal", Rtype::SOA)
}

/// Runs a test on a server that listens on all addresses, and has AF_XDP configured for `dns0`.
fn scenario(configure: impl FnOnce(&mut Config), test: impl AsyncFnOnce(ZoneFixture, &Clients)) {
    if !nix::unistd::geteuid().is_root() {
        return test_env::unsupported("needs root, for network namespaces");
    }
    if std::fs::read_to_string("/proc/net/protocols").is_ok_and(|protocols| !protocols.contains("\nXDP ")) {
        return test_env::unsupported("the kernel has no AF_XDP");
    }
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let clients = Clients(File::open("/proc/thread-self/ns/net").unwrap());
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    ip("link set lo up");
    clients.connect();

    // The runtime's threads inherit the namespace.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let Some(cluster) = TestCluster::new() else { return };
        let fixture = ZoneFixture::with_config(cluster, |config| {
            config.flashdns.listen_dns = vec!["0.0.0.0:53".parse().unwrap(), "[::]:53".parse().unwrap()];
            config.flashdns.xdp_interfaces = ["dns0".to_owned(), "absent0".to_owned()].into();
            configure(config);
        })
        .await;
        fixture.wait_for_xdp(&clients, SERVER_V6).await;
        test(fixture, &clients).await;
    });
}

impl ZoneFixture {
    async fn xdp_frames(&self) -> u64 {
        self.server
            .metric(&self.env.pki, "flashdns_xdp_frames_total")
            .await
    }

    /// Sends a query that must be answered, and returns whether it went through AF_XDP.
    async fn is_served_by_xdp(&self, socket: &UdpSocket, query: &[u8]) -> bool {
        let before = self.xdp_frames().await;
        assert!(wire::is_response_to(0, &exchange(socket, query)));
        self.xdp_frames().await > before
    }

    async fn wait_for_xdp(&self, clients: &Clients, server: &str) {
        let socket = clients.socket(server);
        let query = soa_query();
        wait::until_async("AF_XDP serves", WAIT_TIMEOUT, async || {
            self.is_served_by_xdp(&socket, &query).await
        })
        .await;
    }
}

#[test]
fn both_paths_give_the_same_bytes() {
    const ZONES: usize = 15;
    const QUERIES_PER_ZONE: usize = 200;
    let configure = |config: &mut Config| {
        config.flashdns.rotate_addresses = false;
        config.flashdns.forward.networks.clear();
    };
    scenario(configure, async |fixture, clients| {
        let through_sockets = socket_to(LOOPBACK);
        let through_xdp = [SERVER_V4, SERVER_V6].map(|server| clients.socket(server));
        let frames_before = fixture.xdp_frames().await;
        let mut random = Random(test_env::seed(1));
        for number in 0..ZONES {
            let zone = format!("z{number}.test.");
            fixture
                .create_zone("p-admin", json!({"name": zone, "project": "p"}))
                .await;
            let text = zone_text(&mut random, &zone);
            let token = fixture.token("p-admin");
            let imported = fixture.server.import(&fixture.env.pki, &zone, token, text).await;
            assert_eq!(imported.status, 200, "{}", imported.body);
            for id in 0..QUERIES_PER_ZONE {
                let (name, rtype, query) = random_query(&mut random, &zone, id);
                let expected = exchange(&through_sockets, &query);
                for socket in &through_xdp {
                    assert_eq!(exchange(socket, &query), expected, "{name} type {rtype}");
                }
            }
        }
        // These are more frames than a queue has, so all were returned to it.
        let frames = fixture.xdp_frames().await - frames_before;
        assert_eq!(frames, (2 * ZONES * QUERIES_PER_ZONE) as u64);
        fixture.server.stop().await;
    });
}

#[test]
fn access_lists_cookies_and_rate_limits_apply() {
    let configure = |config: &mut Config| {
        config.flashdns.forward.networks = vec!["192.0.2.1".to_owned()];
        config.flashdns.response_rate.per_second = 1;
        config.flashdns.response_rate.slip = 1;
    };
    scenario(configure, async |fixture, clients| {
        // A forwarded response is sent later, through a socket, and must come from the queried address.
        ip("address add 192.0.2.54/24 dev dns0");
        fixture.wait_for_xdp(clients, "192.0.2.54:53").await;
        let external = wire::query(2, "external.example", Rtype::A);
        let forwarded = exchange(&clients.socket("192.0.2.54:53"), &external);
        assert_eq!(wire::rcode(&forwarded), wire::NXDOMAIN);
        let refused = exchange(&clients.socket(SERVER_V6), &external);
        assert_eq!(wire::rcode(&refused), wire::REFUSED);

        let socket = clients.socket(SERVER_V4);
        let truncated = (0..100).filter(|_| wire::is_truncated(&exchange(&socket, &soa_query())));
        assert!(truncated.count() > 50);

        // A client with the server's cookie is not limited.
        let server = SERVER_V4.parse().unwrap();
        let cookie = clients.run(|| {
            let reply = dig(server, &["hearth.internal", "SOA", "+tcp", "+cookie"]).text;
            let (_, rest) = reply.split_once("COOKIE: ").unwrap();
            format!("+cookie={}", rest.split_whitespace().next().unwrap())
        });
        let verified = async || {
            fixture
                .server
                .metric(&fixture.env.pki, "flashdns_cookies_good_total")
                .await
        };
        assert_eq!(verified().await, 0);
        let reply = clients.run(|| dig(server, &["hearth.internal", "SOA", "+ignore", &cookie]));
        assert!(reply.text.contains("ANSWER: 1"), "{}", reply.text);
        assert_eq!(verified().await, 1);

        // A datagram that claims to come from one of the server's own addresses is dropped.
        ip("address add 198.51.100.1/32 dev lo");
        fixture.wait_for_xdp_on_loopback_address(clients).await;
        let forged = clients.run(|| {
            ip("address add 198.51.100.1/32 dev client0");
            UdpSocket::bind("198.51.100.1:0").unwrap()
        });
        forged.send_to(&soa_query(), SERVER_V4).unwrap();
        // The queue is served in order, so a reply to the forged query would have arrived before this one.
        exchange(&socket, &soa_query());
        forged.set_nonblocking(true).unwrap();
        assert!(forged.recv(&mut [0; 512]).is_err());
        fixture.server.stop().await;
    });
}

impl ZoneFixture {
    /// An anycast address is on the loopback interface, and is routed to the server.
    async fn wait_for_xdp_on_loopback_address(&self, clients: &Clients) {
        clients.run(|| ip("route add 198.51.100.1 via 192.0.2.53"));
        self.wait_for_xdp(clients, "198.51.100.1:53").await;
    }
}

#[test]
fn everything_else_goes_to_the_kernel() {
    scenario(
        |_| {},
        async |mut fixture, clients| {
            for server in [SERVER_V4, SERVER_V6] {
                let mut fragmented = soa_query();
                fragmented.resize(3000, 0);
                assert!(
                    !fixture
                        .is_served_by_xdp(&clients.socket(server), &fragmented)
                        .await
                );
                clients.run(|| TcpStream::connect(server).unwrap());
            }
            let other_port = UdpSocket::bind("192.0.2.53:54").unwrap();
            other_port.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            clients.socket("192.0.2.53:54").send(b"other").unwrap();
            assert_eq!(other_port.recv(&mut [0; 512]).unwrap(), 5);

            // An address that the host has given up is left to the kernel, although its frames still arrive.
            ip("address add 192.0.2.54/24 dev dns0");
            fixture.wait_for_xdp(clients, "192.0.2.54:53").await;
            let given_up = clients.socket("192.0.2.54:53");
            let remaining = clients.socket(SERVER_V4);
            ip("address delete 192.0.2.54/24 dev dns0");
            wait::until_async("the address is given up", WAIT_TIMEOUT, async || {
                let before = fixture.xdp_frames().await;
                given_up.send(&soa_query()).unwrap();
                exchange(&remaining, &soa_query());
                fixture.xdp_frames().await == before + 1
            })
            .await;

            // So is a frame for another host's MAC address.
            ip("address add 192.0.2.55/24 dev dns0");
            fixture.wait_for_xdp(clients, "192.0.2.55:53").await;
            clients.run(|| ip("neighbour replace 192.0.2.55 lladdr 02:00:00:00:00:99 dev client0"));
            let before = fixture.xdp_frames().await;
            clients.socket("192.0.2.55:53").send(&soa_query()).unwrap();
            exchange(&remaining, &soa_query());
            assert_eq!(fixture.xdp_frames().await, before + 1);

            // The path comes back after the interface is created again, and after a restart.
            ip("link delete dns0");
            clients.connect();
            fixture.wait_for_xdp(clients, SERVER_V4).await;
            fixture.server.stop().await;
            // A socket that stayed open would get a share of the next server's queries.
            UdpSocket::bind("0.0.0.0:53").unwrap();
            let authorizer = Some(fixture.iam.authorizer());
            fixture.server = fixture.env.serve_config(&fixture.config, authorizer).await;
            fixture.wait_for_xdp(clients, SERVER_V4).await;
            fixture.server.stop().await;
        },
    );
}
