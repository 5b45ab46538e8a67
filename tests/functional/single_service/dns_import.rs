//! Tests `hearth dns zone import`, from zone files and by transfer from BIND.

use std::{fs, path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, wait};

/// The TSIG key that BIND requires for transfers.
const KEY: &str = "key \"xfr\" { algorithm hmac-sha256; secret \"MDEyMzQ1Njc4OWFiY2RlZg==\"; };\n";
/// The zone file of `example.net`. Its fifth line is outside the zone, and it includes the file `hosts` below
/// `lab.example.net`.
const ZONE: &str = "$TTL 60\n@ SOA ns h 2026122501 7200 900 1209600 300\n@ NS ns\nns A 192.0.2.53\n\
    glue.test. A 192.0.2.9\n$INCLUDE hosts lab\n";

pub(super) fn check_zone_import(platform: &Platform) -> Result<()> {
    let directory = platform.data().with_file_name("bind");
    fs::create_dir(&directory)?;
    let config = format!(
        "{KEY}options {{ listen-on port 5454 {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; recursion no; notify no; \
         dnssec-validation no; pid-file none; session-keyfile none; }};\ncontrols {{ }};\n\
         zone \"example.net\" {{ type primary; file \"zone\"; allow-transfer {{ key xfr; }}; }};\n"
    );
    // Enough records for a transfer of several messages.
    let hosts = "$GENERATE 1-3000 h$ TXT host-$\n";
    for (name, text) in [
        ("zone", ZONE),
        ("hosts", hosts),
        ("key", KEY),
        ("named.conf", &config),
    ] {
        fs::write(directory.join(name), text)?;
    }

    let import_zone_file = |options: &str| {
        platform
            .hearth(&format!("dns zone import example.net zone {options}"))
            .dir(&directory)
    };
    let included_record = "h7.lab.example.net. 60 IN TXT \"host-7\"";

    // A dry run shows the records that it would add, and creates nothing.
    import_zone_file("--dry-run").ok()?.expect_text(&[
        "would create",
        "line 5: the name is outside the zone",
        &format!("+{included_record}"),
    ])?;
    platform.hearth("dns zone export example.net").expect_failure()?;

    // The real import keeps the zone's serial.
    import_zone_file("").ok()?.expect_text(&["created the zone"])?;
    platform
        .hearth("dns zone export example.net")
        .ok()?
        .expect_text(&[included_record, "2026122501"])?;

    let mut named = Cmd::new("/usr/sbin/named")
        .words("-g -n 1 -c named.conf")
        .dir(&directory)
        .into_command()
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("starting BIND")?;
    let transfer_result = check_transfer(platform, &directory);
    named.kill()?;
    named.wait()?;
    transfer_result
}

/// Checks that a transfer from BIND yields the same records as importing its zone files did.
fn check_transfer(platform: &Platform, directory: &Path) -> Result<()> {
    let command = "-o json dns zone import example.net --axfr 127.0.0.1:5454";
    let import_with_key = || {
        platform
            .hearth(command)
            .words("--key-file key")
            .dir(directory)
            .ok()?
            .json()
    };
    let report = wait::until("BIND transfers the zone", 60, || import_with_key().map(Some))?;
    // The report counts names: the 3000 generated ones, the zone's apex, and `ns`.
    ensure!(report["unchanged"] == 3002, "{report}");
    ensure!(report["transactions"] == 0, "{report}");

    // Without the key, BIND refuses the transfer.
    platform
        .hearth(command)
        .expect_failure()?
        .expect_text(&["REFUSED"])
        .map(drop)
}
