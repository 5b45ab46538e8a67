//! Crashes the agent and the server at fail points during VM creation and deletion, and retries the commands
//! with the same idempotency keys. Each VM must exist exactly once, and nothing may be left after its
//! deletion.
//!
//! Covers: plasmavmc-agent::vm, plasmavmc-agent::journal, plasmavmc-hypervisor::intent,
//! plasmavmc-vms::vm::create, plasmavmc-store::vm, plasmavmc-store::idempotency, plasmavmc-store::retention,
//! plasmavmc-vms::idempotency, hearth-service

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, leaks, retry_transient, store};

pub(super) const AGENT: &str = "agent-node01";
pub(super) const SERVER: &str = "plasmavmc";

/// Pairs of a service and the fail point at which it crashes.
type FailPoints = &'static [(&'static str, &'static str)];

/// The crashes during the creation of one VM, and during its deletion.
struct Cycle {
    creation: FailPoints,
    deletion: FailPoints,
}

const CYCLES: [Cycle; 4] = [
    Cycle {
        creation: &[(SERVER, "create.written"), (AGENT, "agent.start.journaled")],
        deletion: &[(AGENT, "agent.delete.ended"), (SERVER, "release.decided")],
    },
    Cycle {
        creation: &[(AGENT, "agent.start.image")],
        deletion: &[(AGENT, "agent.delete.files")],
    },
    Cycle {
        creation: &[(AGENT, "agent.start.network")],
        deletion: &[(AGENT, "agent.delete.network")],
    },
    Cycle {
        creation: &[(AGENT, "agent.start.started")],
        deletion: &[(AGENT, "agent.delete.noted")],
    },
];

#[test]
fn crashes_at_fail_points_neither_duplicate_nor_leak_vms() -> Result<()> {
    Platform::light_scenario(&[store::NEEDS_ETCDCTL], |platform| {
        // A service checks for the fail point directory only at startup.
        platform.hearth("cluster init --nodes 1").ok()?;
        for service in [AGENT, SERVER] {
            fs::create_dir_all(fail_point_dir(platform, service))?;
        }
        platform.up("--no-first-vm --nodes 1")?;
        let baseline = leaks::VmResources::capture(platform)?;
        let mut ids = vec![];
        for (number, Cycle { creation, deletion }) in CYCLES.into_iter().enumerate() {
            ids.push(
                create_through_crashes(platform, number, creation)
                    .with_context(|| format!("{creation:?}"))?,
            );
            delete_through_crashes(platform, number, deletion).with_context(|| format!("{deletion:?}"))?;
            baseline
                .wait_until_restored(platform, 30)
                .with_context(|| format!("{deletion:?}"))?;
        }
        leaks::assert_no_vm_files(platform, &ids)
    })
}

/// A file in this directory arms the fail point of the same name. A service that reaches the point deletes
/// the file and exits.
pub(super) fn fail_point_dir(platform: &Platform, service: &str) -> PathBuf {
    platform.data().join(service).join("fail-points")
}

/// Arms the fail points. The returned closure fails unless all of them have been reached since.
fn arm(platform: &Platform, points: FailPoints) -> Result<impl Fn() -> Result<()> + use<>> {
    let files: Vec<PathBuf> = points
        .iter()
        .map(|(service, point)| fail_point_dir(platform, service).join(point))
        .collect();
    for file in &files {
        fs::write(file, "")?;
    }
    Ok(move || {
        for file in &files {
            ensure!(!file.exists(), "not reached: {}", file.display());
        }
        Ok(())
    })
}

fn create_through_crashes(platform: &Platform, number: usize, points: FailPoints) -> Result<String> {
    let ensure_reached = arm(platform, points)?;
    let create = format!(
        "--idempotency-key create-{number} vm create vm{number} --image tiny --cpus 1 --memory 96MiB --wait"
    );
    retry_transient(|| platform.hearth(&create), |_| false)?;
    ensure_reached()?;
    let id = platform.vm(&format!("vm{number}"))?["id"]
        .as_str()
        .context("no id")?
        .to_owned();
    platform.guest_pid(&id)?;
    let vms = platform.json("vm list")?;
    ensure!(vms.as_array().map(Vec::len) == Some(1), "{vms}");
    // Repeating the command with the same key must not create another VM.
    platform.hearth(&create).ok()?;
    ensure!(platform.guests().len() == 1, "{:?}", platform.guests());
    Ok(id)
}

fn delete_through_crashes(platform: &Platform, number: usize, points: FailPoints) -> Result<()> {
    let ensure_reached = arm(platform, points)?;
    let delete = format!("--idempotency-key delete-{number} vm delete vm{number} --wait");
    retry_transient(|| platform.hearth(&delete), |_| false)?;
    ensure_reached()?;
    platform.hearth(&delete).ok()?;
    let operations = platform.json(&format!("op list --vm vm{number}"))?;
    let states: Vec<_> = operations
        .as_array()
        .context("no list")?
        .iter()
        .map(|operation| (operation["kind"].clone(), operation["state"].clone()))
        .collect();
    let done = |kind: &str| (kind.into(), "done".into());
    ensure!(states == [done("create"), done("delete")], "{operations}");
    Ok(())
}
