//! Tests `hearth dns import-server` against a running BIND and a running PowerDNS.
//!
//! Covers: flashdns-server, flashdns-core, flashdns-client, hearth::dns

mod agreement;

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, wait};

/// The secret of every TSIG key in this test. The keys differ only in their names.
const TSIG_SECRET: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
/// The contents of every zone. Its serial is 7.
const ZONE_FILE: &str =
    "$TTL 60\n@ SOA ns h 7 7200 900 1209600 300\n@ NS ns\nns A 127.0.0.1\nwww TXT \"a; b\"\n";
/// Each zone is one case of the BIND import. The TSIG key `xfr` may transfer every zone, and the key `dhcp`
/// may update `dynamic.test`. [`ImportFixture::write_config_files`] writes the files that are named here.
const NAMED_CONF: &str = r#"include "keys";
acl peers { key xfr; 192.0.2/24; };
options {
    listen-on port 5454 { 127.0.0.1; }; listen-on-v6 { none; }; recursion no; notify no; dnssec-validation no;
    pid-file none; session-keyfile none; flush-zones-on-shutdown yes; allow-transfer { peers; };
};
controls { };
zone "localhost" { type master; file "zone"; };
zone "plain.test" IN { type master; file "zone"; };
zone "office.test" { type master; file "zone"; allow-query { 10/8; }; };
zone "dynamic.test" { type primary; file "dynamic"; allow-update { key dhcp; }; };
zone "signed.test" { type primary; file "signed"; dnssec-policy default; inline-signing yes; };
zone "copy.test" { type slave; masters port 5455 { 127.0.0.1 key xfr; }; };
"#;
/// PowerDNS's settings. The spaces become line breaks in `pdns.conf`.
const PDNS_CONF: &str = "launch=gsqlite3 gsqlite3-dnssec=yes gsqlite3-database=pdns.db gsqlite3-pragma-synchronous=0 \
    local-address=127.0.0.1 local-port=5455 api=yes api-key=key webserver-port=5456 security-poll-suffix= \
    disable-syslog=yes socket-dir=. dnsupdate=yes autosecondary=yes";

const FLASHDNS_PORT: u16 = 5300;
const BIND_PORT: u16 = 5454;
const POWERDNS_PORT: u16 = 5455;
/// The serial that BIND's signed copy of `signed.test` is given. The next import must exceed it.
const RAISED_SERIAL: u32 = 5000;

/// A server process that is killed on drop.
struct Daemon {
    process: Child,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

struct ImportFixture<'a> {
    platform: &'a Platform,
    /// The working directory of BIND and PowerDNS, with their configuration and zone files.
    directory: PathBuf,
}

impl ImportFixture<'_> {
    fn command(&self, program: &str, words: &str) -> Cmd {
        Cmd::new(program).words(words).dir(&self.directory)
    }

    fn start(&self, program: &str, words: &str) -> Result<Daemon> {
        let process = self
            .command(program, words)
            .into_command()
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Daemon { process })
    }

    /// Creates the directory, with the configuration and zone files of both servers.
    fn write_config_files(&self) -> Result<()> {
        let keys = ["xfr", "dhcp"]
            .map(|name| format!("key {name} {{ algorithm hmac-sha256; secret \"{TSIG_SECRET}\"; }};\n"));
        fs::create_dir(&self.directory)?;
        for (file_name, text) in [
            // BIND writes to `dynamic` and next to `signed`, so those two zones have their own files.
            ("zone", ZONE_FILE),
            ("dynamic", ZONE_FILE),
            ("signed", ZONE_FILE),
            ("keys", &keys.concat()),
            ("named.conf", NAMED_CONF),
            ("pdns.conf", &PDNS_CONF.replace(' ', "\n")),
            // The `api-key` of `PDNS_CONF`. The import must ignore the line ending.
            ("api-key", "key\r\n"),
        ] {
            fs::write(self.directory.join(file_name), text)?;
        }
        Ok(())
    }

    /// Runs the import and returns a summary of one `ZONE.RESULT` word per zone, with `.test` left out. For
    /// example, `copy.created shop.failed` means that `copy.test` was created and that `shop.test` failed.
    fn import(&self, words: &str) -> Result<String> {
        let output = self
            .platform
            .hearth("-o json dns import-server")
            .words(words)
            .dir(&self.directory)
            .run()?;
        println!("{output}");
        let report = output.json()?;
        let mut summaries = Vec::new();
        for zone in report.as_array().context("no list")? {
            let name_with_final_dot = zone["zone"].as_str().context("no zone name")?;
            let result = zone["result"].as_str().context("no result")?;
            summaries.push(format!("{name_with_final_dot}{result}").replace(".test", ""));
        }
        Ok(summaries.join(" "))
    }
}

