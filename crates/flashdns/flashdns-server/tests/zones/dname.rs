//! Every way to change records refuses what RFC 6672 forbids, in primary and in built-in zones.

use flashdns_core::{DnsName, RrSet, Rtype};
use flashdns_nameserver::store::record;
use serde_json::{Value, json};

use super::ZoneFixture;
use crate::common::dig_until;

const PRIMARY: &str = "keyed.test";
const BUILT_IN: &str = "p.hearth.internal";

/// Applies changes, each `ACTION RELATIVE-NAME TYPE [DATA]`, in one request.
pub(super) async fn change(fixture: &ZoneFixture, zone: &str, lines: &[&str], status: u16) -> Value {
    let to_change = |line: &&str| {
        let fields: Vec<&str> = line.split(' ').collect();
        let name = format!("{}.{zone}", fields[1]);
        let mut change =
            json!({"action": fields[0], "name": name.trim_start_matches("@."), "type": fields[2]});
        if let Some(data) = fields.get(3) {
            change["data"] = json!([data]);
        }
        change
    };
    let changes = json!({"changes": lines.iter().map(to_change).collect::<Vec<_>>()});
    let request = format!("POST /v1/zones/{zone}/changes");
    fixture.call("root", &request, changes, status).await
}

pub(super) async fn warnings(fixture: &ZoneFixture, zone: &str) -> String {
    let request = format!("GET /v1/zones/{zone}");
    let details = fixture.call("root", &request, Value::Null, 200).await;
    let warnings = details["warnings"].as_array().into_iter().flatten();
    warnings.map(|warning| warning.as_str().unwrap()).collect()
}

/// Asserts that each API refuses to add a record, given as `RELATIVE-NAME TYPE DATA`.
async fn assert_refused_everywhere(fixture: &ZoneFixture, key: &str, zone: &str, record: &str) {
    let [label, rtype, data] = record.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{record}")
    };
    let name = format!("{label}.{zone}.");
    let serial = fixture.serial(PRIMARY);

    let request = format!("POST /v1/zones/{zone}/records");
    let new_record = json!({"name": name, "type": rtype, "data": data});
    let error = fixture.call("p-admin", &request, new_record, 412).await;
    assert!(error.to_string().contains("RFC 6672"), "{error}");

    change(
        fixture,
        zone,
        &["add other A 192.0.2.1", &format!("add {record}")],
        412,
    )
    .await;

    let rrset = json!({"name": name, "type": rtype, "ttl": 60, "changetype": "REPLACE", "records": [{"content": data}]});
    let request = format!("PATCH zones/{zone}.");
    fixture
        .call_powerdns(key, &request, json!({"rrsets": [rrset]}), 422)
        .await;

    let output = fixture.update(key, &format!("zone {zone}\nupdate add {name} 60 {rtype} {data}"));
    assert_eq!(output, "update failed: REFUSED");

    assert_eq!(fixture.send_query(&format!("other.{zone} A")), "");
    assert_eq!(fixture.serial(PRIMARY), serial);
}

