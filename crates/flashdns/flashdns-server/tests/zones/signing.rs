//! Tests of signed zones: transfers to secondaries (including ALIAS records), serving the NSEC or NSEC3
//! chain, and key export.
//!
//! The user `root` administers the cluster, and `p-admin` the project `p`. The last argument of `call`,
//! `call_dnssec` and `set_records` is the expected HTTP status. The tests let days pass by setting the offset
//! of the server's clock from the real time.

use std::{collections::BTreeSet, net::SocketAddr, path::Path, process::Command};

use flashdns_core::Rtype;
use hearth_service::clock::now_s;
use serde_json::{Value, json};
use test_env::wait;

use super::{
    ZoneFixture,
    unbound::{Resolution, Unbound},
};
use crate::{
    common::{
        Response, WAIT_TIMEOUT, dig, dig_until, installed, skip,
        wire::{NOERROR, NXDOMAIN},
    },
    secondaries::records,
    signed,
};

pub(super) const DAY_S: i64 = 86_400;
pub(super) const ZONE: &str = "signed.example.";
/// The clock offset that leaves the server at the real time.
pub(super) const REAL_TIME: i64 = 0;
/// The number of hosts for a test in which the zone's size does not matter.
const ONE_HOST: usize = 1;
/// A `dig` option that allows enough time to transfer a large signed zone.
const LONG_TIMEOUT: &str = "+time=60";

impl ZoneFixture {
    /// Imports and signs [`ZONE`] with `hosts` host records, named `h1` and so on, and confirms its DS.
    /// Leaves the server's clock at the offset `clock_offset_s`. Returns the DS record.
    pub(super) async fn create_signed_zone(&self, hosts: usize, clock_offset_s: i64) -> String {
        // Sign two days earlier, so that the KSK is ready for its DS.
        self.server.clock.set_offset(clock_offset_s - 2 * DAY_S);
        self.create_zone("p-admin", json!({"name": ZONE, "project": "p"}))
            .await;
        self.call(
            "p-admin",
            &format!("PATCH /v1/zones/{ZONE}"),
            json!({"allow_transfer": ["127.0.0.1"]}),
            200,
        )
        .await;
        let file = format!(
            "$TTL 300\n\
             @ SOA ns1 admin 100 7200 900 2419200 300\n\
             @ NS ns1\n\
             ns1 A 127.0.0.1\n\
             www A 192.0.2.80\n\
             @ ALIAS www\n\
             *.wild A 192.0.2.81\n\
             cut NS ns1\n\
             $GENERATE 1-{hosts} h$ A 10.0.0.1\n"
        );
        let Response { status, body: text } = self
            .server
            .import(&self.env.pki, ZONE, self.token("p-admin"), file)
            .await;
        assert_eq!(status, 200, "{text}");
        self.call_dnssec("POST", "", Value::Null, 201).await;
        self.server.clock.set_offset(clock_offset_s);
        self.confirm_ds().await
    }

    /// Transfers [`ZONE`] by AXFR, and returns it as a zone file.
    fn transfer_signed_zone(&self) -> String {
        self.server
            .dig(&[ZONE, "AXFR", "+onesoa", "+noall", "+answer", LONG_TIMEOUT])
            .text
    }

    /// Sends a request to the zone's `dnssec` resource, or to `path` below it.
    pub(super) async fn call_dnssec(&self, method: &str, path: &str, body: Value, status: u16) -> Value {
        self.call(
            "p-admin",
            &format!("{method} /v1/zones/{ZONE}/dnssec{path}"),
            body,
            status,
        )
        .await
    }

    /// Polls the zone's DNSSEC status until `extract` returns a value.
    pub(super) async fn wait_for_dnssec_status<T>(&self, extract: impl Fn(&Value) -> Option<T>) -> T {
        wait::until_async("the zone's keys", WAIT_TIMEOUT, async || {
            let status = self.call_dnssec("GET", "", Value::Null, 200).await;
            extract(&status).ok_or(status)
        })
        .await
    }

