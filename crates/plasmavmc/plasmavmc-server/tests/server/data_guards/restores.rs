//! Tests that a restore from the trash or an adoption neither overwrites data that is still needed nor takes
//! resources from another VM. An adoption gives a project an orphan: a VM or volume that only its node knows.
//!
//! A trash item is either restored as a VM or volume of its own, or overwrites the disks of the one that it
//! came from. The items' data is on `lost_node()`. The ids of items and snapshots contain their creation
//! time.
//!
//! `vm`, `vm_report` and `trash_item` build a default record, whose fields their JSON argument replaces.

use hearth_service::error::ApiError;
use hearth_types::VmId;
use plasmavmc_core::storage::Move;
use plasmavmc_core::{Desired, StorageClass};
use plasmavmc_store::keys;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::recovery::orphan::{OrphanVm, vm_key};
use plasmavmc_store::trash::TrashRecord;
use plasmavmc_vms::adopt::AdoptionPlan;
use serde_json::{Value, json};
use uuid::Uuid;

use self::Outcome::{Accepted, Refused};
use super::copies::{replica_fields, snapshot_fields, vm_report};
use super::trash::id_at;
use super::{
    PROJECT, StoreFixture, VM, VOLUME, attached_volume, healthy_node, lost_node, trash_item, vm, volume,
};
use crate::harness::{Cluster, name};

const TRASHED_AT_MS: i64 = 3000;
/// The generation in which a VM is created. A generation counts a VM's changes.
const FIRST_GENERATION: u64 = 1;

#[derive(Clone, Copy)]
enum Outcome {
    Accepted,
    /// The error message contains this text.
    Refused(&'static str),
}

const NOT_STOPPED: Outcome = Refused("is not stopped");
const LOSES_SNAPSHOT: Outcome = Refused("would lose its snapshot");

fn stopped_vm(changes: &Value) -> VmRecord {
    let mut vm = vm(changes);
    vm.desired = Desired::Stopped;
    vm
}

/// A stopped VM with a snapshot that was taken at `time_ms` and includes the volume.
fn vm_with_snapshot_at(time_ms: i64) -> VmRecord {
    let mut vm = stopped_vm(&snapshot_fields("ready"));
    vm.snapshots.entries[0].id = id_at(time_ms);
    vm
}

#[track_caller]
fn assert_outcome<T>(result: Result<T, ApiError>, expected: Outcome, case: &str) {
    let message = result.err().map(|error| error.message);
    let is_expected = match expected {
        Refused(text) => message.as_ref().is_some_and(|message| message.contains(text)),
        Accepted => message.is_none(),
    };
    assert!(is_expected, "{case}: {message:?}");
}

impl StoreFixture {
    async fn new_plan(&self) -> AdoptionPlan<'_> {
        AdoptionPlan::new(&self.store, PROJECT, name("default"))
            .await
            .unwrap()
    }

    /// Plans to overwrite the existing VM or volume with `item`.
    async fn plan_overwrite(&self, item: &TrashRecord) -> Result<(), ApiError> {
        let mut plan = self.new_plan().await;
        Box::pin(plan.overwrite(item)).await?;
        Ok(())
    }

    /// Plans to restore `item`, and returns the id that the VM or volume would get.
    async fn plan_restore(&self, item: &TrashRecord, new_name: Option<&str>) -> Result<Uuid, ApiError> {
        let config = Cluster::default_config();
        let mut plan = self.new_plan().await;
        let (id, _) = Box::pin(plan.restore(item, new_name.map(name), &config)).await?;
        Ok(id)
    }