fn dig(port: u16, query: &str) -> Result<String> {
    let output = Cmd::new("dig")
        .words(&format!("@127.0.0.1 -p {port} +short +norecurse {query}"))
        .ok()?;
    // dig prints its own retries as comments.
    Ok(output
        .stdout
        .split_inclusive('\n')
        .filter(|line| !line.starts_with(';'))
        .collect())
}

fn wait_for_answer(port: u16, query: &str) -> Result<String> {
    wait::until(query, 60, || {
        let answer = dig(port, query)?;
        Ok(if answer.is_empty() { None } else { Some(answer) })
    })
}

/// Builds a dynamic update, signed with the TSIG key `key`, that gives `name.zone` the address 192.0.2.9.
fn add_address_record(port: u16, key: &str, zone: &str, name: &str) -> Cmd {
    let script = format!("server 127.0.0.1 {port}\nzone {zone}\nadd {name}.{zone} 60 A 192.0.2.9\nsend\n");
    Cmd::new("nsupdate")
        .words(&format!("-v -y hmac-sha256:{key}:{TSIG_SECRET}"))
        .stdin(script)
}

/// Whether FlashDNS transfers `zone` with this TSIG key, judged by the TXT record that every zone has.
fn flashdns_allows_transfer(key: &str, zone: &str) -> Result<bool> {
    let transfer = dig(
        FLASHDNS_PORT,
        &format!("-y hmac-sha256:{key}:{TSIG_SECRET} {zone} AXFR"),
    )?;
    Ok(transfer.contains("\"a; b\""))
}

fn serial(port: u16, zone: &str) -> Result<u32> {
    let soa = dig(port, &format!("{zone} SOA"))?;
    // The serial follows the primary name server and the mailbox.
    let serial = soa.split(' ').nth(2).context("no SOA")?;
    Ok(serial.parse()?)
}

/// Checks that a resolver that trusts the old server's DNSSEC key validates FlashDNS's responses.
fn check_dnssec_validates(fixture: &ImportFixture<'_>, zone: &str, dnskey: &str) -> Result<()> {
    // Flags 257 (a key-signing key), protocol 3, algorithm 13 (ECDSA P-256).
    let key = dnskey
        .trim()
        .strip_prefix("257 3 13 ")
        .context("no combined signing key")?;
    fs::write(
        fixture.directory.join("anchor"),
        format!("trust-anchors {{ {zone} static-key 257 3 13 \"{key}\"; }};"),
    )?;
    let query = format!("@127.0.0.1 -p {FLASHDNS_PORT} -a anchor +root={zone} www.{zone} TXT");
    fixture
        .command("delv", &query)
        .ok()?
        .expect_text(&["; fully validated", "a; b"])
        .map(drop)
}

#[test]
fn bind_and_powerdns_are_imported_with_keys_and_access_rules() -> Result<()> {
    let needs = [
        Requirement::Program("delv", "bind9-dnsutils"),
        Requirement::Program("named", "bind9"),
        Requirement::Program("pdns_server", "pdns-server"),
        Requirement::Program("dnssec-signzone", "bind9-utils"),
        Requirement::Program("nsd", "nsd"),
        Requirement::Program("unbound", "unbound"),
    ];
    Platform::scenario(&needs, |platform| {
        platform.up_command("--only dns").ok()?;
        let fixture = ImportFixture {
            platform,
            directory: platform.data().with_file_name("old"),
        };
        fixture.write_config_files()?;
        let _powerdns = import_from_powerdns(&fixture).context("PowerDNS")?;
        import_from_bind(&fixture).context("BIND")?;
        agreement::check(platform)
    })
}

