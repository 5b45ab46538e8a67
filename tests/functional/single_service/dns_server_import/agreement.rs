//! Sends the same queries, transfers and updates to a running BIND and to FlashDNS after the import, and expects
//! the same results. Unbound validates the signed zones while it moves from one server to the other.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, wait};

use super::{BIND_PORT, Daemon, FLASHDNS_PORT, ImportFixture, TSIG_SECRET, dig, wait_for_answer};

/// The address of `ns2`, a secondary.
const SECONDARY: &str = "192.0.2.1";
/// A client in the view `internal`.
const INSIDER: &str = "10.0.0.9";
const CLIENTS: [&str; 3] = [SECONDARY, INSIDER, "192.0.2.2"];
const KEY_NAMES: [&str; 2] = ["xfer", "certbot"];
const UNBOUND_PORT: u16 = 5457;
/// The types whose records each server generates in its own way.
const GENERATED_TYPES: [&str; 6] = ["RRSIG", "NSEC", "CDS", "CDNSKEY", "TYPE65534", "TSIG"];

const ZONE_FILE: &str = "$TTL 300
@    SOA ns1 admin 100 7200 900 2419200 300
@    NS  ns1
@    NS  ns2
ns1  A   192.0.2.53
ns2  A   192.0.2.1
www  A   192.0.2.80
x.old A  192.0.2.81
";
const OPTIONS: &str = "options {
    listen-on port 5454 { 127.0.0.1; }; listen-on-v6 { none; }; recursion no; dnssec-validation no;
    pid-file none; session-keyfile none; notify-delay 0;
};
controls { };
";
/// `rsa.test` and `old.test` are signed offline, the latter with a ZSK of 1024 bits.
const PLAIN_CONF: &str = r#"
server 192.0.2.1 { keys { xfer; }; };
zone "keyed.test" { type primary; file "db"; allow-transfer { key xfer; }; };
zone "rsa.test" { type primary; file "db.rsa"; };
zone "old.test" { type primary; file "db.old"; };
zone "acme.test" {
    type primary; file "db.acme";
    update-policy { grant certbot. name _acme-challenge.acme.test. txt; };
};
zone "both.test" {
    type primary; file "db.both";
    allow-query { !192.0.2.2; any; };
    allow-transfer { !{ !192.0.2.1; any; }; key xfer; };
    allow-update { !{ !10/8; any; }; key certbot; };
};
"#;
const VIEWS_CONF: &str = r#"
view internal {
    match-clients { key xfer; 10.0.0.0/8; };
    allow-transfer { 192.0.2.1; };
    dnssec-policy default;
    zone "shared.test" { type primary; file "db"; inline-signing yes; };
    zone "split.test" {
        type primary; file "db.inside"; dnssec-policy none;
        update-policy { grant certbot zonesub TXT; };
    };
    zone "inside.test" { type primary; file "db.only"; dnssec-policy none; };
};
view external {
    allow-transfer { any; };
    zone "shared.test" { in-view internal; };
    zone "split.test" { type primary; file "db.outside"; allow-transfer { 192.0.2.1; }; };
};
"#;

pub(super) fn check(platform: &Platform) -> Result<()> {
    for address in CLIENTS {
        Cmd::new("ip")
            .words(&format!("address add {address}/32 dev lo"))
            .ok()?;
    }
    check_plain_configuration(platform).context("named.conf")?;
    check_views(platform).context("views.conf")
}

/// Creates a directory for BIND with `named.conf`, and with the same zone in each of `zone_files`.
fn prepare<'a>(
    platform: &'a Platform,
    name: &str,
    config: &str,
    zone_files: &str,
) -> Result<ImportFixture<'a>> {
    let directory = platform.data().with_file_name(name);
    fs::create_dir(&directory)?;
    let keys =
        KEY_NAMES.map(|name| format!("key {name} {{ algorithm hmac-sha256; secret \"{TSIG_SECRET}\"; }};\n"));
    fs::write(
        directory.join("named.conf"),
        [OPTIONS, &keys.concat(), config].concat(),
    )?;
    for file in zone_files.split(' ') {
        fs::write(directory.join(file), ZONE_FILE)?;
    }
    Ok(ImportFixture { platform, directory })
}

