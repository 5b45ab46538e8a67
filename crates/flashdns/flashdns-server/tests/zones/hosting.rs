//! A primary zone's records, serial, transfers and size.
//!
//! The users `p-admin` and `p-operator` have roles in the project `p`, `q-admin` in another project, and
//! `root` administers the cluster. The last argument of `call` and `set_records` is the expected HTTP status.
//! `send_query` returns the data of the answer records, which is empty if there are none.
//!
//! Zones are stored in Chainfire, the cluster's key-value store. A zone consists of a head with its settings,
//! and of runs, which are batches of its records.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::{Value, json};

use super::{ZoneFixture, secret_of};
use crate::{
    common::{Response, TestCluster, dig_until},
    secondaries::{self, PeerServer, PrimaryConfig, ServerKind, records},
};

const ZONE: &str = "example.org";
const HEADS_PREFIX: &str = "/flashdns/v1/primaries/";
/// A run is stored in parts, whose keys continue with `ZONE_ID/RUN_ID/PART`.
const RUNS_PREFIX: &str = "/flashdns/v1/runs/";

/// Returns the records of an AXFR, without its TSIG records. A refused transfer has none.
fn transferred_records(fixture: &ZoneFixture, zone: &str, dig_args: &[&str]) -> Vec<String> {
    let mut lines = records(fixture.server.dns, zone, dig_args);
    lines.retain(|line| !line.contains("tsig"));
    lines
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_holds_ordinary_records_and_its_serial_never_decreases() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let new_zone = json!({"name": ZONE, "nameservers": ["ns1.example.org", "ns2.example.net"]});
    // Only the project's administrator can create a zone.
    fixture
        .call("p-operator", "POST /v1/zones", new_zone.clone(), 403)
        .await;
    let zone = fixture.create_zone("p-admin", new_zone.clone()).await;
    assert_eq!(zone["project"], json!("p"));
    assert_eq!(zone["serial"], json!(1));
    // The client library must be able to parse the response.
    let client_zone: flashdns_client::types::Zone = serde_json::from_value(zone).unwrap();
    assert_eq!(client_zone.name, "example.org.");

    let initial_records = [
        "example.org MX 10 mail.example.org.",
        "_25._tcp.mail.example.org TXT \"deep\"",
        "*.apps.example.org A 192.0.2.7",
        "lab.example.org NS ns.lab.example.org.",
        "ns.lab.example.org A 192.0.2.53",
        "web.example.org ALIAS web.p.hearth.internal.",
    ];
    // Each check continues with the zone and the serial that the previous check left.
    check_records_are_served(&fixture, &initial_records).await;
    check_failed_and_empty_changes(&fixture, &initial_records).await;
    check_serial_never_decreases(&fixture).await;
    check_paging(&fixture, &initial_records).await;
    check_deletion_and_recreation(&fixture, new_zone).await;
    check_classless_reverse_zone(&fixture).await;
    fixture.server.stop().await;
}

/// The zone serves deep names, wildcards, delegations and an ALIAS to a VM.
async fn check_records_are_served(fixture: &ZoneFixture, initial_records: &[&str]) {
    fixture
        .set_records("p-operator", ZONE, initial_records, 200)
        .await;
    fixture.publish_vm("web", Some("10.77.0.5")).await;
    assert_eq!(
        fixture.send_query("example.org NS"),
        "ns1.example.org., ns2.example.net."
    );
    assert_eq!(fixture.send_query("_25._tcp.mail.example.org TXT"), "\"deep\"");
    assert_eq!(fixture.send_query("a.b.apps.example.org A"), "192.0.2.7");
    let referral = fixture.server.dig(&["x.lab.example.org", "+norecurse"]);
    assert!(
        !referral.flags.contains("aa") && referral.text.contains("192.0.2.53"),
        "{}",
        referral.text
    );
    dig_until(
        fixture.server.dns,
        &["web.example.org", "+norecurse"],
        |response| response.text.contains("10.77.0.5"),
    )
    .await;
}

