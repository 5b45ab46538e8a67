//! Tests of when a disk may be created, moved or retired, and when it counts as lost. They call single steps
//! of the VM's task without running it.
//!
//! An *assignment* is the control plane's desired state of the VM. Its *generation* counts changes, and its
//! *epoch* rises when the VM changes node. After a restart, the agent has only the assignment from its
//! journal, which may be outdated. It is *confirmed* once the control plane has sent it again.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plasmavmc_client::agent::{Assignment, DiskPlan, MigrateIn, MoveDisk, Power, Volume};
use plasmavmc_hypervisor::kvm::{state_files, volume_file};
use tokio::sync::{mpsc, watch};

use super::VmTask;
use crate::console::Console;
use crate::firmware_state::expect_state_reset;
use crate::journal::{Entry, HeldMove, Incoming};
use crate::node::Node;
use crate::vm_table::Mailbox;
use crate::vm_tests::{id, node_with_disks, vm_assignment};

const VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
const OTHER_VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e";
const TPM_STATE: &str = "tpm2-00.permall";

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The disks exist, or may be created.
    Usable,
    /// A disk is absent, and may not be created on the strength of this assignment.
    Unconfirmed,
    /// A disk that once existed is lost or damaged.
    Missing,
}

/// Creates a VM task as it is after an agent restart, before the control plane has sent the assignment again.
fn recovered_task(node: &Arc<Node>, assignment: &Assignment) -> VmTask {
    let mailbox = Mailbox {
        id: id(),
        entry: Entry::default(),
        desired: watch::channel(assignment.clone()).1,
        commands: mpsc::channel(1).1,
        console: Console::default(),
        shutting_down: false,
    };
    VmTask::new(node.clone(), mailbox)
}

/// Delivers the assignment as the control plane does.
fn confirm(node: &Node, assignment: &Assignment) {
    node.vms.assign(assignment.clone(), &node.observations).unwrap();
}

fn inspect(task: &mut VmTask, assignment: &Assignment) -> Verdict {
    let hypervisor = task.hypervisor(assignment).unwrap();
    task.inspect_disks(assignment, &*hypervisor);
    let verdict = if task.presence.missing().is_some() {
        Verdict::Missing
    } else if task.presence.is_disk_creation_unconfirmed() {
        Verdict::Unconfirmed
    } else {
        Verdict::Usable
    };
    assert_eq!(task.presence.check().is_ok(), verdict == Verdict::Usable);
    verdict
}

async fn create_root(data_dir: &Path) -> PathBuf {
    let root = data_dir.join("vms/vm-1/disk.qcow2");
    fs::create_dir_all(root.parent().unwrap()).unwrap();
    volume_file::create_empty(&root, 1 << 20).await.unwrap();
    root
}

fn new_volume(volume_id: &str) -> Volume {
    Volume {
        volume_id: volume_id.to_owned(),
        class: "local".to_owned(),
        epoch: 1,
        size_bytes: 1 << 20,
        ..Volume::default()
    }
}

fn with_volumes(boot_volume: Option<Volume>, volumes: Vec<Volume>) -> Assignment {
    let mut assignment = vm_assignment(Power::On);
    let spec = assignment.spec.as_mut().unwrap();
    spec.boot_volume = boot_volume;
    spec.volumes = volumes;
    assignment
}

#[tokio::test]
async fn a_root_disk_is_created_only_from_the_latest_confirmed_assignment() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let latest = Assignment {
        generation: 2,
        ..vm_assignment(Power::On)
    };
    let earlier = vm_assignment(Power::On);
    let mut task = recovered_task(&node, &latest);
    assert_eq!(inspect(&mut task, &latest), Verdict::Unconfirmed);
    confirm(&node, &latest);
    assert_eq!(inspect(&mut task, &earlier), Verdict::Unconfirmed);
    assert_eq!(inspect(&mut task, &latest), Verdict::Usable);
}

