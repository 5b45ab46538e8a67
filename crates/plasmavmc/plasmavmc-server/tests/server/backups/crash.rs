//! Crash test of backup and restore jobs. The server is killed at each step, and its successor must finish
//! the job.

use serde_json::json;
use tokio::time::timeout;

use super::{Fixture, body};
use crate::crash::insist;
use crate::harness::PATIENCE;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_survive_the_death_of_their_server() {
    if test_env::requires_full("killing the server during backup jobs") {
        return;
    }
    let mut it = Fixture::start().await;
    let web = it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let mut backup = String::new();
    for point in [
        "backup.copied",
        "backup.committed",
        "restore.copied",
        "restore.committed",
        "backup.cleaned",
    ] {
        let reached = it.server.fail_points.arm(point);
        let job = if point.starts_with("backup") {
            let create = async || {
                it.client
                    .create_backup(&it.project, &body(json!({"vm": "web"})))
                    .await
            };
            insist("starting a backup", create).await
        } else {
            it.fill(&format!("{}/root", web.id), 9);
            insist("starting a restore", async || {
                it.restore(&backup, json!({"overwrite": true})).await
            })
            .await
        };
        timeout(PATIENCE, reached).await.unwrap().unwrap();
        it.server = it.cluster.replace(it.server, "vmc-1", it.config.clone()).await;
        it.done(&job).await;
        assert_eq!(
            (it.root_filling("web").await, it.volume_filling("data").await),
            (1, 2),
            "{point}"
        );
        backup = job.id;
    }
    assert_eq!(it.backups().await.len(), 3);
    assert_eq!(
        it.cluster
            .store
            .list("/plasmavmc/v1/backups/jobs/")
            .await
            .unwrap()
            .kvs,
        []
    );
}
