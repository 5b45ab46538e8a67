//! Tests of outbound zone transfers: TSIG signatures, permissions, and NSD, Knot and BIND as real
//! secondaries.
//!
//! The server stores its data in Chainfire, the cluster's key-value store. It serves the cluster's domain and
//! its reverse zones, which hold the names of published VMs and the records that are added through the API.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use crate::common;
use crate::common::{
    DigOutput, Response, RunningServer, TestCluster, TestRng, WAIT_TIMEOUT, dig_until, wire,
};
use crate::secondaries;
use crate::secondaries::{PeerServer, PrimaryConfig, ServerKind, records as axfr_records};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flashdns_core::{
    Rtype,
    tsig::{Algorithm, Key, Signer},
};
use flashdns_server::Config;
use iam_client::{Authorizer, Node, Role, testing::TestWorld};
use serde_json::{Value, json};
use test_env::wait;

const DOMAIN: &str = "hearth.internal.";
const REVERSE: &str = "77.10.in-addr.arpa.";
/// Chainfire's leader is killed once in this number of edits.
const EDITS_PER_LEADER_KILL: usize = 30;
/// Lets every loopback address transfer zones without a key.
const LOOPBACK_NETWORKS: &[&str] = &["127.0.0.0/8"];

// Labels of the metric `flashdns_transfers_total`.
const NO_KEY: &str = "";
const OUTCOME_FULL: &str = "whole";
const OUTCOME_INCREMENTAL: &str = "changes";
const OUTCOME_REFUSED: &str = "refused";

/// A server, with the tokens of the cluster's administrator (`root`) and of an operator of the project `p`.
struct TransferFixture {
    cluster: TestCluster,
    server: RunningServer,
    config: Config,
    authorizer: Authorizer,
    root_token: String,
    operator_token: String,
}

impl TransferFixture {
    /// Starts a server that lets `keyless_networks` transfer zones without a key.
    async fn new(keyless_networks: &[&str]) -> Option<Self> {
        let notify = &[];
        Self::with_catalog(notify, keyless_networks, None).await
    }

    async fn with_catalog(
        notify: &[SocketAddr],
        keyless_networks: &[&str],
        catalog: Option<&str>,
    ) -> Option<Self> {
        Some(Self::on_cluster(TestCluster::new()?, notify, keyless_networks, catalog).await)
    }

    /// Starts a server that sends NOTIFY messages to `notify`, and lists its zones in the zone `catalog`.
    async fn on_cluster(
        cluster: TestCluster,
        notify: &[SocketAddr],
        keyless_networks: &[&str],
        catalog: Option<&str>,
    ) -> Self {
        cluster.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let project_node = Node::Project(iam.project("p").unwrap());
        let token = |name: &str, role, node| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            iam.dns_keys_token(user).unwrap()
        };
        let root_token = token("root", Role::Admin, Node::Root);
        let operator_token = token("operator", Role::Operator, project_node);

