//! Rebuilds: what they keep, what refuses them, and what a failure or a crash leaves.

use hearth_service::fail_points::FailPoints;
use plasmavmc_client::agent::{TrashEntry, TrashReport, VmState};
use plasmavmc_core::StorageClass;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::{Store, keys};
use serde_json::{Value, json};

use super::{crash_at, finalize, get, guest, play, spec, start, wait_for};
use crate::harness::wait_until;
use crate::rest::RestFixture;

const MIB: u64 = 1 << 20;
const REBUILD: &str = r#"202 POST vms/web/rebuild {"image": "next", "update": {"vcpus": 2}}"#;

/// Adds the image `next`, and starts the VM `web` from `tiny`. Returns the VM.
async fn create_web(rest: &RestFixture) -> Value {
    rest.cluster
        .import_image(&rest.cluster.client(&rest.server, &rest.token), "next")
        .await;
    let script = r#"
        202 POST vms {"name": "web", "image": "tiny", "disk_bytes": 4194304, "data_disks": [{"size_bytes": 1048576}]}
        200 GET vms/web"#;
    play(rest, script).await
}

async fn trash_reasons(rest: &RestFixture) -> Vec<Value> {
    let trash = get(rest, "trash").await;
    let items = trash["items"].as_array().unwrap();
    items.iter().map(|item| item["reason"].clone()).collect()
}

fn operation_path(response: &Value) -> String {
    format!("operations/{}", response["operation"].as_str().unwrap())
}