fn check_plain_configuration(platform: &Platform) -> Result<()> {
    let fixture = prepare(platform, "plain", PLAIN_CONF, "db db.acme db.both")?;
    for (label, zsk_bits) in [("rsa", 2048), ("old", 1024)] {
        fixture
            .command(
                "dnssec-keygen",
                &format!("-q -a RSASHA256 -b 2048 -f KSK {label}.test"),
            )
            .ok()?;
        fixture
            .command(
                "dnssec-keygen",
                &format!("-q -a RSASHA256 -b {zsk_bits} {label}.test"),
            )
            .ok()?;
        fixture
            .command("dnssec-signzone", &format!("-S -o {label}.test -f db.{label} db"))
            .ok()?;
    }
    let zones = ["acme.test", "both.test", "keyed.test", "old.test", "rsa.test"];
    let secondary = UdpSocket::bind((SECONDARY, 53))?;
    let named = fixture.start("/usr/sbin/named", "-g -n 1 -c named.conf")?;
    expect_signed_notifies(&secondary, &zones).context("BIND")?;
    let resolver = Resolver::start(&fixture, &["old.test", "rsa.test"])?;
    resolver.check_validates("www")?;

    let import = |words| fixture.import(&format!("--named-conf named.conf --open-transfers {words}"));
    let created = "acme.created both.created keyed.created old.created rsa.created";
    ensure!(import("--dry-run")? == created);
    ensure!(import("")? == created);
    ensure!(import("")? == created.replace("created", "unchanged"));
    expect_signed_notifies(&secondary, &zones).context("FlashDNS")?;
    resolver.move_to_flashdns()?;

    let results = compare_servers(&zones)?;
    for expected in [
        "acme.test 192.0.2.2 certbot add _acme-challenge TXT: done",
        "acme.test 192.0.2.2 certbot add www TXT: REFUSED",
        "both.test 10.0.0.9 certbot add www TXT: done",
        "both.test 192.0.2.1 xfer AXFR: www.both.test. 300 IN A 192.0.2.80",
        "both.test 192.0.2.2 query: REFUSED",
        "keyed.test 192.0.2.1 unsigned AXFR: refused",
    ] {
        ensure!(results.contains(expected), "neither server has `{expected}`");
    }
    drop(named);
    drop(secondary);
    check_nsd_follows(&fixture)
}

fn check_views(platform: &Platform) -> Result<()> {
    let fixture = prepare(platform, "views", VIEWS_CONF, "db db.only db.outside")?;
    fs::write(
        fixture.directory.join("db.inside"),
        ZONE_FILE.replace("192.0.2.80", "10.0.0.80"),
    )?;
    fixture
        .command("dnssec-keygen", "-q -a ECDSAP256SHA256 -f KSK shared.test")
        .ok()?;
    let _named = fixture.start("/usr/sbin/named", "-g -n 1 -c named.conf")?;
    wait::until_true("BIND signs shared.test", 60, || {
        Ok(dig(BIND_PORT, "+dnssec x.old.shared.test NSEC")?.lines().count() >= 2)
    })?;
    let resolver = Resolver::start(&fixture, &["shared.test"])?;
    resolver.check_validates("www")?;

    // The zone has the settings of the view that defines it, whichever view is imported.
    ensure!(
        fixture.import("--named-conf named.conf --view external --zones shared.test")? == "shared.created"
    );
    resolver.move_to_flashdns()?;
    ensure!(dig(FLASHDNS_PORT, "shared.test AXFR")?.is_empty());

    // Without `--view`, a secondary that signs with `xfer` needs that key too.
    let import = |words| fixture.import(&format!("--named-conf named.conf --replace {words}"));
    let expected = "inside.created shared.replaced split.created split.created";
    ensure!(import("--dry-run")? == expected);
    ensure!(import("")? == expected);
    let results = compare_servers(&["inside.test", "shared.test", "split.test"])?;
    for expected in [
        "inside.test 192.0.2.2 query: REFUSED",
        "shared.test 192.0.2.1 unsigned AXFR: www.shared.test. 300 IN A 192.0.2.80",
        "shared.test 192.0.2.2 unsigned AXFR: refused",
        "split.test 10.0.0.9 certbot add www TXT: done",
        "split.test 10.0.0.9 query: www.split.test. 300 IN A 10.0.0.80",
        "split.test 192.0.2.1 unsigned AXFR: www.split.test. 300 IN A 192.0.2.80",
        "split.test 192.0.2.1 xfer AXFR: www.split.test. 300 IN A 10.0.0.80",
    ] {
        ensure!(results.contains(expected), "neither server has `{expected}`");
    }

    // The public copy of a zone that is now only internal is reported.
    let internal_only =
        "view staff { match-clients { 10/8; }; zone split.test { type primary; file db.outside; }; };";
    fs::write(fixture.directory.join("internal.conf"), internal_only)?;
    let dry_run = platform.hearth("dns import-server --named-conf internal.conf --dry-run");
    let warning = "a copy without a view still answers";
    dry_run
        .dir(&fixture.directory)
        .ok()?
        .expect_text(&[warning])
        .map(drop)
}

