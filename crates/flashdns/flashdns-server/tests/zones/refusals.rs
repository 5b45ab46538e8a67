//! Requests that fail exactly one check. Each is paired with a similar request that succeeds.
//!
//! The fixture has the projects `p` and `q`, each with a subdomain of the cluster's domain `hearth.internal`.
//! The user `root` administers the cluster. A number at the end of a request or table row is the expected
//! HTTP status. A TSIG key can be limited to a project, or to certain zones, names or record types. It also
//! serves as the credential for the PowerDNS-compatible API.

use std::time::Duration;

use flashdns_core::Transport;
use hearth_service::tls::Identity;
use iam_client::{Authorizer, AuthorizerConfig, Snapshot};
use serde_json::{Value, json};

use super::{ZoneFixture, powerdns_api_key, secret_of};
use crate::common::{Response, TestCluster, dig_until, nsupdate};
use crate::secondary::serve_zones;

/// The output of `nsupdate` for a refused update. On success it prints nothing.
const REFUSED: &str = "update failed: REFUSED";
const ACCEPTED: &str = "";

/// The SOA values of the zones that the test's own primaries serve.
const PRIMARY_SERIAL: u32 = 7;
const PRIMARY_REFRESH_S: u32 = 3600;

/// TSIG keys of `root`, each named after the kind of its limit. All of them cover `www.a.example TXT`.
struct LimitedKeys {
    /// Limited to the project `p`.
    project: String,
    /// Limited to the zone `a.example`.
    zones: String,
    /// Limited to the name `www.a.example`.
    names: String,
    /// Limited to TXT records.
    types: String,
}

/// Sends `METHOD PATH` to the PowerDNS API. `key` is `ALGORITHM:NAME:SECRET`.
async fn call_powerdns(fixture: &ZoneFixture, key: &str, request: &str, body: &Value) -> Response {
    let (method, path) = request.split_once(' ').unwrap();
    let url = format!("https://{}/api/v1/servers/localhost/{path}", fixture.server.api);
    let request = fixture.env.pki.browser().request(method.parse().unwrap(), url);
    let request = request.header("x-api-key", powerdns_api_key(key));
    let response = request.body(body.to_string()).send().await.unwrap();
    Response {
        status: response.status().as_u16(),
        body: response.text().await.unwrap(),
    }
}

impl ZoneFixture {
    /// Like [`Self::call`], for a request to the PowerDNS API with a key from [`Self::create_key`].
    pub(super) async fn call_powerdns(&self, key: &str, request: &str, body: Value, status: u16) -> Value {
        let response = call_powerdns(self, key, request, &body).await;
        assert_eq!(response.status, status, "{request}: {}", response.body);
        serde_json::from_str(&response.body).unwrap_or_default()
    }
}

async fn powerdns_status(fixture: &ZoneFixture, key: &str, request: &str, body: &Value) -> u16 {
    call_powerdns(fixture, key, request, body).await.status
}

async fn powerdns_get(fixture: &ZoneFixture, key: &str, path: &str) -> Response {
    call_powerdns(fixture, key, &format!("GET {path}"), &Value::Null).await
}

fn can_transfer(fixture: &ZoneFixture, key: &str, zone: &str) -> bool {
    fixture
        .server
        .dig(&["-y", key, zone, "AXFR"])
        .text
        .contains("SOA")
}

/// Creates the secondary zone `name`, starts a primary for it, and waits for the first transfer.
async fn add_secondary(fixture: &ZoneFixture, name: &str) {
    let primary = serve_zones(PRIMARY_SERIAL, PRIMARY_REFRESH_S, &[(name, "www A 192.0.2.1")]);
    fixture
        .create_zone("root", json!({"name": name, "primaries": [primary]}))
        .await;
    dig_until(fixture.server.dns, &[name, "SOA"], |response| {
        response.status == "NOERROR"
    })
    .await;
}