        // The server needs a seal key to encrypt the secrets of TSIG keys.
        let mut config = cluster.config(cluster.data.path().to_owned());
        let seal_key_path = cluster.pki.dir.path().join("seal.key");
        std::fs::write(&seal_key_path, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal_key_path);
        config.flashdns.transfers.notify = notify.to_vec();
        config.flashdns.transfers.allow_networks =
            keyless_networks.iter().map(|text| (*text).to_owned()).collect();
        config.flashdns.transfers.catalog_zone = catalog.map(str::to_owned);
        config.flashdns.listen_dns = vec![secondaries::free_address()];
        let authorizer = iam.authorizer();
        let server = cluster.serve_config(&config, Some(authorizer.clone())).await;
        dig_until(server.dns, &[DOMAIN, "SOA"], |answer| answer.status == "NOERROR").await;
        Self {
            cluster,
            server,
            config,
            authorizer,
            root_token,
            operator_token,
        }
    }

    async fn call(&self, method: &str, path: &str, token: &str, body: Option<Value>) -> Response {
        self.server
            .call(&self.cluster.pki, method, path, Some(token), body)
            .await
    }

    /// Sends a request as the administrator, retrying while Chainfire is unavailable. Returns the status.
    async fn call_with_retry(&self, method: &str, path: &str, body: Option<Value>) -> u16 {
        wait::until_async(&format!("{method} {path}"), WAIT_TIMEOUT, async || {
            let call = self.server.call(
                &self.cluster.pki,
                method,
                path,
                Some(&self.root_token),
                body.clone(),
            );
            let Response { status, body: text } = call.await;
            wait::require(status < 500, || format!("{status} {text}")).map(|()| status)
        })
        .await
    }

    /// Stops the server, runs `while_stopped`, and restarts the server with the same address and data directory.
    async fn restart(self, while_stopped: impl AsyncFnOnce(&TestCluster)) -> Self {
        self.server.stop().await;
        while_stopped(&self.cluster).await;
        let authorizer = Some(self.authorizer.clone());
        let server = self.cluster.serve_config(&self.config, authorizer).await;
        Self { server, ..self }
    }

    /// Creates a TSIG key, and returns its secret.
    async fn create_key(&self, token: &str, key: Value) -> String {
        let Response { status, body: text } = self
            .server
            .call(&self.cluster.pki, "POST", "/v1/keys", Some(token), Some(key))
            .await;
        assert_eq!(status, 201, "{text}");
        let created: Value = serde_json::from_str(&text).unwrap();
        created["secret"].as_str().unwrap().to_owned()
    }

    fn dig(&self, args: &[&str]) -> DigOutput {
        self.server.dig(args)
    }

    /// Returns the number of transfers with this key and outcome.
    async fn transfer_count(&self, key: &str, outcome: &str) -> u64 {
        let name = format!("flashdns_transfers_total{{key=\"{key}\",outcome=\"{outcome}\"}}");
        self.server.metric(&self.cluster.pki, &name).await
    }

    fn serial(&self, zone: &str) -> String {
        served_serial(&self.server, zone)
    }
}

/// Returns the serial of `zone`, which is the third field of its SOA record.
fn served_serial(server: &RunningServer, zone: &str) -> String {
    let soa = server.dig(&[zone, "SOA", "+short"]).text;
    soa.split(' ').nth(2).unwrap().to_owned()
}

