//! Tests of which real disk files a VM's task changes and which it must preserve. The VM is never started.
//!
//! An *assignment* is the control plane's desired state of the VM. Its *generation* counts changes, and its
//! *epoch* rises when the VM changes node.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use plasmavmc_client::agent::{
    Assignment, DiskPlan, MigrateIn, Observed, Power, Rebuild, Rollback, SnapshotGoal, SnapshotPlan,
    SnapshotSpec, SnapshotStatus, TransferRequest, TrashSource, VmState,
};
use plasmavmc_hypervisor::fake::FakeHost;
use plasmavmc_hypervisor::kvm::volume_file;

use crate::command::Command;
use crate::journal::{HeldMove, Progress};
use crate::transfer::{LeaseCommand, LeaseGrant, TransferError};
use crate::vm_tests::{AgentFixture, id, node_with_disks, vm_assignment};

const SNAPSHOT: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

/// Creates a node that has a VM's root disk but no assignment for that VM yet. Also returns the disk's path.
async fn with_root_disk() -> (AgentFixture, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let root = dir.path().join("vms/vm-1/disk.qcow2");
    fs::create_dir(root.parent().unwrap()).unwrap();
    volume_file::create_empty(&root, 1 << 20).await.unwrap();
    (
        AgentFixture {
            dir,
            host: FakeHost::new(),
            tasks: node.tasks.clone(),
            node,
        },
        root,
    )
}

/// Returns the assignment of a stopped VM whose root disk the control plane knows to have been created.
fn stopped(generation: u64) -> Assignment {
    Assignment {
        generation,
        disks: Some(DiskPlan {
            files: vec!["root".to_owned()],
            ..DiskPlan::default()
        }),
        ..vm_assignment(Power::OffForced)
    }
}

/// Returns the assignment of a stopped VM with one snapshot. `rollback_id` requests a rollback to it.
fn with_snapshot(generation: u64, goal: SnapshotGoal, rollback_id: Option<&str>) -> Assignment {
    let snapshot = SnapshotSpec {
        id: SNAPSHOT.to_owned(),
        goal: goal.into(),
        ..SnapshotSpec::default()
    };
    let rollback = rollback_id.map(|id| Rollback {
        id: id.to_owned(),
        snapshot_id: SNAPSHOT.to_owned(),
    });
    Assignment {
        snapshots: Some(SnapshotPlan {
            snapshots: vec![snapshot],
            rollback,
            clone_source: None,
        }),
        ..stopped(generation)
    }
}

/// Sends an assignment, and returns the VM's report once it has been applied.
async fn apply(fixture: &AgentFixture, assignment: Assignment) -> Observed {
    let generation = assignment.generation;
    fixture.assign(assignment).unwrap();
    fixture
        .wait_for_state_with(VmState::Stopped, |observed| {
            observed.observed_generation == generation
        })
        .await
}

fn snapshot_status(observed: Observed) -> SnapshotStatus {
    observed.snapshots.unwrap().snapshots[0].status()
}

#[tokio::test]
async fn a_rollback_happens_once_and_a_lost_root_disk_is_not_created_again() {
    check_rollback_happens_once().await;
    check_lost_root_disk_is_not_created_again().await;
}

async fn check_rollback_happens_once() {
    let (mut fixture, root) = with_root_disk().await;
    // The control plane asks to keep a snapshot that the disk does not have.
    let observed = apply(&fixture, with_snapshot(1, SnapshotGoal::Keep, None)).await;
    assert_eq!(
        snapshot_status(observed),
        SnapshotStatus::Failed,
        "a lost snapshot must not be recreated"
    );

    // Withdraw that snapshot, then create it.
    apply(&fixture, stopped(2)).await;
    let observed = apply(&fixture, with_snapshot(3, SnapshotGoal::Create, None)).await;
    assert_eq!(snapshot_status(observed), SnapshotStatus::Ready);

    // The agent restarts before each rollback request. A rollback replaces the disk's file, so a new inode
    // shows that it has happened.
    for (generation, rollback_id, is_replaced) in [
        (4, "first", true),
        // The restarted agent is sent the same rollback again.
        (5, "first", false),
        (6, "second", true),
    ] {
        // Keeping the file open prevents its inode number from being reused.
        let before = fs::File::open(&root).unwrap();
        fixture.stop_agent().await;
        fixture.node = node_with_disks(fixture.dir.path()).await;
        fixture.tasks = fixture.node.tasks.clone();
        apply(
            &fixture,
            with_snapshot(generation, SnapshotGoal::Keep, Some(rollback_id)),
        )
        .await;
        assert_eq!(
            before.metadata().unwrap().ino() != root.metadata().unwrap().ino(),
            is_replaced,
            "generation {generation}"
        );
    }
    fixture.stop_agent().await;
}

