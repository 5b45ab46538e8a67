//! Tests that a restore from the trash or an adoption neither overwrites data that is still needed nor takes
//! resources from another VM. An adoption gives a project an orphan: a VM or volume that only its node knows.
//!
//! A trash item is either restored as a VM or volume of its own, or overwrites the disks of the one that it
//! came from. The items' data is on `lost_node()`. The ids of items and snapshots contain their creation
//! time.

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

use super::copies::{observed, replicated, with_snapshot};
use super::trash::id_at;
use super::{
    PROJECT, StoreFixture, VM, VOLUME, attached_volume, healthy_node, lost_node, trash_item, vm, volume,
};
use crate::harness::{Cluster, name};

const TRASHED_AT_MS: i64 = 3000;

// Expected outcomes for `assert_outcome`: success, or a part of the error message.
const ACCEPTED: Option<&str> = None;
const NOT_STOPPED: Option<&str> = Some("is not stopped");
const LOSES_SNAPSHOT: Option<&str> = Some("would lose its snapshot");

fn stopped_vm(changes: &Value) -> VmRecord {
    let mut vm = vm(changes);
    vm.desired = Desired::Stopped;
    vm
}

/// A stopped VM with a snapshot that was taken at `time_ms` and includes the volume.
fn vm_with_snapshot_at(time_ms: i64) -> VmRecord {
    let mut vm = stopped_vm(&with_snapshot("ready"));
    vm.snapshots.entries[0].id = id_at(time_ms);
    vm
}

#[track_caller]
fn assert_outcome<T>(outcome: Result<T, ApiError>, refusal: Option<&str>, case: &str) {
    let message = outcome.err().map(|error| error.message);
    let is_expected = match refusal {
        Some(text) => message.as_ref().is_some_and(|message| message.contains(text)),
        None => message.is_none(),
    };
    assert!(is_expected, "{case}: {message:?}");
}

impl StoreFixture {
    async fn plan(&self) -> AdoptionPlan<'_> {
        AdoptionPlan::new(&self.store, PROJECT, name("default"))
            .await
            .unwrap()
    }

    /// Plans to overwrite the existing VM or volume with `item`. Nothing is committed.
    async fn overwrite(&self, item: &TrashRecord) -> Result<(), ApiError> {
        let mut plan = self.plan().await;
        Box::pin(plan.overwrite(item)).await.map(drop)
    }

    /// Plans to restore `item`, and returns the id that the VM or volume would get. Nothing is committed.
    async fn restore(&self, item: &TrashRecord, new_name: Option<&str>) -> Result<Uuid, ApiError> {
        let config = Cluster::default_config();
        let mut plan = self.plan().await;
        let (id, _) = Box::pin(plan.restore(item, new_name.map(name), &config)).await?;
        Ok(id)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_stopped_vm_that_loses_nothing_else_is_overwritten() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let item = trash_item(&json!({"id": id_at(TRASHED_AT_MS)}));
    check_stop_must_be_confirmed(&fixture, &item).await;

    // The remaining checks need a report that confirms the stop, which is what the default report does.
    fixture.put(&keys::observed(VM), &observed(&json!({}))).await;
    check_stopped_vm_loses_nothing(&fixture, &item).await;
    check_snapshots_around_failover(&fixture).await;
}

async fn check_stop_must_be_confirmed(fixture: &StoreFixture, item: &TrashRecord) {
    let plain = stopped_vm(&json!({}));
    // A power request was made in generation 4, and the VM was changed again in generation 5.
    let changed = stopped_vm(&json!({"power_generation": 4}));

    // The node must have confirmed the stop in the VM's current epoch (3), which counts its placements, and
    // in its current generation (5), which counts its changes. The empty `report` is such a confirmation.
    for (case, vm, report, refusal) in [
        ("stopped", &plain, json!({}), ACCEPTED),
        ("about to start", &vm(&json!({})), json!({}), NOT_STOPPED),
        ("still running", &plain, json!({"phase": "running"}), NOT_STOPPED),
        (
            "stopped in an earlier epoch",
            &plain,
            json!({"epoch": 2}),
            NOT_STOPPED,
        ),
        (
            "an unconfirmed change",
            &changed,
            json!({"generation": 4}),
            NOT_STOPPED,
        ),
    ] {
        fixture.put_vm(vm).await;
        fixture.put(&keys::observed(VM), &observed(&report)).await;
        assert_outcome(fixture.overwrite(item).await, refusal, case);
    }
}