/// Returns the results on which both servers agree, and fails if there are others.
fn compare_servers(zones: &[&str]) -> Result<BTreeSet<String>> {
    let bind = observe(BIND_PORT, zones)?;
    let flashdns = observe(FLASHDNS_PORT, zones)?;
    ensure!(
        bind == flashdns,
        "only BIND: {:#?}\nonly FlashDNS: {:#?}",
        Vec::from_iter(bind.difference(&flashdns)),
        Vec::from_iter(flashdns.difference(&bind))
    );
    Ok(bind)
}

/// Tries each zone as each client and with each key. Returns lines of the form `REQUEST: RESULT`.
fn observe(port: u16, zones: &[&str]) -> Result<BTreeSet<String>> {
    let mut results = BTreeSet::new();
    for zone in zones {
        for client in CLIENTS {
            let mut record = |request: &str, lines: Vec<String>| {
                results.extend(
                    lines
                        .iter()
                        .map(|line| format!("{zone} {client} {request}: {line}")),
                );
            };
            let queries =
                format!("+comments {zone} SOA {zone} NS {zone} DNSKEY www.{zone} A missing.{zone} A");
            record("query", dig_records(port, client, &queries)?);
            record(
                "unsigned AXFR",
                dig_records(port, client, &format!("{zone} AXFR"))?,
            );
            for key in KEY_NAMES {
                let transfer = format!("-y hmac-sha256:{key}:{TSIG_SECRET} {zone} AXFR");
                record(&format!("{key} AXFR"), dig_records(port, client, &transfer)?);
                for (label, rtype) in [
                    ("_acme-challenge", "TXT"),
                    ("_acme-challenge", "SPF"),
                    ("www", "TXT"),
                ] {
                    let change = format!("zone {zone}\nadd {label}.{zone} 60 {rtype} {client}");
                    record(
                        &format!("{key} add {label} {rtype}"),
                        vec![update(port, client, key, &change)?],
                    );
                }
            }
        }
    }
    Ok(results)
}

/// Returns the response codes and the answer records, without what each server chooses itself.
fn dig_records(port: u16, client: &str, queries: &str) -> Result<Vec<String>> {
    let words = format!("@127.0.0.1 -p {port} -b {client} +norecurse +nosplit +noall +answer {queries}");
    let output = Cmd::new("dig").words(&words).ok()?.stdout;
    let mut lines = Vec::new();
    for line in output.lines() {
        let mut fields = Vec::from_iter(line.split_whitespace());
        match fields[..] {
            [";", "Transfer", "failed."] => fields = vec!["refused"],
            [";;", _, _, _, "status:", status, ..] => fields = vec![status.trim_end_matches(',')],
            [owner, _, _, rtype, ..] if !owner.starts_with(';') && !GENERATED_TYPES.contains(&rtype) => {
                match rtype {
                    "SOA" => fields[6] = "SERIAL",
                    "DNSKEY" => fields[1] = "TTL",
                    _ => {}
                }
            }
            _ => continue,
        }
        lines.push(fields.join(" "));
    }
    Ok(lines)
}

/// Sends a dynamic update. Returns `done`, or `REFUSED` if the key may not make it.
fn update(port: u16, client: &str, key: &str, change: &str) -> Result<String> {
    let script = format!("server 127.0.0.1 {port}\nlocal {client}\n{change}\nsend\n");
    let arguments = format!("-y hmac-sha256:{key}:{TSIG_SECRET}");
    let output = Cmd::new("nsupdate").words(&arguments).stdin(script).run()?;
    // For a zone outside the client's view, BIND says NOTAUTH, and FlashDNS may say either.
    Ok(match output.stderr.trim() {
        "" => "done".to_owned(),
        "update failed: REFUSED" | "update failed: NOTAUTH" => "REFUSED".to_owned(),
        other => other.to_owned(),
    })
}

/// Receives a NOTIFY for each zone, and checks that all are signed with the key `xfer`.
fn expect_signed_notifies(secondary: &UdpSocket, zones: &[&str]) -> Result<()> {
    // The key's name and the type TSIG.
    const XFER_TSIG: &[u8] = b"\x04xfer\0\0\xfa";
    const QUESTION_OFFSET: usize = 12;
    secondary.set_read_timeout(Some(Duration::from_secs(60)))?;
    let mut missing = zones.to_vec();
    let mut buffer = [0; 1024];
    while !missing.is_empty() {
        let (length, sender) = secondary
            .recv_from(&mut buffer)
            .with_context(|| format!("no NOTIFY for {missing:?}"))?;
        let message = &mut buffer[..length];
        let is_signed = message.windows(XFER_TSIG.len()).any(|window| window == XFER_TSIG);
        ensure!(is_signed, "the NOTIFY from {sender} is not signed with `xfer`");
        let first_label = &message[QUESTION_OFFSET + 1..][..message[QUESTION_OFFSET].into()];
        missing.retain(|zone| zone.trim_end_matches(".test").as_bytes() != first_label);
    }
    Ok(())
}

