//! A primary zone's records, serial, transfers and size.

use serde_json::{Value, json};

use super::World;
use crate::{
    common::{Bed, dig_until},
    secondaries::{self, Kind, Primary, Secondary, records},
};

const ZONE: &str = "example.org";

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_holds_ordinary_records_and_its_serial_never_goes_back() {
    let Some(world) = World::new().await else { return };
    let new = json!({"name": ZONE, "nameservers": ["ns1.example.org", "ns2.example.net"]});
    world.call("p-operator", "POST /v1/zones", new.clone(), 403).await;
    let zone = world.create("p-admin", new.clone()).await;
    assert_eq!((&zone["project"], &zone["serial"]), (&json!("p"), &json!(1)));
    let released_client: flashdns_client::types::Zone = serde_json::from_value(zone).unwrap();
    assert_eq!(released_client.name, "example.org.");
    let first = [
        "example.org MX 10 mail.example.org.",
        "_25._tcp.mail.example.org TXT \"deep\"",
        "*.apps.example.org A 192.0.2.7",
        "lab.example.org NS ns.lab.example.org.",
        "ns.lab.example.org A 192.0.2.53",
        "web.example.org ALIAS web.p.hearth.internal.",
    ];
    world.set("p-operator", ZONE, &first, 200).await;
    world.vm("web", Some("10.77.0.5")).await;
    assert_eq!(world.ask("example.org NS"), "ns1.example.org., ns2.example.net.");
    assert_eq!(world.ask("_25._tcp.mail.example.org TXT"), "\"deep\"");
    assert_eq!(world.ask("a.b.apps.example.org A"), "192.0.2.7");
    let referral = world.server.dig(&["x.lab.example.org", "+norecurse"]);
    assert!(
        !referral.flags.contains("aa") && referral.text.contains("192.0.2.53"),
        "{}",
        referral.text
    );
    dig_until(world.server.dns, &["web.example.org", "+norecurse"], |answer| {
        answer.text.contains("10.77.0.5")
    })
    .await;

    // A change is atomic, and a change without effect does not increment the serial.
    world
        .set(
            "p-operator",
            ZONE,
            &["ok.example.org A 192.0.2.1", "example.org CNAME x."],
            400,
        )
        .await;
    assert_eq!(world.set("p-operator", ZONE, &first, 200).await, json!({}));
    assert_eq!(
        (world.ask("ok.example.org A").as_str(), world.serial(ZONE)),
        ("", 2)
    );
    world
        .set(
            "p-operator",
            ZONE,
            &["example.org SOA a. b. 2026122501 1 2 3 4"],
            200,
        )
        .await;
    let older = world
        .set(
            "p-operator",
            ZONE,
            &["example.org SOA a. c. 2026010100 1 2 3 4"],
            200,
        )
        .await;
    assert_eq!(world.ask("example.org SOA"), "a. c. 2026122502 1 2 3 4");
    let undo = format!(
        "POST /v1/zones/{ZONE}/history/{}/undo",
        older["id"].as_str().unwrap()
    );
    world.call("p-operator", &undo, Value::Null, 200).await;
    assert_eq!(world.ask("example.org SOA"), "a. b. 2026122503 1 2 3 4");
    world
        .call(
            "p-admin",
            "PATCH /v1/zones/example.org",
            json!({"serial": 2026010100}),
            400,
        )
        .await;

    let mut names = Vec::new();
    let mut token = String::new();
    loop {
        let page = world
            .call(
                "p-operator",
                &format!("GET /v1/zones/{ZONE}/records?limit=4{token}"),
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
        token = format!("&page_token={next}");
    }
    assert!(names.len() == 9 && names.is_sorted(), "{names:?}");

    world
        .call("p-operator", "DELETE /v1/zones/example.org", Value::Null, 403)
        .await;
    world
        .call("p-admin", "DELETE /v1/zones/example.org", Value::Null, 204)
        .await;
    assert_eq!(world.ask("example.org SOA"), "");
    assert!(
        world
            .bed
            .store
            .list("/flashdns/v1/runs/")
            .await
            .unwrap()
            .kvs
            .is_empty()
    );
    assert_eq!(world.create("p-admin", new).await["serial"], 2_026_122_504);
    assert_eq!(world.ask("example.org MX"), "");

    world
        .create("p-admin", json!({"name": "0/25.2.0.192.in-addr.arpa"}))
        .await;
    world
        .set(
            "p-operator",
            "0%2F25.2.0.192.in-addr.arpa",
            &["9.0/25.2.0.192.in-addr.arpa PTR mail.example.org."],
            200,
        )
        .await;
    assert_eq!(world.ask("9.0/25.2.0.192.in-addr.arpa PTR"), "mail.example.org.");
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_follows_a_floating_ip() {
    let Some(world) = World::new().await else { return };
    world.create("p-admin", json!({"name": ZONE})).await;
    let follow = json!({"changes": [{"action": "set", "name": ZONE, "type": "A", "floating_ip": "web"}]});
    world
        .call("p-operator", "POST /v1/zones/example.org/changes", follow, 200)
        .await;
    // The record must follow the floating IP, not a VM of the same name.
    world.vm("web", Some("10.77.0.5")).await;
    let store = &world.bed.store;
    let key = format!("{}p/web.ip", plasmavmc_dns::names::PREFIX);
    let value = plasmavmc_dns::addresses::published_value("192.0.2.7".parse().unwrap());
    store.put(&key, value).await.unwrap();
    dig_until(world.server.dns, &[ZONE, "+norecurse"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    assert_eq!(world.ask("example.org A"), "192.0.2.7");
    assert_eq!(world.ask("web.ip.p.hearth.internal A"), "192.0.2.7");
    let heads = store.list("/flashdns/v1/primaries/").await.unwrap().kvs;
    assert!(heads[0].value.starts_with(br#"{"version":2,"#));
    store.delete(&key).await.unwrap();
    dig_until(world.server.dns, &[ZONE, "+norecurse"], |answer| {
        answer.answer.is_empty()
    })
    .await;
    dig_until(world.server.dns, &["web.ip.p.hearth.internal"], |answer| {
        answer.answer.is_empty()
    })
    .await;
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_follows_its_vm_until_its_addresses_are_edited() {
    let Some(world) = World::new().await else { return };
    world.create("p-admin", json!({"name": ZONE})).await;
    world.vm("web", Some("10.77.0.5")).await;
    let follow = json!({"changes": [{"action": "set", "name": ZONE, "type": "A", "vm": "web"}]});
    world
        .call("p-operator", "POST /v1/zones/example.org/changes", follow, 200)
        .await;
    assert_eq!(
        (world.ask("example.org A").as_str(), world.serial(ZONE)),
        ("10.77.0.5", 2)
    );
    for (address, expected) in [(None, 0), (Some("10.77.0.6"), 1)] {
        world.vm("web", address).await;
        dig_until(world.server.dns, &[ZONE, "+norecurse"], |answer| {
            answer.answer.len() == expected
        })
        .await;
        // After an export and import of the zone, the record still follows the VM.
        let (_, file) = world
            .server
            .call(
                &world.bed.pki,
                "GET",
                "/v1/zones/example.org/file",
                world.token("root"),
                None,
            )
            .await;
        assert_eq!(
            world
                .server
                .import(&world.bed.pki, ZONE, world.token("root"), file)
                .await
                .0,
            200
        );
    }
    assert_eq!(
        (world.ask("example.org A").as_str(), world.serial(ZONE)),
        ("10.77.0.6", 4)
    );
    let key = world.key("p-operator", json!({"name": "k"})).await;
    assert_eq!(
        world.update(&key, "zone example.org\nupdate delete example.org A"),
        ""
    );
    world
        .call(
            "p-operator",
            "GET /v1/zones/example.org/records/example.org/A",
            Value::Null,
            404,
        )
        .await;
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn knot_follows_a_zone_by_its_own_key_and_notify() {
    let Some(world) = World::new().await.filter(|_| Kind::Knot.is_installed()) else {
        return;
    };
    let key = world.key("p-admin", json!({"name": "knot"})).await;
    let address = secondaries::address();
    let foreign = world.key("q-admin", json!({"name": "foreign"})).await;
    world
        .create(
            "p-admin",
            json!({"name": ZONE, "options": {"transfer_keys": ["knot"]}}),
        )
        .await;
    world.create("p-admin", json!({"name": "closed.example"})).await;
    world
        .call(
            "p-admin",
            "PATCH /v1/zones/example.org",
            json!({"transfer_keys": ["foreign"]}),
            400,
        )
        .await;
    // Only a cluster administrator may set a NOTIFY target that is an address of the nodes themselves.
    let notify = json!({"notify": [address.to_string()]});
    world
        .call("p-admin", "PATCH /v1/zones/example.org", notify.clone(), 403)
        .await;
    world
        .call("root", "PATCH /v1/zones/example.org", notify, 200)
        .await;
    let transfer = |zone, more: &[&str]| {
        records(world.server.dns, zone, more)
            .into_iter()
            .filter(|line| !line.contains("tsig"))
            .collect::<Vec<_>>()
    };
    for (zone, more) in [
        (ZONE, &[][..]),
        (ZONE, &["-y", &foreign]),
        ("closed.example", &["-y", &key]),
        ("hearth.internal", &["-y", &key]),
    ] {
        assert_eq!(transfer(zone, more), [""; 0], "{zone} {more:?}");
    }
    let primary = Primary {
        address: world.server.dns,
        key: "knot",
        secret: key.rsplit(':').next().unwrap(),
        zones: &["example.org."],
        catalog: None,
    };
    let knot = Secondary::start(Kind::Knot, address, world.bed.data.path(), &primary);
    knot.wait_for(ZONE, "1");
    for number in 2..5 {
        world
            .set(
                "p-operator",
                ZONE,
                &[&format!("www.example.org A 192.0.2.{number}")],
                200,
            )
            .await;
        knot.wait_for(ZONE, &number.to_string());
    }
    assert_eq!(records(knot.address, ZONE, &[]), transfer(ZONE, &["-y", &key]));
    assert_eq!(
        knot.log().matches("AXFR, incoming").count(),
        2,
        "expected two log lines, for the start and end of one AXFR:\n{}",
        knot.log()
    );

    // A server that starts later has the same serial and can send the same changes.
    let second = world.second_server().await;
    let words = [ZONE, "IXFR=3", "-y", &key, "+short"];
    let changes = dig_until(second.dns, &words, |answer| answer.text.contains("192.0.2.4")).await;
    assert!(
        changes.text.contains("192.0.2.3") && !changes.text.contains("192.0.2.2"),
        "{}",
        changes.text
    );
    world
        .call(
            "p-admin",
            "PATCH /v1/zones/closed.example",
            json!({"allow_transfer": ["127.0.0.0/8"]}),
            200,
        )
        .await;
    assert_eq!(transfer("closed.example", &[]).len(), 2);
    second.stop().await;
    world.server.stop().await;
}

/// Sets `count` TXT records filled with `fill_char`. Together they exceed the size limit of a Chainfire
/// request.
async fn set_many(world: &World, count: usize, mark: char) {
    let text = mark.to_string().repeat(2_000_000 / count / 250 * 250 + 200);
    let strings = text
        .as_bytes()
        .chunks(250)
        .map(|part| format!("\"{}\"", str::from_utf8(part).unwrap()));
    let data = strings.collect::<Vec<_>>().join(" ");
    let records: Vec<String> = (0..count)
        .map(|n| format!("t{n}.example.org TXT {data}"))
        .collect();
    world
        .set(
            "p-operator",
            ZONE,
            &records.iter().map(String::as_str).collect::<Vec<_>>(),
            200,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_change_is_one_step_and_survives_a_restart_without_the_store() {
    let Some(mut world) = World::new().await else {
        return;
    };
    let count = test_env::size(500, 10_000);
    world.create("p-admin", json!({"name": ZONE})).await;
    for (mark, serial) in [('a', 2), ('b', 3)] {
        set_many(&world, count, mark).await;
        assert_eq!(world.serial(ZONE), serial);
    }
    let parts = world.bed.store.list("/flashdns/v1/runs/").await.unwrap().kvs;
    let bytes: usize = parts.iter().map(|part| part.value.len()).sum();
    assert!(
        (2_000_000..2_700_000).contains(&bytes),
        "only the second version should be stored: {bytes}"
    );
    // Simulate a writer that was killed before its commit. The data that it left behind must never be served.
    let orphan = format!(
        "{}/ffffffffffff/000000",
        parts[0].key_text().rsplitn(3, '/').last().unwrap()
    );
    world.bed.store.put(orphan, b"junk").await.unwrap();
    world
        .set("p-operator", ZONE, &["www.example.org A 192.0.2.1"], 200)
        .await;
    world.server.stop().await;
    world.bed.chainfire.kill_all();
    world.server = world
        .bed
        .serve_config(&world.config, Some(world.iam.authorizer()))
        .await;
    dig_until(world.server.dns, &["www.example.org", "+norecurse"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    assert_eq!(world.serial(ZONE), 4);
    assert!(
        world
            .ask(&format!("t{}.example.org TXT", count - 1))
            .starts_with("\"bbb")
    );
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn chainfire_holds_a_million_records_and_takes_ten_thousand_at_once() {
    if test_env::requires_full("a zone with a million records") {
        return;
    }
    let Some(bed) = Bed::with_members(3) else { return };
    let world = World::on(bed).await;
    world.create("p-admin", json!({"name": ZONE})).await;
    let lines = (0..1_000_000_u32).map(|n| format!("h{n} A {}\n", std::net::Ipv4Addr::from(0x0a00_0000 + n)));
    let file: String = std::iter::once("$TTL 60\n@ SOA a. b. 7 1 2 3 4\n@ NS a.\n".to_owned())
        .chain(lines)
        .collect();
    let (status, text) = world
        .server
        .import(&world.bed.pki, ZONE, world.token("p-operator"), file)
        .await;
    assert_eq!(status, 200, "{text}");
    dig_until(
        world.server.dns,
        &["h999999.example.org", "+norecurse"],
        |answer| answer.text.contains("10.15.66.63"),
    )
    .await;
    set_many(&world, 10_000, 'a').await;
    let zone = world
        .call("p-operator", "GET /v1/zones/example.org", Value::Null, 200)
        .await;
    assert_eq!(
        (&zone["serial"], &zone["primary"]["names"]),
        (&json!(8), &json!(1_010_001))
    );
    world
        .call("p-admin", "DELETE /v1/zones/example.org", Value::Null, 204)
        .await;
    dig_until(world.server.dns, &[ZONE, "SOA", "+norecurse"], |answer| {
        answer.answer.is_empty()
    })
    .await;
    // A change of this size in a built-in zone needs nested transactions.
    let records: Vec<String> = (0..3000)
        .map(|n| format!("h{n}.p.hearth.internal A 192.0.2.1"))
        .collect();
    world
        .set(
            "p-operator",
            "p.hearth.internal",
            &records.iter().map(String::as_str).collect::<Vec<_>>(),
            200,
        )
        .await;
    world.server.stop().await;
}
