//! Tests of which real disk files a VM's task changes and which it must preserve. The VM is never started.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use plasmavmc_client::agent::{
    Assignment, DiskPlan, MigrateIn, Observed, Power, Rollback, SnapshotGoal, SnapshotPlan, SnapshotSpec,
    SnapshotStatus, TransferRequest, VmState,
};
use plasmavmc_hypervisor::fake::FakeHost;
use plasmavmc_hypervisor::kvm::volume_file;

use crate::command::Command;
use crate::journal::{HeldMove, Progress};
use crate::transfer::{LeaseCommand, Loan, TransferError};
use crate::vm_tests::{World, id, node_with_disks, wanted};

const SNAPSHOT: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

/// Creates a node that has a VM's root disk but no assignment for that VM yet.
async fn with_root_disk() -> (World, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let root = dir.path().join("vms/vm-1/disk.qcow2");
    fs::create_dir(root.parent().unwrap()).unwrap();
    volume_file::empty(&root, 1 << 20).await.unwrap();
    (
        World {
            dir,
            host: FakeHost::new(),
            tasks: node.tasks.clone(),
            node,
        },
        root,
    )
}

fn stopped(generation: u64) -> Assignment {
    Assignment {
        generation,
        disks: Some(DiskPlan {
            files: vec!["root".to_owned()],
            ..DiskPlan::default()
        }),
        ..wanted(Power::OffForced)
    }
}

fn with_snapshot(generation: u64, goal: SnapshotGoal, rollback: Option<&str>) -> Assignment {
    let snapshot = SnapshotSpec {
        id: SNAPSHOT.to_owned(),
        goal: goal.into(),
        ..SnapshotSpec::default()
    };
    let rollback = rollback.map(|id| Rollback {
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

async fn apply(world: &World, assignment: Assignment) -> Observed {
    let generation = assignment.generation;
    world.assign(assignment).unwrap();
    world
        .observed_with(VmState::Stopped, |seen| seen.observed_generation == generation)
        .await
}

fn snapshot_status(seen: Observed) -> SnapshotStatus {
    seen.snapshots.unwrap().snapshots[0].status()
}

#[tokio::test]
async fn a_rollback_happens_once_and_a_lost_root_disk_is_not_created_again() {
    let (mut world, root) = with_root_disk().await;
    let seen = apply(&world, with_snapshot(1, SnapshotGoal::Keep, None)).await;
    assert_eq!(
        snapshot_status(seen),
        SnapshotStatus::Failed,
        "a lost snapshot must not be recreated"
    );
    apply(&world, stopped(2)).await;
    let seen = apply(&world, with_snapshot(3, SnapshotGoal::Create, None)).await;
    assert_eq!(snapshot_status(seen), SnapshotStatus::Ready);

    for (generation, rollback, is_new) in [(4, "first", true), (5, "first", false), (6, "second", true)] {
        // Keeping the file open prevents its inode number from being reused.
        let before = fs::File::open(&root).unwrap();
        world.stop_agent().await;
        world.node = node_with_disks(world.dir.path()).await;
        world.tasks = world.node.tasks.clone();
        apply(
            &world,
            with_snapshot(generation, SnapshotGoal::Keep, Some(rollback)),
        )
        .await;
        assert_eq!(
            before.metadata().unwrap().ino() != root.metadata().unwrap().ino(),
            is_new,
            "generation {generation}"
        );
    }
    world.stop_agent().await;

    let (world, root) = with_root_disk().await;
    fs::remove_file(&root).unwrap();
    let seen = apply(&world, with_snapshot(1, SnapshotGoal::Create, None)).await;
    assert_eq!(snapshot_status(seen), SnapshotStatus::Failed);
    world
        .assign(Assignment {
            power: Power::On.into(),
            ..stopped(2)
        })
        .unwrap();
    let seen = world.observed(VmState::Failed).await;
    assert!(seen.reason.contains("is missing") && !root.exists(), "{seen:?}");
    world.stop_agent().await;
}

#[tokio::test]
async fn a_moved_root_disk_goes_only_after_its_own_move_was_committed() {
    for (committed, is_kept) in [("", true), ("earlier", true), ("current", false)] {
        let (world, root) = with_root_disk().await;
        let held = HeldMove {
            id: "current".to_owned(),
            generation: 1,
            is_root: true,
        };
        world
            .node
            .vms
            .save_progress(
                &id(),
                &Progress {
                    held_move: Some(held),
                    ..Progress::default()
                },
            )
            .unwrap();
        let disks = DiskPlan {
            moved: committed.to_owned(),
            ..DiskPlan::default()
        };
        apply(
            &world,
            Assignment {
                disks: Some(disks),
                ..stopped(2)
            },
        )
        .await;
        assert_eq!(root.exists(), is_kept, "`{committed}` was committed");
        world.stop_agent().await;
    }
}

#[tokio::test]
async fn a_copy_in_the_way_of_a_migration_or_a_promotion_goes_to_the_trash() {
    for is_migration in [true, false] {
        let (world, _) = with_root_disk().await;
        if is_migration {
            world
                .assign(Assignment {
                    migrate_in: Some(MigrateIn::default()),
                    ..stopped(1)
                })
                .unwrap();
            world.observed(VmState::Preparing).await;
        } else {
            let replica = world.dir.path().join("vms/.replicas/replica");
            let run = r#"{"checkpoint": "", "taken_at_ms": 1, "generation": 1, "request": 0, "disks": []}"#;
            fs::create_dir_all(&replica).unwrap();
            let record =
                format!(r#"{{"run": {run}, "sent_bytes": 0, "duration_ms": 0, "state_files": {{}}}}"#);
            fs::write(replica.join("replica.json"), record).unwrap();
            let disks = DiskPlan {
                promote: "replica".to_owned(),
                ..DiskPlan::default()
            };
            apply(
                &world,
                Assignment {
                    disks: Some(disks),
                    ..stopped(1)
                },
            )
            .await;
        }
        let entry = fs::read_dir(world.dir.path().join("vms/.trash"))
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path();
        assert!(entry.join("disk.qcow2").exists() && entry.extension().unwrap() == "superseded");
        world.stop_agent().await;
    }
}

/// Requests an export lease on the disks, without retrying.
async fn borrow_disks(world: &World, epoch: u64, generation: u64) -> Result<Loan, TransferError> {
    let (commands, _) = world.node.vms.task(&id()).unwrap();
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
async fn disks_have_one_borrower_at_a_time_and_only_under_an_applied_assignment() {
    let (world, _) = with_root_disk().await;
    apply(&world, stopped(1)).await;
    for (epoch, generation) in [(6, 1), (5, 2)] {
        let early = borrow_disks(&world, epoch, generation).await;
        assert!(matches!(early, Err(TransferError::Busy(_))), "{early:?}");
    }

    let loan = borrow_disks(&world, 5, 1).await.unwrap();
    let second = borrow_disks(&world, 5, 1).await;
    assert!(matches!(second, Err(TransferError::Busy(_))), "{second:?}");
    assert!(!loan.cancelled.is_cancelled());

    drop(loan);
    drop(borrow_disks(&world, 5, 1).await.unwrap());
    world.stop_agent().await;
}
