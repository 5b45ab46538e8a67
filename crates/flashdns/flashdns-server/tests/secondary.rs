//! Tests of FlashDNS as a secondary of NSD, Knot and BIND: initial transfers, changes, expiry, catalogs and
//! promotion.
//!
//! Each of these primaries serves two zones: a long-lived one that the tests change, and a short-lived one
//! that expires two seconds after its last refresh.

use std::{
    collections::HashMap,
    io::Write,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
};

use crate::common;
use crate::common::{
    Response, RunningServer, TestCluster, WAIT_TIMEOUT, dig, dig_until, installed, skip, wire,
};
use crate::primaries::{KNOT_CATALOG, Primary, zones};
use crate::secondaries;
use crate::secondaries::{ServerKind, records};
use flashdns_core::{
    Catalog, DnsName, Rtype, Snapshot, Transport, answer,
    transfer::{self, Transfer},
    zonefile::ZoneFile,
};
use flashdns_server::Config;
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};
use test_env::wait;

/// The name and secret of the TSIG key that FlashDNS shares with the primaries.
const KEY: &str = "shared.example.";
const SECRET: &str = "c29tZSBzZWNyZXQgdGhhdCB0d28gcGFydGllcyBrbm93";
/// Nothing listens on this address.
const UNREACHABLE_PRIMARY: &str = "127.0.0.1:1";

// Labels of the metric `flashdns_refreshes_total`.
const OUTCOME_INCREMENTAL: &str = "changes";
const OUTCOME_FAILED: &str = "failed";

struct SecondaryFixture {
    cluster: TestCluster,
    config: Config,
    iam: TestWorld,
    server: RunningServer,
    root_token: String,
}

impl SecondaryFixture {
    async fn new() -> Option<Self> {
        if !installed("nsupdate") {
            skip("nsupdate is not installed (apt install bind9-dnsutils)");
            return None;
        }
        let cluster = TestCluster::new()?;
        cluster.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let user = iam.user("root").unwrap();
        iam.bind(user, Role::Admin, Node::Root);
        let root_token = iam.dns_keys_token(user).unwrap();
        let mut config = cluster.config(cluster.data.path().to_owned());
        let seal_key_path = cluster.pki.dir.path().join("seal.key");
        std::fs::write(&seal_key_path, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal_key_path);
        config.flashdns.transfers.allow_networks = vec!["127.0.0.0/8".to_owned()];
        config.flashdns.listen_dns = vec![secondaries::free_address()];
        let server = cluster.serve_config(&config, Some(iam.authorizer())).await;
        server.wait_until_serving().await;
        Some(Self {
            cluster,
            config,
            iam,
            server,
            root_token,
        })
    }

    /// Stops the server, and starts it again with the same data directory and DNS address.
    async fn restart(mut self) -> Self {
        self.server.stop().await;
        self.server = self
            .cluster
            .serve_config(&self.config, Some(self.iam.authorizer()))
            .await;
        self
    }

    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Response {
        self.server
            .call(&self.cluster.pki, method, path, Some(&self.root_token), body)
            .await
    }

    /// Returns the number of zone refreshes that had this outcome.
    async fn refresh_count(&self, outcome: &str) -> u64 {
        let name = format!("flashdns_refreshes_total{{outcome=\"{outcome}\"}}");
        self.server.metric(&self.cluster.pki, &name).await
    }

