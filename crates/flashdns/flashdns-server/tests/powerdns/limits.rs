//! Tests of what each kind of key may do through the PowerDNS API.
//!
//! A key is a TSIG key, which in the form `NAME:SECRET` is also an API key. It has its creator's permissions,
//! within its own limits. Three keys are compared: an unlimited key of a viewer, and two limited keys of the
//! project's administrator, `acme` and `dhcp`.

use std::process::Command;

use serde_json::{Value, json};

use super::{PowerDnsFixture, SERVER_PATH};
use crate::common::Response;

const ZONE_PATH: &str = "zones/example.org.";

/// The HTTP status that each key gets for the same request.
struct StatusByKey {
    viewer: u16,
    acme: u16,
    dhcp: u16,
}

const ALL_FORBIDDEN: StatusByKey = StatusByKey {
    viewer: 403,
    acme: 403,
    dhcp: 403,
};

/// The viewer gets `status`, and the two limited keys are forbidden.
fn only_viewer(status: u16) -> StatusByKey {
    StatusByKey {
        viewer: status,
        ..ALL_FORBIDDEN
    }
}

async fn call(
    fixture: &PowerDnsFixture,
    key: &str,
    method: &str,
    path: &str,
    body: Value,
) -> Response<Value> {
    fixture
        .call(key, method, &format!("{SERVER_PATH}/{path}"), Some(body))
        .await
}

fn replace_rrset(name: &str, rtype: &str, content: &str) -> Value {
    json!({"rrsets": [{"name": name, "type": rtype, "ttl": 60, "changetype": "REPLACE", "records": [{"content": content}]}]})
}

/// Sends a dynamic update signed with the key `dhcp`, and returns whether it succeeded.
fn try_dynamic_update(fixture: &PowerDnsFixture, secret: &str) -> bool {
    let script = fixture.cluster.pki.dir.path().join("update");
    let commands = format!(
        "server 127.0.0.1 {}\nkey hmac-sha256:dhcp {secret}\nzone example.org\nadd pc.example.org 60 A 192.0.2.7\nsend\n",
        fixture.server.dns.port()
    );
    std::fs::write(&script, commands).unwrap();
    Command::new("nsupdate")
        .arg(script)
        .output()
        .unwrap()
        .status
        .success()
}

#[tokio::test(flavor = "multi_thread")]
async fn key_is_restricted_by_its_owners_permissions_and_its_limits() {
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    check_zone_creation(&fixture).await;

    // `acme` is limited to challenge records. `dhcp` is created through the PowerDNS API, which limits it to
    // the zones whose metadata lists it.
    let acme = fixture
        .create_project_admin_key(
            json!({"name": "acme", "names": ["_acme-challenge.*.example.org"], "types": ["TXT"]}),
        )
        .await;
    let created = call(
        &fixture,
        &fixture.project_admin_key,
        "POST",
        "tsigkeys",
        json!({"name": "dhcp", "algorithm": "hmac-sha256"}),
    )
    .await
    .body;
    let secret = created["key"].as_str().unwrap();
    let dhcp = format!("dhcp:{secret}");

    // The checks run in this order, because later ones use the changes of earlier ones.
    check_statuses_by_key(&fixture, &acme, &dhcp).await;
    check_reads_are_filtered(&fixture, &acme).await;
    check_updates_need_a_listed_key(&fixture, secret).await;
    check_updates_need_an_allowed_source(&fixture, secret).await;
    fixture.server.stop().await;
}

/// An administrator's key may create a zone, but an operator's may not. Creates `example.org` for the other
/// checks.
async fn check_zone_creation(fixture: &PowerDnsFixture) {
    let mut zone = replace_rrset("www.example.org.", "A", "192.0.2.1");
    zone["name"] = json!("example.org.");
    zone["kind"] = json!("Native");
    assert_eq!(
        call(fixture, &fixture.operator_key, "POST", "zones", zone.clone())
            .await
            .status,
        403
    );
    assert_eq!(
        call(fixture, &fixture.project_admin_key, "POST", "zones", zone)
            .await
            .status,
        201
    );
}

