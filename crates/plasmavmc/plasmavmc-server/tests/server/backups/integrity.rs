//! Tests that damage in a repository is found, reported for every backup that it affects, and worked around.

use serde_json::{Value, json};

use super::schedules::finished_run;
use super::{Fixture, default_locator};
use crate::harness::{body, name, wait_until};

// The bytes that disks are filled with, to tell their contents apart.
const SHARED_FILL: u8 = 1;
const OTHER_FILL: u8 = 2;

/// Waits until the backups, oldest first, have the given results: intact, corrupt, or `None` for unverified.
async fn wait_for_results(fixture: &Fixture, expected: &[Option<bool>]) {
    wait_until(&format!("the backups' results are {expected:?}"), async || {
        let backups = fixture.backups().await.into_iter();
        let results = backups.map(|backup| backup.verification.map(|last| last.intact));
        results.eq(expected.iter().copied()).then_some(())
    })
    .await;
}

/// Returns what the server tells the monitor.
async fn integrity_report(fixture: &Fixture) -> Value {
    let url = format!("https://{}/internal/health", fixture.server.endpoint());
    let monitor = fixture.cluster.http_client_as("service/monitor");
    let mut report: Value = monitor.get(url).send().await.unwrap().json().await.unwrap();
    report["backup_integrity"].take()
}

async fn wait_for_clean_report(fixture: &Fixture) {
    wait_until("no damage is reported", async || {
        (integrity_report(fixture).await == json!([])).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_marks_all_backups_of_a_damaged_chunk_and_the_next_backup_repairs_them() {
    let mut fixture = Fixture::start().await;
    fixture.create_filled_vm(json!({"name": "db"}), OTHER_FILL).await;
    fixture.back_up("db").await;
    let intact_chunks = fixture.chunks();
    for vm in ["web", "twin"] {
        fixture.create_filled_vm(json!({"name": vm}), SHARED_FILL).await;
        fixture.back_up(vm).await;
    }
    fixture.corrupt_chunks_except(&intact_chunks);
    wait_for_results(&fixture, &[None; 3]).await;

    let mut config = fixture.config.clone();
    config.scrub_interval_s = Some(1);
    fixture.server = fixture
        .cluster
        .replace_server(fixture.server, "vmc-1", config)
        .await;
    crate::crash::retry_while_unavailable("listing nodes", async || fixture.client.list_nodes().await).await;
    wait_for_results(&fixture, &[Some(true), Some(false), Some(false)]).await;
    let expected = json!([{
        "target": "nas",
        "project": "default",
        "is_cluster": false,
        "damaged_backups": 2,
        "sources": ["twin", "web"],
        "error": null,
    }]);
    assert_eq!(integrity_report(&fixture).await, expected);

    fixture.back_up("web").await;
    wait_for_clean_report(&fixture).await;
    wait_for_results(&fixture, &[Some(true); 4]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_a_restore_meets_is_skipped_on_request_and_displaces_no_good_backup() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = fixture
        .create_filled_vm(json!({"name": "web"}), SHARED_FILL)
        .await;
    fixture.attach_filled_volume("web", "data", OTHER_FILL).await;
    let schedule = json!({"name": "nightly", "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 2}});
    client
        .create_backup_schedule(project, &body(schedule))
        .await
        .unwrap();
    let back_up_root = async |fill| {
        fixture.fill_disk(&format!("{}/root", web.id), fill);
        client
            .run_backup_schedule(project, &name("nightly"))
            .await
            .unwrap();
        finished_run(&fixture).await;
        fixture.backups().await.pop().unwrap().id
    };

    // Only the root disk of the second backup is damaged.
    back_up_root(10).await;
    let intact_chunks = fixture.chunks();
    let damaged = back_up_root(11).await;
    fixture.corrupt_chunks_except(&intact_chunks);
    let options = json!({"overwrite": true, "skip_damaged": true});
    let job = fixture.restore(&damaged, options).await.unwrap();
    let error = fixture.wait_for_job_end(&job).await.error.unwrap();
    assert!(error.contains("nothing is left of `root`"), "{error}");
    assert_eq!(fixture.root_fill_byte("web").await, 11);

    let options = json!({"name": "copy", "skip_damaged": true});
    let job = fixture.restore(&damaged, options).await.unwrap();
    let result = fixture.wait_for_job_end(&job).await;
    let detail = result.detail.clone().unwrap_or_default();
    assert!(
        detail.contains("lost 1 MiB, now zeroes, at the bytes root 0-1048575"),
        "{result:?}"
    );
    assert_eq!(fixture.root_fill_byte("copy").await, 0);
    assert_eq!(fixture.volume_fill_byte("copy-data").await, OTHER_FILL);

    // Nobody has verified the damaged backup, and still retention does not count it.
    wait_for_results(&fixture, &[None, Some(false)]).await;
    back_up_root(12).await;
    wait_for_results(&fixture, &[None, Some(false), None]).await;

    client
        .delete_backup(project, &damaged, &default_locator())
        .await
        .unwrap();
    wait_for_clean_report(&fixture).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backup_reuses_no_chunk_that_it_has_not_read() {
    let fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), SHARED_FILL)
        .await;
    let first = fixture.back_up("web").await;
    fixture.corrupt_chunks_except(&[]);
    let request = body(json!({"vm": "web", "full": true}));
    let job = fixture
        .client
        .create_backup(&fixture.project, &request)
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;

    let job = fixture.restore(&first, json!({"name": "copy"})).await.unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("copy").await, SHARED_FILL);
    wait_for_clean_report(&fixture).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_failed_its_verification_is_no_longer_called_corrupt_after_a_repair() {
    let fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), SHARED_FILL)
        .await;
    let verified = fixture.back_up("web").await;
    fixture.back_up("web").await;
    fixture.corrupt_chunks_except(&[]);
    let job = fixture
        .client
        .verify_backup(&fixture.project, &verified, &default_locator(), &body(json!({})))
        .await
        .unwrap();
    assert!(fixture.wait_for_job_end(&job).await.error.is_some());
    wait_for_results(&fixture, &[Some(false); 2]).await;

    // The verification has found only the index, which hides the data chunk.
    let request = body(json!({"vm": "web", "full": true}));
    let job = fixture
        .client
        .create_backup(&fixture.project, &request)
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    wait_for_results(&fixture, &[None; 3]).await;
}
