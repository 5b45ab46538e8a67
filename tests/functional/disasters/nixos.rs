//! Runs the runbooks on machines whose specs come from a NixOS inventory, and are read-only. Throughout, the
//! database `shop` holds the value that `check_database` reads.
//!
//! Covers: nix/lib/, packaging/, hearth-node, hearth::cluster

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::wait;

use super::inventory::{check_database, fill_database};
use super::{destroy, scenario, sign_in, wait_for_replicas};
use crate::functional::machines::create_join_token;
use crate::functional::manual::ManualPage;
use crate::functional::nixos::machine::{NixosMachine, inventory};
use crate::functional::nixos::skip_without_nix;

const WITHOUT_METRICS: &str = r#"disabled_roles = [ "metrics" ];"#;
const NEW_ADDRESS: &str = "10.90.0.103";

#[test]
fn the_runbooks_work_on_the_read_only_specs_of_nixos() -> Result<()> {
    if test_env::requires_full("the runbooks on NixOS's specs") || skip_without_nix() {
        return Ok(());
    }
    scenario(3, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        let cluster = inventory(&[&first.address, &second.address, &third.address]);
        let node01 = NixosMachine::install(first, &cluster, "node01", "")?;
        node01.first_boot(None)?.ok()?;
        for (machine, node, settings) in [(second, "node02", ""), (third, "node03", WITHOUT_METRICS)] {
            let token = create_join_token(first, &format!("--name {node}"))?;
            let nixos = NixosMachine::install(machine, &cluster, node, settings)?;
            nixos.first_boot(Some(&token))?.ok()?;
        }
        first
            .shell("hearth iam project create blue; hearth db create shop --project blue")
            .ok()?;
        let api_key = fill_database(first)?;
        let password = first.password()?;
        wait_for_replicas(first, 3)?;
        sign_in(second, &password)?;
        check_disabled_role_is_not_missed(second)?;

        destroy(first, machines)?;
        second.wait_for_failover()?;
        replace_first_machine(first, second, &cluster).context("a lost machine")?;
        sign_in(first, &password)?;
        check_database(first, &api_key)?;

        // The collector's certificate is from before the key rotation.
        NixosMachine::install(third, &cluster, "node03", "")?;
        third.hearth_ok("up").context("enabling a role")?;
        third.hearth_ok("status --local")?.expect_text(&["metrics"])?;

        let moved = inventory(&[&first.address, &second.address, NEW_ADDRESS]);
        change_address(third, &moved, first).context("an address change")?;

        destroy(second, machines)?;
        destroy(third, machines)?;
        recover_quorum(first, &password).context("a lost quorum")?;
        check_database(first, &api_key)?;
        node01.check_spec_is_linked()?;

        restore_cluster(first, machines, &cluster).context("a lost cluster")?;
        check_database(first, &api_key)?;
        node01.check_spec_is_linked()
    })
}

/// Neither the health checks nor Prometheus's targets may expect the collector on node03.
fn check_disabled_role_is_not_missed(machine: &Machine) -> Result<()> {
    wait::until_ok("the cluster is healthy", 120, || {
        machine.hearth_ok("status").map(drop)
    })?;
    let key = machine
        .hearth_ok("-o json iam key create prometheus --role viewer --on root")?
        .json()?;
    let targets = machine
        .run("curl")
        .words("--silent --fail-with-body --noproxy * --cacert")
        .arg(machine.data().join("pki/ca.crt"))
        .arg("--oauth2-bearer")
        .arg(key["secret"].as_str().context("no secret")?)
        .arg("https://127.0.0.1:8450/v1/monitoring/targets")
        .ok()?;
    targets.expect_text(&["node01/processes/metrics", "node03/processes/aegis"])?;
    ensure!(!targets.stdout.contains("node03/processes/metrics"), "{targets}");
    Ok(())
}

