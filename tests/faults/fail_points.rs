//! Crashes the agent and the server at fail points during VM creation and deletion, and retries the commands
//! with the same idempotency keys. Each VM must exist exactly once, and nothing may be left after its
//! deletion.
//!
//! A *fail point* is a named place between two steps of a service, at which a test can make the service exit.
//! The server is PlasmaVMC's control plane, and the agent runs the VMs of one node.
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

/// Each cycle crashes the agent one step later than the cycle before. The first also crashes the server.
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
            let id = create_through_crashes(platform, number, creation)
                .with_context(|| format!("{creation:?}"))?;
            ids.push(id);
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

/// Creates the VM `vm{number}` while the services crash at `points`, and returns its id.
fn create_through_crashes(platform: &Platform, number: usize, points: FailPoints) -> Result<String> {
    let ensure_reached = arm(platform, points)?;
    let create = format!(
        "--idempotency-key create-{number} vm create vm{number} --image tiny --cpus 1 --memory 96MiB --wait"
    );
    retry_until_success(platform, &create)?;
    ensure_reached()?;

    let id = platform.vm(&format!("vm{number}"))?["id"]
        .as_str()
        .context("no id")?
        .to_owned();
    // `guest_pid` fails unless exactly one QEMU runs the VM.
    platform.guest_pid(&id)?;
    let vms = platform.json("vm list")?;
    ensure!(vms.as_array().map(Vec::len) == Some(1), "{vms}");
    // Repeating the command with the same key must not create another VM.
    platform.hearth(&create).ok()?;
    ensure!(platform.guests().len() == 1, "{:?}", platform.guests());
    Ok(id)
}

/// Deletes the VM `vm{number}` while the services crash at `points`.
fn delete_through_crashes(platform: &Platform, number: usize, points: FailPoints) -> Result<()> {
    let ensure_reached = arm(platform, points)?;
    let delete = format!("--idempotency-key delete-{number} vm delete vm{number} --wait");
    retry_until_success(platform, &delete)?;
    ensure_reached()?;

    // Repeating the command with the same key succeeds. The retries must have left only one operation each
    // for the creation and the deletion.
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

/// Repeats a `hearth` command while it fails transiently.
fn retry_until_success(platform: &Platform, command: &str) -> Result<()> {
    // The command has an idempotency key, so no failure has to be read as an earlier attempt's success.
    retry_transient(|| platform.hearth(command), |_| false)?;
    Ok(())
}
