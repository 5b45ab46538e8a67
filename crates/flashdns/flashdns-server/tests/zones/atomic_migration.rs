//! `POST /v1/zones/ZONE/migrate` takes a zone whole or not at all, and its dry run predicts the result.

use std::process::Command;

use iam_client::projects::DEFAULT_QUOTA_KEY;
use serde_json::{Value, json};

use super::ZoneFixture;
use crate::common::{installed, skip};

const ZONE: &str = "moved.example";
const FILE: &str = "$TTL 60\n@ SOA ns h 7 7200 900 1209600 300\n@ NS ns\nns A 192.0.2.53\nwww A 192.0.2.1\n";
const SECRET: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";

fn tsig_key(name: &str) -> Value {
    json!({"name": name, "secret": SECRET, "listed_only": true})
}

/// Returns the request for an unsigned zone that the TSIG key `xfer` may transfer.
fn request() -> Value {
    json!({
        "primary": {"project": "p", "file": FILE},
        "options": {"transfer_keys": ["xfer"]},
        "tsig_keys": [tsig_key("xfer")],
    })
}

/// Returns `request` with the value at a JSON pointer set.
fn with(request: &Value, pointer: &str, value: Value) -> Value {
    let mut request = request.clone();
    let (parent, field) = pointer.rsplit_once('/').unwrap();
    request.pointer_mut(parent).unwrap()[field] = value;
    request
}

/// Generates a key with BIND's `dnssec-keygen`, and returns it as the API takes it.
fn dnssec_key(arguments: &str) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("dnssec-keygen");
    let output = command
        .args(arguments.split(' '))
        .arg(ZONE)
        .current_dir(&dir)
        .output()
        .unwrap();
    let stem = String::from_utf8(output.stdout).unwrap();
    let read =
        |extension| std::fs::read_to_string(dir.path().join(format!("{}.{extension}", stem.trim()))).unwrap();
    json!({"dnskey": read("key"), "private_key": read("private")})
}

/// Returns the ways to spoil a request: a JSON pointer and its value, then the status and a part of the error.
/// Another tenant must have the key `taken`.
fn faults() -> Vec<(&'static str, Value, u16, &'static str)> {
    let many_networks = Vec::from_iter((0..65).map(|host| format!("192.0.2.{host}")));
    let short_key = with(&tsig_key("short"), "/secret", json!("AAAA"));
    vec![
        (
            "/primary/dnssec_keys",
            json!([dnssec_key("-q -a ECDSAP256SHA256")]),
            400,
            "flags 257",
        ),
        (
            "/primary/dnssec_keys",
            json!([dnssec_key("-q -a RSASHA256 -b 1024 -f KSK")]),
            400,
            "2048 bits",
        ),
        ("/primary/file", json!("www 60 A 192.0.2.1"), 400, "no SOA"),
        ("/options/allow_transfer", json!(many_networks), 400, "at most 64"),
        (
            "/options/update_policy",
            json!(["grant xfer self ."]),
            400,
            "`self` is not supported",
        ),
        (
            "/options/notify_peer_keys",
            json!(["192.0.2.1=missing"]),
            400,
            "no key `missing.`",
        ),
        (
            "/options/notify",
            json!(["127.0.0.1"]),
            403,
            "local to the cluster",
        ),
        (
            "/tsig_keys",
            json!([tsig_key("xfer"), tsig_key("taken")]),
            409,
            "another owner",
        ),
        (
            "/tsig_keys",
            json!([tsig_key("xfer"), short_key]),
            400,
            "tsig-keygen",
        ),
    ]
}

impl ZoneFixture {
    /// Returns all of FlashDNS's zones and keys in Chainfire.
    async fn stored_state(&self) -> Vec<(String, i64)> {
        let entries = self.env.store.list("/flashdns/v1/").await.unwrap().kvs;
        let is_zone_data = |key: &str| {
            ["primaries", "runs", "keys", "secondary", "onward"]
                .iter()
                .any(|part| key.contains(part))
        };
        let entries = entries
            .iter()
            .map(|kv| (kv.key_text().to_string(), kv.mod_revision));
        entries.filter(|(key, _)| is_zone_data(key)).collect()
    }

    /// Migrates a zone, and asserts that a dry run before it changes nothing and has the same result.
    async fn migrate(&self, user: &str, zone: &str, request: &Value, status: u16) -> Value {
        let path = format!("POST /v1/zones/{zone}/migrate");
        let before = self.stored_state().await;
        let predicted = self
            .call(user, &path, with(request, "/dry_run", json!(true)), status)
            .await;
        assert_eq!(self.stored_state().await, before, "the dry run has written");
        let result = self.call(user, &path, request.clone(), status).await;
        if status == 200 {
            assert_eq!(predicted, result);
        } else {
            assert_eq!(predicted["error"]["message"], result["error"]["message"]);
            assert_eq!(
                self.stored_state().await,
                before,
                "the refused request has written"
            );
        }
        result
    }

