//! Tests backups of a VM whose volumes are renamed.

use std::collections::BTreeMap;

use serde_json::json;

use super::Fixture;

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
