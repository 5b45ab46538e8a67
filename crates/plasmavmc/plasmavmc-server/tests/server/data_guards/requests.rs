//! Tests of requests that are refused in states that simulated agents leave too quickly, or never reach.

use std::fmt::Debug;

use chainfire_client::Op;
use plasmavmc_client::ClientError;
use plasmavmc_client::guard;
use plasmavmc_client::images::ImageName;
use plasmavmc_client::trash::TrashRestore;
use plasmavmc_core::StorageClass;
use plasmavmc_store::deferred::{self, Deferred};
use plasmavmc_store::keys;
use plasmavmc_store::records::ImageUse;
use plasmavmc_store::time::now_ms;
use serde_json::json;

use super::{PROJECT, Records, VOLUME, healthy, lost, trash_item, volume};
use crate::harness::{name, until};

#[track_caller]
fn assert_refused<T: Debug>(outcome: Result<T, ClientError>, expected: &str) {
    let message = outcome.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_outlives_an_unfinished_volume_and_the_marker_of_an_earlier_image() {
    let records = Records::start().await;
    let store = &records.store;
    let (_server, client, project) = records.cluster.ready().await;
    let tiny = name("tiny");
    let image = store.image_by_name(None, &tiny).await.unwrap().unwrap().value;

    let marker = Deferred::new(None, &tiny, image.created_at_ms - 1);
    records.write(vec![marker.write(deferred::IMAGES).unwrap()]).await;
    // Deleting any image also processes the markers for deferred deletions.
    records.cluster.import(&client, "unused").await;
    client.delete_image(&name("unused")).await.unwrap();
    until("the marker is gone", async || {
        let is_marked = store.is_deferred(deferred::IMAGES, &marker).await.unwrap();
        (!is_marked).then_some(())
    })
    .await;
    client.get_image(&tiny).await.unwrap();

    let mut filling = volume(StorageClass::Local);
    filling.image = Some(ImageUse::from(&image));
    filling.volume.made = false;
    records.put_volume(&filling).await;
    assert_refused(
        client.delete_image(&tiny).await,
        "volume `data` of project `default` is being created from image `tiny`",
    );
    let private: ImageName = "tiny".parse().unwrap();
    client.unpublish_image(&project, &private).await.unwrap();
    assert_refused(
        client.delete_project_image(&project, &private).await,
        "a volume of another project is being created from image `tiny`",
    );

    filling.volume.made = true;
    records.put_volume(&filling).await;
    client.delete_project_image(&project, &private).await.unwrap();
    assert!(store.images().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_is_not_removed_with_a_volume_and_its_trash_is_not_restored() {
    let records = Records::start().await;
    records.reset().await;
    let signs_of_life = [keys::session(&healthy()), guard::lease_key(healthy().as_str())];
    records
        .write(signs_of_life.iter().map(Op::delete).collect())
        .await;
    records.put_volume(&volume(StorageClass::Local)).await;
    let (_server, client, project) = records.cluster.ready().await;
    let project_id = records.cluster.world.authorizer().project(&project).unwrap().id;
    let item = trash_item(&json!({"project_id": project_id, "created_at_ms": now_ms()}));
    records.write(vec![item.put().unwrap()]).await;
    let id = item.id.to_string();
    let request = TrashRestore::default();

    assert_refused(
        client.restore_trash_item(&project, &id, &request).await,
        "which has the data, is unreachable",
    );
    assert_refused(client.delete_node(&lost()).await, "still has VMs or volumes");

    records
        .write(vec![Op::delete(keys::volume(PROJECT, VOLUME))])
        .await;
    client.delete_node(&lost()).await.unwrap();
    assert_refused(
        client.restore_trash_item(&project, &id, &request).await,
        "which has the data, was removed",
    );
}
