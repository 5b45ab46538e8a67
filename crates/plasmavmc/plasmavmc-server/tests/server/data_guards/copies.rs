//! Tests of which copy of a disk is authoritative after replication, failover, migration, moves and deletion.

use chainfire_client::Op;
use hearth_types::Name;
use plasmavmc_client::agent::{ReplicaState, SnapshotReport, SnapshotSeen, SnapshotStatus, StorageReport};
use plasmavmc_client::guard;
use plasmavmc_client::trash::TrashReason;
use plasmavmc_core::storage::{Location, Move};
use plasmavmc_core::{MigrationReport, StorageClass};
use plasmavmc_store::records::{ObservedRecord, Replication, VmRecord};
use plasmavmc_store::storage::{Task, TaskRecord, tasks_of};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::volume::attached::ReportedVolumes;
use plasmavmc_store::{Stored, keys};
use plasmavmc_vms::volume::replica::check_replica_not_last_copy;
use serde_json::{Value, json};
use uuid::Uuid;

use super::compares::migration;
use super::{IMAGE, StoreFixture, VM, VOLUME, attached_volume, healthy_node, lost_node, record, vm, volume};

/// Returns changes to a VM record that say that its last replication, in generation 5, copied `disks` to the
/// healthy node.
pub(super) fn replicated(disks: &Value) -> Value {
    let mut replication = json!(Replication::new(healthy_node(), 60));
    replication["last"] = json!({
        "taken_at_ms": 1, "generation": 5, "request": 0, "disks": disks, "state_files": [], "sent_bytes": 0, "duration_ms": 0,
    });
    json!({"disks": {"replication": replication}})
}

fn with_local_volume(changes: &Value, attached_in_generation: u64) -> VmRecord {
    let mut vm = vm(changes);
    vm.volumes
        .push(attached_volume(StorageClass::Local).to_vm_volume(attached_in_generation, false));
    vm
}

pub(super) fn with_snapshot(state: &str) -> Value {
    let entry = json!({"id": Uuid::nil(), "name": "s", "state": state, "consistent": true, "volumes": [VOLUME], "size_bytes": 0});
    json!({"snapshots": {"entries": [entry], "clones": []}})
}

pub(super) fn observed(changes: &Value) -> ObservedRecord {
    let base = json!({
        "version": 1, "epoch": 3, "generation": 5, "phase": "stopped", "reason": "", "reporter": "agent", "seq": 1, "pid": 0,
        "started_at_ms": 0, "accelerator": "tcg", "accepted_at_ms": 0,
    });
    record(base, changes)
}

#[test]
fn ha_does_not_restart_a_vm_elsewhere_if_data_would_be_left_behind() {
    let volume = VOLUME.to_string();
    let complete = replicated(&json!({"root": "", &volume: ""}));

    // The flags say whether the VM waits for its node after a crash, and after a planned shutdown.
    for (case, vm, waits, waits_after_shutdown) in [
        ("a scratch disk", vm(&json!({})), false, true),
        ("a complete replica", with_local_volume(&complete, 5), false, true),
        ("a local volume", with_local_volume(&json!({}), 5), true, true),
        (
            "protection",
            vm(&json!({"settings": {"deletion_protection": true}})),
            true,
            true,
        ),
        ("a snapshot", vm(&with_snapshot("ready")), true, true),
        (
            "an unfinished snapshot",
            vm(&with_snapshot("creating")),
            true,
            true,
        ),
        ("a deleted snapshot", vm(&with_snapshot("deleting")), false, true),
        ("no image", vm(&json!({"image": null})), true, true),
        (
            "a replica without the root disk",
            with_local_volume(&replicated(&json!({&volume: ""})), 5),
            true,
            true,
        ),
        (
            "a replica without the volume",
            with_local_volume(&replicated(&json!({"root": ""})), 5),
            true,
            true,
        ),
        (
            "a replica from before the attachment",
            with_local_volume(&complete, 6),
            true,
            true,
        ),
        (
            "a replica in another pool",
            with_local_volume(&replicated(&json!({"root": "", &volume: "ssd"})), 5),
            true,
            true,
        ),
    ] {
        assert_eq!(vm.failover_blocker(false).is_some(), waits, "{case}");
        assert_eq!(
            vm.failover_blocker(true).is_some(),
            waits_after_shutdown,
            "{case}"
        );
    }
}

