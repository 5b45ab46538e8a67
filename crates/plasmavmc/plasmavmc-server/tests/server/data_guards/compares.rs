//! Tests of transaction guards: a change must fail to commit if a record that it was based on has changed
//! since it was read.
//!
//! The test VM is on the *lost node*, which has neither a session nor a fencing lease. The *healthy node* has
//! both. In `record` and `vm`, the last argument overrides fields of the record, so `{}` keeps the defaults.

use chainfire_client::Op;
use hearth_types::ProjectId;
use plasmavmc_client::guard;
use plasmavmc_core::{StorageClass, Usage};
use plasmavmc_store::db::write_set::{create_record_writes, delete_record_writes};
use plasmavmc_store::failover::FailoverMove;
use plasmavmc_store::records::{ImageRecord, MigrationRecord, QuotaRecord, SecurityGroupRecord, vm_rewrite};
use plasmavmc_store::trash::TrashItemState;
use plasmavmc_store::vm::migration::MigrationStart;
use plasmavmc_store::volume::{VolumeChange, VolumeWrite};
use plasmavmc_store::{Stored, WriteSet, keys};
use plasmavmc_vms::volume::protection;
use serde_json::json;

use super::{
    IMAGE, LEADER, PROJECT, StoreFixture, VM, VOLUME, healthy_node, leader_guard, lost_node, record,
    trash_item,
};
use crate::harness::name;

const NOW_MS: i64 = 0;
/// In place of a project, selects the images that all projects share.
const PUBLIC: Option<ProjectId> = None;

/// A write by another server between the read and the commit.
#[derive(Debug)]
enum Race {
    /// Rewrites the key with its current value, which changes its revision, or creates the key.
    Write(String),
    Delete(String),
}

fn vm_changes() -> Race {
    Race::Write(keys::vm(PROJECT, VM))
}

fn volume_changes() -> Race {
    Race::Write(keys::volume(PROJECT, VOLUME))
}

fn leader_changes() -> Race {
    Race::Delete(LEADER.to_owned())
}

fn lost_node_returns() -> Vec<Race> {
    vec![
        Race::Write(keys::session(&lost_node())),
        Race::Write(guard::lease_key(lost_node().as_str())),
    ]
}

/// The node that is to receive the VM goes down, or its settings or allocations change.
fn target_changes() -> Vec<Race> {
    vec![
        Race::Delete(keys::session(&healthy_node())),
        Race::Delete(guard::lease_key(healthy_node().as_str())),
        Race::Write(keys::node_info(&healthy_node())),
        Race::Write(keys::node_alloc(&healthy_node())),
    ]
}

fn image(image_name: &str) -> ImageRecord {
    let base = json!({
        "version": 1, "id": IMAGE, "format": "raw", "sha256": "00", "size_bytes": 1, "virtual_size_bytes": 1, "created_at_ms": 0,
    });
    record(base, &json!({"name": image_name}))
}

/// Returns a migration in progress to the healthy node.
pub(super) fn migration() -> MigrationRecord {
    let base = json!({
        "to": healthy_node(), "operation": uuid::Uuid::nil(),
        "way": {"to": healthy_node(), "epoch": 4, "address": "192.0.2.7:4000", "begun_at_ms": 0},
    });
    record(base, &json!({}))
}

impl StoreFixture {
    /// Calls `read`, applies one race and passes the result of `read` to `commit`, which must return false.
    /// Repeats this for each race, and finally without a race, when `commit` must return true. Before each
    /// `read`, the store is reset to one VM with a shared volume.
    async fn check_races<T>(
        &self,
        case: &str,
        races: &[Race],
        read: impl AsyncFn() -> T,
        commit: impl AsyncFn(T) -> bool,
    ) {
        let rounds = races.iter().map(Some).chain([None]);
        for race in rounds {
            self.reset().await;
            self.put_vm_with_volume(StorageClass::Shared, &json!({})).await;
            let read_result = read().await;
            match race {
                Some(Race::Write(key)) => {
                    let current = self.store.client().get(key).await.unwrap();
                    let value = current.map_or_else(|| b"{}".to_vec(), |current| current.value.to_vec());
                    self.write(vec![Op::put(key, value)]).await;
                }
                Some(Race::Delete(key)) => self.write(vec![Op::delete(key)]).await,
                None => {}
            }
            assert_eq!(
                commit(read_result).await,
                race.is_none(),
                "{case}, after {race:?}"
            );
        }
    }

