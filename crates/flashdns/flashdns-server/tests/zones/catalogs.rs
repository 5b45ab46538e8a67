//! The catalog zones (RFC 9432) that FlashDNS produces.
//!
//! The option `producer` makes a zone a catalog, and sets its scope. The scope `project` lists the project's
//! public zones, except those whose option `member_of` names another catalog. The scope `assigned` lists only
//! the zones whose `member_of` names this catalog. Whoever may transfer a catalog may also transfer its
//! members.
//!
//! The fixture has the projects `p` and `q`, administered by the users `p-admin` and `q-admin`. The user
//! `root` administers the cluster. A number at the end of a request is the expected HTTP status. In these
//! tests, catalogs end in `.invalid` and members in `.test`.

use std::time::Duration;

use chainfire_client::{Op, Txn};
use flashdns_nameserver::{catalog_zone, store::primary};
use serde_json::{Value, json};
use test_env::wait;

use super::{ZoneFixture, powerdns_api_key, secret_of};
use crate::{
    common::{WAIT_TIMEOUT, dig_until, wait_for_zones, wire},
    secondaries::{self, PeerServer, ServerKind, records},
};

/// Waits until `catalog` lists exactly the zones in `expected`, which omits the suffix `.test.`.
///
/// The server also rebuilds all catalogs periodically. The timeout is shorter than that interval, which
/// proves that the change itself updated the catalog.
fn wait_for_members(fixture: &ZoneFixture, catalog: &str, expected: &[&str]) {
    wait::until(&format!("{catalog} lists {expected:?}"), WAIT_TIMEOUT / 2, || {
        let catalog_records = records(fixture.server.dns, catalog, &[]);
        let mut members: Vec<&str> = catalog_records
            .iter()
            .filter_map(|line| line.split_once(" ptr "))
            .filter_map(|(_, member)| member.strip_suffix(".test."))
            .collect();
        members.sort_unstable();
        let is_catalog_transferred = !catalog_records.is_empty();
        wait::require(members == expected && is_catalog_transferred, || {
            format!("{catalog_records:#?}")
        })
    });
}

async fn patch_zone(fixture: &ZoneFixture, user: &str, zone: &str, body: Value, status: u16) {
    fixture
        .call(user, &format!("PATCH /v1/zones/{zone}"), body, status)
        .await;
}

/// Returns whether 127.0.0.1 gets `zone` by AXFR without a key.
fn is_transferable(fixture: &ZoneFixture, zone: &str) -> bool {
    !records(fixture.server.dns, zone, &[]).is_empty()
}

/// Returns the Chainfire prefix of all heads. A *head* is the entry with a zone's settings.
fn heads_prefix() -> String {
    primary::head_key("")
}

/// Makes a zone unreadable by corrupting its head. Returns the transaction that repairs it.
async fn corrupt_head(fixture: &ZoneFixture, zone: &str) -> Txn {
    let store = &fixture.env.store;
    let heads = store.list(heads_prefix()).await.unwrap().kvs;
    let head = heads
        .iter()
        .find(|kv| primary::Head::parse(&kv.value).unwrap().name.to_string() == zone)
        .unwrap();
    let key = head.key_text().into_owned();
    let invalid_json = "{";
    store
        .txn(Txn::new().then([Op::put(&key, invalid_json)]))
        .await
        .unwrap();
    Txn::new().then([Op::put(key, &head.value)])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_lists_and_allows_transfers_of_only_its_members() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    // A second server maintains the same catalogs concurrently.
    let second = fixture.start_second_server().await;
    check_catalog_scopes(&fixture).await;
    check_member_assignment(&fixture).await;
    check_catalog_from_powerdns_api(&fixture).await;
    check_unreadable_zone_stays_listed(&fixture).await;
    second.stop().await;
    fixture.server.stop().await;
}

