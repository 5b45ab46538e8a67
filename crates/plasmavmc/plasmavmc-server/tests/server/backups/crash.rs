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
    let root_byte = 1;
    let volume_byte = 2;
    let changed_byte = 9;
    let web = fixture.create_filled_vm(json!({"name": "web"}), root_byte).await;
    fixture.attach_filled_volume("web", "data", volume_byte).await;

    // The restores use the backup of an earlier round.
    let mut backup = String::new();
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
            fixture.fill_disk(&format!("{}/root", web.id), changed_byte);
            retry_while_unavailable("starting a restore", async || {
                fixture.restore(&backup, json!({"overwrite": true})).await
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
        backup = job.id;
    }
    assert_eq!(fixture.backups().await.len(), 3);
    assert_eq!(
        fixture
            .cluster
            .store
            .list("/plasmavmc/v1/backups/jobs/")
            .await
            .unwrap()
            .kvs,
        []
    );
}