    /// Waits until the algorithm rollover is in `stage`. `Value::Null` means that it has ended.
    pub(super) async fn wait_for_rollover_stage(&self, stage: Value) {
        wait::until_async("the rollover's stage", WAIT_TIMEOUT, async || {
            let status = self.call_dnssec("GET", "", Value::Null, 200).await;
            wait::require(status["algorithm_rollover"]["stage"] == stage, || {
                status.to_string()
            })
        })
        .await;
    }

    /// Waits for a key in the phase `ready`, confirms that the parent has published its DS, and returns the
    /// DS record.
    pub(super) async fn confirm_ds(&self) -> String {
        let ready_key_tag = |status: &Value| {
            let keys = status["keys"].as_array()?;
            let ready = keys.iter().find(|key| key["phase"] == "ready")?;
            Some(ready["tag"].clone())
        };
        let tag = self.wait_for_dnssec_status(ready_key_tag).await;
        let status = self.call_dnssec("PUT", "/ds", json!({"tag": tag}), 200).await;
        status["ds"][0].as_str().unwrap().to_owned()
    }
}

/// A simulated secondary that, like Knot and BIND, rejects an IXFR that deletes a missing record or adds an
/// existing one.
struct StrictSecondary {
    zone: &'static str,
    key: String,
    records: BTreeSet<String>,
}

impl StrictSecondary {
    async fn new(fixture: &ZoneFixture, zone: &'static str) -> Self {
        let key = fixture
            .create_key("root", json!({"name": format!("xfr.{zone}"), "transfer": true}))
            .await;
        let records = records(fixture.server.dns, zone, &["-y", &key, LONG_TIMEOUT])
            .into_iter()
            .collect();
        Self { zone, key, records }
    }

    fn serial(&self) -> String {
        let soa = self
            .records
            .iter()
            .find(|line| line.contains(" in soa "))
            .unwrap();
        // The serial follows the name, TTL, class, type, primary server and mailbox.
        soa.split(' ').nth(6).unwrap().to_owned()
    }

