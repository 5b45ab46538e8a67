//! Tests of how the server handles slow, malformed and hostile TCP and UDP clients.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use test_env::wait;

use crate::common;
use crate::common::{TestCluster, dig_until};

/// Builds an SOA query for the internal zone.
fn soa_query() -> Vec<u8> {
    let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    query.extend(b"\x06hearth\x08internal\x00\x00\x06\x00\x01");
    query
}

fn framed(query: &[u8]) -> Vec<u8> {
    [&u16::try_from(query.len()).unwrap().to_be_bytes()[..], query].concat()
}

fn connect(server: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
}

/// Reads one reply. Returns `None` if the server has closed the connection.
fn read_reply(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).ok()?;
    let mut reply = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut reply).ok()?;
    Some(reply)
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_queries_are_reassembled_and_invalid_streams_are_closed() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let server = cluster.serve().await;
    dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;

    let mut slow_client = connect(server.dns);
    slow_client.set_nodelay(true).unwrap();
    for byte in framed(&soa_query()) {
        slow_client.write_all(&[byte]).unwrap();
        std::thread::sleep(Duration::from_millis(2));
    }
    let first = read_reply(&mut slow_client).unwrap();
    assert_eq!((first[3] & 0xf, &first[..2]), (0, &[0x12, 0x34][..]));
    slow_client.write_all(&framed(&soa_query())).unwrap();
    assert_eq!(
        read_reply(&mut slow_client).unwrap(),
        first,
        "the connection stays open"
    );

    for invalid_input in [
        &[0, 0][..],
        // A length of 65535 is allowed for an update, but this header starts a query.
        &[0xff, 0xff, 0xbe, 0xef, 0x01],
        &framed(b"short"),
        &framed(&[0x80; 40]),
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
    dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;

    // A client that sends queries and never reads the replies.
    let mut non_reader = connect(server.dns);
    non_reader
        .set_write_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let queries = framed(&soa_query()).repeat(2000);
    while non_reader.write_all(&queries).is_ok() {}

    // Open more idle connections than one address may have. The server closes the excess.
    let mut idle: Vec<TcpStream> = (0..200).map(|_| connect(server.dns)).collect();
    let are_refused = idle.iter_mut().rev().take(60).all(|stream| {
        let _ = stream.write_all(&framed(&soa_query()));
        read_reply(stream).is_none()
    });
    assert!(are_refused, "one address has more connections than allowed");
    assert_eq!(server.metric(&cluster.pki, "flashdns_tcp_connections").await, 128);

    // Other clients are still served.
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
    dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    let mut response = soa_query();
    response[2] = 0x81;
    let mut buffer = [0; 512];
    for datagram in [&response[..], b"x", b""] {
        socket.send_to(datagram, server.dns).unwrap();
        assert!(socket.recv(&mut buffer).is_err(), "{datagram:?} was answered");
    }
    socket.set_read_timeout(Some(common::WAIT_TIMEOUT)).unwrap();
    let long = [&soa_query()[..], &[0; 4000]].concat();
    socket.send_to(&long, server.dns).unwrap();
    assert!(socket.recv(&mut buffer).is_ok());
    assert_eq!(
        buffer[3] & 0xf,
        1,
        "a datagram longer than any query is malformed"
    );
    server.stop().await;
}