/// Checks that new zones cannot overlap secondary zones, and the reverse. Requires `a.example` to be a
/// primary zone of project `p`.
async fn check_overlap_with_secondaries(fixture: &ZoneFixture) {
    add_secondary(fixture, "copy.deep.example").await;
    // A primary zone cannot be at, below or above the secondary zone.
    for (name, status) in [
        ("copy.deep.example", 409),
        ("below.copy.deep.example", 403),
        ("deep.example", 403),
        ("beside.deep.example", 201),
    ] {
        fixture
            .call("p-admin", "POST /v1/zones", json!({"name": name}), status)
            .await;
    }

    // A secondary zone cannot take the name of an existing zone, or lie within the cluster's domain.
    let primary = serve_zones(
        PRIMARY_SERIAL,
        PRIMARY_REFRESH_S,
        &[("a.example", "www A 192.0.2.1")],
    );
    for (name, status) in [
        ("a.example", 409),
        ("copy.deep.example", 409),
        ("hearth.internal", 400),
        ("x.p.hearth.internal", 400),
    ] {
        let zone = json!({"name": name, "primaries": [primary]});
        fixture.call("root", "POST /v1/zones", zone, status).await;
    }
}

/// Checks the options for promoting a secondary zone to a primary zone. Requires `copy.deep.example` to be a
/// secondary zone with serial `PRIMARY_SERIAL`.
async fn check_promotion_options(fixture: &ZoneFixture) {
    let same_serial = json!({"serial": PRIMARY_SERIAL});
    let become_catalog_zone = json!({"producer": "project"});
    let higher_serial = json!({"serial": PRIMARY_SERIAL + 1});
    for (options, status) in [
        (same_serial, 400),
        (become_catalog_zone, 400),
        (higher_serial, 200),
    ] {
        let body = json!({"project": "p", "options": options});
        fixture
            .call("root", "POST /v1/zones/copy.deep.example/promote", body, status)
            .await;
    }
}

/// Checks that `allow_update` restricts updates by source address. Each of `keys` must be allowed to update
/// `zone`, which belongs to project `p`. Updates are sent from 127.0.0.1.
async fn check_update_sources(fixture: &ZoneFixture, zone: &str, keys: &[&str]) {
    let request = format!("PATCH /v1/zones/{zone}");
    let cases = [
        (json!(["127.0.0.2"]), REFUSED),
        (json!(["127.0.0.1"]), ACCEPTED),
        // A leading `!` excludes an address.
        (json!(["127.0.0.0/8", "!127.0.0.1"]), REFUSED),
    ];
    for (index, (sources, expected_output)) in cases.into_iter().enumerate() {
        fixture
            .call("p-admin", &request, json!({"allow_update": sources}), 200)
            .await;
        for key in keys {
            for (transport, line) in [
                (Transport::Tcp, format!("update add n{index}.{zone} 60 TXT a")),
                (Transport::Udp, format!("update delete n{index}.{zone} TXT")),
                (Transport::Tcp, format!("prereq nxrrset n{index}.{zone} A")),
            ] {
                let output = nsupdate(
                    fixture.server.dns,
                    Some(*key),
                    transport,
                    &format!("zone {zone}\n{line}"),
                );
                assert_eq!(output, expected_output, "{key:.20} {sources}: {line}");
            }
        }
    }
    // An entry that is not a network is rejected.
    fixture
        .call("p-admin", &request, json!({"allow_update": ["the office"]}), 400)
        .await;
}

/// The cluster administrator owns every key in this test, so a refusal can only come from the key's own
/// limits.
#[tokio::test(flavor = "multi_thread")]
async fn the_powerdns_api_enforces_each_limit_of_a_key() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture
        .create_zone("root", json!({"name": "a.example", "project": "p"}))
        .await;
    fixture
        .create_zone("root", json!({"name": "b.example", "project": "q"}))
        .await;
    add_secondary(&fixture, "copy.example").await;
    let records = [
        "www.a.example A 192.0.2.1",
        "www.a.example TXT text",
        "mail.a.example TXT post",
    ];
    fixture.set_records("root", "a.example", &records, 200).await;

    let unlimited_key = fixture.create_key("root", json!({"name": "unlimited"})).await;
    let create_key = |request| fixture.create_key("root", request);
    let keys = LimitedKeys {
        project: create_key(json!({"name": "project", "project": "p"})).await,
        zones: create_key(json!({"name": "zones", "zones": ["a.example"]})).await,
        names: create_key(json!({"name": "names", "names": ["www.a.example"]})).await,
        types: create_key(json!({"name": "types", "types": ["TXT"]})).await,
    };
    check_visible_zones(&fixture, &unlimited_key, &keys).await;
    check_record_limits(&fixture, &keys).await;
    check_requests_for_unlimited_keys(&fixture, &unlimited_key, &keys.project).await;
    check_zone_management(&fixture, &keys).await;

    // One key's secret does not authenticate another key.
    let other_secret = secret_of(&keys.project);
    let forged_key = format!("hmac-sha256:unlimited:{other_secret}");
    assert_eq!(powerdns_get(&fixture, &forged_key, "zones").await.status, 401);
    fixture.server.stop().await;
}

