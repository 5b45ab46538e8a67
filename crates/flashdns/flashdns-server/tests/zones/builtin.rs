//! The built-in zones (the cluster's domain and the projects' subdomains) behave like ordinary zones: they
//! hold names at any depth, have apex records and can be transferred.
//!
//! The fixture has the projects `p` and `q`, and the user `root` administers the cluster. The last argument
//! of `call` and `set_records` is the expected HTTP status.
//!
//! `Answers` holds the last byte of the address that each kind of client gets, or `None` if it gets none. The
//! clients are a guest of each project, a `node` that asks recursively, and a `direct` non-recursive query.

use serde_json::{Value, json};

use super::{
    ZoneFixture,
    tenants::{Answers, resolve_as_each_client},
};
use crate::secondaries::records;

const DOMAIN: &str = "hearth.internal";

#[tokio::test(flavor = "multi_thread")]
async fn the_domain_holds_names_at_any_depth_and_its_own_soa() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    check_names_at_any_depth(&fixture).await;
    check_later_project_takes_no_records(&fixture).await;
    check_stored_records_replace_defaults(&fixture).await;
    fixture.server.stop().await;
}

async fn check_names_at_any_depth(fixture: &ZoneFixture) {
    let names = [
        "api.staging.hearth.internal A 192.0.2.1",
        "*.apps.hearth.internal A 192.0.2.2",
        "db.p.hearth.internal A 192.0.2.3",
    ];
    fixture.set_records("root", DOMAIN, &names, 200).await;
    assert_eq!(
        resolve_as_each_client(fixture, "api.staging.hearth.internal"),
        Answers::all(1)
    );
    assert_eq!(
        resolve_as_each_client(fixture, "x.apps.hearth.internal"),
        Answers::all(2)
    );

    // A name below `p` belongs to that project's zone, although `root` added it through the domain. The
    // guests of `q` cannot resolve it, and an operator of `p` can delete it.
    assert_eq!(
        resolve_as_each_client(fixture, "db.p.hearth.internal"),
        Answers {
            p_guest: Some(3),
            q_guest: None,
            node: Some(3),
            direct: Some(3)
        }
    );
    fixture
        .call(
            "p-operator",
            "DELETE /v1/zones/p.hearth.internal/records/db.p.hearth.internal/A",
            Value::Null,
            204,
        )
        .await;
}

/// A project that is created later does not take over existing records of the cluster's domain below its
/// name. Expects that the domain holds `api.staging.hearth.internal`.
async fn check_later_project_takes_no_records(fixture: &ZoneFixture) {
    fixture.iam.project("staging").unwrap();
    // The new project's zone cannot replace the domain's record.
    fixture
        .set_records(
            "root",
            "staging.hearth.internal",
            &["api.staging.hearth.internal A 192.0.2.9"],
            400,
        )
        .await;
    // An unused name is accepted. It belongs to `staging`, so the guests of other projects cannot resolve it.
    fixture
        .set_records(
            "root",
            "staging.hearth.internal",
            &["db.staging.hearth.internal A 192.0.2.9"],
            200,
        )
        .await;
    assert_eq!(
        resolve_as_each_client(fixture, "db.staging.hearth.internal"),
        Answers {
            p_guest: None,
            q_guest: None,
            node: Some(9),
            direct: Some(9)
        }
    );
}

async fn check_stored_records_replace_defaults(fixture: &ZoneFixture) {
    // Stored records replace the default SOA, NS and name server address.
    let apex_records = [
        "hearth.internal SOA ns1.example.net. admin.example.net. 2026122501 7200 900 1209600 60",
        "hearth.internal NS ns1.example.net.",
        "ns.hearth.internal A 192.0.2.53",
    ];
    fixture.set_records("root", DOMAIN, &apex_records, 200).await;
    assert_eq!(fixture.send_query("hearth.internal NS"), "ns1.example.net.");
    assert_eq!(fixture.send_query("ns.hearth.internal A"), "192.0.2.53");
    // This zone's serial follows the store's revision, so it may be slightly above the requested one.
    let new_serial = fixture.serial(DOMAIN);
    assert!(
        (2_026_122_501..2_026_122_600).contains(&new_serial),
        "{new_serial}"
    );
    let repeated = fixture.set_records("root", DOMAIN, &apex_records, 200).await;
    assert_eq!(repeated, json!({}), "a change without effect has no history ID");

    // Deleting the stored address restores the default.
    fixture
        .call(
            "root",
            "DELETE /v1/zones/hearth.internal/records/ns.hearth.internal/A",
            Value::Null,
            204,
        )
        .await;
    assert_eq!(fixture.send_query("ns.hearth.internal A"), "127.0.0.1");
    let key = fixture
        .create_key("root", json!({"name": "secondary", "transfer": true}))
        .await;

    // The IXFR has the deleted address, but not the unchanged 192.0.2.1. The comma, with which `send_query`
    // separates records, keeps that address from matching a longer one.
    let changes = fixture.send_query(&format!("hearth.internal IXFR={new_serial} -y {key}"));
    assert!(
        changes.contains("192.0.2.53") && !changes.contains("192.0.2.1,"),
        "{changes}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_project_zone_has_an_apex_and_can_be_transferred() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };

    // The apex of a project's zone accepts an MX record, but no NS record.
    fixture
        .set_records(
            "p-operator",
            "p.hearth.internal",
            &["p.hearth.internal MX 10 mail.example.org."],
            200,
        )
        .await;
    fixture
        .set_records(
            "p-operator",
            "p.hearth.internal",
            &["p.hearth.internal NS ns.example.org."],
            400,
        )
        .await;
    assert_eq!(fixture.send_query("p.hearth.internal MX"), "10 mail.example.org.");

    // Only the project's administrator can create a transfer key.
    let key_request = json!({"name": "tool", "project": "p", "transfer": true});
    fixture
        .call("p-operator", "POST /v1/keys", key_request.clone(), 403)
        .await;
    let key = fixture.create_key("p-admin", key_request).await;

    // Add 150 names, which is more than one plain transaction of the store can hold. The update names the
    // zone `hearth.internal`, because that is the SOA that a client finds for these names.
    let lines: String = (0..150)
        .map(|n| format!("\nupdate add h{n}.p.hearth.internal 60 A 192.0.2.1"))
        .collect();
    fixture.assert_update_accepted(&key, &format!("zone hearth.internal{lines}"));

    // The project's key can change nothing else in the domain.
    for name in ["www", "x.q", "x.staging"] {
        let output = fixture.update(
            &key,
            &format!("zone hearth.internal\nupdate add {name}.hearth.internal 60 A 192.0.2.1"),
        );
        assert_eq!(output, "update failed: REFUSED", "{name}");
    }

    // The key transfers only its project's zone: 150 hosts, and the SOA, NS and MX.
    let transferred_count = |zone| {
        records(fixture.server.dns, zone, &["-y", &key])
            .iter()
            .filter(|line| !line.contains("tsig"))
            .count()
    };
    assert_eq!(transferred_count("p.hearth.internal"), 153);
    assert_eq!(transferred_count("q.hearth.internal"), 0);
    assert_eq!(transferred_count(DOMAIN), 0);
    fixture.server.stop().await;
}
