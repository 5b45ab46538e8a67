//! Tests of how the control plane handles a node's inventory of VMs and volumes, and nodes that have not
//! reported one. An *orphan* is a VM or volume that a node has, but that belongs to no project.
//!
//! The protocol calls an inventory `Holdings`. An *epoch* counts a VM's placements on a node, and a
//! *generation* counts its changes. The test VM is placed on `lost_node()`. `vm` and `vm_report` build a
//! default record, whose fields their JSON argument replaces.

use hearth_types::Name;
use plasmavmc_client::agent::{Assignment, HeldVolume, Holdings, HoldingsReply, MigrateIn};
use plasmavmc_core::StorageClass;
use plasmavmc_store::keys;
use plasmavmc_store::recovery::orphan::{vm_key, volume_key};
use serde_json::{Value, json};

use super::copies::{snapshot_fields, vm_report};
use super::{MIB, StoreFixture, VM, VOLUME, healthy_node, lost_node, vm};

/// The epoch in the test VM's record.
const VM_EPOCH: u64 = 3;

fn inventory_with_vm(epoch: u64) -> Holdings {
    let vm = Assignment {
        vm_id: VM.to_string(),
        epoch,
        ..Assignment::default()
    };
    Holdings {
        vms: vec![vm],
        ..Holdings::default()
    }
}

