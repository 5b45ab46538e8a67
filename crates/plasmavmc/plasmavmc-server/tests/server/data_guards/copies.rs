//! Tests of which copy of a disk is authoritative after replication, failover, migration, moves and deletion.
//!
//! A generation counts a VM's changes, and an epoch its placements on a node. The test VM is in generation 5
//! and epoch 3. It is on the *lost node*, which has neither a session nor a fencing lease; the *healthy node*
//! has both. `vm` and `vm_report` build a default record, whose fields their JSON argument replaces.

use chainfire_client::Op;
use hearth_types::Name;
use plasmavmc_client::agent::{ReplicaState, SnapshotReport, SnapshotSeen, SnapshotStatus, StorageReport};
use plasmavmc_client::guard;
use plasmavmc_client::trash::TrashReason;
use plasmavmc_core::storage::{Location, Move};
use plasmavmc_core::{MigrationReport, StorageClass};
use plasmavmc_store::failover::LocalDisks;
use plasmavmc_store::records::{ObservedRecord, Replication, VmRecord};
use plasmavmc_store::storage::{Task, TaskRecord, tasks_of};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::volume::attached::ReportedVolumes;
use plasmavmc_store::{Stored, keys};
use plasmavmc_vms::volume::replica::check_replica_not_last_copy;
use serde_json::{Value, json};
use uuid::Uuid;

use super::compares::migration_to_healthy_node;
use super::{IMAGE, StoreFixture, VM, VOLUME, attached_volume, healthy_node, lost_node, record, vm, volume};

// The two values of the argument of `failover_blocker`.
const AFTER_CRASH: bool = false;
const AFTER_SHUTDOWN: bool = true;

const NOW_MS: i64 = 0;
const NO_ERROR: &str = "";
/// The name of a node's default storage pool.
const DEFAULT_POOL: &str = "";
/// The generation in which a VM is created.
const FIRST_GENERATION: u64 = 1;
const VM_EPOCH: u64 = 3;
const MIGRATION_EPOCH: u64 = 4;
const REPLICATED_GENERATION: u64 = 5;
const REPLICATION_INTERVAL_S: u32 = 60;
const SNAPSHOT_ID: Uuid = Uuid::nil();

/// Returns the record fields of a VM that was replicated to the healthy node in generation 5. `disks` maps
/// each copied disk, which is `root` or a volume's id, to its storage pool.
pub(super) fn replica_fields(disks: &Value) -> Value {
    let mut replication = json!(Replication::new(healthy_node(), REPLICATION_INTERVAL_S));
    replication["last"] = json!({
        "taken_at_ms": 1, "generation": REPLICATED_GENERATION, "request": 0, "disks": disks,
        "state_files": [], "sent_bytes": 0, "duration_ms": 0,
    });
    json!({"disks": {"replication": replication}})
}

fn vm_with_local_volume(changes: &Value, attached_in_generation: u64) -> VmRecord {
    let mut vm = vm(changes);
    vm.volumes
        .push(attached_volume(StorageClass::Local).new_attachment(attached_in_generation));
    vm
}

/// Returns the record fields of a VM with one snapshot, named `s`, that includes the test volume.
pub(super) fn snapshot_fields(state: &str) -> Value {
    let entry = json!({
        "id": SNAPSHOT_ID, "name": "s", "state": state, "consistent": true, "volumes": [VOLUME], "size_bytes": 0,
    });
    json!({"snapshots": {"entries": [entry], "clones": []}})
}

/// Returns a node's report that the VM is stopped in its current epoch and generation, modified by `changes`.
pub(super) fn vm_report(changes: &Value) -> ObservedRecord {
    let base = json!({
        "version": 1, "epoch": VM_EPOCH, "generation": 5, "phase": "stopped", "reason": "", "reporter": "agent", "seq": 1, "pid": 0,
        "started_at_ms": 0, "accelerator": "tcg", "accepted_at_ms": 0,
    });
    record(base, changes)
}

