//! Tests of DNS cookies, whose secret all servers share, and of response rate limiting for clients without a
//! cookie.

use std::{
    net::UdpSocket,
    time::{Duration, Instant},
};

use flashdns_core::Rtype;

use crate::common::{RunningServer, TestCluster, WAIT_TIMEOUT, wire};
use flashdns_server::Config;
use test_env::wait;

/// How long to wait for another reply before assuming that there are no more.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a configuration with a seal key, without which a server cannot share its cookie secret.
fn config(cluster: &TestCluster, data_dir: &str) -> Config {
    let mut config = cluster.config(cluster.data.path().join(data_dir));
    let seal_key_path = cluster.pki.dir.path().join("seal.key");
    std::fs::write(&seal_key_path, [7; 32]).unwrap();
    config.flashdns.seal_key_file = Some(seal_key_path);
    config
}

async fn serve(cluster: &TestCluster, config: &Config) -> RunningServer {
    let server = cluster.serve_config(config, None).await;
    server.wait_until_serving().await;
    server
}

/// Sends a query with the cookie `request_cookie`, and returns the reply's full cookie (client and server part) in
/// hex.
fn fetch_cookie(server: &RunningServer, request_cookie: &str) -> String {
    let answer = server.dig(&["hearth.internal", "SOA", &format!("+cookie={request_cookie}")]);
    let line = answer
        .text
        .lines()
        .find_map(|line| line.strip_prefix("; COOKIE: "));
    let line = line.unwrap_or_else(|| panic!("no cookie: {}", answer.text));
    assert!(line.contains("(good)"), "{line}");
    line.split(' ').next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn cookie_from_one_server_is_valid_at_another() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let first = serve(&cluster, &config(&cluster, "one")).await;
    let second = serve(&cluster, &config(&cluster, "two")).await;
    let client_cookie = "0102030405060708";

    // Each server uses its own secret until it has loaded the shared one from Chainfire.
    wait::until_async("the servers have the same secret", WAIT_TIMEOUT, async || {
        let issued = fetch_cookie(&first, client_cookie);
        // The client's part has 16 hex digits, and the server's 32.
        assert_eq!(issued.len(), 48);
        assert_eq!(&issued[..16], client_cookie);
        // A server returns a fresh, valid cookie unchanged.
        fetch_cookie(&second, &issued) == issued
    })
    .await;
    assert!(second.metric(&cluster.pki, "flashdns_cookies_good_total").await >= 1);

    // The shared secret is stored in a versioned format.
    let stored = cluster.store.get("/flashdns/v1/cookies").await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&stored.value).starts_with("{\"version\":1,"));

    // A cookie with one changed digit is not accepted, and the reply carries a valid one.
    let issued = fetch_cookie(&first, client_cookie);
    let last = if issued.ends_with('0') { "1" } else { "0" };
    let forged = format!("{}{last}", &issued[..47]);
    assert_ne!(fetch_cookie(&first, &forged), forged);

    // A cookie has 8 bytes, or 16 to 40 (RFC 7873, 4).
    for length in [1, 7, 9, 15, 41] {
        // EDNS option 10 is the cookie.
        let option = format!("+ednsopt=10:{}", "01".repeat(length));
        let answer = first.dig(&["hearth.internal", "SOA", "+nocookie", &option]);
        assert_eq!(answer.status, "FORMERR", "{length}: {}", answer.text);
    }
    first.stop().await;
    second.stop().await;
}

/// The replies to a [`flood`].
#[derive(Default)]
struct ReplyCounts {
    complete: usize,
    truncated: usize,
    bytes: usize,
}

impl ReplyCounts {
    /// Counts replies until none arrives for `timeout`.
    fn receive(&mut self, socket: &UdpSocket, timeout: Duration) {
        socket.set_read_timeout(Some(timeout)).unwrap();
        let mut reply = [0; 2048];
        while let Ok(length) = socket.recv(&mut reply) {
            self.bytes += length;
            if wire::is_truncated(&reply) {
                self.truncated += 1;
            } else {
                self.complete += 1;
            }
        }
    }
}

/// Sends `query` repeatedly, and counts the replies.
fn flood(server: &RunningServer, query: &[u8], queries: usize) -> ReplyCounts {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(server.dns).unwrap();
    let mut counts = ReplyCounts::default();
    for number in 0..queries {
        socket.send(query).unwrap();
        // Drain the replies every 16 queries, so that no socket buffer overflows.
        if number % 16 == 15 {
            counts.receive(&socket, Duration::from_millis(20));
        }
    }
    counts.receive(&socket, REPLY_TIMEOUT);
    counts
}

fn soa_query(cookie: Option<&str>) -> Vec<u8> {
    edns_query("hearth.internal", Rtype::SOA, cookie)
}