#[test]
fn vm_boots_only_from_a_replica_of_its_current_boot_disk() {
    let volume = VOLUME.to_string();
    for (disks, attached_in_generation, is_bootable) in [
        (json!({&volume: ""}), 5, true),
        (json!({&volume: ""}), 6, false),
        (json!({}), 5, false),
        // The root disk was converted to the volume after this replication.
        (json!({"root": "", &volume: ""}), 5, false),
    ] {
        let mut vm = with_local_volume(&replicated(&disks), attached_in_generation);
        vm.volumes[0].boot = true;
        assert_eq!(
            vm.bootable_replica().is_some(),
            is_bootable,
            "{disks}, {attached_in_generation}"
        );
    }
}

#[test]
fn a_vm_on_shared_storage_waits_for_its_tpm_state_after_a_planned_shutdown() {
    for has_tpm in [false, true] {
        let mut vm = vm(&json!({"settings": {"tpm": has_tpm}}));
        vm.volumes
            .push(attached_volume(StorageClass::Shared).to_vm_volume(1, false));
        vm.volumes[0].boot = true;
        assert_eq!(vm.failover_blocker(false), None);
        assert_eq!(vm.failover_blocker(true).is_some(), has_tpm);
    }
}

#[test]
fn a_replica_that_may_be_the_last_copy_is_kept() {
    let root_only = replicated(&json!({"root": ""}));
    let complete = replicated(&json!({"root": "", VOLUME.to_string(): ""}));
    for (changes, node_alive, missing, is_dispensable) in [
        (&complete, true, json!([]), true),
        (&complete, false, json!([]), false),
        (&complete, true, json!(["own_file"]), false),
        (&complete, true, json!([{"volume": VOLUME}]), false),
        (&root_only, true, json!([{"volume": VOLUME}]), true),
        (&root_only, true, json!([{"volume": VOLUME}, "own_file"]), false),
    ] {
        let report = observed(&json!({"disks": {"files": [], "missing": [], "missing_disks": missing}}));
        let view = VmView {
            record: Stored {
                value: with_local_volume(changes, 1),
                revision: 1,
            },
            observed: Some(Stored {
                value: report,
                revision: 1,
            }),
            node_alive,
        };
        assert_eq!(
            check_replica_not_last_copy(&view).is_ok(),
            is_dispensable,
            "{changes}, {node_alive}, {missing}"
        );
    }
}

impl StoreFixture {
    async fn fail_over(&self) -> bool {
        let to = self.node(&healthy_node()).await;
        match self
            .store
            .prepare_failover(&self.vm().await, &to, &to.alloc.value, None)
            .await
            .unwrap()
        {
            Some((_, change)) => self.commit(change).await,
            None => false,
        }
    }

