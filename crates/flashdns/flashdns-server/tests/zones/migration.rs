//! Migrates a signed zone from BIND to FlashDNS while validating resolvers and a Knot secondary keep
//! answering.
//!
//! ```text
//!   BIND ──> FlashDNS (secondary, then primary)
//!     └────────┴──> Knot
//! ```
//!
//! Three Unbound resolvers validate the zone: one queries only FlashDNS, one only Knot, and one queries both
//! and caches the responses.
//!
//! The user `root` administers the cluster, and `p-admin` and `p-operator` have roles in the project `p`,
//! which gets the zone. The last argument of `call` and `set_records` is the expected HTTP status.

use std::{
    net::SocketAddr,
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::Duration,
};

use flashdns_core::Rtype;
use serde_json::{Value, json};

use super::{
    ZoneFixture,
    unbound::{Resolution, Unbound},
};
use crate::{
    common::{
        dig, dig_until, installed, skip,
        wire::{NOERROR, NXDOMAIN},
    },
    secondaries::{self, PeerServer, ServerKind, records},
};

const ZONE: &str = "moving.example";
/// Has wildcards, empty non-terminals (`b.deep`), an unsigned delegation (`plain`) and a signed one (`safe`).
const ZONE_FILE: &str = "$TTL 300\n\
    @ SOA ns hostmaster 2026122501 3600 1 604800 300\n\
    @ NS ns\n\
    ns A 127.0.0.1\n\
    www 60 A 192.0.2.1\n\
    www TXT hello\n\
    alias CNAME www\n\
    *.wild A 192.0.2.2\n\
    *.via CNAME x.wild\n\
    a.b.deep A 192.0.2.3\n\
    plain NS ns.plain\n\
    ns.plain A 127.0.0.1\n\
    safe NS ns\n\
    safe DS 1 13 2 0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\n";

const RESOLVER_COUNT: usize = 3;

/// How BIND's zone is signed before the migration.
#[derive(Clone, Copy)]
enum Signing {
    /// BIND signs the zone itself, with NSEC.
    DefaultPolicy,
    /// `dnssec-signzone` signs the zone file before BIND starts.
    Offline { algorithm: &'static str, denial: Denial },
}

/// How a signed zone proves that a name or record does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Denial {
    Nsec,
    Nsec3,
    /// With opt-out, NSEC3 cannot prove that a name is absent. Such responses are correct but not validated.
    Nsec3OptOut,
}

impl Signing {
    fn denial(self) -> Denial {
        match self {
            Self::DefaultPolicy => Denial::Nsec,
            Self::Offline { denial, .. } => denial,
        }
    }
}

/// Stands for the round number in a probe's name, so that each round asks for a name that is not cached yet.
const ROUND_PLACEHOLDER: char = '#';

/// Probe queries as (name, type, expected response code, expected number of answers).
const QUERIES: [(&str, Rtype, u8, u16); 12] = [
    // Existing names. The answer for `alias` has the CNAME and its target's record.
    ("www", Rtype::A, NOERROR, 1),
    ("www", Rtype::MX, NOERROR, 0),
    ("alias", Rtype::TXT, NOERROR, 2),
    // Names that match a wildcard.
    ("n#.wild", Rtype::A, NOERROR, 1),
    ("n#.n.wild", Rtype::MX, NOERROR, 0),
    ("n#.via", Rtype::A, NOERROR, 2),
    // An empty non-terminal.
    ("b.deep", Rtype::A, NOERROR, 0),
    // Missing names. `\000.www` is the name that directly follows `www` in canonical order.
    ("missing#", Rtype::A, NXDOMAIN, 0),
    ("x.n#.b.deep", Rtype::A, NXDOMAIN, 0),
    ("\\000.www", Rtype::A, NXDOMAIN, 0),
    // The unsigned and the signed delegation.
    ("plain", Rtype::DS, NOERROR, 0),
    ("safe", Rtype::DS, NOERROR, 1),
];

/// Sends each of [`QUERIES`] to `resolver`, and checks the responses. `index` names the resolver in messages.
fn probe(resolver: &Unbound, index: usize, round: &str, denial: Denial) {
    for (label, rtype, rcode, answers) in QUERIES {
        let name = format!("{}.{ZONE}", label.replace(ROUND_PLACEHOLDER, round));
        let actual = resolver.send_query(&name, rtype);
        let context = || format!("resolver {index}, {label} {rtype:?}:\n{}", resolver.log());
        assert_eq!(actual.rcode, rcode, "{}", context());
        assert_eq!(actual.answers, answers, "{}", context());

        // A name with a round number is never in the zone, even if a wildcard answers for it.
        let is_name_absent = label.contains(ROUND_PLACEHOLDER) || rcode == NXDOMAIN;
        let is_unsigned_delegation = label == "plain";
        let may_be_insecure = denial == Denial::Nsec3OptOut && (is_name_absent || is_unsigned_delegation);
        assert!(actual.is_validated || may_be_insecure, "{}", context());
    }
}