/// A change is atomic, and a change without effect does not increment the serial.
async fn check_failed_and_empty_changes(fixture: &ZoneFixture, initial_records: &[&str]) {
    // A CNAME at the apex is invalid, so the valid record for `ok` must not be stored either.
    fixture
        .set_records(
            "p-operator",
            ZONE,
            &["ok.example.org A 192.0.2.1", "example.org CNAME x."],
            400,
        )
        .await;
    // The zone has these records already, so the response has no ID of a change.
    let unchanged = fixture
        .set_records("p-operator", ZONE, initial_records, 200)
        .await;
    assert_eq!(unchanged, json!({}));
    assert_eq!(fixture.send_query("ok.example.org A"), "");
    // The serial was 1 at creation, and only the initial records have raised it.
    assert_eq!(fixture.serial(ZONE), 2);
}

/// An SOA record with a higher serial sets the zone's serial. An SOA record with a lower serial, or undoing a
/// change, increments the current serial instead. Leaves the serial at 2026122503.
async fn check_serial_never_decreases(fixture: &ZoneFixture) {
    fixture
        .set_records(
            "p-operator",
            ZONE,
            &["example.org SOA a. b. 2026122501 1 2 3 4"],
            200,
        )
        .await;
    let older_serial_change = fixture
        .set_records(
            "p-operator",
            ZONE,
            &["example.org SOA a. c. 2026010100 1 2 3 4"],
            200,
        )
        .await;
    assert_eq!(fixture.send_query("example.org SOA"), "a. c. 2026122502 1 2 3 4");
    let undo = format!(
        "POST /v1/zones/{ZONE}/history/{}/undo",
        older_serial_change["id"].as_str().unwrap()
    );
    fixture.call("p-operator", &undo, Value::Null, 200).await;
    assert_eq!(fixture.send_query("example.org SOA"), "a. b. 2026122503 1 2 3 4");
    // Setting a lower serial explicitly is an error.
    fixture
        .call(
            "p-admin",
            "PATCH /v1/zones/example.org",
            json!({"serial": 2026010100}),
            400,
        )
        .await;
}

/// Paging returns every record, in order.
async fn check_paging(fixture: &ZoneFixture, initial_records: &[&str]) {
    let mut names = Vec::new();
    let mut page_parameter = String::new();
    loop {
        let page = fixture
            .call(
                "p-operator",
                &format!("GET /v1/zones/{ZONE}/records?limit=4{page_parameter}"),
                Value::Null,
                200,
            )
            .await;
        names.extend(
            page["records"]
                .as_array()
                .unwrap()
                .iter()
                .map(|record| record["name"].to_string()),
        );
        let Some(next) = page["next_page"].as_str() else {
            break;
        };
        page_parameter = format!("&page_token={next}");
    }
    let soa_and_ns_records = 3;
    assert_eq!(
        names.len(),
        initial_records.len() + soa_and_ns_records,
        "{names:?}"
    );
    assert!(names.is_sorted(), "{names:?}");
}

/// Deletion needs an administrator and removes the records. A new zone of that name continues the serial.
async fn check_deletion_and_recreation(fixture: &ZoneFixture, new_zone: Value) {
    fixture
        .call("p-operator", "DELETE /v1/zones/example.org", Value::Null, 403)
        .await;
    fixture
        .call("p-admin", "DELETE /v1/zones/example.org", Value::Null, 204)
        .await;
    assert_eq!(fixture.send_query("example.org SOA"), "");
    let stored_runs = fixture.env.store.list(RUNS_PREFIX).await.unwrap().kvs;
    assert!(stored_runs.is_empty());

    // The deleted zone's last serial was 2026122503.
    let recreated = fixture.create_zone("p-admin", new_zone).await;
    assert_eq!(recreated["serial"], 2_026_122_504);
    assert_eq!(fixture.send_query("example.org MX"), "");
}