/// Builds a query with EDNS and an optional cookie, which is given in hex.
fn edns_query(name: &str, rtype: Rtype, cookie: Option<&str>) -> Vec<u8> {
    const COOKIE_OPTION: u16 = 10;
    let mut option = Vec::new();
    if let Some(cookie) = cookie {
        option.extend(COOKIE_OPTION.to_be_bytes());
        option.extend(u16::try_from(cookie.len() / 2).unwrap().to_be_bytes());
        for offset in (0..cookie.len()).step_by(2) {
            option.push(u8::from_str_radix(&cookie[offset..offset + 2], 16).unwrap());
        }
    }

    let mut query = wire::query(0xbeef, name, rtype);
    // The header ends with the number of additional records. Add one, the OPT record.
    query[wire::HEADER_BYTES - 1] = 1;
    // The root name, the type OPT (41), a UDP size of 1232, and four zero bytes for RCODE, version and flags.
    query.extend(b"\0\0\x29\x04\xd0\0\0\0\0");
    query.extend(u16::try_from(option.len()).unwrap().to_be_bytes());
    query.extend(option);
    query
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_without_a_cookie_are_rate_limited() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let mut config = config(&cluster, "one");
    config.flashdns.udp_threads = 1;
    config.flashdns.response_rate.per_second = 10;
    let server = serve(&cluster, &config).await;

    let sent = 800;
    let started = Instant::now();
    let ReplyCounts {
        complete,
        truncated,
        bytes,
    } = flood(&server, &soa_query(None), sent);

    // The limit allows a burst of 20 replies, which is two seconds' worth, and then ten per second. Above the
    // limit, the server alternates between a truncated reply (a "slip") and no reply.
    let max_complete = 20 + 10 * (usize::try_from(started.elapsed().as_secs()).unwrap() + 1);
    assert!(
        complete <= max_complete,
        "{complete} complete replies, at most {max_complete}"
    );
    let over_limit = sent - complete;
    assert!(
        truncated.abs_diff(over_limit / 2) <= 1,
        "{truncated} of {over_limit} truncated"
    );
    // The flood is amplified by less than a factor of 1.5.
    assert!(
        bytes < sent * soa_query(None).len() * 3 / 2,
        "{bytes} bytes back for {sent} queries"
    );
    let limited_count = async |outcome: &str| {
        let name = format!("flashdns_limited_total{{outcome=\"{outcome}\"}}");
        server.metric(&cluster.pki, &name).await
    };
    assert_eq!(limited_count("slip").await, truncated as u64);
    assert_eq!(limited_count("drop").await, (over_limit - truncated) as u64);

    check_verified_clients_are_not_limited(&server);
    server.stop().await;

    // Exempt networks are not limited either.
    config.flashdns.response_rate.exempt_networks = vec!["127.0.0.0/8".to_owned()];
    let server = serve(&cluster, &config).await;
    assert_eq!(flood(&server, &soa_query(None), 200).complete, 200);
    server.stop().await;
}

/// TCP clients and clients with a valid cookie are not limited.
fn check_verified_clients_are_not_limited(server: &RunningServer) {
    assert_eq!(server.dig(&["hearth.internal", "SOA", "+tcp"]).answer.len(), 1);
    let over_tcp = server
        .dig(&["hearth.internal", "SOA", "+tcp", "+cookie=0102030405060708"])
        .text;
    let line = over_tcp
        .lines()
        .find_map(|line| line.strip_prefix("; COOKIE: "))
        .unwrap();
    let valid_cookie = line.split(' ').next().unwrap();
    let replies = flood(server, &soa_query(Some(valid_cookie)), 200);
    assert_eq!(replies.complete, 200);
    assert_eq!(replies.truncated, 0);
    assert_eq!(replies.bytes, 200 * reply_length(server, valid_cookie));
}

fn reply_length(server: &RunningServer, cookie: &str) -> usize {
    flood(server, &soa_query(Some(cookie)), 1).bytes
}

/// An attacker who spoofs the source address would request the longest available answer.
#[tokio::test(flavor = "multi_thread")]
async fn long_answers_do_not_amplify_traffic_without_a_cookie() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;

    // Store a TXT record of about 1000 bytes directly in Chainfire. Its data is in hex: four strings, each a
    // length byte (0xfa = 250) and 250 times `x` (0x78).
    let hex_string = "fa".to_owned() + &"78".repeat(250);
    let value = format!(
        r#"{{"version":1,"sets":[{{"type":16,"ttl_s":60,"data":["{}"]}}]}}"#,
        hex_string.repeat(4)
    );
    let key = "/flashdns/v1/zones/hearth.internal./names/long.hearth.internal.";
    cluster.store.put(key, value).await.unwrap();
    let mut config = config(&cluster, "one");
    config.flashdns.udp_threads = 1;
    config.flashdns.response_rate.per_second = 1;
    let server = serve(&cluster, &config).await;

    // A single query gets the whole answer.
    let long_query = edns_query("long.hearth.internal", Rtype::TXT, None);
    let first = flood(&server, &long_query, 1);
    assert_eq!(first.complete, 1);
    assert!(first.bytes > 1000, "{} bytes", first.bytes);

    // In a flood, so few answers are complete that the traffic is hardly amplified.
    let sent = 2000;
    let ReplyCounts { complete, bytes, .. } = flood(&server, &long_query, sent);
    let ratio = bytes as f64 / (sent * long_query.len()) as f64;
    println!("{complete} of {sent} complete; {ratio:.2} bytes received per byte sent");
    assert!(ratio < 1.5, "{ratio}");
    server.stop().await;
}
