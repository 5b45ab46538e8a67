//! The order of address records, large datagrams, hidden records, and access to secondary zones.
//!
//! The user `root` administers the cluster, and `p-admin` the project `p`. The last argument of `call` is the
//! expected HTTP status.

use std::{collections::BTreeSet, sync::Arc};

use flashdns_core::{Rtype, tsig};
use serde_json::{Value, json};

use super::ZoneFixture;
use crate::{
    common::{
        Response, exchange, wait_for_zones,
        wire::{self, NOERROR},
    },
    secondaries::records,
    secondary::serve_zones,
};

/// The secret of the test's TSIG key. It is fixed, so that the test can sign a message itself.
const KEY_SECRET: [u8; 24] = [0; 24];
const KEY_SECRET_BASE64: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

#[tokio::test(flavor = "multi_thread")]
async fn addresses_rotate_and_a_large_update_fits_a_datagram() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_zone("p-admin", json!({"name": "z.test"})).await;
    let key = fixture
        .create_key("p-admin", json!({"name": "k", "secret": KEY_SECRET_BASE64}))
        .await;

    // `w` gets three addresses, and `c` is a CNAME for `w`.
    let adds: String = (1..=3)
        .map(|n| format!("add w.z.test 60 A 192.0.2.{n}\n"))
        .collect();
    fixture.assert_update_accepted(
        &key,
        &format!("zone z.test\n{adds}add c.z.test 60 CNAME w.z.test"),
    );
    check_addresses_rotate(&fixture);
    check_large_update_over_udp(&fixture);
    fixture.server.stop().await;
}

/// Returns the last byte of each address in a response that ends with three A records.
fn last_address_bytes(response: &[u8]) -> [u8; 3] {
    // A compressed name, the fixed fields and the address, which comes last.
    const A_RECORD_BYTES: usize = 2 + 10 + 4;
    let records = &response[response.len() - 3 * A_RECORD_BYTES..];
    std::array::from_fn(|index| records[(index + 1) * A_RECORD_BYTES - 1])
}

/// The addresses appear in all three rotations, also behind a CNAME.
fn check_addresses_rotate(fixture: &ZoneFixture) {
    for name in ["w.z.test", "c.z.test"] {
        let mut query = wire::query(0, name, Rtype::A);
        // Clear the RD flag, which is in the byte after the ID.
        query[2] = 0;
        let mut seen_orders = BTreeSet::new();
        for _ in 0..200 {
            let response = exchange(fixture.server.dns, &query);
            seen_orders.insert(last_address_bytes(&response));
        }
        assert_eq!(seen_orders, BTreeSet::from([[1, 2, 3], [2, 3, 1], [3, 1, 2]]));
    }
}

/// Builds an unsigned update that adds a TXT record to the apex of `z.test`. `data` is in wire format.
fn txt_update(data: &[u8]) -> Vec<u8> {
    let id = 1_u16;
    let mut update = id.to_be_bytes().to_vec();
    update.extend([wire::OPCODE_UPDATE << 3, 0]);
    let zones = 1_u16;
    let prerequisites = 0;
    let updates = 1;
    let additional_records = 0;
    for count in [zones, prerequisites, updates, additional_records] {
        update.extend(count.to_be_bytes());
    }
    update.extend(wire::question("z.test", Rtype::SOA));

    let pointer_to_zone_name = 0xc00c_u16;
    let type_txt = 16;
    let class_in = 1;
    for field in [pointer_to_zone_name, type_txt, class_in] {
        update.extend(field.to_be_bytes());
    }
    let ttl_s = 60_u32;
    update.extend(ttl_s.to_be_bytes());
    update.extend(u16::try_from(data.len()).unwrap().to_be_bytes());
    update.extend(data);
    update
}

