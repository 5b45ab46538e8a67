//! Tests of signed zones, validated with dnspython, delv and ldns-verify-zone. Key rollovers are tested by
//! shifting the server's clock.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use crate::common::{Answer, Bed, PATIENCE, Running, dig, dig_until, installed};
use crate::signed;
use flashdns_server::{Clock, Config, Server};
use hearth_types::PrincipalId;
use iam_client::{Authorizer, Node, Role, testing::TestWorld};
use serde_json::{Value, json};
use test_env::wait;

const ZONE: &str = "hearth.internal.";
const REVERSE: &str = "77.10.in-addr.arpa.";

struct World {
    bed: Bed,
    server: Running,
    clock: Clock,
    iam: TestWorld,
    root: PrincipalId,
    operator: String,
}

fn system_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

async fn serve(bed: &Bed, config: &Config, authorizer: Option<Authorizer>) -> (Running, Clock) {
    let server = Server::bind(config).await.unwrap();
    let clock = server.clock();
    let running = bed.start(server, authorizer);
    dig_until(running.dns, &[ZONE, "SOA"], |answer| answer.status == "NOERROR").await;
    (running, clock)
}

impl World {
    async fn new() -> Option<Self> {
        let bed = Bed::new()?;
        bed.ready().await;
        let iam = TestWorld::new().unwrap();
        let p = Node::Project(iam.project("p").unwrap());
        let user = |name: &str, role, node| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            user
        };
        let root = user("root", Role::Admin, Node::Root);
        let operator = iam.token(user("operator", Role::Operator, p)).unwrap();
        let config = config(&bed, [7; 32]);
        let (server, clock) = serve(&bed, &config, Some(iam.authorizer())).await;
        Some(Self {
            bed,
            server,
            clock,
            iam,
            root,
            operator,
        })
    }

    /// Issues a new token for each request, because a full-size test runs longer than a token's ten-minute
    /// lifetime.
    fn root_token(&self) -> String {
        self.iam.token(self.root).unwrap()
    }

    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        self.call_as(&self.root_token(), method, path, body).await
    }

    async fn call_as(&self, token: &str, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let (status, text) = self
            .server
            .call(&self.bed.pki, method, path, Some(token), body)
            .await;
        (status, serde_json::from_str(&text).unwrap_or(Value::Null))
    }

    async fn import(&self, zone: &str, file: &str) {
        let done = self
            .server
            .import(&self.bed.pki, zone, Some(&self.root_token()), file)
            .await;
        assert_eq!(done.0, 200, "{}", done.1);
    }

    async fn sign(&self, zone: &str) -> Value {
        let (status, signed) = self.call("POST", &format!("/v1/zones/{zone}/dnssec"), None).await;
        assert_eq!(status, 201, "{signed}");
        signed
    }

    fn dig(&self, words: &[&str]) -> Answer {
        dig(self.server.dns, words)
    }
}

fn config(bed: &Bed, seal_key: [u8; 32]) -> Config {
    let mut config = bed.config(bed.data.path().to_owned());
    let seal = bed.pki.folder.path().join("seal.key");
    std::fs::write(&seal, seal_key).unwrap();
    config.flashdns.seal_key_file = Some(seal);
    config.flashdns.transfers.allow_networks = vec!["127.0.0.0/8".to_owned()];
    config
}

/// Returns the DS of the zone's only key-signing key.
fn ds(signed: &Value) -> String {
    let keys = signed["keys"].as_array().unwrap();
    let ksk = keys.iter().find(|key| key["role"] == "ksk").unwrap();
    ksk["ds"].as_str().unwrap().to_lowercase()
}

fn dnskeys(zone: &str, signed: &Value) -> Vec<String> {
    let keys = signed["keys"].as_array().unwrap();
    keys.iter()
        .map(|key| format!("{zone} 3600 IN DNSKEY {}", key["dnskey"].as_str().unwrap()))
        .collect()
}