    /// Stores a report that the VM is stopped in its current epoch and generation, modified by `changes`.
    async fn put_stopped_report(&self, changes: &Value) {
        self.put(&keys::observed(VM), &vm_report(changes)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_stopped_vm_that_loses_nothing_else_is_overwritten() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let item = trash_item(&json!({"id": id_at(TRASHED_AT_MS)}));
    check_stop_must_be_confirmed(&fixture, &item).await;

    // The remaining checks need a report that confirms the stop.
    fixture.put_stopped_report(&json!({})).await;
    check_stopped_vm_loses_nothing(&fixture, &item).await;
    check_snapshots_around_failover(&fixture).await;
}

/// The node must have confirmed the stop in the VM's current epoch, which counts its placements, and in its
/// current generation.
async fn check_stop_must_be_confirmed(fixture: &StoreFixture, item: &TrashRecord) {
    // The default VM is in epoch 3 and generation 5.
    let previous_epoch = 2;
    let previous_generation = 4;

    let stopped = stopped_vm(&json!({}));
    let about_to_start = vm(&json!({}));
    let changed_after_stop = stopped_vm(&json!({"power_generation": previous_generation}));
    let confirms_stop = json!({});
    let still_running = json!({"phase": "running"});
    let earlier_epoch = json!({"epoch": previous_epoch});
    let before_change = json!({"generation": previous_generation});

    for (case, vm, report, expected) in [
        ("stopped", &stopped, &confirms_stop, Accepted),
        ("about to start", &about_to_start, &confirms_stop, NOT_STOPPED),
        ("still running", &stopped, &still_running, NOT_STOPPED),
        (
            "stopped in an earlier epoch",
            &stopped,
            &earlier_epoch,
            NOT_STOPPED,
        ),
        (
            "an unconfirmed change",
            &changed_after_stop,
            &before_change,
            NOT_STOPPED,
        ),
    ] {
        fixture.put_vm(vm).await;
        fixture.put_stopped_report(report).await;
        assert_outcome(fixture.plan_overwrite(item).await, expected, case);
    }
}

/// Even a stopped VM is not overwritten if that would lose data, or if its disk has moved.
async fn check_stopped_vm_loses_nothing(fixture: &StoreFixture, item: &TrashRecord) {
    let protected = stopped_vm(&json!({"settings": {"deletion_protection": true}}));
    let default_pool = "";
    let only_replica = stopped_vm(&replica_fields(&json!({"root": default_pool})));
    let mut migrated = stopped_vm(&json!({}));
    migrated.placement.node = healthy_node();
    let mut converted = stopped_vm(&json!({}));
    converted
        .volumes
        .push(attached_volume(StorageClass::Shared).new_attachment(FIRST_GENERATION));
    converted.volumes[0].boot = true;
    for (case, vm, expected) in [
        ("protected", protected, Refused("has deletion protection")),
        (
            "replicated from a lost node",
            only_replica,
            Refused("may be the only copy"),
        ),
        ("on another node", migrated, Refused("the data is on node lost")),
        (
            "with a boot volume",
            converted,
            Refused("has moved to other storage"),
        ),
        (
            "an older snapshot",
            vm_with_snapshot_at(TRASHED_AT_MS - 1),
            Accepted,
        ),
        (
            "a newer snapshot",
            vm_with_snapshot_at(TRASHED_AT_MS + 1),
            LOSES_SNAPSHOT,
        ),
    ] {
        fixture.put_vm(&vm).await;
        assert_outcome(fixture.plan_overwrite(item).await, expected, case);
    }
}

/// Snapshots are stored in the disks, so an overwrite loses those that the item's disks lack. The disks that
/// a failover left behind (reason `superseded`) contain only the snapshots from before the failover. Disks
/// that were trashed later (reason `replaced`) contain only those from after it.
async fn check_snapshots_around_failover(fixture: &StoreFixture) {
    let failover_ms = 2000;
    let failover = json!({"replica": "", "volumes": [], "from": healthy_node(), "at_ms": failover_ms, "replica_age_s": 0});
    for (reason, snapshot_at_ms, expected) in [
        ("replaced", failover_ms - 1, LOSES_SNAPSHOT),
        ("replaced", failover_ms + 1, Accepted),
        ("superseded", failover_ms - 1, Accepted),
        ("superseded", failover_ms + 1, LOSES_SNAPSHOT),
    ] {
        let item = trash_item(&json!({"id": id_at(TRASHED_AT_MS), "reason": reason}));
        let mut vm = vm_with_snapshot_at(snapshot_at_ms);
        // A promotion records that a failover has turned the VM's replica into its disks.
        vm.disks.promotion = serde_json::from_value(failover.clone()).unwrap();
        fixture.put_vm(&vm).await;
        assert_outcome(fixture.plan_overwrite(&item).await, expected, reason);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_idle_unprotected_volume_in_its_original_location_is_overwritten() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let item_for_class =
        |class| trash_item(&json!({"id": id_at(TRASHED_AT_MS), "vm": null, "volumes": [volume(class)]}));
    let item = item_for_class(StorageClass::Local);

    // Variants of the volume that the item would overwrite.
    let idle = volume(StorageClass::Local);
    let mut protected = idle.clone();
    protected.volume.protected = true;
    let mut deleting = idle.clone();
    deleting.volume.deleting = true;
    let mut moved = idle.clone();
    moved.volume.pool = Some("ssd".to_owned());
    // A reconciler is a node that holds a detached volume in order to work on it.
    let mut being_reconciled = idle.clone();
    being_reconciled.volume = idle.volume.assign_reconciler(lost_node().as_str());
    let mut detaching = idle.clone();
    detaching.volume = attached_volume(StorageClass::Local).volume.detach().unwrap();

    for (case, current, expected) in [
        ("idle", idle, Accepted),
        ("protected", protected, Refused("has deletion protection")),
        ("deleting", deleting, Refused("no longer exists")),
        ("moved", moved, Refused("the data is in")),
        ("being reconciled", being_reconciled, Refused("is busy")),
        ("leaving a VM", detaching, Refused("is busy")),
    ] {
        fixture.put_volume(&current).await;
        assert_outcome(fixture.plan_overwrite(&item).await, expected, case);
    }

    // An attached volume also depends on the state and the snapshots of its VM, which is reported as stopped.
    fixture.put_stopped_report(&json!({})).await;
    let older = vm_with_snapshot_at(TRASHED_AT_MS - 1);
    let newer = vm_with_snapshot_at(TRASHED_AT_MS + 1);
    for (case, class, mut attached_vm, expected) in [
        (
            "a VM that is to run",
            StorageClass::Local,
            vm(&json!({})),
            NOT_STOPPED,
        ),
        ("an older snapshot", StorageClass::Local, older.clone(), Accepted),
        ("a newer snapshot", StorageClass::Local, newer, LOSES_SNAPSHOT),
        // A trashed RBD image may contain no snapshots at all, not even older ones.
        ("a snapshot in Ceph", StorageClass::Rbd, older, LOSES_SNAPSHOT),
    ] {
        let current = attached_volume(class);
        attached_vm.volumes.push(current.new_attachment(FIRST_GENERATION));
        fixture.put_vm(&attached_vm).await;
        fixture.put_volume(&current).await;
        assert_outcome(
            fixture.plan_overwrite(&item_for_class(class)).await,
            expected,
            case,
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_takes_no_id_volume_or_address_that_is_in_use() {
    let fixture = StoreFixture::start().await;
    check_id_reuse(&fixture).await;
    check_boot_volume_reuse(&fixture).await;
    check_conflicting_address(&fixture).await;
}

/// A restored VM or volume gets its original id only if no record or orphan has that id.
async fn check_id_reuse(fixture: &StoreFixture) {
    // `parts` lists an item's disks, which do not matter here.
    let vm_item = trash_item(&json!({"parts": []}));
    let volume_item = trash_item(&json!({"parts": [], "vm": null, "volumes": [volume(StorageClass::Local)]}));
    let assert_id_reuse = async |case: &str, is_reused: bool| {
        let id = fixture.plan_restore(&vm_item, Some("copy")).await.unwrap();
        assert_eq!(id == *VM.as_uuid(), is_reused, "{case}");
        let id = fixture.plan_restore(&volume_item, Some("copy")).await.unwrap();
        assert_eq!(id == *VOLUME.as_uuid(), is_reused, "{case}");
    };
    let reused = true;
    let not_reused = false;

    fixture.reset().await;
    assert_id_reuse("gone", reused).await;

    fixture.reset().await;
    fixture.put_orphan_vm(vm(&json!({}))).await;
    fixture.put_orphan_volume(StorageClass::Local).await;
    assert_id_reuse("orphaned", not_reused).await;

    // While the VM exists, a restore also needs a new name.
    fixture.reset().await;
    fixture.put_vm_with_volume(StorageClass::Local, &json!({})).await;
    let under_original_name = fixture.plan_restore(&vm_item, None).await;
    assert_outcome(under_original_name, Refused("still exists"), "existing");
    assert_id_reuse("existing", not_reused).await;
}

/// A restored VM gets its boot volume back only if that is free.
async fn check_boot_volume_reuse(fixture: &StoreFixture) {
    fixture.reset().await;
    let mut trashed_vm = vm(&json!({}));
    trashed_vm
        .volumes
        .push(attached_volume(StorageClass::Local).new_attachment(FIRST_GENERATION));
    trashed_vm.volumes[0].boot = true;
    let item = trash_item(&json!({"parts": [], "vm": trashed_vm}));

    // Variants of the boot volume.
    let free = volume(StorageClass::Local);
    let other_vm = VmId::from_uuid(Uuid::max());
    let mut attached = free.clone();
    attached.volume = attached.volume.attach(other_vm, lost_node().as_str()).unwrap();
    let mut deleting = free.clone();
    deleting.volume.deleting = true;
    let mut moving = free.clone();
    moving.volume.moving = Some(Box::new(Move {
        id: "move".to_owned(),
        to: volume(StorageClass::Shared).volume.location(),
        epoch: 2,
        sender: lost_node().to_string(),
    }));
    let mut on_another_node = free.clone();
    on_another_node.volume.node = Some(healthy_node().to_string());

    // An adoption attaches volumes too, so these cases check both a restore and an adoption.
    let in_use = Refused("is deleted or in use");
    let not_free = Refused("is not a free volume");
    for (case, boot_volume, restore_outcome, adoption_outcome) in [
        ("free", free, Accepted, Accepted),
        ("attached", attached, in_use, not_free),
        ("deleting", deleting, in_use, not_free),
    ] {
        fixture.put_volume(&boot_volume).await;
        assert_outcome(fixture.plan_restore(&item, None).await, restore_outcome, case);
        let mut plan = fixture.new_plan().await;
        let adoption = plan.attach(&trashed_vm, &trashed_vm.volumes[0]).await;
        assert_outcome(adoption, adoption_outcome, case);
    }
    for (case, boot_volume) in [("moving", moving), ("on another node", on_another_node)] {
        fixture.put_volume(&boot_volume).await;
        assert_outcome(fixture.plan_restore(&item, None).await, in_use, case);
    }
}

/// An orphan is deleted by storing it as a deleted VM. The address in that record is freed later. If another
/// VM has been given the address meanwhile (`conflict`), it must not be freed, so the record has no address.
async fn check_conflicting_address(fixture: &StoreFixture) {
    for conflict in [false, true] {
        fixture.reset().await;
        let orphan = OrphanVm {
            version: 1,
            vm: vm(&json!({})),
            conflict,
        };
        fixture.put(&vm_key(VM), &orphan).await;
        let stored = fixture.store.orphan_vms().await.unwrap().remove(0);
        let mut plan = fixture.new_plan().await;
        plan.delete_vm(&stored).await.unwrap();
        let (change, _) = plan.finish().unwrap();
        assert!(fixture.commit(change).await);
        assert_eq!(
            fixture.vm().await.value.placement.address.is_unspecified(),
            conflict
        );
    }
}