    async fn assert_migration_refused(&self, request: &Value, status: u16, expected: &str) {
        let error = self.migrate("p-admin", ZONE, request, status).await.to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_zone_moves_whole_or_not_at_all() {
    if !installed("dnssec-keygen") {
        return skip("dnssec-keygen is not installed");
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let weak_zsk = dnssec_key("-q -a RSASHA256 -b 1024");
    let keys = json!([dnssec_key("-q -a RSASHA256 -b 2048 -f KSK"), weak_zsk]);
    let signed = with(&request(), "/primary/dnssec_keys", keys);
    fixture.create_key("q-admin", json!({"name": "taken"})).await;
    let faults = faults();
    for (pointer, value, status, expected) in faults.clone() {
        fixture
            .assert_migration_refused(&with(&signed, pointer, value), status, expected)
            .await;
    }

    // The zone and its TSIG key are written at one revision.
    let before = fixture.stored_state().await;
    let report = fixture.migrate("p-admin", ZONE, &request(), 200).await;
    assert_eq!(report["outcome"], "created");
    assert_eq!(report["created_keys"], json!(["xfer."]));
    let mut written = fixture.stored_state().await;
    written.retain(|entry| !before.contains(entry));
    assert!(
        written.len() >= 4 && written.iter().all(|(_, revision)| *revision == written[0].1),
        "{written:?}"
    );
    assert_eq!(fixture.serial(ZONE), 7);
    assert_eq!(
        fixture.migrate("p-admin", ZONE, &request(), 200).await["outcome"],
        "unchanged"
    );

    // A replacement that is refused leaves the old zone.
    let changed = with(
        &signed,
        "/primary/file",
        json!(FILE.replace("192.0.2.1", "192.0.2.2")),
    );
    fixture
        .assert_migration_refused(&changed, 409, "other records, DNSSEC keys")
        .await;
    let replacement = with(&changed, "/replace", json!(true));
    for (pointer, value, status, expected) in faults {
        fixture
            .assert_migration_refused(&with(&replacement, pointer, value), status, expected)
            .await;
    }
    fixture.migrate("q-admin", ZONE, &replacement, 404).await;
    fixture
        .migrate(
            "q-admin",
            ZONE,
            &with(&replacement, "/primary/project", json!("q")),
            409,
        )
        .await;

    // The weak ZSK is published, and the KSK signs the records.
    let report = fixture.migrate("p-admin", ZONE, &replacement, 200).await;
    assert_eq!(report["outcome"], "replaced");
    assert!(
        report["warnings"].to_string().contains("shorter than 2048 bits"),
        "{report}"
    );
    let status = fixture
        .call(
            "p-admin",
            &format!("GET /v1/zones/{ZONE}/dnssec"),
            Value::Null,
            200,
        )
        .await;
    assert_eq!(status["denial"]["chain"], true);
    assert_eq!(
        fixture.send_query(&format!("{ZONE} DNSKEY")).split(", ").count(),
        2
    );
    let answer = fixture.send_query(&format!("www.{ZONE} A +dnssec"));
    assert!(
        answer.starts_with("192.0.2.2") && answer.contains(&format!(" {} {ZONE}", status["keys"][0]["tag"])),
        "{answer}"
    );
    assert_eq!(fixture.serial(ZONE), 8);

    // The old server goes on signing, and raises its serial.
    let resigned = with(&changed, "/primary/served_serial", json!(500));
    assert_eq!(
        fixture.migrate("p-admin", ZONE, &resigned, 200).await["outcome"],
        "unchanged"
    );
    assert_eq!(fixture.serial(ZONE), 501);
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secondary_zones_many_keys_and_quotas_are_handled_alike() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let secondary =
        json!({"options": {"primaries": ["127.0.0.1:9"], "key": "up"}, "tsig_keys": [tsig_key("up")]});
    let unknown_key = with(&secondary, "/options/transfer_keys", json!(["missing"]));
    fixture.migrate("root", "copy.example", &unknown_key, 400).await;
    for expected in ["created", "unchanged"] {
        assert_eq!(
            fixture.migrate("root", "copy.example", &secondary, 200).await["outcome"],
            expected
        );
    }
    let rekeyed =
        json!({"options": {"primaries": ["127.0.0.1:9"], "key": "new"}, "tsig_keys": [tsig_key("new")]});
    fixture.migrate("root", "copy.example", &rekeyed, 409).await;
    fixture
        .migrate(
            "root",
            "copy.example",
            &with(&rekeyed, "/replace", json!(true)),
            200,
        )
        .await;
    let zone = fixture
        .call("root", "GET /v1/zones/copy.example", Value::Null, 200)
        .await;
    assert_eq!(zone["copy"]["key"], "new.");

    // These keys do not fit into one transaction.
    let names = Vec::from_iter((0..70).map(|number| format!("host{number}")));
    let mut many_keys = with(
        &request(),
        "/tsig_keys",
        names.iter().map(|name| tsig_key(name)).collect(),
    );
    fixture.migrate("root", ZONE, &many_keys, 400).await;
    many_keys["options"] = json!({"update_keys": names});
    fixture.migrate("root", ZONE, &many_keys, 200).await;
    for name in ["host0", "host69"] {
        let lines = format!("zone {ZONE}\nupdate add {name}.{ZONE} 60 A 192.0.2.9");
        fixture.assert_update_accepted(&format!("hmac-sha256:{name}:{SECRET}"), &lines);
    }

    // A zone without NS records says which it gets.
    let without_ns = with(&request(), "/primary/file", json!(FILE.replace("@ NS ns\n", "")));
    let report = fixture.migrate("p-admin", "bare.example", &without_ns, 200).await;
    assert!(
        report["warnings"].to_string().contains("ns.hearth.internal."),
        "{report}"
    );

    // A dry run counts what the dry runs before it would have added.
    let quota = json!({"v": 1, "limits": {"dns_zones": 3, "dns_names": 100}, "floors": {}});
    fixture
        .env
        .store
        .put(DEFAULT_QUOTA_KEY, quota.to_string())
        .await
        .unwrap();
    let dry_run = with(&request(), "/dry_run", json!(true));
    for (earlier, status) in [
        (json!({}), 200),
        (json!({"zones": 1}), 429),
        (json!({"names": 99}), 429),
    ] {
        let request = with(&dry_run, "/earlier_usage", earlier);
        fixture
            .call("p-admin", "POST /v1/zones/third.example/migrate", request, status)
            .await;
    }
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_limited_to_their_rules_and_networks() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let options = json!({
        "transfer_peer_keys": ["127.0.0.2=xfer"],
        "update_policy": [format!("deny xfer name www.{ZONE} A"), "grant xfer zonesub A TXT"],
    });
    fixture
        .migrate("p-admin", ZONE, &with(&request(), "/options", options), 200)
        .await;
    let key = format!("hmac-sha256:xfer:{SECRET}");
    let is_transferred = |arguments: &[&str]| {
        fixture
            .server
            .dig(&[arguments, &[ZONE, "AXFR"]].concat())
            .text
            .contains("SOA")
    };
    assert!(is_transferred(&["-b", "127.0.0.2", "-y", &key]));
    assert!(!is_transferred(&["-b", "127.0.0.3", "-y", &key]));
    assert!(!is_transferred(&["-b", "127.0.0.2"]));

    for (change, is_allowed) in [
        ("add www.ZONE 60 TXT a", true),
        ("add www.ZONE 60 A 192.0.2.9", false),
        ("add new.ZONE 60 A 192.0.2.9", true),
        ("add new.ZONE 60 MX 0 .", false),
        // One forbidden change refuses the whole update, even if it would have no effect.
        ("add other.ZONE 60 TXT a\nupdate delete other.ZONE MX", false),
        // Deleting a name needs a grant for each type that it has.
        ("delete www.ZONE", false),
        ("delete new.ZONE", true),
    ] {
        let output = fixture.update(&key, &format!("zone ZONE\nupdate {change}").replace("ZONE", ZONE));
        assert_eq!(output.contains("REFUSED"), !is_allowed, "{change}: {output}");
    }
    for (query, expected) in [
        ("www.ZONE A", "192.0.2.1"),
        ("www.ZONE TXT", "\"a\""),
        ("new.ZONE A", ""),
        ("other.ZONE TXT", ""),
    ] {
        assert_eq!(
            fixture.send_query(&query.replace("ZONE", ZONE)),
            expected,
            "{query}"
        );
    }

    // A rule gives nothing to another tenant's key of that name.
    fixture
        .call("p-admin", "DELETE /v1/keys/xfer", Value::Null, 204)
        .await;
    fixture.create_key("q-admin", tsig_key("xfer")).await;
    let output = fixture.update(&key, &format!("zone {ZONE}\nupdate add www.{ZONE} 60 TXT b"));
    assert!(output.contains("REFUSED"), "{output}");
    assert!(!is_transferred(&["-b", "127.0.0.2", "-y", &key]));
    fixture.server.stop().await;
}