/// Returns a zone file with one example of every case that needs a different DNSSEC proof.
fn example() -> String {
    let long = "x".repeat(63);
    let longest = format!("{0}.{0}.{0}.{1}", long, "_".repeat(252 - 3 * 64 - ZONE.len()));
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
    let Some(world) = World::new().await else { return };
    world.import(ZONE, &example()).await;
    world.bed.publish("vm", &["10.77.0.9"]).await;
    let before = world.dig(&["mail.hearth.internal", "A", "+dnssec"]);
    assert!(!before.text.contains("RRSIG"), "{}", before.text);
    let made = world.sign(ZONE).await;
    let ds = ds(&made);
    let long = "x".repeat(63);
    let longest = format!(
        "{0}.{0}.{0}.{1}.{ZONE}",
        long,
        "_".repeat(252 - 3 * 64 - ZONE.len())
    );
    let too_long = format!(
        "{0}.{0}.{0}.{1}.{ZONE}",
        long,
        "z".repeat(252 - 3 * 64 - ZONE.len())
    );
    let cases = [
        ("@", "SOA", "answer"),
        ("@", "NS", "answer"),
        ("@", "MX", "answer"),
        ("@", "DNSKEY", "answer"),
        ("@", "NSEC", "answer"),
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
        ("vm.default", "A", "answer"),
        ("vm.default", "AAAA", "no type"),
        ("default", "A", "no type"),
        (&longest, "A", "answer"),
        (&longest, "AAAA", "no type"),
        (&too_long, "A", "no name"),
    ];
    let full = |name: &str| match name {
        "@" => ZONE.to_owned(),
        name if name.ends_with('.') => name.to_owned(),
        name => format!("{name}.{ZONE}"),
    };
    let queries: Vec<(String, String)> = cases
        .iter()
        .map(|(name, rtype, _)| (full(name), (*rtype).to_owned()))
        .collect();
    let verdicts = signed::verdicts(
        world.server.dns,
        ZONE,
        std::slice::from_ref(&ds),
        system_s(),
        &queries,
    );
    let wrong: Vec<String> = cases
        .iter()
        .zip(&verdicts)
        .filter(|((_, _, wanted), verdict)| verdict != wanted)
        .map(|((name, rtype, wanted), verdict)| format!("{name} {rtype}: {verdict}, not {wanted}"))
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    // Cross-check with delv, then check the replies to clients that do not request signatures.
    let folder = tempfile::tempdir().unwrap();
    for (question, wanted) in [
        (["mail.hearth.internal", "A"], "; fully validated"),
        (["a._wild.hearth.internal", "TXT"], "; fully validated"),
        (["alias.hearth.internal", "AAAA"], "; fully validated"),
        (["deep.er.old.hearth.internal", "A"], "; fully validated"),
        (
            ["mail.hearth.internal", "MX"],
            "; negative response, fully validated",
        ),
        (
            ["nothing.hearth.internal", "A"],
            "; negative response, fully validated",
        ),
        (
            ["a._wild.hearth.internal", "MX"],
            "; negative response, fully validated",
        ),
        (
            ["_ent.hearth.internal", "A"],
            "; negative response, fully validated",
        ),
    ] {
        let said = signed::delv(world.server.dns, folder.path(), ZONE, &ds, &question);
        assert!(said.contains(wanted), "{question:?}: {said}");
    }
    let plain = world.dig(&["nothing.hearth.internal", "A", "+noedns"]);
    assert_eq!((plain.status.as_str(), plain.authority.len()), ("NXDOMAIN", 1));
    let plain = world.dig(&["mail.hearth.internal", "A", "+nodnssec"]);
    assert_eq!(plain.answer.len(), 1);
    let asked = world.dig(&["mail.hearth.internal", "TYPE128"]);
    assert_eq!(asked.status, "FORMERR");
    let asked = world.dig(&["mail.hearth.internal", "RRSIG"]);
    assert!(
        asked.answer.len() == 1 && asked.answer[0].contains("RRSIG"),
        "{}",
        asked.text
    );
    let asked = world.dig(&["mail.hearth.internal", "A", "+dnssec", "+cdflag", "+adflag"]);
    assert!(
        asked.flags.contains("cd") && !asked.flags.contains("ad"),
        "{}",
        asked.flags
    );
    whole_zone(&world, &made, folder.path());
    rights(&world).await;
    world.server.stop().await;
}

