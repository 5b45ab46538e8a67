//! Tests of transaction guards: a change must fail to commit if a record that it was based on has changed
//! since it was read.
//!
//! Each check is a race: it reads records, writes one key as another server would, and then tries to commit.
//!
//! The test VM is on the *lost node*, which has neither a session nor a fencing lease. The *healthy node* has
//! both. The module `guard` is unrelated to transaction guards: it has the keys of a node's fencing agent.

use chainfire_client::Op;
use hearth_types::ProjectId;
use plasmavmc_client::guard;
use plasmavmc_core::{StorageClass, Usage};
use plasmavmc_store::db::write_set::{create_record_writes, delete_record_writes};
use plasmavmc_store::failover::FailoverMove;
use plasmavmc_store::failover::LocalDisks;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{
    ImageRecord, MigrationRecord, QuotaRecord, SecurityGroupRecord, VmRecord, VmVolume, vm_rewrite,
};
use plasmavmc_store::trash::TrashItemState;
use plasmavmc_store::vm::migration::MigrationStart;
use plasmavmc_store::volume::{VolumeChange, VolumeWrite};
use plasmavmc_store::{Stored, WriteSet, keys};
use plasmavmc_vms::volume::protection;
use serde_json::json;

use super::{
    IMAGE, LEADER, PROJECT, StoreFixture, VM, VOLUME, healthy_node, leader_guard, lost_node, trash_item,
};
use crate::harness::name;

const NOW_MS: i64 = 0;
/// In place of a project, selects the images that all projects share.
const PUBLIC: Option<ProjectId> = None;
/// The revision that a read returns for a key that does not exist.
const ABSENT_REVISION: i64 = 0;

/// A write by another server between the read and the commit.
#[derive(Debug)]
enum Race {
    /// Rewrites the key with its current value, which changes its revision, or creates the key.
    Write(String),
    Delete(String),
}

fn vm_is_rewritten() -> Race {
    Race::Write(keys::vm(PROJECT, VM))
}

fn volume_is_rewritten() -> Race {
    Race::Write(keys::volume(PROJECT, VOLUME))
}

fn leader_is_deposed() -> Race {
    Race::Delete(LEADER.to_owned())
}

fn lost_node_return_races() -> Vec<Race> {
    vec![
        Race::Write(keys::session(&lost_node())),
        Race::Write(guard::lease_key(lost_node().as_str())),
    ]
}

/// The node that is to receive the VM goes down, or its settings or allocations change.
fn target_node_races() -> Vec<Race> {
    vec![
        Race::Delete(keys::session(&healthy_node())),
        Race::Delete(guard::lease_key(healthy_node().as_str())),
        Race::Write(keys::node_info(&healthy_node())),
        Race::Write(keys::node_alloc(&healthy_node())),
    ]
}

fn image(image_name: &str) -> ImageRecord {
    let fields = json!({
        "version": 1, "id": IMAGE, "name": image_name, "format": "raw", "sha256": "00", "size_bytes": 1,
        "virtual_size_bytes": 1, "created_at_ms": 0,
    });
    serde_json::from_value(fields).unwrap()
}

/// Returns the record of a migration in progress. Its state is stored under the name `way`.
pub(super) fn migration_to_healthy_node() -> MigrationRecord {
    let fields = json!({
        "to": healthy_node(), "operation": uuid::Uuid::nil(),
        "way": {"to": healthy_node(), "epoch": 4, "address": "192.0.2.7:4000", "begun_at_ms": 0},
    });
    serde_json::from_value(fields).unwrap()
}

impl StoreFixture {
    /// Checks that each of `races` makes the commit fail, and that the commit succeeds without a race.
    ///
    /// Every round starts with one VM that has a shared volume. It calls `read`, applies the race, and passes
    /// what was read to `commit`, which returns whether its transaction was committed.
    async fn check_races<T>(
        &self,
        case: &str,
        races: &[Race],
        read: impl AsyncFn() -> T,
        commit: impl AsyncFn(T) -> bool,
    ) {
        for race in races {
            self.reset_to_vm_with_volume().await;
            let read_result = read().await;
            self.apply_race(race).await;
            assert!(!commit(read_result).await, "{case}, after {race:?}");
        }

        self.reset_to_vm_with_volume().await;
        let read_result = read().await;
        assert!(commit(read_result).await, "{case}, without a race");
    }

    async fn reset_to_vm_with_volume(&self) {
        self.reset().await;
        let default_fields = json!({});
        self.put_vm_with_volume(StorageClass::Shared, &default_fields)
            .await;
    }

