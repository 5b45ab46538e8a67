//! Disconnects the cluster's first machine while it runs an HA guest.
//!
//! That machine's configuration lists only its own Chainfire member, which has no leader during the
//! partition. The node must not mistake this for a cluster-wide loss of quorum.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, is_running, wait};

/// Expects a running cluster in which `first` is node01 and `second` is node02.
pub(crate) fn check_failover(machines: &Machines, first: &Machine, second: &Machine) -> Result<()> {
    // The VM requires the label `takes=it`. Only node01 has the label at first, so the VM starts there.
    // node02 then gets the label too, and becomes the only node to which the VM can fail over.
    first.hearth_ok("node label node01 takes=it")?;
    let create = "-o json vm create ha --image tiny --memory 96MiB --node-label takes=it --ha --wait";
    let vm = first.hearth_ok(create)?.json()?;
    let id = vm["id"].as_str().context("no id")?;
    first.hearth_ok("node label node02 takes=it")?;
    let guest_pids = || {
        let processes = machines.processes().into_iter();
        processes
            .filter(|(_, line)| line.contains("qemu-system") && line.contains(id))
            .map(|(pid, _)| pid)
    };
    let old_pid = guest_pids().next().context("no guest")?;

    // `port1` is the first machine's port on the bridge that connects the machines.
    Cmd::new("ip").words("link set port1 down").ok()?;
    let cut_at = Instant::now();
    wait::until("the guest runs on another node", 120, || {
        Ok(guest_pids().find(|pid| *pid != old_pid))
    })?;
    ensure!(!is_running(old_pid), "the guest runs twice");
    println!("elsewhere {:.1?} after the cut", cut_at.elapsed());

    // Reconnect the machine and clean up. The failover has left the VM's old disks in the trash.
    Cmd::new("ip").words("link set port1 up").ok()?;
    first.wait_for_failover()?;
    first.hearth_ok("--idempotency-key ha-purged trash purge ha")?;
    first.hearth_ok("--idempotency-key ha-ends vm delete ha --wait")?;
    wait::until_ok("the second machine is healthy", 120, || {
        second.hearth("status --local").ok().map(drop)
    })
}
