//! Tests of the relay for guests' DNS queries from nodes that run no FlashDNS server. The node sends each
//! query to the server, which passes the bytes to its local resolver. The test plays both the node and the
//! resolver.

use hearth_service::client::{ChannelOptions, channel};
use plasmavmc_client::agent::DnsQuery;
use plasmavmc_client::agent::dns_relay_client::DnsRelayClient;
use plasmavmc_client::relay::Origin;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tonic::Code;

use crate::harness::Cluster;

const OVER_UDP: bool = false;
const OVER_TCP: bool = true;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_queries_of_a_nodes_guests_reach_the_local_resolver() {
    let cluster = Cluster::start().await;
    let port = test_env::free_port().unwrap();
    let resolver_udp = UdpSocket::bind(("127.0.0.1", port.port())).await.unwrap();
    let resolver_tcp = TcpListener::bind(("127.0.0.1", port.port())).await.unwrap();
    let mut config = Cluster::default_config();
    config.resolver = resolver_udp.local_addr().unwrap();
    let server = cluster.start_server_with("one", config).await;
    let resolve = async |identity: &str, message: &[u8], is_tcp| {
        let channel = channel(
            &server.endpoint(),
            Some(&cluster.identity(identity)),
            &ChannelOptions::default(),
        );
        let query = DnsQuery {
            message: message.to_vec(),
            tcp: is_tcp,
        };
        let response = DnsRelayClient::new(channel.unwrap()).resolve(query).await;
        response
            .map(|response| response.into_inner().message)
            .map_err(|status| status.code())
    };
    let origin = Origin {
        project: Some("default".parse().unwrap()),
        network: 0,
        guest: "10.77.0.9:4000".parse().unwrap(),
        gateway: "10.77.0.1".parse().unwrap(),
    };

    // Over UDP. A query needs the header that names its guest, and a node's certificate.
    let datagram = [&origin.header(OVER_UDP)[..], b"query"].concat();
    assert_eq!(
        resolve("node/a", b"no header", OVER_UDP).await,
        Err(Code::InvalidArgument)
    );
    assert_eq!(
        resolve("service/flashdns", &datagram, OVER_UDP).await,
        Err(Code::PermissionDenied)
    );
    let respond = async {
        let mut buffer = [0; 256];
        let (length, from) = resolver_udp.recv_from(&mut buffer).await.unwrap();
        assert_eq!(buffer[..length], datagram);
        resolver_udp.send_to(b"response", from).await.unwrap();
    };
    let (response, ()) = tokio::join!(resolve("node/a", &datagram, OVER_UDP), respond);
    assert_eq!(response.unwrap(), b"response");

    // Over TCP, where each message is preceded by its length.
    let framed = [&origin.header(OVER_TCP)[..], b"\0\x05query"].concat();
    let respond = async {
        let (mut stream, _) = resolver_tcp.accept().await.unwrap();
        let mut received = vec![0; framed.len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received, framed);
        stream.write_all(b"\0\x02ok").await.unwrap();
    };
    let (response, ()) = tokio::join!(resolve("node/a", &framed, OVER_TCP), respond);
    assert_eq!(response.unwrap(), b"\0\x02ok");

    // Once the resolver's sockets are closed, the relay reports that it is unavailable.
    drop((resolver_udp, resolver_tcp));
    assert_eq!(
        resolve("node/a", &datagram, OVER_UDP).await,
        Err(Code::Unavailable)
    );
}