/// A limited key sees only `a.example`. It sees neither the other project's `b.example` nor the secondary
/// zone `copy.example`.
async fn check_visible_zones(fixture: &ZoneFixture, unlimited_key: &str, keys: &LimitedKeys) {
    for (key, limit) in [
        (&keys.project, "project"),
        (&keys.zones, "zones"),
        (&keys.names, "names"),
    ] {
        assert_eq!(
            powerdns_get(fixture, key, "zones/a.example.").await.status,
            200,
            "{limit}"
        );
        assert_eq!(
            powerdns_get(fixture, key, "zones/b.example.").await.status,
            404,
            "{limit}"
        );
        assert_eq!(
            powerdns_get(fixture, key, "zones/copy.example.").await.status,
            404,
            "{limit}"
        );
        let list = powerdns_get(fixture, key, "zones").await.body;
        assert!(
            !list.contains("b.example") && !list.contains("copy.example"),
            "{limit}: {list}"
        );
    }
    assert_eq!(
        powerdns_get(fixture, unlimited_key, "zones/b.example.")
            .await
            .status,
        200
    );
    assert_eq!(
        powerdns_get(fixture, unlimited_key, "zones/copy.example.")
            .await
            .status,
        200
    );
}

/// `keys.names` reads and changes only the name `www`, and `keys.types` only TXT records.
async fn check_record_limits(fixture: &ZoneFixture, keys: &LimitedKeys) {
    // The data of the zone's records `www A` and `mail TXT`.
    let www_address = "192.0.2.1";
    let mail_text = "post";
    for (key, visible, hidden) in [
        (&keys.names, www_address, mail_text),
        (&keys.types, mail_text, www_address),
    ] {
        let zone = powerdns_get(fixture, key, "zones/a.example.").await.body;
        assert!(zone.contains(visible) && !zone.contains(hidden), "{zone}");
    }

    // An A record of `mail` is outside both limits, but within the zone.
    let patch = json!({"rrsets": [{"name": "mail.a.example.", "type": "A", "ttl": 60, "changetype": "REPLACE",
        "records": [{"content": "192.0.2.2"}]}]});
    for (key, expected) in [(&keys.names, 403), (&keys.types, 403), (&keys.zones, 204)] {
        assert_eq!(
            powerdns_status(fixture, key, "PATCH zones/a.example.", &patch).await,
            expected
        );
    }
}

/// These requests need a key without any limit.
async fn check_requests_for_unlimited_keys(fixture: &ZoneFixture, unlimited_key: &str, project_key: &str) {
    let primary = serve_zones(PRIMARY_SERIAL, PRIMARY_REFRESH_S, &[("second.example", "")]);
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
        assert_eq!(
            powerdns_status(fixture, project_key, request, &body).await,
            403,
            "{request}"
        );
        assert_eq!(
            powerdns_status(fixture, unlimited_key, request, &body).await,
            expected,
            "{request}"
        );
    }
}

