//! Upgrades a cluster of the previous release that has a resource of every kind while its guests are writing,
//! then runs the soak test on it.
//!
//! `soak.run` takes a script of the soak test (`docs/guides/soak.md`). In `drill 1` and `upgrade 1`, the
//! number is the machine that runs the command. An `Inventory` is a set of resources that can be checked
//! later.
//!
//! Covers: kindling-server::release, feature-tables, plasmavmc-store, plasmavmc-vms, plasmavmc-hub, plasmavmc-agent,
//! plasmavmc-guard, plasmavmc-backups, plasmavmc-client, iam-app, flashdns-nameserver, flaredb-pd

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{installer_image, program, root, soak, wait};

use super::external::ExternalFixtures;
use super::{check_all_servers_run, release_programs_dir};
use crate::functional::disasters::inventory::Inventory;
use crate::functional::disasters::{sign_in, wait_for_replicas};

#[test]
fn previous_release_upgrades_under_load_and_passes_soak() -> Result<()> {
    let Some(programs) = release_programs_dir(api_baseline::PREVIOUS_RELEASE) else {
        return Ok(());
    };
    let installer = installer_image()?;
    soak::run_from(&programs, |soak| {
        let machines = soak.machines();
        let first = machines.get(1)?;

        // The previous release forms the cluster and creates the resources.
        soak.run(&read_soak_script("before.txt")?)?;
        let mut external = ExternalFixtures::start(machines)?;
        wait_for_replicas(first, 3)?;
        check_all_servers_run(machines, &programs.join("hearthd"))?;
        run_resources_script(first, "create")?;
        external.create(&installer)?;
        let mut inventory = Inventory::create(first, "node01")?;
        run_resources_script(first, "publish")?;
        probe(machines)?;
        // A restore drill takes a cluster backup and tries it on a spare machine. The previous release thus
        // takes the backup that this build restores at the end.
        soak.run("drill 1")?;
        let backups = first.hearth_ok("-o json cluster backup list")?.json()?;
        let backup = backups[0]["id"].as_str().context("no cluster backup")?;
        let resources_before = run_resources_script(first, "show")?;

        soak.run("upgrade 1")?;
        check_all_servers_run(machines, &program("hearthd")?)?;
        // The servers are new. The commands still use the previous release's CLI and its saved login, until
        // the `install` step of `after.txt` replaces the CLI.
        inventory.check(first).context("after the upgrade")?;
        let resources_after = run_resources_script(first, "show")?;
        ensure!(
            resources_after == resources_before,
            "the resources were\n{resources_before}\nand are\n{resources_after}"
        );
        probe(machines)?;
        external.check_undisturbed().context("after the upgrade")?;
        run_resources_script(first, "use")?;
        external.move_guests()?;
        soak.run(&read_soak_script("after.txt")?)?;
        check_all_servers_run(machines, &program("hearthd")?)?;

        // With this build's CLI, delete the resources and run the soak test's fixed script.
        inventory.reread_lists(first)?;
        external.delete()?;
        run_resources_script(first, "delete")?;
        soak.run(&read_soak_script("../../faults/soak.txt")?)?;
        soak.finish()?;

        let restored = restore(machines, backup)?;
        let context = "after restoring the release's cluster backup";
        inventory.check(restored).context(context)?;
        external.sign_in(restored).context(context)
    })
}

fn read_soak_script(file: &str) -> Result<String> {
    Ok(fs::read_to_string(
        root().join("tests/functional/baseline").join(file),
    )?)
}

/// Runs a function of `resources.sh` and returns its output.
fn run_resources_script(machine: &Machine, function: &str) -> Result<String> {
    let script = root().join("tests/functional/baseline/resources.sh");
    // The shell gets the script's path as `$0`, sources it and calls the function.
    let shell = machine.shell(&format!(r#". "$0"; {function}"#)).arg(script);
    Ok(shell.ok()?.stdout)
}

/// Probes the public addresses from the fourth machine, which is outside the cluster.
fn probe(machines: &Machines) -> Result<()> {
    wait::until_ok("the public addresses answer", 120, || {
        run_resources_script(machines.get(4)?, "probe").map(drop)
    })
}

/// Cuts the power of the whole cluster and restores its first node on the fourth machine.
fn restore<'a>(machines: &'a Machines, backup: &str) -> Result<&'a Machine> {
    for number in 1..=3 {
        machines.get(number)?.cut_power(machines)?;
    }
    let spare = machines.get(4)?;
    // Saves the spare machine the slow check of whether KVM works.
    machines.share_kvm_verdict()?;
    spare.hearth_ok(&format!(
        "cluster restore {backup} --directory {0}/nas --passphrase-file {0}/passphrase --shared-volumes restore --address {1}",
        machines.storage().display(),
        spare.address
    ))?;
    sign_in(spare, &machines.get(1)?.password()?)?;
    Ok(spare)
}