/// A catalog with the scope `project` lists its project's public zones; an `assigned` one starts empty.
async fn check_catalog_scopes(fixture: &ZoneFixture) {
    fixture.create_zone("p-admin", json!({"name": "a.test"})).await;
    for (name, scope) in [("all.invalid", "project"), ("some.invalid", "assigned")] {
        fixture
            .create_zone(
                "p-admin",
                json!({"name": name, "options": {"producer": scope, "allow_transfer": ["127.0.0.1"]}}),
            )
            .await;
    }
    fixture.create_zone("q-admin", json!({"name": "q.test"})).await;
    fixture
        .create_zone(
            "p-admin",
            json!({"name": "private.test", "options": {"visibility": "private"}}),
        )
        .await;
    fixture.create_zone("p-admin", json!({"name": "b.test"})).await;
    wait_for_members(fixture, "all.invalid", &["a", "b"]);
    wait_for_members(fixture, "some.invalid", &[]);
    assert!(is_transferable(fixture, "a.test"));
    assert!(!is_transferable(fixture, "q.test"));
    assert!(!is_transferable(fixture, "private.test"));
}

/// Continues with the zones of `check_catalog_scopes`: `all.invalid` lists `a.test` and `b.test`, and
/// `some.invalid` is empty.
async fn check_member_assignment(fixture: &ZoneFixture) {
    // Neither another project's zone nor a private zone can join the catalog.
    let join_some_catalog = || json!({"member_of": "some.invalid"});
    patch_zone(fixture, "q-admin", "q.test", join_some_catalog(), 400).await;
    patch_zone(fixture, "p-admin", "private.test", join_some_catalog(), 400).await;
    // An existing zone cannot become a catalog.
    patch_zone(fixture, "p-admin", "a.test", json!({"producer": "project"}), 400).await;
    // A member cannot be added by writing its PTR record.
    fixture
        .set_records(
            "p-admin",
            "all.invalid",
            &["x.zones.all.invalid PTR q.test."],
            400,
        )
        .await;

    // An assigned zone is listed only in its own catalog.
    patch_zone(fixture, "p-admin", "b.test", join_some_catalog(), 200).await;
    wait_for_members(fixture, "all.invalid", &["a"]);
    wait_for_members(fixture, "some.invalid", &["b"]);

    // With the scope `project`, `some.invalid` also lists the unassigned `a.test`.
    patch_zone(
        fixture,
        "p-admin",
        "some.invalid",
        json!({"producer": "project"}),
        200,
    )
    .await;
    wait_for_members(fixture, "some.invalid", &["a", "b"]);

    // `b.test` stays assigned to the deleted catalog, and `a.test` becomes private. No catalog lists them
    // then, so they can no longer be transferred.
    fixture
        .call("p-admin", "DELETE /v1/zones/some.invalid", Value::Null, 204)
        .await;
    patch_zone(
        fixture,
        "p-admin",
        "a.test",
        json!({"visibility": "private"}),
        200,
    )
    .await;
    wait_for_members(fixture, "all.invalid", &[]);
    assert!(!is_transferable(fixture, "a.test"));
    assert!(!is_transferable(fixture, "b.test"));
}

/// Catalogs and their members can also be created through the PowerDNS API.
async fn check_catalog_from_powerdns_api(fixture: &ZoneFixture) {
    let key = fixture.create_key("p-admin", json!({"name": "k"})).await;
    for zone in [
        json!({"name": "pdns.invalid.", "kind": "Producer", "catalog": ""}),
        json!({"name": "c.test.", "kind": "Master", "catalog": "pdns.invalid."}),
    ] {
        let request = fixture.env.pki.browser().post(format!(
            "https://{}/api/v1/servers/localhost/zones",
            fixture.server.api
        ));
        let response = request
            .header("x-api-key", powerdns_api_key(&key))
            .json(&zone)
            .send()
            .await
            .unwrap();
        let created_zone: Value = response.json().await.unwrap();
        assert!(
            created_zone["kind"] == zone["kind"] && created_zone["catalog"] == zone["catalog"],
            "{created_zone}"
        );
    }
    patch_zone(
        fixture,
        "p-admin",
        "pdns.invalid",
        json!({"allow_transfer": ["127.0.0.1"]}),
        200,
    )
    .await;
    wait_for_members(fixture, "pdns.invalid", &["c"]);
}

