//! Tests of DNS cookies, whose secret all servers share, and of response rate limiting for clients without a
//! cookie.

use std::{
    net::UdpSocket,
    time::{Duration, Instant},
};

use crate::common::{RunningServer, TestCluster, WAIT_TIMEOUT, dig_until};
use flashdns_server::Config;
use test_env::wait;

/// How long to wait for another reply before assuming that there are no more.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

fn config(cluster: &TestCluster, data_dir: &str) -> Config {
    let mut config = cluster.config(cluster.data.path().join(data_dir));
    let seal_key_path = cluster.pki.dir.path().join("seal.key");
    std::fs::write(&seal_key_path, [7; 32]).unwrap();
    config.flashdns.seal_key_file = Some(seal_key_path);
    config
}

async fn serve(cluster: &TestCluster, config: &Config) -> RunningServer {
    let server = cluster.serve_config(config, None).await;
    dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;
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
        assert_eq!((issued.len(), &issued[..16]), (48, client_cookie));
        fetch_cookie(&second, &issued) == issued
    })
    .await;
    assert!(second.metric(&cluster.pki, "flashdns_cookies_good_total").await >= 1);
    let stored = cluster.store.get("/flashdns/v1/cookies").await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&stored.value).starts_with("{\"version\":1,"));

    // A cookie with one changed digit is not accepted, and the reply carries a valid one.
    let issued = fetch_cookie(&first, client_cookie);
    let last = if issued.ends_with('0') { "1" } else { "0" };
    let forged = format!("{}{last}", &issued[..47]);
    assert_ne!(fetch_cookie(&first, &forged), forged);
    for length in [1, 7, 9, 15, 41] {
        let option = format!("+ednsopt=10:{}", "01".repeat(length));
        let answer = first.dig(&["hearth.internal", "SOA", "+nocookie", &option]);
        assert_eq!(answer.status, "FORMERR", "{length}: {}", answer.text);
    }
    first.stop().await;
    second.stop().await;
}

/// Sends `query` repeatedly. Returns the number of complete replies, the number of truncated replies, and the
/// total bytes received.
fn flood(server: &RunningServer, query: &[u8], queries: usize) -> (usize, usize, usize) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(server.dns).unwrap();
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let mut complete = 0;
    let mut truncated = 0;
    let mut bytes = 0;
    let mut reply = [0; 2048];
    let mut count_reply = |length: usize, reply: &[u8]| {
        bytes += length;
        if reply[2] & 2 == 0 {
            complete += 1
        } else {
            truncated += 1
        }
    };
    for number in 0..queries {
        socket.send(query).unwrap();
        // Drain the replies every 16 queries, so that no socket buffer overflows.
        if number % 16 == 15 {
            socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
            while let Ok(length) = socket.recv(&mut reply) {
                count_reply(length, &reply);
            }
        }
    }
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    while let Ok(length) = socket.recv(&mut reply) {
        count_reply(length, &reply);
    }
    (complete, truncated, bytes)
}

/// Builds the query `hearth.internal SOA` with EDNS and an optional cookie.
fn soa_query(cookie: Option<&str>) -> Vec<u8> {
    let mut query =
        b"\xbe\xef\x01\0\0\x01\0\0\0\0\0\x01\x06hearth\x08internal\0\0\x06\0\x01\0\0\x29\x04\xd0\0\0\0\0"
            .to_vec();
    let option: Vec<u8> = cookie.map_or_else(Vec::new, |cookie| {
        let bytes = (0..cookie.len())
            .step_by(2)
            .map(|offset| u8::from_str_radix(&cookie[offset..offset + 2], 16).unwrap());
        let bytes: Vec<u8> = bytes.collect();
        [&[0, 10, 0, u8::try_from(bytes.len()).unwrap()][..], &bytes].concat()
    });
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
    let (complete, truncated, bytes) = flood(&server, &soa_query(None), sent);
    // The limit is a burst of two seconds' worth, then ten replies per second. Every second reply above the
    // limit is truncated, and the others are dropped.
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

    // TCP clients and clients with a valid cookie are not limited.
    assert_eq!(server.dig(&["hearth.internal", "SOA", "+tcp"]).answer.len(), 1);
    let over_tcp = server
        .dig(&["hearth.internal", "SOA", "+tcp", "+cookie=0102030405060708"])
        .text;
    let line = over_tcp
        .lines()
        .find_map(|line| line.strip_prefix("; COOKIE: "))
        .unwrap();
    let valid_cookie = line.split(' ').next().unwrap();
    assert_eq!(
        flood(&server, &soa_query(Some(valid_cookie)), 200),
        (200, 0, 200 * reply_length(&server, valid_cookie))
    );
    server.stop().await;

    config.flashdns.response_rate.exempt_networks = vec!["127.0.0.0/8".to_owned()];
    let server = serve(&cluster, &config).await;
    assert_eq!(flood(&server, &soa_query(None), 200).0, 200);
    server.stop().await;
}

fn reply_length(server: &RunningServer, cookie: &str) -> usize {
    flood(server, &soa_query(Some(cookie)), 1).2
}

/// An attacker who spoofs the source address would request the longest available answer.
#[tokio::test(flavor = "multi_thread")]
async fn long_answers_do_not_amplify_traffic_without_a_cookie() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let text = "fa".to_owned() + &"78".repeat(250);
    let value = format!(
        r#"{{"version":1,"sets":[{{"type":16,"ttl_s":60,"data":["{}"]}}]}}"#,
        text.repeat(4)
    );
    let key = "/flashdns/v1/zones/hearth.internal./names/long.hearth.internal.";
    cluster.store.put(key, value).await.unwrap();
    let mut config = config(&cluster, "one");
    config.flashdns.udp_threads = 1;
    config.flashdns.response_rate.per_second = 1;
    let server = serve(&cluster, &config).await;
    let long_query = b"\xbe\xef\x01\0\0\x01\0\0\0\0\0\x01\x04long\x06hearth\x08internal\0\0\x10\0\x01\0\0\x29\x04\xd0\0\0\0\0\0\0";
    let (first_replies, _, length) = flood(&server, long_query, 1);
    assert!(first_replies == 1 && length > 1000, "{length} bytes");
    let sent = 2000;
    let (complete, _, bytes) = flood(&server, long_query, sent);
    let ratio = bytes as f64 / (sent * long_query.len()) as f64;
    println!("{complete} of {sent} complete; {ratio:.2} bytes received per byte sent");
    assert!(ratio < 1.5, "{ratio}");
    server.stop().await;
}