/// Installs the first machine again from the same inventory.
fn replace_first_machine(first: &Machine, survivor: &Machine, cluster: &str) -> Result<()> {
    let runbook = ManualPage::open("docs/runbooks/lost-machine.md")?;
    runbook.run("Remove it", survivor, &[("NODE", "node01")])?;

    let node01 = NixosMachine::install(first, cluster, "node01", "")?;
    node01
        .first_boot(None)?
        .expect_failure()?
        .expect_text(&["join it instead"])?;
    // A token for a new name does not fit, because the inventory has fixed the machine's.
    let unnamed_token = runbook.run("Create a token", survivor, &[])?.stdout;
    let refusal = node01.first_boot(Some(&unnamed_token))?.expect_failure()?;
    refusal.expect_text(&["token create --name"])?;
    let token = create_join_token(survivor, "--name node01")?;
    node01.first_boot(Some(&token))?.ok()?;
    runbook.run(
        "Join the replacement",
        first,
        &[("ADDRESS", &survivor.address), ("TOKEN", &token)],
    )?;
    runbook.finish()?;
    wait_for_replicas(survivor, 3)?;
    wait::until_ok("the cluster is healthy", 120, || {
        survivor.hearth_ok("status").map(drop)
    })
}

/// Gives node03 the system of the inventory `moved`, in which it has another address.
fn change_address(machine: &Machine, moved: &str, admin_machine: &Machine) -> Result<()> {
    let old_address = &machine.address;
    machine
        .shell(&format!(
            "ip address del {old_address}/24 dev eth0; ip address add {NEW_ADDRESS}/24 dev eth0"
        ))
        .ok()?;
    let runbook = ManualPage::open("docs/runbooks/address-change.md")?;
    let change = || runbook.command("Change the address", machine, &[("ADDRESS", NEW_ADDRESS)]);
    change()?.expect_failure()?.expect_text(&["in the inventory"])?;

    let node03 = NixosMachine::install(machine, moved, "node03", "")?;
    change()?.ok()?;
    node03.check_spec_is_linked()?;
    wait::until_ok("the cluster knows the address", 120, || {
        admin_machine
            .hearth_ok("node machines")?
            .expect_text(&[NEW_ADDRESS])?;
        admin_machine.hearth_ok("chainfire status").map(drop)
    })
}

fn recover_quorum(survivor: &Machine, password: &str) -> Result<()> {
    let runbook = ManualPage::open("docs/runbooks/lost-quorum.md")?;
    runbook.run("Repair the cluster", survivor, &[])?;
    sign_in(survivor, password)?;
    // The spec still lists the lost machines.
    let members = survivor.hearth_ok("chainfire status")?;
    ensure!(!members.stdout.contains("node02"), "{members}");
    runbook.finish()
}

/// Backs the cluster up, loses its last machine, and restores it on a new installation of that machine.
fn restore_cluster(first: &Machine, machines: &Machines, cluster: &str) -> Result<()> {
    let backups = machines.path().join("offsite").display().to_string();
    let passphrase_file = machines.path().join("passphrase").display().to_string();
    fs::write(&passphrase_file, "correct horse\n")?;
    let variables = [
        ("BACKUPS", backups.as_str()),
        ("PASSPHRASE_FILE", &passphrase_file),
        ("ADDRESS", &first.address),
    ];
    let runbook = ManualPage::open("docs/runbooks/lost-cluster.md")?;
    runbook.run("Before the disaster", first, &variables)?;
    destroy(first, machines)?;

    // A spec that contradicts the backup is refused before anything is restored.
    NixosMachine::install(first, cluster, "node01", r#"domain = "other.test";"#)?;
    let restore = || runbook.command("Restore the first machine", first, &variables);
    restore()?
        .expect_failure()?
        .expect_text(&["`domain` is `other.test`"])?;
    NixosMachine::install(first, cluster, "node01", "")?;
    restore()?.ok().map(drop)
}