/// A classless reverse zone (RFC 2317) has a slash in its name.
async fn check_classless_reverse_zone(fixture: &ZoneFixture) {
    fixture
        .create_zone("p-admin", json!({"name": "0/25.2.0.192.in-addr.arpa"}))
        .await;
    fixture
        .set_records(
            "p-operator",
            "0%2F25.2.0.192.in-addr.arpa",
            &["9.0/25.2.0.192.in-addr.arpa PTR mail.example.org."],
            200,
        )
        .await;
    assert_eq!(
        fixture.send_query("9.0/25.2.0.192.in-addr.arpa PTR"),
        "mail.example.org."
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_follows_a_floating_ip() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_zone("p-admin", json!({"name": ZONE})).await;
    let change = json!({"changes": [{"action": "set", "name": ZONE, "type": "A", "floating_ip": "web"}]});
    fixture
        .call("p-operator", "POST /v1/zones/example.org/changes", change, 200)
        .await;

    // The record must follow the floating IP, not a VM of the same name.
    fixture.publish_vm("web", Some("10.77.0.5")).await;
    // Publish the floating IP `web` of the project `p`, as the VM service does. It gets the name `web.ip`.
    let store = &fixture.env.store;
    let key = format!("{}p/web.ip", plasmavmc_dns::names::PREFIX);
    let value = plasmavmc_dns::addresses::published_value("192.0.2.7".parse().unwrap());
    store.put(&key, value).await.unwrap();
    dig_until(fixture.server.dns, &[ZONE, "+norecurse"], |response| {
        response.answer.len() == 1
    })
    .await;
    assert_eq!(fixture.send_query("example.org A"), "192.0.2.7");
    assert_eq!(fixture.send_query("web.ip.p.hearth.internal A"), "192.0.2.7");
    // A zone in which a name follows a floating IP is stored in format version 2.
    let heads = store.list(HEADS_PREFIX).await.unwrap().kvs;
    assert!(heads[0].value.starts_with(br#"{"version":2,"#));

    // Both names lose the address when the floating IP is withdrawn.
    store.delete(&key).await.unwrap();
    dig_until(fixture.server.dns, &[ZONE, "+norecurse"], |response| {
        response.answer.is_empty()
    })
    .await;
    dig_until(fixture.server.dns, &["web.ip.p.hearth.internal"], |response| {
        response.answer.is_empty()
    })
    .await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_follows_its_vm_until_its_addresses_are_edited() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_zone("p-admin", json!({"name": ZONE})).await;
    fixture.publish_vm("web", Some("10.77.0.5")).await;
    let change = json!({"changes": [{"action": "set", "name": ZONE, "type": "A", "vm": "web"}]});
    fixture
        .call("p-operator", "POST /v1/zones/example.org/changes", change, 200)
        .await;
    assert_eq!(fixture.send_query("example.org A"), "10.77.0.5");
    assert_eq!(fixture.serial(ZONE), 2);

    // The VM stops, and starts again with another address.
    for (address, answer_count) in [(None, 0), (Some("10.77.0.6"), 1)] {
        fixture.publish_vm("web", address).await;
        dig_until(fixture.server.dns, &[ZONE, "+norecurse"], |response| {
            response.answer.len() == answer_count
        })
        .await;
        // After an export and import of the zone, the record still follows the VM.
        let file = fixture
            .server
            .call(
                &fixture.env.pki,
                "GET",
                "/v1/zones/example.org/file",
                fixture.token("root"),
                None,
            )
            .await
            .body;
        let imported = fixture
            .server
            .import(&fixture.env.pki, ZONE, fixture.token("root"), file)
            .await;
        assert_eq!(imported.status, 200);
    }
    assert_eq!(fixture.send_query("example.org A"), "10.77.0.6");
    // The stop and the start each raised the serial. The imports changed nothing.
    assert_eq!(fixture.serial(ZONE), 4);

    // Once a dynamic update deletes the addresses, the record is gone and no longer follows the VM.
    let key = fixture.create_key("p-operator", json!({"name": "k"})).await;
    fixture.assert_update_accepted(&key, "zone example.org\nupdate delete example.org A");
    fixture
        .call(
            "p-operator",
            "GET /v1/zones/example.org/records/example.org/A",
            Value::Null,
            404,
        )
        .await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn knot_replicates_a_zone_with_a_per_zone_key_and_notify() {
    if !ServerKind::Knot.is_installed() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let key = fixture.create_key("p-admin", json!({"name": "knot"})).await;
    let address = secondaries::free_address();
    let foreign_key = fixture.create_key("q-admin", json!({"name": "foreign"})).await;

    // `ZONE` lists Knot's key for transfers, and `closed.example` lists none.
    fixture
        .create_zone(
            "p-admin",
            json!({"name": ZONE, "options": {"transfer_keys": ["knot"]}}),
        )
        .await;
    fixture
        .create_zone("p-admin", json!({"name": "closed.example"}))
        .await;
    // A zone cannot list the key of another project's user.
    fixture
        .call(
            "p-admin",
            "PATCH /v1/zones/example.org",
            json!({"transfer_keys": ["foreign"]}),
            400,
        )
        .await;
    set_notify_target(&fixture, address).await;
    check_unlisted_transfers_are_refused(&fixture, &key, &foreign_key);

    // Knot needs one full transfer, and then follows incrementally.
    let primary = PrimaryConfig {
        address: fixture.server.dns,
        key: "knot",
        secret: secret_of(&key),
        zones: &["example.org."],
        catalog: None,
    };
    let knot = PeerServer::start(ServerKind::Knot, address, fixture.env.data.path(), &primary);
    check_knot_follows_incrementally(&fixture, &knot, &key).await;

    // A server that starts later can send the same changes. At serial 3, `www` had 192.0.2.3. The IXFR from
    // there must replace that address with 192.0.2.4, and must not include the earlier 192.0.2.2.
    let second = fixture.start_second_server().await;
    let ixfr_args = [ZONE, "IXFR=3", "-y", &key, "+short"];
    let changes = dig_until(second.dns, &ixfr_args, |response| {
        response.text.contains("192.0.2.4")
    })
    .await;
    assert!(
        changes.text.contains("192.0.2.3") && !changes.text.contains("192.0.2.2"),
        "{}",
        changes.text
    );

    // An allowed network needs no key. The zone has two records: its SOA and its NS.
    fixture
        .call(
            "p-admin",
            "PATCH /v1/zones/closed.example",
            json!({"allow_transfer": ["127.0.0.0/8"]}),
            200,
        )
        .await;
    assert_eq!(transferred_records(&fixture, "closed.example", &[]).len(), 2);
    second.stop().await;
    fixture.server.stop().await;
}

/// Only a cluster administrator may set a NOTIFY target that is an address of the nodes themselves.
async fn set_notify_target(fixture: &ZoneFixture, address: SocketAddr) {
    let notify = json!({"notify": [address.to_string()]});
    fixture
        .call("p-admin", "PATCH /v1/zones/example.org", notify.clone(), 403)
        .await;
    fixture
        .call("root", "PATCH /v1/zones/example.org", notify, 200)
        .await;
}

/// Only the listed key may transfer, and only the zone that lists it.
fn check_unlisted_transfers_are_refused(fixture: &ZoneFixture, key: &str, foreign_key: &str) {
    for (zone, dig_args) in [
        (ZONE, &[][..]),
        (ZONE, &["-y", foreign_key]),
        ("closed.example", &["-y", key]),
        ("hearth.internal", &["-y", key]),
    ] {
        assert_eq!(
            transferred_records(fixture, zone, dig_args),
            Vec::<String>::new(),
            "{zone} {dig_args:?}"
        );
    }
}

/// Changes `www` three times. Each change gives the zone the serial N, and `www` the address 192.0.2.N.
async fn check_knot_follows_incrementally(fixture: &ZoneFixture, knot: &PeerServer, key: &str) {
    knot.wait_for_serial(ZONE, "1");
    for serial in 2..5 {
        fixture
            .set_records(
                "p-operator",
                ZONE,
                &[&format!("www.example.org A 192.0.2.{serial}")],
                200,
            )
            .await;
        knot.wait_for_serial(ZONE, &serial.to_string());
    }
    assert_eq!(
        records(knot.address, ZONE, &[]),
        transferred_records(fixture, ZONE, &["-y", key])
    );
    assert_eq!(
        knot.log().matches("AXFR, incoming").count(),
        2,
        "expected two log lines, for the start and end of one AXFR:\n{}",
        knot.log()
    );
}

/// Sets `count` TXT records filled with `fill_char`. Together they exceed the size limit of a Chainfire
/// request.
async fn set_large_txt_records(fixture: &ZoneFixture, count: usize, fill_char: char) {
    // The records total about 2 MB. Each has strings of 250 bytes, and a last one of 200.
    let full_strings = 2_000_000 / count / 250;
    let text = fill_char.to_string().repeat(full_strings * 250 + 200);
    let strings = text
        .as_bytes()
        .chunks(250)
        .map(|part| format!("\"{}\"", str::from_utf8(part).unwrap()));
    let data = strings.collect::<Vec<_>>().join(" ");
    let records: Vec<String> = (0..count)
        .map(|n| format!("t{n}.example.org TXT {data}"))
        .collect();
    fixture
        .set_records(
            "p-operator",
            ZONE,
            &records.iter().map(String::as_str).collect::<Vec<_>>(),
            200,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_change_is_atomic_and_survives_a_restart_without_chainfire() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    let count = test_env::size(500, 10_000);
    fixture.create_zone("p-admin", json!({"name": ZONE})).await;

    // Write all records twice, with different text.
    for (fill_char, serial) in [('a', 2), ('b', 3)] {
        set_large_txt_records(&fixture, count, fill_char).await;
        assert_eq!(fixture.serial(ZONE), serial);
    }
    let parts = fixture.env.store.list(RUNS_PREFIX).await.unwrap().kvs;
    let bytes: usize = parts.iter().map(|part| part.value.len()).sum();
    assert!(
        (2_000_000..2_700_000).contains(&bytes),
        "only the second version should be stored: {bytes}"
    );

    // Simulate a writer that was killed before its commit: it leaves a run that no head lists. That run must
    // never be served.
    let part_key = parts[0].key_text();
    let (run_prefix, _part) = part_key.rsplit_once('/').unwrap();
    let (zone_prefix, _run_id) = run_prefix.rsplit_once('/').unwrap();
    let orphan = format!("{zone_prefix}/ffffffffffff/000000");
    fixture.env.store.put(orphan, b"junk").await.unwrap();
    fixture
        .set_records("p-operator", ZONE, &["www.example.org A 192.0.2.1"], 200)
        .await;

    // Restart without Chainfire, so that the server has only the state on its own disk.
    fixture.server.stop().await;
    fixture.env.chainfire.kill_all();
    fixture.server = fixture
        .env
        .serve_config(&fixture.config, Some(fixture.iam.authorizer()))
        .await;
    dig_until(
        fixture.server.dns,
        &["www.example.org", "+norecurse"],
        |response| response.answer.len() == 1,
    )
    .await;
    assert_eq!(fixture.serial(ZONE), 4);
    assert!(
        fixture
            .send_query(&format!("t{}.example.org TXT", count - 1))
            .starts_with("\"bbb")
    );
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_with_a_million_records_accepts_ten_thousand_changes_at_once() {
    if test_env::requires_full("a zone with a million records") {
        return;
    }
    let Some(env) = TestCluster::with_members(3) else {
        return;
    };
    let fixture = ZoneFixture::with_env(env).await;
    fixture.create_zone("p-admin", json!({"name": ZONE})).await;

    // Import a million hosts with serial 7. Host `hN` has the address 10.0.0.0 plus N.
    let mut file = "$TTL 60\n@ SOA a. b. 7 1 2 3 4\n@ NS a.\n".to_owned();
    file.extend((0..1_000_000_u32).map(|n| format!("h{n} A {}\n", Ipv4Addr::from(0x0a00_0000 + n))));
    let Response { status, body: text } = fixture
        .server
        .import(&fixture.env.pki, ZONE, fixture.token("p-operator"), file)
        .await;
    assert_eq!(status, 200, "{text}");
    dig_until(
        fixture.server.dns,
        &["h999999.example.org", "+norecurse"],
        |response| response.text.contains("10.15.66.63"),
    )
    .await;

    // Ten thousand new names are one change, so the serial rises by one. The apex counts as a name too.
    set_large_txt_records(&fixture, 10_000, 'a').await;
    let zone = fixture
        .call("p-operator", "GET /v1/zones/example.org", Value::Null, 200)
        .await;
    assert_eq!(zone["serial"], json!(8));
    assert_eq!(zone["primary"]["names"], json!(1_010_001));
    fixture
        .call("p-admin", "DELETE /v1/zones/example.org", Value::Null, 204)
        .await;
    dig_until(fixture.server.dns, &[ZONE, "SOA", "+norecurse"], |response| {
        response.answer.is_empty()
    })
    .await;
    check_large_change_in_builtin_zone(&fixture).await;
    fixture.server.stop().await;
}

/// Built-in zones, such as a project's subdomain of the cluster's domain, store each name under its own key.
/// A change of thousands of names therefore needs nested Chainfire transactions.
async fn check_large_change_in_builtin_zone(fixture: &ZoneFixture) {
    let records: Vec<String> = (0..3000)
        .map(|n| format!("h{n}.p.hearth.internal A 192.0.2.1"))
        .collect();
    fixture
        .set_records(
            "p-operator",
            "p.hearth.internal",
            &records.iter().map(String::as_str).collect::<Vec<_>>(),
            200,
        )
        .await;
}
