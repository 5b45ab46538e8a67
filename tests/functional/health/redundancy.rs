//! Tests that `hearth status` reports data that has not yet been replicated to a new machine.
//!
//! Covers: monitor-core, monitor-probe, flaredb-pd, plasmavmc-server::health

use std::fs;

use anyhow::{Context, Result};
use hearth_tests::machines::Machines;

use super::{STATUS_COMMAND, wait_for_findings};
use crate::functional::machines::create_join_token;

#[test]
fn status_warns_until_a_new_machine_has_the_regions_and_images() -> Result<()> {
    Machines::scenario(2, &[], |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let status = || first.hearth(STATUS_COMMAND);
        first
            .hearth(&format!("up --only control-plane --address {}", first.address))
            .ok()?;
        let source = machines.path().join("disk.raw");
        fs::write(&source, vec![7; 1 << 20])?;
        let import = first.hearth("-o json image import --name disk --format raw");
        let image = import.arg(source).ok()?.json()?;
        wait_for_findings(status, &[])?;

        // Block replication by corrupting the image and pausing the scheduling of one region.
        let sha256 = image["sha256"].as_str().context("no checksum")?;
        let file = first.data().join("plasmavmc/images").join(sha256);
        let intact = first.data().join("intact");
        fs::rename(&file, &intact)?;
        fs::write(&file, "damaged")?;
        let region = first.hearth_ok("-o json db status")?.json()?["regions"][0]["region"].take();
        first.hearth_ok(&format!("db leave-alone {region}"))?;

        let token = create_join_token(first, "--roles control-plane")?;
        second
            .hearth(&format!("join {} --token {token}", first.address))
            .ok()?;
        let expect = |findings: &[&str]| {
            let of_two_machines = ["two-voters", "issuer-on-one-machine"];
            wait_for_findings(status, &[findings, &of_two_machines].concat())
        };
        expect(&["flaredb-under-replicated", "image-under-replicated"])?;
        fs::rename(&intact, &file)?;
        expect(&["flaredb-under-replicated"])?;
        first.hearth_ok(&format!("db leave-alone {region} --seconds 0"))?;
        expect(&[]).map(drop)
    })
}
