//! Tests of how the server handles slow, malformed and hostile TCP and UDP clients.

use std::{
    io::Write,
    net::{SocketAddr, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use flashdns_core::Rtype;
use test_env::wait;

use crate::common;
use crate::common::{
    TestCluster,
    wire::{self, NOERROR},
};

/// The server's limit of TCP connections from one address.
const MAX_CONNECTIONS_PER_ADDRESS: u64 = 128;

/// Builds an SOA query for the internal zone.
fn soa_query() -> Vec<u8> {
    wire::query(0x1234, "hearth.internal", Rtype::SOA)
}

fn connect(server: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
}

/// Reads one reply. Returns `None` if the server has closed the connection.
fn read_reply(stream: &mut TcpStream) -> Option<Vec<u8>> {
    wire::read_framed(stream).ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_queries_are_reassembled_and_invalid_streams_are_closed() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let server = cluster.serve().await;
    server.wait_until_serving().await;

    // A query that arrives one byte at a time is answered.
    let mut slow_client = connect(server.dns);
    slow_client.set_nodelay(true).unwrap();
    for byte in wire::framed(&soa_query()) {
        slow_client.write_all(&[byte]).unwrap();
        std::thread::sleep(Duration::from_millis(2));
    }
    let first = read_reply(&mut slow_client).unwrap();
    assert_eq!(wire::rcode(&first), NOERROR);
    assert_eq!(first[..2], [0x12, 0x34], "the reply has the query's ID");
    slow_client.write_all(&wire::framed(&soa_query())).unwrap();
    assert_eq!(
        read_reply(&mut slow_client).unwrap(),
        first,
        "the connection stays open"
    );

    // Each of these inputs makes the server close the connection without a reply.
    for invalid_input in [
        // A length of zero.
        &[0, 0][..],
        // A length of 65535 is allowed for an update, but this header starts a query.
        &[0xff, 0xff, 0xbe, 0xef, 0x01],
        // Less than a header.
        &wire::framed(b"short"),
        // The QR flag is set, so this is a response.
        &wire::framed(&[0x80; 40]),
    ] {
        let mut stream = connect(server.dns);
        stream.write_all(invalid_input).unwrap();
        let sent_at = Instant::now();
        assert_eq!(read_reply(&mut stream), None, "{invalid_input:?}");
        assert!(
            sent_at.elapsed() < Duration::from_secs(5),
            "{invalid_input:?} was not closed at once"
        );
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn greedy_clients_do_not_starve_others() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let server = cluster.serve().await;
    server.wait_until_serving().await;

    // This client sends queries and never reads the replies. It writes until the buffers are full.
    let mut non_reader = connect(server.dns);
    non_reader
        .set_write_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let queries = wire::framed(&soa_query()).repeat(2000);
    while non_reader.write_all(&queries).is_ok() {}

    // Open more idle connections than one address may have. The server closes the excess, which includes at
    // least the last 60.
    let mut idle: Vec<TcpStream> = (0..200).map(|_| connect(server.dns)).collect();
    let are_refused = idle.iter_mut().rev().take(60).all(|stream| {
        let _ = stream.write_all(&wire::framed(&soa_query()));
        read_reply(stream).is_none()
    });
    assert!(are_refused, "one address has more connections than allowed");
    let open_connections = server.metric(&cluster.pki, "flashdns_tcp_connections").await;
    assert_eq!(open_connections, MAX_CONNECTIONS_PER_ADDRESS);

    // The server still answers over UDP, and over TCP from another source address.
    assert_eq!(server.dig(&["hearth.internal", "SOA"]).status, "NOERROR");
    assert_eq!(
        server
            .dig(&["hearth.internal", "SOA", "+tcp", "-b", "127.0.0.2"])
            .status,
        "NOERROR"
    );
    drop(idle);
    drop(non_reader);
    wait::until_async("all connections are closed", common::WAIT_TIMEOUT, async || {
        server.metric(&cluster.pki, "flashdns_tcp_connections").await == 0
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_and_noise_get_no_reply() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let server = cluster.serve().await;
    server.wait_until_serving().await;
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();

    // The QR flag turns a query into a response.
    let mut response = soa_query();
    response[2] = 0x81;
    let mut buffer = [0; 512];
    for datagram in [&response[..], b"x", b""] {
        socket.send_to(datagram, server.dns).unwrap();
        assert!(socket.recv(&mut buffer).is_err(), "{datagram:?} was answered");
    }

    // A query with 4000 trailing bytes does get a reply: a format error.
    socket.set_read_timeout(Some(common::WAIT_TIMEOUT)).unwrap();
    let long = [&soa_query()[..], &[0; 4000]].concat();
    socket.send_to(&long, server.dns).unwrap();
    assert!(socket.recv(&mut buffer).is_ok());
    assert_eq!(
        wire::rcode(&buffer),
        wire::FORMERR,
        "a datagram longer than any query is malformed"
    );
    server.stop().await;
}