#[test]
fn ha_does_not_restart_a_vm_elsewhere_if_data_would_be_left_behind() {
    let volume = VOLUME.to_string();
    let complete = replica_fields(&json!({"root": DEFAULT_POOL, &volume: DEFAULT_POOL}));
    let without_root = replica_fields(&json!({&volume: DEFAULT_POOL}));
    let without_volume = replica_fields(&json!({"root": DEFAULT_POOL}));
    let in_another_pool = replica_fields(&json!({"root": DEFAULT_POOL, &volume: "ssd"}));

    // After a crash, some of these VMs restart elsewhere. After a planned shutdown, all wait for their node.
    // A scratch disk is a root disk that the new node may create again from the VM's image.
    let waits = true;
    let restarts = false;
    for (case, vm, waits_after_crash) in [
        ("a scratch disk", vm(&json!({})), restarts),
        (
            "a complete replica",
            vm_with_local_volume(&complete, REPLICATED_GENERATION),
            restarts,
        ),
        (
            "a local volume",
            vm_with_local_volume(&json!({}), REPLICATED_GENERATION),
            waits,
        ),
        (
            "protection",
            vm(&json!({"settings": {"deletion_protection": true}})),
            waits,
        ),
        ("a snapshot", vm(&snapshot_fields("ready")), waits),
        ("an unfinished snapshot", vm(&snapshot_fields("creating")), waits),
        ("a deleted snapshot", vm(&snapshot_fields("deleting")), restarts),
        ("no image", vm(&json!({"image": null})), waits),
        (
            "a replica without the root disk",
            vm_with_local_volume(&without_root, REPLICATED_GENERATION),
            waits,
        ),
        (
            "a replica without the volume",
            vm_with_local_volume(&without_volume, REPLICATED_GENERATION),
            waits,
        ),
        (
            "a replica from before the attachment",
            vm_with_local_volume(&complete, REPLICATED_GENERATION + 1),
            waits,
        ),
        (
            "a replica in another pool",
            vm_with_local_volume(&in_another_pool, REPLICATED_GENERATION),
            waits,
        ),
    ] {
        assert_eq!(
            vm.failover_blocker(AFTER_CRASH).is_some(),
            waits_after_crash,
            "{case}"
        );
        assert!(vm.failover_blocker(AFTER_SHUTDOWN).is_some(), "{case}");
    }
}

#[test]
fn vm_boots_only_from_a_replica_of_its_current_boot_disk() {
    let volume = VOLUME.to_string();
    for (disks, attached_in_generation, is_bootable) in [
        (json!({&volume: DEFAULT_POOL}), REPLICATED_GENERATION, true),
        // The volume was attached after the replication.
        (json!({&volume: DEFAULT_POOL}), REPLICATED_GENERATION + 1, false),
        // The volume was not copied.
        (json!({}), REPLICATED_GENERATION, false),
        // The root disk was converted to the volume after this replication.
        (
            json!({"root": DEFAULT_POOL, &volume: DEFAULT_POOL}),
            REPLICATED_GENERATION,
            false,
        ),
    ] {
        let mut vm = vm_with_local_volume(&replica_fields(&disks), attached_in_generation);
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
            .push(attached_volume(StorageClass::Shared).new_attachment(FIRST_GENERATION));
        vm.volumes[0].boot = true;
        assert_eq!(vm.failover_blocker(AFTER_CRASH), None);
        assert_eq!(vm.failover_blocker(AFTER_SHUTDOWN).is_some(), has_tpm);
    }
}

