//! HA for VMs with local root disks: one node stalls while another is shut down cleanly.
//!
//! Covers: plasmavmc-guard, plasmavmc-core::fence, plasmavmc-agent::fencing, plasmavmc-agent::shutdown,
//! plasmavmc-vms::failover, plasmavmc-store::failover, plasmavmc-store::shutdown, hearth::down, hearth::stop_guests

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Result, ensure};
use hearth_tests::{Platform, send_signal, wait};
use nix::sys::signal::Signal;

use super::{DiskFixture, SMALL_VM_ARGS};

/// The name and node of each VM. Only `plain` may be restarted on another node with a new root disk.
const VMS: [(&str, &str); 4] = [
    ("protected", "node01"),
    ("snapshotted", "node01"),
    ("planned", "node02"),
    ("plain", "node01"),
];

/// The byte that is written to each root disk. A new disk has zeros there.
const MARK: u8 = 7;

#[test]
fn ha_never_destroys_a_local_disk() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        platform.up("--no-first-vm")?;
        let disks = DiskFixture { platform };
        let warnings = create_vms(&disks)?;
        let pids = |node| {
            anyhow::Ok([
                platform.pid(&format!("agent-{node}"))?,
                platform.pid(&format!("guard-{node}"))?,
            ])
        };

        // Shut node02 down cleanly and freeze node01. The suspended supervisor restarts neither.
        let supervisor = platform.pid("supervisor")?;
        let stalled = pids("node01")?;
        let stopped = pids("node02")?;
        send_signal(supervisor, Signal::SIGSTOP);
        for pid in stopped {
            send_signal(pid, Signal::SIGTERM);
            wait::until_true("the node has stopped", 30, || Ok(!hearth_tests::is_running(pid)))?;
        }
        for pid in stalled {
            send_signal(pid, Signal::SIGSTOP);
        }
        let status_during_outage = wait::until_ok("`plain` restarts on node03", 120, || {
            ensure!(platform.vm("plain")?["node"] == "node03");
            Ok(())
        })
        .and_then(|()| disks.hearth("-o json status").run());
        for pid in stalled {
            send_signal(pid, Signal::SIGCONT);
        }
        send_signal(supervisor, Signal::SIGCONT);
        let status = status_during_outage?;

        // The other VMs wait for their nodes.
        for (vm, node) in VMS.into_iter().filter(|(vm, _)| *vm != "plain") {
            ensure!(platform.vm(vm)?["node"] == node, "`{vm}` was reimaged");
            status.expect_text(&[&format!("default/{vm} waits for its node")])?;
        }
        ensure!(
            warnings.iter().all(|warning| warning.contains("local root disk")),
            "{warnings:?}"
        );
        check_recovery(&disks)?;
        check_stop_guests(&disks)
    })
}

/// Creates and marks the VMs. Returns the warnings that the create and update commands printed.
fn create_vms(disks: &DiskFixture<'_>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    disks.run(&["node cordon node01", "node cordon node02", "node cordon node03"])?;
    for (vm, node) in VMS {
        disks.run(&[&format!("node uncordon {node}")])?;
        warnings.push(
            disks
                .hearth(&format!("vm create {vm} {SMALL_VM_ARGS} --ha"))
                .ok()?
                .stderr,
        );
        disks.mark(vm, MARK)?;
        disks.run(&[&format!("vm start {vm} --wait"), &format!("node cordon {node}")])?;
    }
    warnings.push(
        disks
            .hearth("vm update protected --deletion-protection true")
            .ok()?
            .stderr,
    );
    disks.run(&[
        "vm snapshot create snapshotted first --wait",
        "node uncordon node01",
        "node uncordon node03",
    ])?;
    Ok(warnings)
}

fn check_recovery(disks: &DiskFixture<'_>) -> Result<()> {
    disks.platform.wait_until_healthy(90)?;
    for (vm, _) in VMS {
        wait::until_ok("the guest starts without a request", 120, || {
            disks
                .platform
                .guest_pid(&super::text(&disks.platform.vm(vm)?, "id")?)?;
            disks.platform.wait_until_settled(vm, "running", 0)
        })?;
        disks.start_and_expect_mark(vm, if vm == "plain" { 0 } else { MARK })?;
    }

    // The disk that `plain` left on node01 survives a purge, and can be restored.
    disks.wait_for_status(&["disk-superseded", "default/plain"])?;
    disks.run(&[
        "trash purge --all",
        "vm stop plain --force --wait",
        "vm migrate plain --to node01 --wait",
    ])?;
    disks.expect_trash(&["plain superseded"])?;
    disks.run(&["trash restore plain --overwrite"])?;
    disks.start_and_expect_mark("plain", MARK)
}

/// Runs the first step of `hearth down` and checks that it already records the shutdown as planned. The other
/// nodes may shut down next, and there would then be no quorum to record it.
fn check_stop_guests(disks: &DiskFixture<'_>) -> Result<()> {
    let is_waiting = |vm| {
        let explanation = disks.hearth("vm explain").arg(vm).ok()?;
        anyhow::Ok(explanation.stderr.contains("on purpose"))
    };
    ensure!(!is_waiting("planned")?);
    let mut agent = UnixStream::connect(disks.platform.data().join("agent-node02/control.sock"))?;
    agent.write_all(b"POST /stop-guests?deadline_s=0 HTTP/1.0\r\n\r\n")?;
    agent.read_to_end(&mut Vec::new())?;
    ensure!(is_waiting("planned")?);
    ensure!(is_waiting("plain")?);
    Ok(())
}
