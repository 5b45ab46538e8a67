//! Follows one cluster from the README's first command: it grows to three machines, loses the first, and then
//! loses its quorum. Each event takes one command. The checks are functions in `growth.sh`.
//!
//! Covers: hearth::cluster, hearth::node::remove, hearth-node, kindling-server, plasmavmc-server::removal,
//! plasmavmc-backups, plasmavmc-vms::node, monitor-core

use anyhow::{Context, Result};
use hearth_tests::machines::Machine;

use super::inventory::{check_database, fill_database};
use super::{destroy, join, run_script_step, scenario, sign_in, wait_for_replicas};
use crate::functional::machines::create_join_token;
use crate::functional::manual::ManualPage;

fn run_step(machine: &Machine, step: &str) -> Result<()> {
    run_script_step("growth.sh", machine, step)
}

#[test]
fn the_first_cluster_grows_and_outlives_its_machines() -> Result<()> {
    scenario(3, |machines| {
        let first = machines.get(1)?;
        let survivor = machines.get(2)?;
        let third = machines.get(3)?;
        run_step(first, "create_first_cluster")?;
        let api_key = fill_database(first)?;
        let password = first.password()?;

        run_step(first, "check_refusals")?;
        let address = [("ADDRESS", first.address.as_str())];
        ManualPage::open("docs/runbooks/address-change.md")?.run("Change the address", first, &address)?;
        run_step(first, "check_merged")?;
        check_database(first, &api_key)?;

        join_through_firewall(survivor, first).context("joining")?;
        join(third, first, "--name third")?;
        sign_in(survivor, &password)?;
        wait_for_replicas(survivor, 3)?;
        run_step(survivor, "eventually findings_are issuer-on-one-machine")?;
        for machine in [first, survivor, third] {
            machine.hearth_ok("config set public.address 10.90.0.100 --restart")?;
        }
        run_step(survivor, "prepare_for_losses")?;

        destroy(first, machines)?;
        run_step(survivor, "check_advice_for_lost_machine")?;
        // One VM has neither a replica nor a backup.
        ManualPage::open("docs/runbooks/lost-machine.md")?
            .command("Remove it", survivor, &[("NODE", "node01")])?
            .expect_failure()?
            .expect_text(&["recovered default/web", "not recovered default/scratch", "TSIG"])?;
        run_step(survivor, "check_machine_removed")?;

        // The cluster's last write changes the policy. The repair keeps it, and the older API key.
        survivor.hearth_ok("project create last")?;
        destroy(third, machines)?;
        run_step(survivor, "check_advice_for_lost_quorum")?;
        let runbook = ManualPage::open("docs/runbooks/lost-quorum.md")?;
        runbook.run("Repair the cluster", survivor, &[])?;
        runbook.finish()?;
        sign_in(survivor, &password)?;
        run_step(survivor, "check_repaired")?;
        check_database(survivor, &api_key)
    })
}

/// A join names the ports that a firewall closes in either direction, and leaves the token unused.
fn join_through_firewall(machine: &Machine, first: &Machine) -> Result<()> {
    let token = create_join_token(first, "--name survivor")?;
    let join = format!("join {} --token {token}", first.address);
    run_step(machine, "close_port 2380")?;
    run_step(first, "close_port 20160")?;
    machine.hearth(&join).expect_failure()?.expect_text(&[
        "node01 cannot reach this machine's TCP port 2380",
        "this machine cannot reach node01's TCP port 20160",
    ])?;
    for machine in [machine, first] {
        run_step(machine, "open_ports")?;
    }
    machine.hearth_ok(&join).map(drop)
}
