//! Disconnects the cluster's first machine while it runs an HA guest.
//!
//! That machine's configuration lists only its own Chainfire member, which has no leader during the
//! partition. The node must not mistake this for a cluster-wide loss of quorum.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, is_running, wait};

pub(crate) fn check(machines: &Machines, first: &Machine, second: &Machine) -> Result<()> {
    first.done("node label node01 takes=it")?;
    let create = "-o json vm create ha --image tiny --memory 96MiB --node-label takes=it --ha --wait";
    let vm = first.done(create)?.json()?;
    let id = vm["id"].as_str().context("no id")?;
    first.done("node label node02 takes=it")?;
    let guests = || {
        let all = machines.processes().into_iter();
        all.filter(|(_, line)| line.contains("qemu-system") && line.contains(id))
            .map(|(pid, _)| pid)
    };
    let old = guests().next().context("no guest")?;

    Cmd::new("ip").words("link set port1 down").ok()?;
    let cut = Instant::now();
    wait::until("the guest runs on another node", 120, || {
        Ok(guests().find(|pid| *pid != old))
    })?;
    ensure!(!is_running(old), "the guest runs twice");
    println!("elsewhere {:.1?} after the cut", cut.elapsed());

    Cmd::new("ip").words("link set port1 up").ok()?;
    first.wait_for_failover()?;
    first.done("--idempotency-key ha-purged trash purge ha")?;
    first.done("--idempotency-key ha-ends vm delete ha --wait")?;
    wait::until_ok("the second machine is healthy", 120, || {
        second.hearth("status --local").ok().map(drop)
    })
}
