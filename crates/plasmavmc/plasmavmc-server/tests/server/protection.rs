//! Tests that a resource is not deleted while it has deletion protection or is in use.
//!
//! Each request is one line of the form `EXPECTED_STATUS METHOD PATH [JSON]`.

use serde_json::json;

use crate::harness::wait_until;
use crate::rest::RestFixture;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_protected_volume_is_neither_deleted_nor_overwritten() {
    let rest = RestFixture::start().await;
    // `data` is a protected volume. `db` is a VM whose boot volume, also named `db`, gets protection after a
    // snapshot.
    rest.run(
        r#"202 POST volumes {"name": "data", "size_bytes": 1048576, "deletion_protection": true}
        202 POST vms {"name": "db", "image": "tiny", "volume_class": "shared"}
        202 POST vms/db/snapshots {"name": "before"}
        200 PATCH volumes/db {"deletion_protection": true}"#,
    )
    .await;

    // Each of these requests would overwrite or delete one of the two volumes.
    let requests = [
        "POST vms/db/snapshots/before/rollback",
        "DELETE volumes/data?purge=true",
        "DELETE vms/db",
    ];
    for request in requests {
        let refusal = rest.run(&format!("412 {request}")).await.to_string();
        assert!(refusal.contains("has deletion protection"), "{refusal}");
    }

    // Without the protection, the same requests are accepted.
    rest.run(
        r#"200 PATCH volumes/db {"deletion_protection": false}
        200 PATCH volumes/data {"deletion_protection": false}"#,
    )
    .await;
    for request in requests {
        rest.run(&format!("202 {request}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deferred_deletion_waits_for_the_last_user() {
    let rest = RestFixture::start().await;
    // VM `a` uses the image `tiny` and the groups `web` and `kept`. A rule of `web` refers to the group
    // `peer`. A plain deletion is refused while they are in use, but `when_unused` marks them for a later
    // deletion. Creating `kept` again cancels its deletion. A new VM cannot use the marked image.
    let vm = rest.run(
        r#"200 POST security-groups {"name": "peer"}
        200 POST security-groups {"name": "web", "rules": [{"direction": "ingress", "traffic": "any", "peer": "peer"}]}
        200 POST security-groups {"name": "kept"}
        202 POST vms {"name": "a", "image": "tiny", "security_groups": ["web", "kept"], "description": "Notes"}
        412 DELETE security-groups/web
        204 DELETE security-groups/web?when_unused=true
        204 DELETE security-groups/peer?when_unused=true
        204 DELETE security-groups/kept?when_unused=true
        200 POST security-groups {"name": "kept"}
        200 GET security-groups/peer
        412 DELETE /v1/images/tiny
        204 DELETE /v1/images/tiny?when_unused=true
        400 POST vms {"name": "b", "image": "tiny"}
        200 GET vms/a"#,
    ).await;

    // The VM is unchanged, and its image is still listed.
    assert_eq!(vm["security_groups"], json!(["kept", "web"]));
    assert_eq!(vm["description"], json!("Notes"));
    assert_eq!(
        rest.run("200 GET /v1/images").await["items"][0]["id"],
        vm["image_id"]
    );

    // Deleting the VM completes the deletion of everything that is still marked.
    let deleted = rest.run("202 DELETE vms/a?purge=true").await;
    assert_eq!(
        rest.run("200 GET operations?newest_first=true&limit=1").await["items"][0]["id"],
        deleted["operation"]
    );
    wait_until("the deletions are complete", async || {
        let markers = rest.cluster.store.list("/plasmavmc/v1/deferred/").await.unwrap();
        markers.kvs.is_empty().then_some(())
    })
    .await;
    rest.run("404 GET security-groups/web\n404 GET security-groups/peer\n200 GET security-groups/kept")
        .await;
    assert_eq!(rest.run("200 GET /v1/images").await["items"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_network_and_a_placement_group_are_deleted_after_their_last_vm() {
    let rest = RestFixture::start().await;
    let network = rest.run(
        r#"200 POST networks {"name": "old", "subnet": "10.1.0.0/24"}
        200 POST networks {"name": "kept", "subnet": "10.2.0.0/24"}
        200 POST groups {"name": "old", "rule": "apart"}
        200 POST groups {"name": "kept", "rule": "apart"}
        202 POST vms {"name": "a", "image": "tiny", "network": "old", "groups": ["old", "kept"], "nics": [{"network": "kept"}]}
        409 POST networks {"name": "new", "subnet": "10.1.0.0/24"}
        412 DELETE networks/old
        412 DELETE groups/old
        204 DELETE networks/old?when_unused=true
        204 DELETE networks/kept?when_unused=true
        204 DELETE groups/old?when_unused=true
        204 DELETE groups/kept?when_unused=true
        200 POST networks {"name": "kept", "subnet": "10.2.0.0/24"}
        200 POST groups {"name": "kept", "rule": "apart"}
        200 POST networks {"name": "new", "subnet": "10.1.0.0/24"}
        409 POST networks {"name": "old", "subnet": "10.1.0.0/24"}
        200 GET networks/old"#,
    ).await;
    assert_eq!(network["delete_when_unused"], true);
    assert_eq!(rest.run("200 GET groups/old").await["delete_when_unused"], true);

    rest.run("202 DELETE vms/a?purge=true").await;
    wait_until("the deletions are complete", async || {
        let markers = rest.cluster.store.list("/plasmavmc/v1/deferred/").await.unwrap();
        markers.kvs.is_empty().then_some(())
    })
    .await;
    rest.run("404 GET networks/old\n404 GET groups/old\n200 GET networks/kept\n200 GET groups/kept")
        .await;
}
