//! Upgrades a cluster of the previous release that has a resource of every kind while its guests are writing,
//! then runs the soak test on it.
//!
//! Covers: kindling-server::release, feature-tables, plasmavmc-store, plasmavmc-vms, plasmavmc-hub, plasmavmc-agent,
//! plasmavmc-guard, plasmavmc-backups, plasmavmc-client, iam-app, flashdns-nameserver, flaredb-pd

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{installer_image, program, root, soak, wait};

use super::external::External;
use super::{all_run, programs_of};
use crate::functional::disasters::inventory::Inventory;
use crate::functional::disasters::{sign_in, wait_for_replicas};

#[test]
fn a_cluster_of_the_previous_release_is_upgraded_in_use_and_passes_the_soak() -> Result<()> {
    let Some(programs) = programs_of(api_baseline::PREVIOUS_RELEASE) else {
        return Ok(());
    };
    let installer = installer_image()?;
    soak::run_from(&programs, |soak| {
        let machines = soak.machines();
        let first = machines.get(1)?;
        soak.run(&read("before.txt")?)?;
        let mut external = External::start(machines)?;
        wait_for_replicas(first, 3)?;
        all_run(machines, &programs.join("hearthd"))?;
        resources(first, "create")?;
        external.create(&installer)?;
        let mut inventory = Inventory::create(first, "node01")?;
        resources(first, "publish")?;
        probe(machines)?;
        // The previous release takes the cluster backup that this build restores at the end.
        soak.run("drill 1")?;
        let backups = first.done("-o json cluster backup list")?.json()?;
        let backup = backups[0]["id"].as_str().context("no cluster backup")?;
        let shown = resources(first, "show")?;

        soak.run("upgrade 1")?;
        all_run(machines, &program("hearthd")?)?;
        // Until the soak's `install` step, every command runs the previous release's CLI with its saved
        // login.
        inventory.check(first).context("after the upgrade")?;
        let now = resources(first, "show")?;
        ensure!(now == shown, "the resources were\n{shown}\nand are\n{now}");
        probe(machines)?;
        external.check_undisturbed().context("after the upgrade")?;
        resources(first, "use")?;
        external.move_guests()?;
        soak.run(&read("after.txt")?)?;
        all_run(machines, &program("hearthd")?)?;
        inventory.reread_lists(first)?;
        external.delete()?;
        resources(first, "delete")?;
        soak.run(&read("../../faults/soak.txt")?)?;
        soak.finish()?;

        let restored = restore(machines, backup)?;
        inventory
            .check(restored)
            .and_then(|()| external.sign_in(restored))
            .context("after restoring the release's cluster backup")
    })
}

fn read(file: &str) -> Result<String> {
    Ok(fs::read_to_string(
        root().join("tests/functional/baseline").join(file),
    )?)
}

/// Runs a function of `resources.sh`.
fn resources(on: &Machine, function: &str) -> Result<String> {
    let script = root().join("tests/functional/baseline/resources.sh");
    Ok(on
        .shell(&format!(r#". "$0"; {function}"#))
        .arg(script)
        .ok()?
        .stdout)
}

/// Probes the public addresses from the fourth machine, which is outside the cluster.
fn probe(machines: &Machines) -> Result<()> {
    wait::until_ok("the public addresses answer", 120, || {
        resources(machines.get(4)?, "probe").map(drop)
    })
}

/// Cuts the power of the whole cluster and restores its first node on the fourth machine.
fn restore<'a>(machines: &'a Machines, backup: &str) -> Result<&'a Machine> {
    for number in 1..=3 {
        machines.get(number)?.cut_power(machines)?;
    }
    let spare = machines.get(4)?;
    machines.share_kvm_verdict()?;
    spare.done(&format!(
        "cluster restore {backup} --directory {0}/nas --passphrase-file {0}/passphrase --shared-volumes restore --address {1}",
        machines.storage().display(),
        spare.address
    ))?;
    sign_in(spare, &machines.get(1)?.password()?)?;
    Ok(spare)
}