/// These requests manage a zone, which is forbidden for a key that is limited to zones, names or types. The
/// project's key is allowed to send them. Its 404 or 422 only means that the request itself cannot succeed,
/// for example because the zone is unsigned or is not a secondary.
async fn check_zone_management(fixture: &ZoneFixture, keys: &LimitedKeys) {
    let note = json!({"kind": "X-NOTE", "metadata": ["a"]});
    for (request, body, status_for_project_key) in [
        ("GET search-data?q=*", Value::Null, 200),
        ("GET zones/a.example./export", Value::Null, 200),
        ("PUT zones/a.example.", json!({}), 204),
        ("PUT zones/a.example./axfr-retrieve", Value::Null, 422),
        ("GET zones/a.example./metadata", Value::Null, 200),
        ("POST zones/a.example./metadata", note.clone(), 201),
        ("GET zones/a.example./metadata/X-NOTE", Value::Null, 200),
        ("PUT zones/a.example./metadata/X-NOTE", note, 200),
        ("DELETE zones/a.example./metadata/X-NOTE", Value::Null, 200),
        ("GET zones/a.example./cryptokeys", Value::Null, 200),
        (
            "POST zones/a.example./cryptokeys",
            json!({"keytype": "junk"}),
            422,
        ),
        ("GET zones/a.example./cryptokeys/1", Value::Null, 404),
        ("PUT zones/a.example./cryptokeys/1", json!({}), 404),
        ("DELETE zones/a.example./cryptokeys/1", Value::Null, 204),
        (
            "POST zones",
            json!({"name": "new.example.", "kind": "Native"}),
            201,
        ),
        ("DELETE zones/a.example.", Value::Null, 204),
    ] {
        for key in [&keys.zones, &keys.names, &keys.types] {
            assert_eq!(
                powerdns_status(fixture, key, request, &body).await,
                403,
                "{request}"
            );
        }
        assert_eq!(
            powerdns_status(fixture, &keys.project, request, &body).await,
            status_for_project_key,
            "{request}"
        );
    }

    // The zone that the project's key created belongs to that project.
    let new_zone = fixture
        .call("root", "GET /v1/zones/new.example", Value::Null, 200)
        .await;
    assert_eq!(new_zone["project"], "p");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_stays_within_its_key_and_its_owners_permissions() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    add_viewer_of_p(&mut fixture);

    // `root` may do anything, so only their own limits restrict these keys.
    let project_key = fixture
        .create_key("root", json!({"name": "project", "project": "p"}))
        .await;
    let zones_key = fixture
        .create_key("root", json!({"name": "zones", "zones": ["p.hearth.internal"]}))
        .await;
    let names_key = fixture
        .create_key("root", json!({"name": "names", "names": ["x.p.hearth.internal"]}))
        .await;
    let types_key = fixture
        .create_key("root", json!({"name": "types", "types": ["TXT"]}))
        .await;
    // These keys have no limits, so only their owners' roles restrict them.
    let tenant_key = fixture.create_key("p-admin", json!({"name": "tenant"})).await;
    let viewer_key = fixture.create_key("viewer", json!({"name": "viewer"})).await;

    // An update to the cluster's domain can name any project's records, but these keys reach only those of
    // `p`. This also holds for prerequisites, because they reveal whether a name exists.
    let update = |key: &str, line: &str| fixture.update(key, &format!("zone hearth.internal\n{line}"));
    for key in [&project_key, &zones_key, &names_key, &tenant_key] {
        for (name, expected_output) in [("x.q", REFUSED), ("top", REFUSED), ("x.p", ACCEPTED)] {
            for line in [
                format!("prereq nxrrset {name}.hearth.internal A"),
                format!("update add {name}.hearth.internal 60 TXT a"),
            ] {
                assert_eq!(update(key, &line), expected_output, "{key:.20}: {line}");
            }
        }
    }

    // An update needs permission even if it would change nothing.
    for (key, line, expected_output) in [
        (&viewer_key, "update add x.p.hearth.internal 60 TXT a", REFUSED),
        (&viewer_key, "update delete x.p.hearth.internal A", REFUSED),
        (&viewer_key, "prereq yxdomain x.p.hearth.internal", ACCEPTED),
        (&types_key, "update delete x.p.hearth.internal A", REFUSED),
        (&types_key, "update delete x.p.hearth.internal TXT", ACCEPTED),
    ] {
        assert_eq!(update(key, line), expected_output, "{line}");
    }

    let listed_only_keys = check_listed_only_keys(&fixture, &zones_key).await;
    let listed_key = listed_only_keys.listed.as_str();

    // `allow_update` restricts the source address, in a public and in a private zone.
    check_update_sources(&fixture, "a.example", &[listed_key, tenant_key.as_str()]).await;
    let private = json!({"name": "private.example", "options": {"visibility": "private"}});
    fixture.create_zone("p-admin", private).await;
    check_update_sources(&fixture, "private.example", &[tenant_key.as_str()]).await;

    check_key_recreation(&fixture, listed_key, &listed_only_keys.unlisted, &types_key).await;
    check_contradictory_limits(&fixture).await;
    fixture.server.stop().await;
}

/// Two keys with the option `listed_only`, which can update only zones that name them in `update_keys`.
struct ListedOnlyKeys {
    /// The zone `a.example` names this key.
    listed: String,
    /// No zone names this key.
    unlisted: String,
}

