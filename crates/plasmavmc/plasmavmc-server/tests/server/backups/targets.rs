//! Tests of backup targets, their secrets, and which projects can access which backups.

use iam_client::{Node, Role};
use plasmavmc_client::backups::BackupFilter;
use serde_json::json;

use super::schedules::finished_run;
use super::{Fixture, PASSPHRASE, anywhere, body, refused};
use crate::harness::{name, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_project_reaches_only_its_own_backups_and_another_cluster_reaches_all() {
    let it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 7).await;
    let backup = it.back_up("web").await;
    let stored = it.cluster.store.list("/").await.unwrap().kvs;
    assert!(
        !stored
            .iter()
            .any(|kv| String::from_utf8_lossy(&kv.value).contains("horse"))
    );

    let other = name("other");
    let all = BackupFilter::default();
    let id = it.cluster.world.project("other").unwrap();
    let eve = it.cluster.client(
        &it.server,
        &it.cluster.user("eve", Role::Admin, Node::Project(id)),
    );
    assert_eq!(eve.list_backups(&other, &all).await.unwrap().items, []);
    refused(eve.get_backup(&other, &backup, &anywhere()).await, "not found");
    refused(eve.delete_backup(&other, &backup, &anywhere()).await, "not found");
    refused(
        eve.restore_backup(&other, &backup, &anywhere(), &body(json!({})))
            .await,
        "not found",
    );
    refused(
        eve.list_backups(&other, &body(json!({"all_projects": true})))
            .await,
        "permission denied",
    );
    refused(
        eve.verify_backup(&other, &backup, &anywhere(), &body(json!({})))
            .await,
        "not found",
    );
    let of_cluster = body(json!({"from_vm": "default/web"}));
    refused(
        eve.get_backup(&other, &backup, &of_cluster).await,
        "permission denied",
    );
    refused(
        it.client.delete_backup(&it.project, &backup, &of_cluster).await,
        "cannot delete one VM",
    );
    assert_eq!(it.client.list_backups(&other, &all).await.unwrap().items, []);
    let on_nas: BackupFilter = body(json!({"target": "nas"}));
    eve.list_backups(&other, &on_nas).await.unwrap();
    assert_eq!(
        eve.list_project_backup_targets(&other).await.unwrap().items[0].location,
        None
    );
    it.client
        .update_backup_target(&name("nas"), &body(json!({"projects": ["default"]})))
        .await
        .unwrap();
    assert_eq!(eve.list_project_backup_targets(&other).await.unwrap().items, []);
    for update in [json!({"upload_limit": 0}), json!({"all_projects": false})] {
        it.client
            .update_backup_target(&name("nas"), &body(update))
            .await
            .unwrap();
        refused(eve.list_backups(&other, &on_nas).await, "target `nas` not found");
    }

    // The project in the new cluster has the same name but a different id.
    let new = Fixture::with_repository(Some(&it.repository)).await;
    let id = new.cluster.world.authorizer().project(&new.project).unwrap().id;
    let ada = new.cluster.client(
        &new.server,
        &new.cluster.user("ada", Role::Admin, Node::Project(id)),
    );
    assert_eq!(ada.list_backups(&new.project, &all).await.unwrap().items, []);
    refused(
        ada.restore_backup(&new.project, &backup, &anywhere(), &body(json!({})))
            .await,
        "not found",
    );
    let listed = new.backups().await;
    assert_eq!((&listed[0].id, listed[0].foreign), (&backup, true));
    new.done(&new.restore(&backup, json!({})).await.unwrap()).await;
    assert_eq!(new.root_filling("web").await, 7);

    check_withdrawn_target(&it).await;
}

/// Revokes the project's access to the target, and checks that neither backups nor schedules can write to it.
async fn check_withdrawn_target(it: &Fixture) {
    let client = &it.client;
    let nightly = name("nightly");
    let mut schedule = json!({
        "name": "nightly", "schedule": "yearly", "selection": {"all": true}, "retention": {"keep_last": 1}, "target": "nas",
    });
    client
        .create_backup_schedule(&it.project, &body(schedule.clone()))
        .await
        .unwrap();
    client
        .update_backup_target(&name("nas"), &body(json!({"projects": []})))
        .await
        .unwrap();

    let withdrawn = "target `nas` not found in project";
    let to_nas = body(json!({"vm": "web", "target": "nas"}));
    refused(client.create_backup(&it.project, &to_nas).await, withdrawn);
    let to_any = body(json!({"vm": "web"}));
    refused(
        client.create_backup(&it.project, &to_any).await,
        "has no backup target",
    );
    schedule["name"] = "second".into();
    refused(
        client.create_backup_schedule(&it.project, &body(schedule)).await,
        withdrawn,
    );
    let update = body(json!({"target": "nas"}));
    refused(
        client
            .update_backup_schedule(&it.project, &nightly, &update)
            .await,
        withdrawn,
    );
    client.run_backup_schedule(&it.project, &nightly).await.unwrap();
    let run = finished_run(it).await;
    assert!(
        run.errors.iter().any(|error| error.contains(withdrawn)),
        "{run:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_is_checked_on_every_server() {
    let it = Fixture::start().await;
    let client = &it.client;
    let nas = name("nas");
    let again = |passphrase: &str| {
        body(json!({"name": "again", "directory": it.repository, "passphrase": passphrase}))
    };
    refused(
        client.create_backup_target(&again("guess")).await,
        "wrong passphrase",
    );
    refused(
        client.create_backup_target(&again(PASSPHRASE)).await,
        "`nas` already uses that repository",
    );
    refused(
        client.create_backup_target(&again("")).await,
        "the passphrase must have",
    );

    let _second = it.cluster.server_with("vmc-2", it.config.clone()).await;
    let registered = async || {
        it.cluster
            .store
            .list("/plasmavmc/v1/servers/")
            .await
            .unwrap()
            .kvs
            .len()
    };
    until("both servers register", async || {
        (registered().await == 2).then_some(())
    })
    .await;
    assert_eq!(
        client.check_backup_target(&nas).await.unwrap().unchecked_servers,
        [""; 0]
    );

    // All servers in this process see the same files. The test therefore registers a fake server, and
    // responds to the probe on its behalf that the file is missing.
    let store = &it.cluster.store;
    let third = "127.0.0.1:1";
    store
        .put(format!("/plasmavmc/v1/servers/{third}"), "")
        .await
        .unwrap();
    let answer = async {
        let question = async || {
            store
                .list("/plasmavmc/v1/backupprobes/")
                .await
                .unwrap()
                .kvs
                .into_iter()
                .next()
        };
        let key = until("a probe begins", question).await.key_text().into_owned();
        store.put(format!("{key}/{third}"), "No such file").await.unwrap();
    };
    let (checked, ()) = tokio::join!(client.check_backup_target(&nas), answer);
    refused(
        checked,
        "is not the same directory on all control-plane machines: the server at 127.0.0.1:1",
    );

    std::fs::rename(&it.repository, it.repository.with_extension("unmounted")).unwrap();
    refused(
        client.list_backups(&it.project, &BackupFilter::default()).await,
        "no backup repository",
    );
    client.delete_backup_target(&nas).await.unwrap();
}
