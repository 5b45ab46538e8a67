//! Tests of requests that are refused in states that simulated agents leave too quickly, or never reach.

use chainfire_client::Op;
use plasmavmc_client::guard;
use plasmavmc_client::images::ImageName;
use plasmavmc_client::trash::TrashRestore;
use plasmavmc_core::StorageClass;
use plasmavmc_store::db::deferred::{self, DeferredDeletion};
use plasmavmc_store::keys;
use plasmavmc_store::records::ImageReference;
use plasmavmc_store::time::now_ms;
use serde_json::json;

use super::{PROJECT, StoreFixture, VOLUME, healthy_node, lost_node, trash_item, volume};
use crate::harness::{assert_refused, name, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_is_not_deleted_by_a_stale_marker_or_while_a_volume_is_created_from_it() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    let (_server, client, project) = fixture.cluster.start_default_server().await;
    let tiny = name("tiny");
    let image = store.image_by_name(None, &tiny).await.unwrap().unwrap().value;

    // A marker asks for an image to be deleted once it is unused. This marker is stale: its creation time is
    // that of an earlier image of the same name.
    let marker = DeferredDeletion::new(None, &tiny, image.created_at_ms - 1);
    fixture.write(vec![marker.write(deferred::IMAGES).unwrap()]).await;

    // Deleting any image also processes the markers. The stale marker is dropped, and `tiny` remains.
    fixture.cluster.import_image(&client, "unused").await;
    client.delete_image(&name("unused")).await.unwrap();
    wait_until("the marker is gone", async || {
        let is_marked = store.is_deferred(deferred::IMAGES, &marker).await.unwrap();
        (!is_marked).then_some(())
    })
    .await;
    client.get_image(&tiny).await.unwrap();

    // A volume that is being created from the image blocks the deletion.
    let mut image_volume = volume(StorageClass::Local);
    image_volume.image = Some(ImageReference::from(&image));
    image_volume.volume.provisioned = false;
    fixture.put_volume(&image_volume).await;
    let result = client.delete_image(&tiny).await;
    assert_refused(
        result,
        "volume `data` of project `default` is being created from image `tiny`",
    );

    // The fixture's volume belongs to a different project id than the client's project. Once the image is
    // private, the error therefore does not name the volume.
    let private: ImageName = "tiny".parse().unwrap();
    client.unpublish_image(&project, &private).await.unwrap();
    let result = client.delete_project_image(&project, &private).await;
    assert_refused(
        result,
        "a volume of another project is being created from image `tiny`",
    );

    // A finished volume no longer needs the image.
    image_volume.volume.provisioned = true;
    fixture.put_volume(&image_volume).await;
    client.delete_project_image(&project, &private).await.unwrap();
    assert!(store.images().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_is_not_removed_with_a_volume_and_its_trash_is_not_restored() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;

    // No node is alive. The lost node has a local volume and the data of a trash item.
    let liveness_keys = [
        keys::session(&healthy_node()),
        guard::lease_key(healthy_node().as_str()),
    ];
    fixture
        .write(liveness_keys.iter().map(Op::delete).collect())
        .await;
    fixture.put_volume(&volume(StorageClass::Local)).await;
    let (_server, client, project) = fixture.cluster.start_default_server().await;
    let project_id = fixture.cluster.iam.authorizer().project(&project).unwrap().id;
    let item = trash_item(&json!({"project_id": project_id, "created_at_ms": now_ms()}));
    fixture.write(vec![item.put().unwrap()]).await;
    let id = item.id.to_string();
    let request = TrashRestore::default();

    let result = client.restore_trash_item(&project, &id, &request).await;
    assert_refused(result, "which has the data, is unreachable");
    assert_refused(client.delete_node(&lost_node()).await, "still has VMs or volumes");

    // Without the volume the node can be removed, but its trash is then out of reach.
    fixture
        .write(vec![Op::delete(keys::volume(PROJECT, VOLUME))])
        .await;
    client.delete_node(&lost_node()).await.unwrap();
    let result = client.restore_trash_item(&project, &id, &request).await;
    assert_refused(result, "which has the data, was removed");
}