/// Checks that NSD, which accepts only a signed NOTIFY, learns of a change long before its next refresh.
fn check_nsd_follows(fixture: &ImportFixture<'_>) -> Result<()> {
    let config = format!(
        "server:\n ip-address: {SECONDARY}\n username: \"\"\n zonesdir: {:?}\n pidfile: \"\"\n database: \"\"\n \
         zonelistfile: zone.list\n xfrdfile: \"\"\n xfrdir: .\n xfrd-reload-timeout: 0\n\
         remote-control:\n control-enable: no\n\
         key:\n name: xfer\n algorithm: hmac-sha256\n secret: \"{TSIG_SECRET}\"\n\
         zone:\n name: keyed.test\n allow-notify: 0.0.0.0/0 xfer\n request-xfr: 127.0.0.1@{FLASHDNS_PORT} xfer\n",
        fixture.directory
    );
    fs::write(fixture.directory.join("nsd.conf"), config)?;
    let _nsd = fixture.start("/usr/sbin/nsd", "-d -c nsd.conf")?;
    let wait_for = |name: &str| {
        wait::until_ok(name, 60, || {
            let query = format!("@{SECONDARY} +short {name}.keyed.test");
            Cmd::new("dig")
                .words(&query)
                .ok()?
                .expect_text(&["192.0.2.80"])
                .map(drop)
        })
    };
    wait_for("www")?;
    fixture
        .platform
        .hearth("dns record add keyed.test new A 192.0.2.80")
        .ok()?;
    wait_for("new")
}

/// Unbound, which trusts the KSKs that BIND serves.
struct Resolver<'a> {
    fixture: &'a ImportFixture<'a>,
    zones: &'a [&'a str],
    _daemon: Daemon,
}

impl<'a> Resolver<'a> {
    /// Starts a resolver that queries BIND for `zones`, and refuses all other names.
    fn start(fixture: &'a ImportFixture<'a>, zones: &'a [&'a str]) -> Result<Self> {
        let directory = fixture.directory.display();
        let mut config = format!(
            "remote-control:\n control-enable: yes\n control-interface: {directory}/control\n\
             server:\n interface: 127.0.0.1@{UNBOUND_PORT}\n do-ip6: no\n username: \"\"\n chroot: \"\"\n pidfile: \"\"\n \
             directory: {directory}\n use-syslog: no\n do-not-query-localhost: no\n aggressive-nsec: no\n \
             module-config: \"validator iterator\"\n trust-anchor-signaling: no\n infra-cache-min-rtt: 3000\n \
             local-zone: . refuse\n"
        );
        for zone in zones {
            let mut lines = vec![format!("server:\n local-zone: {zone} transparent\n")];
            let dnskeys = wait_for_answer(BIND_PORT, &format!("{zone} DNSKEY"))?;
            let ksks = dnskeys.lines().filter(|dnskey| dnskey.starts_with("257 "));
            lines.extend(ksks.map(|ksk| format!(" trust-anchor: \"{zone} DNSKEY {ksk}\"\n")));
            lines.push(format!(
                "stub-zone:\n name: {zone}\n stub-addr: 127.0.0.1@{BIND_PORT}\n"
            ));
            config.extend(lines);
        }
        fs::write(fixture.directory.join("unbound.conf"), config)?;
        let daemon = fixture.start("/usr/sbin/unbound", "-d -c unbound.conf")?;
        wait::until_ok("Unbound starts", 60, || {
            dig(UNBOUND_PORT, "outside.test").map(drop)
        })?;
        Ok(Self {
            fixture,
            zones,
            _daemon: daemon,
        })
    }

    /// Checks that the address of `label` is validated in each zone, and so is the denial of a name below it.
    fn check_validates(&self, label: &str) -> Result<()> {
        for zone in self.zones {
            for (prefix, status) in [("", "status: NOERROR"), ("missing.", "status: NXDOMAIN")] {
                let query = format!("@127.0.0.1 -p {UNBOUND_PORT} +time=20 {prefix}{label}.{zone}");
                Cmd::new("dig")
                    .words(&query)
                    .ok()?
                    .expect_text(&[status, " ad;"])?;
            }
        }
        Ok(())
    }

    fn control(&self, command: &str) -> Result<()> {
        let words = format!("-c unbound.conf {command}");
        self.fixture
            .command("/usr/sbin/unbound-control", &words)
            .ok()
            .map(drop)
    }

    /// Checks FlashDNS's signatures against the keys that are cached from BIND, and then against its own.
    fn move_to_flashdns(&self) -> Result<()> {
        for zone in self.zones {
            self.control(&format!("stub_add {zone} 127.0.0.1@{FLASHDNS_PORT}"))?;
        }
        self.check_validates("x.old")?;
        for zone in self.zones {
            self.control(&format!("flush_zone {zone}"))?;
        }
        self.check_validates("www")
    }
}