#[tokio::test]
async fn only_a_volume_that_would_be_created_waits_for_confirmation() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    create_root(dir.path()).await;
    let present = new_volume(VOLUME);
    let absent = new_volume(OTHER_VOLUME);
    node.volumes.prepare(&present, None).await.unwrap();
    // Each case is a boot volume and the other volumes. No assignment is confirmed yet.
    let cases = [
        (with_volumes(None, vec![]), Verdict::Usable),
        (with_volumes(None, vec![present.clone()]), Verdict::Usable),
        (with_volumes(Some(present.clone()), vec![]), Verdict::Usable),
        (with_volumes(Some(absent.clone()), vec![]), Verdict::Unconfirmed),
        (with_volumes(None, vec![absent, present]), Verdict::Unconfirmed),
    ];
    for (assignment, expected) in &cases {
        let mut task = recovered_task(&node, assignment);
        assert_eq!(inspect(&mut task, assignment), *expected, "{assignment:?}");
    }

    // Once the assignment is confirmed, the absent volume may be created.
    for (assignment, _) in &cases {
        confirm(&node, assignment);
        let mut task = recovered_task(&node, assignment);
        assert_eq!(inspect(&mut task, assignment), Verdict::Usable, "{assignment:?}");
    }
}

#[tokio::test]
async fn a_root_disk_is_missing_even_before_the_control_plane_has_listed_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let assignment = vm_assignment(Power::On);
    confirm(&node, &assignment);
    let mut task = recovered_task(&node, &assignment);
    let root = create_root(dir.path()).await;
    // The assignment lists no files, but the task remembers the disk from this inspection.
    assert_eq!(inspect(&mut task, &assignment), Verdict::Usable);
    fs::write(&root, "damaged").unwrap();
    assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);
    fs::remove_file(&root).unwrap();
    assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);
    let report = task.presence.report(&assignment).unwrap();
    assert_eq!(report.files, ["root"]);
    assert!(report.missing_disks.unwrap().own_files);

    // The report is valid only in the epoch of the inspection.
    let next_epoch = Assignment {
        epoch: assignment.epoch + 1,
        ..vm_assignment(Power::On)
    };
    assert!(task.presence.report(&next_epoch).is_none());
}

#[tokio::test]
async fn a_truncated_disk_is_not_exported_even_where_a_missing_one_is() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let assignment = vm_assignment(Power::On);
    confirm(&node, &assignment);
    let mut task = recovered_task(&node, &assignment);
    let root = create_root(dir.path()).await;
    assert_eq!(inspect(&mut task, &assignment), Verdict::Usable);

    let file = fs::File::options().write(true).open(&root).unwrap();
    for length in [file.metadata().unwrap().len() / 2, 0] {
        file.set_len(length).unwrap();
        assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);
        assert!(task.presence.check_undamaged(None).is_err(), "{length} bytes");
        task.presence.check_undamaged(Some(VOLUME)).unwrap();
    }

    fs::remove_file(&root).unwrap();
    assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);
    task.presence.check_undamaged(None).unwrap();
}

#[tokio::test]
async fn a_lost_volume_is_reported_by_its_id() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    create_root(dir.path()).await;
    node.volumes.prepare(&new_volume(VOLUME), None).await.unwrap();
    // The control plane says that both volumes exist, but only the first was created.
    let [present, lost] = [VOLUME, OTHER_VOLUME].map(|volume_id| Volume {
        exists: true,
        ..new_volume(volume_id)
    });
    for assignment in [
        with_volumes(Some(lost.clone()), vec![present.clone()]),
        with_volumes(None, vec![present, lost]),
    ] {
        confirm(&node, &assignment);
        let mut task = recovered_task(&node, &assignment);
        assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);
        let missing = task.presence.report(&assignment).unwrap().missing_disks.unwrap();
        assert_eq!(missing.volume_ids, [OTHER_VOLUME]);
        assert!(!missing.own_files);
    }
}