#[test]
fn a_replica_that_may_be_the_last_copy_is_kept() {
    let root_only = replica_fields(&json!({"root": DEFAULT_POOL}));
    let complete = replica_fields(&json!({"root": DEFAULT_POOL, VOLUME.to_string(): DEFAULT_POOL}));
    struct Case<'a> {
        /// The VM's record fields, which say what the replica contains.
        replica: &'a Value,
        node_alive: bool,
        /// The disks that the VM's node reports as lost. `own_file` is a file that is not a volume, such as
        /// the root disk.
        missing: Value,
        is_dispensable: bool,
    }
    let cases = [
        Case {
            replica: &complete,
            node_alive: true,
            missing: json!([]),
            is_dispensable: true,
        },
        // The VM's node is down, or has lost one of the VM's own files or its volume.
        Case {
            replica: &complete,
            node_alive: false,
            missing: json!([]),
            is_dispensable: false,
        },
        Case {
            replica: &complete,
            node_alive: true,
            missing: json!(["own_file"]),
            is_dispensable: false,
        },
        Case {
            replica: &complete,
            node_alive: true,
            missing: json!([{"volume": VOLUME}]),
            is_dispensable: false,
        },
        // A lost volume does not count if the replica lacks it too.
        Case {
            replica: &root_only,
            node_alive: true,
            missing: json!([{"volume": VOLUME}]),
            is_dispensable: true,
        },
        Case {
            replica: &root_only,
            node_alive: true,
            missing: json!([{"volume": VOLUME}, "own_file"]),
            is_dispensable: false,
        },
    ];
    for Case {
        replica,
        node_alive,
        missing,
        is_dispensable,
    } in cases
    {
        let report = vm_report(&json!({"disks": {"files": [], "missing": [], "missing_disks": missing}}));
        let view = VmView {
            record: Stored {
                value: vm_with_local_volume(replica, FIRST_GENERATION),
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
            "{replica}, {node_alive}, {missing}"
        );
    }
}

