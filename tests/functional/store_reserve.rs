//! Exhausts Chainfire's quota through the API. Requests that create resources must be refused, while the
//! reserve still lets users sign in and lets an administrator delete resources.
//!
//! Covers: chainfire-member, hearth-api, iam-app

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, wait};

#[test]
fn sign_in_disable_and_delete_work_when_chainfire_is_full() -> Result<()> {
    Platform::light_scenario(&[Requirement::Program("curl", "curl")], |platform| {
        platform.hearth("cluster init --nodes 1").ok()?;
        platform.hearth("config set chainfire.quota_bytes 2000000").ok()?;
        platform.up("--no-first-vm")?;
        // The default project quota would stop the imports long before Chainfire is full.
        platform.hearth("quota set --dns-size none").ok()?;
        let password = "correct horse battery staple";
        platform
            .hearth("iam user create ann --password-stdin")
            .stdin(password)
            .ok()?;
        platform.hearth("volume create data --size 1M --wait").ok()?;

        let key = platform.json("dns key create filler")?;

        let file = platform.data().join("filler.zone");
        let mut zones = 0..200;
        let mut import = |records: usize| {
            let zone = format!("z{}.test", zones.next().context("Chainfire never fills up")?);
            let mut text =
                "$TTL 60\n@ SOA ns.example.org. root 1 60 60 60 60\n@ NS ns.example.org.\n".to_owned();
            text.extend((0..records).map(|record| format!("r{record} TXT {record:0250}\n")));
            std::fs::write(&file, text)?;
            platform
                .hearth(&format!("dns zone import {zone} {}", file.display()))
                .run()
        };
        for records in [1000, 100, 10, 1] {
            let refusal = loop {
                let output = import(records)?;
                if output.code != Some(0) {
                    break output;
                }
            };
            refusal.expect_text(&["reserved"])?;
        }
        std::fs::write(
            platform.data().join("user-data"),
            format!("#!/bin/sh\n#{}", "x".repeat(32_000)),
        )?;
        let mut creations = (0..20).map(|number| {
            let user_data = platform.data().join("user-data");
            platform
                .hearth(&format!(
                    "vm create v{number} --image tiny --memory 64MiB --user-data {}",
                    user_data.display()
                ))
                .run()
        });
        let refusal = creations.find(|output| !output.as_ref().is_ok_and(|output| output.code == Some(0)));
        refusal
            .context("VMs are created in the reserve")??
            .expect_text(&["reserved"])?;
        platform
            .hearth("status")
            .run()?
            .expect_text(&["chainfire-quota"])?;

        let ca = platform.data().join("pki/ca.crt");
        let text =
            String::from_iter((0..1000).map(|record| format!("r{record}.pdns.test. 60 TXT {record:0250}\n")));
        Cmd::new("curl").words("-sS --json @- https://127.0.0.1:8081/api/v1/servers/localhost/zones --cacert").arg(&ca)
            .arg("-H").arg(format!("X-API-Key: filler:{}", key["secret"].as_str().context("no secret")?))
            .stdin(serde_json::json!({"name": "pdns.test.", "kind": "Native", "nameservers": ["ns.example.org."], "zone": text}).to_string())
            .ok()?.expect_text(&["reserved"])?;
        let mut accounts = (0..100).map(|number| {
            platform
                .hearth(&format!("iam serviceaccount create sa{number}"))
                .run()
        });
        let refusal = accounts.find(|output| !output.as_ref().is_ok_and(|output| output.code == Some(0)));
        refusal
            .context("service accounts are created in the reserve")??
            .expect_text(&["reserved"])?;
        platform.hearth("dns record delete z1.test r0 TXT").ok()?;
        let login = format!(
            "login --url https://127.0.0.1:8440 --ca {} --username ann --password-stdin",
            ca.display()
        );
        platform.hearth_as("ann", &login).stdin(password).ok()?;
        platform.hearth("iam user disable ann").ok()?;
        platform.hearth("volume delete data --wait").ok()?;
        platform.hearth("dns zone delete z0.test --force").ok()?;
        wait::until("the deleted zone's space is free", 120, || {
            std::thread::sleep(std::time::Duration::from_millis(500));
            Ok((import(300)?.code == Some(0)).then_some(()))
        })?;
        let alarms = platform.hearth("status").run()?.stdout;
        ensure!(!alarms.contains("NOSPACE"), "{alarms}");
        Ok(())
    })
}
