//! A VM's list of disks, and its generation ID.

use serde_json::{Value, json};

use super::{finalize, get, play, spec, start, wait_for};
use crate::agent::NodeProfile;
use crate::rest::{FULL_NODE, RestFixture};

const MIB: u64 = 1 << 20;

fn data_disks(count: usize) -> Value {
    json!(vec![json!({"size_bytes": MIB}); count])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_stay_with_their_disks_and_reach_the_node() {
    let rest = RestFixture::start().await;
    let script = format!(
        r#"202 POST vms {{"name": "db", "image": "tiny", "data_disks": {two}, "disks": [{{}}, {{"bus": "scsi"}}]}}
        412 PATCH vms/db {{"disks": [{{"max_iops": 100}}]}} => --finalize
        412 PATCH vms/db {{"new_generation_id": true}} => --finalize
        412 PATCH vms/db {{"data_disks": {nine}}} => --finalize
        200 GET vms/db"#,
        two = data_disks(2),
        nine = data_disks(9),
    );
    let vm = play(&rest, &script).await;
    assert_eq!(vm["settings"], json!({"volume_buses": ["scsi", "virtio"]}));
    assert_eq!(vm["generation_id"], Value::Null);

    finalize(&rest).await;
    let script = r#"
        400 PATCH vms/db {"disks": [{}, {"boot_index": 0}]} => invalid `disks[1]`
        400 PATCH vms/db {"disks": [{}, {}, {}, {"boot_index": 1}]} => has 4 entries, but the VM has 3
        400 PATCH vms/db {"disks": [{"max_iops": 1}]} => at least 10
        400 PATCH vms/db {"disks": [{"max_bytes_per_second": 1000}]} => 1 MiB to 1 TiB
        202 PATCH vms/db {"disks": [{"max_iops": 100}, {"boot_index": 1}, {"boot_index": 2, "max_iops": 300}]}
        202 POST vms/db/stop {}
        202 POST volumes/db-disk2/detach"#;
    play(&rest, script).await;
    wait_for(&rest, "volumes/db-disk2", "/state", json!("available")).await;
    let vm = play(&rest, r#"202 PATCH vms/db {"new_generation_id": true}"#).await;
    assert_eq!(vm["disks"][0]["max_iops"], 100);
    let remaining =
        json!({"volume": "db-disk3", "size_bytes": MIB, "bus": "virtio", "boot_index": 2, "max_iops": 300});
    assert_eq!(vm["disks"][1], remaining);

    let spec = spec(&rest, "db");
    assert_eq!(spec.root_options.unwrap().max_iops, 100);
    assert_eq!(spec.volume_options[&spec.volumes[0].volume_id].max_iops, 300);
    assert_eq!(spec.generation_id.unwrap(), vm["generation_id"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_generation_id_changes_only_when_the_disks_go_back_or_are_copied() {
    let mut rest = start().await;
    let mut ids = Vec::new();
    let mut check = async |rest: &RestFixture, line: &str, vm: &str, is_new: bool| {
        rest.run(line).await;
        let id = get(rest, &format!("vms/{vm}")).await["generation_id"].clone();
        assert_eq!(spec(rest, vm).generation_id.unwrap(), id, "{line}");
        assert_eq!(!ids.contains(&id), is_new, "{line}");
        ids.push(id);
    };
    check(
        &rest,
        r#"202 POST vms {"name": "dc", "image": "tiny"}"#,
        "dc",
        true,
    )
    .await;
    check(&rest, r#"202 POST vms/dc/snapshots {"name": "one"}"#, "dc", false).await;
    check(&rest, "202 POST vms/dc/reboot {}", "dc", false).await;
    check(&rest, "202 POST vms/dc/snapshots/one/rollback", "dc", true).await;
    check(&rest, r#"202 POST vms/dc/clone {"name": "copy"}"#, "copy", true).await;
    check(
        &rest,
        r#"202 POST vms/copy/rebuild {"image": "tiny"}"#,
        "copy",
        true,
    )
    .await;
    rest.add_node(FULL_NODE).await;
    check(&rest, "202 POST vms/dc/migrate {}", "dc", false).await;
}

/// Each of these steps writes all volumes in one transaction, whose size Chainfire limits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_with_24_volumes_goes_through_its_whole_life() {
    let node = NodeProfile {
        features: &["volumes", "vm_update", "snapshots", "trash", "disk_moves"],
        ..FULL_NODE
    };
    let mut rest = RestFixture::start_with(node).await;
    finalize(&rest).await;
    let script = format!(
        r#"400 POST vms {{"name": "nas", "image": "tiny", "data_disks": {too_many}}} => at most 24
        202 POST vms {{"name": "nas", "image": "tiny", "data_disks": {all}}}
        202 POST volumes {{"name": "more", "size_bytes": 1048576}}
        429 POST volumes/more/attach {{"vm": "nas"}} => limit of 24 volumes"#,
        too_many = data_disks(25),
        all = data_disks(24),
    );
    play(&rest, &script).await;
    let script = r#"202 POST vms/nas/snapshots {"name": "one"}
        202 POST vms/nas/snapshots/one/rollback
        202 POST vms/nas/clone {"name": "copy"}"#;
    rest.run(script).await;
    rest.add_node(node).await;
    rest.run("202 POST vms/nas/migrate {}").await;
    assert_eq!(get(&rest, "volumes/nas-disk25").await["node"], "node1");

    rest.run("202 DELETE vms/nas").await;
    wait_for(&rest, "quota", "/volumes_used", json!(25)).await;
    wait_for(&rest, "trash", "/items/0/name", json!("nas")).await;
    let item = get(&rest, "trash").await["items"][0]["id"].clone();
    rest.run(&format!("200 POST trash/{}/restore {{}}", item.as_str().unwrap()))
        .await;
    assert_eq!(get(&rest, "vms/nas").await["disks"][24]["volume"], "nas-disk25");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_and_a_clone_give_no_disk_the_options_of_another() {
    let rest = start().await;
    let script = format!(
        r#"202 POST vms {{"name": "db", "image": "tiny", "start": false, "data_disks": {one}, "disks": {options}}}
        202 POST vms/db/snapshots {{"name": "before"}}
        202 PATCH vms/db {{"data_disks": {two}, "disks": [{{}}, {{"max_iops": 20}}, {{"max_iops": 300}}]}}
        202 POST vms/db/clone {{"name": "copy", "snapshot": "before"}}
        202 PATCH vms/copy {{"data_disks": {two}}}
        202 POST vms/db/snapshots/before/rollback"#,
        one = data_disks(1),
        two = data_disks(2),
        options = json!([{}, {"max_iops": 10}]),
    );
    rest.run(&script).await;
    let clone = get(&rest, "vms/copy").await;
    assert_eq!(clone["disks"][2]["size_bytes"], MIB);
    assert_eq!(clone["disks"][2]["max_iops"], Value::Null);
    let rolled_back = get(&rest, "vms/db").await;
    assert_eq!(rolled_back["disks"][1]["max_iops"], 20);
    assert_eq!(rolled_back["disks"][2]["max_iops"], 300);
}
