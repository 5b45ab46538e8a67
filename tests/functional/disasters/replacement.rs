//! Tests replacing a lost machine that hosted VMs with a new machine of the same name. The steps are
//! functions in `replacement.sh`.
//!
//! Covers: kindling-server, kindling-client, hearth-node, plasmavmc-vms::node, plasmavmc-vms::orphan, plasmavmc-vms::adopt,
//! hearth::orphan, hearth::node::remove

use anyhow::{Context, Result};
use hearth_tests::machines::{Machine, Machines};

use super::{
    destroy, join, reissue, run_script_step, scenario, sign_in, wait_for_replicas, with_light_image,
};
use crate::functional::machines::create_join_token;
use crate::functional::manual::ManualPage;

#[test]
fn the_vms_of_a_lost_compute_node_are_recovered() -> Result<()> {
    scenario(3, |machines| {
        let survivor = machines.get(1)?;
        let lost = machines.get(2)?;
        let up = format!("up --no-first-vm --name survivor --address {}", survivor.address);
        with_light_image(survivor.hearth(&up))?.ok()?;
        join(lost, survivor, "--name lost --roles compute")?;
        replace(machines, lost, survivor, "compute")?;
        let replacement = machines.get(3)?;
        reissue::check_only_node_can_change_its_address(survivor, replacement, lost).context("reissuing")
    })
}

#[test]
fn the_vms_of_the_first_machine_are_recovered() -> Result<()> {
    if test_env::requires_full("replacing a control-plane node under its name") {
        return Ok(());
    }
    scenario(4, |machines| {
        let lost = machines.get(1)?;
        let survivor = machines.get(2)?;
        lost.hearth_ok(&format!(
            "up --no-first-vm --name lost --address {}",
            lost.address
        ))?;
        join(survivor, lost, "--name survivor")?;
        join(machines.get(4)?, lost, "--roles control-plane")?;
        sign_in(survivor, &lost.password()?)?;
        wait_for_replicas(survivor, 3)?;
        replace(machines, lost, survivor, "control-plane,compute")?;
        wait_for_replicas(survivor, 3)
    })
}

fn run_step(machine: &Machine, step: &str) -> Result<()> {
    run_script_step("replacement.sh", machine, step)
}

/// Destroys `lost`, joins the third machine under its name, and recovers its VMs.
fn replace(machines: &Machines, lost: &Machine, survivor: &Machine, roles: &str) -> Result<()> {
    let runbook = ManualPage::open("docs/runbooks/lost-machine.md")?;
    let replacement = machines.get(3)?;

    // All VMs but one run on `lost`. Some have a backup, some a replica on `survivor`, and some neither.
    run_step(survivor, "set_storage")?;
    run_step(lost, "set_storage")?;
    run_step(survivor, "create_vms")?;

    // Lose the machine with its storage pool. One replicated VM fails over, and one backup is restored as a
    // copy.
    destroy(lost, machines)?;
    run_step(lost, "lose_pool")?;
    survivor.wait_for_failover()?;
    run_step(survivor, "fail_over")?;
    survivor.hearth_ok("node remove lost --force")?;
    // Only a control-plane node has held the cluster's keys.
    if roles != "compute" {
        survivor.hearth_ok("cluster rotate-keys")?;
    }
    run_step(survivor, "restore_elsewhere")?;

    // The replacement has the name `lost`, but none of the disks. A VM is restored in place.
    let token = create_join_token(survivor, &format!("--name lost --roles {roles}"))?;
    runbook.run(
        "Join the replacement",
        replacement,
        &[("ADDRESS", &survivor.address), ("TOKEN", &token)],
    )?;
    run_step(replacement, "set_storage")?;
    run_step(survivor, "restore_in_place")?;

    // The VM `forgotten` was not failed over. Its replica must have survived the replacement, so that it can
    // still fail over while the new node is down.
    run_step(replacement, "hearth down --guest-timeout 1")?;
    survivor.wait_for_failover()?;
    run_step(survivor, "fail_over_late")?;
    run_step(replacement, "hearth up")?;
    run_step(survivor, "check_recovered")
}
