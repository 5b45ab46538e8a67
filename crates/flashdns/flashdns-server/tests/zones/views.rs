//! Views: several versions of a zone, chosen by the client's address. `dig -b 127.0.0.N` picks the client.

use std::path::Path;

use iam_client::feature_level::{self, FeatureLevelRecord};
use serde_json::{Value, json};
use test_env::wait;

use super::{ZoneFixture, secret_of};
use crate::{
    common::{TestCluster, WAIT_TIMEOUT, dig},
    secondaries::{PeerServer, PrimaryConfig, ServerKind, free_address},
};

/// The ID of a version from [`create_versions`].
const INSIDE: &str = "corp.example.@p:inside";

impl ZoneFixture {
    /// Raises the cluster's feature level, as the end of an upgrade does.
    pub(super) async fn finalize_upgrade(&self) {
        let record = json!(FeatureLevelRecord::NEWEST).to_string();
        self.env.store.put(feature_level::KEY, record).await.unwrap();
    }

    /// Creates a zone of `p` whose name `www` has the address 192.0.2.`last_byte`.
    pub(super) async fn create_version(&self, name: &str, options: Value, last_byte: u8) {
        let zone = json!({"name": name, "project": "p", "options": options});
        let zone = self.create_zone("root", zone).await;
        let record = format!("www.{name} A 192.0.2.{last_byte}");
        self.set_records("root", zone["id"].as_str().unwrap(), &[&record], 200)
            .await;
    }

    /// Returns the data that 127.0.0.`client` gets for a non-recursive query.
    fn answer_for(&self, client: u8, query: &str) -> String {
        self.send_query(&format!("-b 127.0.0.{client} {query}"))
    }
}

/// Creates `corp.example` without a view (192.0.2.1), and in the view `inside` (192.0.2.2) for 127.0.0.2.
async fn create_versions() -> Option<ZoneFixture> {
    // The test authorizer accepts the monitor's certificate only from its own trust domain.
    let member_count = 1;
    let env = TestCluster::in_trust_domain(iam_client::testing::DOMAIN, member_count)?;
    let fixture = ZoneFixture::with_env(env).await;
    fixture.finalize_upgrade().await;
    fixture.create_version("corp.example", json!({}), 1).await;
    let view = json!({"view": "inside", "match_clients": ["127.0.0.2"]});
    fixture.create_version("corp.example", view, 2).await;
    Some(fixture)
}

/// Reduces `dig`'s output to the status, the extended error and the addresses of `www`.
fn verdict(text: &str) -> Vec<&str> {
    let is_relevant = |word: &&str| {
        word.starts_with("192.0.2.")
            || ["NOERROR,", "NXDOMAIN,", "REFUSED,", "(Prohibited)", "failed."].contains(word)
    };
    text.split_whitespace().filter(is_relevant).collect()
}

/// Writes the zone file `last_byte`, whose name `www` has the address 192.0.2.`last_byte`.
fn write_bind_zone(dir: &Path, last_byte: u8) {
    let text =
        format!("$TTL 300\n@ SOA ns.invalid. h 1 9 9 9 9\n@ NS ns.invalid.\nwww A 192.0.2.{last_byte}\n");
    std::fs::write(dir.join(last_byte.to_string()), text).unwrap();
}

/// Starts BIND with the keys and views of `statements`.
fn start_named(dir: &Path, statements: &str) -> PeerServer {
    let address = free_address();
    let port = address.port();
    let config = format!(
        r#"controls {{ }};
        options {{
            directory "{}"; listen-on port {port} {{ 127.0.0.1; }}; pid-file none; session-keyfile none;
            recursion no; dnssec-validation no; notify no;
        }};
        {statements}"#,
        dir.display()
    );
    let named = PeerServer::start_with_config(ServerKind::Bind, address, dir, config);
    named.wait_for_serial("corp.example", "1");
    wait::until("named has loaded its zones", WAIT_TIMEOUT, || {
        wait::require(named.log().contains("all zones loaded"), || named.log())
    });
    named
}