async fn check_lost_root_disk_is_not_created_again() {
    let (fixture, root) = with_root_disk().await;
    fs::remove_file(&root).unwrap();
    // Neither a snapshot nor a start may create a new disk in place of the lost one.
    let observed = apply(&fixture, with_snapshot(1, SnapshotGoal::Create, None)).await;
    assert_eq!(snapshot_status(observed), SnapshotStatus::Failed);
    fixture
        .assign(Assignment {
            power: Power::On.into(),
            ..stopped(2)
        })
        .unwrap();
    let observed = fixture.wait_for_state(VmState::Failed).await;
    assert!(observed.reason.contains("is missing"), "{observed:?}");
    assert!(!root.exists(), "{observed:?}");
    fixture.stop_agent().await;
}

#[tokio::test]
async fn a_moved_root_disk_is_removed_only_after_that_move_is_committed() {
    // The journal says that the move `current` has copied the root disk and awaits the control plane's
    // decision. The next assignment names the last committed move, which is empty if there is none.
    for (committed, is_kept) in [("", true), ("earlier", true), ("current", false)] {
        let (fixture, root) = with_root_disk().await;
        let held_move = HeldMove {
            id: "current".to_owned(),
            generation: 1,
            is_root: true,
        };
        let progress = Progress {
            held_move: Some(held_move),
            ..Progress::default()
        };
        fixture.node.vms.save_progress(&id(), &progress).unwrap();
        let disks = DiskPlan {
            moved: committed.to_owned(),
            ..DiskPlan::default()
        };
        apply(
            &fixture,
            Assignment {
                disks: Some(disks),
                ..stopped(2)
            },
        )
        .await;
        assert_eq!(root.exists(), is_kept, "`{committed}` was committed");
        fixture.stop_agent().await;
    }
}

#[tokio::test]
async fn a_rebuild_retires_the_old_root_disk_once_and_forgets_it() {
    let (fixture, root) = with_root_disk().await;
    apply(&fixture, stopped(1)).await;
    let item = uuid::Uuid::now_v7().to_string();
    for generation in [2, 3] {
        let mut assignment = stopped(generation);
        assignment.disks.as_mut().unwrap().rebuild = Some(Rebuild {
            trash_item: item.clone(),
            boot_volume: false,
        });
        apply(&fixture, assignment).await;
        assert!(!root.exists());
    }
    let trash = fixture.dir.path().join("vms/.trash");
    assert_eq!(fs::read_dir(&trash).unwrap().count(), 1);
    assert!(trash.join(format!("{item}.vm-1.replaced/disk.qcow2")).exists());

    // The new disk has yet to be created, which is no loss.
    let rebuilt = Assignment {
        disks: Some(DiskPlan::default()),
        ..stopped(4)
    };
    let report = apply(&fixture, rebuilt).await.disks.unwrap();
    assert!(report.files.is_empty() && report.missing.is_empty(), "{report:?}");
    fixture.stop_agent().await;
}

#[tokio::test]
async fn snapshots_leave_with_a_rebuilt_root_disk_and_return_with_it() {
    let (fixture, _) = with_root_disk().await;
    apply(&fixture, with_snapshot(1, SnapshotGoal::Create, None)).await;
    let status_with = async |generation, disks| {
        let assignment = Assignment {
            disks: Some(disks),
            ..with_snapshot(generation, SnapshotGoal::Keep, None)
        };
        let report = apply(&fixture, assignment).await.snapshots.unwrap();
        report.snapshots.first().map(|snapshot| snapshot.status())
    };
    let item = uuid::Uuid::now_v7().to_string();
    let rebuild = DiskPlan {
        rebuild: Some(Rebuild {
            trash_item: item.clone(),
            boot_volume: false,
        }),
        ..DiskPlan::default()
    };
    assert_eq!(status_with(2, rebuild).await, None);
    assert_eq!(
        status_with(3, DiskPlan::default()).await,
        Some(SnapshotStatus::Failed)
    );

    let restore = DiskPlan {
        restore: Some(TrashSource {
            entry: format!("{item}.vm-1.replaced"),
            replaced_item: uuid::Uuid::now_v7().to_string(),
        }),
        ..DiskPlan::default()
    };
    status_with(4, restore).await;
    let is_ready = |observed: &Observed| snapshot_status(observed.clone()) == SnapshotStatus::Ready;
    let has_snapshot = |observed: &Observed| {
        observed
            .snapshots
            .iter()
            .any(|report| !report.snapshots.is_empty())
    };
    apply(&fixture, with_snapshot(5, SnapshotGoal::Keep, None)).await;
    fixture
        .wait_for_state_with(VmState::Stopped, |observed| {
            has_snapshot(observed) && is_ready(observed)
        })
        .await;
    fixture.stop_agent().await;
}

