//! Tests of how the control plane handles a node's inventory of VMs and volumes, and nodes that have not
//! reported one. An *orphan* is a VM or volume that a node has, but that belongs to no project.
//!
//! The protocol calls an inventory `Holdings`. An *epoch* counts a VM's placements on a node, and a
//! *generation* counts its changes. The test VM is placed on `lost_node()`.

use hearth_types::Name;
use plasmavmc_client::agent::{Assignment, HeldVolume, Holdings, HoldingsReply, MigrateIn};
use plasmavmc_core::StorageClass;
use plasmavmc_store::keys;
use plasmavmc_store::recovery::orphan::{vm_key, volume_key};
use serde_json::json;

use super::copies::{observed, with_snapshot};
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

    // An orphan's record is removed only when the orphan's own node reports an inventory without it.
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
    let failed_over = json!({"pinned_machine_type": "q35", "disks": {"files": []}});
    let just_created = json!({"generation": 1});
    let on_hold = json!({"hold": {"id": VM, "reason": "being restored"}});
    let without_image = json!({"image": null});
    // This requirement marks a VM whose disks may have snapshot layers.
    let layered = json!({"wishes": {"features": ["snapshots"]}});
    let snapshotted = with_snapshot("ready");

    // Variants of the last stored report.
    let stopped = Some(json!({"phase": "stopped"}));
    let starting = Some(json!({"phase": "starting"}));
    let running = Some(json!({"phase": "running"}));
    let with_root = Some(json!({"disks": {"files": ["root"], "missing": []}}));
    let without_root = Some(json!({"disks": {"files": [], "missing": []}}));

    // Whether the node's inventory lists the VM.
    let listed = true;
    let unlisted = false;

    // The expected result.
    let root_exists = true;
    let no_root = false;
    for (changes, report, is_in_inventory, has_root) in [
        // Without a report, the disk exists if the VM has run and its record has no list of files.
        (&never_ran, &None, listed, no_root),
        (&has_run, &None, listed, root_exists),
        (&failed_over, &None, listed, no_root),
        // A report that lists the files decides.
        (&never_ran, &with_root, listed, root_exists),
        (&has_run, &without_root, listed, no_root),
        // A VM that has run has its disk, unless an HA restart on this node is still recreating it.
        (&has_run, &running, listed, root_exists),
        (&has_run, &starting, listed, no_root),
        (&has_run, &starting, unlisted, root_exists),
        (&has_run_without_ha, &starting, listed, root_exists),
        // A VM that never ran has a disk only if there are signs of a restore, clone or snapshot.
        (&never_ran, &stopped, listed, no_root),
        (&never_ran, &stopped, unlisted, root_exists),
        (&never_ran, &starting, unlisted, no_root),
        (&just_created, &stopped, unlisted, no_root),
        (&on_hold, &stopped, unlisted, no_root),
        (&without_image, &stopped, listed, root_exists),
        (&layered, &stopped, listed, root_exists),
        (&snapshotted, &stopped, listed, root_exists),
    ] {
        fixture.reset().await;
        fixture.put_vm(&vm(changes)).await;
        if let Some(report) = report {
            fixture.put(&keys::observed(VM), &observed(report)).await;
        }
        let inventory = if is_in_inventory {
            inventory_with_vm(VM_EPOCH)
        } else {
            Holdings::default()
        };
        fixture.report_inventory(&lost_node(), &inventory).await;
        let files = fixture.vm().await.value.disks.files.unwrap_or_default();
        assert_eq!(
            files.contains("root"),
            has_root,
            "{changes}, {report:?}, in inventory: {is_in_inventory}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_and_shutdown_markers_remain_until_the_node_reports_again() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    fixture.reset().await;

    // After a restore of the store, the cluster waits for a report from every node.
    store.check_all_reported().await.unwrap();
    fixture.restore_cluster().await;
    store.mark_node_reported(&healthy_node()).await.unwrap();
    assert_eq!(store.awaited_nodes().await.unwrap(), [lost_node()]);
    assert!(store.check_all_reported().await.is_err());
    store.mark_node_reported(&lost_node()).await.unwrap();
    store.check_all_reported().await.unwrap();

    // The agent process `first` announces a planned shutdown. If the whole machine shuts down, and not only
    // the agent or its guests, the other live nodes are marked as shut down too.
    let announced_at_ms = 0;
    for is_whole_node in [false, true] {
        store
            .announce_shutdown(&lost_node(), "first", is_whole_node, announced_at_ms)
            .await
            .unwrap();
        assert_eq!(store.is_shut_down(&healthy_node()).await.unwrap(), is_whole_node);
    }

    // The other nodes keep that mark for 30 seconds. The announcing node keeps its mark until a different
    // agent process reports.
    for (node, agent_process, now_ms, is_marked) in [
        (healthy_node(), "any", 30_000, true),
        (healthy_node(), "any", 30_001, false),
        (lost_node(), "first", 60_000, true),
        (lost_node(), "second", 60_000, false),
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
