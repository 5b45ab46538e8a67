//! Requests that fail exactly one check. Each is paired with a similar request that succeeds.

use std::time::Duration;

use hearth_service::tls::Identity;
use iam_client::{Authorizer, AuthorizerConfig, Snapshot};
use serde_json::{Value, json};

use super::World;
use crate::common::{Bed, dig_until, nsupdate};
use crate::secondary::serve_zones;

const REFUSED: &str = "update failed: REFUSED";

/// Sends `METHOD PATH` to the PowerDNS API. `key` is `ALGORITHM:NAME:SECRET`.
async fn powerdns(world: &World, key: &str, request: &str, body: &Value) -> (u16, String) {
    let (method, path) = request.split_once(' ').unwrap();
    let url = format!("https://{}/api/v1/servers/localhost/{path}", world.server.api);
    let request = world.bed.pki.browser().request(method.parse().unwrap(), url);
    let request = request.header("x-api-key", key.split_once(':').unwrap().1);
    let response = request.body(body.to_string()).send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

fn is_transferred(world: &World, key: &str, zone: &str) -> bool {
    world.server.dig(&["-y", key, zone, "AXFR"]).text.contains("SOA")
}

async fn add_secondary(world: &World, name: &str) {
    let primary = serve_zones(7, 3600, &[(name, "www A 192.0.2.1")]);
    world
        .create("root", json!({"name": name, "primaries": [primary]}))
        .await;
    dig_until(world.server.dns, &[name, "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;
}

/// Checks that new zones cannot overlap secondary zones, and the reverse. Requires `a.example` to be a
/// primary zone of project `p`.
async fn check_placement_beside_secondaries(world: &World) {
    add_secondary(world, "copy.deep.example").await;
    for (name, status) in [
        ("copy.deep.example", 409),
        ("below.copy.deep.example", 403),
        ("deep.example", 403),
        ("beside.deep.example", 201),
    ] {
        world
            .call("p-admin", "POST /v1/zones", json!({"name": name}), status)
            .await;
    }
    let primary = serve_zones(7, 3600, &[("a.example", "www A 192.0.2.1")]);
    for (name, status) in [
        ("a.example", 409),
        ("copy.deep.example", 409),
        ("hearth.internal", 400),
        ("x.p.hearth.internal", 400),
    ] {
        let zone = json!({"name": name, "primaries": [primary]});
        world.call("root", "POST /v1/zones", zone, status).await;
    }
}

/// Checks which options a promotion accepts. Requires `copy.deep.example` to be a secondary zone with serial
/// 7.
async fn check_promotion_options(world: &World) {
    for (options, status) in [
        (json!({"serial": 7}), 400),
        (json!({"producer": "project"}), 400),
        (json!({"serial": 8}), 200),
    ] {
        let body = json!({"project": "p", "options": options});
        world
            .call("root", "POST /v1/zones/copy.deep.example/promote", body, status)
            .await;
    }
}

/// Checks that `allow_update` restricts updates by source address. Each of `keys` must be allowed to update
/// `zone`, which belongs to project `p`. Updates are sent from 127.0.0.1.
async fn check_update_sources(world: &World, zone: &str, keys: &[&str]) {
    let request = format!("PATCH /v1/zones/{zone}");
    for (index, (sources, response)) in [
        (json!(["127.0.0.2"]), REFUSED),
        (json!(["127.0.0.1"]), ""),
        (json!(["127.0.0.0/8", "!127.0.0.1"]), REFUSED),
    ]
    .into_iter()
    .enumerate()
    {
        world
            .call("p-admin", &request, json!({"allow_update": sources}), 200)
            .await;
        for key in keys {
            for (over_tcp, line) in [
                (true, format!("update add n{index}.{zone} 60 TXT a")),
                (false, format!("update delete n{index}.{zone} TXT")),
                (true, format!("prereq nxrrset n{index}.{zone} A")),
            ] {
                let said = nsupdate(
                    world.server.dns,
                    Some(*key),
                    over_tcp,
                    &format!("zone {zone}\n{line}"),
                );
                assert_eq!(said, response, "{key:.20} {sources}: {line}");
            }
        }
    }
    world
        .call("p-admin", &request, json!({"allow_update": ["the office"]}), 400)
        .await;
}

/// The cluster administrator owns every key in this test, so a refusal can only come from the key's own
/// limits.
#[tokio::test(flavor = "multi_thread")]
async fn each_limit_of_a_key_holds_in_the_powerdns_api() {
    let Some(world) = World::new().await else { return };
    world
        .create("root", json!({"name": "a.example", "project": "p"}))
        .await;
    world
        .create("root", json!({"name": "b.example", "project": "q"}))
        .await;
    add_secondary(&world, "copy.example").await;
    let records = [
        "www.a.example A 192.0.2.1",
        "www.a.example TXT text",
        "mail.a.example TXT post",
    ];
    world.set("root", "a.example", &records, 200).await;
    let unlimited = world.key("root", json!({"name": "unlimited"})).await;
    let project = world
        .key("root", json!({"name": "project", "project": "p"}))
        .await;
    let zones = world
        .key("root", json!({"name": "zones", "zones": ["a.example"]}))
        .await;
    let names = world
        .key("root", json!({"name": "names", "names": ["www.a.example"]}))
        .await;
    let types = world
        .key("root", json!({"name": "types", "types": ["TXT"]}))
        .await;
    let status = async |key: &str, request: &str, body: &Value| powerdns(&world, key, request, body).await.0;
    let read =
        async |key: &str, path: &str| powerdns(&world, key, &format!("GET {path}"), &Value::Null).await;

    for (key, limit) in [(&project, "project"), (&zones, "zones"), (&names, "names")] {
        assert_eq!(read(key, "zones/a.example.").await.0, 200, "{limit}");
        assert_eq!(read(key, "zones/b.example.").await.0, 404, "{limit}");
        assert_eq!(read(key, "zones/copy.example.").await.0, 404, "{limit}");
        let (_, list) = read(key, "zones").await;
        assert!(
            !list.contains("b.example") && !list.contains("copy.example"),
            "{limit}: {list}"
        );
    }
    assert_eq!(read(&unlimited, "zones/b.example.").await.0, 200);
    assert_eq!(read(&unlimited, "zones/copy.example.").await.0, 200);
    for (key, shown, hidden) in [(&names, "192.0.2.1", "post"), (&types, "post", "192.0.2.1")] {
        let (_, zone) = read(key, "zones/a.example.").await;
        assert!(zone.contains(shown) && !zone.contains(hidden), "{zone}");
    }
    let patch = json!({"rrsets": [{"name": "mail.a.example.", "type": "A", "ttl": 60, "changetype": "REPLACE",
        "records": [{"content": "192.0.2.2"}]}]});
    for (key, expected) in [(&names, 403), (&types, 403), (&zones, 204)] {
        assert_eq!(status(key, "PATCH zones/a.example.", &patch).await, expected);
    }

    // These requests need a key without any limit.
    let primary = serve_zones(7, 3600, &[("second.example", "")]);
    for (request, body, expected) in [
        ("GET tsigkeys", Value::Null, 200),
        ("GET tsigkeys/zones.", Value::Null, 200),
        (
            "POST tsigkeys",
            json!({"name": "child", "algorithm": "hmac-sha256"}),
            201,
        ),
        (
            "POST zones",
            json!({"name": "second.example.", "kind": "Slave", "masters": [primary]}),
            201,
        ),
        ("DELETE tsigkeys/child.", Value::Null, 204),
    ] {
        assert_eq!(status(&project, request, &body).await, 403, "{request}");
        assert_eq!(status(&unlimited, request, &body).await, expected, "{request}");
    }

    // These requests manage a zone, which is forbidden for a key that is limited to zones, names or types.
    let note = json!({"kind": "X-NOTE", "metadata": ["a"]});
    for (request, body, expected) in [
        ("GET search-data?q=*", Value::Null, 200),
        ("GET Z/export", Value::Null, 200),
        ("PUT Z", json!({}), 204),
        ("PUT Z/axfr-retrieve", Value::Null, 422),
        ("GET Z/metadata", Value::Null, 200),
        ("POST Z/metadata", note.clone(), 201),
        ("GET Z/metadata/X-NOTE", Value::Null, 200),
        ("PUT Z/metadata/X-NOTE", note, 200),
        ("DELETE Z/metadata/X-NOTE", Value::Null, 200),
        ("GET Z/cryptokeys", Value::Null, 200),
        ("POST Z/cryptokeys", json!({"keytype": "junk"}), 422),
        ("GET Z/cryptokeys/1", Value::Null, 404),
        ("PUT Z/cryptokeys/1", json!({}), 404),
        ("DELETE Z/cryptokeys/1", Value::Null, 404),
        (
            "POST zones",
            json!({"name": "new.example.", "kind": "Native"}),
            201,
        ),
        ("DELETE Z", Value::Null, 204),
    ] {
        let request = request.replace(" Z", " zones/a.example.");
        for key in [&zones, &names, &types] {
            assert_eq!(status(key, &request, &body).await, 403, "{request}");
        }
        assert_eq!(status(&project, &request, &body).await, expected, "{request}");
    }
    assert_eq!(
        world
            .call("root", "GET /v1/zones/new.example", Value::Null, 200)
            .await["project"],
        "p"
    );

    let other_secret = project.rsplit_once(':').unwrap().1;
    assert_eq!(
        read(&format!("hmac-sha256:unlimited:{other_secret}"), "zones")
            .await
            .0,
        401
    );
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_stays_within_its_key_and_its_owners_permissions() {
    let Some(mut world) = World::new().await else {
        return;
    };
    let project = world.iam.authorizer().project(&"p".parse().unwrap()).unwrap().id;
    let viewer = world.iam.user("viewer").unwrap();
    world.iam.bind(
        viewer,
        iam_client::Role::Viewer,
        iam_client::Node::Project(project),
    );
    world
        .tokens
        .push(("viewer", world.iam.dns_keys_token(viewer).unwrap()));
    let project = world
        .key("root", json!({"name": "project", "project": "p"}))
        .await;
    let zones = world
        .key("root", json!({"name": "zones", "zones": ["p.hearth.internal"]}))
        .await;
    let names = world
        .key("root", json!({"name": "names", "names": ["x.p.hearth.internal"]}))
        .await;
    let types = world
        .key("root", json!({"name": "types", "types": ["TXT"]}))
        .await;
    let tenant = world.key("p-admin", json!({"name": "tenant"})).await;
    let viewer = world.key("viewer", json!({"name": "viewer"})).await;

    // The cluster's zone spans all projects, and a prerequisite reveals whether a name exists.
    let update = |key: &str, line: &str| world.update(key, &format!("zone hearth.internal\n{line}"));
    for key in [&project, &zones, &names, &tenant] {
        for (name, response) in [("x.q", REFUSED), ("top", REFUSED), ("x.p", "")] {
            for line in [
                format!("prereq nxrrset {name}.hearth.internal A"),
                format!("update add {name}.hearth.internal 60 TXT a"),
            ] {
                assert_eq!(update(key, &line), response, "{key:.20}: {line}");
            }
        }
    }
    // An update needs permission even if it would change nothing.
    for (key, line, response) in [
        (&viewer, "update add x.p.hearth.internal 60 TXT a", REFUSED),
        (&viewer, "update delete x.p.hearth.internal A", REFUSED),
        (&viewer, "prereq yxdomain x.p.hearth.internal", ""),
        (&types, "update delete x.p.hearth.internal A", REFUSED),
        (&types, "update delete x.p.hearth.internal TXT", ""),
    ] {
        assert_eq!(update(key, line), response, "{line}");
    }

    // A zone's `update_keys` list grants access only to keys that were created with `listed_only`.
    let listed = world
        .key("root", json!({"name": "listed", "listed_only": true}))
        .await;
    let unlisted = world
        .key("root", json!({"name": "unlisted", "listed_only": true}))
        .await;
    let options = json!({"update_keys": ["listed", "zones"]});
    world
        .create("p-admin", json!({"name": "a.example", "options": options}))
        .await;
    for (key, response) in [(&unlisted, REFUSED), (&zones, REFUSED), (&listed, "")] {
        assert_eq!(
            world.update(key, "zone a.example\nupdate add www.a.example 60 TXT a"),
            response
        );
    }

    check_update_sources(&world, "a.example", &[listed.as_str(), tenant.as_str()]).await;
    let private = json!({"name": "private.example", "options": {"visibility": "private"}});
    world.create("p-admin", private).await;
    check_update_sources(&world, "private.example", &[tenant.as_str()]).await;

    let secret = |key: &str| key.rsplit_once(':').unwrap().1.to_owned();
    let again = |secret: String| json!({"name": "listed", "listed_only": true, "secret": secret});
    for (user, key, status) in [
        ("p-admin", again(secret(&listed)), 409),
        ("root", again(secret(&unlisted)), 409),
        ("root", again(secret(&listed)), 201),
        ("p-admin", json!({"name": "listed"}), 409),
        (
            "root",
            json!({"name": "types", "listed_only": true, "secret": secret(&types)}),
            409,
        ),
        (
            "root",
            json!({"name": "listed", "listed_only": true, "secret": secret(&listed), "algorithm": "hmac-sha512"}),
            409,
        ),
        (
            "root",
            json!({"name": "k", "listed_only": true, "transfer": true}),
            400,
        ),
        (
            "root",
            json!({"name": "k", "listed_only": true, "types": ["A"]}),
            400,
        ),
        (
            "root",
            json!({"name": "k", "project": "q", "zones": ["a.example"]}),
            400,
        ),
        (
            "root",
            json!({"name": "k", "transfer": true, "names": ["www.a.example"]}),
            400,
        ),
        (
            "root",
            json!({"name": "k", "transfer": true, "types": ["A"]}),
            400,
        ),
        (
            "root",
            json!({"name": "k", "project": "p", "zones": ["a.example"], "transfer": true}),
            201,
        ),
    ] {
        world.call(user, "POST /v1/keys", key, status).await;
    }
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_and_notifies_need_the_very_key_that_the_zone_names() {
    let Some(mut world) = World::new().await else {
        return;
    };
    let listed = world.key("p-admin", json!({"name": "listed"})).await;
    let sibling = world.key("p-admin", json!({"name": "sibling"})).await;
    let options = json!({"transfer_keys": ["listed"]});
    world
        .create("p-admin", json!({"name": "a.example", "options": options}))
        .await;
    assert!(is_transferred(&world, &listed, "a.example"));
    assert!(!is_transferred(&world, &sibling, "a.example"));
    world
        .call("p-admin", "DELETE /v1/keys/listed", Value::Null, 204)
        .await;
    let namesake = world.key("p-operator", json!({"name": "listed"})).await;
    assert!(!is_transferred(&world, &namesake, "a.example"));
    // Changing an unrelated option must not grant access to the new key of the same name.
    let unrelated = json!({"allow_update": ["127.0.0.1"]});
    world
        .call("p-admin", "PATCH /v1/zones/a.example", unrelated, 200)
        .await;
    assert!(!is_transferred(&world, &namesake, "a.example"));

    add_secondary(&world, "copy.example").await;
    let owner = world.iam.user("owner").unwrap();
    let binding = world
        .iam
        .bind(owner, iam_client::Role::Admin, iam_client::Node::Root);
    world
        .tokens
        .push(("owner", world.iam.dns_keys_token(owner).unwrap()));
    let all = world.key("owner", json!({"name": "all", "transfer": true})).await;
    for (index, mut key) in [
        json!({}),
        json!({"transfer": true, "project": "p"}),
        json!({"transfer": true, "zones": ["a.example"]}),
    ]
    .into_iter()
    .enumerate()
    {
        key["name"] = json!(format!("limited-{index}"));
        let key = world.key("root", key).await;
        assert!(!is_transferred(&world, &key, "copy.example"), "{index}");
    }
    assert!(is_transferred(&world, &all, "copy.example"));
    world.iam.unbind(binding);
    assert!(!is_transferred(&world, &all, "copy.example"));

    world
        .call(
            "root",
            "PATCH /v1/zones/copy.example",
            json!({"key": "sibling"}),
            200,
        )
        .await;
    for (key, status) in [(&namesake, "REFUSED"), (&sibling, "NOERROR")] {
        let notify = [
            "-b",
            "127.0.0.2",
            "-y",
            key,
            "+opcode=notify",
            "+norecurse",
            "copy.example",
            "SOA",
        ];
        assert_eq!(world.server.dig(&notify).status, status);
    }
    check_placement_beside_secondaries(&world).await;
    check_promotion_options(&world).await;
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_routes_take_only_their_services_certificate() {
    let Some(bed) = Bed::new() else { return };
    bed.ready().await;
    let identity = |path: &str| Identity::load(&bed.pki.issue(path)).unwrap();
    let domain = identity("service/monitor").own().trust_domain;
    let config = AuthorizerConfig::new(iam_client::testing::ISSUER, &domain);
    let authorizer = Authorizer::from_snapshot(config, Snapshot::empty(), Duration::ZERO);
    let server = bed.serve_with(bed.data.path().to_owned(), Some(authorizer)).await;
    for (caller, method, route, status) in [
        ("service/monitor", "GET", "health", 200),
        ("service/metrics", "GET", "health", 403),
        ("node/monitor", "GET", "health", 403),
        ("service/aegis", "POST", "projects", 200),
        ("service/monitor", "POST", "projects", 403),
    ] {
        let tls = identity(caller).client_config().as_ref().clone();
        let http = reqwest::Client::builder()
            .no_proxy()
            .tls_backend_preconfigured(tls)
            .build()
            .unwrap();
        let request = http.request(
            method.parse().unwrap(),
            format!("https://{}/internal/{route}", server.api),
        );
        let response = request
            .json(&json!({"revision": 0, "call": "stranded"}))
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), status, "{caller} at {route}");
    }
    server.stop().await;
}
