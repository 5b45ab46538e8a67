//! Tests of signed zones, validated with dnspython, delv and ldns-verify-zone. Key rollovers are tested by
//! shifting the server's clock.
//!
//! dnspython runs in `signed/verify.py`, which reports for each query a *verdict*: what the reply has proved.
//! The verdicts are `answer`, `no type`, `no name`, `referral with DS` and `referral without DS`, with the
//! prefix `alias` if the reply followed a CNAME. `alias elsewhere` is a CNAME that leaves the zone, and
//! `alias end` is a chain that ends without a result, such as a loop. `BAD ...` is a failed validation.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use crate::common::{
    DigOutput, Response, RunningServer, TestCluster, WAIT_TIMEOUT, dig, dig_until, installed,
};
use crate::signed;
use flashdns_server::{Clock, Config, Server};
use hearth_types::PrincipalId;
use iam_client::{Authorizer, Node, Role, testing::TestWorld};
use serde_json::{Value, json};
use test_env::wait;

const ZONE: &str = "hearth.internal.";
const REVERSE_ZONE: &str = "77.10.in-addr.arpa.";
/// The key that encrypts the zones' private keys.
const SEAL_KEY: [u8; 32] = [7; 32];
const WRONG_SEAL_KEY: [u8; 32] = [8; 32];
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

struct DnssecFixture {
    cluster: TestCluster,
    server: RunningServer,
    clock: Clock,
    iam: TestWorld,
    /// The cluster's administrator.
    root: PrincipalId,
    /// The token of an operator of the project `p`.
    operator_token: String,
}

fn system_time_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

async fn serve(
    cluster: &TestCluster,
    config: &Config,
    authorizer: Option<Authorizer>,
) -> (RunningServer, Clock) {
    let server = Server::bind(config).await.unwrap();
    let clock = server.clock();
    let running = cluster.start(server, authorizer);
    dig_until(running.dns, &[ZONE, "SOA"], |answer| answer.status == "NOERROR").await;
    (running, clock)
}

impl DnssecFixture {
    async fn new() -> Option<Self> {
        let cluster = TestCluster::new()?;
        cluster.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let project_node = Node::Project(iam.project("p").unwrap());
        let user = |name: &str, role, node| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            user
        };
        let root = user("root", Role::Admin, Node::Root);
        let operator_token = iam.token(user("operator", Role::Operator, project_node)).unwrap();
        let config = config(&cluster, SEAL_KEY);
        let (server, clock) = serve(&cluster, &config, Some(iam.authorizer())).await;
        Some(Self {
            cluster,
            server,
            clock,
            iam,
            root,
            operator_token,
        })
    }

    /// Issues a new token for each request, because a full-size test runs longer than a token's ten-minute
    /// lifetime.
    fn root_token(&self) -> String {
        self.iam.token(self.root).unwrap()
    }

    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Response<Value> {
        self.call_as(&self.root_token(), method, path, body).await
    }

    async fn call_as(&self, token: &str, method: &str, path: &str, body: Option<Value>) -> Response<Value> {
        let Response { status, body: text } = self
            .server
            .call(&self.cluster.pki, method, path, Some(token), body)
            .await;
        Response {
            status,
            body: serde_json::from_str(&text).unwrap_or(Value::Null),
        }
    }

    async fn import(&self, zone: &str, file: &str) {
        let response = self
            .server
            .import(&self.cluster.pki, zone, Some(&self.root_token()), file)
            .await;
        assert_eq!(response.status, 200, "{}", response.body);
    }

    /// Starts signing the zone, and returns its DNSSEC status.
    async fn sign(&self, zone: &str) -> Value {
        let Response {
            status,
            body: dnssec_status,
        } = self.call("POST", &format!("/v1/zones/{zone}/dnssec"), None).await;
        assert_eq!(status, 201, "{dnssec_status}");
        dnssec_status
    }

    /// Returns the serial of [`ZONE`].
    fn soa_serial(&self) -> String {
        let soa = self.dig(&[ZONE, "SOA", "+short"]).text;
        soa.split(' ').nth(2).unwrap().to_owned()
    }

    fn dig(&self, args: &[&str]) -> DigOutput {
        dig(self.server.dns, args)
    }
}

fn config(cluster: &TestCluster, seal_key: [u8; 32]) -> Config {
    let mut config = cluster.config(cluster.data.path().to_owned());
    let seal_key_path = cluster.pki.dir.path().join("seal.key");
    std::fs::write(&seal_key_path, seal_key).unwrap();
    config.flashdns.seal_key_file = Some(seal_key_path);
    config.flashdns.transfers.allow_networks = vec!["127.0.0.0/8".to_owned()];
    config
}

/// Returns the DS of the zone's only key-signing key.
fn ksk_ds(dnssec_status: &Value) -> String {
    let keys = dnssec_status["keys"].as_array().unwrap();
    let ksk = keys.iter().find(|key| key["role"] == "ksk").unwrap();
    ksk["ds"].as_str().unwrap().to_lowercase()
}