/// Checks that a query signed an hour ago gets a BADTIME error with the server's time (RFC 8945, 5.2.3).
fn check_stale_signature(server: SocketAddr, algorithm: &str, key_name: &str, secret: &str) {
    const BADTIME: u8 = 18;
    let secret = STANDARD.decode(secret).unwrap();
    let algorithm = Algorithm::from_name(algorithm).unwrap();
    let key = Arc::new(Key::new(key_name.parse().unwrap(), algorithm, &secret));
    let mut stale_query = wire::query(0xbeef, DOMAIN, Rtype::SOA);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    Signer::request(key).sign(&mut stale_query, now - 3600);

    let reply = common::exchange(server, &stale_query);
    assert_eq!(wire::rcode(&reply), wire::NOTAUTH);
    // The TSIG record ends with the error, the length of the time, and the six bytes of the time.
    let before_time = &reply[..reply.len() - 6];
    assert!(before_time.ends_with(&[0, BADTIME, 0, 6]), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_requires_a_valid_signature_from_a_transfer_key() {
    let keyless_networks = &[];
    let Some(fixture) = TransferFixture::new(keyless_networks).await else {
        return;
    };
    let file = "$TTL 60\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\n_w TXT \"x\"\n";
    let Response { status, body: text } = fixture
        .server
        .import(&fixture.cluster.pki, DOMAIN, Some(&fixture.root_token), file)
        .await;
    assert_eq!(status, 200, "{text}");
    check_each_algorithm(&fixture).await;
    check_unknown_and_missing_keys(&fixture);

    // The operator's key `plain.` is valid, but lacks the permission to transfer zones.
    let secret = fixture
        .create_key(&fixture.operator_token, json!({"name": "plain."}))
        .await;
    let plain_key = format!("hmac-sha256:plain.:{secret}");
    check_transfer_permission(&fixture, &plain_key).await;
    check_invalid_keys(&fixture).await;
    check_secret_is_hidden(&fixture, &secret).await;
    check_key_deletion(&fixture, &plain_key).await;

    // Four transfers had no valid key: three with a wrong secret and one unsigned. `plain.` tried once.
    // `c.` is one of the keys of `check_each_algorithm`, each of which transferred the zone once.
    assert!(fixture.transfer_count(NO_KEY, OUTCOME_REFUSED).await >= 4);
    assert_eq!(fixture.transfer_count("plain.", OUTCOME_REFUSED).await, 1);
    assert_eq!(fixture.transfer_count("c.", OUTCOME_FULL).await, 1);
    fixture.server.stop().await;
}

/// Creates the administrator's transfer keys `a.`, `b.example.` and `c.`, one per algorithm, and uses each.
async fn check_each_algorithm(fixture: &TransferFixture) {
    for (algorithm, name) in [
        ("hmac-sha256", "a."),
        ("hmac-sha384", "b.example."),
        ("hmac-sha512", "c."),
    ] {
        let key = json!({"name": name, "algorithm": algorithm, "transfer": true});
        let secret = fixture.create_key(&fixture.root_token, key).await;
        let tsig_arg = format!("{algorithm}:{name}:{secret}");
        let zone = fixture.dig(&[DOMAIN, "AXFR", "-y", &tsig_arg]).text;
        assert!(zone.contains("www.hearth.internal.\t60"), "{algorithm}: {zone}");
        // dig prints "Couldn't verify signature" if the reply's TSIG is wrong.
        assert!(!zone.contains("verify"), "{algorithm}: {zone}");
        // An ordinary query gets a signed reply over both transports, and dig verifies the signature.
        for transport in ["+notcp", "+tcp"] {
            let answer = fixture.dig(&["www.hearth.internal", "A", transport, "-y", &tsig_arg]);
            assert_eq!(answer.status, "NOERROR", "{}", answer.text);
            assert_eq!(answer.answer.len(), 1, "{}", answer.text);
            assert!(answer.text.contains("TSIG PSEUDOSECTION"), "{}", answer.text);
            assert!(!answer.text.contains("verify"), "{}", answer.text);
        }

        // A wrong secret gets neither an answer nor the zone.
        let wrong_secret = format!(
            "{algorithm}:{name}:{}",
            "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="
        );
        let answer = fixture
            .dig(&["www.hearth.internal", "A", "-y", &wrong_secret])
            .text;
        assert!(
            answer.contains("BADSIG") || answer.contains("NOTAUTH"),
            "{answer}"
        );
        let zone = fixture.dig(&[DOMAIN, "AXFR", "-y", &wrong_secret]).text;
        assert!(!zone.contains("www."), "{zone}");
        check_stale_signature(fixture.server.dns, algorithm, name, &secret);
    }
}

/// An unknown key and a missing key are refused.
fn check_unknown_and_missing_keys(fixture: &TransferFixture) {
    let unknown_key = "hmac-sha256:nobody.:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    let answer = fixture.dig(&["www.hearth.internal", "A", "-y", unknown_key]).text;
    assert!(
        answer.contains("BADKEY") || answer.contains("NOTAUTH"),
        "{answer}"
    );
    assert!(fixture.dig(&[DOMAIN, "AXFR"]).text.contains("Transfer failed"));
}

/// A key without the transfer permission cannot transfer, and an operator cannot create a key that has it.
async fn check_transfer_permission(fixture: &TransferFixture, plain_key: &str) {
    assert!(
        fixture
            .dig(&[DOMAIN, "AXFR", "-y", plain_key])
            .text
            .contains("Transfer failed")
    );
    assert_eq!(
        fixture
            .dig(&["www.hearth.internal", "A", "-y", plain_key])
            .answer
            .len(),
        1
    );
    let transfer_key = Some(json!({"name": "greedy.", "transfer": true}));
    assert_eq!(
        fixture
            .call("POST", "/v1/keys", &fixture.operator_token, transfer_key)
            .await
            .status,
        403
    );
}

/// Invalid requests for a new key are rejected. Expects that the key `a.` exists already.
async fn check_invalid_keys(fixture: &TransferFixture) {
    for (key, expected_message) in [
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
        let Response { status, body: text } = fixture
            .call("POST", "/v1/keys", &fixture.root_token, Some(key))
            .await;
        assert!(
            status >= 400 && text.contains(expected_message),
            "{status} {text}"
        );
    }
}

/// Secrets are stored encrypted. The operator sees only their own key, `plain.`, whose secret is `secret`.
/// The administrator sees all keys.
async fn check_secret_is_hidden(fixture: &TransferFixture, secret: &str) {
    let stored = fixture
        .cluster
        .store
        .get("/flashdns/v1/keys/plain.")
        .await
        .unwrap()
        .unwrap();
    assert!(!String::from_utf8_lossy(&stored.value).contains(secret));
    let text = fixture
        .call("GET", "/v1/keys", &fixture.operator_token, None)
        .await
        .body;
    let keys: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(keys["keys"].as_array().unwrap().len(), 1, "{text}");
    assert!(!text.contains(secret));
    let text = fixture
        .call("GET", "/v1/keys", &fixture.root_token, None)
        .await
        .body;
    assert!(text.contains("b.example.") && text.contains("plain."), "{text}");
}

/// The operator cannot delete the administrator's key `a.`. Their own key stops working once they delete it.
async fn check_key_deletion(fixture: &TransferFixture, plain_key: &str) {
    assert_eq!(
        fixture
            .call("DELETE", "/v1/keys/a.", &fixture.operator_token, None)
            .await
            .status,
        404
    );
    assert_eq!(
        fixture
            .call("DELETE", "/v1/keys/plain.", &fixture.operator_token, None)
            .await
            .status,
        204
    );
    let answer = fixture.dig(&["www.hearth.internal", "A", "-y", plain_key]).text;
    assert!(
        answer.contains("BADKEY") || answer.contains("NOTAUTH"),
        "{answer}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn allowed_network_gets_full_and_incremental_transfers() {
    let Some(fixture) = TransferFixture::new(LOOPBACK_NETWORKS).await else {
        return;
    };
    fixture.cluster.publish("web", &["10.77.0.5"]).await;
    dig_until(
        fixture.server.dns,
        &["web.default.hearth.internal", "A"],
        |answer| answer.answer.len() == 1,
    )
    .await;
    let old_serial = fixture.serial(DOMAIN);
    check_full_transfers(&fixture);
    check_incremental_transfers(&fixture, &old_serial).await;
    fixture.server.stop().await;
}

/// The domain and the reverse zone both hold the published VM `web`.
fn check_full_transfers(fixture: &TransferFixture) {
    let zone = axfr_records(fixture.server.dns, DOMAIN, &[]);
    assert!(
        zone.iter()
            .any(|line| line.contains("web.default.hearth.internal. 30 in a 10.77.0.5"))
    );
    assert_eq!(zone.iter().filter(|line| line.contains(" soa ")).count(), 1);
    let reverse = axfr_records(fixture.server.dns, REVERSE, &[]);
    assert!(
        reverse
            .iter()
            .any(|line| line.starts_with("5.0.77.10.in-addr.arpa. 30 in ptr")),
        "{reverse:?}"
    );
}

async fn check_incremental_transfers(fixture: &TransferFixture, old_serial: &str) {
    // The IXFR of one added record has that record and four SOAs.
    fixture.cluster.publish("db", &["10.77.0.6"]).await;
    dig_until(
        fixture.server.dns,
        &["db.default.hearth.internal", "A"],
        |answer| answer.answer.len() == 1,
    )
    .await;
    let new_serial = fixture.serial(DOMAIN);
    let ixfr_query = format!("IXFR={old_serial}");
    let changes = fixture.dig(&[DOMAIN, &ixfr_query, "+noall", "+answer"]).text;
    let lines: Vec<&str> = changes.lines().filter(|line| !line.starts_with(';')).collect();
    let soas = lines.iter().filter(|line| line.contains("SOA")).count();
    assert_eq!(lines.len(), 5, "{changes}");
    assert_eq!(soas, 4, "{changes}");
    // A client with the current serial, or a newer one, gets only the SOA.
    for serial in [
        new_serial.parse::<u32>().unwrap(),
        new_serial.parse::<u32>().unwrap() + 5,
    ] {
        let current = fixture
            .dig(&[DOMAIN, &format!("IXFR={serial}"), "+noall", "+answer"])
            .text;
        let lines = current.lines().filter(|line| line.contains("SOA")).count();
        assert_eq!(lines, 1, "{current}");
    }

    // An unknown serial gets the full zone. A name that is not a served zone is refused.
    let full_transfer = fixture.dig(&[DOMAIN, "IXFR=1", "+noall", "+answer"]).text;
    assert!(
        full_transfer.lines().count() > 5 && full_transfer.contains("web.default"),
        "{full_transfer}"
    );
    for zone in ["web.default.hearth.internal.", "example."] {
        assert!(fixture.dig(&[zone, "AXFR"]).text.contains("Transfer failed"));
    }

    // IXFR over UDP is answered with only the SOA.
    let udp = fixture
        .dig(&[DOMAIN, &ixfr_query, "+notcp", "+noall", "+answer"])
        .text;
    assert!(
        udp.lines().filter(|line| line.contains("SOA")).count() >= 1,
        "{udp}"
    );
}

/// Returns the records of an incremental transfer, in order.
fn ixfr_records(server: SocketAddr, zone: &str, from_serial: &str) -> Vec<String> {
    let text = common::dig(
        server,
        &[zone, &format!("IXFR={from_serial}"), "+noall", "+answer"],
    )
    .text;
    let lines = text.lines().filter(|line| !line.starts_with(';'));
    lines.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn ixfr_covers_changes_made_before_the_server_started() {
    let Some(fixture) = TransferFixture::new(LOOPBACK_NETWORKS).await else {
        return;
    };
    let publish = async |cluster: &TestCluster, server: SocketAddr, name: &str, address: &str| {
        let published = cluster.publish(name, &[address]).await;
        let name = format!("{name}.default.{DOMAIN}");
        dig_until(server, &[&name, "A"], |answer| answer.answer.len() == 1).await;
        published
    };
    wait_for_first_start_entries(&fixture).await;

    // Add the VMs `a` and `b`, then remove `a`. Note the serial after each change.
    let short_lived = publish(&fixture.cluster, fixture.server.dns, "a", "10.77.0.1").await;
    let first_serial = fixture.serial(DOMAIN);
    publish(&fixture.cluster, fixture.server.dns, "b", "10.77.0.2").await;
    let second_serial = fixture.serial(DOMAIN);
    fixture.cluster.store.delete(short_lived.key()).await.unwrap();
    dig_until(
        fixture.server.dns,
        &[&format!("a.default.{DOMAIN}"), "A"],
        |answer| answer.status == "NXDOMAIN",
    )
    .await;
    let third_serial = fixture.serial(DOMAIN);
    let transferred = ixfr_records(fixture.server.dns, DOMAIN, &first_serial);

    // The current SOA, two one-record changes with two SOAs each, and the current SOA again.
    assert_eq!(transferred.len(), 8, "{transferred:?}");

    // A server that starts only now must send the same IXFR.
    let other_dir = tempfile::tempdir().unwrap();
    let mut config = fixture.config.clone();
    config.service.data_dir = other_dir.path().to_owned();
    config.flashdns.listen_dns = vec![secondaries::free_address()];
    let new_server = fixture.cluster.serve_config(&config, None).await;
    let has_serial = |serial: &str| {
        let expected = format!(" {serial} ");
        move |answer: &DigOutput| answer.answer.iter().any(|line| line.contains(&expected))
    };
    dig_until(new_server.dns, &[DOMAIN, "SOA"], has_serial(&third_serial)).await;
    assert_eq!(ixfr_records(new_server.dns, DOMAIN, &first_serial), transferred);

    // Publish `c` while the first server is stopped. After its restart, both servers must send the same
    // IXFRs.
    let fixture = fixture
        .restart(async |cluster| {
            publish(cluster, new_server.dns, "c", "10.77.0.3").await;
        })
        .await;
    let last_serial = served_serial(&new_server, DOMAIN);
    dig_until(fixture.server.dns, &[DOMAIN, "SOA"], has_serial(&last_serial)).await;
    for zone in [DOMAIN, REVERSE] {
        // Three, two and one changes have happened since these serials. An IXFR has two enclosing SOAs, and
        // three records per change: the old SOA, the new SOA and the changed record.
        for (serial, expected_count) in [(&first_serial, 11), (&second_serial, 8), (&third_serial, 5)] {
            let transferred = ixfr_records(new_server.dns, zone, serial);
            assert_eq!(
                transferred.len(),
                expected_count,
                "{zone} {serial}: {transferred:?}"
            );
            assert_eq!(
                ixfr_records(fixture.server.dns, zone, serial),
                transferred,
                "{zone} {serial}"
            );
        }
    }
    new_server.stop().await;
    fixture.server.stop().await;
}

/// Waits for the entries that the server writes at its first start, because they also raise the serial.
async fn wait_for_first_start_entries(fixture: &TransferFixture) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for key in ["cookies", "served"] {
        let key = format!("/flashdns/v1/{key}");
        let remaining = deadline.saturating_duration_since(Instant::now());
        wait::until_async(&format!("{key} is written"), remaining, async || {
            fixture.cluster.store.get(&key).await.unwrap()
        })
        .await;
    }
}

/// Makes one random change, either through the API or by publishing a VM.
async fn random_edit(fixture: &TransferFixture, rng: &mut TestRng) {
    let name = format!("n{}.p.{DOMAIN}", rng.below(12));
    let records_path = "/v1/zones/p.hearth.internal./records";
    let new_record = match rng.below(7) {
        0 => {
            let address = format!("192.0.2.{}", rng.below(250));
            json!({"name": name, "type": "A", "ttl_s": 60, "data": address})
        }
        1 => {
            let text = "x".repeat(rng.below(200) as usize);
            json!({"name": name, "type": "TXT", "data": format!("\"{text}\"")})
        }
        2 => {
            let data = format!("{} Mail.{DOMAIN}", rng.below(9));
            json!({"name": format!("*.{name}"), "type": "MX", "ttl_s": 5, "data": data})
        }
        3 => {
            let ttl_s = rng.below(900);
            let port = rng.below(999);
            json!({"name": name, "type": "SRV", "ttl_s": ttl_s, "data": format!("0 5 {port} {name}")})
        }
        4 => {
            let vm = format!("vm{}", rng.below(5));
            let address = format!("10.77.1.{}", rng.below(250));
            fixture.cluster.publish(&vm, &[&address]).await;
            return;
        }
        _ => {
            let rtype = ["A", "TXT", "SRV"][rng.below(3) as usize];
            fixture
                .call_with_retry("DELETE", &format!("{records_path}/{name}/{rtype}"), None)
                .await;
            return;
        }
    };
    fixture
        .call_with_retry("POST", records_path, Some(new_record))
        .await;
}

/// Adds a record that no random edit deletes, and returns its line as [`axfr_records`] lists it.
async fn add_permanent_record(fixture: &TransferFixture, number: usize) -> String {
    let name = format!("kept{number}.p.{DOMAIN}");
    let body = json!({"name": name, "type": "A", "ttl_s": 60, "data": "192.0.2.7"});
    let status = fixture
        .call_with_retry("POST", "/v1/zones/p.hearth.internal./records", Some(body))
        .await;

    // 409 means that Chainfire committed the record, but the response was lost with the leader.
    assert!(matches!(status, 201 | 409), "{status}");
    format!("{name} 60 in a 192.0.2.7")
}

/// Waits until the secondaries have the same records as the server.
fn wait_until_in_sync(fixture: &TransferFixture, servers: &[PeerServer]) {
    // A VM that was just published may appear between the two reads, so retry until they are equal.
    wait::until("the secondaries have the same records", WAIT_TIMEOUT, || {
        let serial = fixture.serial(DOMAIN);
        for zone in [DOMAIN, REVERSE] {
            for server in servers {
                server.wait_for_serial(zone, &serial);
                let secondary_records = axfr_records(server.address, zone, &[]);
                let primary_records = axfr_records(fixture.server.dns, zone, &[]);
                assert!(primary_records.len() > 2, "{primary_records:?}");
                if secondary_records != primary_records {
                    return Err(format!(
                        "{:?} has {secondary_records:?}, not {primary_records:?}\n{}",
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
async fn transfer_counts(fixture: &TransferFixture, server: &PeerServer) -> (u64, u64) {
    let key = format!("{}.", server.kind.name());
    let incremental = fixture.transfer_count(&key, OUTCOME_INCREMENTAL).await;
    let full = fixture.transfer_count(&key, OUTCOME_FULL).await;
    println!("{key} {incremental} incremental transfers, {full} full");
    (incremental, full)
}

#[tokio::test(flavor = "multi_thread")]
async fn secondaries_follow_random_edits_incrementally() {
    let kinds: Vec<ServerKind> = ServerKind::ALL
        .into_iter()
        .filter(|kind| kind.is_installed())
        .collect();
    let addresses: Vec<SocketAddr> = kinds.iter().map(|_| secondaries::free_address()).collect();
    let Some(cluster) = TestCluster::with_members(3) else {
        return;
    };
    let catalog = None;
    let mut fixture = TransferFixture::on_cluster(cluster, &addresses, LOOPBACK_NETWORKS, catalog).await;

    // Give the zones some content for the first transfer.
    let mut rng = TestRng::new();
    for _ in 0..20 {
        random_edit(&fixture, &mut rng).await;
    }

    // Start the secondaries, each with its own key.
    let zones = [DOMAIN, REVERSE];
    let dir = tempfile::tempdir().unwrap();
    let mut servers = Vec::new();
    for (kind, address) in kinds.iter().zip(&addresses) {
        let key = kind.name();
        let secret = fixture
            .create_key(&fixture.root_token, json!({"name": key, "transfer": true}))
            .await;
        let primary = PrimaryConfig {
            address: fixture.server.dns,
            key,
            secret: &secret,
            zones: &zones,
            catalog: None,
        };
        servers.push(PeerServer::start(*kind, *address, dir.path(), &primary));
    }
    wait_until_in_sync(&fixture, &servers);
    edit_while_killing_leaders(&mut fixture, &servers, &mut rng).await;
    check_most_transfers_were_incremental(&fixture, &servers).await;

    // After a restart of the primary, the secondaries still get incremental transfers only.
    let fixture = fixture
        .restart(async |cluster| {
            cluster.publish("late", &["10.77.2.1"]).await;
            cluster.publish("vm1", &["10.77.2.2"]).await;
        })
        .await;
    let late = format!("late.default.{DOMAIN}");
    dig_until(fixture.server.dns, &[&late, "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    wait_until_in_sync(&fixture, &servers);
    // The restart has reset the counters. Each of the two zones needs at least one transfer.
    for server in &servers {
        let (incremental, full) = transfer_counts(&fixture, server).await;
        assert!(
            incremental >= 2 && full == 0,
            "{:?} {incremental} incremental, {full} full after a restart:\n{}",
            server.kind,
            server.log()
        );
    }
    drop(servers);
    fixture.server.stop().await;
}

/// Edits at random while Chainfire's leader is killed repeatedly. The secondaries must keep up, and no record
/// that the API has acknowledged may be lost.
async fn edit_while_killing_leaders(
    fixture: &mut TransferFixture,
    servers: &[PeerServer],
    rng: &mut TestRng,
) {
    let mut kills = 0;
    let edits = test_env::size(60_usize, 1000);
    let mut permanent_records = Vec::new();
    for round in 0..edits {
        let is_leader_kill_due = round % EDITS_PER_LEADER_KILL == EDITS_PER_LEADER_KILL / 2;
        if is_leader_kill_due {
            fixture
                .cluster
                .chainfire
                .restart_leader(&fixture.cluster.store)
                .await;
            kills += 1;
        }
        random_edit(fixture, rng).await;
        if round % 5 == 0 {
            permanent_records.push(add_permanent_record(fixture, round).await);
        }
        // After every 20 edits, compare the secondaries with the primary.
        if round % 20 == 19 {
            tokio::time::sleep(Duration::from_millis(300)).await;
            wait_until_in_sync(fixture, servers);
        }
    }
    wait_until_in_sync(fixture, servers);
    let zone = axfr_records(fixture.server.dns, DOMAIN, &[]);
    assert!(
        permanent_records.iter().all(|line| zone.contains(line)),
        "an acknowledged record is missing: {zone:#?}"
    );

    println!("{edits} edits, {kills} Chainfire leaders killed");
}

/// Some full transfers are tolerated, because a secondary starts with one for each zone, and may fall back to
/// one later.
async fn check_most_transfers_were_incremental(fixture: &TransferFixture, servers: &[PeerServer]) {
    for server in servers {
        let (incremental, full) = transfer_counts(fixture, server).await;
        for line in server
            .log()
            .lines()
            .filter(|line| line.contains("fallback") || line.contains("error"))
        {
            println!("{} {line}", server.kind.name());
        }
        assert!(
            incremental >= 2 && full <= incremental / 2 + 4,
            "{:?} {incremental} incremental, {full} full:\n{}",
            server.kind,
            server.log()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn secondaries_load_the_zones_in_the_catalog() {
    const CATALOG: &str = "catalog.invalid.";

    // NSD supports catalogs from version 4.9, which is newer than Debian 12's.
    let kinds = [ServerKind::Knot, ServerKind::Bind]
        .into_iter()
        .filter(|kind| kind.is_installed());
    let servers: Vec<(ServerKind, SocketAddr)> =
        kinds.map(|kind| (kind, secondaries::free_address())).collect();
    let addresses: Vec<SocketAddr> = servers.iter().map(|(_, address)| *address).collect();
    let Some(mut fixture) = TransferFixture::with_catalog(&addresses, LOOPBACK_NETWORKS, Some(CATALOG)).await
    else {
        return;
    };
    let zone = axfr_records(fixture.server.dns, CATALOG, &[]);
    let members = zone.iter().filter(|line| line.contains(" in ptr "));
    // The members are the domain and its two reverse zones.
    assert_eq!(members.count(), 3, "{zone:?}");

    // Each secondary is configured with only the catalog, and must find the member zones through it.
    let dir = tempfile::tempdir().unwrap();
    let mut secondaries = Vec::new();
    for (kind, address) in servers {
        let key = kind.name();
        let secret = fixture
            .create_key(&fixture.root_token, json!({"name": key, "transfer": true}))
            .await;
        let primary = PrimaryConfig {
            address: fixture.server.dns,
            key,
            secret: &secret,
            zones: &[],
            catalog: Some(CATALOG),
        };
        secondaries.push(PeerServer::start(kind, address, dir.path(), &primary));
    }
    fixture.cluster.publish("web", &["10.77.0.5"]).await;
    wait_until_in_sync(&fixture, &secondaries);

    // Add a reverse network. The secondaries must pick up its zone without being reconfigured.
    let networks = &mut fixture.config.flashdns.reverse_networks;
    networks.push("10.78.0.0/16".to_owned());
    let fixture = fixture.restart(async |_| ()).await;
    let new_zone = "78.10.in-addr.arpa.";
    dig_until(fixture.server.dns, &[new_zone, "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;
    for server in &secondaries {
        server.wait_for_serial(new_zone, "1");
        let secondary_records = axfr_records(server.address, new_zone, &[]);
        assert!(
            secondary_records
                .iter()
                .any(|line| line.contains(" in ns ns.hearth.internal.")),
            "{secondary_records:?}"
        );
    }
    drop(secondaries);
    fixture.server.stop().await;
}
