//! Tests that a cluster of two machines and a witness survives the loss of any one of the three. A witness
//! is a small machine that completes the quorum and runs no VMs.
//!
//! Covers: kindling-server, hearth-node, hearth::join, hearth-lan, hearth-proxy::floating, hearth::public_address

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Requirement, store, wait};

use super::{check_database_replication, create_join_token, etcdctl, floating_address};

/// A machine that loses power, and another that must serve requests meanwhile.
struct Loss<'a> {
    lost: &'a Machine,
    survivor: &'a Machine,
    survivor_name: &'a str,
}

#[test]
fn two_machines_and_a_witness_survive_the_loss_of_any_one() -> Result<()> {
    if test_env::requires_full("losing each of two machines and a witness") {
        return Ok(());
    }
    let needs = [store::NEEDS_ETCDCTL, Requirement::Program("curl", "curl")];
    Machines::scenario(3, &needs, |machines| {
        machines.share_kvm_verdict()?;
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let witness = machines.get(3)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        // The other machines inherit the address when they join.
        floating_address::set(first)?;
        for (machine, options) in [
            (second, "--name node02"),
            (witness, "--name small --roles witness"),
        ] {
            let token = create_join_token(first, options)?;
            machine
                .hearth(&format!("join {} --token {token}", first.address))
                .ok()?;
            machine
                .hearth("login --username admin --password-stdin")
                .stdin(first.password()?.as_str())
                .ok()?;
        }

        // The witness holds replicas of the database, but runs no VM services.
        check_database_replication(first)?;
        ensure!(witness.pid("plasmavmc").is_err());
        ensure!(witness.pid("agent-small").is_err());

        check_witness_keeps_project_in_use(first, witness)?;

        let losses = [
            Loss {
                lost: witness,
                survivor: first,
                survivor_name: "node01",
            },
            Loss {
                lost: first,
                survivor: second,
                survivor_name: "node02",
            },
            Loss {
                lost: second,
                survivor: first,
                survivor_name: "node01",
            },
        ];
        for (round, loss) in losses.into_iter().enumerate() {
            lose_and_restart(machines, witness, loss, round)?;
        }

        check_removals(first, witness)
    })
}

/// Checks that the witness refuses to delete a project that has a network. The witness runs no VM service, so
/// its identity service has to ask the other machines whether the project is empty.
fn check_witness_keeps_project_in_use(first: &Machine, witness: &Machine) -> Result<()> {
    first.hearth_ok("project create shop")?;
    first.hearth_ok("--project shop quota show")?;
    first.hearth_ok("--project shop network create inner --subnet 10.60.0.0/24")?;
    witness
        .hearth("project delete shop")
        .expect_failure()?
        .expect_text(&["still has"])?;
    Ok(())
}

/// `round` gives the keys, labels, VMs and databases of this loss their own names.
fn lose_and_restart(machines: &Machines, witness: &Machine, loss: Loss<'_>, round: usize) -> Result<()> {
    let Loss {
        lost,
        survivor,
        survivor_name,
    } = loss;
    wait_until_healthy(survivor)?;
    let api_servers = [machines.get(1)?, machines.get(2)?];
    floating_address::check_is_served(witness, api_servers)?;
    lost.cut_power(machines)?;
    floating_address::check_is_served(witness, api_servers).context("the address moves")?;
    check_serves_requests(survivor, survivor_name, round)
        .with_context(|| format!("without {}", lost.address))?;
    // The witness, too, must switch to the remaining machine's services.
    if lost.address != witness.address {
        witness.wait_for_failover()?;
    }

    // The restarted machine catches up with what was written without it.
    lost.hearth("up --no-first-vm").ok()?;
    etcdctl(lost, &format!("get /test/{round}"))
        .ok()?
        .expect_text(&["kept"])?;
    Ok(())
}

/// A witness cannot be left as the only machine.
fn check_removals(first: &Machine, witness: &Machine) -> Result<()> {
    wait_until_healthy(witness)?;
    first.hearth_ok("node remove node02 --force")?;
    witness
        .hearth("node remove node01 --force")
        .expect_failure()?
        .expect_text(&["last control-plane node"])?;
    first.hearth_ok("node remove small")?;
    first.hearth_ok("db create afterwards").map(drop)
}

fn wait_until_healthy(machine: &Machine) -> Result<()> {
    wait::until_ok("all three machines are healthy", 120, || {
        machine.hearth("status").ok().map(drop)
    })
}

/// Writes the key `/test/ROUND`, and creates a VM on `node` and a database.
fn check_serves_requests(machine: &Machine, node: &str, round: usize) -> Result<()> {
    machine.wait_for_failover()?;
    etcdctl(machine, &format!("put /test/{round} kept")).ok()?;
    machine.hearth_ok(&format!("node label {node} round=r{round}"))?;
    machine.hearth_ok(&format!(
        "vm create v{round} --image tiny --memory 96MiB --node-label round=r{round} --wait"
    ))?;
    machine.hearth_ok(&format!("vm delete v{round} --wait"))?;
    machine.hearth_ok(&format!("db create d{round}")).map(drop)
}
