//! Tests backups and restores of a VM whose volumes have other names than in the backup.

use std::collections::BTreeMap;

use serde_json::json;

use super::Fixture;
use crate::harness::{body, name};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_that_swap_their_names_keep_their_own_data_in_later_backups() {
    let fixture = Fixture::start().await;
    fixture.agent.state.lock().unwrap().checkpoints = Some(BTreeMap::new());
    fixture.create_filled_vm(json!({"name": "web"}), 1).await;
    fixture.attach_filled_volume("web", "a", 2).await;
    fixture.attach_filled_volume("web", "b", 3).await;
    fixture.back_up("web").await;
    fixture
        .rename_volumes(&[("a", "c"), ("b", "a"), ("c", "b")])
        .await;
    fixture.back_up("web").await;
    let newest = fixture.back_up("web").await;

    let job = fixture
        .restore(&newest, json!({"overwrite": true}))
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.volume_fill_byte("a").await, 3);
    assert_eq!(fixture.volume_fill_byte("b").await, 2);
    let backups = fixture.backups().await;
    let are_incremental = Vec::from_iter(backups.iter().map(|backup| backup.incremental));
    assert_eq!(are_incremental, [false, false, true]);

    fixture.rename_volumes(&[("a", "c")]).await;
    fixture.back_up("web").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_copy_is_overwritten_without_getting_a_second_volume() {
    let fixture = Fixture::start().await;
    fixture.finalize_upgrade().await;
    fixture.create_filled_vm(json!({"name": "web"}), 1).await;
    fixture.attach_filled_volume("web", "data", 2).await;
    let options = body(json!({"disks": [{}, {"boot_index": 2}]}));
    let no_etag = None;
    fixture
        .client
        .update_vm(&fixture.project, &name("web"), &options, no_etag)
        .await
        .unwrap();
    let backup = fixture.back_up("web").await;

    let mut generation_ids = Vec::new();
    for options in [
        json!({"name": "copy"}),
        json!({"name": "copy", "overwrite": true}),
    ] {
        let job = fixture.restore(&backup, options).await.unwrap();
        fixture.wait_for_job_success(&job).await;
        let copy = fixture
            .client
            .get_vm_details(&fixture.project, &name("copy"))
            .await
            .unwrap();
        assert_eq!(copy.volumes, ["copy-data"]);
        assert_eq!(copy.disks[1].boot_index, Some(2));
        generation_ids.push(copy.generation_id.unwrap());
    }
    assert_ne!(generation_ids[0], generation_ids[1]);
    assert_eq!(fixture.volume_fill_byte("copy-data").await, 2);
}