impl StoreFixture {
    /// Tries to fail the VM over to the healthy node. Returns whether that succeeded.
    async fn fail_over(&self) -> bool {
        let to = self.node(&healthy_node()).await;
        let vm = self.vm().await;
        let planned = self
            .store
            .prepare_failover(&vm, &to, &to.alloc.value, LocalDisks::Replaced)
            .await;
        let Some((_moved_vm, write_set)) = planned.unwrap() else {
            return false;
        };
        self.commit(write_set).await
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
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    check_failover(&fixture).await;
    check_migration(&fixture).await;
}

async fn check_failover(fixture: &StoreFixture) {
    fixture.put_vm_with_volume(StorageClass::Local, &json!({})).await;
    assert!(!fixture.fail_over().await, "the volume has no replica");

    // The VM now has a complete replica. However, the target has an outdated copy of the VM: an eviction
    // record, which tells a node to give up its copy, is waiting for it.
    let complete = replica_fields(&json!({"root": DEFAULT_POOL, VOLUME.to_string(): DEFAULT_POOL}));
    fixture.put_vm_with_volume(StorageClass::Local, &complete).await;
    let earlier_epoch = 1;
    let mut eviction =
        plasmavmc_store::vm::migration::migration_eviction_record(&vm(&json!({})), earlier_epoch);
    eviction.trash_item = Some(Uuid::nil());
    fixture.put(&keys::evicted(&healthy_node(), VM), &eviction).await;
    assert!(
        !fixture.fail_over().await,
        "the target has not yet moved its older copy to the trash"
    );

    let store = &fixture.store;
    store
        .delete_eviction_record(&healthy_node(), VM, earlier_epoch - 1)
        .await
        .unwrap();
    assert!(
        !fixture.fail_over().await,
        "the removal of an even older copy does not count"
    );

    // Without that record the failover succeeds, and the disks on the lost node go to the trash.
    fixture
        .store
        .delete_eviction_record(&healthy_node(), VM, earlier_epoch)
        .await
        .unwrap();
    assert!(fixture.fail_over().await);
    assert_eq!(fixture.vm().await.value.placement.epoch, VM_EPOCH + 1);
    let all_projects = None;
    let item = fixture.store.trash(all_projects).await.unwrap().remove(0).value;
    assert_eq!(item.reason, TrashReason::Superseded);
    assert_eq!(item.volumes.len(), 1);
    let lost_node_eviction = fixture.store.evicted(&lost_node(), VM).await.unwrap().unwrap();
    assert_eq!(lost_node_eviction.trash_item, Some(item.id));
    let is_trashed = |record: &TaskRecord| match record.task {
        Task::Discard { trash_item, .. } => trash_item == Some(item.id),
        _ => false,
    };
    assert!(fixture.tasks(&lost_node()).await.iter().any(is_trashed));
}

/// The source reports that it has handed the guest over. The migration then completes only if the target is
/// alive and can reach the volume. A target is dead if its session key or its lease key is missing.
async fn check_migration(fixture: &StoreFixture) {
    let report = MigrationReport {
        epoch: MIGRATION_EPOCH,
        address: String::new(),
        handed_over: true,
        downtime_ms: 0,
        sent_bytes: 0,
        remaining_bytes: 0,
        copied_volumes: 0,
        disk_bytes: 0,
        error: String::new(),
    };
    let session_key = keys::session(&healthy_node());
    let lease_key = guard::lease_key(healthy_node().as_str());
    for (class, deleted_keys, is_moved) in [
        (StorageClass::Shared, vec![], true),
        (StorageClass::Local, vec![], false),
        (StorageClass::Shared, vec![session_key], false),
        (StorageClass::Shared, vec![lease_key], false),
    ] {
        fixture.reset().await;
        fixture
            .put_vm_with_volume(class, &json!({"migration": migration_to_healthy_node()}))
            .await;
        fixture.write(deleted_keys.iter().map(Op::delete).collect()).await;
        let volume_epoch = fixture.volume().await.value.volume.epoch;
        fixture
            .store
            .apply_migration_report(&lost_node(), VM, &report, NOW_MS)
            .await
            .unwrap();
        let after = fixture.vm().await.value;
        assert_eq!(
            after.placement.node == healthy_node(),
            is_moved,
            "{class:?}, {deleted_keys:?}"
        );
        assert_eq!(
            after.next_epoch(),
            MIGRATION_EPOCH + 1,
            "the migration's epoch is never reused"
        );

        // A new epoch for the volume fences its former holder.
        assert_eq!(fixture.volume().await.value.volume.epoch > volume_epoch, is_moved);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_disks_become_the_replica_only_if_the_migration_reverses_the_replication() {
    const SEED: &str = "seed";
    let fixture = StoreFixture::start().await;
    let replicated = replica_fields(&json!({"root": DEFAULT_POOL}));
    let old_id = replicated["disks"]["replication"]["id"].as_str().unwrap();
    for (case, mut fields, error, is_reversed) in [
        ("a handover", replicated.clone(), NO_ERROR, true),
        ("an abort", replicated.clone(), "no room", false),
        ("a deleted replication", json!({}), NO_ERROR, false),
    ] {
        fixture.reset().await;
        fields["migration"] = json!(migration_to_healthy_node());
        fields["migration"]["reversed_replica"] = SEED.into();
        fixture.put_vm(&vm(&fields)).await;
        let report = MigrationReport {
            epoch: MIGRATION_EPOCH,
            handed_over: true,
            error: error.to_owned(),
            ..MigrationReport::default()
        };
        let store = &fixture.store;
        store
            .apply_migration_report(&lost_node(), VM, &report, NOW_MS)
            .await
            .unwrap();

        let is_deleted = async |node: Name, id: &str| {
            let tasks = store
                .list_all::<TaskRecord>(&tasks_of(node.as_str()))
                .await
                .unwrap();
            let task = tasks.into_iter().find(|task| task.value.id == id);
            task.map(|task| matches!(task.value.task, Task::DeleteReplica))
        };
        assert_eq!(is_deleted(lost_node(), SEED).await, Some(!is_reversed), "{case}");
        assert_eq!(
            is_deleted(healthy_node(), old_id).await,
            is_reversed.then_some(true),
            "{case}"
        );
        // The new replica does not count before its node has reported it, and an abort leaves the old one.
        let has_replica = fixture.vm().await.value.complete_replica().is_some();
        assert_eq!(has_replica, !error.is_empty(), "{case}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_receiver_of_the_current_task_confirms_a_copy() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    check_move_confirmation(&fixture).await;
    check_replica_confirmation(&fixture).await;
}

/// A move of a volume from the lost node to the healthy node discards the source only after the target has
/// reported success for the current move.
async fn check_move_confirmation(fixture: &StoreFixture) {
    let store = &fixture.store;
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
    fixture.put_volume(&moving).await;

    // Each row reports a move as done. Only the last has the right node, the right move and no error.
    let unknown_peer_address = "";
    for (node, disk_move, error, is_moved) in [
        (lost_node(), &current, NO_ERROR, false),
        (healthy_node(), &aborted, NO_ERROR, false),
        (healthy_node(), &current, "the disk is full", false),
        (healthy_node(), &current, NO_ERROR, true),
    ] {
        fixture.put_volume(&moving).await;
        fixture
            .write(vec![
                moving
                    .move_task(disk_move, node.as_str(), unknown_peer_address)
                    .unwrap(),
            ])
            .await;
        let report = StorageReport {
            id: disk_move.id.clone(),
            done: true,
            error: error.to_owned(),
            ..StorageReport::default()
        };
        store.apply_storage_report(&node, &report).await.unwrap();
        let is_discarded = |task: &TaskRecord| matches!(task.task, Task::Discard { .. });
        assert_eq!(
            fixture.tasks(&lost_node()).await.iter().any(is_discarded),
            is_moved,
            "{node}, {report:?}"
        );
        assert_eq!(
            fixture.volume().await.value.volume.location() == current.to,
            is_moved
        );
    }
}

/// A replica is complete only after a successful report from the target of the current replication.
async fn check_replica_confirmation(fixture: &StoreFixture) {
    let store = &fixture.store;
    // Each `Replication` gets a new id. Both have a task, but the VM's record names only the current one.
    let current = Replication::new(healthy_node(), REPLICATION_INTERVAL_S);
    let former = Replication::new(healthy_node(), REPLICATION_INTERVAL_S);
    let vm = vm(&json!({"disks": {"replication": current}}));
    fixture.put_vm(&vm).await;
    fixture
        .write(vec![
            current.keep_replica_op(&vm).unwrap(),
            former.keep_replica_op(&vm).unwrap(),
        ])
        .await;
    for (node, replication, error, is_confirmed) in [
        (lost_node(), &current, NO_ERROR, false),
        (healthy_node(), &former, NO_ERROR, false),
        (healthy_node(), &current, "the disk is full", false),
        (healthy_node(), &current, NO_ERROR, true),
    ] {
        // The VM's own node reports about the VM. The replica's node reports about its task, without a VM id.
        let vm_id = if node == lost_node() {
            VM.to_string()
        } else {
            String::new()
        };
        let report = StorageReport {
            id: replication.id.clone(),
            vm_id,
            error: error.to_owned(),
            replica: Some(ReplicaState {
                disks: [("root".to_owned(), DEFAULT_POOL.to_owned())].into(),
                ..ReplicaState::default()
            }),
            ..StorageReport::default()
        };
        store.apply_storage_report(&node, &report).await.unwrap();
        assert_eq!(
            fixture.vm().await.value.complete_replica().is_some(),
            is_confirmed,
            "{node}, {report:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_report_removes_only_what_was_marked_for_deletion() {
    let fixture = StoreFixture::start().await;

    check_volumes_of_deleted_vm(&fixture).await;
    check_omitted_file(&fixture).await;
    check_snapshot_removal(&fixture).await;
    check_image_users(&fixture).await;
}

/// A deleted VM takes a volume with it only if the volume was created with the VM and is not protected.
async fn check_volumes_of_deleted_vm(fixture: &StoreFixture) {
    let store = &fixture.store;
    struct Case {
        is_root_disk: bool,
        is_protected: bool,
        is_deleted: bool,
    }
    let cases = [
        Case {
            is_root_disk: true,
            is_protected: false,
            is_deleted: true,
        },
        Case {
            is_root_disk: true,
            is_protected: true,
            is_deleted: false,
        },
        Case {
            is_root_disk: false,
            is_protected: false,
            is_deleted: false,
        },
    ];
    for Case {
        is_root_disk,
        is_protected,
        is_deleted,
    } in cases
    {
        fixture.reset().await;
        let mut volume = attached_volume(StorageClass::Shared);
        volume.volume.protected = is_protected;
        let trash_item_id = Uuid::max();
        let mut vm = vm(&json!({"desired": "deleted", "disks": {"trash_item": trash_item_id}}));
        vm.volumes.push(volume.new_attachment(FIRST_GENERATION));
        vm.volumes[0].is_root_disk = is_root_disk;
        fixture.put_vm(&vm).await;
        fixture.put_volume(&volume).await;
        let gone_report = vm_report(&json!({"phase": "gone"}));
        store
            .observe(&lost_node(), VM, &gone_report, &ReportedVolumes::default())
            .await
            .unwrap();
        let after = fixture.volume().await.value.volume;
        assert_eq!(after.vm(), None);
        assert_eq!(
            after.deleting, is_deleted,
            "own: {is_root_disk}, protected: {is_protected}"
        );
        // A deleted volume joins the VM's trash item.
        assert_eq!(after.trash_item, is_deleted.then(|| trash_item_id.to_string()));
    }
}

/// A file that a report omits stays in the VM's record.
async fn check_omitted_file(fixture: &StoreFixture) {
    let store = &fixture.store;
    fixture.put_vm(&vm(&json!({"disks": {"files": ["root"]}}))).await;
    let without_root = vm_report(&json!({"disks": {"files": ["efivars.fd"], "missing": []}}));
    store
        .observe(&lost_node(), VM, &without_root, &ReportedVolumes::default())
        .await
        .unwrap();
    assert_eq!(
        json!(fixture.vm().await.value.disks.files),
        json!(["efivars.fd", "root"])
    );
}

/// A snapshot is removed only if its deletion was requested, and reported in the current epoch.
async fn check_snapshot_removal(fixture: &StoreFixture) {
    let store = &fixture.store;
    let deleted = SnapshotSeen {
        id: SNAPSHOT_ID.to_string(),
        status: SnapshotStatus::Deleted.into(),
        ..SnapshotSeen::default()
    };
    let report = SnapshotReport {
        snapshots: vec![deleted],
        ..SnapshotReport::default()
    };
    for (state, epoch, is_kept) in [
        ("ready", VM_EPOCH, true),
        ("deleting", VM_EPOCH - 1, true),
        ("deleting", VM_EPOCH, false),
    ] {
        fixture.put_vm(&vm(&snapshot_fields(state))).await;
        store
            .apply_snapshot_report(&lost_node(), VM, epoch, &report, NOW_MS)
            .await
            .unwrap();
        let after = fixture.vm().await.value;
        assert_eq!(
            after.snapshots.entries.len(),
            usize::from(is_kept),
            "{state} in epoch {epoch}"
        );
        // A volume cannot be detached while a snapshot includes it.
        assert_eq!(after.check_detachable(VOLUME).is_err(), is_kept);
    }
}

/// An image is in use as a root disk, rescue disk or CD, and by a volume that is being created from it.
async fn check_image_users(fixture: &StoreFixture) {
    let store = &fixture.store;
    // By default, the VM's root disk is made from `IMAGE`.
    let image = json!(vm(&json!({})).image);
    for (changes, is_used) in [
        (json!({"image": null}), false),
        (json!({}), true),
        (json!({"image": null, "rescue": image}), true),
        (json!({"image": null, "cdroms": {"0": image}}), true),
    ] {
        fixture.put_vm(&vm(&changes)).await;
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
        fixture.put_volume(&image_volume).await;
        assert_eq!(
            store.find_volume_awaiting_image(IMAGE).await.unwrap().is_some(),
            !is_created
        );
    }
}
