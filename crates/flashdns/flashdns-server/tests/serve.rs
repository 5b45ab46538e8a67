//! Tests of the running server: publishing and removing VM names, restarts, Chainfire outages and metrics.
//!
//! The server reads VM names from Chainfire, the cluster's key-value store. `cluster.publish("web", ..)`
//! stores the name `web.default.hearth.internal` there, as the VM service does for a running VM.

use std::{
    io::Write,
    net::{TcpStream, UdpSocket},
    process::Command,
    time::{Duration, Instant},
};

use flashdns_core::Rtype;
use test_env::wait;

use crate::common;
use crate::common::{
    Proxy, RunningServer, TestCluster, dig_until, installed, skip,
    wire::{self, NOERROR, NXDOMAIN},
};

/// The time within which a change must be visible, according to docs/benchmarks.md.
const MAX_PROPAGATION_DELAY: Duration = Duration::from_millis(100);
/// The server has two watches on Chainfire, which it calls feeds: one for records and one for VM names.
const FEED_COUNT: u64 = 2;

#[tokio::test(flavor = "multi_thread")]
async fn vm_names_are_served_until_they_are_unpublished() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let server = cluster.serve().await;
    let dns = server.dns;
    dig_until(dns, &["hearth.internal", "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;

    // Before the VM is published, its name does not exist.
    let missing = server.dig(&["web.default.hearth.internal", "A"]);
    assert_eq!(missing.status, "NXDOMAIN");
    assert_eq!(missing.flags, "qr aa rd");
    assert!(missing.authority[0].starts_with("hearth.internal. 5 IN SOA ns.hearth.internal. hostmaster."));

    // A published VM has A, AAAA and PTR records. The answer keeps the letter case of the question.
    let published = cluster.publish("web", &["10.77.0.5", "fd00:77::5"]).await;
    let a_answer = dig_until(dns, &["Web.Default.hearth.internal", "A"], |a_answer| {
        a_answer.status == "NOERROR"
    })
    .await;
    assert_eq!(
        a_answer.answer,
        ["Web.Default.hearth.internal. 30 IN A 10.77.0.5"]
    );
    let aaaa = server.dig(&["web.default.hearth.internal", "AAAA", "+tcp"]);
    assert_eq!(
        aaaa.answer,
        ["web.default.hearth.internal. 30 IN AAAA fd00:77::5"]
    );
    for address in ["10.77.0.5", "fd00:77::5"] {
        let reverse = server.dig(&["-x", address]);
        assert!(
            reverse.answer[0].ends_with("30 IN PTR web.default.hearth.internal."),
            "{}",
            reverse.text
        );
    }
    cross_check_with_drill(&server);
    check_names_other_than_vms(&server);

    // Unpublishing the VM removes its name and its PTR records.
    cluster.store.delete(published.key()).await.unwrap();
    dig_until(dns, &["web.default.hearth.internal", "A"], |answer| {
        answer.status == "NXDOMAIN"
    })
    .await;
    assert_eq!(server.dig(&["-x", "10.77.0.5"]).status, "NXDOMAIN");
    server.stop().await;
}

/// Repeats the queries for the published VM `web` with `drill`, the DNS client of ldns.
fn cross_check_with_drill(server: &RunningServer) {
    if !installed("drill") {
        skip("drill is not installed (apt install ldnsutils)");
        return;
    }
    // `-D` sets the DNSSEC OK bit, `-t` uses TCP, and `-x` makes a reverse lookup.
    for (args, expected) in [
        (vec!["-D", "Web.default.hearth.internal", "A"], "A\t10.77.0.5"),
        (
            vec!["-t", "web.default.hearth.internal", "AAAA"],
            "AAAA\tfd00:77::5",
        ),
        (vec!["-x", "10.77.0.5"], "PTR\tweb.default.hearth.internal."),
    ] {
        let port = server.dns.port().to_string();
        let output = Command::new("drill")
            .args(["-p", &port, "@127.0.0.1"])
            .args(&args)
            .output()
            .unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(
            output.status.success() && stdout.contains(expected),
            "{args:?}: {stdout}"
        );
    }
}

fn check_names_other_than_vms(server: &RunningServer) {
    // The project's name exists without records of its own.
    let project = server.dig(&["default.hearth.internal", "A"]);
    assert_eq!(project.status, "NOERROR");
    assert_eq!(project.answer.len(), 0);
    assert_eq!(server.dig(&["example.com", "A"]).status, "REFUSED");
    let servers = server.dig(&["77.10.in-addr.arpa", "NS"]);
    assert_eq!(
        servers.answer,
        ["77.10.in-addr.arpa. 3600 IN NS ns.hearth.internal."]
    );
    assert_eq!(
        server.dig(&["ns.hearth.internal", "A"]).answer,
        ["ns.hearth.internal. 3600 IN A 127.0.0.1"]
    );
}

/// A normal run makes 20 writes. `./test --full` makes 1000, which is enough for a meaningful p99.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_visible_on_every_server_within_100_ms() {
    let Some(cluster) = TestCluster::with_members(3) else {
        return;
    };
    cluster.wait_until_ready().await;
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut servers = Vec::new();
    let mut sockets = Vec::new();
    for dir in &dirs {
        let server = cluster.serve_from(dir.path().to_owned()).await;
        server.wait_until_serving().await;
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket.connect(server.dns).unwrap();
        sockets.push(socket);
        servers.push(server);
    }

    // For each new name, measure the time from the write until the last server answers.
    let mut delays = Vec::new();
    for round in 0..test_env::size(20_usize, 1000) {
        let name = format!("vm{round}");
        cluster.publish(&name, &["10.77.1.1"]).await;
        let written = Instant::now();
        for socket in &sockets {
            while query_rcode(socket, &name) != NOERROR {
                assert!(written.elapsed() < common::WAIT_TIMEOUT, "never visible");
            }
        }
        delays.push(written.elapsed());
    }

    delays.sort();
    let percentile = |percent: usize| delays[(delays.len() - 1) * percent / 100];
    println!(
        "visible on {} servers after: median {:?}, p99 {:?}, longest {:?} of {}",
        servers.len(),
        percentile(50),
        percentile(99),
        percentile(100),
        delays.len()
    );

    // Only the median is asserted, because other tests may be loading the host.
    assert!(
        percentile(50) < MAX_PROPAGATION_DELAY,
        "median {:?}",
        percentile(50)
    );
    for server in servers {
        server.stop().await;
    }
}