async fn assert_untouched(rest: &RestFixture, before: &Value) {
    let after = get(rest, "vms/web").await;
    for field in ["generation", "image", "vcpus", "state"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    assert_eq!(guest(rest, "web").starts, 1);
    assert_eq!(trash_reasons(rest).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_failed_or_cancelled_rebuild_leaves_the_vm_as_it_was() {
    let rest = RestFixture::start().await;
    create_web(&rest).await;
    play(
        &rest,
        r#"412 POST vms/web/rebuild {"image": "next"} => hearth vm rebuild"#,
    )
    .await;
    finalize(&rest).await;
    let script = r#"
        400 POST vms/web/rebuild {} => exactly one source
        400 POST vms/web/rebuild {"image": "next", "clone": "web"} => exactly one source
        400 POST vms/web/rebuild {"image": "next", "clone_snapshot": "s"} => needs `clone`
        400 POST vms/web/rebuild {"image": "ghost"} => image `ghost` not found
        400 POST vms/web/rebuild {"image": "next", "disk_bytes": 512} => needs at least
        400 POST vms/web/rebuild {"disk_bytes": 1048577} => invalid disk size
        400 POST vms/web/rebuild {"clone": "web"} => from itself
        404 POST vms/web/rebuild {"boot_volume": "ghost"} => `ghost` not found
        412 POST vms/web/rebuild {"boot_volume": "web-disk2"} => already attached
        400 POST vms/web/rebuild {"image": "next", "update": {"vcpus": 0}}
        429 POST vms/web/rebuild {"image": "next", "update": {"memory_bytes": 8589934592}} => enough free
        200 PUT quota {"disk_bytes": 4194304}
        429 POST vms/web/rebuild {"image": "next", "disk_bytes": 8388608} => quota
        202 PATCH vms/web {"settings": {"deletion_protection": true}}
        412 POST vms/web/rebuild {"image": "next"} => deletion protection
        202 PATCH vms/web {"settings": {"deletion_protection": false}}"#;
    play(&rest, script).await;
    let before = get(&rest, "vms/web").await;

    rest.nodes[0].state.lock().unwrap().image_fetch_error = Some("the disk is full".to_owned());
    let failed = operation_path(&rest.send(REBUILD).await.unwrap());
    wait_for(&rest, &failed, "/state", json!("failed")).await;
    let error = get(&rest, &failed).await["error"].to_string();
    assert!(error.contains("the disk is full"), "{error}");
    assert_untouched(&rest, &before).await;

    // The node is also asked about an empty disk.
    let empty = rest
        .send(r#"202 POST vms/web/rebuild {"disk_bytes": 1048576}"#)
        .await
        .unwrap();
    wait_for(&rest, &operation_path(&empty), "/state", json!("failed")).await;
    assert_untouched(&rest, &before).await;

    rest.nodes[0].state.lock().unwrap().image_fetch_error = None;
    let prepared = rest.server.fail_points.arm("rebuild.prepared");
    let cancelled = operation_path(&rest.send(REBUILD).await.unwrap());
    prepared.await.unwrap();
    rest.send(&format!("202 POST {cancelled}/cancel")).await.unwrap();
    wait_for(&rest, &cancelled, "/state", json!("failed")).await;
    assert_untouched(&rest, &before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_happens_once_wherever_the_server_dies() {
    for point in [
        "rebuild.prepared",
        "change.written",
        "rebuild.retired",
        "rebuild.switched",
    ] {
        let rest = start().await;
        let before = create_web(&rest).await;
        let (rest, response) = crash_at(rest, point, REBUILD).await;
        let response = match response {
            Some(response) => response,
            None => {
                let operations = get(&rest, "operations?newest_first=true").await;
                json!({"operation": operations["items"][0]["id"]})
            }
        };
        wait_for(&rest, &operation_path(&response), "/state", json!("done")).await;

        let after = get(&rest, "vms/web").await;
        for field in ["id", "nics", "data_disks", "disk_bytes", "state"] {
            assert_eq!(after[field], before[field], "{point}: {field}");
        }
        assert_eq!(after["image"], "next", "{point}");
        assert_eq!(after["vcpus"], 2, "{point}");
        assert_eq!(guest(&rest, "web").starts, 2, "{point}");
        assert_eq!(trash_reasons(&rest).await, ["replaced"], "{point}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_disk_waits_until_the_old_guest_has_stopped() {
    let rest = start().await;
    create_web(&rest).await;
    rest.nodes[0].state.lock().unwrap().hung_shutdown = Some(VmState::Stopping);
    let rebuild = operation_path(&rest.send(REBUILD).await.unwrap());
    wait_for(&rest, "vms/web", "/state", json!("stopping")).await;
    let reboot = rest.send("202 POST vms/web/reboot {}").await.unwrap();
    let warning = reboot["warnings"][0].to_string();
    assert!(warning.contains("is being rebuilt"), "{warning}");
    assert!(guest(&rest, "web").assignment.disks.unwrap().rebuild.is_some());
    let reboot = operation_path(&reboot);
    rest.send(&format!("202 POST {reboot}/cancel")).await.unwrap();
    wait_for(&rest, &reboot, "/state", json!("failed")).await;

    // A change of labels makes the simulated node look at its guest again.
    rest.nodes[0].state.lock().unwrap().hung_shutdown = None;
    rest.send(r#"202 PATCH vms/web {"labels": {"a": "b"}}"#)
        .await
        .unwrap();
    wait_for(&rest, &rebuild, "/state", json!("done")).await;
    assert_eq!(guest(&rest, "web").starts, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_disk_changes_between_a_file_an_own_volume_and_a_boot_volume() {
    let rest = start().await;
    create_web(&rest).await;
    let script = r#"
        202 POST volumes {"name": "system", "image": "next", "size_bytes": 2097152}
        202 POST vms {"name": "ha", "image": "tiny", "volume_class": "shared", "disk_bytes": 4194304}
        200 GET volumes/ha"#;
    let root = play(&rest, script).await;

    // An own root volume keeps its ID, and is created again.
    let script = r#"
        200 PATCH volumes/ha {"deletion_protection": true}
        412 POST vms/ha/rebuild {"image": "next"} => deletion protection
        200 PATCH volumes/ha {"deletion_protection": false}
        412 POST vms/ha/rebuild {"clone": "web"} => storage of their root disk
        202 POST vms/ha/rebuild {"image": "next", "disk_bytes": 2097152, "start": false}"#;
    play(&rest, script).await;
    let volume = spec(&rest, "ha").boot_volume.unwrap();
    assert_eq!(volume.volume_id, root["id"]);
    assert!(!volume.exists);
    assert_eq!(volume.image, spec(&rest, "ha").image);
    assert_eq!(get(&rest, "volumes/ha").await["image"], "next");
    assert_eq!(get(&rest, "quota").await["volume_bytes_used"], 5 * MIB);
    assert_eq!(get(&rest, "vms/ha").await["state"], "stopped");

    // A boot volume replaces a file, and is only detached when an empty disk replaces it.
    let vm = play(&rest, r#"202 POST vms/web/rebuild {"boot_volume": "system"}"#).await;
    assert_eq!(vm["boot_volume"], "system");
    assert_eq!(spec(&rest, "web").volumes.len(), 1);
    assert_eq!(get(&rest, "quota").await["disk_bytes_used"], 0);
    rest.run(r#"202 POST vms/web/snapshots {"name": "old"}"#).await;
    play(
        &rest,
        r#"412 POST vms/web/rebuild {"image": "next"} => `system` cannot be detached"#,
    )
    .await;
    rest.run("202 DELETE vms/web/snapshots/old").await;
    play(&rest, r#"202 POST vms/web/rebuild {"disk_bytes": 8388608}"#).await;
    let empty = spec(&rest, "web");
    assert!(empty.boot_volume.is_none() && empty.image.is_none());
    assert_eq!(empty.disk_bytes, 8 * MIB);
    assert_eq!(get(&rest, "volumes/system").await["state"], "available");

    // An own root volume that a boot volume replaces is deleted.
    play(
        &rest,
        r#"202 POST vms/ha/rebuild {"boot_volume": "system", "start": true}"#,
    )
    .await;
    wait_until("the root volume is deleted", async || {
        rest.send("404 GET volumes/ha").await.ok()
    })
    .await;
    assert_eq!(get(&rest, "vms/ha").await["state"], "running");

    // The source of a clone is free again afterwards.
    let script = r#"
        202 POST vms {"name": "template", "image": "next", "disk_bytes": 16777216}
        202 POST vms/web/rebuild {"clone": "template"}"#;
    let cloned = play(&rest, script).await;
    assert_eq!(cloned["image"], "next");
    assert_eq!(cloned["disk_bytes"], 16 * MIB);
    wait_until("the source can be deleted", async || {
        rest.send("202 DELETE vms/template").await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_go_to_the_trash_with_the_old_disk() {
    let rest = start().await;
    create_web(&rest).await;
    rest.run(r#"202 POST vms/web/snapshots {"name": "old"}"#).await;

    // While the old guest shuts down, its node still reports the snapshot as ready.
    rest.nodes[0].state.lock().unwrap().hung_shutdown = Some(VmState::Stopping);
    rest.send(REBUILD).await.unwrap();
    wait_for(&rest, "vms/web", "/state", json!("stopping")).await;
    assert_eq!(get(&rest, "trash").await["items"][0]["snapshots"], json!(["old"]));
    let snapshot = get(&rest, "vms/web/snapshots/old").await;
    assert_eq!(snapshot["state"], "lost");
    assert!(
        snapshot.to_string().contains("replaced by a rebuild"),
        "{snapshot}"
    );
}

/// Reports the VM's root disk as the only entry in its node's trash, and restores it from there.
async fn swap_root_disk(rest: &RestFixture, store: &Store, item: &str) {
    let assignment = guest(rest, "web").assignment;
    let report = TrashReport {
        entries: vec![TrashEntry {
            name: format!("{item}.{}.replaced", assignment.vm_id),
            used_bytes: 0,
        }],
        ..TrashReport::default()
    };
    let node = "node0".parse().unwrap();
    let retention_ms = 3_600_000;
    store
        .sync_trash(&node, StorageClass::Local, &report, retention_ms)
        .await
        .unwrap();
    wait_until("the disks are swapped", async || {
        let restore = format!(r#"200 POST trash/{item}/restore {{"overwrite": true}}"#);
        rest.send(&restore).await.ok()
    })
    .await;
    wait_until("the node has the order", async || {
        let restore = guest(rest, "web").assignment.disks?.restore?;
        restore.entry.starts_with(item).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_root_disk_comes_back_from_the_trash_with_its_own_image() {
    let rest = start().await;
    let store = Store::new(
        rest.cluster.store.clone(),
        FailPoints::in_process(),
        rest.cluster.tasks.clone(),
    );
    create_web(&rest).await;
    rest.run(REBUILD).await;
    // The simulated node loses a snapshot of this name. Such a snapshot is no obstacle.
    rest.run(r#"202 POST vms/web/snapshots {"name": "lost"}"#).await;
    wait_for(&rest, "vms/web/snapshots/lost", "/state", json!("lost")).await;
    rest.run("202 POST vms/web/stop {}").await;

    // The simulated node does not report its files.
    let mut vm = store
        .list_all::<VmRecord>(keys::VMS)
        .await
        .unwrap()
        .remove(0)
        .value;
    vm.disks.files = Some(["root".to_owned()].into());
    let key = keys::vm(vm.project_id, vm.id);
    rest.cluster.store.put(key, json!(vm).to_string()).await.unwrap();

    let old_item = get(&rest, "trash").await["items"][0]["id"].clone();
    swap_root_disk(&rest, &store, old_item.as_str().unwrap()).await;
    assert_eq!(get(&rest, "vms/web").await["image"], "tiny");

    let restore = guest(&rest, "web").assignment.disks.unwrap().restore.unwrap();
    swap_root_disk(&rest, &store, &restore.replaced_item).await;
    assert_eq!(get(&rest, "vms/web").await["image"], "next");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_request_uses_the_image_that_it_has_named_by_id() {
    let rest = start().await;
    create_web(&rest).await;
    let public = get(&rest, "/v1/images/next").await;
    let own = rest.run("200 PUT images/next?format=raw {}").await;
    assert_ne!(own["sha256"], public["sha256"]);

    let request = json!({"image": public["id"]});
    rest.run(&format!("202 POST vms/web/rebuild {request}")).await;
    assert_eq!(spec(&rest, "web").image.unwrap().sha256, public["sha256"]);
}
