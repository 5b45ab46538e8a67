//! Guests on three machines print a counter to their serial consoles while all PlasmaVMC servers and agents
//! are killed, each time in a different order. The test uses 20 guests and 24 of the 720 possible orders.
//!
//! Covers: plasmavmc-hub, plasmavmc-guard, plasmavmc-agent::session, plasmavmc-agent::supervisor

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machines;
use hearth_tests::{send_signal, wait};
use nix::sys::signal::Signal;

/// User data that prints a tick, `<1>`, `<2>` and so on, to the serial console every two seconds.
const COUNTER_SCRIPT: &str =
    "#!/bin/sh\ni=0\nwhile sleep 2; do i=$((i+1)); echo \"<$i>\" >/dev/ttyS0; done &\n";
/// Step between the permutation indices that are tested. It is coprime with 720, so its multiples reach every
/// order, and even the first few give very different orders.
const STRIDE: usize = 277;

#[test]
fn no_guest_misses_a_tick() -> Result<()> {
    if test_env::requires_full("booting twenty guests") {
        return Ok(());
    }
    let guests = 20;
    Machines::scenario(3, &[], |machines| {
        let first = machines.get(1)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        for number in [2, 3] {
            let token = crate::functional::machines::create_join_token(first, "")?;
            machines
                .get(number)?
                .hearth(&format!("join {} --token {token}", first.address))
                .ok()?;
        }

        let script = machines.path().join("count");
        fs::write(&script, COUNTER_SCRIPT)?;
        for n in 0..guests {
            first.hearth_ok(&format!(
                "vm create g{n} --image tiny --cpus 1 --memory 96MiB --wait --user-data {}",
                script.display()
            ))?;
            wait::until_true("every guest is counting", 240, || {
                Ok(read_tick_counts(machines)?.iter().all(|(_, count)| *count > 0))
            })?;
        }

        // Every guest must keep its QEMU process and keep counting. `read_tick_counts` checks for gaps.
        let before = read_tick_counts(machines)?;
        ensure!(before.len() == guests, "{before:?}");
        for order in 0..24 {
            kill_all(machines, order * STRIDE)?;
        }
        let after = read_tick_counts(machines)?;
        let all_advanced = before
            .iter()
            .zip(&after)
            .all(|((old_pid, old_count), (pid, count))| pid == old_pid && count > old_count);
        ensure!(
            after.len() == guests && all_advanced,
            "{before:?}, then {after:?}"
        );
        println!(
            "{} ticks, none missing",
            after.iter().map(|(_, count)| count).sum::<usize>()
        );

        for n in 0..guests {
            first.hearth_ok(&format!("vm delete g{n} --wait"))?;
        }
        ensure!(read_tick_counts(machines)?.is_empty(), "guests are left");
        Ok(())
    })
}

/// Returns each guest's pid and tick count, and fails if a console log has a gap.
fn read_tick_counts(machines: &Machines) -> Result<Vec<(u32, usize)>> {
    let mut tick_counts = vec![];
    for (pid, command_line) in machines.processes() {
        // The test's guests are named `g0`, `g1` and so on.
        if !command_line.contains("guest=g") {
            continue;
        }
        let log = command_line
            .split(',')
            .find_map(|option| option.strip_prefix("logfile="));
        let console = fs::read(log.context("QEMU has no console log")?)?;
        let console = String::from_utf8_lossy(&console);
        let numbers = parse_ticks(&console);
        ensure!(
            numbers.iter().copied().eq(1..=numbers.len()),
            "a tick is missing: {numbers:?}"
        );
        tick_counts.push((pid, numbers.len()));
    }
    tick_counts.sort_unstable();
    Ok(tick_counts)
}

/// Returns the number of each `<N>` in a console log.
fn parse_ticks(console: &str) -> Vec<usize> {
    console
        .split('<')
        .filter_map(|rest| {
            let (number, _) = rest.split_once('>')?;
            number.parse().ok()
        })
        .collect()
}

/// Kills the six servers and agents in the permutation with index `order`. The supervisors are killed first,
/// so that all six are down before any restarts.
fn kill_all(machines: &Machines, mut order: usize) -> Result<()> {
    let mut victims = vec![];
    for number in 1..=3 {
        let machine = machines.get(number)?;
        send_signal(machine.pid("supervisor")?, Signal::SIGKILL);
        victims.extend([
            machine.pid("plasmavmc")?,
            machine.pid(&format!("agent-node0{number}"))?,
        ]);
    }
    // Read `order` as a factorial-base number: each digit picks one of the remaining victims.
    for remaining in (1..=victims.len()).rev() {
        send_signal(victims.remove(order % remaining), Signal::SIGKILL);
        order /= remaining;
        std::thread::sleep(Duration::from_millis(200));
    }
    for number in 1..=3 {
        machines.get(number)?.hearth_ok("up")?;
    }
    wait::until_ok("all VMs are reported as running", 120, || {
        let vms = machines.get(1)?.hearth_ok("-o json vm list")?.json()?;
        let vm_list = vms.as_array().context("no list")?;
        ensure!(vm_list.iter().all(|vm| vm["state"] == "running"), "{vms}");
        Ok(())
    })
}
