//! Crash test of backup and restore jobs. The server is killed at each step, and its successor must finish
//! the job.

use serde_json::json;
use tokio::time::timeout;

use super::Fixture;
use crate::crash::retry_while_unavailable;
use crate::harness::{WAIT_TIMEOUT, body};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_survive_a_crash_of_their_server() {
    if test_env::requires_full("killing the server during backup jobs") {
        return;
    }
    let mut fixture = Fixture::start().await;
    // The bytes that disks are filled with, to tell their contents apart.
    let root_byte = 1;
    let volume_byte = 2;
    let changed_byte = 9;
    let web = fixture.create_filled_vm(json!({"name": "web"}), root_byte).await;
    fixture.attach_filled_volume("web", "data", volume_byte).await;

    // Each round blocks a job at one fail point, and replaces the server there. The first round is a backup,
    // so `backup_id` is set before a restore needs it.
    let mut backup_id = String::new();
    for point in [
        "backup.copied",
        "backup.committed",
        "restore.copied",
        "restore.committed",
        "backup.cleaned",
    ] {
        let reached = fixture.server.fail_points.arm(point);
        let job = if point.starts_with("backup") {
            let create = async || {
                fixture
                    .client
                    .create_backup(&fixture.project, &body(json!({"vm": "web"})))
                    .await
            };
            retry_while_unavailable("starting a backup", create).await
        } else {
            // Change the disk, so that only a completed restore brings back `root_byte`.
            fixture.fill_disk(&format!("{}/root", web.id), changed_byte);
            retry_while_unavailable("starting a restore", async || {
                fixture.restore(&backup_id, json!({"overwrite": true})).await
            })
            .await
        };
        timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();

        fixture.server = fixture
            .cluster
            .replace_server(fixture.server, "vmc-1", fixture.config.clone())
            .await;
        fixture.wait_for_job_success(&job).await;
        assert_eq!(fixture.root_fill_byte("web").await, root_byte, "{point}");
        assert_eq!(fixture.volume_fill_byte("data").await, volume_byte, "{point}");
        // The `id` of a job is that of the backup which it writes or restores.
        backup_id = job.id;
    }

    // Each of the three backup rounds has stored exactly one backup, and no job record is left.
    assert_eq!(fixture.backups().await.len(), 3);
    let store = &fixture.cluster.store;
    let job_records = store.list("/plasmavmc/v1/backups/jobs/").await.unwrap().kvs;
    assert_eq!(job_records, []);
}