/// Creates the `listed_only` keys and the zone `a.example`, and checks which keys can update that zone.
/// `zones_key` is an ordinary key named `zones`, which is limited to another zone.
async fn check_listed_only_keys(fixture: &ZoneFixture, zones_key: &str) -> ListedOnlyKeys {
    let listed = fixture
        .create_key("root", json!({"name": "listed", "listed_only": true}))
        .await;
    let unlisted = fixture
        .create_key("root", json!({"name": "unlisted", "listed_only": true}))
        .await;
    let options = json!({"update_keys": ["listed", "zones"]});
    fixture
        .create_zone("p-admin", json!({"name": "a.example", "options": options}))
        .await;
    for (key, expected_output) in [
        (unlisted.as_str(), REFUSED),
        // Naming an ordinary key in `update_keys` does not extend that key's limits.
        (zones_key, REFUSED),
        (listed.as_str(), ACCEPTED),
    ] {
        assert_eq!(
            fixture.update(key, "zone a.example\nupdate add www.a.example 60 TXT a"),
            expected_output
        );
    }
    ListedOnlyKeys { listed, unlisted }
}

fn add_viewer_of_p(fixture: &mut ZoneFixture) {
    let project = fixture
        .iam
        .authorizer()
        .project(&"p".parse().unwrap())
        .unwrap()
        .id;
    let viewer = fixture.iam.user("viewer").unwrap();
    fixture.iam.bind(
        viewer,
        iam_client::Role::Viewer,
        iam_client::Node::Project(project),
    );
    fixture
        .tokens
        .push(("viewer", fixture.iam.dns_keys_token(viewer).unwrap()));
}

/// A key can be created again only with the same owner, secret and settings. Expects that `root` owns the
/// keys `listed`, which is `listed_only`, and `types`, which is not.
async fn check_key_recreation(fixture: &ZoneFixture, listed_key: &str, unlisted_key: &str, types_key: &str) {
    let request_with_secret = |secret: &str| json!({"name": "listed", "listed_only": true, "secret": secret});
    let identical = request_with_secret(secret_of(listed_key));
    let other_secret = request_with_secret(secret_of(unlisted_key));
    let only_same_name = json!({"name": "listed"});
    let other_limits = json!({"name": "types", "listed_only": true, "secret": secret_of(types_key)});
    let mut other_algorithm = identical.clone();
    other_algorithm["algorithm"] = json!("hmac-sha512");
    for (user, key, status) in [
        ("p-admin", identical.clone(), 409),
        ("root", other_secret, 409),
        ("root", identical, 201),
        ("p-admin", only_same_name, 409),
        ("root", other_limits, 409),
        ("root", other_algorithm, 409),
    ] {
        fixture.call(user, "POST /v1/keys", key, status).await;
    }
}

/// A key whose options contradict each other is rejected. A `listed_only` key gets its rights only from the
/// zones that list it, and a transfer cannot be limited to names or types.
async fn check_contradictory_limits(fixture: &ZoneFixture) {
    for contradictory in [
        json!({"name": "k", "listed_only": true, "transfer": true}),
        json!({"name": "k", "listed_only": true, "types": ["A"]}),
        // The zone belongs to `p`.
        json!({"name": "k", "project": "q", "zones": ["a.example"]}),
        json!({"name": "k", "transfer": true, "names": ["www.a.example"]}),
        json!({"name": "k", "transfer": true, "types": ["A"]}),
    ] {
        fixture.call("root", "POST /v1/keys", contradictory, 400).await;
    }
    let consistent = json!({"name": "k", "project": "p", "zones": ["a.example"], "transfer": true});
    fixture.call("root", "POST /v1/keys", consistent, 201).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_and_notifies_need_the_exact_key_configured_for_the_zone() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    let listed_key = fixture.create_key("p-admin", json!({"name": "listed"})).await;
    let sibling_key = fixture.create_key("p-admin", json!({"name": "sibling"})).await;
    let options = json!({"transfer_keys": ["listed"]});
    fixture
        .create_zone("p-admin", json!({"name": "a.example", "options": options}))
        .await;

    // Neither the owner's other key nor another user's key with the listed name may transfer.
    assert!(can_transfer(&fixture, &listed_key, "a.example"));
    assert!(!can_transfer(&fixture, &sibling_key, "a.example"));
    fixture
        .call("p-admin", "DELETE /v1/keys/listed", Value::Null, 204)
        .await;
    let recreated_key = fixture.create_key("p-operator", json!({"name": "listed"})).await;
    assert!(!can_transfer(&fixture, &recreated_key, "a.example"));

    // Changing an unrelated option must not grant access to the new key of the same name.
    let unrelated = json!({"allow_update": ["127.0.0.1"]});
    fixture
        .call("p-admin", "PATCH /v1/zones/a.example", unrelated, 200)
        .await;
    assert!(!can_transfer(&fixture, &recreated_key, "a.example"));

    // The checks below build on each other's zones, so their order matters.
    check_transfers_of_a_secondary_zone(&mut fixture).await;
    check_notify_keys(&fixture, &recreated_key, &sibling_key).await;
    check_overlap_with_secondaries(&fixture).await;
    check_promotion_options(&fixture).await;
    fixture.server.stop().await;
}