async fn undo(fixture: &ZoneFixture, zone: &str, change: &Value, status: u16) {
    let request = format!(
        "POST /v1/zones/{zone}/history/{}/undo",
        change["id"].as_str().unwrap()
    );
    fixture.call("root", &request, Value::Null, status).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_with_a_dname_are_refused_in_both_orders() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_zone("p-admin", json!({"name": PRIMARY})).await;
    let key = fixture.create_key("p-admin", json!({"name": "tool"})).await;
    for zone in [PRIMARY, BUILT_IN] {
        let records = [
            "add x.old A 192.0.2.81",
            "add a.b.old A 192.0.2.82",
            "add moved DNAME example.net.",
            "add cut NS ns.example.net.",
        ];
        change(&fixture, zone, &records, 200).await;
        for record in [
            "old DNAME example.net.",
            "x.moved A 192.0.2.1",
            "*.a.b.moved A 192.0.2.1",
            "moved NS ns.example.net.",
            "cut DNAME example.net.",
        ] {
            assert_refused_everywhere(&fixture, &key, zone, record).await;
        }
        change(
            &fixture,
            zone,
            &["add new DNAME example.net.", "add x.new A 192.0.2.1"],
            412,
        )
        .await;
        // This name has too many ancestors to compare their keys one by one.
        let deep_name = format!("add {}moved A 192.0.2.1", "a.".repeat(70));
        change(&fixture, zone, &[&deep_name], 412).await;
        change(
            &fixture,
            zone,
            &["add moved A 192.0.2.1", "set moved DNAME example.org."],
            200,
        )
        .await;

        // One change may replace all names with a DNAME, and the reverse.
        change(
            &fixture,
            zone,
            &["delete x.old A", "add old DNAME example.net."],
            412,
        )
        .await;
        let replacement = ["delete x.old A", "delete a.b.old A", "add old DNAME example.net."];
        let replaced = change(&fixture, zone, &replacement, 200).await;
        undo(&fixture, zone, &replaced, 200).await;

        // An undo restores neither a name below a DNAME, nor a DNAME above a name.
        let deleted = change(&fixture, zone, &["delete x.old A", "delete a.b.old A"], 200).await;
        change(&fixture, zone, &["add old DNAME example.net."], 200).await;
        undo(&fixture, zone, &deleted, 412).await;
        let deleted = change(&fixture, zone, &["delete old DNAME"], 200).await;
        change(&fixture, zone, &["add y.old A 192.0.2.1"], 200).await;
        undo(&fixture, zone, &deleted, 412).await;

        // An import skips the names below a DNAME, and deletes those that the zone has.
        let file = "$TTL 60\n@ SOA ns admin 1 2 3 4 5\nold DNAME example.net.\nz.old A 192.0.2.1\n";
        let imported = fixture
            .server
            .import(&fixture.env.pki, zone, fixture.token("root"), file)
            .await;
        assert_eq!(imported.status, 200, "{imported:?}");
        assert_eq!(warnings(&fixture, zone).await, "");
    }

    let rrset =
        |name, rtype, data| json!({"name": name, "type": rtype, "ttl": 60, "records": [{"content": data}]});
    let rrsets = [
        rrset("new.test.", "DNAME", "example.net."),
        rrset("x.new.test.", "A", "192.0.2.1"),
    ];
    let zone = json!({"name": "new.test.", "kind": "Native", "rrsets": rrsets});
    let error = fixture.call_powerdns(&key, "POST zones", zone, 422).await;
    assert!(error.to_string().contains("RFC 6672"), "{error}");

    // Names that get their records later count as well: one that follows a stopped VM, and a project's zone.
    let follow =
        json!({"changes": [{"action": "set", "name": "vm.idle.keyed.test", "type": "A", "vm": "web"}]});
    fixture
        .call("root", "POST /v1/zones/keyed.test/changes", follow, 200)
        .await;
    change(&fixture, PRIMARY, &["add idle DNAME example.net."], 412).await;
    change(&fixture, "hearth.internal", &["add q DNAME example.net."], 412).await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_conflicting_concurrent_changes_one_is_refused() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_zone("p-admin", json!({"name": PRIMARY})).await;
    let second_server = fixture.start_second_server().await;
    second_server.wait_until_serving().await;
    dig_until(second_server.dns, &[PRIMARY, "SOA", "+norecurse"], |response| {
        response.status == "NOERROR"
    })
    .await;
    for zone in [PRIMARY, BUILT_IN] {
        let path = format!("/v1/zones/{zone}/records");
        for round in 0..20 {
            // On one server, the two changes of a primary zone may share a batch.
            let other_server = if round % 2 == 0 {
                &fixture.server
            } else {
                &second_server
            };
            let dname = json!({"name": format!("r{round}.{zone}"), "type": "DNAME", "data": "example.net."});
            let address = json!({"name": format!("x.r{round}.{zone}"), "type": "A", "data": "192.0.2.1"});
            let pki = &fixture.env.pki;
            let token = fixture.token("p-admin");
            let (first, second) = tokio::join!(
                fixture.server.call(pki, "POST", &path, token, Some(dname)),
                other_server.call(pki, "POST", &path, token, Some(address)),
            );
            let mut statuses = [first.status, second.status];
            statuses.sort_unstable();
            assert_eq!(statuses, [201, 412], "{first:?} {second:?}");
        }
    }
    second_server.stop().await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_conflict_in_a_built_in_zone_is_reported_and_repairable() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    change(&fixture, BUILT_IN, &["add x.old A 192.0.2.81"], 200).await;

    // An earlier release has stored a DNAME beside NS records, and above a name.
    let zone: DnsName = BUILT_IN.parse().unwrap();
    let target: DnsName = "example.net".parse().unwrap();
    let sets =
        [Rtype::NS, Rtype::DNAME].map(|rtype| RrSet::new(rtype, 60, vec![target.wire().into()]).unwrap());
    let value = record::value(&sets.to_vec().into()).unwrap();
    let key = record::key(&zone, &zone.child("old").unwrap());
    fixture.env.store.put(key, value).await.unwrap();

    change(
        &fixture,
        BUILT_IN,
        &[
            "set x.old A 192.0.2.82",
            "add old TXT note",
            "add www A 192.0.2.1",
        ],
        200,
    )
    .await;
    change(&fixture, BUILT_IN, &["add y.old A 192.0.2.83"], 412).await;
    let reported = warnings(&fixture, BUILT_IN).await;
    assert!(reported.contains("hides names below it"), "{reported}");
    assert!(reported.contains("both a DNAME and NS records"), "{reported}");
    assert_eq!(warnings(&fixture, "q.hearth.internal").await, "");

    change(&fixture, BUILT_IN, &["delete x.old A", "delete old NS"], 200).await;
    assert_eq!(warnings(&fixture, BUILT_IN).await, "");
    fixture.server.stop().await;
}
