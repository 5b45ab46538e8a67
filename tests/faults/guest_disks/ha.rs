//! HA for VMs with local root disks: one node stalls while another is shut down cleanly.
//!
//! HA can restart such a VM elsewhere only by recreating its root disk from the image. The disk that stays
//! behind on the old node is then *superseded*, and goes into the trash.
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
/// `protected` has deletion protection, `snapshotted` has a snapshot, and the node of `planned` is shut down
/// cleanly.
const VMS: [(&str, &str); 4] = [
    ("protected", "node01"),
    ("snapshotted", "node01"),
    ("planned", "node02"),
    ("plain", "node01"),
];

/// The byte that is written to each root disk. A new disk has zeros there.
const MARK: u8 = 7;
const NEW_DISK_MARK: u8 = 0;

#[test]
fn ha_never_destroys_a_local_disk() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        platform.up("--no-first-vm")?;
        let disks = DiskFixture { platform };
        let warnings = create_vms(&disks)?;
        // A node runs an agent and a guard, which is the process that fences the node's HA guests.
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
        // The result is checked only after the suspended processes have been resumed.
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
    // Each VM is placed on its node by uncordoning only that node.
    disks.run(&["node cordon node01", "node cordon node02", "node cordon node03"])?;
    for (vm, node) in VMS {
        disks.run(&[&format!("node uncordon {node}")])?;
        let created = disks
            .hearth(&format!("vm create {vm} {SMALL_VM_ARGS} --ha"))
            .ok()?;
        warnings.push(created.stderr);
        disks.mark(vm, MARK)?;
        disks.run(&[&format!("vm start {vm} --wait"), &format!("node cordon {node}")])?;
    }
    let updated = disks
        .hearth("vm update protected --deletion-protection true")
        .ok()?;
    warnings.push(updated.stderr);
    disks.run(&[
        "vm snapshot create snapshotted first --wait",
        "node uncordon node01",
        "node uncordon node03",
    ])?;
    Ok(warnings)
}

/// Once the nodes are back, all VMs run again, and only `plain` has a new disk.
fn check_recovery(disks: &DiskFixture<'_>) -> Result<()> {
    disks.platform.wait_until_healthy(90)?;
    for (vm, _) in VMS {
        wait::until_ok("the guest starts without a request", 120, || {
            let id = super::text(&disks.platform.vm(vm)?, "id")?;
            disks.platform.guest_pid(&id)?;
            disks.platform.wait_until_settled(vm, "running", 0)
        })?;
        let expected_mark = if vm == "plain" { NEW_DISK_MARK } else { MARK };
        disks.start_and_expect_mark(vm, expected_mark)?;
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

/// Sends node02's agent the first request of `hearth down`, and checks that this request already records the
/// shutdown as planned. The other nodes may shut down next, and there would then be no quorum to record it.
fn check_stop_guests(disks: &DiskFixture<'_>) -> Result<()> {
    // After a planned shutdown, `vm explain` says that the VM's node "was shut down on purpose".
    let has_planned_shutdown = |vm| {
        let explanation = disks.hearth("vm explain").arg(vm).ok()?;
        anyhow::Ok(explanation.stderr.contains("on purpose"))
    };
    ensure!(!has_planned_shutdown("planned")?);
    let mut agent = UnixStream::connect(disks.platform.data().join("agent-node02/control.sock"))?;
    agent.write_all(b"POST /stop-guests?deadline_s=0 HTTP/1.0\r\n\r\n")?;
    agent.read_to_end(&mut Vec::new())?;
    ensure!(has_planned_shutdown("planned")?);
    ensure!(has_planned_shutdown("plain")?);
    Ok(())
}
