//! Tests that guard against losing backups: missing repositories, volatile directories, and retention.
//!
//! A target is the server's record of a backup repository. The fixture's target `nas` points at the directory
//! `fixture.repository`.

use std::fs;

use serde_json::json;

use super::schedules::finished_run;
use super::{Fixture, PASSPHRASE};
use crate::harness::{assert_refused, body, name, wait_until};

// The bytes that disks are filled with, to tell their contents apart.
const ROOT_FILL: u8 = 1;
const VOLUME_FILL: u8 = 2;
const CHANGED_ROOT_FILL: u8 = 3;
const UEFI_FILL: u8 = 4;
const RESCUED_FILL: u8 = 7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_repository_is_not_silently_created_again() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let nas = name("nas");

    // Move the repository away. A new target at the old path, even spelled differently, must not create an
    // empty repository there.
    let moved_dir = fixture.repository.with_extension("moved");
    fs::rename(&fixture.repository, &moved_dir).unwrap();
    let target_request =
        |directory| body(json!({"name": "again", "directory": directory, "passphrase": PASSPHRASE}));
    let result = client
        .create_backup_target(&target_request(fixture.repository.join(".")))
        .await;
    assert_refused(result, "whose repository is missing");
    assert!(!fixture.repository.exists());

    // The target `nas` can be pointed only at its own repository: not at the missing directory, and not at
    // the repository of another target.
    let set_directory = async |directory| {
        client
            .update_backup_target(&nas, &body(json!({"directory": directory})))
            .await
    };
    let result = set_directory(fixture.repository.clone()).await;
    assert_refused(result, "no backup repository");
    let other_repository = fixture.cluster.data_dir_of("foreign");
    let second_target = json!({"name": "second", "directory": other_repository, "passphrase": PASSPHRASE});
    client.create_backup_target(&body(second_target)).await.unwrap();
    assert_refused(set_directory(other_repository).await, "holds another repository");
    set_directory(moved_dir.clone()).await.unwrap();

    // A new repository at the location of a deleted target comes with a warning.
    client.delete_backup_target(&nas).await.unwrap();
    fs::remove_dir_all(&moved_dir).unwrap();
    let created = client
        .create_backup_target(&target_request(moved_dir))
        .await
        .unwrap();
    assert!(
        created.warnings[0].contains("once held the repository"),
        "{created:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repository_in_memory_is_copied_to_the_data_directory() {
    let fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), RESCUED_FILL)
        .await;
    let backup = fixture.back_up("web").await;

    // A directory in tmpfs is refused, both for a new target and for an existing one.
    let tmpfs_dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let target = body(json!({"name": "ram", "directory": tmpfs_dir.path(), "passphrase": PASSPHRASE}));
    let result = fixture.client.create_backup_target(&target).await;
    assert_refused(result, "would be lost");
    let relocation = body(json!({"directory": tmpfs_dir.path()}));
    let result = fixture
        .client
        .update_backup_target(&name("nas"), &relocation)
        .await;
    assert_refused(result, "would be lost");

    // Move the repository to tmpfs and edit the record directly, because only an earlier release accepted
    // such a target.
    let volatile = tmpfs_dir.path().join("repository");
    let move_status = std::process::Command::new("mv")
        .args([&fixture.repository, &volatile])
        .status()
        .unwrap();
    assert!(move_status.success());
    let key = "/plasmavmc/v1/backups/targets/nas";
    let record = fixture.cluster.store.get(key).await.unwrap().unwrap().value;
    let record = String::from_utf8_lossy(&record)
        .replace(fixture.repository.to_str().unwrap(), volatile.to_str().unwrap());
    fixture.cluster.store.put(key, record).await.unwrap();

    // The server notices this by itself, and copies the repository to `rescued/` in its data directory.
    wait_until("the target has moved", async || {
        let target = fixture.client.get_backup_target(&name("nas")).await.unwrap();
        target.location.filter(|location| location.contains("/rescued/"))
    })
    .await;

    // Once the tmpfs directory is gone, the copy serves both restores and new backups.
    drop(tmpfs_dir);
    let job = fixture.restore(&backup, json!({"name": "copy"})).await.unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("copy").await, RESCUED_FILL);
    fixture.back_up("web").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_keeps_the_last_good_backup_of_every_disk() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    let schedule = json!({"name": "nightly", "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 1}});
    client
        .create_backup_schedule(project, &body(schedule))
        .await
        .unwrap();
    // Runs the schedule, and returns the final state of the run.
    let run_schedule = async || {
        client
            .run_backup_schedule(project, &name("nightly"))
            .await
            .unwrap();
        finished_run(&fixture).await.state
    };

    // Take one backup with the volume, two with UEFI variables instead, and one with neither.
    run_schedule().await;
    client.detach_volume(project, &name("data")).await.unwrap();
    crate::volumes::wait_for_volume_state(
        client,
        project,
        "data",
        plasmavmc_client::types::VolumeState::Available,
    )
    .await;
    let uefi_vars = format!("{}/state/uefi-vars", web.id);
    fixture.fill_disk(&uefi_vars, UEFI_FILL);
    run_schedule().await;
    run_schedule().await;
    fixture.agent.state.lock().unwrap().disks.remove(&uefi_vars);
    run_schedule().await;
    let good_backups = fixture.backups().await;
    assert_eq!(
        good_backups.len(),
        3,
        "retention keeps the last backup with the volume, the last with UEFI variables, and the newest"
    );

    // Corrupt the chunks that a manual backup has just stored. The next scheduled backup reuses them, so it
    // must fail without pruning the good backups.
    let intact_chunks = fixture.chunks();
    fixture.fill_disk(&format!("{}/root", web.id), CHANGED_ROOT_FILL);
    fixture.back_up("web").await;
    fixture.corrupt_chunks_except(&intact_chunks);
    let run_state = run_schedule().await;
    assert_eq!(run_state, "failed");
    let remaining = fixture.backups().await;
    assert!(
        good_backups.iter().all(|backup| remaining.contains(backup)),
        "{remaining:?}"
    );
}
