//! Tests of DNS over TLS and DNS over HTTPS, with `kdig` as the client.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
    time::{Duration, Instant},
};

use flashdns_core::Rtype;

use crate::common;
use crate::common::{RunningServer, TestCluster, installed, skip, wire};
use flashdns_server::{Server, config::FlashDnsConfig};
use test_env::wait;

struct EncryptedFixture {
    cluster: TestCluster,
    server: RunningServer,
    dot: SocketAddr,
    doh: SocketAddr,
}

impl EncryptedFixture {
    async fn new() -> Option<Self> {
        Self::with_config(|_, _| {}).await
    }

    async fn with_config(configure: impl FnOnce(&TestCluster, &mut FlashDnsConfig)) -> Option<Self> {
        if !installed("kdig") {
            skip("kdig is not installed (apt install knot-dnsutils)");
            return None;
        }
        let cluster = TestCluster::new()?;
        cluster.wait_until_ready().await;
        let mut config = cluster.config(cluster.data.path().to_owned());
        config.flashdns.listen_dot = vec!["127.0.0.1:0".parse().unwrap()];
        config.flashdns.listen_doh = vec!["127.0.0.1:0".parse().unwrap()];
        config.flashdns.transfers.allow_networks = vec!["127.0.0.0/8".to_owned()];
        configure(&cluster, &mut config.flashdns);
        let server = Server::bind(&config).await.unwrap();
        let dot = server.dot_addresses()[0];
        let doh = server.doh_addresses()[0];
        let server = cluster.start(server, None);
        server.wait_until_serving().await;
        Some(Self {
            cluster,
            server,
            dot,
            doh,
        })
    }