async fn begin_incoming_migration(fixture: &AgentFixture) {
    let assignment = Assignment {
        migrate_in: Some(MigrateIn::default()),
        ..stopped(1)
    };
    fixture.assign(assignment).unwrap();
    fixture.wait_for_state(VmState::Preparing).await;
}

/// Writes the record of a complete replica without disks, and has the VM's task promote it, as in a failover.
async fn promote_replica(fixture: &AgentFixture) {
    let replica = fixture.dir.path().join("vms/.replicas/replica");
    let run = r#"{"checkpoint": "", "taken_at_ms": 1, "generation": 1, "request": 0, "disks": []}"#;
    fs::create_dir_all(&replica).unwrap();
    let record = format!(r#"{{"run": {run}, "sent_bytes": 0, "duration_ms": 0, "state_files": {{}}}}"#);
    fs::write(replica.join("replica.json"), record).unwrap();
    let disks = DiskPlan {
        promote: "replica".to_owned(),
        ..DiskPlan::default()
    };
    let assignment = Assignment {
        disks: Some(disks),
        ..stopped(1)
    };
    apply(fixture, assignment).await;
}

#[tokio::test]
async fn migration_and_promotion_move_an_existing_copy_to_the_trash() {
    for is_migration in [true, false] {
        let (fixture, _) = with_root_disk().await;
        if is_migration {
            begin_incoming_migration(&fixture).await;
        } else {
            promote_replica(&fixture).await;
        }
        // The name of a trash entry ends in the reason why it is there.
        let mut trash = fs::read_dir(fixture.dir.path().join("vms/.trash")).unwrap();
        let entry = trash.next().unwrap().unwrap().path();
        assert!(entry.join("disk.qcow2").exists());
        assert!(entry.extension().unwrap() == "superseded");
        fixture.stop_agent().await;
    }
}

/// Requests an export lease on the disks, without retrying.
async fn try_acquire_lease(
    fixture: &AgentFixture,
    epoch: u64,
    generation: u64,
) -> Result<LeaseGrant, TransferError> {
    let (commands, _) = fixture.node.vms.task(&id()).unwrap();
    let (done, reply) = tokio::sync::oneshot::channel();
    let request = TransferRequest {
        epoch,
        generation,
        ..TransferRequest::default()
    };
    let acquire = LeaseCommand::Acquire {
        request: Box::new(request),
        importing: false,
        done,
    };
    assert!(commands.send(Command::Lease(acquire)).await.is_ok());
    reply.await.unwrap()
}

#[tokio::test]
async fn a_disk_lease_is_exclusive_and_requires_an_applied_assignment() {
    let (fixture, _) = with_root_disk().await;
    let applied = stopped(1);
    apply(&fixture, applied.clone()).await;
    // A request that refers to an assignment which the task has not seen yet must wait.
    let later_epoch = (applied.epoch + 1, applied.generation);
    let later_generation = (applied.epoch, applied.generation + 1);
    for (epoch, generation) in [later_epoch, later_generation] {
        let too_early = try_acquire_lease(&fixture, epoch, generation).await;
        assert!(matches!(too_early, Err(TransferError::Busy(_))), "{too_early:?}");
    }

    // A second request neither succeeds nor revokes the first lease.
    let grant = try_acquire_lease(&fixture, applied.epoch, applied.generation)
        .await
        .unwrap();
    let second = try_acquire_lease(&fixture, applied.epoch, applied.generation).await;
    assert!(matches!(second, Err(TransferError::Busy(_))), "{second:?}");
    assert!(!grant.cancelled.is_cancelled());

    // Dropping the grant releases the lease.
    drop(grant);
    drop(
        try_acquire_lease(&fixture, applied.epoch, applied.generation)
            .await
            .unwrap(),
    );
    fixture.stop_agent().await;
}