/// Sends a query from 127.0.0.`client` to both servers.
fn assert_same_verdict(fixture: &ZoneFixture, named: &PeerServer, client: u8, query: &str) {
    let line = format!("-b 127.0.0.{client} +norecurse {query}");
    let args: Vec<&str> = line.split(' ').collect();
    let ours = fixture.server.dig(&args).text;
    let theirs = dig(named.address, &args).text;
    assert!(!verdict(&theirs).is_empty(), "{line}: {theirs}");
    assert_eq!(verdict(&ours), verdict(&theirs), "{line}:\n{ours}\n{theirs}");
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_and_transfers_get_what_bind_gives_them() {
    if !ServerKind::Bind.is_installed() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.finalize_upgrade().await;
    let key = fixture.create_key("root", json!({"name": "lab"})).await;

    // The views overlap in 127.0.0.4, and are created in another order than they are tried.
    let inside = json!({"view": "inside", "match_clients": ["!127.0.0.3", "127.0.0.2/31", "127.0.0.4"], "view_priority": 1, "allow_transfer": ["127.0.0.2"]});
    let lab = json!({"view": "lab", "match_clients": ["127.0.0.4/30"], "transfer_keys": ["lab"], "allow_query": ["!127.0.0.6", "any"]});
    let outside = json!({"allow_transfer": ["127.0.0.0/8"]});
    let closed = json!({"allow_query": ["!127.0.0.8", "127.0.0.8/31"], "allow_transfer": ["127.0.0.3"]});
    let zones = [
        ("corp.example", outside),
        ("corp.example", lab),
        ("corp.example", inside.clone()),
        ("sub.corp.example", inside),
        ("closed.example", closed),
    ];
    let dir = ServerKind::Bind.create_dir(fixture.env.data.path());
    for ((name, options), last_byte) in zones.into_iter().zip(1..) {
        fixture.create_version(name, options, last_byte).await;
        write_bind_zone(&dir, last_byte);
    }
    let secret = secret_of(&key);
    let views = format!(
        r#"key lab {{ algorithm hmac-sha256; secret "{secret}"; }};
        view inside {{
            match-clients {{ !key lab; !127.0.0.3; 127.0.0.2/31; 127.0.0.4; }};
            allow-transfer {{ 127.0.0.2; }};
            zone corp.example {{ type primary; file "3"; }};
            zone sub.corp.example {{ type primary; file "4"; }};
            zone closed.example {{
                type primary; file "5"; allow-query {{ !127.0.0.8; 127.0.0.8/31; }}; allow-transfer {{ 127.0.0.3; }};
            }};
        }};
        view lab {{
            match-clients {{ key lab; 127.0.0.4/30; }};
            zone corp.example {{
                type primary; file "2"; allow-query {{ !127.0.0.6; any; }}; allow-transfer {{ key lab; }};
            }};
            zone closed.example {{ in-view inside; }};
        }};
        view outside {{
            zone corp.example {{ type primary; file "1"; allow-transfer {{ 127.0.0.0/8; }}; }};
            zone closed.example {{ in-view inside; }};
        }};"#
    );
    let named = start_named(&dir, &views);

    let signed_transfer = format!("corp.example AXFR -y {key}");
    for client in 1..=9 {
        for query in [
            "www.corp.example A",
            "www.corp.example A +tcp",
            "www.sub.corp.example A",
            "www.closed.example A",
            "missing.closed.example A +tcp",
            "corp.example AXFR",
            "closed.example AXFR",
            &signed_transfer,
        ] {
            assert_same_verdict(&fixture, &named, client, query);
        }
    }
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_that_the_view_of_its_key_refuses_gets_no_other_version() {
    if !ServerKind::Bind.is_installed() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.finalize_upgrade().await;
    let staff_key = fixture.create_key("root", json!({"name": "staff"})).await;
    let lab_key = fixture.create_key("root", json!({"name": "lab"})).await;

    // These are the options that an import makes of the configuration below. Only `lab` selects its view.
    let staff = json!({"view": "staff", "match_clients": ["127.0.0.2"], "view_priority": 1, "transfer_peer_keys": ["127.0.0.2=staff"]});
    let lab = json!({"view": "lab", "match_clients": ["127.0.0.3"], "transfer_peer_keys": ["127.0.0.4=lab"]});
    let outside = json!({"allow_transfer": ["127.0.0.0/8"]});
    let dir = ServerKind::Bind.create_dir(fixture.env.data.path());
    for (options, last_byte) in [staff, lab, outside].into_iter().zip(1..) {
        fixture.create_version("corp.example", options, last_byte).await;
        write_bind_zone(&dir, last_byte);
    }
    let staff_secret = secret_of(&staff_key);
    let lab_secret = secret_of(&lab_key);
    let views = format!(
        r#"key staff {{ algorithm hmac-sha256; secret "{staff_secret}"; }};
        key lab {{ algorithm hmac-sha256; secret "{lab_secret}"; }};
        view staff {{
            match-clients {{ 127.0.0.2; }};
            zone corp.example {{ type primary; file "1"; allow-transfer {{ key staff; }}; }};
        }};
        view lab {{
            match-clients {{ key lab; 127.0.0.3; }};
            zone corp.example {{ type primary; file "2"; allow-transfer {{ !{{ !127.0.0.4; any; }}; key lab; }}; }};
        }};
        view outside {{
            zone corp.example {{ type primary; file "3"; allow-transfer {{ 127.0.0.0/8; }}; }};
        }};"#
    );
    let named = start_named(&dir, &views);

    for client in 1..=4 {
        for key in [&staff_key, &lab_key] {
            assert_same_verdict(&fixture, &named, client, &format!("corp.example AXFR -y {key}"));
        }
    }
    fixture.server.stop().await;
}

/// Lets a new KSK become ready, and returns the zone for which the health report then asks for a DS.
async fn zone_awaiting_ds(fixture: &ZoneFixture) -> String {
    fixture.server.clock.set_offset(3 * 86_400);
    let tls = fixture.env.pki.identity("service/monitor").client_config();
    let http = hearth_service::http_client::direct_with_tls(&tls)
        .build()
        .unwrap();
    let url = format!("https://{}/internal/health", fixture.server.api);
    wait::until_async("the KSK is ready", WAIT_TIMEOUT, async || {
        let report: Value = http.get(&url).send().await.unwrap().json().await.unwrap();
        let zone = report["awaiting_ds"][0]["zone"].as_str();
        zone.map(str::to_owned).ok_or_else(|| report.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_reach_the_version_that_they_name() {
    let Some(fixture) = create_versions().await else {
        return;
    };
    let www = |client| fixture.answer_for(client, "www.corp.example A");
    assert_eq!([www(1), www(2)], ["192.0.2.1", "192.0.2.2"]);
    for (zone, address) in [
        ("corp.example", "192.0.2.1"),
        ("corp.example@p", "192.0.2.1"),
        (INSIDE, "192.0.2.2"),
    ] {
        let path = format!("/v1/zones/{zone}/file");
        let token = fixture.token("p-admin");
        let file = fixture
            .server
            .call(&fixture.env.pki, "GET", &path, token, None)
            .await;
        assert!(file.body.contains(address), "{zone}: {}", file.body);
    }

    // Each version has its own DNSSEC state.
    let sign = format!("POST /v1/zones/{INSIDE}/dnssec");
    fixture.call("p-admin", &sign, Value::Null, 201).await;
    let is_signed = |client| {
        fixture
            .answer_for(client, "www.corp.example A +dnssec")
            .contains("A 13 3")
    };
    assert_eq!([is_signed(1), is_signed(2)], [false, true]);
    assert_eq!(zone_awaiting_ds(&fixture).await, INSIDE);

    // Among views of equal priority, the older one wins.
    let newer = json!({"view": "all", "match_clients": ["127.0.0.2/31"]});
    fixture.create_version("corp.example", newer, 3).await;
    assert_eq!([www(2), www(3)], ["192.0.2.2", "192.0.2.3"]);
    let patch = "PATCH /v1/zones/corp.example@p:all";
    let change = json!({"view_priority": 99, "match_clients": ["127.0.0.2"]});
    let zone = fixture.call("p-admin", patch, change, 200).await;
    assert_eq!(zone["primary"]["match_clients"], json!(["127.0.0.2/32"]));
    assert_eq!([www(2), www(3)], ["192.0.2.3", "192.0.2.1"]);

    // A plain name never stands for a view, and other clients then find no zone.
    fixture
        .call("p-admin", "DELETE /v1/zones/corp.example", Value::Null, 204)
        .await;
    for request in [
        "DELETE /v1/zones/corp.example",
        "GET /v1/zones/corp.example@p",
        "GET /v1/zones/corp.example@p:no",
    ] {
        fixture.call("p-admin", request, Value::Null, 404).await;
    }
    for zone in ["corp.example", "corp.example@p", "corp.example@p:no"] {
        let error = fixture
            .set_records("p-admin", zone, &["a.corp.example A 192.0.2.9"], 404)
            .await;
        assert_eq!(
            error["error"]["message"],
            format!("this zone has no version `{zone}`")
        );
        assert!(error.to_string().contains(INSIDE), "{error}");
    }
    assert_eq!([www(1), www(2)], ["", "192.0.2.3"]);
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clusters_secondaries_never_get_a_view() {
    let Some(env) = TestCluster::new() else { return };
    let fixture = ZoneFixture::with_config(env, |config| {
        config.flashdns.transfers.allow_networks = vec!["127.0.0.2".to_owned()];
    })
    .await;
    fixture.finalize_upgrade().await;
    let view = json!({"view": "inside", "match_clients": ["127.0.0.2", "127.0.0.3"]});
    fixture.create_version("corp.example", view, 2).await;
    let key = fixture
        .create_key("root", json!({"name": "cluster", "transfer": true}))
        .await;
    let assert_transfers = |expected: &str| {
        for client in [&["-b", "127.0.0.2"][..], &["-b", "127.0.0.3", "-y", &key]] {
            let reply = fixture.server.dig(&[client, &["corp.example", "AXFR"]].concat());
            assert_eq!(verdict(&reply.text), [expected], "{client:?}");
        }
    };
    assert_transfers("failed.");
    fixture.create_version("corp.example", json!({}), 1).await;
    assert_transfers("192.0.2.1");
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alias_whose_target_transfers_cannot_see_is_reported() {
    let Some(fixture) = create_versions().await else {
        return;
    };
    let restricted = json!({"allow_query": ["127.0.0.2"], "approved": true});
    fixture.create_version("hidden.example", restricted, 3).await;
    let transferable = json!({"allow_transfer": ["127.0.0.2"]});
    fixture
        .call("root", &format!("PATCH /v1/zones/{INSIDE}"), transferable, 200)
        .await;
    fixture
        .set_records(
            "root",
            INSIDE,
            &["app.corp.example ALIAS www.hidden.example."],
            200,
        )
        .await;
    wait::until_async("the warning", WAIT_TIMEOUT, async || {
        let request = format!("GET /v1/zones/{INSIDE}");
        let zone = fixture.call("root", &request, Value::Null, 200).await;
        zone.to_string()
            .contains("`www.hidden.example.` has no public address")
    })
    .await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secondary_follows_the_version_that_lists_its_key() {
    let Some(fixture) = create_versions().await else {
        return;
    };
    for kind in ServerKind::ALL.into_iter().filter(|kind| kind.is_installed()) {
        // The secondary's address is outside both the view and `allow_query`.
        let key = fixture.create_key("root", json!({"name": kind.name()})).await;
        let address = free_address();
        let options =
            json!({"transfer_keys": [kind.name()], "notify": [address], "allow_query": ["127.0.0.2"]});
        fixture
            .call("root", &format!("PATCH /v1/zones/{INSIDE}"), options, 200)
            .await;
        let primary = PrimaryConfig {
            address: fixture.server.dns,
            key: kind.name(),
            secret: secret_of(&key),
            zones: &["corp.example"],
            catalog: None,
        };
        let secondary = PeerServer::start(kind, address, fixture.env.data.path(), &primary);
        secondary.wait_for_serial("corp.example", "2");

        let name = format!("{}.corp.example", kind.name());
        fixture
            .set_records("root", INSIDE, &[&format!("{name} A 192.0.2.7")], 200)
            .await;
        let zone = fixture
            .call("root", &format!("GET /v1/zones/{INSIDE}"), Value::Null, 200)
            .await;
        secondary.wait_for_serial("corp.example", &zone["serial"].to_string());
        assert_eq!(dig(address, &[&name, "+short"]).text.trim(), "192.0.2.7");
    }
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_changes_the_version_of_its_key_or_else_of_its_address() {
    let Some(fixture) = create_versions().await else {
        return;
    };
    let unlimited = json!({"name": "any"});
    let inside_only = json!({"name": "inside", "zones": [INSIDE]});
    let outside_only = json!({"name": "outside", "zones": ["corp.example"]});
    let listed = json!({"name": "listed", "listed_only": true});
    let options = json!({"update_keys": ["listed"]});
    fixture
        .call("root", &format!("PATCH /v1/zones/{INSIDE}"), options, 200)
        .await;

    // The last two values are the clients that see the change, when it is sent from 127.0.0.1 and 127.0.0.2.
    for (key, expected) in [
        (unlimited, [1, 2]),
        (inside_only, [2, 2]),
        (outside_only, [1, 1]),
        (listed, [2, 2]),
    ] {
        let label = key["name"].as_str().unwrap().to_owned();
        let key = fixture.create_key("p-admin", key).await;
        for (sender, reader) in (1..).zip(expected) {
            let name = format!("{label}{sender}.corp.example");
            let script =
                format!("local 127.0.0.{sender}\nzone corp.example\nupdate add {name} 60 A 192.0.2.9");
            fixture.assert_update_accepted(&key, &script);
            let sees = |client: &u8| !fixture.answer_for(*client, &name).is_empty();
            assert_eq!(Vec::from_iter((1..=2).filter(sees)), [reader], "{name}");
        }
    }
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_project_shadows_another_through_a_view() {
    let Some(fixture) = create_versions().await else {
        return;
    };
    let view = json!({"view": "mine", "match_clients": ["any"], "view_priority": 0});
    fixture.create_version("only.view.example", view.clone(), 3).await;
    for (name, options, status) in [
        ("corp.example", &view, 409),
        ("www.corp.example", &view, 403),
        ("only.view.example", &json!({}), 409),
        ("www.only.view.example", &json!({}), 403),
        ("view.example", &view, 403),
        ("hearth.internal", &view, 409),
        ("com", &view, 403),
        // A private zone of that name is harmless while it stays private.
        ("only.view.example", &json!({"visibility": "private"}), 201),
    ] {
        let zone = json!({"name": name, "options": options});
        fixture.call("q-admin", "POST /v1/zones", zone, status).await;
    }
    let publish = json!({"visibility": "public"});
    fixture
        .call("q-admin", "PATCH /v1/zones/only.view.example@q", publish, 409)
        .await;
    // Another project's versions look like a zone that does not exist.
    let absent = fixture
        .call("q-admin", "GET /v1/zones/absent.example@p", Value::Null, 404)
        .await;
    for zone in [INSIDE, "corp.example", "corp.example@p:no"] {
        let error = fixture
            .call("q-admin", &format!("GET /v1/zones/{zone}"), Value::Null, 404)
            .await;
        assert_eq!(error["error"]["message"], absent["error"]["message"], "{zone}");
        assert!(!error.to_string().contains("inside"), "{error}");
    }
    let secondary = json!({"name": "only.view.example", "primaries": [fixture.server.dns]});
    fixture.call("root", "POST /v1/zones", secondary, 409).await;

    // Without approval, a view does not change what the nodes resolve.
    let zone = json!({"name": "bank.example", "options": view});
    fixture.create_zone("q-admin", zone).await;
    assert_eq!(fixture.server.dig(&["bank.example", "SOA"]).status, "NXDOMAIN");
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_options_are_refused() {
    let Some(fixture) = create_versions().await else {
        return;
    };
    for (options, status, message) in [
        (json!({}), 409, "already exists"),
        (json!({"view": "inside", "match_clients": ["any"]}), 409, INSIDE),
        (json!({"view": "v"}), 400, "needs `match_clients`"),
        (
            json!({"view": "a:b", "match_clients": ["any"]}),
            400,
            "invalid view name",
        ),
        (json!({"match_clients": ["any"]}), 400, "only to a zone in a view"),
        (
            json!({"view": "v", "match_clients": ["localnets"]}),
            400,
            "`localnets` is not",
        ),
        (json!({"allow_query": vec!["any"; 257]}), 400, "at most 256"),
        (
            json!({"view": "v", "match_clients": ["any"], "visibility": "private"}),
            400,
            "private",
        ),
        (
            json!({"view": "v", "match_clients": ["any"], "producer": "project"}),
            400,
            "catalog",
        ),
    ] {
        let zone = json!({"name": "corp.example", "options": options});
        let error = fixture.call("p-admin", "POST /v1/zones", zone, status).await;
        assert!(error.to_string().contains(message), "{error}");
    }
    for (zone, options) in [
        ("corp.example", json!({"view": "v", "match_clients": ["any"]})),
        (INSIDE, json!({"view": "v"})),
        (INSIDE, json!({"match_clients": []})),
        (INSIDE, json!({"visibility": "private"})),
    ] {
        fixture
            .call("p-admin", &format!("PATCH /v1/zones/{zone}"), options, 400)
            .await;
    }
    let options = json!({"view": "v", "match_clients": ["any"]});
    let secondary = json!({"name": "copy.example", "primaries": [fixture.server.dns], "options": options});
    fixture.call("root", "POST /v1/zones", secondary, 400).await;

    for number in 2..=17 {
        let options = json!({"view": format!("v{number}"), "match_clients": ["none"]});
        let status = if number <= 16 { 201 } else { 429 };
        let zone = json!({"name": "corp.example", "options": options});
        fixture.call("p-admin", "POST /v1/zones", zone, status).await;
    }
    fixture.server.stop().await;
}