/// Creates the secondary zone `copy.example`. Transferring it needs a transfer key without limits, whose
/// owner still has a role in the whole cluster.
async fn check_transfers_of_a_secondary_zone(fixture: &mut ZoneFixture) {
    add_secondary(fixture, "copy.example").await;
    let owner = fixture.iam.user("owner").unwrap();
    let binding = fixture
        .iam
        .bind(owner, iam_client::Role::Admin, iam_client::Node::Root);
    fixture
        .tokens
        .push(("owner", fixture.iam.dns_keys_token(owner).unwrap()));
    let unlimited_key = fixture
        .create_key("owner", json!({"name": "all", "transfer": true}))
        .await;
    let not_for_transfers = json!({});
    let limited_to_project = json!({"transfer": true, "project": "p"});
    let limited_to_zone = json!({"transfer": true, "zones": ["a.example"]});
    let insufficient_requests = [not_for_transfers, limited_to_project, limited_to_zone];
    for (index, mut request) in insufficient_requests.into_iter().enumerate() {
        request["name"] = json!(format!("limited-{index}"));
        let key = fixture.create_key("root", request).await;
        assert!(!can_transfer(fixture, &key, "copy.example"), "{index}");
    }
    assert!(can_transfer(fixture, &unlimited_key, "copy.example"));
    fixture.iam.unbind(binding);
    assert!(!can_transfer(fixture, &unlimited_key, "copy.example"));
}

/// A NOTIFY from an address other than the primary's needs the zone's own key. `zone_key` is the key named
/// `sibling`, which this check assigns to the secondary zone `copy.example`. `other_key` is valid too, but
/// the zone does not use it.
async fn check_notify_keys(fixture: &ZoneFixture, other_key: &str, zone_key: &str) {
    fixture
        .call(
            "root",
            "PATCH /v1/zones/copy.example",
            json!({"key": "sibling"}),
            200,
        )
        .await;
    let not_the_primary = "127.0.0.2";
    for (key, status) in [(other_key, "REFUSED"), (zone_key, "NOERROR")] {
        let notify = [
            "-b",
            not_the_primary,
            "-y",
            key,
            "+opcode=notify",
            "+norecurse",
            "copy.example",
            "SOA",
        ];
        assert_eq!(fixture.server.dig(&notify).status, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_routes_accept_only_the_expected_service_certificate() {
    let Some(env) = TestCluster::new() else { return };
    env.wait_until_ready().await;
    let identity = |path: &str| Identity::load(&env.pki.issue(path)).unwrap();
    let domain = identity("service/monitor").local_identity().trust_domain;
    let config = AuthorizerConfig::new(iam_client::testing::ISSUER, &domain);
    let authorizer = Authorizer::from_snapshot(config, Snapshot::empty(), Duration::ZERO);
    let server = env.serve_with(env.data.path().to_owned(), Some(authorizer)).await;

    // A caller is the identity in a client certificate. Only the monitor service may read `health`, and only
    // the IAM service, Aegis, may call `projects`.
    for (caller, method, route, status) in [
        ("service/monitor", "GET", "health", 200),
        ("service/metrics", "GET", "health", 403),
        ("node/monitor", "GET", "health", 403),
        ("service/aegis", "POST", "projects", 200),
        ("service/monitor", "POST", "projects", 403),
    ] {
        let tls = identity(caller).client_config();
        let http = hearth_service::http_client::direct_with_tls(&tls)
            .build()
            .unwrap();
        let request = http.request(
            method.parse().unwrap(),
            format!("https://{}/internal/{route}", server.api),
        );
        // The body is a valid request for `projects`: it asks for the resources of deleted projects.
        let response = request
            .json(&json!({"revision": 0, "call": "stranded"}))
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), status, "{caller} at {route}");
    }
    server.stop().await;
}
