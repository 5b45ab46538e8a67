//! Tests of what each kind of key may do through the PowerDNS API.

use std::process::Command;

use serde_json::{Value, json};

use super::{PowerDnsFixture, SERVER_PATH};
use crate::common::Response;

const ZONE: &str = "zones/example.org.";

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

    // An administrator's key may create a zone, but an operator's may not.
    let mut zone = replace_rrset("www.example.org.", "A", "192.0.2.1");
    zone["name"] = json!("example.org.");
    zone["kind"] = json!("Native");
    assert_eq!(
        call(&fixture, &fixture.operator_key, "POST", "zones", zone.clone())
            .await
            .status,
        403
    );
    assert_eq!(
        call(&fixture, &fixture.owner_key, "POST", "zones", zone)
            .await
            .status,
        201
    );

    // `acme` is limited to challenge records, and `dhcp` to the zones that list it.
    let acme = fixture
        .create_owner_key(
            json!({"name": "acme", "names": ["_acme-challenge.*.example.org"], "types": ["TXT"]}),
        )
        .await;
    let created = call(
        &fixture,
        &fixture.owner_key,
        "POST",
        "tsigkeys",
        json!({"name": "dhcp", "algorithm": "hmac-sha256"}),
    )
    .await
    .body;
    let secret = created["key"].as_str().unwrap();
    let keys = [&fixture.viewer_key, &acme, &format!("dhcp:{secret}")];
    let challenge = replace_rrset("_acme-challenge.www.example.org.", "TXT", "\"t\"");
    let new_key = json!({"name": "more", "algorithm": "hmac-sha256"});
    let new_zone = json!({"name": "other.example.", "kind": "Native"});

    // Each case lists the expected status for each of `keys`. `Z` in a path stands for the test zone.
    for (method, path, body, expected) in [
        ("GET", "Z", Value::Null, [200, 200, 404]),
        ("PATCH", "Z", challenge, [403, 204, 404]),
        (
            "PATCH",
            "Z",
            replace_rrset("www.example.org.", "TXT", "\"t\""),
            [403, 403, 404],
        ),
        (
            "PATCH",
            "zones/hearth.internal.",
            replace_rrset("x.p.hearth.internal.", "TXT", "\"t\""),
            [403; 3],
        ),
        ("GET", "Z/export", Value::Null, [200, 403, 403]),
        ("GET", "search-data?q=*", Value::Null, [200, 403, 403]),
        ("PUT", "Z", json!({"dnssec": true}), [403; 3]),
        ("DELETE", "Z", Value::Null, [403; 3]),
        (
            "PUT",
            "Z/metadata/ALLOW-AXFR-FROM",
            json!({"metadata": ["0.0.0.0/0"]}),
            [403; 3],
        ),
        (
            "POST",
            "Z/cryptokeys",
            json!({"keytype": "ksk", "active": true}),
            [403; 3],
        ),
        ("POST", "zones", new_zone, [403; 3]),
        ("POST", "tsigkeys", new_key, [201, 403, 403]),
        ("DELETE", "tsigkeys/owner.", Value::Null, [404, 403, 403]),
    ] {
        for (key, expected) in keys.iter().zip(expected) {
            let Response { status, body: reply } =
                call(&fixture, key, method, &path.replacen('Z', ZONE, 1), body.clone()).await;
            assert_eq!(status, expected, "{key:.4} {method} {path}: {reply}");
        }
    }

    // Reads reveal neither records outside a key's limits, nor secrets, nor the cluster's zones.
    let visible_zone = call(&fixture, &acme, "GET", ZONE, Value::Null).await.body;
    assert_eq!(
        visible_zone["rrsets"].as_array().unwrap().len(),
        1,
        "{visible_zone}"
    );
    assert_eq!(
        call(&fixture, &fixture.owner_key, "GET", "tsigkeys/dhcp.", Value::Null)
            .await
            .body["key"],
        ""
    );
    let actual = call(
        &fixture,
        &fixture.viewer_key,
        "GET",
        "search-data?q=*&object_type=zone",
        Value::Null,
    )
    .await
    .body;
    assert_eq!(actual.as_array().unwrap().len(), 2, "{actual}");

    // `dhcp` may send updates once the zone lists it.
    assert!(!try_dynamic_update(&fixture, secret));
    let path = format!("{ZONE}/metadata/TSIG-ALLOW-DNSUPDATE");
    assert_eq!(
        call(
            &fixture,
            &fixture.owner_key,
            "PUT",
            &path,
            json!({"metadata": ["dhcp"]})
        )
        .await
        .status,
        200
    );
    assert!(try_dynamic_update(&fixture, secret));
    assert_eq!(
        fixture.server.dig(&["pc.example.org", "+short"]).text,
        "192.0.2.7\n"
    );

    // The zone can also restrict the sender's address, which is 127.0.0.1 here.
    let path = format!("{ZONE}/metadata/ALLOW-DNSUPDATE-FROM");
    for (sources, status, is_applied) in [
        (json!(["192.0.2.0/24"]), 200, false),
        (json!(["the office"]), 422, false),
        (json!(["192.0.2.0/24", "127.0.0.1/8"]), 200, true),
        (json!(["0.0.0.0/0", "!127.0.0.0/8"]), 200, false),
        (json!([]), 200, true),
    ] {
        let actual = call(
            &fixture,
            &fixture.owner_key,
            "PUT",
            &path,
            json!({"metadata": sources}),
        )
        .await
        .status;
        assert_eq!(actual, status, "{sources}");
        assert_eq!(try_dynamic_update(&fixture, secret), is_applied, "{sources}");
    }
    fixture.server.stop().await;
}
