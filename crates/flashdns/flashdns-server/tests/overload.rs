//! Tests which queries a UDP listener leaves unanswered when it falls behind.

use std::net::{SocketAddr, UdpSocket};

use flashdns_core::Rtype;
use nix::sys::socket::{getsockopt, sockopt};
use test_env::wait;

use crate::common::{TestCluster, WAIT_TIMEOUT, wire};

const SHED_METRIC: &str = "flashdns_shed_total";
const BURST_QUERIES: usize = 64;
const NXDOMAIN: u8 = 3;

/// Returns the bytes in the receive queue of the socket at `address`.
fn queued_bytes(address: SocketAddr) -> usize {
    let local_address = format!("0100007F:{:04X}", address.port());
    let sockets = std::fs::read_to_string("/proc/net/udp").unwrap();
    let mut rows = sockets
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace()));
    let row = rows.find(|row| row[1] == local_address).unwrap();
    let (_, received) = row[4].split_once(':').unwrap();
    usize::from_str_radix(received, 16).unwrap()
}

fn connect(address: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(address).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_listener_sheds_only_the_denials_of_a_flood() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let mut config = cluster.config(cluster.data.path().join("one"));
    config.flashdns.udp_threads = 1;
    let server = cluster.serve_config(&config, None).await;
    server.wait_until_serving().await;
    let like_the_servers = flashdns_nameserver::listener::bind::udp(([127, 0, 0, 1], 0).into()).unwrap();
    let capacity_bytes = getsockopt(&like_the_servers, sockopt::RcvBuf).unwrap();

    let missing = wire::query(1, "missing.default.hearth.internal", Rtype::A);
    let existing = wire::query(2, "hearth.internal", Rtype::SOA);
    let flooder = connect(server.dns);
    let client = connect(server.dns);
    let send_burst = || {
        for _ in 0..BURST_QUERIES {
            flooder.send(&missing).unwrap();
        }
    };
    let mut reply = [0; 512];

    // A burst that the queue holds with ease is answered in full.
    send_burst();
    for _ in 0..BURST_QUERIES {
        flooder.recv(&mut reply).unwrap();
        assert_eq!(wire::rcode(&reply), NXDOMAIN);
    }
    assert_eq!(server.metric(&cluster.pki, SHED_METRIC).await, 0);

    // Fill the queue to at most three quarters, so that the kernel drops nothing. Every query for an existing name
    // must then be answered.
    wait::until_async("the listener sheds denials", WAIT_TIMEOUT, async || {
        let is_filled = || queued_bytes(server.dns) > capacity_bytes / 4 * 3;
        let mut client_queries = 0;
        while client_queries < BURST_QUERIES * 2 && !is_filled() {
            client.send(&existing).unwrap();
            client_queries += 1;
            send_burst();
            send_burst();
        }
        for _ in 0..client_queries {
            client.recv(&mut reply).unwrap();
            assert_eq!(wire::rcode(&reply), 0);
        }
        server.metric(&cluster.pki, SHED_METRIC).await > 0
    })
    .await;
    server.stop().await;
}
