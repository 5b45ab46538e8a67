//! Tests of a VM's volumes with a fake hypervisor and real files, including guests that do not release a
//! volume and agents that are killed during an operation.
//!
//! Each assignment has a higher *generation*, and a test waits for the report of that generation. A volume
//! has an *epoch*, a fencing token that rises when its holder changes. In the report, a volume is `plugged`
//! if the guest has it, and `kept` if the guest has not released it on request. `trouble` is its error.

use std::sync::Arc;

use plasmavmc_client::agent::{Assignment, Observed, Power, VmSpec, VmState, Volume, VolumeTask, VolumeWork};
use plasmavmc_hypervisor::DiskId;
use plasmavmc_hypervisor::kvm::volume_file;
use tokio::runtime::Runtime;

use crate::vm_tests::{AgentFixture, id, start_node, vm_assignment};
use crate::volume_reconciler::VolumeReconciler;

const MIB: u64 = 1 << 20;
/// The epoch in which most tests attach the volume to the VM.
const ATTACH_EPOCH: u64 = 2;
/// The epoch of a rival claim, which is later than that of any assignment.
const RIVAL_EPOCH: u64 = 9;

/// Describes the only volume of these tests.
fn volume_in_epoch(epoch: u64, size_bytes: u64) -> Volume {
    Volume {
        volume_id: "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned(),
        epoch,
        class: "local".to_owned(),
        size_bytes,
        ..Default::default()
    }
}

/// The volume as the VM holds it.
fn attached_volume(size_bytes: u64) -> Volume {
    volume_in_epoch(ATTACH_EPOCH, size_bytes)
}

fn disk() -> DiskId {
    DiskId::try_from(volume_in_epoch(1, MIB).volume_id).unwrap()
}

/// `power_generation` is the generation in which the power last changed. It is fixed at 1, so a new
/// generation does not count as a new request to start the guest.
fn assignment_with_volumes(generation: u64, power: Power, volumes: Vec<Volume>) -> Assignment {
    let base = vm_assignment(power);
    Assignment {
        generation,
        power_generation: 1,
        spec: Some(VmSpec {
            volumes,
            ..base.spec.clone().unwrap()
        }),
        ..base
    }
}

/// Claims the volume in `epoch` and releases the lock. The owner record then rejects every earlier epoch.
async fn record_owner_in_epoch(fixture: &AgentFixture, epoch: u64, size_bytes: u64) {
    let volume = volume_in_epoch(epoch, size_bytes);
    drop(fixture.node.volumes.claim(&volume).await.unwrap());
}

/// Assigns the VM, powered on, with exactly these volumes.
fn assign_running(fixture: &AgentFixture, generation: u64, volumes: Vec<Volume>) {
    let assignment = assignment_with_volumes(generation, Power::On, volumes);
    fixture.assign(assignment).unwrap();
}

/// Assigns the VM, powered off, with exactly these volumes.
fn assign_stopped(fixture: &AgentFixture, generation: u64, volumes: Vec<Volume>) {
    let assignment = assignment_with_volumes(generation, Power::OffForced, volumes);
    fixture.assign(assignment).unwrap();
}

fn has_plugged_volume(report: &Observed) -> bool {
    report.volumes.iter().any(|volume| volume.plugged)
}

fn has_no_volumes(report: &Observed) -> bool {
    report.volumes.is_empty()
}

/// Waits until the VM is reported as running at `generation`, with a volume list that satisfies `predicate`.
async fn wait_for_report(
    fixture: &AgentFixture,
    generation: u64,
    predicate: impl Fn(&Observed) -> bool,
) -> Observed {
    fixture
        .wait_for_state_with(VmState::Running, |report| {
            report.observed_generation == generation && report.volumes_known && predicate(report)
        })
        .await
}

/// Returns `None` if a program that the tests need is not installed.
async fn start_fixture() -> Option<AgentFixture> {
    let fixture = AgentFixture::new().await?;
    if std::process::Command::new("qemu-img")
        .arg("--version")
        .output()
        .is_err()
    {
        println!("SKIPPED: qemu-img is not installed");
        return None;
    }
    Some(fixture)
}

