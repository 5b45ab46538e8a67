//! Tests of when a trash item is kept or removed, and of what is purged along with it.
//!
//! An entry is a disk in a node's trash, named `ITEM.DISK.REASON`. An item is the control plane's record of
//! such entries. The entries in these tests are on `lost_node()`.

use chainfire_client::Op;
use hearth_types::Name;
use plasmavmc_client::agent::{Purge, TrashEntry, TrashReport};
use plasmavmc_core::{StorageClass, TrashSource};
use plasmavmc_store::keys;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::{TrashItemState, TrashRecord};
use plasmavmc_store::vm::snapshot;
use serde_json::json;
use uuid::Uuid;

use super::copies::snapshot_fields;
use super::trash::{RETENTION_MS, id_at};
use super::{
    OTHER_PROJECT, PROJECT, StoreFixture, VM, VOLUME, healthy_node, leader_guard, lost_node, trash_item, vm,
    volume,
};

fn report_with_entry(entry: &str) -> TrashReport {
    let entry = TrashEntry {
        name: entry.to_owned(),
        used_bytes: 0,
    };
    TrashReport {
        entries: vec![entry],
        ..TrashReport::default()
    }
}

impl StoreFixture {
    async fn report_trash(&self, node: &Name, report: &TrashReport) -> Vec<Purge> {
        self.store
            .sync_trash(node, StorageClass::Local, report, RETENTION_MS)
            .await
            .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn item_is_removed_only_after_its_node_has_purged_or_restored_it() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let mut item = trash_item(&json!({"created_at_ms": now_ms()}));
    check_reports_that_remove_item(&fixture, &mut item).await;
    check_missing_entry(&fixture, &mut item).await;
    check_removed_node(&fixture, &mut item).await;
    check_project_purge(&fixture, &mut item).await;
}

async fn check_reports_that_remove_item(fixture: &StoreFixture, item: &mut TrashRecord) {
    let entry = item.entry(VM.as_uuid());
    let empty = TrashReport::default();
    let listed = report_with_entry(&entry);
    let purged = TrashReport {
        purged: vec![entry],
        ..TrashReport::default()
    };
    let restoring = TrashItemState::Restoring { at_ms: now_ms() };
    let kept = true;
    let removed = false;
    for (state, node, report, is_kept) in [
        (TrashItemState::Retained, lost_node(), &empty, kept),
        (TrashItemState::Retained, lost_node(), &purged, kept),
        // A purge ends when the item's own node confirms it.
        (TrashItemState::Purging, lost_node(), &empty, kept),
        (TrashItemState::Purging, healthy_node(), &purged, kept),
        (TrashItemState::Purging, lost_node(), &purged, removed),
        // A restore ends when the item's own node no longer lists the entry.
        (restoring, lost_node(), &listed, kept),
        (restoring, healthy_node(), &empty, kept),
        (restoring, lost_node(), &empty, removed),
    ] {
        item.state = state;
        fixture.write(vec![item.put().unwrap()]).await;
        fixture.report_trash(&node, report).await;
        let expected = if is_kept { vec![state] } else { Vec::new() };
        assert_eq!(
            fixture.trash_states().await,
            expected,
            "{state:?}, {node}, {report:?}"
        );
    }
}

/// An entry that has vanished is marked as missing, so that it is not restored as an empty disk. The entry of
/// a deleted VM counts as missing only after it has been listed once, so each report here builds on the last.
async fn check_missing_entry(fixture: &StoreFixture, item: &mut TrashRecord) {
    let store = &fixture.store;
    let empty = TrashReport::default();
    let listed = report_with_entry(&item.entry(VM.as_uuid()));
    item.state = TrashItemState::Retained;
    fixture.write(vec![item.put().unwrap()]).await;
    for (report, is_missing) in [
        (&empty, false),
        (&listed, false),
        (&empty, true),
        (&listed, false),
    ] {
        fixture.report_trash(&lost_node(), report).await;
        let stored = store.trash_item(PROJECT, item.id).await.unwrap().unwrap();
        assert_eq!(stored.value.missing_entry().is_some(), is_missing, "{report:?}");
    }
    // In contrast, the entry that a failover left behind (`superseded`) counts as missing until it is listed.
    assert!(
        trash_item(&json!({"reason": "superseded"}))
            .missing_entry()
            .is_some()
    );
}

/// A removed node can no longer confirm a purge, so its purged items are dropped.
async fn check_removed_node(fixture: &StoreFixture, item: &mut TrashRecord) {
    let store = &fixture.store;
    struct Case {
        state: TrashItemState,
        is_node_removed: bool,
        is_kept: bool,
    }
    let cases = [
        Case {
            state: TrashItemState::Purging,
            is_node_removed: false,
            is_kept: true,
        },
        Case {
            state: TrashItemState::Retained,
            is_node_removed: true,
            is_kept: true,
        },
        Case {
            state: TrashItemState::Purging,
            is_node_removed: true,
            is_kept: false,
        },
    ];
    for Case {
        state,
        is_node_removed,
        is_kept,
    } in cases
    {
        fixture.reset().await;
        item.state = state;
        let mut writes = vec![item.put().unwrap()];
        if is_node_removed {
            writes.push(Op::delete(keys::node_info(&lost_node())));
        }
        fixture.write(writes).await;
        store.expire_trash(RETENTION_MS, &leader_guard()).await.unwrap();
        let expected = if is_kept { vec![state] } else { Vec::new() };
        assert_eq!(
            fixture.trash_states().await,
            expected,
            "{state:?}, removed: {is_node_removed}"
        );
    }
}

/// Purging a project leaves the trash of other projects alone.
async fn check_project_purge(fixture: &StoreFixture, item: &mut TrashRecord) {
    let store = &fixture.store;
    let foreign = trash_item(&json!({"project_id": OTHER_PROJECT, "id": Uuid::max()}));
    item.state = TrashItemState::Retained;
    fixture
        .write(vec![item.put().unwrap(), foreign.put().unwrap()])
        .await;
    store.purge_project(PROJECT).await.unwrap();
    assert_eq!(
        fixture.trash_states().await,
        [TrashItemState::Purging, TrashItemState::Retained]
    );
}

/// What happened to a VM after its disk was moved to the trash.
#[derive(Clone, Copy, Debug, PartialEq)]
enum VmOutcome {
    Deleted,
    Restored,
    AdoptedByAnotherProject,
    /// A node has the VM, but it belongs to no project.
    Orphaned,
    FailedOver,
    /// The cluster was restored, and a node that may have the VM has not reported since.
    Unknown,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_spares_the_snapshots_of_a_vm_that_may_still_exist() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    let vm = vm(&snapshot_fields("ready"));
    let snapshot_key = snapshot::key(&vm, Uuid::nil());
    for outcome in [
        VmOutcome::Deleted,
        VmOutcome::Restored,
        VmOutcome::AdoptedByAnotherProject,
        VmOutcome::Orphaned,
        VmOutcome::FailedOver,
        VmOutcome::Unknown,
    ] {
        fixture.reset().await;
        let mut item = trash_item(&json!({"vm": vm}));
        match outcome {
            VmOutcome::Deleted => {}
            VmOutcome::Restored => fixture.put_vm(&vm).await,
            VmOutcome::AdoptedByAnotherProject => fixture.put(&keys::vm(OTHER_PROJECT, VM), &vm).await,
            VmOutcome::Orphaned => fixture.put_orphan_vm(vm.clone()).await,
            VmOutcome::FailedOver => item = trash_item(&json!({"vm": vm, "reason": "superseded"})),
            VmOutcome::Unknown => fixture.restore_cluster().await,
        }
        fixture.write(vec![item.put().unwrap()]).await;
        fixture.put_text(&snapshot_key, "{}").await;

        // Starting the purge deletes the snapshot's record only if the VM is certainly gone.
        let stored = store.trash_item(PROJECT, item.id).await.unwrap().unwrap();
        let purge = store
            .set_trash_state_writes(&stored, TrashItemState::Purging)
            .await
            .unwrap();
        assert!(fixture.commit(purge).await, "{outcome:?}");
        assert_eq!(
            fixture.has_key(&snapshot_key).await,
            outcome != VmOutcome::Deleted,
            "{outcome:?}"
        );

        // The node gets a purge order unless the VM's fate is unknown. Only the order for a deleted VM names
        // snapshots to destroy.
        let orders = fixture
            .report_trash(&lost_node(), &report_with_entry(&item.entry(VM.as_uuid())))
            .await;
        assert_eq!(orders.is_empty(), outcome == VmOutcome::Unknown, "{outcome:?}");
        let destroys_snapshots = orders.iter().any(|order| !order.snapshot_ids.is_empty());
        assert_eq!(destroys_snapshots, outcome == VmOutcome::Deleted, "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unrecorded_entry_of_a_known_volume_is_kept_for_its_project() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    let expired_id = id_at(now_ms() - RETENTION_MS - 1000);
    let entry = format!("{expired_id}.{}.replaced", VOLUME.as_uuid());
    let report = report_with_entry(&entry);

    // The volume that the entry belongs to: idle, being deleted into the entry's item, and being restored
    // from the entry.
    let known_volume = volume(StorageClass::Local);
    let mut deleting = known_volume.clone();
    deleting.volume.trash_item = Some(expired_id.to_string());
    let mut restoring = known_volume.clone();
    restoring.volume.restore = Some(Box::new(TrashSource {
        entry,
        replaced_item: String::new(),
    }));

    fixture.reset().await;
    assert_eq!(
        fixture.report_trash(&lost_node(), &report).await.len(),
        1,
        "an entry without an owner is purged"
    );
    // Only an entry that no deletion or restore accounts for gets a new item.
    for (owner, gets_item) in [(&known_volume, true), (&deleting, false), (&restoring, false)] {
        let item_count = usize::from(gets_item);
        fixture.reset().await;
        fixture.put_volume(owner).await;
        assert!(
            fixture.report_trash(&lost_node(), &report).await.is_empty(),
            "{owner:?}"
        );
        assert_eq!(
            store.trash(Some(PROJECT)).await.unwrap().len(),
            item_count,
            "{owner:?}"
        );
    }

    // If the entry's item exists, the volume is added to it only if both belong to the same project.
    for (project, volume_count) in [(PROJECT, 1), (OTHER_PROJECT, 0)] {
        fixture.reset().await;
        fixture.put_volume(&known_volume).await;
        let item = trash_item(&json!({"id": expired_id, "project_id": project, "created_at_ms": now_ms()}));
        fixture.write(vec![item.put().unwrap()]).await;
        fixture.report_trash(&lost_node(), &report).await;
        let stored = store.trash_item(project, expired_id).await.unwrap().unwrap();
        assert_eq!(stored.value.volumes.len(), volume_count, "{project}");
    }

    // An item is not in the trash until the deletion of its volume has finished.
    let item = trash_item(&json!({"id": expired_id, "volumes": [known_volume]}));
    for (current, is_in_trash) in [(&known_volume, true), (&deleting, false)] {
        fixture.put_volume(current).await;
        assert_eq!(store.is_in_trash(&item).await.unwrap(), is_in_trash);
    }
}