impl StoreFixture {
    async fn report_inventory(&self, node: &Name, inventory: &Holdings) -> HoldingsReply {
        self.store.reconcile_holdings(node, inventory).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphan_is_recorded_and_removed_only_on_a_report_from_its_node() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let empty = Holdings::default();
    let mut vm_and_volume = inventory_with_vm(VM_EPOCH);
    vm_and_volume.volumes.push(HeldVolume {
        volume_id: VOLUME.to_string(),
        class: "local".to_owned(),
        size_bytes: MIB,
        ..HeldVolume::default()
    });

    // The store knows neither the VM nor the volume. The node may have deleted them since it built its
    // inventory, so each is recorded as an orphan only when a later inventory confirms it.
    let reply = fixture.report_inventory(&lost_node(), &vm_and_volume).await;
    assert_eq!(reply.unconfirmed, [VM.to_string(), VOLUME.to_string()]);
    assert!(!fixture.has_key(&volume_key(VOLUME)).await);
    vm_and_volume.confirmed.push(VOLUME.to_string());
    fixture.report_inventory(&lost_node(), &vm_and_volume).await;
    assert!(fixture.has_key(&volume_key(VOLUME)).await);
    vm_and_volume.confirmed.clear();

    // An orphan's record is removed only when the orphan's own node reports an inventory without it. The
    // volume is still an orphan from above, and the VM now becomes one too.
    fixture.put_orphan_vm(vm(&json!({}))).await;
    for (node, inventory, is_kept) in [
        (healthy_node(), &empty, true),
        (lost_node(), &vm_and_volume, true),
        (lost_node(), &empty, false),
    ] {
        fixture.report_inventory(&node, inventory).await;
        assert_eq!(
            fixture.has_key(&vm_key(VM)).await,
            is_kept,
            "{node}, {inventory:?}"
        );
        assert_eq!(
            fixture.has_key(&volume_key(VOLUME)).await,
            is_kept,
            "{node}, {inventory:?}"
        );
    }

    fixture.put_orphan_volume(StorageClass::Shared).await;
    fixture.report_inventory(&lost_node(), &empty).await;
    assert!(
        fixture.has_key(&volume_key(VOLUME)).await,
        "a shared volume may be missing only because its storage is not mounted"
    );

    // Private networks are numbered from 1. An orphan keeps its network's number reserved.
    assert_eq!(fixture.store.free_network_number().await.unwrap(), Some(1));
    let network = json!({"name": "lan", "number": 1, "subnet": "10.77.0.0/24"});
    fixture.put_orphan_vm(vm(&json!({"network": network}))).await;
    assert_eq!(fixture.store.free_network_number().await.unwrap(), Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_superseded_vm_copy_is_evicted_to_the_trash() {
    let fixture = StoreFixture::start().await;
    let mut deleted = inventory_with_vm(VM_EPOCH - 1);
    deleted.vms[0].delete = true;
    let mut arriving = inventory_with_vm(VM_EPOCH + 1);
    arriving.vms[0].migrate_in = Some(MigrateIn::default());

    // In each row, a node reports a copy of the VM. The copy is superseded if the VM has since been placed on
    // another node. Once the store is restored from a backup, an epoch can be used twice, so a copy on
    // another node is then superseded even in the VM's current epoch.
    let restored_store = true;
    let original_store = false;
    let trashed = true;
    let kept = false;
    for (case, node, mut inventory, is_restored, is_trashed) in [
        (
            "an earlier epoch",
            healthy_node(),
            inventory_with_vm(VM_EPOCH - 1),
            original_store,
            trashed,
        ),
        (
            "the same epoch",
            healthy_node(),
            inventory_with_vm(VM_EPOCH),
            original_store,
            kept,
        ),
        (
            "an epoch that was reused",
            healthy_node(),
            inventory_with_vm(VM_EPOCH),
            restored_store,
            trashed,
        ),
        (
            "its own node",
            lost_node(),
            inventory_with_vm(VM_EPOCH - 1),
            original_store,
            kept,
        ),
        ("being deleted", healthy_node(), deleted, original_store, kept),
        ("being received", healthy_node(), arriving, original_store, kept),
    ] {
        fixture.reset().await;
        if is_restored {
            fixture.restore_cluster().await;
        }
        let before = vm(&json!({}));
        fixture.put_vm(&before).await;

        // A later generation alone does not make a copy the newer one.
        inventory.vms[0].generation = before.generation + 1;
        fixture.report_inventory(&node, &inventory).await;
        assert_eq!(fixture.vm().await.value, before, "{case}");
        let evicted = fixture.store.evicted(&node, VM).await.unwrap();
        assert_eq!(evicted.is_some(), is_trashed, "{case}");
        if let Some(evicted) = evicted {
            assert!(evicted.trash_item.is_some(), "{case}");
            assert!(!evicted.migrated, "{case}");
        }
    }
}

/// A node creates a new root disk unless the VM's record says that one exists. Records of older releases have
/// no list of files, so the store infers whether the disk exists when the node reports its inventory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_disk_of_an_older_vm_is_recorded_if_it_has_ever_existed() {
    let fixture = StoreFixture::start().await;

    // Variants of the VM's record. A VM's machine type is pinned when it first runs.
    let never_ran = json!({});
    let has_run = json!({"pinned_machine_type": "q35"});
    let has_run_without_ha = json!({"pinned_machine_type": "q35", "ha": false});
    let has_empty_file_list = json!({"pinned_machine_type": "q35", "disks": {"files": []}});
    let just_created = json!({"generation": 1});
    let being_restored = json!({"hold": {"id": VM, "reason": "being restored"}});
    let without_image = json!({"image": null});
    // `wishes` is the stored name of the VM's requirements on its node.
    let needs_snapshot_feature = json!({"wishes": {"features": ["snapshots"]}});
    let snapshotted = snapshot_fields("ready");

    // Variants of the node's last report about the VM.
    let no_report = None;
    let stopped = Some(json!({"phase": "stopped"}));
    let starting = Some(json!({"phase": "starting"}));
    let running = Some(json!({"phase": "running"}));
    let with_root = Some(json!({"disks": {"files": ["root"], "missing": []}}));
    let without_root = Some(json!({"disks": {"files": [], "missing": []}}));

    // Variants of the node's inventory.
    let listed = inventory_with_vm(VM_EPOCH);
    let unlisted = Holdings::default();

    let root_exists = true;
    let no_root = false;
    for (changes, report, inventory, has_root) in [
        // Without a report, the disk exists if the VM has run and its record has no list of files.
        (&never_ran, &no_report, &listed, no_root),
        (&has_run, &no_report, &listed, root_exists),
        (&has_empty_file_list, &no_report, &listed, no_root),
        // A report that lists the files decides.
        (&never_ran, &with_root, &listed, root_exists),
        (&has_run, &without_root, &listed, no_root),
        // A VM that has run has its disk. The exception is a highly available VM that is listed and still
        // starting: it may have been restarted on this node, which has yet to create the disk.
        (&has_run, &running, &listed, root_exists),
        (&has_run, &starting, &listed, no_root),
        (&has_run, &starting, &unlisted, root_exists),
        (&has_run_without_ha, &starting, &listed, root_exists),
        // A VM that never ran has a disk only if a restore, clone or snapshot has made one. One sign of a
        // restore or clone is that the inventory does not list the VM.
        (&never_ran, &stopped, &listed, no_root),
        (&never_ran, &stopped, &unlisted, root_exists),
        // That sign does not count unless the VM is stopped, has changed since its creation, and is no longer
        // being restored.
        (&never_ran, &starting, &unlisted, no_root),
        (&just_created, &stopped, &unlisted, no_root),
        (&being_restored, &stopped, &unlisted, no_root),
        // Other signs: the VM has nothing to boot from, needs the snapshot feature, or has a snapshot.
        (&without_image, &stopped, &listed, root_exists),
        (&needs_snapshot_feature, &stopped, &listed, root_exists),
        (&snapshotted, &stopped, &listed, root_exists),
    ] {
        let is_in_inventory = !inventory.vms.is_empty();
        assert_eq!(
            is_root_disk_inferred(&fixture, changes, report.as_ref(), inventory).await,
            has_root,
            "{changes}, {report:?}, in inventory: {is_in_inventory}"
        );
    }
}

/// Stores the VM and its last report, and has its node send `inventory`. Returns whether the VM's record then
/// lists a root disk.
async fn is_root_disk_inferred(
    fixture: &StoreFixture,
    vm_changes: &Value,
    report_changes: Option<&Value>,
    inventory: &Holdings,
) -> bool {
    fixture.reset().await;
    fixture.put_vm(&vm(vm_changes)).await;
    if let Some(report_changes) = report_changes {
        fixture.put(&keys::observed(VM), &vm_report(report_changes)).await;
    }
    fixture.report_inventory(&lost_node(), inventory).await;
    let files = fixture.vm().await.value.disks.files.unwrap_or_default();
    files.contains("root")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_and_shutdown_markers_remain_until_the_node_reports_again() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    fixture.reset().await;

    // At first no report is awaited. After the store is restored from a backup, every node must report.
    store.check_all_reported().await.unwrap();
    fixture.restore_cluster().await;
    store.mark_node_reported(&healthy_node()).await.unwrap();
    assert_eq!(store.awaited_nodes().await.unwrap(), [lost_node()]);
    assert!(store.check_all_reported().await.is_err());
    store.mark_node_reported(&lost_node()).await.unwrap();
    store.check_all_reported().await.unwrap();

    // The agent process `first` announces a planned shutdown. If its whole machine stops, the cluster may
    // lose its quorum, so the other live nodes are marked as shut down too.
    let announced_at_ms = 0;
    for is_whole_node in [false, true] {
        store
            .announce_shutdown(&lost_node(), "first", is_whole_node, announced_at_ms)
            .await
            .unwrap();
        assert_eq!(store.is_shut_down(&healthy_node()).await.unwrap(), is_whole_node);
    }

    // Each row is a node's report, which may clear its mark. The healthy node keeps its mark for 30 seconds.
    // The announcing node keeps its mark for any length of time, until a different agent process reports.
    let mark_lifetime_ms = 30_000;
    for (node, agent_process, now_ms, is_marked) in [
        (healthy_node(), "any", mark_lifetime_ms, true),
        (healthy_node(), "any", mark_lifetime_ms + 1, false),
        (lost_node(), "first", 2 * mark_lifetime_ms, true),
        (lost_node(), "second", 2 * mark_lifetime_ms, false),
    ] {
        store
            .clear_shutdown_mark(&node, agent_process, now_ms)
            .await
            .unwrap();
        assert_eq!(
            store.is_shut_down(&node).await.unwrap(),
            is_marked,
            "{node}, {agent_process}, {now_ms}"
        );
    }
}
