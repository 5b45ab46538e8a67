//! Disconnects the cluster's first machine while it runs an HA guest.
//!
//! That machine's configuration lists only its own Chainfire member, which has no leader during the
//! partition. The node must not mistake this for a cluster-wide loss of quorum.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, is_running, wait};

pub(crate) fn check_failover(machines: &Machines, first: &Machine, second: &Machine) -> Result<()> {
    // The label first places the VM on node01, and then allows it on node02.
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

    Cmd::new("ip").words("link set port1 down").ok()?;
    let cut_at = Instant::now();
    wait::until("the guest runs on another node", 120, || {
        Ok(guest_pids().find(|pid| *pid != old_pid))
    })?;
    ensure!(!is_running(old_pid), "the guest runs twice");
    println!("elsewhere {:.1?} after the cut", cut_at.elapsed());

    Cmd::new("ip").words("link set port1 up").ok()?;
    first.wait_for_failover()?;
    first.hearth_ok("--idempotency-key ha-purged trash purge ha")?;
    first.hearth_ok("--idempotency-key ha-ends vm delete ha --wait")?;
    wait::until_ok("the second machine is healthy", 120, || {
        second.hearth("status --local").ok().map(drop)
    })
}