fn dnskeys(zone: &str, dnssec_status: &Value) -> Vec<String> {
    let keys = dnssec_status["keys"].as_array().unwrap();
    keys.iter()
        .map(|key| format!("{zone} 3600 IN DNSKEY {}", key["dnskey"].as_str().unwrap()))
        .collect()
}

/// Returns a name, relative to [`ZONE`], that is close to the length limit. Its last label repeats `filler`.
fn long_name(filler: &str) -> String {
    let full_label = "x".repeat(63);
    // Fill what remains of 252 characters after three labels with their dots, and the zone's name.
    let last_label = filler.repeat(252 - 3 * 64 - ZONE.len());
    format!("{full_label}.{full_label}.{full_label}.{last_label}")
}

/// Returns a zone file with one example of every case that needs a different DNSSEC proof. `_wild` and
/// `_star` have wildcards, `_ent` is an empty non-terminal, `old` is a DNAME, and `_secure` and `_open` are
/// delegations with and without a DS.
fn example_zone_file() -> String {
    let longest = long_name("_");
    format!(
        "$TTL 300\n@ SOA x y 1 2 3 4 5\n@ MX 10 Mail\n@ TXT \"top\"\nmail A 192.0.2.1\nmail AAAA 2001:db8::1\n\
         MiXed MX 5 MAIL\n\
         alias CNAME mail\nnowhere CNAME missing\naway CNAME www.example.\nloop CNAME loop\n\
         *._wild A 192.0.2.2\n*._wild TXT \"w\"\nhere._wild TXT \"not wild\"\n*._star CNAME mail\n\
         deep.er._ent A 192.0.2.3\n\
         old DNAME _ent\n\
         _secure NS ns._secure\n_secure DS 12345 13 2 {0}\nns._secure A 192.0.2.4\n\
         _open NS ns._open\n_open NS ns.example.\nns._open A 192.0.2.5\n\
         _sip._udp SRV 1 2 5060 Mail\nnaptr NAPTR 1 2 \"s\" \"SIP+D2U\" \"\" _sip._udp\n\
         odd TYPE65280 \\# 3 010203\nlow A 192.0.2.6\n{longest} A 192.0.2.7\n",
        "ab".repeat(32)
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_answer_validates() {
    if !signed::can_verify() {
        return;
    }
    let Some(fixture) = DnssecFixture::new().await else {
        return;
    };
    fixture.import(ZONE, &example_zone_file()).await;
    fixture.cluster.publish("vm", &["10.77.0.9"]).await;
    let before = fixture.dig(&["mail.hearth.internal", "A", "+dnssec"]);
    assert!(!before.text.contains("RRSIG"), "{}", before.text);
    let dnssec_status = fixture.sign(ZONE).await;
    let ds = ksk_ds(&dnssec_status);
    check_verdicts_of_dnspython(&fixture, &ds);

    let dir = tempfile::tempdir().unwrap();
    check_verdicts_of_delv(&fixture, dir.path(), &ds);

    check_query_flags_and_special_types(&fixture);
    check_zone_transfer(&fixture, &dnssec_status, dir.path());
    check_rejected_requests(&fixture).await;
    fixture.server.stop().await;
}

fn check_verdicts_of_dnspython(fixture: &DnssecFixture, ds: &str) {
    let longest = format!("{}.{ZONE}", long_name("_"));
    let missing_long_name = format!("{}.{ZONE}", long_name("z"));

    // Each case has a name, a type, and the verdict that `signed/verify.py` must reach.
    let cases = [
        ("@", "SOA", "answer"),
        ("@", "NS", "answer"),
        ("@", "MX", "answer"),
        ("@", "DNSKEY", "answer"),
        ("@", "NSEC", "answer"),
        ("missing", "NSEC", "answer"),
        ("@", "AAAA", "no type"),
        ("@", "DS", "no type"),
        ("@", "CDS", "no type"),
        ("@", "ANY", "answer"),
        ("ns", "A", "answer"),
        ("mail", "A", "answer"),
        ("MAIL", "AAAA", "answer"),
        ("mail", "MX", "no type"),
        ("mixed", "MX", "answer"),
        ("alias", "A", "alias answer"),
        ("alias", "CNAME", "answer"),
        ("alias", "MX", "alias no type"),
        ("nowhere", "A", "alias no name"),
        ("away", "A", "alias elsewhere"),
        ("loop", "A", "alias end"),
        ("a._wild", "A", "answer"),
        ("a.b._wild", "TXT", "answer"),
        ("a._wild", "MX", "no type"),
        ("here._wild", "A", "no type"),
        ("a.here._wild", "A", "no name"),
        ("_wild", "A", "no type"),
        ("*._wild", "A", "answer"),
        ("*._wild", "MX", "no type"),
        ("*.nothing", "A", "no name"),
        ("a._star", "A", "alias answer"),
        ("a._star", "MX", "alias no type"),
        ("_ent", "A", "no type"),
        ("er._ent", "NSEC", "answer"),
        ("deep.er._ent", "A", "answer"),
        ("old", "DNAME", "answer"),
        ("old", "A", "no type"),
        ("deep.er.old", "A", "alias answer"),
        ("nothing.old", "A", "alias no name"),
        ("_secure", "A", "referral with DS"),
        ("a._secure", "A", "referral with DS"),
        ("_secure", "DS", "answer"),
        ("ns._secure", "A", "referral with DS"),
        ("_open", "NS", "referral without DS"),
        ("a._open", "A", "referral without DS"),
        ("_open", "DS", "no type"),
        ("_sip._udp", "SRV", "answer"),
        ("_udp", "SRV", "no type"),
        ("naptr", "NAPTR", "answer"),
        ("odd", "TYPE65280", "answer"),
        ("odd", "TYPE65281", "no type"),
        ("nothing", "A", "no name"),
        ("a.b.c.d.e.f", "TXT", "no name"),
        ("\\000.mail", "A", "no name"),
        // The running VM that the test has published.
        ("vm.default", "A", "answer"),
        ("vm.default", "AAAA", "no type"),
        ("default", "A", "no type"),
        (&longest, "A", "answer"),
        (&longest, "AAAA", "no type"),
        (&missing_long_name, "A", "no name"),
    ];
    let fully_qualified = |name: &str| match name {
        "@" => ZONE.to_owned(),
        name if name.ends_with('.') => name.to_owned(),
        name => format!("{name}.{ZONE}"),
    };
    let queries: Vec<(String, String)> = cases
        .iter()
        .map(|(name, rtype, _)| (fully_qualified(name), (*rtype).to_owned()))
        .collect();
    let verdicts = signed::verdicts(
        fixture.server.dns,
        ZONE,
        &[ds.to_owned()],
        system_time_s(),
        &queries,
    );
    let mismatches: Vec<String> = cases
        .iter()
        .zip(&verdicts)
        .filter(|((_, _, expected), verdict)| verdict != expected)
        .map(|((name, rtype, expected), verdict)| format!("{name} {rtype}: {verdict}, not {expected}"))
        .collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn check_verdicts_of_delv(fixture: &DnssecFixture, dir: &Path, ds: &str) {
    let positive = "; fully validated";
    let negative = "; negative response, fully validated";
    for (question, expected) in [
        (["mail.hearth.internal", "A"], positive),
        (["a._wild.hearth.internal", "TXT"], positive),
        (["alias.hearth.internal", "AAAA"], positive),
        (["deep.er.old.hearth.internal", "A"], positive),
        (["mail.hearth.internal", "MX"], negative),
        (["nothing.hearth.internal", "A"], negative),
        (["a._wild.hearth.internal", "MX"], negative),
        (["_ent.hearth.internal", "A"], negative),
    ] {
        let output = signed::delv(fixture.server.dns, dir, ZONE, ds, &question);
        assert!(output.contains(expected), "{question:?}: {output}");
    }
}

fn check_query_flags_and_special_types(fixture: &DnssecFixture) {
    // Clients that do not request signatures get none.
    let plain = fixture.dig(&["nothing.hearth.internal", "A", "+noedns"]);
    assert_eq!(plain.status, "NXDOMAIN");
    assert_eq!(plain.authority.len(), 1);
    let plain = fixture.dig(&["mail.hearth.internal", "A", "+nodnssec"]);
    assert_eq!(plain.answer.len(), 1);
    // Type 128 is NXNAME, which may appear only in an NSEC record's list of types.
    let response = fixture.dig(&["mail.hearth.internal", "TYPE128"]);
    assert_eq!(response.status, "FORMERR");
    // A query for RRSIG gets a signature even without the DO flag.
    let response = fixture.dig(&["mail.hearth.internal", "RRSIG"]);
    assert!(
        response.answer.len() == 1 && response.answer[0].contains("RRSIG"),
        "{}",
        response.text
    );
    // The CD flag is copied to the reply. An authoritative server never sets AD.
    let response = fixture.dig(&["mail.hearth.internal", "A", "+dnssec", "+cdflag", "+adflag"]);
    assert!(
        response.flags.contains("cd") && !response.flags.contains("ad"),
        "{}",
        response.flags
    );
}

/// Verifies the signed zone as secondaries receive it, by AXFR and IXFR.
fn check_zone_transfer(fixture: &DnssecFixture, dnssec_status: &Value, dir: &Path) {
    let text = fixture.dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer"]).text;
    let verification = signed::verify_zone(&text, dir, &dnskeys(ZONE, dnssec_status), system_time_s());
    assert_eq!(verification, Ok(()), "{text}");

    // As a control, the verifier must reject the same zone without its keys.
    let without_dnskeys = text
        .lines()
        .filter(|line| !line.contains("DNSKEY"))
        .collect::<Vec<_>>();
    let verification = signed::verify_zone(
        &without_dnskeys.join("\n"),
        dir,
        &dnskeys(ZONE, dnssec_status),
        system_time_s(),
    );
    assert!(
        verification.is_err() || !installed("ldns-verify-zone"),
        "ldns-verify-zone accepted a zone without DNSKEY records"
    );

    // A secondary with the current serial gets only the SOA. One with an older serial gets the full zone.
    let serial = fixture.soa_serial();
    let transfer = |from: &str| {
        fixture
            .dig(&[ZONE, &format!("IXFR={from}"), "+noall", "+answer"])
            .text
    };
    let count_soas = |text: &str| text.lines().filter(|line| line.contains("\tSOA\t")).count();
    assert_eq!(count_soas(&transfer(&serial)), 1);
    let older = (serial.parse::<u32>().unwrap() - 1).to_string();
    let full_transfer = transfer(&older);
    // A full transfer begins and ends with the SOA.
    assert!(
        count_soas(&full_transfer) == 2 && full_transfer.contains("NSEC"),
        "{full_transfer}"
    );
}

/// A seeded linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % end
    }

    /// Returns a name built from a small set of labels, so that names often collide or nest.
    fn name(&mut self, labels: [&str; 4]) -> String {
        let mut name = ["_a", "_b", "_c"][self.below(3)].to_owned();
        for _ in 0..self.below(4) {
            name = format!("{}.{name}", labels[self.below(4)]);
        }
        name
    }

    /// Returns a zone file with aliases, delegations, wildcards and other records at random names.
    fn zone(&mut self) -> String {
        let mut names = BTreeMap::new();
        for _ in 0..40 {
            let name = self.name(["a", "b", "C", "*"]);
            let target = self.name(["a", "b", "c", "d"]);
            // A wildcard can be neither delegated nor a DNAME.
            let has_wildcard = name.contains('*');
            let records = match (self.below(10), has_wildcard) {
                (0, _) => format!("CNAME {target}"),
                (1, false) => "NS ns.example.".to_owned(),
                (2, false) => format!("NS {target}\n{name} DS 7 13 2 {}", "cd".repeat(32)),
                (3, false) => format!("DNAME {target}"),
                (4, _) => format!("MX 1 {target}\n{name} AAAA 2001:db8::1"),
                (5, _) => format!("TXT \"{}\"", "t".repeat(250)),
                _ => format!("A 192.0.2.1\n{name} A 192.0.2.2"),
            };
            names.insert(name.to_lowercase(), format!("{name} {records}\n"));
        }
        // Nothing can be stored below a DNAME.
        let dname_suffixes: Vec<String> = names
            .iter()
            .filter(|(_, line)| line.contains(" DNAME "))
            .map(|(name, _)| format!(".{name}"))
            .collect();
        names.retain(|name, _| !dname_suffixes.iter().any(|suffix| name.ends_with(suffix)));
        "$TTL 60\n@ SOA x y 1 2 3 4 5\n".to_owned() + &names.into_values().collect::<String>()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_zones_validate() {
    if !signed::can_verify() {
        return;
    }
    let Some(fixture) = DnssecFixture::new().await else {
        return;
    };
    let dnssec_status = fixture.sign(ZONE).await;
    let dir = tempfile::tempdir().unwrap();
    let zone_count = test_env::size(4_u64, 200);
    let mut verdict_counts: BTreeMap<String, usize> = BTreeMap::new();
    for number in 0..zone_count {
        let mut random = Random(number + 1);
        let file = random.zone();
        fixture.import(ZONE, &file).await;

        // Validate the answers to 150 random queries.
        let queries: Vec<(String, String)> = (0..150)
            .map(|_| {
                let name = random.name(["a", "B", "d", "*"]);
                let rtype = ["A", "AAAA", "TXT", "MX", "DS", "CNAME", "NS", "NSEC"][random.below(8)];
                (format!("{name}.{ZONE}"), rtype.to_owned())
            })
            .collect();
        let verdicts = signed::verdicts(
            fixture.server.dns,
            ZONE,
            &[ksk_ds(&dnssec_status)],
            system_time_s(),
            &queries,
        );
        for (query, verdict) in queries.iter().zip(verdicts) {
            assert!(
                !verdict.starts_with("BAD"),
                "zone {number}: {query:?} {verdict}\n{file}"
            );
            *verdict_counts.entry(verdict).or_default() += 1;
        }

        // Validate the whole zone.
        let zone = fixture.dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer"]).text;
        let verification =
            signed::verify_zone(&zone, dir.path(), &dnskeys(ZONE, &dnssec_status), system_time_s());
        assert_eq!(verification, Ok(()), "zone {number}:\n{zone}");
    }
    println!("{zone_count} zones: {verdict_counts:?}");
    // The random queries must have covered most kinds of proof.
    assert!(verdict_counts.len() >= 7, "{verdict_counts:?}");
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_that_goes_through_one_dname_twice_validates() {
    if !signed::can_verify() {
        return;
    }
    let Some(fixture) = DnssecFixture::new().await else {
        return;
    };
    let ds = [ksk_ds(&fixture.sign(ZONE).await)];
    // The chain is `a.old` -> `a.new` -> `b.old` -> `b.new`.
    let file = "$TTL 60\n@ SOA x y 1 2 3 4 5\nold DNAME new\na.new CNAME b.old\nb.new A 192.0.2.1\n";
    fixture.import(ZONE, file).await;
    let name = "a.old.hearth.internal.";
    let query = [(name.to_owned(), "A".to_owned())];
    let verdicts = signed::verdicts(fixture.server.dns, ZONE, &ds, system_time_s(), &query);
    assert_eq!(verdicts, ["alias answer"]);
    let dir = tempfile::tempdir().unwrap();
    let output = signed::delv(fixture.server.dns, dir.path(), ZONE, &ds[0], &[name, "A"]);
    assert!(
        output.contains("; fully validated") && output.contains("192.0.2.1"),
        "{output}"
    );
    assert!(!output.contains("unsigned answer"), "{output}");
    fixture.server.stop().await;
}

/// Expects that [`ZONE`] is signed and that [`REVERSE_ZONE`] is not.
async fn check_rejected_requests(fixture: &DnssecFixture) {
    // A project's operator may neither sign nor unsign.
    for (method, path) in [
        ("POST", "/v1/zones/hearth.internal/dnssec"),
        ("DELETE", "/v1/zones/hearth.internal/dnssec?force=true"),
        ("POST", "/v1/zones/p.hearth.internal/dnssec"),
    ] {
        let Response { status, body: error } =
            fixture.call_as(&fixture.operator_token, method, path, None).await;
        assert!(status == 403 || status == 404, "{status} {error}");
    }

    // The administrator's requests are refused for other reasons.
    let path = "/v1/zones/hearth.internal/dnssec";
    let signed_again = fixture.call("POST", path, None).await;
    assert_eq!(signed_again.status, 409, "{}", signed_again.body);
    // A project's built-in zone is part of the domain, and has no keys of its own.
    let project_zone = fixture
        .call("POST", "/v1/zones/p.hearth.internal/dnssec", None)
        .await;
    assert_eq!(project_zone.status, 400, "{}", project_zone.body);
    let unsigned_zone = fixture
        .call("GET", &format!("/v1/zones/{REVERSE_ZONE}/dnssec"), None)
        .await;
    assert_eq!(unsigned_zone.status, 404, "{}", unsigned_zone.body);
    let unknown_tag = fixture
        .call("PUT", &format!("{path}/ds"), Some(json!({"tag": 1})))
        .await;
    assert_eq!(unknown_tag.status, 412, "{}", unknown_tag.body);
    let record = json!({"name": "x.hearth.internal", "type": "NSEC", "data": "y. A"});
    let nsec_record = fixture
        .call("POST", "/v1/zones/hearth.internal/records", Some(record))
        .await;
    assert_eq!(nsec_record.status, 400, "{}", nsec_record.body);
}

impl DnssecFixture {
    async fn dnssec_status(&self) -> Value {
        let Response {
            status,
            body: dnssec_status,
        } = self.call("GET", "/v1/zones/hearth.internal/dnssec", None).await;
        assert_eq!(status, 200, "{dnssec_status}");
        dnssec_status
    }

    /// Sets the server's clock `ahead_s` seconds ahead of the system clock, and waits until the keys match
    /// `expected`: one `ROLE PHASE` per key, oldest first. Returns the DNSSEC status.
    async fn wait_for_keys_at(&self, ahead_s: i64, expected: &[&str]) -> Value {
        self.clock.set_offset(ahead_s);
        wait::until_async(&format!("the keys are {expected:?}"), WAIT_TIMEOUT, async || {
            let dnssec_status = self.dnssec_status().await;
            let keys = dnssec_status["keys"].as_array().unwrap();
            let text = |key: &Value, field: &str| key[field].as_str().unwrap().to_owned();
            let phases: Vec<String> = keys
                .iter()
                .map(|key| format!("{} {}", text(key, "role"), text(key, "phase")))
                .collect();
            wait::require(phases == expected, || format!("{phases:?}")).map(|()| dnssec_status)
        })
        .await
    }

    /// Tells the server that the parent zone now has the DS of the key `tag`. `None` means that it has no DS.
    async fn confirm_ds(&self, tag: Option<u64>) {
        let path = "/v1/zones/hearth.internal/dnssec/ds";
        let Response {
            status,
            body: dnssec_status,
        } = self.call("PUT", path, Some(json!({"tag": tag}))).await;
        assert_eq!(status, 200, "{dnssec_status}");
    }

    /// Validates the zone with every validator at the server's shifted time, with `ds` as the parent zone's
    /// DS.
    fn assert_validates(&self, dir: &Path, ahead_s: i64, ds: &str) {
        let queries = [
            (ZONE, "SOA", "answer"),
            ("www.hearth.internal.", "A", "answer"),
            ("no.hearth.internal.", "A", "no name"),
            ("www.hearth.internal.", "MX", "no type"),
        ];
        let questions = queries.map(|(name, rtype, _)| (name.to_owned(), rtype.to_owned()));
        let now_s = system_time_s().saturating_add_signed(ahead_s);
        let verdicts = signed::verdicts(self.server.dns, ZONE, &[ds.to_owned()], now_s, &questions);
        assert_eq!(
            verdicts,
            queries.map(|(_, _, expected)| expected),
            "{ahead_s} s ahead"
        );
        // delv always uses the system clock, so it runs only without a shift. The other validators take the
        // time as an argument.
        let delv_cases = [
            ("www.hearth.internal", "; fully validated"),
            ("no.hearth.internal", "; negative response, fully validated"),
        ];
        if ahead_s == 0 {
            for (question, expected) in delv_cases {
                let output = signed::delv(self.server.dns, dir, ZONE, ds, &[question, "A"]);
                assert!(output.contains(expected), "{output}");
            }
        }
        let zone = self.dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer"]).text;
        // The DNSKEY flags 257 mark a KSK.
        let keys: Vec<String> = zone
            .lines()
            .filter(|line| line.contains("DNSKEY\t257"))
            .map(str::to_owned)
            .collect();
        assert_eq!(signed::verify_zone(&zone, dir, &keys, now_s), Ok(()), "{zone}");
    }

    /// Returns the data of the CDS records.
    fn cds(&self) -> Vec<String> {
        let answer = self.dig(&[ZONE, "CDS", "+short"]).text;
        answer.lines().map(str::to_lowercase).collect()
    }
}

fn key_tags(dnssec_status: &Value, role: &str) -> Vec<u64> {
    let keys = dnssec_status["keys"].as_array().unwrap();
    keys.iter()
        .filter(|key| key["role"] == role)
        .map(|key| key["tag"].as_u64().unwrap())
        .collect()
}

fn ds_of(dnssec_status: &Value, tag: u64) -> String {
    let keys = dnssec_status["keys"].as_array().unwrap();
    let key = keys.iter().find(|key| key["tag"] == tag).unwrap();
    key["ds"].as_str().unwrap().to_lowercase()
}

/// Follows a zone from signing through a KSK and a ZSK rollover to unsigning. `ahead_s` is the shift of the
/// server's clock. Each step passes one of the server's waiting times, plus a few hours for propagation.
#[tokio::test(flavor = "multi_thread")]
async fn keys_roll_and_every_step_validates() {
    if !signed::can_verify() {
        return;
    }
    let Some(fixture) = DnssecFixture::new().await else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    fixture
        .import(ZONE, "$TTL 300\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\n")
        .await;
    let dnssec_status = fixture.sign(ZONE).await;
    let first_tag = key_tags(&dnssec_status, "ksk")[0];
    let mut ahead_s = 0;
    let old_ds = ds_of(&dnssec_status, first_tag);

    // Until the first KSK is ready, no DS is offered and none can be confirmed.
    assert!(dnssec_status["ds"].as_array().unwrap().is_empty() && fixture.cds().is_empty());
    let confirmation = json!({"tag": first_tag});
    let early = fixture
        .call("PUT", "/v1/zones/hearth.internal/dnssec/ds", Some(confirmation))
        .await;
    assert!(matches!(early.status, 400 | 409 | 412), "{early:?}");
    fixture.assert_validates(dir.path(), ahead_s, &old_ds);

    // The KSK becomes ready after a day, when no resolver caches unsigned answers any more. Confirm its DS.
    ahead_s += DAY + 2 * HOUR;
    let ready = fixture
        .wait_for_keys_at(ahead_s, &["ksk ready", "zsk active"])
        .await;
    assert_eq!(ready["ds"].as_array().unwrap().len(), 1);
    assert_eq!(fixture.cds().len(), 1);
    fixture.confirm_ds(Some(first_tag)).await;
    fixture.assert_validates(dir.path(), ahead_s, &old_ds);

    let new_ds = roll_ksk(&fixture, dir.path(), ahead_s, &old_ds).await;

    ahead_s = roll_zsk(&fixture, dir.path(), &new_ds).await;

    unsign_zone(&fixture, dir.path(), ahead_s, &new_ds).await;
    fixture.server.stop().await;
}

/// Replaces the KSK, starting at the clock shift `ahead_s`. Returns the new DS.
async fn roll_ksk(fixture: &DnssecFixture, dir: &Path, mut ahead_s: i64, old_ds: &str) -> String {
    // Start the rollover. A second one cannot start while the first is running.
    let path = "/v1/zones/hearth.internal/dnssec/rolls";
    let Response {
        status,
        body: rolling,
    } = fixture.call("POST", path, Some(json!({"role": "ksk"}))).await;
    assert_eq!(status, 201, "{rolling}");
    let Response { status, body: again } = fixture.call("POST", path, Some(json!({"role": "ksk"}))).await;
    assert!(
        status == 400 || status == 409 || status == 412,
        "{status} {again}"
    );
    let second_tag = *key_tags(&rolling, "ksk").last().unwrap();
    let new_ds = ds_of(&rolling, second_tag);
    fixture.assert_validates(dir, ahead_s, old_ds);

    // The new KSK becomes ready. Both KSKs sign the DNSKEY set, so the zone validates with either DS.
    ahead_s += 3 * HOUR;
    let ready = fixture
        .wait_for_keys_at(ahead_s, &["ksk active", "zsk active", "ksk ready"])
        .await;
    assert!(ready["ds"][0].as_str().unwrap().to_lowercase().ends_with(&new_ds));
    fixture.assert_validates(dir, ahead_s, old_ds);
    fixture.assert_validates(dir, ahead_s, &new_ds);

    // Time alone does not finish the rollover: it waits for the new DS.
    ahead_s += 5 * DAY;
    fixture
        .wait_for_keys_at(ahead_s, &["ksk active", "zsk active", "ksk ready"])
        .await;
    fixture.confirm_ds(Some(second_tag)).await;
    fixture
        .wait_for_keys_at(ahead_s, &["ksk retired", "zsk active", "ksk active"])
        .await;
    fixture.assert_validates(dir, ahead_s, old_ds);
    fixture.assert_validates(dir, ahead_s, &new_ds);

    // The old KSK is removed after two days, when its DS has expired from all caches.
    ahead_s += 2 * DAY + 2 * HOUR;
    fixture
        .wait_for_keys_at(ahead_s, &["zsk active", "ksk active"])
        .await;
    fixture.assert_validates(dir, ahead_s, &new_ds);
    new_ds
}

/// Advances the clock through the automatic ZSK rollover. Returns the final clock shift.
async fn roll_zsk(fixture: &DnssecFixture, dir: &Path, ds: &str) -> i64 {
    // A ZSK lives for 90 days from the signing of the zone. Then its successor is published.
    let mut ahead_s = 90 * DAY + HOUR;
    fixture
        .wait_for_keys_at(ahead_s, &["zsk active", "ksk active", "zsk published"])
        .await;
    fixture.assert_validates(dir, ahead_s, ds);

    // The successor takes over when resolvers have had time to fetch the new DNSKEY set.
    ahead_s += 3 * HOUR;
    fixture
        .wait_for_keys_at(ahead_s, &["zsk retired", "ksk active", "zsk active"])
        .await;
    fixture.assert_validates(dir, ahead_s, ds);

    // The old ZSK is removed when its last signatures have expired.
    ahead_s += 8 * DAY + 2 * HOUR;
    fixture
        .wait_for_keys_at(ahead_s, &["ksk active", "zsk active"])
        .await;
    fixture.assert_validates(dir, ahead_s, ds);
    ahead_s
}

/// Turns signing off. The zone stays signed until the parent's DS has expired from all caches.
async fn unsign_zone(fixture: &DnssecFixture, dir: &Path, mut ahead_s: i64, ds: &str) {
    let status = fixture
        .call("DELETE", "/v1/zones/hearth.internal/dnssec", None)
        .await
        .status;
    assert_eq!(status, 204);
    let unsigning_status = fixture
        .wait_for_keys_at(ahead_s, &["ksk active", "zsk active"])
        .await;
    assert_eq!(unsigning_status["leaving"], true);

    // This CDS asks the parent to delete its DS (RFC 8078, 4).
    assert_eq!(fixture.cds(), ["0 0 0 00"]);
    fixture.assert_validates(dir, ahead_s, ds);

    // Two days after the parent has removed the DS, the zone is served unsigned.
    let no_ds_at_parent = None;
    fixture.confirm_ds(no_ds_at_parent).await;
    let ixfr_query = format!("IXFR={}", fixture.soa_serial());
    ahead_s += 2 * DAY + 2 * HOUR;
    fixture.clock.set_offset(ahead_s);
    let unsigned = dig_until(
        fixture.server.dns,
        &["www.hearth.internal", "A", "+dnssec"],
        |answer| !answer.text.contains("RRSIG"),
    );
    assert_eq!(unsigned.await.answer.len(), 1);

    // A secondary gets a full transfer, because it has to drop all signatures.
    let full_transfer = fixture.dig(&[ZONE, &ixfr_query, "+noall", "+answer"]).text;
    assert_eq!(full_transfer.matches("\tSOA\t").count(), 2, "{full_transfer}");
    assert!(
        full_transfer.contains("www") && !full_transfer.contains("RRSIG"),
        "{full_transfer}"
    );
    assert_eq!(
        fixture
            .call("GET", "/v1/zones/hearth.internal/dnssec", None)
            .await
            .status,
        404
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn signing_failure_gives_servfail_instead_of_unsigned_answers() {
    let Some(mut fixture) = DnssecFixture::new().await else {
        return;
    };
    fixture
        .import(
            ZONE,
            "$TTL 300\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\nsub NS ns.example.\n",
        )
        .await;
    fixture.sign(ZONE).await;

    assert_signing(&fixture, Signing::Works);

    // Set the clock to before the keys were created.
    fixture.clock.set_offset(-10 * 365 * DAY);
    assert_signing(&fixture, Signing::Fails);
    fixture.clock.set_offset(0);
    assert_signing(&fixture, Signing::Works);

    // Replace the server with one that has a wrong seal key, and then with one that has none. Neither can
    // decrypt the zone's keys, whether these come from Chainfire or from the saved state.
    let mut bad_config = config(&fixture.cluster, WRONG_SEAL_KEY);
    for seal_key_file in [bad_config.flashdns.seal_key_file.clone(), None] {
        bad_config.flashdns.seal_key_file = seal_key_file;
        let (server, clock) = serve(&fixture.cluster, &bad_config, None).await;
        let previous_server = std::mem::replace(&mut fixture.server, server);
        previous_server.stop().await;
        fixture.clock = clock;
        wait_for_status(&fixture, "SERVFAIL").await;
        assert_signing(&fixture, Signing::Fails);
        let unsignable = fixture
            .server
            .metric(&fixture.cluster.pki, "flashdns_unsignable_zones")
            .await;
        assert_eq!(unsignable, 1);
    }

    // Corrupt the zone's DNSSEC entry: invalid JSON, an unknown format, and an entry without keys.
    let key = "/flashdns/v1/dnssec/hearth.internal.";
    for value in ["{", r#"{"version":3}"#, r#"{"version":1,"made_s":1,"keys":[]}"#] {
        fixture.cluster.store.put(key, value).await.unwrap();
        assert_signing(&fixture, Signing::Fails);
    }

    // With the corrupt entry, even a server with the right seal key fails. It may start from saved state that
    // predates the corruption, so wait until it has caught up.
    let good_config = config(&fixture.cluster, SEAL_KEY);
    let (server, _) = serve(&fixture.cluster, &good_config, None).await;
    let previous_server = std::mem::replace(&mut fixture.server, server);
    previous_server.stop().await;
    wait_for_status(&fixture, "SERVFAIL").await;
    assert_signing(&fixture, Signing::Fails);

    // A missing entry means that it was deleted on purpose, so the zone is served unsigned.
    fixture.cluster.store.delete(key).await.unwrap();
    wait_for_status(&fixture, "NOERROR").await;
    fixture.server.stop().await;
}

#[derive(Clone, Copy, PartialEq)]
enum Signing {
    Works,
    Fails,
}

/// Checks that everything that needs a signature is either signed or fails, as `expected` says.
fn assert_signing(fixture: &DnssecFixture, expected: Signing) {
    let can_sign = expected == Signing::Works;
    // An answer, a denial and a referral.
    let query_names = ["www", "no", "a.sub"].map(|name| format!("{name}.hearth.internal"));
    for name in &query_names {
        let answer = fixture.dig(&[name, "A", "+dnssec"]);
        let is_signed = answer.text.contains("RRSIG");
        assert_eq!(answer.status == "SERVFAIL", !can_sign, "{}", answer.text);
        assert_eq!(is_signed, can_sign, "{}", answer.text);
        assert!(
            can_sign || answer.answer.len() + answer.authority.len() == 0,
            "{}",
            answer.text
        );
    }
    for rtype in ["DNSKEY", "RRSIG", "NSEC"] {
        let answer = fixture.dig(&[ZONE, rtype]);
        assert_eq!(answer.status == "SERVFAIL", !can_sign, "{}", answer.text);
    }
    // A query that does not request signatures is answered either way.
    assert_eq!(fixture.dig(&["www.hearth.internal", "A"]).answer.len(), 1);
    let transfer = fixture.dig(&[ZONE, "AXFR"]).text;
    assert_eq!(transfer.contains("Transfer failed"), !can_sign, "{transfer}");
    // Other zones are not affected.
    let other = fixture.dig(&[REVERSE_ZONE, "SOA", "+dnssec"]);
    assert_eq!(other.status, "NOERROR");
    assert_eq!(other.answer.len(), 1);
}

/// Waits until a query that requests signatures gets the response code `status`.
async fn wait_for_status(fixture: &DnssecFixture, status: &str) {
    let query = ["www.hearth.internal", "A", "+dnssec"];
    dig_until(fixture.server.dns, &query, |answer| answer.status == status).await;
}
