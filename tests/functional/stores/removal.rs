//! Tests that `hearth node remove` preserves FlareDB's data and replication.
//!
//! Covers: flaredb-pd, flaredb-core, kindling-server, hearth::node::remove

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{send_signal, wait};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::functional::disasters::sign_in;
use crate::functional::machines::create_join_token;

/// FlareDB's two key spaces: raw and transactional.
const MODES: [&str; 2] = ["raw", "txn"];

/// Starts the first machine without the compute role, and writes a key in each of `MODES`.
pub(super) fn start(first: &Machine) -> Result<()> {
    first
        .hearth(&format!("up --only control-plane --address {}", first.address))
        .ok()?;
    for mode in MODES {
        first.hearth_ok(&format!("db put DEFAULT k kept --mode {mode}"))?;
    }
    Ok(())
}

/// Joins `machine`, under `name`, to the cluster that `member` is already part of.
pub(super) fn join(machine: &Machine, name: &str, member: &Machine) -> Result<()> {
    let token = create_join_token(member, &format!("--name {name} --roles control-plane"))?;
    machine
        .hearth(&format!("join {} --token {token}", member.address))
        .ok()
        .map(drop)
}

/// Waits until the cluster is healthy and has exactly `store_count` stores, each with every region. Then
/// checks that the keys written by `start` are intact.
pub(super) fn wait_for_full_replication(machine: &Machine, store_count: usize) -> Result<()> {
    wait::until_ok(&format!("every region is on {store_count} stores"), 120, || {
        let status = machine.hearth("-o json db status").ok()?.json()?;

        // Both the cluster's status and each of its regions have a list of stores.
        let has_all_stores = |object: &Value| object["stores"].as_array().map(Vec::len) == Some(store_count);
        for region in status["regions"].as_array().into_iter().flatten() {
            ensure!(has_all_stores(region), "{status}");
        }
        ensure!(has_all_stores(&status), "{status}");

        // The placement driver has no further changes planned.
        ensure!(
            status["planned"].as_array().is_some_and(Vec::is_empty),
            "{status}"
        );
        machine.hearth("status").ok().map(drop)
    })?;
    for mode in MODES {
        machine
            .hearth_ok(&format!("db get DEFAULT k --mode {mode}"))?
            .expect_text(&["kept"])?;
    }
    Ok(())
}

#[test]
fn the_first_of_two_machines_is_removed_with_no_loss() -> Result<()> {
    Machines::scenario(2, &[], |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        start(first)?;
        join(second, "node02", first)?;
        sign_in(second, &first.password()?)?;
        second.hearth("node remove node01").ok()?;
        first.hearth("reset --yes").ok()?;
        second
            .hearth_ok("db recover")?
            .expect_text(&["nothing to recover"])?;
        wait_for_full_replication(second, 1)
    })
}

/// Removes the second of two machines while `process` of the first is stopped for `stall`.
fn remove_during_a_stall(process: &str, stall: Duration) -> Result<()> {
    if test_env::requires_full("removing a machine while a process is stopped") {
        return Ok(());
    }
    Machines::scenario(2, &[], |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        start(first)?;
        // Short-lived access tokens expire during a long stall.
        first.hearth_ok("config set aegis.access_token_lifetime_s=10 --restart")?;
        join(second, "node02", first)?;
        wait_for_full_replication(first, 2)?;
        sign_in(first, &first.password()?)?;

        // The supervisor is stopped together with its process, so that it cannot restart the process.
        let mut pids = vec![first.pid("supervisor")?, first.pid(process)?];
        if process == "flaredb-pd" {
            // Stop the second placement driver too, or it becomes the leader.
            pids.extend([second.pid("supervisor")?, second.pid(process)?]);
        }
        for pid in &pids {
            send_signal(*pid, Signal::SIGSTOP);
        }
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(stall);
                for pid in &pids {
                    send_signal(*pid, Signal::SIGCONT);
                }
            });
            // Start the removal only once the unresponsive store is considered down.
            thread::sleep(Duration::from_secs(6));
            first.hearth_ok("--idempotency-key removal node remove node02")
        })?;
        second.hearth("reset --yes").ok()?;
        wait_for_full_replication(first, 1)
    })
}

#[test]
fn a_removal_waits_for_a_briefly_unresponsive_store() -> Result<()> {
    remove_during_a_stall("flaredb-1", Duration::from_secs(11))
}

/// The CLI's first removal request fails after 20 s. Its access token has expired by then, so the retry
/// needs a new token.
#[test]
fn a_removal_outlasts_an_outage_of_the_placement_driver_and_its_access_token() -> Result<()> {
    remove_during_a_stall("flaredb-pd", Duration::from_secs(40))
}

#[test]
fn live_and_dead_machines_are_removed_and_one_rejoins() -> Result<()> {
    if test_env::requires_full("removing machines of a cluster of three") {
        return Ok(());
    }
    Machines::scenario(3, &[], |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        start(first)?;
        join(second, "node02", first)?;
        wait_for_full_replication(first, 2)?;

        // The third machine joins and is removed twice: first while it runs, then after a power cut.
        for is_dead in [false, true] {
            join(third, "node03", first)?;
            wait_for_full_replication(first, 3)?;
            if is_dead {
                third.cut_power(machines)?;
                first.wait_for_failover()?;
            }
            first.hearth_ok("node remove node03")?;
            third.hearth("reset --yes").ok()?;
            wait_for_full_replication(first, 2)?;
        }

        // Scripts written for earlier releases run this command after a removal, so it must still succeed.
        first.hearth_ok("db recover --store flaredb-1-node03 --yes")?;

        // Losing one of two machines loses the quorum, so Chainfire must be recovered first.
        second.cut_power(machines)?;
        first
            .shell("hearth down; hearth chainfire recover --yes; hearth up || true")
            .ok()?;
        sign_in(first, &first.password()?)?;
        first.hearth_ok("node remove node02")?;
        wait_for_full_replication(first, 1)
    })
}