/// Even a stopped VM is not overwritten if that would lose data, or if its disk has moved.
async fn check_stopped_vm_loses_nothing(fixture: &StoreFixture, item: &TrashRecord) {
    let protected = stopped_vm(&json!({"settings": {"deletion_protection": true}}));
    let only_replica = stopped_vm(&replicated(&json!({"root": ""})));
    let mut migrated = stopped_vm(&json!({}));
    migrated.placement.node = healthy_node();
    let mut converted = stopped_vm(&json!({}));
    converted
        .volumes
        .push(attached_volume(StorageClass::Shared).new_attachment(1));
    converted.volumes[0].boot = true;
    for (case, vm, refusal) in [
        ("protected", protected, Some("has deletion protection")),
        (
            "replicated from a lost node",
            only_replica,
            Some("may be the only copy"),
        ),
        ("on another node", migrated, Some("the data is on node lost")),
        (
            "with a boot volume",
            converted,
            Some("has moved to other storage"),
        ),
        (
            "an older snapshot",
            vm_with_snapshot_at(TRASHED_AT_MS - 1),
            ACCEPTED,
        ),
        (
            "a newer snapshot",
            vm_with_snapshot_at(TRASHED_AT_MS + 1),
            LOSES_SNAPSHOT,
        ),
    ] {
        fixture.put_vm(&vm).await;
        assert_outcome(fixture.overwrite(item).await, refusal, case);
    }
}

