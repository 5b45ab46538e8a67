//! Tests what queries for random names in a signed zone cost, and that other zones do not notice them.

use std::net::UdpSocket;

use flashdns_core::Rtype;
use serde_json::json;
use test_env::wait;

use super::{
    ZoneFixture,
    signing::{REAL_TIME, ZONE},
};
use crate::common::{TestCluster, WAIT_TIMEOUT, wire};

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

/// Returns the number of complete replies, and of signatures that they have cost.
async fn flood(fixture: &ZoneFixture) -> (u64, u64) {
    let metric = async |name| fixture.server.metric(&fixture.env.pki, name).await;
    wait::until_async("the zone is signed", WAIT_TIMEOUT, async || {
        metric("flashdns_signing_backlog").await == 0
    })
    .await;
    let before = metric("flashdns_signatures_made_total").await;
    let names = (0..FLOOD_QUERIES).map(|number| format!("missing{number}.{ZONE}"));
    let answered = names.filter(|name| is_answered(fixture, name)).count();
    (
        answered as u64,
        metric("flashdns_signatures_made_total").await - before,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_names_in_a_new_zone_cost_no_signature() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(HOSTS, REAL_TIME).await;
    // Only a denial from the chain names the next host.
    crate::common::dig_until(
        fixture.server.dns,
        &["h7x.signed.example", "+norecurse", "+dnssec"],
        |reply| reply.text.contains("h8.signed"),
    )
    .await;
    assert_eq!(flood(&fixture).await, (FLOOD_QUERIES as u64, 0));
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