/// An unreadable zone must stay in the catalog, because secondaries would otherwise delete it. Expects that
/// `pdns.invalid` lists `c.test`. Adding `d.test` makes the server rewrite that catalog.
async fn check_unreadable_zone_stays_listed(fixture: &ZoneFixture) {
    let repair = corrupt_head(fixture, "c.test.").await;
    let member = json!({"name": "d.test", "options": {"member_of": "pdns.invalid"}});
    fixture.create_zone("p-admin", member).await;
    wait_for_members(fixture, "pdns.invalid", &["c", "d"]);
    fixture.env.store.txn(repair).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_catalog_includes_approved_zones() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    // The cluster's catalog lists only zones that a cluster administrator has approved. `a.test` is approved
    // from the start, because `root` creates it. `q.test` is not.
    fixture
        .create_zone("root", json!({"name": "a.test", "project": "p"}))
        .await;
    fixture.create_zone("q-admin", json!({"name": "q.test"})).await;

    // Restart the server with a catalog of the whole cluster. A plain socket receives the NOTIFY messages.
    fixture.server.stop().await;
    let secondary = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    secondary.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let transfers = &mut fixture.config.flashdns.transfers;
    transfers.catalog_zone = Some("catalog.invalid".to_owned());
    transfers.include_primary_zones = true;
    transfers.allow_networks = vec!["127.0.0.1".to_owned()];
    transfers.notify = vec![secondary.local_addr().unwrap()];
    transfers.source_addresses = vec![[127, 0, 0, 7].into()];
    fixture.server = fixture
        .env
        .serve_config(&fixture.config, Some(fixture.iam.authorizer()))
        .await;
    wait_for_members(&fixture, "catalog.invalid", &["a"]);

    // Wait for the NOTIFY for `a.test`. Every NOTIFY must come from the configured source address.
    let a_test_on_the_wire = b"\x01a\x04test\0";
    let mut notify = [0; 512];
    loop {
        let (_, sender) = secondary.recv_from(&mut notify).unwrap();
        assert_eq!(sender.ip().to_string(), "127.0.0.7");
        let question = &notify[wire::HEADER_BYTES..];
        if question.starts_with(a_test_on_the_wire) {
            break;
        }
    }

    // The catalog follows an approval and a deletion.
    fixture
        .call("root", "PATCH /v1/zones/q.test", json!({"approved": true}), 200)
        .await;
    fixture
        .call("root", "DELETE /v1/zones/a.test", Value::Null, 204)
        .await;
    wait_for_members(&fixture, "catalog.invalid", &["q"]);

    // While a zone is unreadable, the catalog is not transferred at all.
    let repair = corrupt_head(&fixture, "q.test.").await;
    wait::until("the catalog is withheld", WAIT_TIMEOUT, || {
        let catalog_records = records(fixture.server.dns, "catalog.invalid", &[]);
        wait::require(catalog_records.is_empty(), || format!("{catalog_records:#?}"))
    });
    fixture.env.store.txn(repair).await.unwrap();
    wait_for_members(&fixture, "catalog.invalid", &["q"]);
    fixture.server.stop().await;
}

/// Copies the zone `original` to each of `names` by writing directly to Chainfire, 50 zones per transaction.
/// A zone is stored under a random ID, as a head with its settings and as runs, which are batches of records.
async fn copy_zone(fixture: &ZoneFixture, original: &str, names: &[String]) {
    let store = &fixture.env.store;
    let head_entries = store.list(heads_prefix()).await.unwrap().kvs;
    let original_name = format!("{original}.");
    let (original_key, mut head) = head_entries
        .iter()
        .map(|kv| (kv.key_text(), primary::Head::parse(&kv.value).unwrap()))
        .find(|(_, head)| head.name.to_string() == original_name)
        .unwrap();
    // A head's key ends with the zone's ID.
    let original_id = original_key.rsplit('/').next().unwrap();
    let runs = store.list(primary::runs_prefix(original_id)).await.unwrap().kvs;
    for batch in names.chunks(50) {
        // As the server does for a new zone, write the key that signals a change of the set of zones.
        let mut puts = vec![Op::put(primary::REGISTRY_KEY, "")];
        for name in batch {
            let id = primary::new_id().unwrap();
            head.name = name.parse().unwrap();
            for run in &runs {
                let copy_key = run.key_text().replacen(original_id, &id, 1);
                puts.push(Op::put(copy_key, run.value.clone()));
            }
            puts.push(Op::put(
                primary::head_key(&id),
                serde_json::to_vec(&head).unwrap(),
            ));
        }
        store.txn(Txn::new().then(puts)).await.unwrap();
    }
}