/// Verifies the signed zone as secondaries receive it, by AXFR and IXFR.
fn whole_zone(world: &World, made: &Value, folder: &Path) {
    let text = world.dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer"]).text;
    let judged = signed::verify_zone(&text, folder, &dnskeys(ZONE, made), system_s());
    assert_eq!(judged, Ok(()), "{text}");
    let cut = text
        .lines()
        .filter(|line| !line.contains("DNSKEY"))
        .collect::<Vec<_>>();
    let judged = signed::verify_zone(&cut.join("\n"), folder, &dnskeys(ZONE, made), system_s());
    assert!(
        judged.is_err() || !installed("ldns-verify-zone"),
        "ldns-verify-zone accepted a zone without DNSKEY records"
    );
    // A secondary with the current serial gets only the SOA. One with an older serial gets the full zone.
    let serial = world.dig(&[ZONE, "SOA", "+short"]).text;
    let serial = serial.split(' ').nth(2).unwrap().to_owned();
    let transfer = |from: &str| {
        world
            .dig(&[ZONE, &format!("IXFR={from}"), "+noall", "+answer"])
            .text
    };
    let soas = |text: &str| text.lines().filter(|line| line.contains("\tSOA\t")).count();
    assert_eq!(soas(&transfer(&serial)), 1);
    let older = (serial.parse::<u32>().unwrap() - 1).to_string();
    let whole = transfer(&older);
    assert!(soas(&whole) == 2 && whole.contains("NSEC"), "{whole}");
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
            let records = match (self.below(10), name.contains('*')) {
                (0, _) => format!("CNAME {target}"),
                (1, false) => "NS ns.example.".to_owned(),
                (2, false) => format!("NS {target}\n{name} DS 7 13 2 {}", "cd".repeat(32)),
                (3, false) => format!("DNAME {target}"),
                (4, _) => format!("MX 1 {target}\n{name} AAAA 2001:db8::1"),
                (5, _) => format!("TXT \"{}\"", "t".repeat(250)),
                _ => "A 192.0.2.1\n".to_owned() + &name + " A 192.0.2.2",
            };
            names.insert(name.to_lowercase(), format!("{name} {records}\n"));
        }
        // Nothing can be stored below a DNAME.
        let redirected: Vec<String> = names
            .iter()
            .filter(|(_, line)| line.contains(" DNAME "))
            .map(|(name, _)| format!(".{name}"))
            .collect();
        names.retain(|name, _| !redirected.iter().any(|owner| name.ends_with(owner)));
        "$TTL 60\n@ SOA x y 1 2 3 4 5\n".to_owned() + &names.into_values().collect::<String>()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_zones_validate() {
    if !signed::can_verify() {
        return;
    }
    let Some(world) = World::new().await else { return };
    let made = world.sign(ZONE).await;
    let folder = tempfile::tempdir().unwrap();
    let zones = test_env::size(4_u64, 200);
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for number in 0..zones {
        let mut random = Random(number + 1);
        let file = random.zone();
        world.import(ZONE, &file).await;
        let queries: Vec<(String, String)> = (0..150)
            .map(|_| {
                let name = random.name(["a", "B", "d", "*"]);
                let rtype = ["A", "AAAA", "TXT", "MX", "DS", "CNAME", "NS", "NSEC"][random.below(8)];
                (format!("{name}.{ZONE}"), rtype.to_owned())
            })
            .collect();
        let verdicts = signed::verdicts(world.server.dns, ZONE, &[ds(&made)], system_s(), &queries);
        for (query, verdict) in queries.iter().zip(verdicts) {
            assert!(
                !verdict.starts_with("BAD"),
                "zone {number}: {query:?} {verdict}\n{file}"
            );
            *kinds.entry(verdict).or_default() += 1;
        }
        let zone = world.dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer"]).text;
        let judged = signed::verify_zone(&zone, folder.path(), &dnskeys(ZONE, &made), system_s());
        assert_eq!(judged, Ok(()), "zone {number}:\n{zone}");
    }
    println!("{zones} zones: {kinds:?}");
    assert!(kinds.len() >= 7, "{kinds:?}");
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_that_goes_through_one_dname_twice_validates() {
    if !signed::can_verify() {
        return;
    }
    let Some(world) = World::new().await else { return };
    let ds = [ds(&world.sign(ZONE).await)];
    let file = "$TTL 60\n@ SOA x y 1 2 3 4 5\nold DNAME new\na.new CNAME b.old\nb.new A 192.0.2.1\n";
    world.import(ZONE, file).await;
    let query = [("a.old.hearth.internal.".to_owned(), "A".to_owned())];
    let verdicts = signed::verdicts(world.server.dns, ZONE, &ds, system_s(), &query);
    assert_eq!(verdicts, ["alias answer"]);
    let folder = tempfile::tempdir().unwrap();
    let said = signed::delv(world.server.dns, folder.path(), ZONE, &ds[0], &[&query[0].0, "A"]);
    assert!(
        said.contains("; fully validated") && said.contains("192.0.2.1"),
        "{said}"
    );
    assert!(!said.contains("unsigned answer"), "{said}");
    world.server.stop().await;
}

async fn rights(world: &World) {
    for (method, path) in [
        ("POST", "/v1/zones/hearth.internal/dnssec"),
        ("DELETE", "/v1/zones/hearth.internal/dnssec?force=true"),
        ("POST", "/v1/zones/p.hearth.internal/dnssec"),
    ] {
        let (status, error) = world.call_as(&world.operator, method, path, None).await;
        assert!(status == 403 || status == 404, "{status} {error}");
    }
    let path = "/v1/zones/hearth.internal/dnssec";
    let again = world.call("POST", path, None).await;
    assert_eq!(again.0, 409, "{}", again.1);
    let part = world
        .call("POST", "/v1/zones/p.hearth.internal/dnssec", None)
        .await;
    assert_eq!(part.0, 400, "{}", part.1);
    let none = world
        .call("GET", &format!("/v1/zones/{REVERSE}/dnssec"), None)
        .await;
    assert_eq!(none.0, 404, "{}", none.1);
    let ds = world
        .call("PUT", &format!("{path}/ds"), Some(json!({"tag": 1})))
        .await;
    assert_eq!(ds.0, 412, "{}", ds.1);
    let record = json!({"name": "x.hearth.internal", "type": "NSEC", "data": "y. A"});
    let refused = world
        .call("POST", "/v1/zones/hearth.internal/records", Some(record))
        .await;
    assert_eq!(refused.0, 400, "{}", refused.1);
}

impl World {
    async fn signing(&self) -> Value {
        let (status, signed) = self.call("GET", "/v1/zones/hearth.internal/dnssec", None).await;
        assert_eq!(status, 200, "{signed}");
        signed
    }

    /// Shifts the clock by `ahead_s`, and waits until the keys match `wanted`: one `ROLE PHASE` per key,
    /// oldest first.
    async fn at(&self, ahead_s: i64, wanted: &[&str]) -> Value {
        self.clock.set_ahead(ahead_s);
        wait::until_async(&format!("the keys are {wanted:?}"), PATIENCE, async || {
            let signed = self.signing().await;
            let keys = signed["keys"].as_array().unwrap();
            let text = |key: &Value, what: &str| key[what].as_str().unwrap().to_owned();
            let phases = keys
                .iter()
                .map(|key| text(key, "role") + " " + &text(key, "phase"));
            let phases: Vec<String> = phases.collect();
            wait::require(phases == wanted, || format!("{phases:?}")).map(|()| signed)
        })
        .await
    }

    async fn note_ds(&self, tag: Option<u64>) {
        let path = "/v1/zones/hearth.internal/dnssec/ds";
        let (status, signed) = self.call("PUT", path, Some(json!({"tag": tag}))).await;
        assert_eq!(status, 200, "{signed}");
    }

    /// Validates the zone with every validator at the server's shifted time, with `ds` as the parent zone's
    /// DS.
    fn judge(&self, folder: &Path, ahead_s: i64, ds: &str) {
        let queries = [
            (ZONE, "SOA", "answer"),
            ("www.hearth.internal.", "A", "answer"),
            ("no.hearth.internal.", "A", "no name"),
            ("www.hearth.internal.", "MX", "no type"),
        ];
        let asked = queries.map(|(name, rtype, _)| (name.to_owned(), rtype.to_owned()));
        let now_s = system_s().saturating_add_signed(ahead_s);
        let verdicts = signed::verdicts(self.server.dns, ZONE, &[ds.to_owned()], now_s, &asked);
        assert_eq!(
            verdicts,
            queries.map(|(_, _, wanted)| wanted),
            "{ahead_s} s ahead"
        );
        // delv always uses the system clock, so it runs only without a shift. The other validators take the
        // time as an argument.
        let delv = [
            ("www.hearth.internal", "; fully validated"),
            ("no.hearth.internal", "; negative response, fully validated"),
        ];
        for (question, wanted) in delv.into_iter().filter(|_| ahead_s == 0) {
            let said = signed::delv(self.server.dns, folder, ZONE, ds, &[question, "A"]);
            assert!(said.contains(wanted), "{said}");
        }
        let zone = self.dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer"]).text;
        let keys: Vec<String> = zone
            .lines()
            .filter(|line| line.contains("DNSKEY\t257"))
            .map(str::to_owned)
            .collect();
        assert_eq!(signed::verify_zone(&zone, folder, &keys, now_s), Ok(()), "{zone}");
    }

    /// Returns the data of the CDS records.
    fn cds(&self) -> Vec<String> {
        let answer = self.dig(&[ZONE, "CDS", "+short"]).text;
        answer.lines().map(str::to_lowercase).collect()
    }
}

fn tags(signed: &Value, role: &str) -> Vec<u64> {
    let keys = signed["keys"].as_array().unwrap();
    keys.iter()
        .filter(|key| key["role"] == role)
        .map(|key| key["tag"].as_u64().unwrap())
        .collect()
}

fn ds_of(signed: &Value, tag: u64) -> String {
    let keys = signed["keys"].as_array().unwrap();
    let key = keys.iter().find(|key| key["tag"] == tag).unwrap();
    key["ds"].as_str().unwrap().to_lowercase()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_roll_and_every_step_validates() {
    const HOUR: i64 = 3600;
    const DAY: i64 = 24 * HOUR;
    if !signed::can_verify() {
        return;
    }
    let Some(world) = World::new().await else { return };
    let folder = tempfile::tempdir().unwrap();
    world
        .import(ZONE, "$TTL 300\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\n")
        .await;
    let made = world.sign(ZONE).await;
    let first = tags(&made, "ksk")[0];
    let mut now = 0;
    let old = ds_of(&made, first);
    assert!(made["ds"].as_array().unwrap().is_empty() && world.cds().is_empty());
    let early = json!({"tag": first});
    let early = world
        .call("PUT", "/v1/zones/hearth.internal/dnssec/ds", Some(early))
        .await;
    assert!(early.0 == 400 || early.0 == 409 || early.0 == 412, "{early:?}");
    world.judge(folder.path(), now, &old);

    now += DAY + 2 * HOUR;
    let ready = world.at(now, &["ksk ready", "zsk active"]).await;
    assert_eq!(ready["ds"].as_array().unwrap().len(), 1);
    assert_eq!(world.cds().len(), 1);
    world.note_ds(Some(first)).await;
    world.judge(folder.path(), now, &old);

    // KSK rollover: both KSKs sign the DNSKEY set until the old DS has expired from all caches.
    let path = "/v1/zones/hearth.internal/dnssec/rolls";
    let (status, rolling) = world.call("POST", path, Some(json!({"role": "ksk"}))).await;
    assert_eq!(status, 201, "{rolling}");
    let (status, again) = world.call("POST", path, Some(json!({"role": "ksk"}))).await;
    assert!(
        status == 400 || status == 409 || status == 412,
        "{status} {again}"
    );
    let second = *tags(&rolling, "ksk").last().unwrap();
    let new = ds_of(&rolling, second);
    world.judge(folder.path(), now, &old);
    now += 3 * HOUR;
    let ready = world.at(now, &["ksk active", "zsk active", "ksk ready"]).await;
    assert!(ready["ds"][0].as_str().unwrap().to_lowercase().ends_with(&new));
    world.judge(folder.path(), now, &old);
    world.judge(folder.path(), now, &new);
    now += 5 * DAY;
    world.at(now, &["ksk active", "zsk active", "ksk ready"]).await;
    world.note_ds(Some(second)).await;
    world.at(now, &["ksk retired", "zsk active", "ksk active"]).await;
    world.judge(folder.path(), now, &old);
    world.judge(folder.path(), now, &new);
    now += 2 * DAY + 2 * HOUR;
    world.at(now, &["zsk active", "ksk active"]).await;
    world.judge(folder.path(), now, &new);

    // The ZSK rolls over automatically.
    now = 90 * DAY + HOUR;
    world
        .at(now, &["zsk active", "ksk active", "zsk published"])
        .await;
    world.judge(folder.path(), now, &new);
    now += 3 * HOUR;
    world.at(now, &["zsk retired", "ksk active", "zsk active"]).await;
    world.judge(folder.path(), now, &new);
    now += 8 * DAY + 2 * HOUR;
    world.at(now, &["ksk active", "zsk active"]).await;
    world.judge(folder.path(), now, &new);

    // Unsign the zone.
    let (status, _) = world
        .call("DELETE", "/v1/zones/hearth.internal/dnssec", None)
        .await;
    assert_eq!(status, 204);
    let leaving = world.at(now, &["ksk active", "zsk active"]).await;
    assert_eq!(leaving["leaving"], true);
    assert_eq!(world.cds(), ["0 0 0 00"]);
    world.judge(folder.path(), now, &new);
    world.note_ds(None).await;
    let serial = world.dig(&[ZONE, "SOA", "+short"]).text;
    let asked = format!("IXFR={}", serial.split(' ').nth(2).unwrap());
    now += 2 * DAY + 2 * HOUR;
    world.clock.set_ahead(now);
    let unsigned = dig_until(
        world.server.dns,
        &["www.hearth.internal", "A", "+dnssec"],
        |answer| !answer.text.contains("RRSIG"),
    );
    assert_eq!(unsigned.await.answer.len(), 1);
    // A secondary gets a full transfer, because it has to drop all signatures.
    let whole = world.dig(&[ZONE, &asked, "+noall", "+answer"]).text;
    assert_eq!(whole.matches("\tSOA\t").count(), 2, "{whole}");
    assert!(whole.contains("www") && !whole.contains("RRSIG"), "{whole}");
    assert_eq!(
        world
            .call("GET", "/v1/zones/hearth.internal/dnssec", None)
            .await
            .0,
        404
    );
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_signed_is_not_answered_unsigned() {
    let Some(mut world) = World::new().await else {
        return;
    };
    world
        .import(
            ZONE,
            "$TTL 300\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\nsub NS ns.example.\n",
        )
        .await;
    world.sign(ZONE).await;
    let wanted = ["www", "no", "a.sub"].map(|name| format!("{name}.hearth.internal"));
    let check = |world: &World, can: bool| {
        for name in &wanted {
            let answer = world.dig(&[name, "A", "+dnssec"]);
            let is_signed = answer.text.contains("RRSIG");
            assert_eq!(
                (answer.status == "SERVFAIL", is_signed),
                (!can, can),
                "{}",
                answer.text
            );
            assert!(
                can || answer.answer.len() + answer.authority.len() == 0,
                "{}",
                answer.text
            );
        }
        for rtype in ["DNSKEY", "RRSIG", "NSEC"] {
            let answer = world.dig(&[ZONE, rtype]);
            assert_eq!(answer.status == "SERVFAIL", !can, "{}", answer.text);
        }
        assert_eq!(world.dig(&["www.hearth.internal", "A"]).answer.len(), 1);
        let transfer = world.dig(&[ZONE, "AXFR"]).text;
        assert_eq!(transfer.contains("Transfer failed"), !can, "{transfer}");
        // Other zones are not affected.
        let other = world.dig(&[REVERSE, "SOA", "+dnssec"]);
        assert_eq!((other.status.as_str(), other.answer.len()), ("NOERROR", 1));
    };
    check(&world, true);
    // Set the clock to before the keys were created.
    world.clock.set_ahead(-10 * 365 * 86_400);
    check(&world, false);
    world.clock.set_ahead(0);
    check(&world, true);
    // Start servers with a wrong seal key and with none. They load the keys from Chainfire and from their
    // saved state.
    let mut other = config(&world.bed, [8; 32]);
    for seal in [other.flashdns.seal_key_file.clone(), None] {
        other.flashdns.seal_key_file = seal;
        let (server, clock) = serve(&world.bed, &other, None).await;
        std::mem::replace(&mut world.server, server).stop().await;
        world.clock = clock;
        dig_until(
            world.server.dns,
            &["www.hearth.internal", "A", "+dnssec"],
            |answer| answer.status == "SERVFAIL",
        )
        .await;
        check(&world, false);
        let unsignable = world
            .server
            .metric(&world.bed.pki, "flashdns_unsignable_zones")
            .await;
        assert_eq!(unsignable, 1);
    }
    // Corrupt the zone's DNSSEC entry.
    let key = "/flashdns/v1/dnssec/hearth.internal.";
    for value in ["{", r#"{"version":3}"#, r#"{"version":1,"made_s":1,"keys":[]}"#] {
        world.bed.store.put(key, value).await.unwrap();
        check(&world, false);
    }
    let good = config(&world.bed, [7; 32]);
    let (server, _) = serve(&world.bed, &good, None).await;
    std::mem::replace(&mut world.server, server).stop().await;
    // The server may start from saved state that predates the corruption.
    dig_until(
        world.server.dns,
        &["www.hearth.internal", "A", "+dnssec"],
        |answer| answer.status == "SERVFAIL",
    )
    .await;
    check(&world, false);
    // A missing entry means that it was deleted on purpose, so the zone is served unsigned.
    world.bed.store.delete(key).await.unwrap();
    dig_until(
        world.server.dns,
        &["www.hearth.internal", "A", "+dnssec"],
        |answer| answer.status == "NOERROR",
    )
    .await;
    world.server.stop().await;
}