#[tokio::test]
async fn a_reset_allows_absent_firmware_state_only_until_there_is_new_state() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let root = create_root(dir.path()).await;
    let directory = root.parent().unwrap();
    let mut assignment = Assignment {
        disks: Some(DiskPlan {
            files: vec![TPM_STATE.to_owned()],
            ..DiskPlan::default()
        }),
        ..vm_assignment(Power::On)
    };
    assignment.spec.as_mut().unwrap().settings_json = r#"{"tpm":true}"#.to_owned();
    // The assignment lists TPM state that the directory lacks.
    let mut task = recovered_task(&node, &assignment);
    assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);

    // The reset marker excuses the absent state, and does so in the second inspection too.
    expect_state_reset(directory).unwrap();
    for _ in 0..2 {
        assert_eq!(inspect(&mut task, &assignment), Verdict::Usable);
        assert_eq!(task.presence.report(&assignment).unwrap().files, ["root"]);
    }

    // New state ends the excuse, so losing it again is an error.
    state_files::write(directory, TPM_STATE, b"keys").unwrap();
    assert_eq!(inspect(&mut task, &assignment), Verdict::Usable);
    state_files::clear(directory).unwrap();
    assert_eq!(inspect(&mut task, &assignment), Verdict::Missing);
}

fn assignment_with_move(generation: u64) -> Assignment {
    let plan = MoveDisk {
        id: "move".to_owned(),
        ..MoveDisk::default()
    };
    Assignment {
        generation,
        disks: Some(DiskPlan {
            moving: Some(plan),
            ..DiskPlan::default()
        }),
        ..vm_assignment(Power::Off)
    }
}

/// Returns whether the task attempts the move. The move has no target, so an attempt fails immediately.
async fn attempts_move(task: &mut VmTask, assignment: &Assignment) -> bool {
    let hypervisor = task.hypervisor(assignment).unwrap();
    task.inspect_disks(assignment, &*hypervisor);
    Box::pin(task.advance_move(assignment, &*hypervisor))
        .await
        .is_some()
}

#[tokio::test]
async fn a_move_is_attempted_once_and_only_from_a_confirmed_assignment() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let root = create_root(dir.path()).await;
    let latest = assignment_with_move(2);
    // The assignment is not confirmed yet.
    assert!(!attempts_move(&mut recovered_task(&node, &latest), &latest).await);

    // Without the root disk, only the latest assignment may create one, so an earlier one starts no move.
    confirm(&node, &latest);
    fs::remove_file(root).unwrap();
    let mut task = recovered_task(&node, &latest);
    assert!(!attempts_move(&mut task, &assignment_with_move(1)).await);

    // The latest assignment starts the move, but only once.
    assert!(attempts_move(&mut task, &latest).await);
    assert!(!attempts_move(&mut task, &latest).await);
}

#[tokio::test]
async fn a_held_move_is_decided_only_by_a_later_assignment_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let without_move = |generation| Assignment {
        generation,
        ..vm_assignment(Power::Off)
    };
    // A move is held when its copy is complete and awaits the control plane's decision. The move below has
    // been held since generation 2.
    for (assignment, is_held) in [
        (without_move(2), true),
        (assignment_with_move(3), true),
        (without_move(3), false),
    ] {
        let mut task = recovered_task(&node, &assignment);
        task.progress.held_move = Some(HeldMove {
            id: "move".to_owned(),
            generation: 2,
            is_root: true,
        });
        let hypervisor = task.hypervisor(&assignment).unwrap();
        let next = Box::pin(task.resolve_disk_move(&assignment, &*hypervisor))
            .await
            .unwrap();
        // `Some` means that the task keeps waiting.
        assert_eq!(next.is_some(), is_held, "{assignment:?}");
        assert_eq!(task.progress.held_move.is_some(), is_held, "{assignment:?}");
    }
}

#[tokio::test]
async fn an_incoming_migration_keeps_only_a_disk_received_in_its_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let root = create_root(dir.path()).await;
    let assignment = Assignment {
        migrate_in: Some(MigrateIn::default()),
        ..vm_assignment(Power::On)
    };
    for (epoch, is_kept) in [(assignment.epoch, true), (assignment.epoch - 1, false)] {
        let mut task = recovered_task(&node, &assignment);
        // The journal says that the disk arrived in `epoch`, and that the guest has not resumed.
        task.progress.incoming = Some(Incoming {
            epoch,
            at_ms: Some(1),
            paused_ms: None,
        });
        let hypervisor = task.hypervisor(&assignment).unwrap();
        Box::pin(task.reconcile_trash(&assignment, &*hypervisor))
            .await
            .unwrap();
        assert_eq!(root.exists(), is_kept, "arrived in epoch {epoch}");
    }
}
