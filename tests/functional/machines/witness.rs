//! Tests that a cluster of two machines and a witness survives the loss of any one of the three.
//!
//! Covers: kindling-server, hearth-node, hearth::join

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{store, wait};

use super::{etcdctl, is_one_database, token};

#[test]
fn two_machines_and_a_witness_survive_the_loss_of_any_one() -> Result<()> {
    if test_env::requires_full("losing each of two machines and a witness") {
        return Ok(());
    }
    Machines::scenario(3, &[store::NEED], |machines| {
        machines.share_kvm_verdict()?;
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let witness = machines.get(3)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        for (machine, options) in [
            (second, "--name node02"),
            (witness, "--name small --roles witness"),
        ] {
            let token = token(first, options)?;
            machine
                .hearth(&format!("join {} --token {token}", first.address))
                .ok()?;
            machine
                .hearth("login --username admin --password-stdin")
                .stdin(first.password()?.as_str())
                .ok()?;
        }
        is_one_database(first)?;
        ensure!(witness.pid("plasmavmc").is_err() && witness.pid("agent-small").is_err());
        // The witness's Aegis must query the other machines' services to learn that the project is not empty.
        first.done("project create shop")?;
        first.done("--project shop quota show")?;
        first.done("--project shop network create inner --subnet 10.60.0.0/24")?;
        witness
            .hearth("project delete shop")
            .refused()?
            .says(&["still has"])?;

        for (round, (lost, survivor, node)) in [
            (witness, first, "node01"),
            (first, second, "node02"),
            (second, first, "node01"),
        ]
        .into_iter()
        .enumerate()
        {
            is_healthy(survivor)?;
            lost.cut_power(machines)?;
            serves(survivor, node, round).with_context(|| format!("without {}", lost.address))?;
            if lost.address != witness.address {
                witness.wait_for_failover()?;
            }
            lost.hearth("up --no-first-vm").ok()?;
            etcdctl(lost, &format!("get /test/{round}"))
                .ok()?
                .says(&["kept"])?;
        }
        is_healthy(witness)?;
        first.done("node remove node02 --force")?;
        witness
            .hearth("node remove node01 --force")
            .refused()?
            .says(&["last control-plane node"])?;
        first.done("node remove small")?;
        first.done("db create afterwards").map(drop)
    })
}

fn is_healthy(at: &Machine) -> Result<()> {
    wait::until_ok("all three machines are healthy", 120, || {
        at.hearth("status").ok().map(drop)
    })
}

fn serves(at: &Machine, node: &str, round: usize) -> Result<()> {
    at.wait_for_failover()?;
    etcdctl(at, &format!("put /test/{round} kept")).ok()?;
    at.done(&format!("node label {node} round=r{round}"))?;
    at.done(&format!(
        "vm create v{round} --image tiny --memory 96MiB --node-label round=r{round} --wait"
    ))?;
    at.done(&format!("vm delete v{round} --wait"))?;
    at.done(&format!("db create d{round}")).map(drop)
}
