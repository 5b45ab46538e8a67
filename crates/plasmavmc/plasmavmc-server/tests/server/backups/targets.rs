//! Tests of backup targets, their secrets, and which projects can access which backups.
//!
//! A target is the server's record of a backup repository, and is offered to some or all projects. The
//! fixture has the target `nas`, which is at first offered to all, and a client of the cluster administrator.

use hearth_types::Name;
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::backups::BackupFilter;
use serde_json::json;

use super::schedules::finished_run;
use super::{Fixture, PASSPHRASE, default_locator};
use crate::harness::{assert_refused, body, name, wait_until};

const ROOT_FILL: u8 = 7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn project_accesses_only_its_own_backups_and_another_clusters_admin_accesses_all() {
    let fixture = Fixture::start().await;
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    let backup = fixture.back_up("web").await;

    // The passphrase, which contains the word "horse", is not stored in plain text.
    let stored = fixture.cluster.store.list("/").await.unwrap().kvs;
    assert!(
        !stored
            .iter()
            .any(|kv| String::from_utf8_lossy(&kv.value).contains("horse"))
    );

    // Eve administers only the project `other`.
    let other_project = name("other");
    let other_project_id = fixture.cluster.iam.project("other").unwrap();
    let eve = fixture.cluster.client(
        &fixture.server,
        &fixture
            .cluster
            .user_token("eve", Role::Admin, Node::Project(other_project_id)),
    );
    check_backup_is_hidden(&fixture, &eve, &other_project, &backup).await;
    check_target_visibility(&fixture, &eve, &other_project).await;

    // A second cluster opens the same repository. Its project `default` has the same name but a different id.
    let new_cluster = Fixture::with_repository(Some(&fixture.repository)).await;
    check_only_cluster_admin_restores_foreign_backup(&new_cluster, &backup).await;
    check_revoked_target(&fixture).await;
}

/// Eve, the administrator of another project, can neither see nor use the backup.
async fn check_backup_is_hidden(fixture: &Fixture, eve: &PlasmaClient, other_project: &Name, backup: &str) {
    let no_filter = BackupFilter::default();
    assert_eq!(
        eve.list_backups(other_project, &no_filter).await.unwrap().items,
        []
    );
    let result = eve.get_backup(other_project, backup, &default_locator()).await;
    assert_refused(result, "not found");
    let result = eve.delete_backup(other_project, backup, &default_locator()).await;
    assert_refused(result, "not found");
    let result = eve
        .restore_backup(other_project, backup, &default_locator(), &body(json!({})))
        .await;
    assert_refused(result, "not found");
    let result = eve
        .list_backups(other_project, &body(json!({"all_projects": true})))
        .await;
    assert_refused(result, "permission denied");
    let result = eve
        .verify_backup(other_project, backup, &default_locator(), &body(json!({})))
        .await;
    assert_refused(result, "not found");

    // `from_vm` selects one VM within a backup of the whole cluster. Only a cluster administrator may use it,
    // and never to delete.
    let cluster_backup_locator = body(json!({"from_vm": "default/web"}));
    let result = eve
        .get_backup(other_project, backup, &cluster_backup_locator)
        .await;
    assert_refused(result, "permission denied");
    let result = fixture
        .client
        .delete_backup(&fixture.project, backup, &cluster_backup_locator)
        .await;
    assert_refused(result, "cannot delete one VM");

    // Even the cluster administrator does not find the backup under the other project.
    let listed = fixture
        .client
        .list_backups(other_project, &no_filter)
        .await
        .unwrap();
    assert_eq!(listed.items, []);
}

/// Eve's project sees the target without its location, and only while it is offered.
async fn check_target_visibility(fixture: &Fixture, eve: &PlasmaClient, other_project: &Name) {
    let nas_filter: BackupFilter = body(json!({"target": "nas"}));
    eve.list_backups(other_project, &nas_filter).await.unwrap();
    let offered = eve.list_project_backup_targets(other_project).await.unwrap();
    assert_eq!(offered.items[0].location, None);

    // Offer the target only to the project `default`.
    fixture
        .client
        .update_backup_target(&name("nas"), &body(json!({"projects": ["default"]})))
        .await
        .unwrap();
    let offered = eve.list_project_backup_targets(other_project).await.unwrap();
    assert_eq!(offered.items, []);

    // Updates that omit `projects` must not offer the target to all projects again.
    for update in [json!({"upload_limit": 0}), json!({"all_projects": false})] {
        fixture
            .client
            .update_backup_target(&name("nas"), &body(update))
            .await
            .unwrap();
        let result = eve.list_backups(other_project, &nas_filter).await;
        assert_refused(result, "target `nas` not found");
    }
}

/// A backup from another cluster is foreign: it belongs to no project of `new_cluster`. Ada, who administers
/// only the project of the same name, cannot reach it.
async fn check_only_cluster_admin_restores_foreign_backup(new_cluster: &Fixture, backup: &str) {
    let no_filter = BackupFilter::default();
    let id = new_cluster.project_id();
    let ada = new_cluster.cluster.client(
        &new_cluster.server,
        &new_cluster
            .cluster
            .user_token("ada", Role::Admin, Node::Project(id)),
    );
    assert_eq!(
        ada.list_backups(&new_cluster.project, &no_filter)
            .await
            .unwrap()
            .items,
        []
    );
    let result = ada
        .restore_backup(&new_cluster.project, backup, &default_locator(), &body(json!({})))
        .await;
    assert_refused(result, "not found");

    // The cluster administrator sees the backup, and can restore it.
    let listed = new_cluster.backups().await;
    assert_eq!(listed[0].id, backup);
    assert!(listed[0].foreign);
    let job = new_cluster.restore(backup, json!({})).await.unwrap();
    new_cluster.wait_for_job_success(&job).await;
    assert_eq!(new_cluster.root_fill_byte("web").await, ROOT_FILL);
}

