//! Tests of FlashDNS as a secondary of NSD, Knot and BIND: initial transfers, changes, expiry, catalogs and
//! promotion.

use std::{
    collections::HashMap,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
};

use crate::common;
use crate::common::{Bed, PATIENCE, Running, dig, dig_until, installed, skip};
use crate::primaries::{KNOT_CATALOG, Primary, zones};
use crate::secondaries;
use crate::secondaries::{Kind, records};
use flashdns_core::{
    Catalog, DnsName, Snapshot, Transport, answer,
    transfer::{self, Transfer},
    zonefile::ZoneFile,
};
use flashdns_server::Config;
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};
use test_env::wait;

const KEY: &str = "shared.example.";
const SECRET: &str = "c29tZSBzZWNyZXQgdGhhdCB0d28gcGFydGllcyBrbm93";

struct World {
    bed: Bed,
    config: Config,
    world: TestWorld,
    server: Running,
    root: String,
}

impl World {
    async fn new() -> Option<Self> {
        if !installed("nsupdate") {
            skip("nsupdate is not installed (apt install bind9-dnsutils)");
            return None;
        }
        let bed = Bed::new()?;
        bed.ready().await;
        let world = TestWorld::new().unwrap();
        let user = world.user("root").unwrap();
        world.bind(user, Role::Admin, Node::Root);
        let root = world.dns_keys_token(user).unwrap();
        let mut config = bed.config(bed.data.path().to_owned());
        let seal = bed.pki.folder.path().join("seal.key");
        std::fs::write(&seal, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal);
        config.flashdns.transfers.allow_networks = vec!["127.0.0.0/8".to_owned()];
        config.flashdns.listen_dns = vec![secondaries::address()];
        let server = bed.serve_config(&config, Some(world.authorizer())).await;
        dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
            answer.status == "NOERROR"
        })
        .await;
        Some(Self {
            bed,
            config,
            world,
            server,
            root,
        })
    }

    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> (u16, String) {
        self.server
            .call(&self.bed.pki, method, path, Some(&self.root), body)
            .await
    }

    /// Returns the number of zone refreshes that had this outcome.
    async fn refreshes(&self, outcome: &str) -> u64 {
        let name = format!("flashdns_refreshes_total{{outcome=\"{outcome}\"}}");
        self.server.metric(&self.bed.pki, &name).await
    }

    /// Waits until this server's copy of `zone` equals the primary's.
    async fn same(&self, zone: &str, primary: &Primary) {
        wait::until_async(&format!("{zone} matches the primary"), PATIENCE, async || {
            let theirs = records(primary.server.address, zone, &["-y", primary.key()]);
            let ours = records(self.server.dns, zone, &[]);
            wait::require(theirs == ours && ours.len() > 2, || {
                format!("{ours:?}, not {theirs:?}\n{}", primary.server.log())
            })
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zones_of_other_servers_are_followed_and_forgotten_when_they_are_too_old() {
    let kinds: Vec<Kind> = Kind::ALL.into_iter().filter(|kind| kind.is_installed()).collect();
    let Some(world) = World::new().await else {
        return;
    };
    let key = json!({"name": KEY, "secret": SECRET});
    assert_eq!(world.call("POST", "/v1/keys", Some(key)).await.0, 201);
    let folder = tempfile::tempdir().unwrap();
    let mut primaries = Vec::new();
    for kind in &kinds {
        let primary = Primary::start(*kind, folder.path(), world.server.dns, KEY, SECRET);
        for name in zones(*kind) {
            // The first primary is unreachable.
            let addresses = ["127.0.0.1:1".to_owned(), primary.server.address.to_string()];
            let zone = json!({"name": name, "primaries": addresses, "key": KEY});
            let (status, text) = world.call("POST", "/v1/zones", Some(zone.clone())).await;
            assert_eq!(status, 201, "{text}");
            assert_eq!(world.call("POST", "/v1/zones", Some(zone)).await.0, 409);
        }
        primaries.push(primary);
    }
    for primary in &primaries {
        for zone in zones(primary.server.kind) {
            world.same(&zone, primary).await;
            let www = world.server.dig(&[&format!("www.{zone}"), "A"]);
            assert_eq!(
                (www.answer.len(), www.flags.as_str()),
                (1, "qr aa rd"),
                "{}",
                www.text
            );
        }
    }
    // The changes must arrive through NOTIFY, because the SOA's refresh interval is an hour.
    let before = world.refreshes("changes").await;
    for address in ["192.0.2.2", "192.0.2.3"] {
        for primary in &mut primaries {
            primary.change(address);
            let [zone, _] = zones(primary.server.kind);
            dig_until(world.server.dns, &[&format!("www.{zone}"), "A"], |answer| {
                answer.answer.iter().any(|line| line.ends_with(address))
            })
            .await;
            world.same(&zone, primary).await;
        }
    }
    let able = kinds.iter().filter(|kind| **kind != Kind::Nsd).count();
    // A transfer is counted when it is done, which is after its records are served.
    let mut changes = 0;
    // The assertions below report a timeout.
    let _ = wait::try_until_async("the changes arrive", PATIENCE, async || {
        changes = world.refreshes("changes").await - before;
        changes >= 2 * able as u64
    })
    .await;
    println!("{changes} incremental transfers");
    assert!(changes >= 2 * able as u64, "{changes}");

    let Some(primary) = primaries.first() else { return };
    let [lasting, _] = zones(primary.server.kind);
    let record = json!({"name": format!("x.{lasting}"), "type": "A", "data": "192.0.2.9"});
    let path = format!("/v1/zones/{lasting}/records");
    let (status, text) = world.call("POST", &path, Some(record)).await;
    assert!(
        status == 412 && text.contains("is a secondary zone"),
        "{status} {text}"
    );
    let (_, text) = world.call("GET", "/v1/zones", None).await;
    let listed: Value = serde_json::from_str(&text).unwrap();
    let of_copies = listed["zones"].as_array().unwrap().iter();
    let of_copies =
        of_copies.filter(|zone| zone["kind"] == "secondary" && zone["copy"]["refreshed_s"].is_u64());
    assert_eq!(of_copies.count(), 2 * kinds.len(), "{text}");

    // Stop all primaries. Zones that have not expired are still served, even after a restart; expired zones
    // are refused.
    drop(primaries);
    let World {
        bed,
        config,
        world: people,
        server,
        root,
    } = world;
    server.stop().await;
    let server = bed.serve_config(&config, Some(people.authorizer())).await;
    for kind in &kinds {
        let [lasting, brief] = zones(*kind);
        dig_until(server.dns, &[&format!("www.{lasting}"), "A"], |answer| {
            answer.answer.iter().any(|line| line.ends_with("192.0.2.3"))
        })
        .await;
        dig_until(server.dns, &[&brief, "SOA"], |answer| answer.status == "REFUSED").await;
    }
    for zone in kinds.iter().flat_map(|kind| zones(*kind)) {
        let path = format!("/v1/zones/{zone}");
        let gone = server.call(&bed.pki, "DELETE", &path, Some(&root), None).await;
        assert_eq!(gone.0, 204, "{}", gone.1);
        assert_eq!(dig(server.dns, &[&zone, "SOA"]).status, "REFUSED");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_copied_is_said() {
    let Some(world) = World::new().await else {
        return;
    };
    world.world.project("p").unwrap();
    for (zone, why) in [
        (
            json!({"name": "a..b", "primaries": ["192.0.2.1"]}),
            "invalid zone name",
        ),
        (
            json!({"name": "x.p.hearth.internal", "primaries": ["127.0.0.1:1"]}),
            "overlaps",
        ),
        (
            json!({"name": "77.10.in-addr.arpa", "primaries": ["127.0.0.1:1"]}),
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
        let (status, text) = world.call("POST", "/v1/zones", Some(zone)).await;
        assert!(status == 400 && text.contains(why), "{status} {text}");
    }
    // The zone list reports an unreachable primary.
    let zone = json!({"name": "a.example", "primaries": ["127.0.0.1:1"]});
    assert_eq!(world.call("POST", "/v1/zones", Some(zone)).await.0, 201);
    wait::until_async("the failure is shown", PATIENCE, async || {
        let (_, text) = world.call("GET", "/v1/zones", None).await;
        wait::require(text.contains("cannot connect to 127.0.0.1:1"), || text)
    })
    .await;
    assert!(world.refreshes("failed").await > 0);
    // A NOTIFY from a host that is not a primary gets REFUSED (5), and one for an unknown zone gets NOTAUTH
    // (9).
    let notify = b"\xbe\xef\x20\0\0\x01\0\0\0\0\0\0\x01a\x07example\0\0\x06\0\x01";
    let socket = std::net::UdpSocket::bind("127.0.0.2:0").unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let ask = |message: &[u8]| {
        socket.send_to(message, world.server.dns).unwrap();
        let mut reply = [0; 512];
        let length = socket.recv(&mut reply).unwrap();
        assert!(length >= 12 && reply[2] & 0xf8 == 0xa0);
        reply[3] & 0xf
    };
    assert_eq!(ask(notify), 5);
    let mut other = notify.to_vec();
    other[13] = b'b';
    assert_eq!(ask(&other), 9);
    world.server.stop().await;
}

/// Starts a primary with one zone whose SOA has a refresh interval of one second.
fn small(zone: &str, serial: u32, address: &str) -> SocketAddr {
    serve_zones(serial, 1, &[(zone, &format!("www A {address}"))])
}

/// Starts a minimal TCP primary for `zones`, which are pairs of a name and the records besides SOA and NS.
pub(crate) fn serve_zones(serial: u32, refresh_s: u32, zones: &[(&str, &str)]) -> SocketAddr {
    let tree = |(zone, records): &(&str, &str)| {
        let text = format!("$TTL 60\n@ SOA ns h {serial} {refresh_s} 1 600 5\n@ NS ns.invalid.\n{records}\n");
        let apex = zone.parse().unwrap();
        let mut catalog = Catalog::small();
        ZoneFile::read(&text, &apex)
            .unwrap()
            .add_to(&mut catalog)
            .unwrap();
        (apex, catalog.snapshot(serial))
    };
    let trees: Arc<HashMap<DnsName, Snapshot>> = Arc::new(zones.iter().map(tree).collect());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let trees = trees.clone();
            std::thread::spawn(move || while converse(&mut stream, &trees).is_ok() {});
        }
    });
    address
}

fn converse(stream: &mut TcpStream, trees: &HashMap<DnsName, Snapshot>) -> std::io::Result<()> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut query = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut query)?;
    let snapshot = &trees[&query[12..][..flashdns_core::name::wire_len(&query[12..]).unwrap()]];
    let mut reply = Vec::new();
    let mut send = |reply: &[u8]| {
        stream.write_all(&u16::try_from(reply.len()).unwrap().to_be_bytes())?;
        stream.write_all(reply)
    };
    let Some(asked) = transfer::asked(&query) else {
        answer(snapshot, &query, Transport::Tcp, &mut reply);
        return send(&reply);
    };
    let begun = Transfer::start(snapshot.clone(), &asked.unwrap(), None, &query, 0).unwrap();
    let (mut transfer, mut changes) = begun.unwrap();
    while transfer.next(&mut changes, 65_535, &mut reply) {
        send(&reply)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_that_was_made_again_is_another_one_and_all_primaries_count() {
    let Some(bed) = Bed::new() else { return };
    bed.ready().await;
    let has = |address: &'static str| {
        move |answer: &common::Answer| answer.answer.iter().any(|line| line.ends_with(address))
    };
    let define = async |zone: &str, primaries: &[SocketAddr]| {
        let value = json!({"version": 1, "primaries": primaries, "key": null}).to_string();
        bed.store
            .put(format!("/flashdns/v1/secondary/{zone}."), value)
            .await
            .unwrap();
    };
    define("again.example", &[small("again.example", 7, "192.0.2.1")]).await;
    // The first primary has an old serial, and keeps reporting that nothing has changed.
    let both = [
        small("both.example", 7, "192.0.2.1"),
        small("both.example", 8, "192.0.2.3"),
    ];
    define("both.example", &both).await;
    let server = bed.serve().await;
    dig_until(server.dns, &["www.again.example", "A"], has("192.0.2.1")).await;
    dig_until(server.dns, &["www.both.example", "A"], has("192.0.2.3")).await;
    server.stop().await;
    // While the server is down, delete the zone and create it again with a primary that has different data
    // under the same serial.
    bed.store
        .delete("/flashdns/v1/secondary/again.example.")
        .await
        .unwrap();
    define("again.example", &[small("again.example", 7, "192.0.2.2")]).await;
    let server = bed.serve().await;
    dig_until(server.dns, &["www.again.example", "A"], has("192.0.2.2")).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_brings_its_zones() {
    if !Kind::Knot.is_installed() {
        return;
    }
    let Some(world) = World::new().await else {
        return;
    };
    let key = json!({"name": KEY, "secret": SECRET});
    assert_eq!(world.call("POST", "/v1/keys", Some(key)).await.0, 201);
    let folder = tempfile::tempdir().unwrap();
    let primary = Primary::start(Kind::Knot, folder.path(), world.server.dns, KEY, SECRET);
    let address = primary.server.address.to_string();
    let catalog = json!({"name": KNOT_CATALOG, "primaries": [address], "key": KEY, "catalog": true});
    let (status, text) = world.call("POST", "/v1/zones", Some(catalog)).await;
    assert_eq!(status, 201, "{text}");
    let [zone, _] = zones(Kind::Knot);
    world.same(&zone, &primary).await;
    let (status, text) = world.call("DELETE", &format!("/v1/zones/{zone}"), None).await;
    assert!(
        status == 412 && text.contains("member of a catalog"),
        "{status} {text}"
    );
    // The member is still served after a restart without the primary.
    drop(primary);
    let World {
        bed,
        config,
        world: people,
        server,
        root,
    } = world;
    server.stop().await;
    let server = bed.serve_config(&config, Some(people.authorizer())).await;
    let www = format!("www.{zone}");
    dig_until(server.dns, &[&www, "A"], |answer| answer.answer.len() == 1).await;
    let path = format!("/v1/zones/{KNOT_CATALOG}");
    let gone = server.call(&bed.pki, "DELETE", &path, Some(&root), None).await;
    assert_eq!(gone.0, 204, "{}", gone.1);
    dig_until(server.dns, &[&www, "A"], |answer| answer.status == "REFUSED").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_outlast_changed_settings_and_restarts_and_are_promoted() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world.world.project("default").unwrap();
    let zones = ["plain.example", "a.example", "b.example", "c.example"];
    let catalog = "version TXT \"2\"\na.zones PTR a.example.\nb.zones PTR b.example.\nc.zones PTR c.example.";
    let mut served = zones.map(|zone| (zone, "www A 192.0.2.1")).to_vec();
    served.push(("catalog.test", catalog));
    let primary = serve_zones(7, 1, &served);
    let gone = secondaries::address();
    let dns = world.server.dns;
    let all_are_served = async || {
        for zone in zones {
            dig_until(dns, &[&format!("www.{zone}"), "A"], |answer| {
                answer.answer.len() == 1
            })
            .await;
        }
    };
    let call = async |world: &World, method, path: &str, body| {
        let (status, text) = world.call(method, &format!("/v1/zones{path}"), body).await;
        assert!(status < 300, "{path}: {text}");
        text
    };
    for (name, catalog) in [("plain.example", false), ("catalog.test", true)] {
        call(
            &world,
            "POST",
            "",
            Some(json!({"name": name, "primaries": [primary], "catalog": catalog})),
        )
        .await;
    }
    all_are_served().await;

    for path in ["/plain.example", "/catalog.test"] {
        call(&world, "PATCH", path, Some(json!({"primaries": [gone]}))).await;
    }
    call(
        &world,
        "POST",
        "",
        Some(json!({"name": "c.example", "primaries": [gone]})),
    )
    .await;
    all_are_served().await;
    world.server.stop().await;
    world.server = world
        .bed
        .serve_config(&world.config, Some(world.world.authorizer()))
        .await;
    all_are_served().await;
    assert!(
        call(&world, "GET", "/a.example", None)
            .await
            .contains(&gone.to_string())
    );

    // The promotion refreshes from this primary once more, and must not accept its older serial.
    let stale = json!({"primaries": [small("plain.example", 3, "192.0.2.9")]});
    call(&world, "PATCH", "/plain.example", Some(stale)).await;
    for zone in ["plain.example", "a.example", "c.example", "catalog.test"] {
        call(&world, "POST", &format!("/{zone}/promote"), Some(json!({}))).await;
    }
    for zone in zones {
        assert!(
            dig(dns, &[zone, "SOA", "+short"]).text.contains(" 8 "),
            "{zone} is not served as a primary zone"
        );
    }
    call(&world, "DELETE", "/catalog.test", None).await;
    all_are_served().await;
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_catalog_loads_beside_a_silent_primary_and_reports_what_it_leaves_out() {
    let Some(mut world) = World::new().await else {
        return;
    };
    let mut members: Vec<String> = (0..test_env::size(1200, 10_000))
        .map(|n| format!("z{n}.corp.test"))
        .collect();
    members.extend(["corp.test", "10.in-addr.arpa"].map(str::to_owned));
    let listed = members
        .iter()
        .map(String::as_str)
        .chain(["web.hearth.internal"])
        .enumerate();
    let catalog: String = listed
        .map(|(n, zone)| format!("m{n}.zones PTR {zone}.\n"))
        .chain(["version TXT 2".to_owned()])
        .collect();
    let zones = members
        .iter()
        .map(|zone| (zone.as_str(), "5.0.77 PTR host"))
        .chain([("catalog.test", catalog.as_str())]);
    let primary = serve_zones(7, 3600, &Vec::from_iter(zones));
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let zone = json!({"name": "catalog.test", "primaries": [silent.local_addr().unwrap(), primary], "catalog": true});
    assert_eq!(world.call("POST", "/v1/zones", Some(zone)).await.0, 201);
    common::wait_for_zones("by transfer", world.server.dns, &members);

    for (zone, warning) in [
        ("catalog.test", "the member `web.hearth.internal.` is left out"),
        ("10.in-addr.arpa", "the zone `77.10.in-addr.arpa.` hides"),
    ] {
        let (_, text) = world.call("GET", &format!("/v1/zones/{zone}"), None).await;
        assert!(text.contains(warning), "{text}");
    }
    assert_eq!(
        records(world.server.dns, "corp.test", &[]).len(),
        3,
        "the transfer must not include child zones"
    );

    let only_silent = json!({"primaries": [silent.local_addr().unwrap()]});
    assert_eq!(
        world
            .call("PATCH", "/v1/zones/catalog.test", Some(only_silent))
            .await
            .0,
        200
    );
    world.server.stop().await;
    world.server = world
        .bed
        .serve_config(&world.config, Some(world.world.authorizer()))
        .await;
    common::wait_for_zones("from disk", world.server.dns, &members);
    assert_eq!(world.call("DELETE", "/v1/zones/catalog.test", None).await.0, 204);
    dig_until(world.server.dns, &["corp.test", "SOA"], |answer| {
        answer.status == "REFUSED"
    })
    .await;
    world.server.stop().await;
    assert_eq!(
        std::fs::read_dir(world.bed.data.path().join("copies"))
            .unwrap()
            .count(),
        0
    );
}
