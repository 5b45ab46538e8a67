//! Tests of outbound zone transfers: TSIG signatures, permissions, and NSD, Knot and BIND as real
//! secondaries.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use crate::common;
use crate::common::{Answer, Bed, Dice, PATIENCE, Running, dig_until};
use crate::secondaries;
use crate::secondaries::{Kind, Primary, Secondary, records};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flashdns_core::tsig::{Algorithm, Key, Signer};
use flashdns_server::Config;
use iam_client::{Authorizer, Node, Role, testing::TestWorld};
use serde_json::{Value, json};
use test_env::wait;

const DOMAIN: &str = "hearth.internal.";
const REVERSE: &str = "77.10.in-addr.arpa.";
/// Chainfire's leader is killed once in this number of edits.
const KILL_EVERY: usize = 30;

struct World {
    bed: Bed,
    server: Running,
    config: Config,
    authorizer: Authorizer,
    root: String,
    operator: String,
}

impl World {
    async fn new(notify: &[SocketAddr], networks: &[&str]) -> Option<Self> {
        Self::with(notify, networks, None).await
    }

    async fn with(notify: &[SocketAddr], networks: &[&str], catalog: Option<&str>) -> Option<Self> {
        Some(Self::on(Bed::new()?, notify, networks, catalog).await)
    }

    async fn on(bed: Bed, notify: &[SocketAddr], networks: &[&str], catalog: Option<&str>) -> Self {
        bed.ready().await;
        let world = TestWorld::new().unwrap();
        let p = Node::Project(world.project("p").unwrap());
        let token = |name: &str, role, node| {
            let user = world.user(name).unwrap();
            world.bind(user, role, node);
            world.dns_keys_token(user).unwrap()
        };
        let root = token("root", Role::Admin, Node::Root);
        let operator = token("operator", Role::Operator, p);
        let mut config = bed.config(bed.data.path().to_owned());
        let seal = bed.pki.folder.path().join("seal.key");
        std::fs::write(&seal, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal);
        config.flashdns.transfers.notify = notify.to_vec();
        config.flashdns.transfers.allow_networks = networks.iter().map(|text| (*text).to_owned()).collect();
        config.flashdns.transfers.catalog_zone = catalog.map(str::to_owned);
        config.flashdns.listen_dns = vec![secondaries::address()];
        let authorizer = world.authorizer();
        let server = bed.serve_config(&config, Some(authorizer.clone())).await;
        dig_until(server.dns, &[DOMAIN, "SOA"], |answer| answer.status == "NOERROR").await;
        Self {
            bed,
            server,
            config,
            authorizer,
            root,
            operator,
        }
    }

    /// Sends a request as the administrator, retrying while Chainfire is unavailable. Returns the status.
    async fn change(&self, method: &str, path: &str, body: Option<Value>) -> u16 {
        wait::until_async(&format!("{method} {path}"), PATIENCE, async || {
            let call = self
                .server
                .call(&self.bed.pki, method, path, Some(&self.root), body.clone());
            let (status, text) = call.await;
            wait::require(status < 500, || format!("{status} {text}")).map(|()| status)
        })
        .await
    }

    /// Stops the server, runs `meanwhile`, and restarts the server with the same address and data directory.
    async fn restart(self, meanwhile: impl AsyncFnOnce(&Bed)) -> Self {
        self.server.stop().await;
        meanwhile(&self.bed).await;
        let server = self.bed.serve_config(&self.config, Some(self.authorizer.clone()));
        let server = server.await;
        Self { server, ..self }
    }

    /// Creates a TSIG key, and returns its secret.
    async fn key(&self, token: &str, key: Value) -> String {
        let (status, text) = self
            .server
            .call(&self.bed.pki, "POST", "/v1/keys", Some(token), Some(key))
            .await;
        assert_eq!(status, 201, "{text}");
        let made: Value = serde_json::from_str(&text).unwrap();
        made["secret"].as_str().unwrap().to_owned()
    }

    fn dig(&self, words: &[&str]) -> Answer {
        self.server.dig(words)
    }

    /// Returns the number of transfers with this key and outcome. The key is empty for transfers without one.
    async fn transfers(&self, key: &str, outcome: &str) -> u64 {
        let name = format!("flashdns_transfers_total{{key=\"{key}\",outcome=\"{outcome}\"}}");
        self.server.metric(&self.bed.pki, &name).await
    }

