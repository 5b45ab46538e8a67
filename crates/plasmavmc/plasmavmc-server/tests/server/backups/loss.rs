//! Tests that guard against losing backups: missing repositories, volatile directories, and retention.

use std::fs;

use serde_json::json;

use super::schedules::finished_run;
use super::{Fixture, PASSPHRASE, body, refused};
use crate::harness::{name, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_repository_is_not_silently_created_again() {
    let it = Fixture::start().await;
    let client = &it.client;
    let nas = name("nas");
    let moved = it.repository.with_extension("moved");
    fs::rename(&it.repository, &moved).unwrap();
    let again = |directory| body(json!({"name": "again", "directory": directory, "passphrase": PASSPHRASE}));
    refused(
        client.create_backup_target(&again(it.repository.join("."))).await,
        "whose repository is missing",
    );
    assert!(!it.repository.exists());

    let point_at = async |directory| {
        client
            .update_backup_target(&nas, &body(json!({"directory": directory})))
            .await
    };
    refused(point_at(it.repository.clone()).await, "no backup repository");
    let foreign = it.cluster.folder_of("foreign");
    let second = json!({"name": "second", "directory": foreign, "passphrase": PASSPHRASE});
    client.create_backup_target(&body(second)).await.unwrap();
    refused(point_at(foreign).await, "holds another repository");
    point_at(moved.clone()).await.unwrap();
    client.delete_backup_target(&nas).await.unwrap();
    fs::remove_dir_all(&moved).unwrap();
    let created = client.create_backup_target(&again(moved)).await.unwrap();
    assert!(
        created.warnings[0].contains("once held the repository"),
        "{created:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repository_in_memory_is_copied_to_the_data_directory() {
    let it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 7).await;
    let backup = it.back_up("web").await;
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let target = body(json!({"name": "ram", "directory": memory.path(), "passphrase": PASSPHRASE}));
    refused(it.client.create_backup_target(&target).await, "would be lost");
    let relocation = body(json!({"directory": memory.path()}));
    refused(
        it.client.update_backup_target(&name("nas"), &relocation).await,
        "would be lost",
    );

    // Move the repository to tmpfs and edit the record directly, because only an earlier release accepted
    // such a target.
    let volatile = memory.path().join("repository");
    assert!(
        std::process::Command::new("mv")
            .args([&it.repository, &volatile])
            .status()
            .unwrap()
            .success()
    );
    let key = "/plasmavmc/v1/backups/targets/nas";
    let record = it.cluster.store.get(key).await.unwrap().unwrap().value;
    let record =
        String::from_utf8_lossy(&record).replace(it.repository.to_str().unwrap(), volatile.to_str().unwrap());
    it.cluster.store.put(key, record).await.unwrap();

    until("the target has moved", async || {
        let target = it.client.get_backup_target(&name("nas")).await.unwrap();
        target.location.filter(|location| location.contains("/rescued/"))
    })
    .await;
    drop(memory);
    it.done(&it.restore(&backup, json!({"name": "copy"})).await.unwrap())
        .await;
    assert_eq!(it.root_filling("copy").await, 7);
    it.back_up("web").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_keeps_the_last_good_backup_of_every_disk() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    let web = it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let schedule = json!({"name": "nightly", "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 1}});
    client
        .create_backup_schedule(project, &body(schedule))
        .await
        .unwrap();
    let run = async || {
        client
            .run_backup_schedule(project, &name("nightly"))
            .await
            .unwrap();
        finished_run(&it).await.state
    };
    run().await;
    client.detach_volume(project, &name("data")).await.unwrap();
    crate::volumes::is(
        client,
        project,
        "data",
        plasmavmc_client::types::VolumeState::Available,
    )
    .await;
    let state = format!("{}/state/uefi-vars", web.id);
    it.fill(&state, 4);
    run().await;
    run().await;
    it.agent.memory.lock().unwrap().disks.remove(&state);
    run().await;
    let good = it.backups().await;
    assert_eq!(
        good.len(),
        3,
        "retention keeps the last backup with the volume, the last with UEFI variables, and the newest"
    );

    // Corrupt the chunks that a manual backup has just stored. The next scheduled backup reuses them, so it
    // must fail without pruning the good backups.
    let intact = it.chunks();
    it.fill(&format!("{}/root", web.id), 3);
    it.back_up("web").await;
    for chunk in it.chunks().iter().filter(|chunk| !intact.contains(chunk)) {
        let mut bytes = fs::read(chunk).unwrap();
        bytes[0] ^= 1;
        fs::write(chunk, bytes).unwrap();
    }
    assert_eq!(run().await, "failed");
    let left = it.backups().await;
    assert!(good.iter().all(|backup| left.contains(backup)), "{left:?}");
}