    /// Waits until this server's copy of `zone` equals the primary's.
    async fn wait_until_in_sync(&self, zone: &str, primary: &Primary) {
        wait::until_async(&format!("{zone} matches the primary"), WAIT_TIMEOUT, async || {
            let primary_records = records(primary.server.address, zone, &["-y", primary.key()]);
            let local_records = records(self.server.dns, zone, &[]);
            // The minimum length rules out that both transfers failed and returned nothing.
            wait::require(
                primary_records == local_records && local_records.len() > 2,
                || {
                    format!(
                        "{local_records:?}, not {primary_records:?}\n{}",
                        primary.server.log()
                    )
                },
            )
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn secondary_zones_follow_their_primaries_and_expire() {
    let kinds: Vec<ServerKind> = ServerKind::ALL
        .into_iter()
        .filter(|kind| kind.is_installed())
        .collect();
    let Some(fixture) = SecondaryFixture::new().await else {
        return;
    };
    let key = json!({"name": KEY, "secret": SECRET});
    assert_eq!(fixture.call("POST", "/v1/keys", Some(key)).await.status, 201);
    let dir = tempfile::tempdir().unwrap();
    let mut primaries = Vec::new();
    for kind in &kinds {
        let primary = Primary::start(*kind, dir.path(), fixture.server.dns, KEY, SECRET);
        for name in zones(*kind) {
            let addresses = [UNREACHABLE_PRIMARY.to_owned(), primary.server.address.to_string()];
            let zone = json!({"name": name, "primaries": addresses, "key": KEY});
            let Response { status, body: text } = fixture.call("POST", "/v1/zones", Some(zone.clone())).await;
            assert_eq!(status, 201, "{text}");
            assert_eq!(fixture.call("POST", "/v1/zones", Some(zone)).await.status, 409);
        }
        primaries.push(primary);
    }
    check_initial_transfers(&fixture, &primaries).await;
    check_changes_are_transferred(&fixture, &mut primaries, &kinds).await;

    // A secondary zone is read-only, and is listed with the time of its last refresh.
    let Some(primary) = primaries.first() else { return };
    let [long_lived, _] = zones(primary.server.kind);
    let record = json!({"name": format!("x.{long_lived}"), "type": "A", "data": "192.0.2.9"});
    let path = format!("/v1/zones/{long_lived}/records");
    let Response { status, body: text } = fixture.call("POST", &path, Some(record)).await;
    assert!(
        status == 412 && text.contains("is a secondary zone"),
        "{status} {text}"
    );
    let text = fixture.call("GET", "/v1/zones", None).await.body;
    let listed: Value = serde_json::from_str(&text).unwrap();
    let listed_zones = listed["zones"].as_array().unwrap();
    let refreshed_zones = listed_zones
        .iter()
        .filter(|zone| zone["kind"] == "secondary" && zone["copy"]["refreshed_s"].is_u64());
    assert_eq!(refreshed_zones.count(), 2 * kinds.len(), "{text}");

    // Stop all primaries. Zones that have not expired are still served, even after a restart; expired zones
    // are refused.
    drop(primaries);
    let fixture = fixture.restart().await;
    let server = &fixture.server;
    check_expiry_without_primaries(server, &kinds).await;

    // A deleted zone is no longer served.
    for zone in kinds.iter().flat_map(|kind| zones(*kind)) {
        let deletion = fixture.call("DELETE", &format!("/v1/zones/{zone}"), None).await;
        assert_eq!(deletion.status, 204, "{}", deletion.body);
        assert_eq!(dig(server.dns, &[&zone, "SOA"]).status, "REFUSED");
    }
    fixture.server.stop().await;
}

async fn check_initial_transfers(fixture: &SecondaryFixture, primaries: &[Primary]) {
    for primary in primaries {
        for zone in zones(primary.server.kind) {
            fixture.wait_until_in_sync(&zone, primary).await;
            let www = fixture.server.dig(&[&format!("www.{zone}"), "A"]);
            assert_eq!(www.answer.len(), 1, "{}", www.text);
            assert_eq!(www.flags, "qr aa rd", "{}", www.text);
        }
    }
}

async fn check_changes_are_transferred(
    fixture: &SecondaryFixture,
    primaries: &mut [Primary],
    kinds: &[ServerKind],
) {
    // The changes must arrive through NOTIFY, because the SOA's refresh interval is an hour.
    let before = fixture.refresh_count(OUTCOME_INCREMENTAL).await;
    for address in ["192.0.2.2", "192.0.2.3"] {
        for primary in primaries.iter_mut() {
            primary.set_www_address(address);
            let [zone, _] = zones(primary.server.kind);
            dig_until(fixture.server.dns, &[&format!("www.{zone}"), "A"], |answer| {
                answer.answer.iter().any(|line| line.ends_with(address))
            })
            .await;
            fixture.wait_until_in_sync(&zone, primary).await;
        }
    }

    // Knot and BIND each send the two changes by IXFR. NSD sends the whole zone.
    let ixfr_primaries = kinds.iter().filter(|kind| **kind != ServerKind::Nsd).count();
    let expected_transfers = 2 * ixfr_primaries as u64;

    // The metric is raised only after the transferred records are served, so wait for it. The result of the
    // wait is ignored, because the assertion below reports a timeout.
    let mut transfers = 0;
    let _ = wait::try_until_async("the changes arrive", WAIT_TIMEOUT, async || {
        transfers = fixture.refresh_count(OUTCOME_INCREMENTAL).await - before;
        transfers >= expected_transfers
    })
    .await;
    println!("{transfers} incremental transfers");
    assert!(transfers >= expected_transfers, "{transfers}");
}

/// Expects that `www` has the last address that [`check_changes_are_transferred`] set.
async fn check_expiry_without_primaries(server: &RunningServer, kinds: &[ServerKind]) {
    for kind in kinds {
        let [long_lived, short_lived] = zones(*kind);
        dig_until(server.dns, &[&format!("www.{long_lived}"), "A"], |answer| {
            answer.answer.iter().any(|line| line.ends_with("192.0.2.3"))
        })
        .await;
        dig_until(server.dns, &[&short_lived, "SOA"], |answer| {
            answer.status == "REFUSED"
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_secondary_zones_and_failed_transfers_are_reported() {
    let Some(fixture) = SecondaryFixture::new().await else {
        return;
    };
    fixture.iam.project("p").unwrap();
    check_invalid_zones_are_refused(&fixture).await;
    check_failed_transfer_is_listed(&fixture).await;
    check_unexpected_notify_is_rejected(&fixture);
    fixture.server.stop().await;
}

async fn check_invalid_zones_are_refused(fixture: &SecondaryFixture) {
    for (zone, expected_message) in [
        (
            json!({"name": "a..b", "primaries": ["192.0.2.1"]}),
            "invalid zone name",
        ),
        (
            json!({"name": "x.p.hearth.internal", "primaries": [UNREACHABLE_PRIMARY]}),
            "overlaps",
        ),
        (
            json!({"name": "77.10.in-addr.arpa", "primaries": [UNREACHABLE_PRIMARY]}),
            "overlaps",
        ),
        (json!({"name": "a.example", "primaries": []}), "1 to 8"),
        (
            json!({"name": "a.example", "primaries": ["ns.example"]}),
            "not an address",
        ),
        (
            json!({"name": "a.example", "primaries": ["192.0.2.1"], "key": "k"}),
            "no key",
        ),
    ] {
        let Response { status, body: text } = fixture.call("POST", "/v1/zones", Some(zone)).await;
        assert!(
            status == 400 && text.contains(expected_message),
            "{status} {text}"
        );
    }
}

/// The zone list reports an unreachable primary.
async fn check_failed_transfer_is_listed(fixture: &SecondaryFixture) {
    let zone = json!({"name": "a.example", "primaries": [UNREACHABLE_PRIMARY]});
    assert_eq!(fixture.call("POST", "/v1/zones", Some(zone)).await.status, 201);
    wait::until_async("the failure is shown", WAIT_TIMEOUT, async || {
        let text = fixture.call("GET", "/v1/zones", None).await.body;
        wait::require(text.contains("cannot connect to 127.0.0.1:1"), || text)
    })
    .await;
    assert!(fixture.refresh_count(OUTCOME_FAILED).await > 0);
}

/// A NOTIFY from a host that is not a primary gets REFUSED, and one for an unknown zone gets NOTAUTH. Expects
/// the secondary zone `a.example`, whose primary is 127.0.0.1.
fn check_unexpected_notify_is_rejected(fixture: &SecondaryFixture) {
    let socket = std::net::UdpSocket::bind("127.0.0.2:0").unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let send_notify = |zone: &str| {
        let mut message = wire::query(0xbeef, zone, Rtype::SOA);
        // Turn the query into a NOTIFY. The opcode is in bits 3 to 6 of the third byte.
        message[2] = wire::OPCODE_NOTIFY << 3;
        socket.send_to(&message, fixture.server.dns).unwrap();
        let mut reply = [0; 512];
        let length = socket.recv(&mut reply).unwrap();
        assert!(length >= wire::HEADER_BYTES && wire::is_response_to(wire::OPCODE_NOTIFY, &reply));
        wire::rcode(&reply)
    };
    assert_eq!(send_notify("a.example"), wire::REFUSED);
    assert_eq!(send_notify("b.example"), wire::NOTAUTH);
}

/// Starts a primary with one zone, in which `www` has `address`. The refresh interval is one second.
fn serve_one_zone(zone: &str, serial: u32, address: &str) -> SocketAddr {
    let refresh_s = 1;
    serve_zones(serial, refresh_s, &[(zone, &format!("www A {address}"))])
}

/// Starts a minimal TCP primary for `zones`, which are pairs of a name and the records besides SOA and NS.
pub(crate) fn serve_zones(serial: u32, refresh_s: u32, zones: &[(&str, &str)]) -> SocketAddr {
    let build_snapshot = |(zone, records): &(&str, &str)| {
        let text = format!("$TTL 60\n@ SOA ns h {serial} {refresh_s} 1 600 5\n@ NS ns.invalid.\n{records}\n");
        let apex = zone.parse().unwrap();
        // `Catalog` is the in-memory store of records here, not a catalog zone.
        let mut record_store = Catalog::small();
        ZoneFile::read(&text, &apex)
            .unwrap()
            .add_to(&mut record_store)
            .unwrap();
        (apex, record_store.snapshot(serial))
    };
    let snapshots: Arc<HashMap<DnsName, Snapshot>> = Arc::new(zones.iter().map(build_snapshot).collect());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let snapshots = snapshots.clone();
            std::thread::spawn(move || {
                // Answer queries until the client closes the connection.
                while answer_one_query(&mut stream, &snapshots).is_ok() {}
            });
        }
    });
    address
}

/// Reads one query or transfer request for a zone's apex, and answers it from that zone's snapshot.
fn answer_one_query(stream: &mut TcpStream, snapshots: &HashMap<DnsName, Snapshot>) -> std::io::Result<()> {
    let query = wire::read_framed(stream)?;
    let question = &query[wire::HEADER_BYTES..];
    let name_length = flashdns_core::name::wire_len(question).unwrap();
    let snapshot = &snapshots[&question[..name_length]];
    let mut reply = Vec::new();
    let mut send = |reply: &[u8]| {
        stream.write_all(&u16::try_from(reply.len()).unwrap().to_be_bytes())?;
        stream.write_all(reply)
    };
    let Some(parsed_transfer) = transfer::parse_request(&query) else {
        // This is an ordinary query.
        answer(snapshot, &query, Transport::Tcp, &mut reply);
        return send(&reply);
    };

    // Without a journal of changes, every transfer sends the whole zone.
    let request = parsed_transfer.unwrap();
    let journal_steps = None;
    // The time is used only for signatures, and these zones are not signed.
    let now_s = 0;
    let started = Transfer::start(snapshot.clone(), &request, journal_steps, &query, now_s).unwrap();
    let (mut transfer, mut changes) = started.unwrap();
    let max_message_bytes = 65_535;
    while transfer.next(&mut changes, max_message_bytes, &mut reply) {
        send(&reply)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_zone_is_transferred_again_and_newest_primary_wins() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    let has_address = |address: &'static str| {
        move |answer: &common::DigOutput| answer.answer.iter().any(|line| line.ends_with(address))
    };
    let serial = 7;
    // Configures a secondary zone directly in Chainfire, which also works while no server runs.
    let store_secondary_zone = async |zone: &str, primaries: &[SocketAddr]| {
        let value = json!({"version": 1, "primaries": primaries, "key": null}).to_string();
        cluster
            .store
            .put(format!("/flashdns/v1/secondary/{zone}."), value)
            .await
            .unwrap();
    };

    // `again.example` will be deleted and created again.
    store_secondary_zone(
        "again.example",
        &[serve_one_zone("again.example", serial, "192.0.2.1")],
    )
    .await;

    // `both.example` has two primaries. The first has an old serial, and keeps reporting that nothing has
    // changed. The server must take the zone from the second.
    let two_primaries = [
        serve_one_zone("both.example", serial, "192.0.2.1"),
        serve_one_zone("both.example", serial + 1, "192.0.2.3"),
    ];
    store_secondary_zone("both.example", &two_primaries).await;
    let server = cluster.serve().await;
    dig_until(server.dns, &["www.again.example", "A"], has_address("192.0.2.1")).await;
    dig_until(server.dns, &["www.both.example", "A"], has_address("192.0.2.3")).await;
    server.stop().await;

    // While the server is down, delete the zone and create it again with a primary that has different data
    // under the same serial. The server must discard its saved copy, although the serial has not changed.
    cluster
        .store
        .delete("/flashdns/v1/secondary/again.example.")
        .await
        .unwrap();
    store_secondary_zone(
        "again.example",
        &[serve_one_zone("again.example", serial, "192.0.2.2")],
    )
    .await;
    let server = cluster.serve().await;
    dig_until(server.dns, &["www.again.example", "A"], has_address("192.0.2.2")).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_members_are_transferred() {
    if !ServerKind::Knot.is_installed() {
        return;
    }
    let Some(fixture) = SecondaryFixture::new().await else {
        return;
    };
    let key = json!({"name": KEY, "secret": SECRET});
    assert_eq!(fixture.call("POST", "/v1/keys", Some(key)).await.status, 201);
    let dir = tempfile::tempdir().unwrap();
    let primary = Primary::start(ServerKind::Knot, dir.path(), fixture.server.dns, KEY, SECRET);
    let address = primary.server.address.to_string();
    let catalog = json!({"name": KNOT_CATALOG, "primaries": [address], "key": KEY, "catalog": true});
    let Response { status, body: text } = fixture.call("POST", "/v1/zones", Some(catalog)).await;
    assert_eq!(status, 201, "{text}");

    // A member is transferred without being created, and cannot be deleted on its own.
    let [zone, _] = zones(ServerKind::Knot);
    fixture.wait_until_in_sync(&zone, &primary).await;
    let Response { status, body: text } = fixture.call("DELETE", &format!("/v1/zones/{zone}"), None).await;
    assert!(
        status == 412 && text.contains("member of a catalog"),
        "{status} {text}"
    );

    // The member is still served after a restart without the primary.
    drop(primary);
    let fixture = fixture.restart().await;
    let server = &fixture.server;
    let www = format!("www.{zone}");
    dig_until(server.dns, &[&www, "A"], |answer| answer.answer.len() == 1).await;

    // Deleting the catalog removes its members.
    let deletion = fixture
        .call("DELETE", &format!("/v1/zones/{KNOT_CATALOG}"), None)
        .await;
    assert_eq!(deletion.status, 204, "{}", deletion.body);
    dig_until(server.dns, &[&www, "A"], |answer| answer.status == "REFUSED").await;
    fixture.server.stop().await;
}

/// Sends a request to `/v1/zones` plus `subpath`, asserts success, and returns the body.
async fn call_zones_api(
    fixture: &SecondaryFixture,
    method: &str,
    subpath: &str,
    body: Option<Value>,
) -> String {
    let Response { status, body: text } = fixture.call(method, &format!("/v1/zones{subpath}"), body).await;
    assert!(status < 300, "{subpath}: {text}");
    text
}

async fn create_zone(fixture: &SecondaryFixture, request: Value) {
    call_zones_api(fixture, "POST", "", Some(request)).await;
}

async fn set_primary(fixture: &SecondaryFixture, zone: &str, primary: SocketAddr) {
    let update = json!({"primaries": [primary]});
    call_zones_api(fixture, "PATCH", &format!("/{zone}"), Some(update)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secondary_zones_survive_reconfiguration_and_restart_and_can_be_promoted() {
    let Some(fixture) = SecondaryFixture::new().await else {
        return;
    };
    // The project `default` will own the promoted zones.
    fixture.iam.project("default").unwrap();

    // The primary serves `plain.example`, and a catalog with the members `a`, `b` and `c.example`.
    let zones = ["plain.example", "a.example", "b.example", "c.example"];
    let catalog_records =
        "version TXT \"2\"\na.zones PTR a.example.\nb.zones PTR b.example.\nc.zones PTR c.example.";
    let mut served = zones.map(|zone| (zone, "www A 192.0.2.1")).to_vec();
    served.push(("catalog.test", catalog_records));
    let serial = 7;
    let refresh_s = 1;
    let primary = serve_zones(serial, refresh_s, &served);
    let unreachable = secondaries::free_address();
    let dns = fixture.server.dns;
    let wait_until_all_are_served = async || {
        for zone in zones {
            dig_until(dns, &[&format!("www.{zone}"), "A"], |answer| {
                answer.answer.len() == 1
            })
            .await;
        }
    };
    for (name, is_catalog) in [("plain.example", false), ("catalog.test", true)] {
        let new_zone = json!({"name": name, "primaries": [primary], "catalog": is_catalog});
        create_zone(&fixture, new_zone).await;
    }
    wait_until_all_are_served().await;

    // With an unreachable primary, the existing copies are still served, also after a restart.
    for zone in ["plain.example", "catalog.test"] {
        set_primary(&fixture, zone, unreachable).await;
    }
    // The member `c.example` also keeps its copy when it is given a configuration of its own.
    let own_config = json!({"name": "c.example", "primaries": [unreachable]});
    create_zone(&fixture, own_config).await;
    wait_until_all_are_served().await;
    let fixture = fixture.restart().await;
    wait_until_all_are_served().await;

    // A member follows the change of its catalog's primaries.
    let member = call_zones_api(&fixture, "GET", "/a.example", None).await;
    assert!(member.contains(&unreachable.to_string()));

    // A promotion first refreshes the zone once more. Give `plain.example` a primary with an older serial,
    // which that refresh must not accept.
    let older_serial = 3;
    let stale_primary = serve_one_zone("plain.example", older_serial, "192.0.2.9");
    set_primary(&fixture, "plain.example", stale_primary).await;

    // Promote the zones to primary zones, which raises their serials by one. `b.example` is promoted with its
    // catalog.
    for zone in ["plain.example", "a.example", "c.example", "catalog.test"] {
        call_zones_api(&fixture, "POST", &format!("/{zone}/promote"), Some(json!({}))).await;
    }
    let promoted_serial = format!(" {} ", serial + 1);
    for zone in zones {
        assert!(
            dig(dns, &[zone, "SOA", "+short"]).text.contains(&promoted_serial),
            "{zone} is not served as a primary zone"
        );
    }

    // The promoted zones no longer depend on the catalog.
    call_zones_api(&fixture, "DELETE", "/catalog.test", None).await;
    wait_until_all_are_served().await;
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_catalog_loads_despite_a_silent_primary_and_reports_excluded_members() {
    let Some(fixture) = SecondaryFixture::new().await else {
        return;
    };

    // The catalog has many small members. Two more members are parents of other zones: `corp.test` of the
    // small members, and `10.in-addr.arpa` of the cluster's reverse zone.
    let small_member_count = test_env::size(1200, 10_000);
    let mut members: Vec<String> = (0..small_member_count)
        .map(|n| format!("z{n}.corp.test"))
        .collect();
    let parents_of_other_zones = ["corp.test", "10.in-addr.arpa"];
    members.extend(parents_of_other_zones.map(str::to_owned));
    // It also lists a name in the cluster's domain, which the server must leave out.
    let excluded_member = "web.hearth.internal";
    let listed = members.iter().map(String::as_str).chain([excluded_member]);
    let mut catalog_records = String::new();
    for (n, zone) in listed.enumerate() {
        catalog_records += &format!("m{n}.zones PTR {zone}.\n");
    }
    catalog_records += "version TXT 2";

    // Every member has the same record. In `10.in-addr.arpa`, that record lies within the cluster's reverse
    // zone.
    let zones = members
        .iter()
        .map(|zone| (zone.as_str(), "5.0.77 PTR host"))
        .chain([("catalog.test", catalog_records.as_str())]);
    let serial = 7;
    let refresh_s = 3600;
    let primary = serve_zones(serial, refresh_s, &Vec::from_iter(zones));

    // The first primary accepts connections, but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let zone = json!({"name": "catalog.test", "primaries": [silent.local_addr().unwrap(), primary], "catalog": true});
    assert_eq!(fixture.call("POST", "/v1/zones", Some(zone)).await.status, 201);
    common::wait_for_zones("by transfer", fixture.server.dns, &members);
    check_overlapping_members(&fixture).await;

    // Without a working primary, a restarted server loads its copies from disk.
    let only_silent = json!({"primaries": [silent.local_addr().unwrap()]});
    assert_eq!(
        fixture
            .call("PATCH", "/v1/zones/catalog.test", Some(only_silent))
            .await
            .status,
        200
    );
    let fixture = fixture.restart().await;
    common::wait_for_zones("from disk", fixture.server.dns, &members);

    // Deleting the catalog deletes all saved copies of zones from the data directory.
    assert_eq!(
        fixture
            .call("DELETE", "/v1/zones/catalog.test", None)
            .await
            .status,
        204
    );
    dig_until(fixture.server.dns, &["corp.test", "SOA"], |answer| {
        answer.status == "REFUSED"
    })
    .await;
    fixture.server.stop().await;
    assert_eq!(
        std::fs::read_dir(fixture.cluster.data.path().join("copies"))
            .unwrap()
            .count(),
        0
    );
}

/// The server warns about the member that it leaves out, and about the member whose record is hidden by the
/// cluster's reverse zone. A member that is a parent of other members keeps only its own records.
async fn check_overlapping_members(fixture: &SecondaryFixture) {
    for (zone, warning) in [
        ("catalog.test", "the member `web.hearth.internal.` is left out"),
        ("10.in-addr.arpa", "the zone `77.10.in-addr.arpa.` hides"),
    ] {
        let text = fixture.call("GET", &format!("/v1/zones/{zone}"), None).await.body;
        assert!(text.contains(warning), "{text}");
    }
    // `corp.test` has its SOA, its NS and one record.
    assert_eq!(
        records(fixture.server.dns, "corp.test", &[]).len(),
        3,
        "the transfer must not include child zones"
    );
}