/// Returns the running PowerDNS, which the BIND import needs as the primary of `copy.test`.
fn import_from_powerdns(fixture: &ImportFixture<'_>) -> Result<Daemon> {
    create_powerdns_database(fixture)?;
    let daemon = fixture.start("/usr/sbin/pdns_server", "--config-dir=.")?;
    let dnskey = wait_for_answer(POWERDNS_PORT, "shop.test DNSKEY")?;
    let powerdns_serial = serial(POWERDNS_PORT, "shop.test")?;
    let import = |words| {
        fixture.import(&format!(
            "--powerdns http://127.0.0.1:5456 --api-key-file api-key {words}"
        ))
    };

    // A dry run creates nothing.
    ensure!(import("--dry-run")? == "copy.created legacy.created nosep.failed shop.created");
    fixture
        .platform
        .hearth("dns zone show shop.test")
        .expect_failure()?;
    fixture.platform.hearth("dns key show xfr").expect_failure()?;

    // A zone whose keys are refused is not served unsigned. One that the API cannot return is transferred.
    ensure!(import("--zones legacy.test,nosep.test")? == "legacy.created nosep.failed");
    ensure!(dig(FLASHDNS_PORT, "nosep.test SOA")?.is_empty());
    ensure!(dig(FLASHDNS_PORT, "www.legacy.test TXT")? == dig(POWERDNS_PORT, "www.legacy.test TXT")?);
    let words = "dns import-server --powerdns http://127.0.0.1:5456 --api-key-file api-key --dry-run";
    let output = fixture
        .platform
        .hearth(words)
        .dir(&fixture.directory)
        .expect_failure()?;
    let reports = [
        "they were transferred",
        "account `sales`",
        "flags 257",
        "settings not imported: autosecondary",
    ];
    ensure!(
        reports.iter().all(|text| output.stderr.contains(text)),
        "{output}"
    );

    // The import keeps the DNSSEC key, and a second import changes nothing.
    ensure!(import("--zones shop.test")? == "shop.created");
    ensure!(import("--zones shop.test")? == "shop.unchanged");
    check_dnssec_validates(fixture, "shop.test", &dnskey)?;

    // The zone's SOA-EDIT setting makes PowerDNS serve a serial far above the stored 7. The imported serial
    // must exceed the served one.
    ensure!(powerdns_serial > 1000);
    ensure!(serial(FLASHDNS_PORT, "shop.test")? > powerdns_serial);

    // Each TSIG key keeps its permission: `xfr` may only transfer, and `acme` may only update.
    ensure!(flashdns_allows_transfer("xfr", "shop.test")?);
    ensure!(!flashdns_allows_transfer("acme", "shop.test")?);
    add_address_record(FLASHDNS_PORT, "xfr", "shop.test", "new").expect_failure()?;
    add_address_record(FLASHDNS_PORT, "acme", "shop.test", "new").ok()?;

    // The update has made the zone differ from PowerDNS's. It is overwritten only with `--replace`.
    ensure!(import("--zones shop.test")? == "shop.failed");
    ensure!(dig(FLASHDNS_PORT, "new.shop.test")? == "192.0.2.9\n");
    ensure!(import("--zones shop.test --replace")? == "shop.replaced");
    ensure!(dig(FLASHDNS_PORT, "new.shop.test")?.is_empty());
    Ok(daemon)
}

/// Gives PowerDNS the plain zone `copy.test` and the signed zone `shop.test`. The TSIG key `xfr` may transfer
/// both, and the key `acme` may update `shop.test`. `legacy.test` has a TXT record without quotes, and the only
/// key of `nosep.test` lacks the SEP flag.
fn create_powerdns_database(fixture: &ImportFixture<'_>) -> Result<()> {
    let schema = fs::read("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")?;
    fixture.command("sqlite3", "pdns.db").stdin(schema).ok()?;
    for command in [
        "load-zone copy.test zone",
        "load-zone shop.test zone",
        "secure-zone shop.test",
        "load-zone legacy.test zone",
        "set-account legacy.test sales",
        "load-zone nosep.test zone",
        "add-zone-key nosep.test zsk active ecdsa256",
        &format!("import-tsig-key xfr hmac-sha256 {TSIG_SECRET}"),
        &format!("import-tsig-key acme hmac-sha256 {TSIG_SECRET}"),
        "set-meta copy.test TSIG-ALLOW-AXFR xfr",
        "set-meta shop.test TSIG-ALLOW-AXFR xfr",
        "set-meta shop.test TSIG-ALLOW-DNSUPDATE acme",
        "set-meta shop.test SOA-EDIT INCREMENT-WEEKS",
    ] {
        fixture
            .command("pdnsutil", "--config-dir=.")
            .words(command)
            .ok()?;
    }
    let unquote = "UPDATE records SET content = 'v=spf1 -all' WHERE name = 'www.legacy.test';";
    fixture.command("sqlite3", "pdns.db").stdin(unquote).ok()?;
    Ok(())
}

fn import_from_bind(fixture: &ImportFixture<'_>) -> Result<()> {
    let mut named = fixture.start("/usr/sbin/named", "-g -n 1 -c named.conf")?;
    check_import_while_bind_runs(fixture)?;

    // BIND writes its zone files when it stops, but leaves the journals in place.
    Cmd::new("kill").arg(named.process.id().to_string()).ok()?;
    named.process.wait()?;
    // Remove the journal of the signed copy of `signed.test`, as `rndc sync -clean` would.
    fs::remove_file(fixture.directory.join("signed.signed.jnl"))?;

    raise_serial_of_signed_copy(fixture)?;
    check_import_after_bind_has_stopped(fixture)
}

