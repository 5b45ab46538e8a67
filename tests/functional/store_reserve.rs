//! Exhausts Chainfire's quota through the API. Requests that create resources must be refused, while the
//! reserve still lets users sign in and lets an administrator delete resources.
//!
//! The reserve is the last part of the quota, which ordinary writes may not use.
//!
//! Covers: chainfire-member, flashdns-server::api::batch, hearth-api, iam-app

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, Requirement, wait};

const PASSWORD: &str = "correct horse battery staple";

/// Runs numbered commands until one fails, and checks that it was refused to protect the reserve.
fn expect_eventual_refusal(attempts: usize, command: impl Fn(usize) -> Cmd) -> Result<()> {
    for number in 0..attempts {
        let output = command(number).run()?;
        if output.code != Some(0) {
            output.expect_text(&["reserved"])?;
            return Ok(());
        }
    }
    anyhow::bail!("all {attempts} commands succeeded")
}

#[test]
fn sign_in_disable_and_delete_work_when_chainfire_is_full() -> Result<()> {
    Platform::light_scenario(&[Requirement::Program("curl", "curl")], |platform| {
        platform.hearth("cluster init --nodes 1").ok()?;
        platform.hearth("config set chainfire.quota_bytes 2000000").ok()?;
        platform.up("--no-first-vm")?;
        // The default project quota would stop the imports long before Chainfire is full.
        platform.hearth("quota set --dns-size none").ok()?;

        // While there is room, create the user, the volume and the DNS key that the checks below need.
        platform
            .hearth("iam user create ann --password-stdin")
            .stdin(PASSWORD)
            .ok()?;
        platform.hearth("volume create data --size 1M --wait").ok()?;
        let dns_key = platform.json("dns key create filler")?;

        // Each imported zone takes the next number. The end of the range only limits a runaway test.
        let mut zone_numbers = 0..200;
        fill_up_to_reserve(platform, &mut zone_numbers)?;
        check_vms_are_refused(platform)?;
        platform
            .hearth("status")
            .run()?
            .expect_text(&["chainfire-quota"])?;
        check_powerdns_zone_is_refused(platform, &dns_key)?;
        // Changes of records are committed by a task of their own.
        expect_eventual_refusal(100, |number| {
            platform.hearth(&format!("dns record add z1.test new{number} TXT {number:0250}"))
        })
        .context("adding records in the reserve")?;
        expect_eventual_refusal(100, |number| {
            platform.hearth(&format!("iam serviceaccount create sa{number}"))
        })
        .context("creating service accounts in the reserve")?;

        check_requests_that_may_use_reserve(platform)?;

        // The deletions make room for new zones, and Chainfire has never reached its hard limit.
        wait::until_true("the deleted zone's space is free", 120, || {
            std::thread::sleep(std::time::Duration::from_millis(500));
            let records = 300;
            Ok(import_zone(platform, &mut zone_numbers, records)?.code == Some(0))
        })?;
        let status = platform.hearth("status").run()?.stdout;
        ensure!(!status.contains("NOSPACE"), "{status}");
        Ok(())
    })
}

/// Imports the next zone, `zN.test`, with this many TXT records of 250 bytes.
fn import_zone(platform: &Platform, zone_numbers: &mut Range<u32>, records: usize) -> Result<Output> {
    let file = platform.data().join("filler.zone");
    let zone = format!(
        "z{}.test",
        zone_numbers.next().context("Chainfire never fills up")?
    );
    let mut text = "$TTL 60\n@ SOA ns.example.org. root 1 60 60 60 60\n@ NS ns.example.org.\n".to_owned();
    text.extend((0..records).map(|record| format!("r{record} TXT {record:0250}\n")));
    std::fs::write(&file, text)?;
    platform
        .hearth(&format!("dns zone import {zone} {}", file.display()))
        .run()
}

/// Fills Chainfire with ever smaller zones, until only the reserve is left.
fn fill_up_to_reserve(platform: &Platform, zone_numbers: &mut Range<u32>) -> Result<()> {
    for records in [1000, 100, 10, 1] {
        let refusal = loop {
            let output = import_zone(platform, zone_numbers, records)?;
            if output.code != Some(0) {
                break output;
            }
        };
        refusal.expect_text(&["reserved"])?;
    }
    Ok(())
}

/// Creates VMs with large user data, so that they soon use up whatever space is left before the reserve.
fn check_vms_are_refused(platform: &Platform) -> Result<()> {
    std::fs::write(
        platform.data().join("user-data"),
        format!("#!/bin/sh\n#{}", "x".repeat(32_000)),
    )?;
    expect_eventual_refusal(20, |number| {
        let user_data = platform.data().join("user-data");
        platform.hearth(&format!(
            "vm create v{number} --image tiny --memory 64MiB --user-data {}",
            user_data.display()
        ))
    })
    .context("creating VMs in the reserve")?;
    Ok(())
}

/// Tries to create a large zone through the PowerDNS-compatible API, authenticated with the DNS key `filler`.
fn check_powerdns_zone_is_refused(platform: &Platform, dns_key: &serde_json::Value) -> Result<()> {
    let ca = platform.data().join("pki/ca.crt");
    let text =
        String::from_iter((0..1000).map(|record| format!("r{record}.pdns.test. 60 TXT {record:0250}\n")));
    let secret = dns_key["secret"].as_str().context("no secret")?;
    let zone = serde_json::json!({
        "name": "pdns.test.", "kind": "Native", "nameservers": ["ns.example.org."], "zone": text,
    });
    Cmd::new("curl")
        .words("-sS --json @- https://127.0.0.1:8081/api/v1/servers/localhost/zones --cacert")
        .arg(&ca)
        .arg("-H")
        .arg(format!("X-API-Key: filler:{secret}"))
        .stdin(zone.to_string())
        .ok()?
        .expect_text(&["reserved"])?;
    Ok(())
}

/// Deleting, signing in and disabling a user may use the reserve. `z0.test` and `z1.test` are the first two
/// zones that `fill_up_to_reserve` has imported.
fn check_requests_that_may_use_reserve(platform: &Platform) -> Result<()> {
    let ca = platform.data().join("pki/ca.crt");
    platform.hearth("dns record delete z1.test r0 TXT").ok()?;
    let login = format!(
        "login --url https://127.0.0.1:8440 --ca {} --username ann --password-stdin",
        ca.display()
    );
    platform.hearth_as("ann", &login).stdin(PASSWORD).ok()?;
    platform.hearth("iam user disable ann").ok()?;
    platform.hearth("volume delete data --wait").ok()?;
    platform.hearth("dns zone delete z0.test --force").ok()?;
    Ok(())
}
