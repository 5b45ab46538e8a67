//! Data disks and the names of volumes.

use serde_json::json;

use super::{get, guest, play, spec, start, wait_for};

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_disks_grow_come_and_go_whatever_their_names() {
    let rest = start().await;
    let script = r#"
        202 POST vms {"name": "db", "image": "tiny", "data_disks": [{"size_bytes": 2097152}]}
        202 POST volumes {"name": "other", "size_bytes": 1048576}
        202 POST volumes/other/attach {"vm": "db"}
        200 PATCH volumes/db-disk2 {"name": "tables"}
        202 PATCH vms/db {"name": "sql"}
        400 PATCH vms/sql {"data_disks": [{"size_bytes": 1048576}]} => `tables` has 2 MiB and cannot shrink
        400 PATCH vms/sql {"data_disks": [{"image": "tiny"}]} => was not created from image `tiny`
        400 PATCH vms/sql {"data_disks": [{"size_bytes": 2097152}, {}]} => invalid volume size
        200 PUT quota {"volume_bytes": 8388608, "volumes": 3}
        429 PATCH vms/sql {"data_disks": [{"size_bytes": 4194304}, {"size_bytes": 4194304}]} => quota
        429 PATCH vms/sql {"data_disks": [{"size_bytes": 2097152}, {"size_bytes": 1}, {"size_bytes": 1}]} => quota
        202 PATCH vms/sql {"data_disks": [{"size_bytes": 4194304}, {"size_bytes": 3145728}]}"#;
    let vm = play(&rest, script).await;
    assert_eq!(
        vm["data_disks"],
        json!([{"volume": "tables", "size_bytes": 4 * MIB}, {"volume": "sql-disk3", "size_bytes": 3 * MIB}])
    );
    let sizes = Vec::from_iter(
        spec(&rest, "sql")
            .volumes
            .iter()
            .map(|volume| volume.size_bytes / MIB),
    );
    assert_eq!(sizes, [4, 1, 3]);
    wait_for(&rest, "volumes/tables", "/seen_bytes", json!(4 * MIB)).await;
    assert_eq!(get(&rest, "quota").await["volume_bytes_used"], 8 * MIB);
    assert_eq!(guest(&rest, "sql").starts, 1);

    // A disk that leaves the list keeps its data and its name, and outlives the VM.
    let script = r#"
        200 PUT quota {}
        202 POST vms/sql/stop {}
        202 PATCH vms/sql {"data_disks": [{"size_bytes": 4194304}]}"#;
    play(&rest, script).await;
    wait_for(&rest, "volumes/sql-disk3", "/state", json!("available")).await;
    let vm = play(
        &rest,
        r#"202 PATCH vms/sql {"data_disks": [{"size_bytes": 4194304}, {"size_bytes": 1}]}"#,
    )
    .await;
    assert_eq!(vm["data_disks"][1]["volume"], "sql-disk4");
    rest.run("202 DELETE vms/sql").await;
    wait_for(&rest, "quota", "/volumes_used", json!(2)).await;
    assert_eq!(get(&rest, "volumes/sql-disk3").await["size_bytes"], 3 * MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_volume_stays_attached_and_keeps_its_copies() {
    let rest = crate::rest::RestFixture::start().await;
    let script = r#"
        202 POST vms {"name": "web", "image": "tiny"}
        202 POST volumes {"name": "uploads", "size_bytes": 1048576}
        202 POST volumes {"name": "copy", "source": "uploads"}
        202 POST volumes/uploads/attach {"vm": "web"}
        412 PATCH volumes/uploads {"name": "media"} => renaming a volume"#;
    play(&rest, script).await;
    super::finalize(&rest).await;
    let script = r#"
        409 PATCH volumes/uploads {"name": "copy"} => already has a volume `copy`
        400 PATCH volumes/uploads {"name": "Media"} => the name `Media`
        200 PATCH volumes/uploads {"name": "uploads"}"#;
    let before = play(&rest, script).await;
    let after = play(&rest, r#"200 PATCH volumes/uploads {"name": "media"}"#).await;
    for field in ["id", "serial", "epoch", "vm", "state"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    assert_eq!(get(&rest, "vms/web").await["volumes"], json!(["media"]));
    assert_eq!(get(&rest, "volumes/copy").await["source"], "media");
    assert_eq!(get(&rest, "volumes").await["items"][1]["source"], "media");
    let script = r#"
        404 GET volumes/uploads
        202 POST volumes {"name": "uploads", "size_bytes": 1048576}
        202 POST volumes/media/detach
        202 DELETE volumes/media
        202 POST volumes {"name": "media", "size_bytes": 1048576}"#;
    play(&rest, script).await;
}
