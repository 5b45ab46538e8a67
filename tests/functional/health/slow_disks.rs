//! Tests that slow disks are reported, and that a longer fence timeout keeps HA guests running while disks
//! are slow.
//!
//! A guard is the process on each node that kills the node's HA guests when it loses contact with Chainfire.
//! The fence timeout is the time without contact after which the cluster restarts those guests elsewhere.
//!
//! Covers: monitor-core, monitor-probe, plasmavmc-guard

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, is_running, send_signal, wait};
use nix::sys::signal::Signal;

use super::receiver::{BackgroundProcess, NotificationReceiver, PYTHON};

/// With a fence timeout of 90 s, a guard kills its guests this long after losing contact. An earlier restart
/// could run a guest twice.
const GUARD_KILL_DELAY: Duration = Duration::from_secs(74);

/// Uses `strace` to delay every `fsync` and `fdatasync` of `processes` until the result is dropped.
fn delay_syncs(platform: &Platform, processes: &[&str], delay: &str) -> Result<BackgroundProcess> {
    let mut strace = Cmd::new("strace").words(&format!(
        "-qqf -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_exit={delay}"
    ));
    for process in processes {
        strace = strace.words(&format!("-p {}", platform.pid(process)?));
    }
    Ok(BackgroundProcess(strace.into_command().spawn()?))
}

#[test]
fn slow_disks_are_reported_and_an_ha_restart_is_notified() -> Result<()> {
    if test_env::requires_full("faults of services") {
        return Ok(());
    }
    Platform::light_scenario(&[Requirement::Program("strace", "strace")], |platform| {
        platform.up("--nodes 3 --no-first-vm")?;
        platform
            .hearth("vm create web --image tiny --memory 96MiB --ha --wait")
            .ok()?;
        let vm = platform.vm("web")?;
        let node = vm["node"].as_str().context("no node")?;
        let guest_pid = platform.guest_pid(vm["id"].as_str().context("no id")?)?;

        // Raise the fence timeout, and restart the guard so that it reads the setting.
        platform
            .hearth("config set guard.fence_timeout_s 5")
            .expect_failure()?
            .expect_text(&["between 20 and 600"])?;
        platform.hearth("config set guard.fence_timeout_s 90").ok()?;
        platform.restart(&format!("guard-{node}"), Signal::SIGKILL)?;
        super::wait_for_findings(|| platform.hearth(super::STATUS_COMMAND), &[])?;

        check_slow_flaredb(platform)?;
        check_slow_chainfire(platform, guest_pid)?;
        check_delayed_restart(platform, node, guest_pid)
    })
}

/// Each slow disk is reported by the name of its process.
fn check_slow_flaredb(platform: &Platform) -> Result<()> {
    let strace = delay_syncs(platform, &["flaredb-2"], "700ms")?;
    wait::until_ok("the store's disk is reported", 120, || {
        platform
            .hearth("status")
            .run()?
            .expect_text(&["disk-slow", "the disk of flaredb-2"])
            .map(drop)
    })?;
    drop(strace);
    Ok(())
}

/// A slow Chainfire is not mistaken for a lost quorum, and the HA guest survives it.
fn check_slow_chainfire(platform: &Platform, guest_pid: u32) -> Result<()> {
    let strace = delay_syncs(platform, &["chainfire-1", "chainfire-2", "chainfire-3"], "2s")?;
    let started_at = Instant::now();
    let mut reports = String::new();
    while started_at.elapsed() < Duration::from_secs(30) {
        // Write something, so that Chainfire has to sync.
        platform
            .hearth("notification silence create --duration 1s")
            .run()?;
        reports += &platform.hearth("status").run()?.stdout;
    }
    drop(strace);
    println!("{reports}");
    ensure!(reports.contains("the disk of chainfire-"));
    // A report of a lost quorum would name this runbook.
    ensure!(!reports.contains("lost-quorum.md"));
    super::wait_for_findings(|| platform.hearth(super::STATUS_COMMAND), &[])?;
    ensure!(is_running(guest_pid), "the HA guest was killed");
    Ok(())
}

/// When the node really fails, the restart waits for the longer fence timeout.
fn check_delayed_restart(platform: &Platform, node: &str, guest_pid: u32) -> Result<()> {
    let receiver = NotificationReceiver::start(Cmd::new(PYTHON), "127.0.0.1", platform.sandbox().path())?;
    platform.hearth(&receiver.create_target_command("mail")).ok()?;

    // Imitate the node's failure: its guard and agent hang, and the guest dies.
    let suspended_pids = [
        platform.pid(&format!("guard-{node}"))?,
        platform.pid(&format!("agent-{node}"))?,
    ];
    for pid in suspended_pids {
        send_signal(pid, Signal::SIGSTOP);
    }
    send_signal(guest_pid, Signal::SIGKILL);
    let started_at = Instant::now();
    // The alert is resolved when the VM runs on another node.
    let mail = receiver.wait("mail", &format!("resolved: ha-restart on {node}"));
    for pid in suspended_pids {
        send_signal(pid, Signal::SIGCONT);
    }
    println!("after {:.0?}: {}", started_at.elapsed(), mail?);
    ensure!(
        started_at.elapsed() > GUARD_KILL_DELAY,
        "the VM was restarted before its guard's fence timeout had passed"
    );
    Ok(())
}