#[tokio::test]
async fn a_volume_is_attached_grown_and_detached_while_the_guest_runs() {
    let Some(mut fixture) = start_fixture().await else {
        return;
    };
    assign_running(&fixture, 1, Vec::new());
    wait_for_report(&fixture, 1, has_no_volumes).await;

    // Attach the volume.
    assign_running(&fixture, 2, vec![attached_volume(MIB)]);
    let report = wait_for_report(&fixture, 2, |report| {
        report.volumes.iter().any(|v| v.plugged && v.size_bytes == MIB)
    })
    .await;
    assert_eq!(report.volumes.len(), 1);
    assert_eq!(report.volumes[0].epoch, ATTACH_EPOCH);

    // Grow it.
    assign_running(&fixture, 3, vec![attached_volume(3 * MIB)]);
    wait_for_report(&fixture, 3, |report| {
        report.volumes.iter().any(|v| v.size_bytes == 3 * MIB)
    })
    .await;

    check_detach_after_restart(&mut fixture).await;
    check_attach_while_stopped(&fixture).await;
    fixture.stop_agent().await;
}

/// A restarted agent finds the volume still plugged in. It also reports a guest that refuses to release
/// the volume. Expects a guest that runs in generation 3 with the volume attached.
async fn check_detach_after_restart(fixture: &mut AgentFixture) {
    fixture.restart().await;
    wait_for_report(fixture, 3, has_plugged_volume).await;

    // The guest ignores the request to release the volume.
    fixture.host.set_ignore_unplug(true);
    assign_running(fixture, 4, Vec::new());
    let report = wait_for_report(fixture, 4, |report| report.volumes.iter().any(|v| v.kept)).await;
    assert!(
        report.volumes[0].trouble.contains("did not release the volume"),
        "{report:?}"
    );
    assert_eq!(
        report.volumes[0].epoch, ATTACH_EPOCH,
        "the epoch comes from the volume's owner record"
    );

    // Attaching the volume again withdraws that request.
    assign_running(fixture, 5, vec![attached_volume(3 * MIB)]);
    wait_for_report(fixture, 5, |report| {
        report.volumes.iter().all(|v| v.plugged && !v.kept)
    })
    .await;

    // The guest obeys the next request. It has not been restarted at any point.
    fixture.host.set_ignore_unplug(false);
    assign_running(fixture, 6, Vec::new());
    wait_for_report(fixture, 6, has_no_volumes).await;
    assert_eq!(fixture.host.disks(&id()), []);
    assert_eq!(fixture.host.starts(), 1);
}

/// A volume that is attached to a stopped VM is plugged in at the next start. Expects a guest that runs in
/// generation 6 without volumes.
async fn check_attach_while_stopped(fixture: &AgentFixture) {
    // The volume was detached in between, so it is attached again in a later epoch.
    let reattached = volume_in_epoch(ATTACH_EPOCH + 2, 3 * MIB);
    assign_stopped(fixture, 7, vec![reattached.clone()]);
    fixture
        .wait_for_state_with(VmState::Stopped, |report| {
            report.observed_generation == 7
                && report.volumes_known
                && report.volumes.iter().all(|v| v.plugged)
        })
        .await;
    let power_on = Assignment {
        power_generation: 8,
        ..assignment_with_volumes(8, Power::On, vec![reattached])
    };
    fixture.assign(power_on).unwrap();
    wait_for_report(fixture, 8, has_plugged_volume).await;
    assert_eq!(fixture.host.disks(&id()), [disk()]);
}