    /// Runs `kdig`, trusting only the cluster's CA, and returns its output.
    fn kdig(&self, address: SocketAddr, args: &[&str]) -> String {
        let ca = self.cluster.pki.dir.path().join("ca.crt");
        let output = Command::new("kdig")
            .args([
                format!("@{}", address.ip()),
                "-p".to_owned(),
                address.port().to_string(),
            ])
            .arg(format!("+tls-ca={}", ca.display()))
            .args(["+tls-hostname=localhost", "+timeout=5", "+retry=0"])
            .args(args)
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn over_tls_and_https_answers_are_the_same() {
    let Some(fixture) = EncryptedFixture::new().await else {
        return;
    };
    // The record is `NAME TTL CLASS SOA PRIMARY MAILBOX SERIAL ...`.
    let soa = fixture.server.dig(&["hearth.internal", "SOA"]).answer[0].clone();
    let serial = soa.split(' ').nth(6).unwrap().to_owned();
    for (address, transport_args) in [
        (fixture.dot, &["+tls"][..]),
        (fixture.doh, &["+https"][..]),
        (fixture.doh, &["+https", "+https-get"][..]),
    ] {
        let query = |args: &[&str]| fixture.kdig(address, &[transport_args, args].concat());
        let output = query(&["hearth.internal", "SOA"]);
        assert!(
            output.contains("status: NOERROR") && output.contains(&serial),
            "{transport_args:?}: {output}"
        );
        let output = query(&["no.hearth.internal", "A"]);
        assert!(
            output.contains("status: NXDOMAIN"),
            "{transport_args:?}: {output}"
        );
        let output = query(&["example.", "A"]);
        assert!(output.contains("status: REFUSED"), "{transport_args:?}: {output}");
    }

    // Two queries share one connection.
    let output = fixture.kdig(
        fixture.dot,
        &[
            "+tls",
            "+keepopen",
            "hearth.internal",
            "SOA",
            "ns.hearth.internal",
            "A",
        ],
    );
    assert_eq!(output.matches("status: NOERROR").count(), 2, "{output}");

    // A zone transfer works over TLS, where it begins and ends with the SOA. It is refused over HTTPS.
    let output = fixture.kdig(fixture.dot, &["+tls", "hearth.internal", "AXFR"]);
    assert_eq!(output.matches("\tSOA\t").count(), 2, "{output}");
    let output = fixture.kdig(fixture.doh, &["+https", "hearth.internal", "IXFR=1"]);
    assert!(output.contains("REFUSED"), "{output}");

    // kdig ran five times over TLS: for three single queries, the shared connection, and the transfer.
    let sessions = fixture
        .server
        .metric(&fixture.cluster.pki, "flashdns_tls_sessions_total")
        .await;
    assert_eq!(sessions, 5, "one session for each run of kdig over TLS");
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tls_sessions_and_doh_requests_are_rejected() {
    let Some(fixture) = EncryptedFixture::new().await else {
        return;
    };
    check_dot_requires_a_handshake(&fixture);
    check_doh_statuses(&fixture).await;
    fixture.server.stop().await;
}

/// Sends plain DNS to the TLS port, then connects without sending anything.
fn check_dot_requires_a_handshake(fixture: &EncryptedFixture) {
    let started = Instant::now();
    let plain_query = wire::framed(&wire::query(0xbeef, "hearth.internal", Rtype::SOA));
    for first_bytes in [plain_query.as_slice(), b""] {
        let mut stream = TcpStream::connect(fixture.dot).unwrap();
        stream.set_read_timeout(Some(common::WAIT_TIMEOUT)).unwrap();
        stream.write_all(first_bytes).unwrap();
        let mut received = Vec::new();
        // The server may send a TLS alert, reset the connection or close it, but must not send a DNS reply.
        let _ = stream.read_to_end(&mut received);
        // A TLS alert is shorter than any DNS reply with a question.
        assert!(received.len() < 16, "{received:?}");
    }
    // The server must not keep both connections open until the reads time out.
    assert!(started.elapsed() < common::WAIT_TIMEOUT + Duration::from_secs(5));
}

async fn check_doh_statuses(fixture: &EncryptedFixture) {
    let tls =
        hearth_service::tls::anonymous_client_config(&fixture.cluster.pki.dir.path().join("ca.crt")).unwrap();
    let client = hearth_service::http_client::direct_with_tls(&tls)
        .build()
        .unwrap();
    let url = format!("https://127.0.0.1:{}/dns-query", fixture.doh.port());
    let content_type = "application/dns-message";
    let post = |body: Vec<u8>| {
        client
            .post(&url)
            .header("content-type", content_type)
            .body(body)
            .send()
    };

    // A valid DoH response may be cached for its TTL: 3600 seconds for the SOA, and 5 for a negative answer.
    let query = wire::query(0, "hearth.internal", Rtype::SOA);
    let good = post(query.clone()).await.unwrap();
    assert_eq!(good.status().as_u16(), 200);
    assert_eq!(good.headers()["content-type"], content_type);
    assert_eq!(good.headers()["cache-control"], "private, max-age=3600");
    let missing = post(wire::query(0, "no.hearth.internal", Rtype::A));
    assert_eq!(
        missing.await.unwrap().headers()["cache-control"],
        "private, max-age=5"
    );

    // Malformed requests.
    let shorter_than_header = vec![0; 11];
    let with_response_flag = vec![0x80; 40];
    let oversized = vec![0; 5000];
    assert_eq!(post(vec![]).await.unwrap().status(), 400);
    assert_eq!(post(shorter_than_header).await.unwrap().status(), 400);
    assert_eq!(post(with_response_flag).await.unwrap().status(), 400);
    assert_eq!(post(oversized).await.unwrap().status(), 413);
    let without_content_type = client.post(&url).body(query.clone()).send().await.unwrap();
    assert_eq!(without_content_type.status(), 415);
    for (query_string, status) in [("?dns=*", 400), ("", 400), ("?dns=", 400)] {
        let reply = client.get(format!("{url}{query_string}")).send().await.unwrap();
        assert_eq!(reply.status(), status, "{query_string}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_certificate_is_served_and_reloaded_after_renewal() {
    // Writes a certificate from `issuer` and its key into one file, with Windows line endings. Returns the
    // path.
    let install = |cluster: &TestCluster, issuer: &common::Pki| {
        let files = issuer.issue("dns");
        let pem = [files.cert, files.key]
            .map(|path| std::fs::read_to_string(path).unwrap())
            .concat();
        let path = cluster.data.path().join("own.pem");
        std::fs::write(&path, pem.replace('\n', "\r\n")).unwrap();
        path
    };

    // Start with a certificate that kdig does not trust.
    let untrusted_pki = common::Pki::new("hearth.internal");
    let Some(fixture) = EncryptedFixture::with_config(|cluster, config| {
        config.tls_certificate = Some(install(cluster, &untrusted_pki))
    })
    .await
    else {
        return;
    };
    let accepted_over_tls_and_https = || {
        [(fixture.dot, "+tls"), (fixture.doh, "+https")].map(|(address, flag)| {
            fixture
                .kdig(address, &[flag, "hearth.internal", "SOA"])
                .contains("status: NOERROR")
        })
    };
    assert_eq!(
        accepted_over_tls_and_https(),
        [false; 2],
        "kdig trusts only the cluster's CA"
    );

    // Replace the file with a trusted certificate. The server loads it without a restart.
    install(&fixture.cluster, &fixture.cluster.pki);
    wait::until_async(
        "the renewed certificate is served",
        common::WAIT_TIMEOUT,
        async || accepted_over_tls_and_https() == [true; 2],
    )
    .await;

    // A certificate without its key prevents the start.
    let mut config = fixture.cluster.config(fixture.cluster.data.path().join("other"));
    config.flashdns.tls_certificate = Some(config.tls.cert.clone());
    let error = hearth_service::tasks::chain(&Server::bind(&config).await.unwrap_err()).to_string();
    assert!(error.contains("cannot read a private key"), "{error}");
    fixture.server.stop().await;
}
