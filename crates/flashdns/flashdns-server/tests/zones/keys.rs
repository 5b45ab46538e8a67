//! TSIG keys that are limited to certain zones, names or types, and the TSIG algorithms that older clients
//! use.
//!
//! The users `p-admin` and `p-operator` have roles in the project `p`, and `q-admin` in another project. The
//! last argument of `call` and `set_records` is the expected HTTP status.

use serde_json::{Value, json};

use super::ZoneFixture;

// The outputs of `nsupdate`.
const ACCEPTED: &str = "";
const REFUSED: &str = "update failed: REFUSED";

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_key_changes_only_its_names_and_types() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    for zone in ["example.org", "example.net"] {
        fixture.create_zone("p-admin", json!({"name": zone})).await;
    }
    fixture
        .set_records(
            "p-admin",
            "example.org",
            &["_acme-challenge.kept.example.org A 192.0.2.1"],
            200,
        )
        .await;

    // The first key may change only the TXT records of ACME challenges, and the second only `example.net`.
    let acme_request =
        json!({"name": "acme", "project": "p", "names": ["_acme-challenge.*.example.org"], "types": ["txt"]});
    let acme_key = fixture.create_key("p-operator", acme_request).await;
    let zone_key = fixture
        .create_key("p-operator", json!({"name": "zoned", "zones": ["example.net"]}))
        .await;
    let foreign_key = fixture.create_key("q-admin", json!({"name": "foreign"})).await;
    check_updates_stay_within_limits(&fixture, &acme_key, &zone_key, &foreign_key);
    check_apex_survives_deletion(&fixture, &zone_key);
    check_key_management(&fixture).await;
    check_older_algorithms(&fixture).await;
    fixture.server.stop().await;
}

fn check_updates_stay_within_limits(
    fixture: &ZoneFixture,
    acme_key: &str,
    zone_key: &str,
    foreign_key: &str,
) {
    for (key, line, is_allowed) in [
        // The `*` in the key's name pattern also matches zero labels.
        (acme_key, "add _acme-challenge.example.org 60 TXT a", true),
        (acme_key, "add _acme-challenge.www.example.org 60 TXT a", true),
        (acme_key, "delete _acme-challenge.www.example.org", true),
        (acme_key, "add _acme-challenge.www.example.org 60 CNAME x.", false),
        // This would delete an A record.
        (acme_key, "delete _acme-challenge.kept.example.org", false),
        (acme_key, "add www.example.org 60 TXT a", false),
        (zone_key, "add www.example.org 60 TXT a", false),
        (foreign_key, "add www.example.org 60 TXT a", false),
    ] {
        let output = fixture.update(key, &format!("zone example.org\nupdate {line}"));
        assert_eq!(output, if is_allowed { ACCEPTED } else { REFUSED }, "{line}");
    }
    fixture.assert_update_accepted(zone_key, "zone example.net\nupdate add www.example.net 60 TXT a");
    assert_eq!(fixture.send_query("_acme-challenge.example.org TXT"), "\"a\"");
    assert_eq!(
        fixture.send_query("_acme-challenge.kept.example.org A"),
        "192.0.2.1"
    );
}

/// RFC 2136, 3.4.2.3: the apex keeps its SOA and NS.
fn check_apex_survives_deletion(fixture: &ZoneFixture, zone_key: &str) {
    fixture.assert_update_accepted(zone_key, "zone example.net\nupdate delete example.net");
    assert_eq!(fixture.send_query("example.net NS"), "ns.hearth.internal.");
}

/// A project's administrator manages the keys that are limited to that project.
async fn check_key_management(fixture: &ZoneFixture) {
    let acme_key = fixture
        .call("p-admin", "GET /v1/keys/acme", Value::Null, 200)
        .await;
    assert_eq!(acme_key["types"], json!(["TXT"]));
    fixture
        .call("q-admin", "DELETE /v1/keys/acme", Value::Null, 404)
        .await;
    fixture
        .call("p-admin", "DELETE /v1/keys/acme", Value::Null, 204)
        .await;

    // A `*` must be a whole label, and a type must exist.
    for limits in [
        json!({"name": "k", "names": ["a*.example.org"]}),
        json!({"name": "k", "types": ["TEXT"]}),
    ] {
        fixture.call("p-admin", "POST /v1/keys", limits, 400).await;
    }
}

async fn check_older_algorithms(fixture: &ZoneFixture) {
    for algorithm in ["hmac-md5", "hmac-sha1", "hmac-sha224"] {
        let key = fixture
            .create_key("p-operator", json!({"name": algorithm, "algorithm": algorithm}))
            .await;
        let lines = format!(
            "zone example.org\nprereq nxdomain {algorithm}.example.org\nupdate add {algorithm}.example.org 60 A 192.0.2.1"
        );
        // The first update creates the name, so the prerequisite of the second one fails.
        assert_eq!(fixture.update(&key, &lines), ACCEPTED, "{algorithm}");
        assert_eq!(
            fixture.update(&key, &lines),
            "update failed: YXDOMAIN",
            "{algorithm}"
        );
    }
}