/// Queries the resolvers continuously, and panics at the first response that is wrong or not validated.
struct Prober {
    rounds: Arc<AtomicUsize>,
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Prober {
    fn start(resolvers: Vec<Unbound>, denial: Denial) -> Self {
        let rounds = Arc::new(AtomicUsize::new(0));
        let should_stop = Arc::new(AtomicBool::new(false));
        let thread_rounds = rounds.clone();
        let thread_should_stop = should_stop.clone();
        let thread = std::thread::spawn(move || {
            while !thread_should_stop.load(Relaxed) {
                let round = thread_rounds.load(Relaxed).to_string();
                for (index, resolver) in resolvers.iter().enumerate() {
                    probe(resolver, index, &round, denial);
                }
                thread_rounds.fetch_add(1, Relaxed);
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        Self {
            rounds,
            should_stop,
            thread: Some(thread),
        }
    }

    /// Waits for 12 more rounds, which is long enough for the resolvers with a one-second cache to repeat
    /// every query upstream.
    async fn wait_for_rounds(&self, phase: &str) {
        let target_rounds = self.rounds.load(Relaxed) + 12;
        while self.rounds.load(Relaxed) < target_rounds {
            assert!(
                !self.thread.as_ref().unwrap().is_finished(),
                "a query failed: {phase}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!(
            "{phase}: {} queries so far",
            target_rounds * RESOLVER_COUNT * QUERIES.len()
        );
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.should_stop.store(true, Relaxed);
        let result = self.thread.take().unwrap().join();
        assert!(result.is_ok() || std::thread::panicking(), "a query failed");
    }
}

fn run_command(dir: &Path, command: &str) -> String {
    let mut words = command.split(' ');
    let output = Command::new(words.next().unwrap())
        .args(words)
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Reads BIND's key files in `dir`. Returns the keys in the form that the API takes, and the KSK's DS record.
fn read_key_files(dir: &Path) -> (Vec<Value>, String) {
    let mut keys = Vec::new();
    let mut ds = String::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "key") {
            let dnskey = std::fs::read_to_string(&path).ok();
            let private_key = std::fs::read_to_string(path.with_extension("private")).ok();
            // The flags 257 mark a key-signing key.
            let is_ksk = dnskey.as_ref().unwrap().contains("DNSKEY 257");
            if is_ksk {
                ds = run_command(
                    dir,
                    &format!("dnssec-dsfromkey -2 {}", path.file_name().unwrap().display()),
                );
            }
            keys.push(json!({"dnskey": dnskey, "private_key": private_key}));
        }
    }
    (keys, ds)
}

/// Generates a KSK and a ZSK in `dir`, and signs the zone file there into `ZONE.signed`.
fn sign_zone_file(dir: &Path, algorithm: &str, denial: Denial) {
    // `-3 SALT` selects NSEC3, where the salt `-` means none. `-H` sets its iterations, and `-A` opt-out.
    let denial_flags = match denial {
        Denial::Nsec => "",
        Denial::Nsec3 => " -3 aabb -H 5",
        Denial::Nsec3OptOut => " -3 - -A",
    };
    run_command(dir, &format!("dnssec-keygen -q -a {algorithm} -f KSK {ZONE}"));
    run_command(dir, &format!("dnssec-keygen -q -a {algorithm} {ZONE}"));
    run_command(dir, &format!("dnssec-signzone -S{denial_flags} {ZONE}"));
}

/// Starts BIND as the zone's primary, and waits until it serves the signed zone.
async fn start_bind(dir: &Path, signing: Signing) -> PeerServer {
    std::fs::write(dir.join(ZONE), ZONE_FILE).unwrap();
    let zone_options = match signing {
        Signing::DefaultPolicy => format!("file \"{ZONE}\"; dnssec-policy default; inline-signing yes;"),
        Signing::Offline { algorithm, denial } => {
            sign_zone_file(dir, algorithm, denial);
            format!("file \"{ZONE}.signed\";")
        }
    };
    let address = secondaries::free_address();
    let config = format!(
        "controls {{ }};\noptions {{ directory {dir:?}; listen-on port {} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; \
         pid-file none; session-keyfile none; recursion no; dnssec-validation no; notify no; \
         allow-transfer {{ 127.0.0.1; }}; }};\nzone \"{ZONE}\" {{ type primary; {zone_options} }};\n",
        address.port()
    );
    let bind = PeerServer::start_with_config(ServerKind::Bind, address, dir, config);

    // Wait until BIND has signed the whole zone. It signs in canonical order, in which `www` is the last
    // name. The answer then has a signature besides the TXT record.
    dig_until(address, &["www.moving.example", "TXT", "+dnssec"], |response| {
        response.answer.len() > 1
    })
    .await;
    bind
}

/// Starts Knot as a secondary of both `primaries`: the old one, BIND, and the new one, FlashDNS.
fn start_knot(dir: &Path, address: SocketAddr, primaries: [SocketAddr; 2]) -> PeerServer {
    let [old, new] = primaries.map(|primary| primary.port());
    let port = address.port();
    let path = dir.display();
    let config = format!(
        r"server:
  listen: 127.0.0.1@{port}
  rundir: {path}
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
database:
  storage: {path}/db
log:
  - target: stderr
    any: info
remote:
  - id: old
    address: 127.0.0.1@{old}
  - id: new
    address: 127.0.0.1@{new}
acl:
  - id: local
    address: 127.0.0.1
    action: [notify, transfer]
zone:
  - domain: {ZONE}
    storage: {path}
    zonefile-sync: -1
    master: [old, new]
    acl: local
"
    );
    PeerServer::start_with_config(ServerKind::Knot, address, dir, config)
}

/// Returns the zone's DNSKEY records on `server`, without their names and TTLs.
fn published_dnskeys(server: SocketAddr) -> Vec<String> {
    records(server, ZONE, &[])
        .into_iter()
        .filter(|line| line.contains(" in dnskey "))
        .map(|line| line.split_once(" in ").unwrap().1.to_owned())
        .collect()
}

/// Waits until Knot has the current version of the zone, and checks that version with BIND's `dnssec-verify`.
fn check_transfer(fixture: &ZoneFixture, knot: &PeerServer) {
    knot.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());
    let dir = fixture.env.data.path();
    std::fs::write(
        dir.join("transferred"),
        dig(knot.address, &[ZONE, "AXFR", "+onesoa"]).text,
    )
    .unwrap();
    run_command(dir, &format!("dnssec-verify -z -o {ZONE} transferred"));
}

/// Migrates the zone from BIND, and then switches it to each of `later_denials`, which are request bodies
/// that set the denial-of-existence mode.
async fn migrate_zone(signing: Signing, later_denials: &[Value]) {
    if !["unbound", "dnssec-keygen"].into_iter().all(installed) {
        return skip("unbound or dnssec-keygen is not installed (apt install unbound bind9-utils)");
    }
    if !ServerKind::Bind.is_installed() || !ServerKind::Knot.is_installed() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let data = fixture.env.data.path();
    let flashdns = fixture.server.dns;

    // BIND is the primary, and FlashDNS and Knot are its secondaries.
    let bind_dir = ServerKind::Bind.create_dir(data);
    let bind = start_bind(&bind_dir, signing).await;
    let (keys, ds) = read_key_files(&bind_dir);
    let knot = start_knot(
        &ServerKind::Knot.create_dir(data),
        secondaries::free_address(),
        [bind.address, flashdns],
    );
    fixture
        .create_zone(
            "root",
            json!({"name": ZONE, "primaries": [bind.address.to_string()]}),
        )
        .await;
    dig_until(flashdns, &[ZONE, "SOA"], |response| response.answer.len() == 1).await;
    let zone_file_serial = "2026122501";
    knot.wait_for_serial(ZONE, zone_file_serial);

    // Start probing. Two resolvers cache for only a second, so that they keep asking their server.
    let mut resolvers = Vec::new();
    for (servers, max_ttl_s) in [
        (&[flashdns][..], 1),
        (&[knot.address], 1),
        (&[flashdns, knot.address], 3600),
    ] {
        resolvers.push(Unbound::start(data, ZONE, &ds, servers, max_ttl_s).await);
    }
    let prober = Prober::start(resolvers, signing.denial());
    prober.wait_for_rounds("secondary").await;

    // A promotion turns the secondary zone into a primary zone. It fails without the private keys, and for
    // anyone but a cluster administrator.
    let promote = "POST /v1/zones/moving.example/promote";
    let options = json!({"allow_transfer": ["127.0.0.1"], "notify": [knot.address.to_string()]});
    fixture.call("root", promote, json!({"project": "p"}), 412).await;
    fixture
        .call("p-admin", promote, json!({"project": "p", "keys": keys}), 403)
        .await;

    // Stop BIND and promote the zone. Its keys, DS and denial mode must stay the same.
    let original_dnskeys = published_dnskeys(bind.address);
    drop(bind);
    fixture
        .call(
            "root",
            promote,
            json!({"project": "p", "keys": keys, "options": options}),
            200,
        )
        .await;
    prober.wait_for_rounds("promoted").await;
    check_transfer(&fixture, &knot);
    assert_eq!(published_dnskeys(knot.address), original_dnskeys);
    check_ds_and_denial_mode(&fixture, &ds, signing.denial()).await;

    // As the primary, FlashDNS now signs every change.
    check_change_reaches_knot(&fixture, &knot).await;
    prober.wait_for_rounds("changed").await;
    switch_denial_modes(&fixture, &knot, &prober, later_denials).await;

    // The last check leaves the zone unsigned for a moment, so probing must end first.
    drop(prober);
    check_key_import(&fixture, &knot, &keys, &ds).await;
    fixture.server.stop().await;
}

/// FlashDNS reports the same DS record as BIND's key has, and uses NSEC3 exactly if BIND did.
async fn check_ds_and_denial_mode(fixture: &ZoneFixture, ds: &str, bind_denial: Denial) {
    let status = fixture
        .call("p-admin", "GET /v1/zones/moving.example/dnssec", Value::Null, 200)
        .await;
    assert!(
        status["ds"][0].as_str().unwrap().eq_ignore_ascii_case(ds),
        "{status} {ds}"
    );
    let uses_nsec3 = bind_denial != Denial::Nsec;
    assert_eq!(status["denial"]["mode"] == "nsec3", uses_nsec3);
}

/// A change on FlashDNS reaches Knot.
async fn check_change_reaches_knot(fixture: &ZoneFixture, knot: &PeerServer) {
    fixture
        .set_records("p-operator", ZONE, &["www.moving.example A 192.0.2.9"], 200)
        .await;
    check_transfer(fixture, knot);
    assert!(
        dig(knot.address, &["www.moving.example"])
            .text
            .contains("192.0.2.9")
    );
}

async fn switch_denial_modes(fixture: &ZoneFixture, knot: &PeerServer, prober: &Prober, denials: &[Value]) {
    for denial in denials {
        fixture
            .call(
                "p-admin",
                "PUT /v1/zones/moving.example/dnssec/denial",
                denial.clone(),
                200,
            )
            .await;
        check_transfer(fixture, knot);
        prober.wait_for_rounds(&denial.to_string()).await;
    }
}

/// Keys can also be imported into an existing primary zone, without promoting a secondary. The import is
/// idempotent.
async fn check_key_import(fixture: &ZoneFixture, knot: &PeerServer, keys: &[Value], ds: &str) {
    // Remove the zone's keys, import them again twice, and validate with the original DS record.
    fixture
        .call(
            "p-admin",
            "DELETE /v1/zones/moving.example/dnssec?force=true",
            Value::Null,
            204,
        )
        .await;
    let import = || {
        fixture.call(
            "p-admin",
            "POST /v1/zones/moving.example/dnssec/keys",
            json!({"keys": keys}),
            200,
        )
    };
    assert_eq!(import().await, import().await);
    let max_ttl_s = 1;
    let resolver = Unbound::start(
        fixture.env.data.path(),
        ZONE,
        ds,
        &[fixture.server.dns],
        max_ttl_s,
    )
    .await;
    assert_eq!(
        resolver.send_query("missing.moving.example", Rtype::A),
        Resolution {
            rcode: NXDOMAIN,
            answers: 0,
            is_validated: true
        },
        "{}",
        resolver.log()
    );

    // An imported key can be rolled over like a generated key.
    fixture
        .call(
            "p-admin",
            "POST /v1/zones/moving.example/dnssec/rolls",
            json!({"role": "ksk"}),
            201,
        )
        .await;
    check_transfer(fixture, knot);
}

#[tokio::test(flavor = "multi_thread")]
async fn migrates_a_zone_signed_with_binds_default_policy() {
    migrate_zone(Signing::DefaultPolicy, &[json!({"mode": "nsec3"})]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migrates_zones_with_other_algorithms_and_nsec3() {
    if test_env::requires_full("moving zones of three more algorithms") {
        return;
    }
    let signed_with = |algorithm, denial| Signing::Offline { algorithm, denial };
    migrate_zone(
        signed_with("RSASHA256", Denial::Nsec3),
        &[json!({"mode": "nsec"})],
    )
    .await;
    migrate_zone(signed_with("ED25519", Denial::Nsec3OptOut), &[]).await;
    migrate_zone(signed_with("ECDSAP384SHA384", Denial::Nsec), &[]).await;
}