/// Returns the CPU time of this process, which runs both the server and its client.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit(") ").next().unwrap().split(' ');

    // After the command's name, `utime` and `stime` are the 12th and 13th fields, in ticks of 10 ms.
    let user_and_system = fields.skip(11).take(2);
    let ticks: u64 = user_and_system.map(|field| field.parse::<u64>().unwrap()).sum();
    Duration::from_millis(10 * ticks)
}

#[tokio::test(flavor = "multi_thread")]
async fn knot_replicates_a_project_with_many_zones() {
    if !ServerKind::Knot.is_installed() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let client = fixture.env.pki.browser();
    let knot_address = secondaries::free_address();
    // Sends a POST to `/v1/zones` plus `path`. Unlike `fixture.call`, it reuses one HTTP client, so that TLS
    // handshakes do not count towards the measured CPU time.
    let post = async |path: &str, body: Value| {
        let request = client.post(format!("https://{}/v1/zones{path}", fixture.server.api));
        let response = request
            .bearer_auth(fixture.token("root").unwrap())
            .json(&body)
            .send()
            .await
            .unwrap();
        assert_eq!(response.status().as_u16(), 201, "{:?}", response.text().await);
    };
    let create_zone = async |body: Value| post("", body).await;

    // Create the catalog, which Knot's key may transfer, and the first zone.
    let key = fixture.create_key("root", json!({"name": "knot"})).await;
    let catalog_options = json!({"producer": "project", "transfer_keys": ["knot"]});
    create_zone(json!({"name": "catalog.invalid", "project": "p", "options": catalog_options})).await;
    // The first size is for a normal run, and the second for `./test --full`.
    let zone_count = test_env::size(100, 10_000);
    let measured_changes = test_env::size(5, 100_u32);
    let zones: Vec<String> = (0..zone_count).map(|n| format!("z{n}.test")).collect();
    create_zone(json!({"name": zones[0], "project": "p"})).await;

    // Grow the project to a tenth of the zones, then to all, and print the cost of a change at each size.
    for (previous_size, size) in [(1, zone_count / 10), (zone_count / 10, zone_count)] {
        // Copying is faster than the API, so only the last zone is created through the API.
        let last_zone = &zones[size - 1];
        copy_zone(&fixture, &zones[0], &zones[previous_size..size - 1]).await;
        create_zone(json!({"name": last_zone, "project": "p"})).await;

        // Wait until the catalog has the PTR record that lists the last zone.
        let (ptr_name, _) =
            catalog_zone::member(&"catalog.invalid".parse().unwrap(), &last_zone.parse().unwrap()).unwrap();
        dig_until(fixture.server.dns, &[&ptr_name.to_string(), "PTR"], |reply| {
            reply.answer.len() == 1
        })
        .await;

        let before = cpu_time();
        for n in 0..measured_changes {
            post(
                &format!("/{last_zone}/records"),
                json!({"name": format!("h{n}.{last_zone}"), "type": "A", "data": "192.0.2.1"}),
            )
            .await;
        }
        println!(
            "CPU time of a change beside {size} zones: {:?}",
            (cpu_time() - before) / measured_changes
        );
    }

    // Knot is configured with only the catalog, and must find the zones through it.
    let primary = secondaries::PrimaryConfig {
        address: fixture.server.dns,
        key: "knot",
        secret: secret_of(&key),
        zones: &[],
        catalog: Some("catalog.invalid."),
    };
    let dir = tempfile::tempdir().unwrap();
    let knot = PeerServer::start(ServerKind::Knot, knot_address, dir.path(), &primary);
    knot.wait_for_serial("z0.test", "1");

    // Once the catalog notifies Knot, Knot must have all zones and follow a change of a member.
    fixture
        .call(
            "root",
            "PATCH /v1/zones/catalog.invalid",
            json!({"notify": [knot_address]}),
            200,
        )
        .await;
    wait_for_zones("on Knot", knot_address, &zones);
    fixture
        .set_records("root", "z0.test", &["new.z0.test A 192.0.2.2"], 200)
        .await;
    dig_until(knot_address, &["new.z0.test"], |reply| reply.answer.len() == 1).await;
    fixture.server.stop().await;
}
