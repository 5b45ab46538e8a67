//! Tests what queries for random names in a signed zone cost, and that other zones do not notice them.

use std::{fs, net::UdpSocket, path::Path};

use flashdns_core::Rtype;
use flashdns_server::Server;
use serde_json::{Value, json};
use test_env::wait;

use super::{
    ZoneFixture,
    signing::{REAL_TIME, ZONE},
};
use crate::common::{TestCluster, WAIT_TIMEOUT, dig_until, wire};

const HOSTS: usize = 20;
const FLOOD_QUERIES: usize = 300;

/// Sends a query with the DO bit, and returns whether the reply is complete.
fn is_answered(fixture: &ZoneFixture, name: &str) -> bool {
    const ADDITIONAL_COUNT_OFFSET: usize = 11;
    const OPT_WITH_DO_BIT: [u8; 11] = [0, 0, 41, 4, 208, 0, 0, 0x80, 0, 0, 0];
    let mut query = wire::query(1, name, Rtype::A);
    // Without RD, the server answers from the projects' zones instead of forwarding.
    query[2] = 0;
    query[ADDITIONAL_COUNT_OFFSET] = 1;
    query.extend(OPT_WITH_DO_BIT);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.send_to(&query, fixture.server.dns).unwrap();
    let mut reply = [0; 1232];
    socket.recv(&mut reply).unwrap();
    assert!([wire::NOERROR, wire::NXDOMAIN].contains(&wire::rcode(&reply)));
    !wire::is_truncated(&reply)
}

async fn signatures_made(fixture: &ZoneFixture) -> u64 {
    let metric = "flashdns_signatures_made_total";
    fixture.server.metric(&fixture.env.pki, metric).await
}

async fn wait_for_signer(fixture: &ZoneFixture) {
    wait::until_async("the zone is signed", WAIT_TIMEOUT, async || {
        let metric = "flashdns_signing_backlog";
        fixture.server.metric(&fixture.env.pki, metric).await == 0
    })
    .await;
}

/// Returns the number of complete replies, and of signatures that they have cost.
async fn flood(fixture: &ZoneFixture) -> (u64, u64) {
    wait_for_signer(fixture).await;
    let before = signatures_made(fixture).await;
    let names = (0..FLOOD_QUERIES).map(|number| format!("missing{number}.{ZONE}"));
    let answered = names.filter(|name| is_answered(fixture, name)).count();
    (answered as u64, signatures_made(fixture).await - before)
}

async fn wait_for_chain(fixture: &ZoneFixture) {
    // Only a denial from the chain names the next host.
    dig_until(
        fixture.server.dns,
        &["h7x.signed.example", "+norecurse", "+dnssec"],
        |reply| reply.text.contains("h8.signed"),
    )
    .await;
}

/// Stops the server, calls `meanwhile` with the file of the zone's signatures, and starts the server again.
async fn restart(mut fixture: ZoneFixture, meanwhile: impl FnOnce(&Path)) -> ZoneFixture {
    fixture.server.stop().await;
    let files = fs::read_dir(fixture.config.service.data_dir.join("signatures")).unwrap();
    let [file] = &files.map(|file| file.unwrap().path()).collect::<Vec<_>>()[..] else {
        panic!("one zone has one file");
    };
    meanwhile(file);
    let authorizer = Some(fixture.iam.authorizer());
    fixture.server = fixture.env.serve_config(&fixture.config, authorizer).await;
    fixture.server.wait_until_serving().await;
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_names_cost_no_signature_through_changes_and_restarts() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(HOSTS, REAL_TIME).await;
    wait_for_chain(&fixture).await;
    assert_eq!(flood(&fixture).await, (FLOOD_QUERIES as u64, 0));

    // A validating resolver sees a change as soon as it is acknowledged.
    for address in ["192.0.2.1", "192.0.2.2", "192.0.2.3"] {
        let record = format!("h1.{ZONE} A {address}");
        fixture.set_records("p-admin", ZONE, &[&record], 200).await;
        let answer = fixture.send_query(&format!("h1.{ZONE} A +dnssec"));
        assert!(answer.starts_with(address), "{answer}");
    }

    let fixture = restart(fixture, |_| {}).await;
    assert_eq!(flood(&fixture).await, (FLOOD_QUERIES as u64, 0));
    assert_eq!(signatures_made(&fixture).await, 0);

    // Damaged signatures are made again.
    let flip_last_bit = |file: &Path| {
        let mut bytes = fs::read(file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(file, bytes).unwrap();
    };
    let fixture = restart(fixture, flip_last_bit).await;
    wait_for_chain(&fixture).await;
    assert!(signatures_made(&fixture).await > 2 * HOSTS as u64);

    let delete = format!("DELETE /v1/zones/{ZONE}?force=true");
    fixture.call("p-admin", &delete, Value::Null, 204).await;
    fixture.server.stop().await;
    // A deletion that the signer has not seen before the stop is cleaned up at the next start.
    let server = fixture
        .env
        .serve_config(&fixture.config, Some(fixture.iam.authorizer()));
    server.await.stop().await;
    let directory = fixture.config.service.data_dir.join("signatures");
    assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
}

/// A starting server replays the last hour, in which this zone is created again without any signatures.
#[tokio::test(flavor = "multi_thread")]
async fn the_replay_at_a_start_keeps_the_signatures_of_a_new_zone() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(HOSTS, REAL_TIME).await;
    wait_for_chain(&fixture).await;
    wait_for_signer(&fixture).await;
    fixture.server.stop().await;

    // The server reads the files when it binds. Without them, the signer cannot hide a loss by reading them again.
    let server = Server::bind(&fixture.config).await.unwrap();
    fs::remove_dir_all(fixture.config.service.data_dir.join("signatures")).unwrap();
    fixture.server = fixture.env.start(server, Some(fixture.iam.authorizer()));
    fixture.server.wait_until_serving().await;
    // A new name is served only after the replay.
    fixture.env.publish("web", &["10.0.0.2"]).await;
    dig_until(fixture.server.dns, &["web.default.hearth.internal"], |reply| {
        reply.answer.len() == 1
    })
    .await;

    assert_eq!(flood(&fixture).await, (FLOOD_QUERIES as u64, 0));
    assert_eq!(signatures_made(&fixture).await, 0);
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rate_limit_acts_before_signing_and_spares_other_zones() {
    let Some(cluster) = TestCluster::new() else { return };
    let fixture = ZoneFixture::with_config(cluster, |config| {
        config.flashdns.response_rate.per_second = 1;
        // Every limited query gets a truncated reply, so the test never waits for a lost one.
        config.flashdns.response_rate.slip = 1;
    })
    .await;
    fixture.create_signed_zone(HOSTS, REAL_TIME).await;
    fixture
        .call_dnssec("PUT", "/denial", json!({"mode": "compact"}), 200)
        .await;
    fixture
        .create_zone("q-admin", json!({"name": "other.example", "project": "q"}))
        .await;

    let (answered, signatures) = flood(&fixture).await;
    assert!((1..FLOOD_QUERIES as u64 / 2).contains(&answered), "{answered}");
    // A reply has one NSEC record, and the SOA's signature is made at most once.
    assert!(
        signatures <= answered + 1,
        "{signatures} signatures for {answered} replies"
    );
    assert!(is_answered(&fixture, &format!("h1.{ZONE}")));
    assert!(is_answered(&fixture, "missing.other.example"));
    fixture.server.stop().await;
}