/// Snapshots are stored in the disks, so an overwrite loses those that the item's disks lack. The disks that
/// a failover left behind (reason `superseded`) contain only the snapshots from before the failover. Disks
/// that were trashed later (reason `replaced`) contain only those from after it.
async fn check_snapshots_around_failover(fixture: &StoreFixture) {
    let failover_ms = 2000;
    let failover = json!({"replica": "", "volumes": [], "from": healthy_node(), "at_ms": failover_ms, "replica_age_s": 0});
    for (reason, snapshot_at_ms, refusal) in [
        ("replaced", failover_ms - 1, LOSES_SNAPSHOT),
        ("replaced", failover_ms + 1, ACCEPTED),
        ("superseded", failover_ms - 1, ACCEPTED),
        ("superseded", failover_ms + 1, LOSES_SNAPSHOT),
    ] {
        let item = trash_item(&json!({"id": id_at(TRASHED_AT_MS), "reason": reason}));
        let mut vm = vm_with_snapshot_at(snapshot_at_ms);
        vm.disks.promotion = serde_json::from_value(failover.clone()).unwrap();
        fixture.put_vm(&vm).await;
        assert_outcome(fixture.overwrite(&item).await, refusal, reason);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_idle_unprotected_volume_in_its_original_location_is_overwritten() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let item_for_class =
        |class| trash_item(&json!({"id": id_at(TRASHED_AT_MS), "vm": null, "volumes": [volume(class)]}));
    let item = item_for_class(StorageClass::Local);
    for (case, refusal) in [
        ("idle", ACCEPTED),
        ("protected", Some("has deletion protection")),
        ("deleting", Some("no longer exists")),
        ("moved", Some("the data is in")),
        ("being reconciled", Some("is busy")),
        ("leaving a VM", Some("is busy")),
    ] {
        let mut current = volume(StorageClass::Local);
        match case {
            "protected" => current.volume.protected = true,
            "deleting" => current.volume.deleting = true,
            "moved" => current.volume.pool = Some("ssd".to_owned()),
            "being reconciled" => current.volume = current.volume.assign_reconciler(lost_node().as_str()),
            "leaving a VM" => current.volume = attached_volume(StorageClass::Local).volume.detach().unwrap(),
            _ => {}
        }
        fixture.put_volume(&current).await;
        assert_outcome(fixture.overwrite(&item).await, refusal, case);
    }

    // An attached volume also depends on the state and the snapshots of its VM, which is reported as stopped.
    fixture.put(&keys::observed(VM), &observed(&json!({}))).await;
    let older = vm_with_snapshot_at(TRASHED_AT_MS - 1);
    let newer = vm_with_snapshot_at(TRASHED_AT_MS + 1);
    for (case, class, mut attached_vm, refusal) in [
        (
            "a VM that is to run",
            StorageClass::Local,
            vm(&json!({})),
            NOT_STOPPED,
        ),
        ("an older snapshot", StorageClass::Local, older.clone(), ACCEPTED),
        ("a newer snapshot", StorageClass::Local, newer, LOSES_SNAPSHOT),
        // A trashed RBD image may contain no snapshots at all, not even older ones.
        ("a snapshot in Ceph", StorageClass::Rbd, older, LOSES_SNAPSHOT),
    ] {
        let current = attached_volume(class);
        attached_vm.volumes.push(current.new_attachment(1));
        fixture.put_vm(&attached_vm).await;
        fixture.put_volume(&current).await;
        assert_outcome(fixture.overwrite(&item_for_class(class)).await, refusal, case);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_takes_no_id_volume_or_address_that_is_in_use() {
    let fixture = StoreFixture::start().await;
    check_id_reuse(&fixture).await;
    check_boot_volume_reuse(&fixture).await;
    check_conflicting_address(&fixture).await;
}

async fn check_id_reuse(fixture: &StoreFixture) {
    let vm_item = trash_item(&json!({"parts": []}));
    let volume_item = trash_item(&json!({"parts": [], "vm": null, "volumes": [volume(StorageClass::Local)]}));

    // The original id is reused only if no record or orphan has it.
    for case in ["gone", "orphaned", "existing"] {
        fixture.reset().await;
        if case == "orphaned" {
            fixture.put_orphan_vm(vm(&json!({}))).await;
            fixture.put_orphan_volume(StorageClass::Local).await;
        } else if case == "existing" {
            fixture.put_vm_with_volume(StorageClass::Local, &json!({})).await;
            assert_outcome(fixture.restore(&vm_item, None).await, Some("still exists"), case);
        }
        let id = fixture.restore(&vm_item, Some("copy")).await.unwrap();
        assert_eq!(id == *VM.as_uuid(), case == "gone", "{case}");
        let id = fixture.restore(&volume_item, Some("copy")).await.unwrap();
        assert_eq!(id == *VOLUME.as_uuid(), case == "gone", "{case}");
    }
}

/// A restored VM gets its boot volume back only if that is free.
async fn check_boot_volume_reuse(fixture: &StoreFixture) {
    fixture.reset().await;
    let mut trashed_vm = vm(&json!({}));
    trashed_vm
        .volumes
        .push(attached_volume(StorageClass::Local).new_attachment(1));
    trashed_vm.volumes[0].boot = true;
    let item = trash_item(&json!({"parts": [], "vm": trashed_vm}));
    let other_vm = VmId::from_uuid(Uuid::max());
    for case in ["free", "attached", "deleting", "moving", "on another node"] {
        let mut boot = volume(StorageClass::Local);
        match case {
            "attached" => boot.volume = boot.volume.attach(other_vm, lost_node().as_str()).unwrap(),
            "deleting" => boot.volume.deleting = true,
            "moving" => {
                boot.volume.moving = Some(Box::new(Move {
                    id: "move".to_owned(),
                    to: volume(StorageClass::Shared).volume.location(),
                    epoch: 2,
                    sender: lost_node().to_string(),
                }));
            }
            "on another node" => boot.volume.node = Some(healthy_node().to_string()),
            _ => {}
        }
        fixture.put_volume(&boot).await;
        let is_free = case == "free";
        let refusal = if is_free {
            ACCEPTED
        } else {
            Some("is deleted or in use")
        };
        assert_outcome(fixture.restore(&item, None).await, refusal, case);

        // An adoption attaches volumes too.
        if matches!(case, "free" | "attached" | "deleting") {
            let mut plan = fixture.plan().await;
            let refusal = if is_free {
                ACCEPTED
            } else {
                Some("is not a free volume")
            };
            assert_outcome(
                plan.attach(&trashed_vm, &trashed_vm.volumes[0]).await,
                refusal,
                case,
            );
        }
    }
}

/// Deleting an orphan first stores it as a deleted VM, whose release then frees the address in its record.
/// If that address has since been given to another VM (`conflict`), the record must have no address.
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
        let mut plan = fixture.plan().await;
        plan.delete_vm(&stored).await.unwrap();
        let (change, _) = plan.finish().unwrap();
        assert!(fixture.commit(change).await);
        assert_eq!(
            fixture.vm().await.value.placement.address.is_unspecified(),
            conflict
        );
    }
}