    /// Requests an IXFR from `server` and applies it. Returns its size in bytes.
    fn apply_ixfr(&mut self, server: SocketAddr) -> usize {
        let text = dig(
            server,
            &[
                self.zone,
                &format!("IXFR={}", self.serial()),
                "-y",
                &self.key,
                LONG_TIMEOUT,
            ],
        )
        .text;
        // Bring the records into the form that `records` returns: lower case, with single spaces.
        let lines: Vec<String> = text
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with(';') && !line.contains("TSIG"))
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" ").to_lowercase())
            .collect();
        // The response is a single SOA if nothing has changed. Otherwise an incremental one starts with two
        // SOAs.
        assert!(
            lines.len() == 1 || lines[1].contains(" in soa "),
            "not incremental: {text:.2000}"
        );

        // The response starts and ends with the current SOA. Between those, each change consists of the old
        // SOA with the deleted records, and then the new SOA with the added records (RFC 1995). So every
        // SOA switches the mode, and the first one switches it to deleting.
        let mut is_adding = true;
        let changes = lines.iter().take(lines.len() - 1).skip(1);
        for line in changes {
            if line.contains(" in soa ") {
                is_adding = !is_adding;
            }
            let was_applied = if is_adding {
                self.records.insert(line.clone())
            } else {
                self.records.remove(line)
            };
            assert!(was_applied, "{line}");
        }

        // The output of `dig` ends with `bytes N)`.
        let (_, size) = text.rsplit_once("bytes ").unwrap();
        size.trim_end_matches([')', '\n']).parse().unwrap()
    }

    /// Applies IXFRs until this copy equals the server's AXFR, and has a line starting with `record_prefix`.
    fn sync_until(&mut self, server: SocketAddr, record_prefix: &str) {
        wait::until(&format!("the copy has {record_prefix}"), WAIT_TIMEOUT, || {
            self.apply_ixfr(server);
            let axfr_records = records(server, self.zone, &["-y", &self.key, LONG_TIMEOUT]);
            let has_record = self.records.iter().any(|line| line.starts_with(record_prefix));
            wait::require(has_record && self.records.iter().eq(&axfr_records), || {
                format!("{:.4000}", axfr_records.join("\n"))
            })
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_server_sends_a_small_ixfr_of_a_signed_zone() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let hosts = test_env::size(500, 100_000);
    let ds = fixture.create_signed_zone(hosts, REAL_TIME).await;
    let mut secondary = StrictSecondary::new(&fixture, ZONE).await;
    // The transfer has the apex's ALIAS as an A record with the address of `www`.
    assert!(secondary.records.contains("signed.example. 300 in a 192.0.2.80"));
    fixture
        .set_records("p-admin", ZONE, &["new.signed.example A 192.0.2.1"], 200)
        .await;

    // The second server starts after the change, so it has never served the version that the secondary has.
    let second = fixture.start_second_server().await;
    dig_until(second.dns, &["new.signed.example", "+norecurse"], |response| {
        response.answer.len() == 1
    })
    .await;
    let bytes = secondary.apply_ixfr(second.dns);
    println!(
        "one change among {} records: {bytes} bytes",
        secondary.records.len()
    );
    assert!(bytes < 2000);
    second.stop().await;

    // When `www` changes, the IXFR changes the apex's address too.
    fixture
        .set_records("p-admin", ZONE, &["www.signed.example A 192.0.2.2"], 200)
        .await;
    secondary.sync_until(fixture.server.dns, "signed.example. 300 in a 192.0.2.2");

    // A day later, some signatures are renewed, but less than a tenth of the records change.
    let yesterday = secondary.records.clone();
    let old_serial_field = format!(" {} ", secondary.serial());
    fixture.server.clock.set_offset(DAY_S);
    dig_until(fixture.server.dns, &[ZONE, "SOA", "+norecurse"], |response| {
        response.answer.iter().any(|soa| !soa.contains(&old_serial_field))
    })
    .await;
    let any_apex_record = ZONE;
    secondary.sync_until(fixture.server.dns, any_apex_record);
    let renewed = secondary.records.difference(&yesterday).count();
    assert!((10..yesterday.len() / 10).contains(&renewed));

    // The zone's SOA lets a secondary serve it for 28 days without its primary. The server is one day ahead,
    // so the signatures must be valid for the rest of that day and 28 more: until 30 days from now.
    let file = fixture.transfer_signed_zone();
    assert_eq!(
        signed::verify_zone(&file, fixture.env.data.path(), &[ds], now_s() + 30 * 86_400),
        Ok(())
    );
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secondaries_get_the_addresses_of_an_alias_into_another_zone() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture
        .create_zone("root", json!({"name": "shop.example", "project": "p"}))
        .await;
    fixture
        .call(
            "root",
            "PATCH /v1/zones/shop.example",
            json!({"approved": true}),
            200,
        )
        .await;
    fixture
        .call("root", "POST /v1/zones/hearth.internal/dnssec", Value::Null, 201)
        .await;

    // Test both directions between a project's zone and the built-in zone of the cluster's domain.
    check_secondary_follows_alias(&fixture, "shop.example.", "hearth.internal.").await;
    wait_for_transfer_inputs(&fixture).await;
    check_secondary_follows_alias(&fixture, "hearth.internal.", "shop.example.").await;
    fixture.server.stop().await;
}

/// Waits until the server has stored its "transfer inputs": the signing time and the addresses of ALIAS
/// targets. When it first stores them, the built-in zone forgets its IXFR history. That must happen before a
/// secondary takes its copy of that zone.
async fn wait_for_transfer_inputs(fixture: &ZoneFixture) {
    let store = &fixture.env.store;
    wait::until_async("the transfer inputs are stored", WAIT_TIMEOUT, async || {
        store.get("/flashdns/v1/transfer-inputs").await.unwrap()
    })
    .await;
}

/// Makes the apex of `zone` an ALIAS for the name `lb` in `target_zone`. A secondary of `zone` must get the
/// target's addresses, and later changes to them.
async fn check_secondary_follows_alias(fixture: &ZoneFixture, zone: &'static str, target_zone: &str) {
    let set_records = async |zone: &str, records: &[&str]| {
        fixture.set_records("root", zone, records, 200).await;
    };
    set_records(zone, &[&format!("first.{zone} A 192.0.2.1")]).await;
    let mut secondary = StrictSecondary::new(fixture, zone).await;

    let target = format!("lb.{target_zone}");
    let target_a = format!("{target} A 192.0.2.1");
    let target_aaaa = format!("{target} AAAA 2001:db8::1");
    set_records(target_zone, &[&target_a, &target_aaaa]).await;
    let apex_alias = format!("{zone} ALIAS {target}");
    let apex_a = format!("{zone} A 192.0.2.9");
    set_records(zone, &[&apex_alias, &apex_a]).await;

    // The apex's own A record hides the target's, but the AAAA record comes from the target.
    assert_eq!(
        [
            fixture.send_query(&format!("{zone} A")),
            fixture.send_query(&format!("{zone} AAAA"))
        ],
        ["192.0.2.9", "2001:db8::1"]
    );
    secondary.sync_until(fixture.server.dns, &format!("{zone} 300 in aaaa 2001:db8::1"));
    assert!(!secondary.records.contains(&format!("{zone} 300 in a 192.0.2.1")));

    // When the target's address changes, the secondary gets the new address.
    set_records(target_zone, &[&format!("{target} AAAA 2001:db8::2")]).await;
    // The server checks ALIAS targets periodically. Setting the clock triggers such a check at once.
    fixture.server.clock.set_offset(DAY_S);
    secondary.sync_until(fixture.server.dns, &format!("{zone} 300 in aaaa 2001:db8::2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_ixfr_starts_at_a_version_of_an_earlier_release() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(ONE_HOST, REAL_TIME).await;

    // A zone's head is the stored record with its settings and serial. Simulate a write by an earlier
    // release, which increments that serial but does not record what is needed to reproduce the version's
    // signatures.
    let mut heads = fixture
        .env
        .store
        .list("/flashdns/v1/primaries/")
        .await
        .unwrap()
        .kvs;
    let stored = heads.remove(0);
    let mut head: Value = serde_json::from_slice(&stored.value).unwrap();
    let serial = head["serial"].as_u64().unwrap() + 1;
    head["serial"] = serial.into();
    fixture.env.store.put(stored.key, head.to_string()).await.unwrap();

    // A transfer from that version is full, and a transfer from the next version is incremental. Each round
    // first adds a record, so that there is a change to transfer.
    let soas_in_full_transfer = 2;
    let soas_in_incremental_transfer = 4;
    for (from_serial, soa_count) in [
        (serial, soas_in_full_transfer),
        (serial + 1, soas_in_incremental_transfer),
    ] {
        fixture
            .set_records(
                "p-admin",
                ZONE,
                &[&format!("n{from_serial}.{ZONE} A 192.0.2.1")],
                200,
            )
            .await;
        let text = fixture
            .server
            .dig(&[ZONE, &format!("IXFR={from_serial}"), LONG_TIMEOUT])
            .text;
        assert_eq!(text.matches("\tSOA\t").count(), soa_count, "{text}");
    }
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_algorithm_rollover_can_be_cancelled_until_its_keys_are_published() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(ONE_HOST, REAL_TIME).await;
    let set_algorithm = async |algorithm: &str, status| {
        fixture
            .call_dnssec("PUT", "/algorithm", json!({"algorithm": algorithm}), status)
            .await
    };
    // The zone starts with ECDSA. Requesting that algorithm changes nothing, and neither does repeating the
    // request that starts a rollover.
    let before = set_algorithm("ecdsap256sha256", 200).await;
    let started = set_algorithm("ed25519", 200).await;
    assert_eq!(started, set_algorithm("ed25519", 200).await);

    // A third algorithm is refused. Requesting the old algorithm cancels the rollover.
    set_algorithm("rsasha256", 412).await;
    assert_eq!(set_algorithm("ecdsap256sha256", 200).await, before);

    // Once the new keys are published, it is too late to cancel.
    set_algorithm("ed25519", 200).await;
    fixture.server.clock.set_offset(9 * DAY_S);
    fixture.wait_for_rollover_stage(json!("new_keys")).await;
    set_algorithm("ecdsap256sha256", 412).await;
    fixture.server.stop().await;
}

/// Returns whether Unbound and BIND's DNSSEC tools are installed. Reports a skip if they are not.
pub(super) fn has_dnssec_tools() -> bool {
    let are_installed = ["unbound", "dnssec-signzone"].into_iter().all(installed);
    if !are_installed {
        skip("unbound or dnssec-signzone is not installed (apt install unbound bind9-utils)");
    }
    are_installed
}

/// Checks that the resolver validates each kind of response from the zone that `create_signed_zone` creates.
pub(super) fn check_each_kind_of_response(unbound: &Unbound) {
    let apex = "";
    for (label, rtype, rcode, answers) in [
        // An existing and a missing type, at the apex's ALIAS and at a host.
        (apex, Rtype::A, NOERROR, 1),
        (apex, Rtype::AAAA, NOERROR, 0),
        ("h7.", Rtype::A, NOERROR, 1),
        ("h7.", Rtype::MX, NOERROR, 0),
        // Missing names: between two hosts, and after the zone's last name.
        ("h7x.", Rtype::A, NXDOMAIN, 0),
        ("a.b.zzz.", Rtype::A, NXDOMAIN, 0),
        // The wildcard with an existing and a missing type, and its parent, which has no records.
        ("x.wild.", Rtype::A, NOERROR, 1),
        ("y.wild.", Rtype::MX, NOERROR, 0),
        ("wild.", Rtype::A, NOERROR, 0),
        // An unsigned delegation.
        ("cut.", Rtype::DS, NOERROR, 0),
    ] {
        assert_eq!(
            unbound.send_query(&format!("{label}{ZONE}"), rtype),
            Resolution {
                rcode,
                answers,
                is_validated: true
            },
            "{label} {rtype:?}: {}",
            unbound.log()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chain_is_served_until_it_is_turned_off_and_validates() {
    if !has_dnssec_tools() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let hosts = 20;
    let ds = fixture.create_signed_zone(hosts, REAL_TIME).await;

    let default = fixture.call_dnssec("GET", "", Value::Null, 200).await;
    assert_eq!(default["denial"]["mode"], "nsec");
    assert_eq!(default["denial"]["chain"], true);

    // With the option `chain`, negative answers come from the zone's full NSEC or NSEC3 chain.
    let wildcard = ["x.wild.signed.example", "+norecurse", "+dnssec"];
    for mode in ["nsec3", "nsec"] {
        let status = fixture
            .call_dnssec("PUT", "/denial", json!({"mode": mode, "chain": true}), 200)
            .await;
        assert_eq!(status["denial"]["chain"], true);
        // Only a response that is built from the chain includes a proof of the wildcard expansion.
        dig_until(fixture.server.dns, &wildcard, |response| {
            !response.authority.is_empty()
        })
        .await;
        let max_ttl_s = 1;
        let servers = [fixture.server.dns];
        let resolver = Unbound::start(fixture.env.data.path(), ZONE, &ds, &servers, max_ttl_s).await;
        check_each_kind_of_response(&resolver);
    }

    // While the chain is turned on, the denial of the missing name `h7x` reveals the next name, `h8`.
    let reveals_names = || {
        fixture
            .server
            .dig(&["h7x.signed.example", "+norecurse", "+dnssec"])
            .text
            .contains("h8.signed")
    };
    assert!(reveals_names());
    fixture
        .call_dnssec("PUT", "/denial", json!({"mode": "nsec"}), 200)
        .await;
    assert!(!reveals_names());

    // The cluster's domain cannot serve its chain, because that would reveal every project's names.
    fixture
        .call(
            "root",
            "PUT /v1/zones/hearth.internal/dnssec/denial",
            json!({"mode": "nsec", "chain": true}),
            400,
        )
        .await;
    fixture.server.stop().await;
}

/// A compact denial (RFC 9824) gives a missing name an NSEC record, so a query for that type has an answer.
#[tokio::test(flavor = "multi_thread")]
async fn the_nsec_record_of_a_missing_name_validates() {
    if !has_dnssec_tools() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let hosts = 1;
    let ds = fixture.create_signed_zone(hosts, REAL_TIME).await;
    fixture
        .call_dnssec("PUT", "/denial", json!({"mode": "compact"}), 200)
        .await;

    let max_ttl_s = 1;
    let resolver = Unbound::start(
        fixture.env.data.path(),
        ZONE,
        &ds,
        &[fixture.server.dns],
        max_ttl_s,
    )
    .await;
    for (name, rtype, answers) in [
        ("x.signed.example", Rtype::NSEC, 1),
        ("y.signed.example", Rtype::A, 0),
    ] {
        let expected = Resolution {
            rcode: NOERROR,
            answers,
            is_validated: true,
        };
        assert_eq!(resolver.send_query(name, rtype), expected, "{}", resolver.log());
    }

    // A client without DNSSEC gets no NSEC record, so it sees that the name is missing.
    let response = fixture.server.dig(&["x.signed.example", "NSEC", "+norecurse"]);
    assert_eq!(response.status, "NXDOMAIN");
    fixture.server.stop().await;
}

/// Exports the zone's keys, and writes them to `dir` under the file names that BIND expects.
async fn export_keys(fixture: &ZoneFixture, dir: &Path) {
    let export = fixture.call_dnssec("POST", "/export", Value::Null, 200).await;
    for key in export["keys"].as_array().unwrap() {
        let algorithm_number = key["algorithm"].as_u64().unwrap();
        let tag = key["tag"].as_u64().unwrap();
        for (extension, field) in [("key", "dnskey"), ("private", "private_key")] {
            let file = dir.join(format!("K{ZONE}+{algorithm_number:03}+{tag:05}.{extension}"));
            std::fs::write(file, key[field].as_str().unwrap()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bind_signs_with_exported_keys() {
    if !has_dnssec_tools() {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    for algorithm in ["rsasha256", "ecdsap384sha384", "ed25519"] {
        let dir = tempfile::tempdir().unwrap();
        // Roll over from the default algorithm until the keys of both algorithms are published.
        fixture.create_signed_zone(ONE_HOST, -10 * DAY_S).await;
        fixture
            .call_dnssec("PUT", "/algorithm", json!({"algorithm": algorithm}), 200)
            .await;
        fixture.server.clock.set_offset(-DAY_S);
        fixture.wait_for_rollover_stage(json!("new_keys")).await;

        export_keys(&fixture, dir.path()).await;

        // BIND must sign the unsigned zone `plain` with these keys, and accept the zone `ours`, which
        // FlashDNS has signed. Both tools must report one active KSK for each of the two algorithms.
        let transferred_zone = fixture.transfer_signed_zone();
        std::fs::write(dir.path().join("ours"), transferred_zone).unwrap();
        std::fs::write(
            dir.path().join("plain"),
            "$TTL 60\n@ SOA ns. h. 1 1 1 1 1\n@ NS ns.\n",
        )
        .unwrap();
        for (program, arguments) in [
            ("dnssec-signzone", ["-S", "plain"]),
            ("dnssec-verify", ["-x", "ours"]),
        ] {
            let output = Command::new(program)
                .args(["-o", ZONE])
                .args(arguments)
                .current_dir(&dir)
                .output()
                .unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(
                output.status.success() && text.matches("KSKs: 1 active").count() == 2,
                "{algorithm}: {text}"
            );
        }
        fixture
            .call("p-admin", &format!("DELETE /v1/zones/{ZONE}"), Value::Null, 204)
            .await;
    }
    fixture.server.stop().await;
}