    fn serial(&self, zone: &str) -> String {
        let answer = self.dig(&[zone, "SOA", "+short"]).text;
        answer.split(' ').nth(2).unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_good_signatures_of_keys_for_transfers_get_a_zone() {
    let Some(world) = World::new(&[], &[]).await else {
        return;
    };
    let file = "$TTL 60\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\n_w TXT \"x\"\n";
    let (status, text) = world
        .server
        .import(&world.bed.pki, DOMAIN, Some(&world.root), file)
        .await;
    assert_eq!(status, 200, "{text}");
    let call = async |method: &str, path: &str, token: &str, body: Option<Value>| {
        world
            .server
            .call(&world.bed.pki, method, path, Some(token), body)
            .await
    };
    for (algorithm, name) in [
        ("hmac-sha256", "a."),
        ("hmac-sha384", "b.example."),
        ("hmac-sha512", "c."),
    ] {
        let key = json!({"name": name, "algorithm": algorithm, "transfer": true});
        let secret = world.key(&world.root, key).await;
        let signed = format!("{algorithm}:{name}:{secret}");
        let zone = world.dig(&[DOMAIN, "AXFR", "-y", &signed]).text;
        assert!(zone.contains("www.hearth.internal.\t60"), "{algorithm}: {zone}");
        assert!(!zone.contains("verify"), "{algorithm}: {zone}");
        // An ordinary query gets a signed reply over both transports, and dig verifies the signature.
        for transport in ["+notcp", "+tcp"] {
            let answer = world.dig(&["www.hearth.internal", "A", transport, "-y", &signed]);
            assert_eq!(
                (&*answer.status, answer.answer.len()),
                ("NOERROR", 1),
                "{}",
                answer.text
            );
            assert!(answer.text.contains("TSIG PSEUDOSECTION"), "{}", answer.text);
            assert!(!answer.text.contains("verify"), "{}", answer.text);
        }
        let wrong = format!(
            "{algorithm}:{name}:{}",
            "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="
        );
        let answer = world.dig(&["www.hearth.internal", "A", "-y", &wrong]).text;
        assert!(
            answer.contains("BADSIG") || answer.contains("NOTAUTH"),
            "{answer}"
        );
        let zone = world.dig(&[DOMAIN, "AXFR", "-y", &wrong]).text;
        assert!(!zone.contains("www."), "{zone}");
        // A query signed an hour ago gets a signed BADTIME error that includes the server's time (RFC 8945,
        // 5.2.3).
        let secret = STANDARD.decode(&secret).unwrap();
        let algorithm = Algorithm::named(algorithm).unwrap();
        let key = Arc::new(Key::new(name.parse().unwrap(), algorithm, &secret));
        let mut old = b"\xbe\xef\x01\0\0\x01\0\0\0\0\0\0\x06hearth\x08internal\0\0\x06\0\x01".to_vec();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        Signer::request(key).sign(&mut old, now - 3600);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.send_to(&old, world.server.dns).unwrap();
        let mut reply = [0; 1232];
        let length = socket.recv(&mut reply).unwrap();
        assert_eq!(
            (reply[3] & 0xf, &reply[length - 10..length - 6]),
            (9, &[0, 18, 0, 6][..])
        );
    }
    let nobody = "hmac-sha256:nobody.:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    let answer = world.dig(&["www.hearth.internal", "A", "-y", nobody]).text;
    assert!(
        answer.contains("BADKEY") || answer.contains("NOTAUTH"),
        "{answer}"
    );
    assert!(world.dig(&[DOMAIN, "AXFR"]).text.contains("Transfer failed"));

    // A key without the transfer permission cannot transfer, and an operator cannot create a key that has it.
    let secret = world.key(&world.operator, json!({"name": "plain."})).await;
    let plain = format!("hmac-sha256:plain.:{secret}");
    assert!(
        world
            .dig(&[DOMAIN, "AXFR", "-y", &plain])
            .text
            .contains("Transfer failed")
    );
    assert_eq!(
        world
            .dig(&["www.hearth.internal", "A", "-y", &plain])
            .answer
            .len(),
        1
    );
    let greedy = Some(json!({"name": "greedy.", "transfer": true}));
    assert_eq!(call("POST", "/v1/keys", &world.operator, greedy).await.0, 403);
    for (key, why) in [
        (json!({"name": "a."}), "already"),
        (
            json!({"name": "d.", "algorithm": "gss-tsig"}),
            "use one of hmac-sha256",
        ),
        (json!({"name": "d.", "secret": "AAAA"}), "16 to 128"),
        (json!({"name": "d.", "secret": "!"}), "base64"),
        (json!({"name": "d..e"}), "invalid key name"),
        (json!({"name": "."}), "needs a name"),
    ] {
        let (status, text) = call("POST", "/v1/keys", &world.root, Some(key)).await;
        assert!(status >= 400 && text.contains(why), "{status} {text}");
    }

    // Secrets are stored encrypted, and an operator sees only their own keys.
    let stored = world
        .bed
        .store
        .get("/flashdns/v1/keys/plain.")
        .await
        .unwrap()
        .unwrap();
    assert!(!String::from_utf8_lossy(&stored.value).contains(&secret));
    let (_, text) = call("GET", "/v1/keys", &world.operator, None).await;
    let keys: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(keys["keys"].as_array().unwrap().len(), 1, "{text}");
    assert!(!text.contains(&secret));
    let (_, text) = call("GET", "/v1/keys", &world.root, None).await;
    assert!(text.contains("b.example.") && text.contains("plain."), "{text}");
    assert_eq!(call("DELETE", "/v1/keys/a.", &world.operator, None).await.0, 404);
    assert_eq!(
        call("DELETE", "/v1/keys/plain.", &world.operator, None).await.0,
        204
    );
    let answer = world.dig(&["www.hearth.internal", "A", "-y", &plain]).text;
    assert!(
        answer.contains("BADKEY") || answer.contains("NOTAUTH"),
        "{answer}"
    );
    assert!(world.transfers("", "refused").await >= 4);
    assert_eq!(world.transfers("plain.", "refused").await, 1);
    assert_eq!(world.transfers("c.", "whole").await, 1);
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_may_transfer_and_gets_changes() {
    let Some(world) = World::new(&[], &["127.0.0.0/8"]).await else {
        return;
    };
    world.bed.publish("web", &["10.77.0.5"]).await;
    dig_until(
        world.server.dns,
        &["web.default.hearth.internal", "A"],
        |answer| answer.answer.len() == 1,
    )
    .await;
    let before = world.serial(DOMAIN);
    let zone = records(world.server.dns, DOMAIN, &[]);
    assert!(
        zone.iter()
            .any(|line| line.contains("web.default.hearth.internal. 30 in a 10.77.0.5"))
    );
    assert_eq!(zone.iter().filter(|line| line.contains(" soa ")).count(), 1);
    let reverse = records(world.server.dns, REVERSE, &[]);
    assert!(
        reverse
            .iter()
            .any(|line| line.starts_with("5.0.77.10.in-addr.arpa. 30 in ptr")),
        "{reverse:?}"
    );

    world.bed.publish("db", &["10.77.0.6"]).await;
    dig_until(world.server.dns, &["db.default.hearth.internal", "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    let now = world.serial(DOMAIN);
    let asked = format!("IXFR={before}");
    let changes = world.dig(&[DOMAIN, &asked, "+noall", "+answer"]).text;
    let lines: Vec<&str> = changes.lines().filter(|line| !line.starts_with(';')).collect();
    let soas = lines.iter().filter(|line| line.contains("SOA")).count();
    assert_eq!((lines.len(), soas), (5, 4), "{changes}");
    // A client with the current serial, or a newer one, gets only the SOA.
    for serial in [now.parse::<u32>().unwrap(), now.parse::<u32>().unwrap() + 5] {
        let current = world
            .dig(&[DOMAIN, &format!("IXFR={serial}"), "+noall", "+answer"])
            .text;
        let lines = current.lines().filter(|line| line.contains("SOA")).count();
        assert_eq!(lines, 1, "{current}");
    }
    // An unknown serial gets the full zone. A name that is not a served zone is refused.
    let whole = world.dig(&[DOMAIN, "IXFR=1", "+noall", "+answer"]).text;
    assert!(
        whole.lines().count() > 5 && whole.contains("web.default"),
        "{whole}"
    );
    for zone in ["web.default.hearth.internal.", "example."] {
        assert!(world.dig(&[zone, "AXFR"]).text.contains("Transfer failed"));
    }
    // IXFR over UDP is answered with only the SOA.
    let udp = world.dig(&[DOMAIN, &asked, "+notcp", "+noall", "+answer"]).text;
    assert!(
        udp.lines().filter(|line| line.contains("SOA")).count() >= 1,
        "{udp}"
    );
    world.server.stop().await;
}

/// Returns the records of an incremental transfer, in order.
fn changes(server: SocketAddr, zone: &str, from: &str) -> Vec<String> {
    let text = common::dig(server, &[zone, &format!("IXFR={from}"), "+noall", "+answer"]).text;
    let lines = text.lines().filter(|line| !line.starts_with(';'));
    lines.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_knows_the_changes_before_its_start() {
    let Some(world) = World::new(&[], &["127.0.0.0/8"]).await else {
        return;
    };
    let publish = async |bed: &Bed, server: SocketAddr, name: &str, address: &str| {
        let published = bed.publish(name, &[address]).await;
        let name = format!("{name}.default.{DOMAIN}");
        dig_until(server, &[&name, "A"], |answer| answer.answer.len() == 1).await;
        published
    };
    // Wait for the entries that the server writes at its first start, because they also raise the serial.
    let deadline = Instant::now() + PATIENCE;
    for key in ["cookies", "served"] {
        let key = format!("/flashdns/v1/{key}");
        let remaining = deadline.saturating_duration_since(Instant::now());
        wait::until_async(&format!("{key} is written"), remaining, async || {
            world.bed.store.get(&key).await.unwrap()
        })
        .await;
    }
    let brief = publish(&world.bed, world.server.dns, "a", "10.77.0.1").await;
    let first = world.serial(DOMAIN);
    publish(&world.bed, world.server.dns, "b", "10.77.0.2").await;
    let second = world.serial(DOMAIN);
    world.bed.store.delete(brief.key()).await.unwrap();
    dig_until(
        world.server.dns,
        &[&format!("a.default.{DOMAIN}"), "A"],
        |answer| answer.status == "NXDOMAIN",
    )
    .await;
    let third = world.serial(DOMAIN);
    let told = changes(world.server.dns, DOMAIN, &first);
    // The current SOA, two one-record changes with two SOAs each, and the current SOA again.
    assert_eq!(told.len(), 8, "{told:?}");

    // A new server, and the first server after it has missed a change, must send the same IXFR.
    let other = tempfile::tempdir().unwrap();
    let mut config = world.config.clone();
    config.service.data_dir = other.path().to_owned();
    config.flashdns.listen_dns = vec![secondaries::address()];
    let newcomer = world.bed.serve_config(&config, None).await;
    let has = |serial: &str| {
        let wanted = format!(" {serial} ");
        move |answer: &Answer| answer.answer.iter().any(|line| line.contains(&wanted))
    };
    dig_until(newcomer.dns, &[DOMAIN, "SOA"], has(&third)).await;
    assert_eq!(changes(newcomer.dns, DOMAIN, &first), told);
    let world = world
        .restart(async |bed| drop(publish(bed, newcomer.dns, "c", "10.77.0.3").await))
        .await;
    let serial = newcomer.dig(&[DOMAIN, "SOA", "+short"]).text;
    let last = serial.split(' ').nth(2).unwrap();
    dig_until(world.server.dns, &[DOMAIN, "SOA"], has(last)).await;
    for zone in [DOMAIN, REVERSE] {
        for (serial, least) in [(&first, 11), (&second, 8), (&third, 5)] {
            let told = changes(newcomer.dns, zone, serial);
            assert_eq!(told.len(), least, "{zone} {serial}: {told:?}");
            assert_eq!(changes(world.server.dns, zone, serial), told, "{zone} {serial}");
        }
    }
    newcomer.stop().await;
    world.server.stop().await;
}

/// Makes one random change, either through the API or by publishing a VM.
async fn edit(world: &World, dice: &mut Dice) {
    let name = format!("n{}.p.{DOMAIN}", dice.roll(12));
    let zone = "/v1/zones/p.hearth.internal./records";
    let body = match dice.roll(7) {
        0 => json!({"name": name, "type": "A", "ttl_s": 60, "data": format!("192.0.2.{}", dice.roll(250))}),
        1 => {
            json!({"name": name, "type": "TXT", "data": format!("\"{}\"", "x".repeat(dice.roll(200) as usize))})
        }
        2 => {
            json!({"name": format!("*.{name}"), "type": "MX", "ttl_s": 5, "data": format!("{} Mail.{DOMAIN}", dice.roll(9))})
        }
        3 => {
            json!({"name": name, "type": "SRV", "ttl_s": dice.roll(900), "data": format!("0 5 {} {name}", dice.roll(999))})
        }
        4 => {
            let vm = format!("vm{}", dice.roll(5));
            world
                .bed
                .publish(&vm, &[&format!("10.77.1.{}", dice.roll(250))])
                .await;
            return;
        }
        _ => {
            let rtype = ["A", "TXT", "SRV"][dice.roll(3) as usize];
            world
                .change("DELETE", &format!("{zone}/{name}/{rtype}"), None)
                .await;
            return;
        }
    };
    world.change("POST", zone, Some(body)).await;
}

/// Adds a record that no random edit deletes, and returns its line as [`records`] lists it.
async fn keep(world: &World, number: usize) -> String {
    let name = format!("kept{number}.p.{DOMAIN}");
    let body = json!({"name": name, "type": "A", "ttl_s": 60, "data": "192.0.2.7"});
    let status = world
        .change("POST", "/v1/zones/p.hearth.internal./records", Some(body))
        .await;
    // 409 means that Chainfire committed the record, but the response was lost with the leader.
    assert!(matches!(status, 201 | 409), "{status}");
    format!("{name} 60 in a 192.0.2.7")
}

/// Waits until the secondaries have the same records as the server.
fn same(world: &World, servers: &[Secondary]) {
    // A VM that was just published may appear between the two reads, so retry until they are equal.
    wait::until("the secondaries have the same records", PATIENCE, || {
        let serial = world.serial(DOMAIN);
        for zone in [DOMAIN, REVERSE] {
            for server in servers {
                server.wait_for(zone, &serial);
                let theirs = records(server.address, zone, &[]);
                let ours = records(world.server.dns, zone, &[]);
                assert!(ours.len() > 2, "{ours:?}");
                if theirs != ours {
                    return Err(format!(
                        "{:?} has {theirs:?}, not {ours:?}\n{}",
                        server.kind,
                        server.log()
                    ));
                }
            }
        }
        Ok(())
    });
}

/// Returns the number of incremental and of full transfers to a secondary since the server started.
async fn counts(world: &World, server: &Secondary) -> (u64, u64) {
    let key = format!("{}.", server.kind.name());
    let counts = (
        world.transfers(&key, "changes").await,
        world.transfers(&key, "whole").await,
    );
    println!("{key} {} incremental transfers, {} full", counts.0, counts.1);
    counts
}

#[tokio::test(flavor = "multi_thread")]
async fn other_servers_follow_random_edits_by_changes() {
    let kinds: Vec<Kind> = Kind::ALL.into_iter().filter(|kind| kind.is_installed()).collect();
    let addresses: Vec<SocketAddr> = kinds.iter().map(|_| secondaries::address()).collect();
    let Some(bed) = Bed::with_members(3) else { return };
    let mut world = World::on(bed, &addresses, &["127.0.0.0/8"], None).await;
    let mut kills = 0;
    let mut dice = Dice::new();
    for _ in 0..20 {
        edit(&world, &mut dice).await;
    }
    let zones = [DOMAIN, REVERSE];
    let folder = tempfile::tempdir().unwrap();
    let mut servers = Vec::new();
    for (kind, address) in kinds.iter().zip(&addresses) {
        let key = kind.name();
        let secret = world
            .key(&world.root, json!({"name": key, "transfer": true}))
            .await;
        let primary = Primary {
            address: world.server.dns,
            key,
            secret: &secret,
            zones: &zones,
            catalog: None,
        };
        servers.push(Secondary::start(*kind, *address, folder.path(), &primary));
    }
    same(&world, &servers);
    let edits = test_env::size(60_usize, 1000);
    let mut kept = Vec::new();
    for round in 0..edits {
        if round % KILL_EVERY == KILL_EVERY / 2 {
            world.bed.chainfire.restart_leader(&world.bed.store).await;
            kills += 1;
        }
        edit(&world, &mut dice).await;
        if round % 5 == 0 {
            kept.push(keep(&world, round).await);
        }
        if round % 20 == 19 {
            tokio::time::sleep(Duration::from_millis(300)).await;
            same(&world, &servers);
        }
    }
    same(&world, &servers);
    let zone = records(world.server.dns, DOMAIN, &[]);
    assert!(
        kept.iter().all(|line| zone.contains(line)),
        "an acknowledged record is missing: {zone:#?}"
    );
    println!("{edits} edits, {kills} Chainfire leaders killed");
    for server in &servers {
        let (changes, whole) = counts(&world, server).await;
        for line in server
            .log()
            .lines()
            .filter(|line| line.contains("fallback") || line.contains("error"))
        {
            println!("{} {line}", server.kind.name());
        }
        assert!(
            changes >= 2 && whole <= changes / 2 + 4,
            "{:?} {changes} incremental, {whole} full:\n{}",
            server.kind,
            server.log()
        );
    }
    // After a restart of the primary, the secondaries still get incremental transfers only.
    let world = world
        .restart(async |bed| {
            bed.publish("late", &["10.77.2.1"]).await;
            bed.publish("vm1", &["10.77.2.2"]).await;
        })
        .await;
    let late = format!("late.default.{DOMAIN}");
    dig_until(world.server.dns, &[&late, "A"], |answer| answer.answer.len() == 1).await;
    same(&world, &servers);
    for server in &servers {
        let (changes, whole) = counts(&world, server).await;
        assert!(
            changes >= 2 && whole == 0,
            "{:?} {changes} incremental, {whole} full after a restart:\n{}",
            server.kind,
            server.log()
        );
    }
    drop(servers);
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_servers_take_up_the_zones_that_a_catalog_lists() {
    const CATALOG: &str = "catalog.invalid.";
    // NSD supports catalogs from version 4.9, which is newer than Debian 12's.
    let kinds = [Kind::Knot, Kind::Bind]
        .into_iter()
        .filter(|kind| kind.is_installed());
    let servers: Vec<(Kind, SocketAddr)> = kinds.map(|kind| (kind, secondaries::address())).collect();
    let addresses: Vec<SocketAddr> = servers.iter().map(|(_, address)| *address).collect();
    let Some(mut world) = World::with(&addresses, &["127.0.0.0/8"], Some(CATALOG)).await else {
        return;
    };
    let zone = records(world.server.dns, CATALOG, &[]);
    let members = zone.iter().filter(|line| line.contains(" in ptr "));
    assert_eq!(members.count(), 3, "{zone:?}");
    let folder = tempfile::tempdir().unwrap();
    let mut secondaries = Vec::new();
    for (kind, address) in servers {
        let key = kind.name();
        let secret = world
            .key(&world.root, json!({"name": key, "transfer": true}))
            .await;
        let primary = Primary {
            address: world.server.dns,
            key,
            secret: &secret,
            zones: &[],
            catalog: Some(CATALOG),
        };
        secondaries.push(Secondary::start(kind, address, folder.path(), &primary));
    }
    world.bed.publish("web", &["10.77.0.5"]).await;
    same(&world, &secondaries);
    // Add a reverse network. The secondaries must pick up its zone without being reconfigured.
    let networks = &mut world.config.flashdns.reverse_networks;
    networks.push("10.78.0.0/16".to_owned());
    let world = world.restart(async |_| ()).await;
    let new = "78.10.in-addr.arpa.";
    dig_until(world.server.dns, &[new, "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;
    for server in &secondaries {
        server.wait_for(new, "1");
        let theirs = records(server.address, new, &[]);
        assert!(
            theirs
                .iter()
                .any(|line| line.contains(" in ns ns.hearth.internal.")),
            "{theirs:?}"
        );
    }
    drop(secondaries);
    world.server.stop().await;
}