async fn check_statuses_by_key(fixture: &PowerDnsFixture, acme: &str, dhcp: &str) {
    let assert_statuses = async |method: &str, path: &str, body: Value, expected: StatusByKey| {
        for (key, expected_status) in [
            (fixture.viewer_key.as_str(), expected.viewer),
            (acme, expected.acme),
            (dhcp, expected.dhcp),
        ] {
            let Response { status, body: reply } = call(fixture, key, method, path, body.clone()).await;
            // The message shows only the start of the key, which is enough to identify it.
            assert_eq!(status, expected_status, "{key:.4} {method} {path}: {reply}");
        }
    };

    // The zone does not list `dhcp` yet, so that key cannot see it.
    let expected = StatusByKey {
        viewer: 200,
        acme: 200,
        dhcp: 404,
    };
    assert_statuses("GET", ZONE_PATH, Value::Null, expected).await;

    // Only `acme` may write, and only its challenge records.
    let challenge = replace_rrset("_acme-challenge.www.example.org.", "TXT", "\"t\"");
    let expected = StatusByKey {
        viewer: 403,
        acme: 204,
        dhcp: 404,
    };
    assert_statuses("PATCH", ZONE_PATH, challenge, expected).await;
    let other_name = replace_rrset("www.example.org.", "TXT", "\"t\"");
    let expected = StatusByKey {
        dhcp: 404,
        ..ALL_FORBIDDEN
    };
    assert_statuses("PATCH", ZONE_PATH, other_name, expected).await;
    let internal_name = replace_rrset("x.p.hearth.internal.", "TXT", "\"t\"");
    assert_statuses("PATCH", "zones/hearth.internal.", internal_name, ALL_FORBIDDEN).await;

    // Limited keys cannot read in bulk.
    assert_statuses(
        "GET",
        &format!("{ZONE_PATH}/export"),
        Value::Null,
        only_viewer(200),
    )
    .await;
    assert_statuses("GET", "search-data?q=*", Value::Null, only_viewer(200)).await;

    // None of the keys can manage zones.
    assert_statuses("PUT", ZONE_PATH, json!({"dnssec": true}), ALL_FORBIDDEN).await;
    assert_statuses("DELETE", ZONE_PATH, Value::Null, ALL_FORBIDDEN).await;
    let path = format!("{ZONE_PATH}/metadata/ALLOW-AXFR-FROM");
    assert_statuses("PUT", &path, json!({"metadata": ["0.0.0.0/0"]}), ALL_FORBIDDEN).await;
    let signing_key = json!({"keytype": "ksk", "active": true});
    assert_statuses(
        "POST",
        &format!("{ZONE_PATH}/cryptokeys"),
        signing_key,
        ALL_FORBIDDEN,
    )
    .await;
    let new_zone = json!({"name": "other.example.", "kind": "Native"});
    assert_statuses("POST", "zones", new_zone, ALL_FORBIDDEN).await;

    // A viewer can create a key, but does not see the keys of others, such as the administrator's key
    // `owner`.
    let new_key = json!({"name": "more", "algorithm": "hmac-sha256"});
    assert_statuses("POST", "tsigkeys", new_key, only_viewer(201)).await;
    assert_statuses("DELETE", "tsigkeys/owner.", Value::Null, only_viewer(404)).await;
}

/// Reads reveal neither records outside a key's limits, nor secrets, nor the cluster's zones.
async fn check_reads_are_filtered(fixture: &PowerDnsFixture, acme: &str) {
    // `acme` sees only the challenge record that it has written.
    let visible_zone = call(fixture, acme, "GET", ZONE_PATH, Value::Null).await.body;
    assert_eq!(
        visible_zone["rrsets"].as_array().unwrap().len(),
        1,
        "{visible_zone}"
    );

    // A key's secret is not returned after its creation.
    let dhcp_key = call(
        fixture,
        &fixture.project_admin_key,
        "GET",
        "tsigkeys/dhcp.",
        Value::Null,
    )
    .await
    .body;
    assert_eq!(dhcp_key["key"], "");

    // The viewer finds only the project's two zones: its built-in zone and `example.org`.
    let found_zones = call(
        fixture,
        &fixture.viewer_key,
        "GET",
        "search-data?q=*&object_type=zone",
        Value::Null,
    )
    .await
    .body;
    assert_eq!(found_zones.as_array().unwrap().len(), 2, "{found_zones}");
}

/// `dhcp` may send updates once the zone lists it.
async fn check_updates_need_a_listed_key(fixture: &PowerDnsFixture, secret: &str) {
    assert!(!try_dynamic_update(fixture, secret));
    let path = format!("{ZONE_PATH}/metadata/TSIG-ALLOW-DNSUPDATE");
    assert_eq!(
        call(
            fixture,
            &fixture.project_admin_key,
            "PUT",
            &path,
            json!({"metadata": ["dhcp"]})
        )
        .await
        .status,
        200
    );
    assert!(try_dynamic_update(fixture, secret));
    assert_eq!(
        fixture.server.dig(&["pc.example.org", "+short"]).text,
        "192.0.2.7\n"
    );
}

/// The zone can also restrict the sender's address, which is 127.0.0.1 here.
async fn check_updates_need_an_allowed_source(fixture: &PowerDnsFixture, secret: &str) {
    let path = format!("{ZONE_PATH}/metadata/ALLOW-DNSUPDATE-FROM");
    for (sources, status, is_applied) in [
        (json!(["192.0.2.0/24"]), 200, false),
        // This invalid value is refused, so the previous one still applies.
        (json!(["the office"]), 422, false),
        (json!(["192.0.2.0/24", "127.0.0.1/8"]), 200, true),
        (json!(["0.0.0.0/0", "!127.0.0.0/8"]), 200, false),
        // An empty list allows every address.
        (json!([]), 200, true),
    ] {
        let actual = call(
            fixture,
            &fixture.project_admin_key,
            "PUT",
            &path,
            json!({"metadata": sources}),
        )
        .await
        .status;
        assert_eq!(actual, status, "{sources}");
        assert_eq!(try_dynamic_update(fixture, secret), is_applied, "{sources}");
    }
}