    async fn apply_race(&self, race: &Race) {
        match race {
            Race::Write(key) => {
                let value = match self.store.client().get(key).await.unwrap() {
                    Some(current) => current.value.to_vec(),
                    None => b"{}".to_vec(),
                };
                self.write(vec![Op::put(key, value)]).await;
            }
            Race::Delete(key) => self.write(vec![Op::delete(key)]).await,
        }
    }

    /// Like [`Self::check_races`], for a change whose guards and writes `plan` returns.
    async fn check_write_set(&self, case: &str, races: &[Race], plan: impl AsyncFn() -> WriteSet) {
        self.check_races(case, races, plan, async |change| self.commit(change).await)
            .await;
    }

    /// Returns the revision of the record of the lost node's fencing agent.
    async fn fencing_record_revision(&self) -> i64 {
        self.store.guards().await.unwrap()[&lost_node()]
            .record
            .unwrap()
            .revision
    }

    /// Creates the public image `tiny`.
    async fn create_and_read_image(&self) -> Stored<ImageRecord> {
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
    let mut races = lost_node_return_races();
    races.extend([
        Race::Write(guard::record_key(lost_node().as_str())),
        leader_is_deposed(),
    ]);
    let fence = async |revision| {
        store
            .fence(&lost_node(), revision, NOW_MS, &leader_guard())
            .await
            .unwrap()
    };
    let read_revision = async || fixture.fencing_record_revision().await;
    fixture.check_races("fencing", &races, read_revision, fence).await;

    // A restart for high availability (HA) fails in the same races. It also fails if the VM or its new node
    // changes.
    races.extend(target_node_races());
    races.push(vm_is_rewritten());
    let read = async || {
        (
            fixture.vm().await,
            fixture.node(&healthy_node()).await,
            fixture.fencing_record_revision().await,
        )
    };
    let restart_on_healthy_node = async |(vm, to, fence_revision): (Stored<VmRecord>, NodeSnapshot, i64)| {
        let failover = FailoverMove {
            vm: &vm,
            fence_revision,
            to: &to,
            alloc: &to.alloc.value,
            devices: WriteSet::default(),
            leader: &leader_guard(),
        };
        store.move_vm(&failover).await.unwrap()
    };
    fixture
        .check_races("an HA restart", &races, read, restart_on_healthy_node)
        .await;
}

/// A failover depends on the VM's volume and on the allocations of the node that the VM leaves.
async fn check_failover(fixture: &StoreFixture) {
    let store = &fixture.store;
    let races = [volume_is_rewritten(), Race::Write(keys::node_alloc(&lost_node()))];
    fixture
        .check_write_set("a failover", &races, async || {
            let to = fixture.node(&healthy_node()).await;
            let planned = store
                .prepare_failover(&fixture.vm().await, &to, &to.alloc.value, LocalDisks::Replaced)
                .await;
            let (_moved_vm, write_set) = planned.unwrap().unwrap();
            write_set
        })
        .await;
}

async fn check_migration_start_and_abort(fixture: &StoreFixture) {
    let store = &fixture.store;
    let mut races = target_node_races();
    races.push(vm_is_rewritten());
    fixture
        .check_write_set("a migration", &races, async || {
            let vm = fixture.vm().await;
            let to = fixture.node(&healthy_node()).await;
            let no_placement_groups = [];
            let basis = store
                .placement_inputs(PROJECT, no_placement_groups)
                .await
                .unwrap();
            let start = MigrationStart {
                vm: &vm,
                after: &vm.value,
                to: &to,
                alloc: &to.alloc.value,
                basis: &basis,
            };
            start.write_set(&migration_to_healthy_node()).unwrap()
        })
        .await;

    let read = async || {
        let migrating_vm = super::vm(&json!({"migration": migration_to_healthy_node()}));
        fixture.put_vm(&migrating_vm).await;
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
            &[vm_is_rewritten(), leader_is_deposed()],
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
    check_purge(&fixture).await;
    check_single_record_writes(&fixture).await;
}

async fn check_vm_change(fixture: &StoreFixture) {
    fixture
        .check_write_set("changing a VM", &[vm_is_rewritten()], async || {
            let vm = fixture.vm().await;
            vm_rewrite(&vm, &vm.value).unwrap()
        })
        .await;
}

/// The changes here write back the values that they read, because only their guards matter. Each tuple in the
/// `VolumeChange` ends with a record as it was read and its new value.
async fn check_volume_changes(fixture: &StoreFixture) {
    let store = &fixture.store;
    let races = [
        vm_is_rewritten(),
        volume_is_rewritten(),
        Race::Write(keys::quota(PROJECT)),
        Race::Write(keys::node_alloc(&lost_node())),
    ];
    fixture
        .check_write_set("changing a volume", &races, async || {
            let vm = fixture.vm().await;
            let volume = fixture.volume().await;
            let node = fixture.node(&lost_node()).await;
            let no_placement_groups = [];
            let quota = store
                .placement_inputs(PROJECT, no_placement_groups)
                .await
                .unwrap()
                .quota;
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
        .check_write_set("rewriting a volume", &[volume_is_rewritten()], async || {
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
        volume_is_rewritten(),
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
            &[volume_is_rewritten()],
            async || {
                let vm = fixture.vm().await.value;
                let is_affected = |_: &VmVolume| true;
                protection::check_volumes_of(store, &vm, is_affected)
                    .await
                    .unwrap()
            },
        )
        .await;
}

/// Purging a deleted VM from the trash also deletes the records of its snapshots. That must fail if the trash
/// item changes or if the VM's record reappears.
async fn check_purge(fixture: &StoreFixture) {
    let store = &fixture.store;
    let item = trash_item(&json!({}));
    let races = [
        Race::Write(format!("/plasmavmc/v1/trash/{PROJECT}/{}", item.id)),
        vm_is_rewritten(),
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
}

async fn check_single_record_writes(fixture: &StoreFixture) {
    fixture
        .check_write_set("deleting a record", &[vm_is_rewritten()], async || {
            delete_record_writes(&keys::vm(PROJECT, VM), fixture.vm().await.revision)
        })
        .await;
    let key = "/plasmavmc/new";
    let any_record = trash_item(&json!({}));
    fixture
        .check_write_set("creating a record", &[Race::Write(key.to_owned())], async || {
            create_record_writes(key, &any_record).unwrap()
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_changes_do_not_overwrite_concurrent_changes() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    let image_is_rewritten = || Race::Write(image("tiny").key());
    let name_is_taken = |project, image_name| Race::Write(keys::image_name(project, &name(image_name)));
    let read = async || fixture.create_and_read_image().await;

    // A creation is not based on an earlier read.
    let read_nothing = async || ();
    let create = async |()| {
        store
            .create_image(&image("tiny"), WriteSet::default())
            .await
            .unwrap()
    };
    fixture
        .check_races(
            "creating",
            &[image_is_rewritten(), name_is_taken(PUBLIC, "tiny")],
            read_nothing,
            create,
        )
        .await;

    let mark_as_deleting = async |stored| {
        let is_deleting = true;
        let marked = store.set_image_deleting(&stored, is_deleting).await.unwrap();
        marked.is_some()
    };
    fixture
        .check_races("marking", &[image_is_rewritten()], read, mark_as_deleting)
        .await;

    let remove = async |stored| store.remove_image(&stored, WriteSet::default()).await.unwrap();
    fixture
        .check_races("removing", &[image_is_rewritten()], read, remove)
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
            &[image_is_rewritten(), name_is_taken(PUBLIC, "new")],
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
            &[image_is_rewritten(), name_is_taken(Some(PROJECT), "tiny")],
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
        serde_json::from_value(json!({"name": web, "rules": [], "created_at_ms": 0})).unwrap();

    // A VM that joins a group rewrites the project's quota record. A deletion therefore fails not only if the
    // group changes, but also if the quota record does.
    let read = async || {
        fixture.put(&key, &group).await;
        store.security_group(PROJECT, &web).await.unwrap().unwrap()
    };
    let delete = async |stored| {
        store
            .delete_security_group(PROJECT, &stored, ABSENT_REVISION, WriteSet::default())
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
    let quota: QuotaRecord =
        serde_json::from_value(json!({"version": 1, "limits": {}, "used": usage})).unwrap();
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
    let races = [Race::Delete(key.clone()), vm_is_rewritten()];
    fixture.check_races("joining", &races, read, join).await;

    // The last round committed. Equal revisions mean that it wrote both records in one transaction.
    let stored_quota: Stored<QuotaRecord> = store.get(&quota_key).await.unwrap().unwrap();
    assert_eq!(
        stored_quota.revision,
        fixture.vm().await.revision,
        "joining must rewrite the quota record, so that a concurrent deletion fails"
    );
}
