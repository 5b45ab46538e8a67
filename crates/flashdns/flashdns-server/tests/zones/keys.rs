//! TSIG keys that are limited to certain zones, names or types, and the TSIG algorithms that older clients
//! use.

use serde_json::{Value, json};

use super::World;

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_key_changes_only_its_names_and_types() {
    let Some(world) = World::new().await else { return };
    for zone in ["example.org", "example.net"] {
        world.create("p-admin", json!({"name": zone})).await;
    }
    world
        .set(
            "p-admin",
            "example.org",
            &["_acme-challenge.kept.example.org A 192.0.2.1"],
            200,
        )
        .await;
    let acme =
        json!({"name": "acme", "project": "p", "names": ["_acme-challenge.*.example.org"], "types": ["txt"]});
    let acme = world.key("p-operator", acme).await;
    let zoned = world
        .key("p-operator", json!({"name": "zoned", "zones": ["example.net"]}))
        .await;
    let foreign = world.key("q-admin", json!({"name": "foreign"})).await;
    for (key, line, is_allowed) in [
        (&acme, "add _acme-challenge.example.org 60 TXT a", true),
        (&acme, "add _acme-challenge.www.example.org 60 TXT a", true),
        (&acme, "delete _acme-challenge.www.example.org", true),
        (&acme, "add _acme-challenge.www.example.org 60 CNAME x.", false),
        (&acme, "delete _acme-challenge.kept.example.org", false),
        (&acme, "add www.example.org 60 TXT a", false),
        (&zoned, "add www.example.org 60 TXT a", false),
        (&foreign, "add www.example.org 60 TXT a", false),
    ] {
        let said = world.update(key, &format!("zone example.org\nupdate {line}"));
        assert_eq!(
            said,
            if is_allowed { "" } else { "update failed: REFUSED" },
            "{line}"
        );
    }
    assert_eq!(
        world.update(&zoned, "zone example.net\nupdate add www.example.net 60 TXT a"),
        ""
    );
    assert_eq!(world.ask("_acme-challenge.example.org TXT"), "\"a\"");
    assert_eq!(world.ask("_acme-challenge.kept.example.org A"), "192.0.2.1");
    // RFC 2136, 3.4.2.3: the apex keeps its SOA and NS.
    assert_eq!(
        world.update(&zoned, "zone example.net\nupdate delete example.net"),
        ""
    );
    assert_eq!(world.ask("example.net NS"), "ns.hearth.internal.");

    assert_eq!(
        world.call("p-admin", "GET /v1/keys/acme", Value::Null, 200).await["types"],
        json!(["TXT"])
    );
    world
        .call("q-admin", "DELETE /v1/keys/acme", Value::Null, 404)
        .await;
    world
        .call("p-admin", "DELETE /v1/keys/acme", Value::Null, 204)
        .await;
    for limits in [
        json!({"name": "k", "names": ["a*.example.org"]}),
        json!({"name": "k", "types": ["TEXT"]}),
    ] {
        world.call("p-admin", "POST /v1/keys", limits, 400).await;
    }

    for algorithm in ["hmac-md5", "hmac-sha1", "hmac-sha224"] {
        let key = world
            .key("p-operator", json!({"name": algorithm, "algorithm": algorithm}))
            .await;
        let lines = format!(
            "zone example.org\nprereq nxdomain {algorithm}.example.org\nupdate add {algorithm}.example.org 60 A 192.0.2.1"
        );
        assert_eq!(world.update(&key, &lines), "", "{algorithm}");
        assert_eq!(
            world.update(&key, &lines),
            "update failed: YXDOMAIN",
            "{algorithm}"
        );
    }
    world.server.stop().await;
}