/// Revokes the project's access to the target, and checks that neither backups nor schedules can write to it.
async fn check_revoked_target(fixture: &Fixture) {
    let client = &fixture.client;
    let nightly = name("nightly");
    let mut schedule = json!({
        "name": "nightly", "schedule": "yearly", "selection": {"all": true}, "retention": {"keep_last": 1}, "target": "nas",
    });
    client
        .create_backup_schedule(&fixture.project, &body(schedule.clone()))
        .await
        .unwrap();
    client
        .update_backup_target(&name("nas"), &body(json!({"projects": []})))
        .await
        .unwrap();

    let not_found = "target `nas` not found in project";
    let explicit_target = body(json!({"vm": "web", "target": "nas"}));
    let result = client.create_backup(&fixture.project, &explicit_target).await;
    assert_refused(result, not_found);
    let default_target = body(json!({"vm": "web"}));
    let result = client.create_backup(&fixture.project, &default_target).await;
    assert_refused(result, "has no backup target");

    // A schedule can be neither created with the target nor changed to it.
    schedule["name"] = "second".into();
    let result = client
        .create_backup_schedule(&fixture.project, &body(schedule))
        .await;
    assert_refused(result, not_found);
    let update = body(json!({"target": "nas"}));
    let result = client
        .update_backup_schedule(&fixture.project, &nightly, &update)
        .await;
    assert_refused(result, not_found);

    // The schedule from before the revocation fails when it runs.
    client
        .run_backup_schedule(&fixture.project, &nightly)
        .await
        .unwrap();
    let run = finished_run(fixture).await;
    assert!(
        run.errors.iter().any(|error| error.contains(not_found)),
        "{run:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_is_checked_on_every_server() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let nas = name("nas");
    check_second_target_for_repository_is_refused(&fixture).await;

    // With two servers, the check of the target gets an answer from both.
    let _second_server = fixture
        .cluster
        .start_server_with("vmc-2", fixture.config.clone())
        .await;
    let count_servers = async || {
        fixture
            .cluster
            .store
            .list("/plasmavmc/v1/servers/")
            .await
            .unwrap()
            .kvs
            .len()
    };
    wait_until("both servers register", async || {
        (count_servers().await == 2).then_some(())
    })
    .await;
    assert_eq!(
        client.check_backup_target(&nas).await.unwrap().unchecked_servers,
        [""; 0]
    );

    check_unshared_directory_is_detected(&fixture, &nas).await;

    // A target whose repository has vanished reports an error, and can still be deleted.
    std::fs::rename(
        &fixture.repository,
        fixture.repository.with_extension("unmounted"),
    )
    .unwrap();
    let result = client
        .list_backups(&fixture.project, &BackupFilter::default())
        .await;
    assert_refused(result, "no backup repository");
    client.delete_backup_target(&nas).await.unwrap();
}

async fn check_second_target_for_repository_is_refused(fixture: &Fixture) {
    let client = &fixture.client;
    let target_request = |passphrase: &str| {
        body(json!({"name": "again", "directory": fixture.repository, "passphrase": passphrase}))
    };
    let result = client.create_backup_target(&target_request("guess")).await;
    assert_refused(result, "wrong passphrase");
    let result = client.create_backup_target(&target_request(PASSPHRASE)).await;
    assert_refused(result, "`nas` already uses that repository");
    let result = client.create_backup_target(&target_request("")).await;
    assert_refused(result, "the passphrase must have");
}

/// To check that a directory is shared, a server writes a probe file there and announces it in the store.
/// Every registered server answers under `PROBE_KEY/ADDRESS`, with an error if it cannot open the file.
///
/// All servers in this process see the same files. The test therefore registers a fake server, and answers on
/// its behalf that the file is missing.
async fn check_unshared_directory_is_detected(fixture: &Fixture, nas: &Name) {
    let client = &fixture.client;
    let store = &fixture.cluster.store;
    let fake_server = "127.0.0.1:1";
    store
        .put(format!("/plasmavmc/v1/servers/{fake_server}"), "")
        .await
        .unwrap();
    let respond_to_probe = async {
        let first_probe = async || {
            store
                .list("/plasmavmc/v1/backupprobes/")
                .await
                .unwrap()
                .kvs
                .into_iter()
                .next()
        };
        let probe_key = wait_until("a probe begins", first_probe)
            .await
            .key_text()
            .into_owned();
        store
            .put(format!("{probe_key}/{fake_server}"), "No such file")
            .await
            .unwrap();
    };
    let (result, ()) = tokio::join!(client.check_backup_target(nas), respond_to_probe);
    assert_refused(
        result,
        "is not the same directory on all control-plane machines: the server at 127.0.0.1:1",
    );
}