#[tokio::test]
async fn a_paused_guest_is_not_asked_to_release_a_volume() {
    let Some(fixture) = start_fixture().await else {
        return;
    };
    let paused = |generation, volumes| Assignment {
        paused: true,
        ..assignment_with_volumes(generation, Power::On, volumes)
    };
    fixture.assign(paused(1, vec![attached_volume(MIB)])).unwrap();
    wait_for_report(&fixture, 1, |report| report.paused).await;
    fixture.assign(paused(2, Vec::new())).unwrap();
    wait_for_report(&fixture, 2, |report| report.volumes.iter().all(|v| v.kept)).await;
    assert_eq!(fixture.host.disks(&id()), [disk()]);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn the_volume_of_a_stopped_vm_grows() {
    let Some(mut fixture) = start_fixture().await else {
        return;
    };
    let detached = volume_in_epoch(1, MIB);
    let disk_path = fixture
        .node
        .volumes
        .prepare(&detached, None)
        .await
        .unwrap()
        .disk
        .path;
    let wait_for_volume = async |fixture: &AgentFixture, generation: u64, size_bytes: u64| {
        let has_expected_size = |report: &Observed| {
            report.observed_generation == generation
                && report.volumes.iter().any(|v| v.size_bytes == size_bytes)
        };
        fixture
            .wait_for_state_with(VmState::Stopped, has_expected_size)
            .await
            .volumes
            .remove(0)
    };

    // Generation 1 attaches the volume at 1 MiB, and generation 2 grows it to 3 MiB.
    for (generation, size_bytes) in [(1, MIB), (2, 3 * MIB)] {
        assign_stopped(&fixture, generation, vec![attached_volume(size_bytes)]);
        let report = wait_for_volume(&fixture, generation, size_bytes).await;
        assert!(report.plugged, "{report:?}");
        assert!(report.epoch == ATTACH_EPOCH, "{report:?}");
        assert!(report.trouble.is_empty(), "{report:?}");
    }

    // If the agent dies after growing the volume, its successor still reports the new size.
    fixture.restart().await;
    wait_for_volume(&fixture, 2, 3 * MIB).await;

    // After a rival's claim, the VM's epoch is stale, so its assignment cannot grow the volume.
    record_owner_in_epoch(&fixture, RIVAL_EPOCH, 3 * MIB).await;
    assign_stopped(&fixture, 3, vec![attached_volume(5 * MIB)]);
    let unknown_size = 0;
    let stale_report = wait_for_volume(&fixture, 3, unknown_size).await;
    assert!(
        stale_report.trouble.contains("epoch 9, which is later than 2"),
        "{stale_report:?}"
    );
    assert_eq!(volume_file::size(&disk_path).await.unwrap(), Some(3 * MIB));

    // A detached volume disappears from the report, which tells the control plane that it is released.
    assign_stopped(&fixture, 4, Vec::new());
    let is_released = |report: &Observed| {
        report.observed_generation == 4 && report.volumes_known && report.volumes.is_empty()
    };
    fixture.wait_for_state_with(VmState::Stopped, is_released).await;
    assert_eq!(fixture.host.starts(), 0);
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_volume_claimed_in_a_later_epoch_is_not_plugged_and_the_guest_keeps_running() {
    let Some(fixture) = start_fixture().await else {
        return;
    };
    record_owner_in_epoch(&fixture, RIVAL_EPOCH, MIB).await;
    assign_running(&fixture, 1, Vec::new());
    wait_for_report(&fixture, 1, |_| true).await;
    assign_running(&fixture, 2, vec![volume_in_epoch(RIVAL_EPOCH - 1, MIB)]);
    let report = wait_for_report(&fixture, 2, |report| !report.volumes.is_empty()).await;
    assert!(!report.volumes[0].plugged);
    assert!(
        report.volumes[0]
            .trouble
            .contains("epoch 9, which is later than 8"),
        "{report:?}"
    );
    assert_eq!(fixture.host.disks(&id()), []);
    fixture.stop_agent().await;
}

/// Starts an agent on its own runtime, so that the test can kill it at any await point.
async fn start_agent_on_own_runtime(fixture: &mut AgentFixture) -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let dir = fixture.dir.path().to_owned();
    let host = fixture.host.clone();
    let starting = runtime.spawn(async move { start_node(&dir, &host).await });
    (fixture.node, fixture.tasks) = starting.await.unwrap();
    runtime
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_agent_at_any_fail_point_leaves_the_volume_plugged_at_most_once() {
    for point in [
        "agent.volume.claimed",
        "agent.volume.made",
        "agent.volume.plugged",
        "agent.volume.grown.live",
        "agent.volume.unplugging",
    ] {
        let Some(mut fixture) = start_fixture().await else {
            return;
        };
        fixture.stop_agent().await;
        let first_runtime = start_agent_on_own_runtime(&mut fixture).await;
        {
            // Enter the agent's runtime, so that the VM's task is spawned on it too.
            let _runtime_guard = first_runtime.enter();
            assign_running(&fixture, 1, Vec::new());
        }
        wait_for_report(&fixture, 1, |_| true).await;

        // The fail point `unplugging` is reached by detaching the volume, so attach it first. All others are
        // reached by attaching it.
        let interrupts_detach = point.ends_with("unplugging");
        if interrupts_detach {
            assign_running(&fixture, 2, vec![attached_volume(MIB)]);
            wait_for_report(&fixture, 2, has_plugged_volume).await;
        }

        // The VM's task hangs at the armed fail point. Shutting down the runtime then kills the agent.
        let reached = fixture.node.fail_points.arm(point);
        let next_volumes = if interrupts_detach {
            Vec::new()
        } else {
            vec![attached_volume(MIB)]
        };
        assign_running(&fixture, 3, next_volumes);
        let reached = tokio::time::timeout(std::time::Duration::from_secs(20), reached).await;
        assert!(matches!(reached, Ok(Ok(()))), "`{point}` was not reached");
        first_runtime.shutdown_background();

        // The next agent must be able to attach and to detach the volume, without restarting the guest.
        let second_runtime = start_agent_on_own_runtime(&mut fixture).await;
        assign_running(&fixture, 4, vec![attached_volume(MIB)]);
        wait_for_report(&fixture, 4, has_plugged_volume).await;
        assert_eq!(fixture.host.disks(&id()), [disk()], "{point}");
        assign_running(&fixture, 5, Vec::new());
        wait_for_report(&fixture, 5, has_no_volumes).await;
        assert_eq!(fixture.host.disks(&id()), Vec::new(), "{point}");
        assert_eq!(fixture.host.starts(), 1, "{point}");
        fixture.stop_agent().await;
        second_runtime.shutdown_background();
    }
}

#[tokio::test]
async fn the_reconciler_creates_grows_and_deletes_a_detached_volume() {
    let Some(fixture) = start_fixture().await else {
        return;
    };
    let reconciler = Arc::new(VolumeReconciler::new(fixture.node.clone()));
    let submit = |task: VolumeTask| {
        let work = VolumeWork {
            tasks: vec![task],
            ..Default::default()
        };
        reconciler.apply(work);
    };
    let wait_for_result = async |generation: u64| {
        let mut changed = reconciler.subscribe();
        let waiting = async {
            loop {
                let results = reconciler.results();
                if let Some(result) = results.values().find(|result| result.generation == generation) {
                    return result.clone();
                }
                changed.changed().await.unwrap();
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), waiting)
            .await
            .unwrap()
    };

    // Create the volume, then grow it.
    submit(VolumeTask {
        volume: Some(volume_in_epoch(1, 2 * MIB)),
        generation: 1,
        delete: false,
    });
    assert_eq!(wait_for_result(1).await.size_bytes, 2 * MIB);
    submit(VolumeTask {
        volume: Some(volume_in_epoch(2, 4 * MIB)),
        generation: 2,
        delete: false,
    });
    assert_eq!(wait_for_result(2).await.size_bytes, 4 * MIB);

    // A deletion fails in a stale epoch, and succeeds in a later one.
    submit(VolumeTask {
        volume: Some(volume_in_epoch(1, 4 * MIB)),
        generation: 3,
        delete: true,
    });
    assert!(wait_for_result(3).await.trouble.contains("which is later than 1"));
    submit(VolumeTask {
        volume: Some(volume_in_epoch(3, 4 * MIB)),
        generation: 4,
        delete: true,
    });
    let deletion = wait_for_result(4).await;
    assert!(deletion.gone, "{deletion:?}");
    assert!(deletion.trouble.is_empty(), "{deletion:?}");

    // A full update without tasks withdraws the request, and with it the result.
    reconciler.apply(VolumeWork {
        full: true,
        ..VolumeWork::default()
    });
    assert!(reconciler.results().is_empty());
    assert_eq!(
        std::fs::read_dir(fixture.dir.path().join("volumes"))
            .unwrap()
            .count(),
        0
    );
    fixture.stop_agent().await;
}