fn check_import_while_bind_runs(fixture: &ImportFixture<'_>) -> Result<()> {
    let dnskey = wait_for_answer(BIND_PORT, "signed.test DNSKEY")?;
    wait_for_answer(BIND_PORT, "dynamic.test SOA")?;
    add_address_record(BIND_PORT, "dhcp", "dynamic.test", "laptop").ok()?;
    let bind_serial = serial(BIND_PORT, "signed.test")?;

    // `localhost` is skipped, because it is one of BIND's standard local zones. `dynamic.test` fails because
    // the update above is still only in its journal.
    let summary = fixture.import("--named-conf named.conf")?;
    ensure!(
        summary
            == "localhost.skipped copy.created dynamic.failed office.created plain.created signed.created"
    );
    ensure!(dig(FLASHDNS_PORT, "office.test SOA")?.is_empty());

    // Importing the zone file by itself also notices the journal, and says how to flush it.
    let single_zone_import = fixture
        .platform
        .hearth("dns zone import dynamic.test dynamic --dry-run");
    single_zone_import
        .dir(&fixture.directory)
        .ok()?
        .expect_text(&["rndc sync"])?;

    // The created zones keep their DNSSEC key and transfer rules. The secondary zone `copy.test` is fetched
    // from PowerDNS.
    check_dnssec_validates(fixture, "signed.test", &dnskey)?;
    ensure!(serial(FLASHDNS_PORT, "signed.test")? > bind_serial);
    wait_for_answer(FLASHDNS_PORT, "www.copy.test TXT")?;
    ensure!(flashdns_allows_transfer("xfr", "plain.test")?);
    ensure!(flashdns_allows_transfer("xfr", "copy.test")?);
    Ok(())
}

/// Imports `dynamic.test`, which failed in [`check_import_while_bind_runs`], and publishes `office.test`.
fn check_import_after_bind_has_stopped(fixture: &ImportFixture<'_>) -> Result<()> {
    let import = |words| fixture.import(&format!("--named-conf named.conf {words}"));

    // `dynamic.test` needs the TSIG key `dhcp`, so it fails while FlashDNS has another key of that name.
    fixture
        .platform
        .hearth("dns key create dhcp --listed-only")
        .ok()?;
    ensure!(import("--zones dynamic.test")? == "dynamic.failed");
    fixture.platform.hearth("dns key delete dhcp").ok()?;

    // Now the zone is imported, and `--publish-restricted` removes the restriction of `office.test`.
    // `signed.test` keeps its records and so counts as unchanged, but gets a higher serial.
    let expected =
        "localhost.skipped copy.unchanged dynamic.created office.replaced plain.unchanged signed.unchanged";
    ensure!(import("--publish-restricted --replace")? == expected);
    ensure!(serial(FLASHDNS_PORT, "office.test")? == 7);
    ensure!(serial(FLASHDNS_PORT, "signed.test")? > RAISED_SERIAL);

    // `dynamic.test` has the record from the journal. The key `dhcp` may update only that zone, and may not
    // transfer it.
    ensure!(dig(FLASHDNS_PORT, "laptop.dynamic.test")? == "192.0.2.9\n");
    add_address_record(FLASHDNS_PORT, "dhcp", "dynamic.test", "phone").ok()?;
    add_address_record(FLASHDNS_PORT, "dhcp", "plain.test", "phone").expect_failure()?;
    ensure!(!flashdns_allows_transfer("dhcp", "dynamic.test")?);
    Ok(())
}

/// Sets the serial to `RAISED_SERIAL` in `signed.signed`, where BIND keeps the signed copy of `signed.test`.
/// That file has BIND's raw format, so it is converted to text and back.
fn raise_serial_of_signed_copy(fixture: &ImportFixture<'_>) -> Result<()> {
    let dump = fixture
        .command("named-compilezone", "-q -f raw -o - signed.test signed.signed")
        .ok()?
        .stdout;
    // The fields are `SOA`, the primary name server, the mailbox and the serial.
    let current_serial = dump
        .split_whitespace()
        .skip_while(|word| *word != "SOA")
        .nth(3)
        .context("no SOA")?;
    let raised_dump = dump.replacen(&format!(" {current_serial} "), &format!(" {RAISED_SERIAL} "), 1);
    fs::write(fixture.directory.join("ahead"), raised_dump)?;
    fixture
        .command(
            "named-compilezone",
            "-q -F raw -o signed.signed signed.test ahead",
        )
        .ok()?;
    Ok(())
}