    /// Like [`Self::check_races`], for a change whose guards and writes `plan` returns.
    async fn check_write_set(&self, case: &str, races: &[Race], plan: impl AsyncFn() -> WriteSet) {
        self.check_races(case, races, plan, async |change| self.commit(change).await)
            .await;
    }

    /// Returns the revision of the record of the lost node's fencing agent, which is also called its guard.
    async fn guard_revision(&self) -> i64 {
        self.store.guards().await.unwrap()[&lost_node()]
            .record
            .unwrap()
            .revision
    }

    /// Creates the image `tiny` and reads it back.
    async fn stored_image(&self) -> Stored<ImageRecord> {
        assert!(
            self.store
                .create_image(&image("tiny"), WriteSet::default())
                .await
                .unwrap()
        );
        self.store.get(&image("tiny").key()).await.unwrap().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vm_moves_only_if_the_records_behind_the_decision_are_unchanged() {
    let fixture = StoreFixture::start().await;

    check_fencing_and_ha_restart(&fixture).await;
    check_failover(&fixture).await;
    check_migration_start_and_abort(&fixture).await;
    check_node_deletion(&fixture).await;
}

async fn check_fencing_and_ha_restart(fixture: &StoreFixture) {
    let store = &fixture.store;

    // Fencing, which declares a node dead, fails if the node returns or the leader changes.
    let mut races = lost_node_returns();
    races.extend([
        Race::Write(guard::record_key(lost_node().as_str())),
        leader_changes(),
    ]);
    let fence = async |revision| {
        store
            .fence(&lost_node(), revision, NOW_MS, &leader_guard())
            .await
            .unwrap()
    };
    fixture
        .check_races("fencing", &races, async || fixture.guard_revision().await, fence)
        .await;

    // An HA restart also depends on the VM and on its new node.
    races.extend(target_changes());
    races.push(vm_changes());
    let read = async || {
        (
            fixture.vm().await,
            fixture.node(&healthy_node()).await,
            fixture.guard_revision().await,
        )
    };
    fixture
        .check_races("an HA restart", &races, read, async |(vm, to, fence_revision)| {
            let failover = FailoverMove {
                vm: &vm,
                fence_revision,
                to: &to,
                alloc: &to.alloc.value,
                devices: WriteSet::default(),
                leader: &leader_guard(),
            };
            store.move_vm(&failover).await.unwrap()
        })
        .await;
}

/// A failover depends on the VM's volume and on the allocations of the node that the VM leaves.
async fn check_failover(fixture: &StoreFixture) {
    let store = &fixture.store;
    let races = [volume_changes(), Race::Write(keys::node_alloc(&lost_node()))];
    fixture
        .check_write_set("a failover", &races, async || {
            let to = fixture.node(&healthy_node()).await;
            let operation = None;
            let planned = store
                .prepare_failover(&fixture.vm().await, &to, &to.alloc.value, operation)
                .await;
            let (_, write_set) = planned.unwrap().unwrap();
            write_set
        })
        .await;
}

async fn check_migration_start_and_abort(fixture: &StoreFixture) {
    let store = &fixture.store;
    let mut races = target_changes();
    races.push(vm_changes());
    fixture
        .check_write_set("a migration", &races, async || {
            let vm = fixture.vm().await;
            let to = fixture.node(&healthy_node()).await;
            let basis = store.placement_inputs(PROJECT, []).await.unwrap();
            let start = MigrationStart {
                vm: &vm,
                after: &vm.value,
                to: &to,
                alloc: &to.alloc.value,
                basis: &basis,
            };
            start.write_set(&migration()).unwrap()
        })
        .await;

    let read = async || {
        fixture
            .put_vm(&super::vm(&json!({"migration": migration()})))
            .await;
        fixture.vm().await
    };
    let abort_migration = async |vm| {
        store
            .abort_migration(&vm, "a test", Some(leader_guard()), NOW_MS)
            .await
            .unwrap()
    };
    fixture
        .check_races(
            "aborting a migration",
            &[vm_changes(), leader_changes()],
            read,
            abort_migration,
        )
        .await;
}

async fn check_node_deletion(fixture: &StoreFixture) {
    let store = &fixture.store;
    let races = [
        keys::session(&lost_node()),
        keys::node_info(&lost_node()),
        keys::node_alloc(&lost_node()),
    ]
    .map(Race::Write);
    let delete = async |node| store.delete_node(&node, WriteSet::default()).await.unwrap();
    fixture
        .check_races(
            "deleting a node",
            &races,
            async || fixture.node(&lost_node()).await,
            delete,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_changes_do_not_overwrite_concurrent_changes() {
    let fixture = StoreFixture::start().await;

    check_vm_change(&fixture).await;
    check_volume_changes(&fixture).await;
    check_volume_creation(&fixture).await;
    check_protection_guard(&fixture).await;
    check_purge_and_single_record_writes(&fixture).await;
}

async fn check_vm_change(fixture: &StoreFixture) {
    fixture
        .check_write_set("changing a VM", &[vm_changes()], async || {
            let vm = fixture.vm().await;
            vm_rewrite(&vm, &vm.value).unwrap()
        })
        .await;
}

/// The changes here write back the values that they read, because only their guards matter.
async fn check_volume_changes(fixture: &StoreFixture) {
    let store = &fixture.store;
    let races = [
        vm_changes(),
        volume_changes(),
        Race::Write(keys::quota(PROJECT)),
        Race::Write(keys::node_alloc(&lost_node())),
    ];
    fixture
        .check_write_set("changing a volume", &races, async || {
            let vm = fixture.vm().await;
            let volume = fixture.volume().await;
            let node = fixture.node(&lost_node()).await;
            let quota = store.placement_inputs(PROJECT, []).await.unwrap().quota;
            let change = VolumeChange {
                before: Some(&volume),
                after: Some(&volume.value),
                vm: Some((&vm, &vm.value)),
                quota: Some((&quota, quota.value.used)),
                alloc: Some((&node.name, &node.alloc, &node.alloc.value)),
                write_set: WriteSet::default(),
            };
            change.into_write_set().unwrap()
        })
        .await;

    fixture
        .check_write_set("rewriting a volume", &[volume_changes()], async || {
            let volume = fixture.volume().await;
            VolumeWrite {
                before: Some(&volume),
                after: &volume.value,
            }
            .write_set()
            .unwrap()
        })
        .await;
}

/// A new volume needs an unused id and an unused name. It is written as a `VolumeWrite` if it is created
/// together with a VM, and otherwise as a `VolumeChange`.
async fn check_volume_creation(fixture: &StoreFixture) {
    let races = [
        volume_changes(),
        Race::Write(format!("/plasmavmc/v1/volumenames/{PROJECT}/data")),
    ];
    for is_created_with_vm in [true, false] {
        fixture
            .check_write_set("creating a volume", &races, async || {
                // Remove the fixture's volume, so that it can be created.
                fixture
                    .write(vec![Op::delete(keys::volume(PROJECT, VOLUME))])
                    .await;
                let after = &super::volume(StorageClass::Shared);
                if is_created_with_vm {
                    return VolumeWrite { before: None, after }.write_set().unwrap();
                }
                let change = VolumeChange {
                    before: None,
                    after: Some(after),
                    vm: None,
                    quota: None,
                    alloc: None,
                    write_set: WriteSet::default(),
                };
                change.into_write_set().unwrap()
            })
            .await;
    }
}

/// The check that a VM's volumes have no deletion protection returns guards. They fail if a volume changes,
/// because the change may have turned protection on.
async fn check_protection_guard(fixture: &StoreFixture) {
    let store = &fixture.store;
    fixture
        .check_write_set(
            "relying on a volume's lack of protection",
            &[volume_changes()],
            async || {
                let vm = fixture.vm().await.value;
                let every_volume_is_affected = true;
                protection::check_volumes_of(store, &vm, |_| every_volume_is_affected)
                    .await
                    .unwrap()
            },
        )
        .await;
}

async fn check_purge_and_single_record_writes(fixture: &StoreFixture) {
    let store = &fixture.store;
    let item = trash_item(&json!({}));

    // Purging a deleted VM from the trash also deletes the records of its snapshots. That must fail if the
    // trash item changes or if the VM's record reappears.
    let races = [
        Race::Write(format!("/plasmavmc/v1/trash/{PROJECT}/{}", item.id)),
        vm_changes(),
    ];
    fixture
        .check_write_set("purging a VM with its snapshots' records", &races, async || {
            fixture
                .write(vec![item.put().unwrap(), Op::delete(keys::vm(PROJECT, VM))])
                .await;
            let stored = store.trash_item(PROJECT, item.id).await.unwrap().unwrap();
            store
                .set_trash_state_writes(&stored, TrashItemState::Purging)
                .await
                .unwrap()
        })
        .await;

    fixture
        .check_write_set("deleting a record", &[vm_changes()], async || {
            delete_record_writes(&keys::vm(PROJECT, VM), fixture.vm().await.revision)
        })
        .await;
    let key = "/plasmavmc/new";
    fixture
        .check_write_set("creating a record", &[Race::Write(key.to_owned())], async || {
            create_record_writes(key, &item).unwrap()
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_changes_do_not_overwrite_concurrent_changes() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    let image_changes = || Race::Write(image("tiny").key());
    let name_is_taken = |project, image_name| Race::Write(keys::image_name(project, &name(image_name)));
    let read = async || fixture.stored_image().await;

    let create = async |()| {
        store
            .create_image(&image("tiny"), WriteSet::default())
            .await
            .unwrap()
    };
    fixture
        .check_races(
            "creating",
            &[image_changes(), name_is_taken(PUBLIC, "tiny")],
            async || (),
            create,
        )
        .await;

    let mark_as_deleting = async |stored| store.set_image_deleting(&stored, true).await.unwrap().is_some();
    fixture
        .check_races("marking", &[image_changes()], read, mark_as_deleting)
        .await;

    let remove = async |stored| store.remove_image(&stored, WriteSet::default()).await.unwrap();
    fixture
        .check_races("removing", &[image_changes()], read, remove)
        .await;

    let rename = async |stored| {
        store
            .rename_image(&stored, &image("new"), WriteSet::default())
            .await
            .unwrap()
    };
    fixture
        .check_races(
            "renaming",
            &[image_changes(), name_is_taken(PUBLIC, "new")],
            read,
            rename,
        )
        .await;

    let private = ImageRecord {
        project: Some(PROJECT),
        ..image("tiny")
    };
    let unpublish = async |stored| {
        store
            .move_image(&stored, &private, WriteSet::default())
            .await
            .unwrap()
    };
    fixture
        .check_races(
            "unpublishing",
            &[image_changes(), name_is_taken(Some(PROJECT), "tiny")],
            read,
            unpublish,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_security_group_is_not_deleted_while_a_vm_joins_it() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    let web = name("web");
    let key = keys::security_group(PROJECT, &web);
    let group: SecurityGroupRecord =
        record(json!({"name": web, "rules": [], "created_at_ms": 0}), &json!({}));

    // A deletion fails if the group changes. It also fails if the project's quota record changes, because
    // that is how it notices that a VM has joined.
    let read = async || {
        fixture.put(&key, &group).await;
        store.security_group(PROJECT, &web).await.unwrap().unwrap()
    };
    let delete = async |stored| {
        let absent_quota_revision = 0;
        store
            .delete_security_group(PROJECT, &stored, absent_quota_revision, WriteSet::default())
            .await
            .unwrap()
    };
    let races = [Race::Write(key.clone()), Race::Write(keys::quota(PROJECT))];
    fixture.check_races("deleting", &races, read, delete).await;

    // Joining fails if the group is deleted or the VM changes.
    let member = super::vm(&json!({"security_groups": [web]}));
    let quota_key = keys::quota(PROJECT);
    let usage = Usage {
        vms: 1,
        ..Usage::default()
    };
    let quota: QuotaRecord = record(json!({"version": 1, "limits": {}, "used": usage}), &json!({}));
    let read = async || {
        fixture.put(&key, &group).await;
        fixture.put(&quota_key, &quota).await;
        fixture.vm().await
    };
    let join = async |vm| {
        store
            .set_vm_security_groups(&vm, &member, WriteSet::default())
            .await
            .unwrap()
    };
    let races = [Race::Delete(key.clone()), vm_changes()];
    fixture.check_races("joining", &races, read, join).await;

    // The last round committed. Equal revisions mean that it wrote both records in one transaction.
    let stored_quota: Stored<QuotaRecord> = store.get(&quota_key).await.unwrap().unwrap();
    assert_eq!(
        stored_quota.revision,
        fixture.vm().await.revision,
        "joining must rewrite the quota record, so that a concurrent deletion fails"
    );
}