    pub(super) async fn tasks(&self, node: &Name) -> Vec<TaskRecord> {
        let tasks = self
            .store
            .list_all::<TaskRecord>(&tasks_of(node.as_str()))
            .await
            .unwrap();
        tasks.into_iter().map(|task| task.value).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_or_migration_keeps_the_old_disks_and_fences_their_holder() {
    let records = StoreFixture::start().await;
    records.reset().await;
    records.put_vm_with_volume(StorageClass::Local, &json!({})).await;
    assert!(!records.fail_over().await, "the volume has no replica");

    let complete = replicated(&json!({"root": "", VOLUME.to_string(): ""}));
    records.put_vm_with_volume(StorageClass::Local, &complete).await;
    let mut superseded = plasmavmc_store::vm::migration::migration_eviction_record(&vm(&json!({})), 1);
    superseded.trash_item = Some(Uuid::nil());
    records
        .put(&keys::evicted(&healthy_node(), VM), &superseded)
        .await;
    assert!(
        !records.fail_over().await,
        "the target has not yet moved its older copy to the trash"
    );

    // The failover now succeeds, and the disks on the lost node go to the trash.
    records
        .store
        .delete_eviction_record(&healthy_node(), VM)
        .await
        .unwrap();
    assert!(records.fail_over().await);
    assert_eq!(records.vm().await.value.placement.epoch, 4);
    let item = records.store.trash(None).await.unwrap().remove(0).value;
    assert_eq!(item.reason, TrashReason::Superseded);
    assert_eq!(item.volumes.len(), 1);
    assert_eq!(
        records
            .store
            .evicted(&lost_node(), VM)
            .await
            .unwrap()
            .unwrap()
            .trash_item,
        Some(item.id)
    );
    let is_trashed = |task: &TaskRecord| matches!(task.task, Task::Discard { trash_item, .. } if trash_item == Some(item.id));
    assert!(records.tasks(&lost_node()).await.iter().any(is_trashed));

    // A migration completes only if the target is alive and can reach the volume.
    let report = MigrationReport {
        epoch: 4,
        address: String::new(),
        handed_over: true,
        downtime_ms: 0,
        sent_bytes: 0,
        remaining_bytes: 0,
        copied_volumes: 0,
        error: String::new(),
    };
    for (class, removed_key, is_moved) in [
        (StorageClass::Shared, None, true),
        (StorageClass::Local, None, false),
        (StorageClass::Shared, Some(keys::session(&healthy_node())), false),
        (
            StorageClass::Shared,
            Some(guard::lease_key(healthy_node().as_str())),
            false,
        ),
    ] {
        records.reset().await;
        records
            .put_vm_with_volume(class, &json!({"migration": migration()}))
            .await;
        records.write(removed_key.iter().map(Op::delete).collect()).await;
        let volume_epoch = records.volume().await.value.volume.epoch;
        records
            .store
            .apply_migration_report(&lost_node(), VM, &report, 0)
            .await
            .unwrap();
        let after = records.vm().await.value;
        assert_eq!(
            after.placement.node == healthy_node(),
            is_moved,
            "{class:?}, {removed_key:?}"
        );
        assert_eq!(after.next_epoch(), 5, "the migration's epoch is never reused");
        assert_eq!(records.volume().await.value.volume.epoch > volume_epoch, is_moved);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_receiver_of_the_current_task_confirms_a_copy() {
    let records = StoreFixture::start().await;
    let store = &records.store;
    records.reset().await;
    let mut moving = volume(StorageClass::Local);
    let to = Location {
        node: Some(healthy_node().to_string()),
        ..moving.volume.location()
    };
    let current = Move {
        id: "current".to_owned(),
        to,
        epoch: moving.volume.reserve_copy(),
        sender: lost_node().to_string(),
    };
    let aborted = Move {
        id: "aborted".to_owned(),
        ..current.clone()
    };
    moving.volume.moving = Some(Box::new(current.clone()));
    records.put_volume(&moving).await;

    // A move discards its source only after a successful report from its target.
    for (node, task, error, is_moved) in [
        (lost_node(), &current, "", false),
        (healthy_node(), &aborted, "", false),
        (healthy_node(), &current, "the disk is full", false),
        (healthy_node(), &current, "", true),
    ] {
        records.put_volume(&moving).await;
        records
            .write(vec![moving.move_task(task, node.as_str(), "").unwrap()])
            .await;
        let report = StorageReport {
            id: task.id.clone(),
            done: true,
            error: error.to_owned(),
            ..StorageReport::default()
        };
        store.apply_storage_report(&node, &report).await.unwrap();
        let is_discarded = |task: &TaskRecord| matches!(task.task, Task::Discard { .. });
        assert_eq!(
            records.tasks(&lost_node()).await.iter().any(is_discarded),
            is_moved,
            "{node}, {report:?}"
        );
        assert_eq!(
            records.volume().await.value.volume.location() == current.to,
            is_moved
        );
    }

    // The same holds for confirming a replica.
    let current = Replication::new(healthy_node(), 60);
    let former = Replication::new(healthy_node(), 60);
    let vm = vm(&json!({"disks": {"replication": current}}));
    records.put_vm(&vm).await;
    records
        .write(vec![
            current.keep_replica_op(&vm).unwrap(),
            former.keep_replica_op(&vm).unwrap(),
        ])
        .await;
    for (node, replication, error, is_confirmed) in [
        (lost_node(), &current, "", false),
        (healthy_node(), &former, "", false),
        (healthy_node(), &current, "the disk is full", false),
        (healthy_node(), &current, "", true),
    ] {
        let report = StorageReport {
            id: replication.id.clone(),
            vm_id: if node == lost_node() {
                VM.to_string()
            } else {
                String::new()
            },
            error: error.to_owned(),
            replica: Some(ReplicaState {
                disks: [("root".to_owned(), String::new())].into(),
                ..ReplicaState::default()
            }),
            ..StorageReport::default()
        };
        store.apply_storage_report(&node, &report).await.unwrap();
        assert_eq!(
            records.vm().await.value.complete_replica().is_some(),
            is_confirmed,
            "{node}, {report:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_report_removes_only_what_was_marked_for_deletion() {
    let records = StoreFixture::start().await;
    let store = &records.store;

    // A deleted VM takes only its own, unprotected root volume with it.
    for (is_owned_by_vm, is_protected, is_deleted) in
        [(true, false, true), (true, true, false), (false, false, false)]
    {
        records.reset().await;
        let mut volume = attached_volume(StorageClass::Shared);
        volume.volume.protected = is_protected;
        let mut vm = vm(&json!({"desired": "deleted", "disks": {"trash_item": Uuid::max()}}));
        vm.volumes.push(volume.to_vm_volume(1, false));
        vm.volumes[0].is_root_disk = is_owned_by_vm;
        records.put_vm(&vm).await;
        records.put_volume(&volume).await;
        let gone_report = observed(&json!({"phase": "gone"}));
        store
            .observe(&lost_node(), VM, &gone_report, &ReportedVolumes::default())
            .await
            .unwrap();
        let after = records.volume().await.value.volume;
        assert_eq!(after.vm(), None);
        assert_eq!(
            after.deleting, is_deleted,
            "own: {is_owned_by_vm}, protected: {is_protected}"
        );
        assert_eq!(after.trash_item, is_deleted.then(|| Uuid::max().to_string()));
    }

    // A file that a report omits stays in the VM's record.
    records.put_vm(&vm(&json!({"disks": {"files": ["root"]}}))).await;
    let without_root = observed(&json!({"disks": {"files": ["efivars.fd"], "missing": []}}));
    store
        .observe(&lost_node(), VM, &without_root, &ReportedVolumes::default())
        .await
        .unwrap();
    assert_eq!(
        json!(records.vm().await.value.disks.files),
        json!(["efivars.fd", "root"])
    );

    // A snapshot is removed only if its deletion was requested, and reported in the current epoch (3).
    let deleted = SnapshotSeen {
        id: Uuid::nil().to_string(),
        status: SnapshotStatus::Deleted.into(),
        ..SnapshotSeen::default()
    };
    let report = SnapshotReport {
        snapshots: vec![deleted],
        ..SnapshotReport::default()
    };
    for (state, epoch, is_kept) in [("ready", 3, true), ("deleting", 2, true), ("deleting", 3, false)] {
        records.put_vm(&vm(&with_snapshot(state))).await;
        store
            .apply_snapshot_report(&lost_node(), VM, epoch, &report, 0)
            .await
            .unwrap();
        let after = records.vm().await.value;
        assert_eq!(
            after.snapshots.entries.len(),
            usize::from(is_kept),
            "{state} in epoch {epoch}"
        );
        assert_eq!(after.check_detachable(VOLUME).is_err(), is_kept);
    }

    // An image is in use as a root disk, rescue disk or CD, and by a volume that is being created from it.
    let image = json!(vm(&json!({})).image);
    for (changes, is_used) in [
        (json!({"image": null}), false),
        (json!({}), true),
        (json!({"image": null, "rescue": image}), true),
        (json!({"image": null, "cdroms": {"0": image}}), true),
    ] {
        records.put_vm(&vm(&changes)).await;
        assert_eq!(
            store.find_vm_using_image(IMAGE).await.unwrap().is_some(),
            is_used,
            "{changes}"
        );
    }
    for is_created in [false, true] {
        let mut image_volume = volume(StorageClass::Local);
        image_volume.image = vm(&json!({})).image;
        image_volume.volume.provisioned = is_created;
        records.put_volume(&image_volume).await;
        assert_eq!(
            store.find_volume_awaiting_image(IMAGE).await.unwrap().is_some(),
            !is_created
        );
    }
}
