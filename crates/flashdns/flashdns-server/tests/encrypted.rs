//! Tests of DNS over TLS and DNS over HTTPS, with `kdig` as the client.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
    time::{Duration, Instant},
};

use crate::common;
use crate::common::{Bed, Running, dig_until, installed, skip};
use flashdns_server::{Server, config::FlashDnsConfig};
use test_env::wait;

struct World {
    bed: Bed,
    server: Running,
    dot: SocketAddr,
    doh: SocketAddr,
}

impl World {
    async fn new() -> Option<Self> {
        Self::with(|_, _| {}).await
    }

    async fn with(configure: impl FnOnce(&Bed, &mut FlashDnsConfig)) -> Option<Self> {
        if !installed("kdig") {
            skip("kdig is not installed (apt install knot-dnsutils)");
            return None;
        }
        let bed = Bed::new()?;
        bed.ready().await;
        let mut config = bed.config(bed.data.path().to_owned());
        config.flashdns.listen_dot = vec!["127.0.0.1:0".parse().unwrap()];
        config.flashdns.listen_doh = vec!["127.0.0.1:0".parse().unwrap()];
        config.flashdns.transfers.allow_networks = vec!["127.0.0.0/8".to_owned()];
        configure(&bed, &mut config.flashdns);
        let server = Server::bind(&config).await.unwrap();
        let dot = server.dot_addresses()[0];
        let doh = server.doh_addresses()[0];
        let server = bed.start(server, None);
        dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
            answer.status == "NOERROR"
        })
        .await;
        Some(Self {
            bed,
            server,
            dot,
            doh,
        })
    }

    /// Runs `kdig`, trusting only the cluster's CA, and returns its output.
    fn kdig(&self, address: SocketAddr, words: &[&str]) -> String {
        let ca = self.bed.pki.folder.path().join("ca.crt");
        let output = Command::new("kdig")
            .args([
                format!("@{}", address.ip()),
                "-p".to_owned(),
                address.port().to_string(),
            ])
            .arg(format!("+tls-ca={}", ca.display()))
            .args(["+tls-hostname=localhost", "+timeout=5", "+retry=0"])
            .args(words)
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn over_tls_and_https_answers_are_the_same() {
    let Some(world) = World::new().await else { return };
    let soa = world.server.dig(&["hearth.internal", "SOA"]).answer[0].clone();
    let serial = soa.split(' ').nth(6).unwrap().to_owned();
    for (address, more) in [
        (world.dot, &["+tls"][..]),
        (world.doh, &["+https"][..]),
        (world.doh, &["+https", "+https-get"][..]),
    ] {
        let ask = |words: &[&str]| world.kdig(address, &[more, words].concat());
        let said = ask(&["hearth.internal", "SOA"]);
        assert!(
            said.contains("status: NOERROR") && said.contains(&serial),
            "{more:?}: {said}"
        );
        let said = ask(&["no.hearth.internal", "A"]);
        assert!(said.contains("status: NXDOMAIN"), "{more:?}: {said}");
        let said = ask(&["example.", "A"]);
        assert!(said.contains("status: REFUSED"), "{more:?}: {said}");
    }
    // Several queries on one connection, then zone transfers.
    let said = world.kdig(
        world.dot,
        &[
            "+tls",
            "+keepopen",
            "hearth.internal",
            "SOA",
            "ns.hearth.internal",
            "A",
        ],
    );
    assert_eq!(said.matches("status: NOERROR").count(), 2, "{said}");
    let said = world.kdig(world.dot, &["+tls", "hearth.internal", "AXFR"]);
    assert_eq!(said.matches("\tSOA\t").count(), 2, "{said}");
    let said = world.kdig(world.doh, &["+https", "hearth.internal", "IXFR=1"]);
    assert!(said.contains("REFUSED"), "{said}");
    let sessions = world
        .server
        .metric(&world.bed.pki, "flashdns_tls_sessions_total")
        .await;
    assert_eq!(sessions, 5);
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_no_session_and_no_query_ends_by_itself() {
    let Some(world) = World::new().await else { return };
    // Send plain DNS to the TLS port, then connect without sending anything.
    let started = Instant::now();
    for hello in [
        &b"\0\x1d\xbe\xef\x01\0\0\x01\0\0\0\0\0\0\x06hearth\x08internal\0\0\x06\0\x01"[..],
        b"",
    ] {
        let mut stream = TcpStream::connect(world.dot).unwrap();
        stream.set_read_timeout(Some(common::PATIENCE)).unwrap();
        stream.write_all(hello).unwrap();
        let mut rest = Vec::new();
        // The server may send a TLS alert, reset the connection or close it, but must not send a DNS reply.
        let _ = stream.read_to_end(&mut rest);
        assert!(rest.len() < 16, "{rest:?}");
    }
    assert!(started.elapsed() < common::PATIENCE + Duration::from_secs(5));
    let tls =
        hearth_service::tls::anonymous_client_config(&world.bed.pki.folder.path().join("ca.crt")).unwrap();
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .build()
        .unwrap();
    let url = format!("https://127.0.0.1:{}/dns-query", world.doh.port());
    let kind = ("content-type", "application/dns-message");
    let post = |body: Vec<u8>| client.post(&url).header(kind.0, kind.1).body(body).send();
    let query = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x06hearth\x08internal\0\0\x06\0\x01".to_vec();
    let good = post(query.clone()).await.unwrap();
    assert_eq!(
        (good.status().as_u16(), &good.headers()["content-type"]),
        (200, &kind.1.parse().unwrap())
    );
    assert_eq!(good.headers()["cache-control"], "max-age=3600");
    let missing = post(b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x02no\x06hearth\x08internal\0\0\x01\0\x01".to_vec());
    assert_eq!(missing.await.unwrap().headers()["cache-control"], "max-age=5");
    assert_eq!(post(vec![]).await.unwrap().status(), 400);
    assert_eq!(post(vec![0; 11]).await.unwrap().status(), 400);
    assert_eq!(post(vec![0x80; 40]).await.unwrap().status(), 400);
    assert_eq!(post(vec![0; 5000]).await.unwrap().status(), 413);
    let plain = client.post(&url).body(query.clone()).send().await.unwrap();
    assert_eq!(plain.status(), 415);
    for (words, status) in [("?dns=*", 400), ("", 400), ("?dns=", 400)] {
        let reply = client.get(format!("{url}{words}")).send().await.unwrap();
        assert_eq!(reply.status(), status, "{words}");
    }
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_own_certificate_is_served_and_read_again_when_it_is_renewed() {
    // Write the chain and the key into one file, with Windows line endings.
    let install = |bed: &Bed, from: &common::Pki| {
        let files = from.issue("dns");
        let pem = [files.cert, files.key]
            .map(|path| std::fs::read_to_string(path).unwrap())
            .concat();
        let path = bed.data.path().join("own.pem");
        std::fs::write(&path, pem.replace('\n', "\r\n")).unwrap();
        path
    };
    let foreign = common::Pki::new("hearth.internal");
    let Some(world) = World::with(|bed, config| config.tls_certificate = Some(install(bed, &foreign))).await
    else {
        return;
    };
    let verified = || {
        [(world.dot, "+tls"), (world.doh, "+https")].map(|(address, flag)| {
            world
                .kdig(address, &[flag, "hearth.internal", "SOA"])
                .contains("status: NOERROR")
        })
    };
    assert_eq!(verified(), [false; 2], "kdig trusts only the cluster's CA");
    install(&world.bed, &world.bed.pki);
    wait::until_async(
        "the renewed certificate is served",
        common::PATIENCE,
        async || verified() == [true; 2],
    )
    .await;
    let mut config = world.bed.config(world.bed.data.path().join("other"));
    config.flashdns.tls_certificate = Some(config.tls.cert.clone());
    let error = hearth_service::tasks::chain(&Server::bind(&config).await.unwrap_err()).to_string();
    assert!(error.contains("cannot read a private key"), "{error}");
    world.server.stop().await;
}