/// Sends one datagram with an update that adds a TXT record of 12 kB.
fn check_large_update_over_udp(fixture: &ZoneFixture) {
    const STRING_COUNT: usize = 100;
    const STRING_LENGTH: u8 = 120;
    let text = "x".repeat(usize::from(STRING_LENGTH));
    let mut string_with_length = vec![STRING_LENGTH];
    string_with_length.extend(text.as_bytes());
    let mut update = txt_update(&string_with_length.repeat(STRING_COUNT));

    let key = Arc::new(tsig::Key::new(
        "k".parse().unwrap(),
        tsig::Algorithm::Sha256,
        &KEY_SECRET,
    ));
    tsig::Signer::request(key).sign(&mut update, hearth_service::clock::now_s());
    let response = exchange(fixture.server.dns, &update);
    assert_eq!(wire::rcode(&response), NOERROR);
    let served = fixture.send_query("z.test TXT +tcp");
    assert_eq!(served.matches('x').count(), STRING_COUNT * text.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_a_closer_zone_hides_are_reported() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture
        .create_zone("root", json!({"name": "10.in-addr.arpa", "project": "p"}))
        .await;

    // The server has its own zone `77.10.in-addr.arpa` for the configured `reverse_networks`. Each case adds
    // one record for that zone's names as the fourth line of the imported file.
    let no_warning = Value::Null;
    for (record, warned_lines) in [
        // The server's own zone hides this record, so the import warns about its line.
        ("5.0.77 PTR b.test.", json!([4])),
        // A delegation to the closer zone hides nothing.
        ("77 NS ns.test.", no_warning),
    ] {
        let file = format!("$TTL 60\n@ SOA ns h 1 9 9 99 9\n5.0.76 PTR a.test.\n{record}\n");
        let Response { status, body: text } = fixture
            .server
            .import(&fixture.env.pki, "10.in-addr.arpa", fixture.token("root"), file)
            .await;
        assert_eq!(status, 200, "{text}");
        assert_eq!(
            serde_json::from_str::<Value>(&text).unwrap()["warnings"][0]["lines"],
            warned_lines,
            "{text}"
        );
        // The zone's status has the same warning.
        let expects_warning = !warned_lines.is_null();
        let zone = fixture
            .call("root", "GET /v1/zones/10.in-addr.arpa", Value::Null, 200)
            .await;
        assert_eq!(
            zone["warnings"].to_string().contains("reverse_networks"),
            expects_warning,
            "{zone}"
        );
    }
    fixture.server.stop().await;
}

/// The ways in which a zone can be transferred.
#[derive(Debug, PartialEq)]
struct TransferAccess {
    from_other_address: bool,
    /// From 127.0.0.2, which the test adds to `allow_transfer`.
    from_listed_address: bool,
    with_key: bool,
}

const NO_ACCESS: TransferAccess = TransferAccess {
    from_other_address: false,
    from_listed_address: false,
    with_key: false,
};

fn transfer_access(fixture: &ZoneFixture, zone: &str, key: &str) -> TransferAccess {
    let zone_size = 3; // The SOA, the NS and `www`.
    let succeeds = |dig_args: &[&str]| records(fixture.server.dns, zone, dig_args).len() >= zone_size;
    TransferAccess {
        from_other_address: succeeds(&["-b", "127.0.0.1"]),
        from_listed_address: succeeds(&["-b", "127.0.0.2"]),
        with_key: succeeds(&["-y", key]),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secondary_zone_is_read_and_transferred_only_as_allowed() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let zones = ["s.test", "lab.s.test"];
    let serial = 7;
    let refresh_s = 3600;
    let primary = serve_zones(serial, refresh_s, &zones.map(|zone| (zone, "www A 192.0.2.1")));
    for name in zones {
        fixture
            .create_zone("root", json!({"name": name, "primaries": [primary]}))
            .await;
    }
    wait_for_zones(
        "after the first transfer",
        fixture.server.dns,
        &zones.map(str::to_owned),
    );
    check_read_access(&fixture).await;
    let key = fixture.create_key("root", json!({"name": "k"})).await;

    // By default, nobody may transfer a secondary zone.
    let access = |zone| transfer_access(&fixture, zone, &key);
    assert_eq!(access("s.test"), NO_ACCESS);

    // A secondary zone cannot be made private.
    fixture
        .call(
            "root",
            "PATCH /v1/zones/s.test",
            json!({"visibility": "private"}),
            400,
        )
        .await;
    // It does take transfer options. They do not apply to the zone below it.
    let options = json!({"allow_transfer": ["127.0.0.2"], "transfer_keys": ["k"]});
    fixture
        .call("root", "PATCH /v1/zones/s.test", options.clone(), 200)
        .await;
    let granted = TransferAccess {
        from_other_address: false,
        from_listed_address: true,
        with_key: true,
    };
    assert_eq!(access("s.test"), granted);
    assert_eq!(access("lab.s.test"), NO_ACCESS);

    // Promote the secondary zone to a primary zone of the project `p`.
    fixture
        .call(
            "root",
            "POST /v1/zones/s.test/promote",
            json!({"project": "p"}),
            200,
        )
        .await;
    assert_eq!(access("s.test"), granted, "a promoted zone keeps its secondaries");

    // A zone that is deleted and created again does not inherit the old options.
    fixture
        .call("root", "PATCH /v1/zones/lab.s.test", options, 200)
        .await;
    fixture
        .call("root", "DELETE /v1/zones/lab.s.test", Value::Null, 204)
        .await;
    fixture
        .create_zone("root", json!({"name": "lab.s.test", "primaries": [primary]}))
        .await;
    wait_for_zones(
        "after the zone was recreated",
        fixture.server.dns,
        &zones.map(str::to_owned),
    );
    assert_eq!(access("lab.s.test"), NO_ACCESS);
    fixture.server.stop().await;
}

/// A cluster administrator may read the records, but a project's administrator may not.
async fn check_read_access(fixture: &ZoneFixture) {
    for path in ["records", "records/www.s.test/A", "file"] {
        let path = format!("/v1/zones/s.test/{path}");
        let get = |user| {
            fixture
                .server
                .call(&fixture.env.pki, "GET", &path, fixture.token(user), None)
        };
        assert!(get("root").await.body.contains("192.0.2.1"), "{path}");
        assert!(matches!(get("p-admin").await.status, 403 | 404), "{path}");
    }
}