/// Builds an A query for the VM `name`.
fn vm_address_query(name: &str) -> Vec<u8> {
    wire::query(0x1234, &format!("{name}.default.hearth.internal"), Rtype::A)
}

/// Sends an A query for a VM, and returns the response code.
fn query_rcode(socket: &UdpSocket, name: &str) -> u8 {
    socket.send(&vm_address_query(name)).unwrap();
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply).unwrap();
    assert!(length >= wire::HEADER_BYTES);
    wire::rcode(&reply)
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_without_chainfire_serves_the_saved_state() {
    let Some(mut cluster) = TestCluster::new() else {
        return;
    };
    cluster.wait_until_ready().await;
    cluster.publish("web", &["10.77.0.5"]).await;
    let server = cluster.serve().await;
    let args = ["web.default.hearth.internal", "A"];
    dig_until(server.dns, &args, |answer| answer.answer.len() == 1).await;
    let serial = server.dig(&["hearth.internal", "SOA", "+short"]).text;

    // The running server keeps answering when Chainfire goes down.
    cluster.chainfire.kill_all();
    assert_eq!(
        server.dig(&args).answer.len(),
        1,
        "a Chainfire outage must not affect answers"
    );
    server.stop().await;

    // After a restart, the server answers from the state on its disk, with the same serial.
    let server = cluster.serve().await;
    dig_until(server.dns, &args, |answer| answer.answer.len() == 1).await;
    assert_eq!(server.dig(&["hearth.internal", "SOA", "+short"]).text, serial);
    server.stop().await;

    // Flip one bit of the saved state. The server must then refuse queries until Chainfire is back.
    let file = cluster.data.path().join("state");
    let mut damaged = std::fs::read(&file).unwrap();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 0x20;
    std::fs::write(&file, damaged).unwrap();
    let server = cluster.serve().await;
    assert_eq!(
        server.dig(&args).status,
        "REFUSED",
        "a damaged state must not be served"
    );
    cluster.chainfire.start_all();
    dig_until(server.dns, &args, |answer| answer.answer.len() == 1).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_crash_saved_state_is_served_only_if_chainfire_is_unreachable() {
    let Some(mut cluster) = TestCluster::new() else {
        return;
    };
    cluster.wait_until_ready().await;
    cluster.publish("web", &["10.77.0.5"]).await;
    let args = ["web.default.hearth.internal", "A"];
    let file = cluster.data.path().join("state");

    // A directory at the file's path makes the first save fail. The save must be retried without a further
    // change.
    std::fs::create_dir(&file).unwrap();
    let server = cluster.serve().await;
    dig_until(server.dns, &args, |answer| answer.answer.len() == 1).await;
    std::fs::remove_dir(&file).unwrap();
    server.stop().await;

    // Simulate a crash by removing the marker of a clean shutdown. The saved state may then lack the last
    // changes, so the server waits three seconds for Chainfire before it serves that state.
    std::fs::remove_file(cluster.data.path().join("stopped")).unwrap();
    cluster.chainfire.kill_all();
    let started = Instant::now();
    let server = cluster.serve().await;
    dig_until(server.dns, &args, |answer| answer.answer.len() == 1).await;
    assert!(
        started.elapsed().as_secs() >= 3,
        "the server did not wait for Chainfire"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_servers_converge_on_the_same_serial() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let first = cluster.serve().await;
    let published = cluster.publish("a", &["10.77.0.1"]).await;
    cluster.publish("b", &["10.77.0.2"]).await;
    dig_until(first.dns, &["b.default.hearth.internal", "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    let deleted = cluster.store.delete(published.key()).await.unwrap();
    dig_until(first.dns, &["a.default.hearth.internal", "A"], |answer| {
        answer.status == "NXDOMAIN"
    })
    .await;

    // The serial is the Chainfire revision of the last change, here the deletion. A server that starts later
    // must arrive at the same serial, although the deleted entry is gone.
    let other_dir = tempfile::tempdir().unwrap();
    let second = cluster.serve_from(other_dir.path().to_owned()).await;
    let serial_in_soa = format!(" {} ", deleted.revision);
    for server in [&first, &second] {
        let soa = ["hearth.internal", "SOA"];
        dig_until(server.dns, &soa, |answer| {
            answer.answer.iter().any(|line| line.contains(&serial_in_soa))
        })
        .await;
    }
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_is_resynced_after_an_outage_with_compaction() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let retained = cluster.publish("stays", &["10.77.0.1"]).await;
    let removed = cluster.publish("goes", &["10.77.0.2"]).await;

    // The server reaches Chainfire through a proxy, so that the test can cut the connection.
    let proxy = Proxy::start(cluster.chainfire.all[0].client_port()).await;
    let config = cluster.config_via(cluster.data.path().to_owned(), proxy.port);
    let authorizer = None;
    let server = cluster.serve_config(&config, authorizer).await;
    let fqdn = |name: &str| format!("{name}.default.hearth.internal");
    dig_until(server.dns, &[&fqdn("goes"), "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;

    // While the server is cut off, change names and compact Chainfire, so that its watches cannot resume.
    proxy.set_connected(false);
    cluster.store.delete(removed.key()).await.unwrap();
    cluster.publish("comes", &["10.77.0.3"]).await;
    let moved = cluster.publish("stays", &["10.77.0.4"]).await;
    assert_eq!(moved.key(), retained.key());
    let last_revision = cluster.store.put("unrelated", "x").await.unwrap().revision;
    cluster.store.compact(last_revision).await.unwrap();
    assert_eq!(
        server.dig(&[&fqdn("goes"), "A"]).answer.len(),
        1,
        "the last known state is served"
    );

    // After reconnecting, the server has the new name and the new address, and has dropped the old ones.
    proxy.set_connected(true);
    dig_until(server.dns, &[&fqdn("comes"), "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    assert_eq!(server.dig(&[&fqdn("goes"), "A"]).status, "NXDOMAIN");
    assert_eq!(server.dig(&["-x", "10.77.0.2"]).status, "NXDOMAIN");
    assert_eq!(server.dig(&["-x", "10.77.0.1"]).status, "NXDOMAIN");
    assert_eq!(
        server.dig(&[&fqdn("stays"), "A", "+short"]).text.trim(),
        "10.77.0.4"
    );
    wait_for_feeds(&server, &cluster, FEED_COUNT).await;

    // A period without changes must not be mistaken for a lost connection to Chainfire. The server gives up
    // on a silent watch after 10 seconds, so wait longer than that.
    tokio::time::sleep(Duration::from_secs(12)).await;
    wait_for_feeds(&server, &cluster, FEED_COUNT).await;
    server.stop().await;
}

/// Waits until the `flashdns_feeds` metric reports this number of live watches of Chainfire.
async fn wait_for_feeds(server: &RunningServer, cluster: &TestCluster, expected: u64) {
    wait::until_async(
        &format!("there are {expected} feeds"),
        common::WAIT_TIMEOUT,
        async || server.metric(&cluster.pki, "flashdns_feeds").await == expected,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn query_counters_match_the_queries_sent() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    cluster.publish("web", &["10.77.0.5"]).await;
    let server = cluster.serve().await;
    // Poll with TXT queries, so that the polling does not affect the counters of A queries.
    dig_until(server.dns, &["web.default.hearth.internal", "TXT"], |answer| {
        answer.status == "NOERROR"
    })
    .await;

    // Over UDP, send 500 queries for a name that exists and 500 for a name that does not.
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    socket.connect(server.dns).unwrap();
    for _ in 0..500 {
        assert_eq!(query_rcode(&socket, "web"), NOERROR);
        assert_eq!(query_rcode(&socket, "none"), NXDOMAIN);
    }

    // Over TCP, send 300 queries at once.
    let mut stream = TcpStream::connect(server.dns).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let query = vm_address_query("web");
    let frame = wire::framed(&query);
    stream.write_all(&frame.repeat(300)).unwrap();
    for _ in 0..300 {
        let reply = wire::read_framed(&mut stream).unwrap();
        assert_eq!(wire::rcode(&reply), NOERROR);
    }

    let metric = |labels: &str| format!("flashdns_queries_total{{{labels}}}");
    for (labels, sent) in [
        ("transport=\"udp\",rcode=\"NOERROR\",type=\"A\"", 500),
        ("transport=\"udp\",rcode=\"NXDOMAIN\",type=\"A\"", 500),
        ("transport=\"tcp\",rcode=\"NOERROR\",type=\"A\"", 300),
    ] {
        assert_eq!(
            server.metric(&cluster.pki, &metric(labels)).await,
            sent,
            "{labels}"
        );
    }
    assert_eq!(server.get(&cluster.pki, "/readyz").await, "ok\n");
    server.stop().await;
}
