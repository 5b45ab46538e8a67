//! Tests of backup schedules: VM selection, missed runs and retention.
//!
//! The schedule is named `nightly` but set to `yearly`, so that it runs only when a test makes it run.

use plasmavmc_client::backups::BackupScheduleRun;
use plasmavmc_client::types::{PageQuery, Vm};
use serde_json::{Value, json};

use super::Fixture;
use crate::harness::{assert_refused, body, name, wait_until};
use crate::restore::mark_as_restored;
use crate::volumes::volume_request;

// The bytes that disks are filled with, to tell their contents apart.
const WEB_FILL: u8 = 1;
const DB_FILL: u8 = 2;
const SCRATCH_FILL: u8 = 3;
const LATER_WEB_FILLS: [u8; 3] = [4, 5, 6];

/// Waits until the latest run of the schedule `nightly` has ended, and returns that run.
pub(super) async fn finished_run(fixture: &Fixture) -> BackupScheduleRun {
    wait_until("the run ends", async || {
        let schedule = fixture
            .client
            .get_backup_schedule(&fixture.project, &name("nightly"))
            .await
            .unwrap();
        schedule.last_run.filter(|run| run.state != "running")
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_catches_up_on_missed_runs_once_and_prunes_only_its_own_backups() {
    let fixture = Fixture::start().await;

    // The schedule selects `web` and the stopped `db` by their label, but not `scratch`.
    let web = fixture
        .create_filled_vm(json!({"name": "web", "labels": {"backup": "yes"}}), WEB_FILL)
        .await;
    fixture
        .create_filled_vm(
            json!({"name": "db", "labels": {"backup": "yes"}, "start": false}),
            DB_FILL,
        )
        .await;
    fixture
        .create_filled_vm(json!({"name": "scratch"}), SCRATCH_FILL)
        .await;
    let manual_backup_id = fixture.back_up("web").await;

    // Each step builds on the schedule and the backups that the earlier steps have left.
    create_yearly_schedule(&fixture).await;
    check_catch_up_after_downtime(&fixture).await;
    check_retention(&fixture, &web, &manual_backup_id).await;
    check_manual_run_with_deleted_vm(&fixture).await;
}

/// Creates the schedule, which verifies its backups and keeps two of each VM.
async fn create_yearly_schedule(fixture: &Fixture) {
    let client = &fixture.client;
    let project = &fixture.project;

    // This cron expression means February 30, which does not exist.
    let mut schedule = json!({
        "name": "nightly", "schedule": "0 0 30 2 *", "selection": {"labels": {"backup": "yes"}},
        "retention": {"keep_last": 2}, "verify": true,
    });
    let result = client
        .create_backup_schedule(project, &body(schedule.clone()))
        .await;
    assert_refused(result, "never runs");
    schedule["schedule"] = "yearly".into();
    let created = client
        .create_backup_schedule(project, &body(schedule))
        .await
        .unwrap();
    assert!(created.next_run_at.unwrap().contains("-01-01T00:00:00"));

    // A target cannot be deleted while a schedule uses it.
    let result = client.delete_backup_target(&name("nas")).await;
    assert_refused(result, "schedule `nightly`");
}

async fn check_catch_up_after_downtime(fixture: &Fixture) {
    // Backdate the schedule to simulate a cluster that was down for three years.
    let stored = fixture
        .cluster
        .store
        .list("/plasmavmc/v1/backups/schedules/")
        .await
        .unwrap()
        .kvs
        .remove(0);
    let mut record: Value = serde_json::from_slice(&stored.value).unwrap();
    let day_ms = 86_400_000;
    let year_ms = 365 * day_ms;
    let margin_ms = day_ms / 2;
    let downtime_ms = 3 * year_ms + margin_ms;
    record["handled_at_ms"] = json!(record["handled_at_ms"].as_i64().unwrap() - downtime_ms);
    fixture
        .cluster
        .store
        .put(stored.key, record.to_string())
        .await
        .unwrap();

    // The schedule runs once, backs up `web` and `db`, and counts the other due runs as missed.
    let run = finished_run(fixture).await;
    assert_eq!(run.state, "succeeded");
    assert_eq!(run.succeeded, 2);
    assert!((1..=3).contains(&run.missed_runs), "{run:?}");
}

/// After three more runs, the manual backup and two verified backups of each selected VM remain.
async fn check_retention(fixture: &Fixture, web: &Vm, manual_backup_id: &str) {
    let client = &fixture.client;
    let project = &fixture.project;
    let nightly = name("nightly");
    for fill in LATER_WEB_FILLS {
        fixture.fill_disk(&format!("{}/root", web.id), fill);
        client.run_backup_schedule(project, &nightly).await.unwrap();
        assert_eq!(finished_run(fixture).await.errors, [""; 0]);
    }
    let backups = fixture.backups().await;
    let verified = true;
    let unverified = false;
    let summary: Vec<_> = backups
        .iter()
        .map(|backup| (&*backup.vm, backup.verification.is_some()))
        .collect();
    assert_eq!(
        summary,
        [
            ("web", unverified),
            ("web", verified),
            ("db", verified),
            ("web", verified),
            ("db", verified)
        ]
    );
    assert_eq!(backups[0].id, manual_backup_id);
    assert_eq!(backups[2].consistency, "stopped");

    // The backups hold `WEB_FILL`, `DB_FILL` and the last two of `LATER_WEB_FILLS`.
    let distinct_disks = 4;
    let chunks_per_disk = 2; // One for the data and one for the index.
    fixture
        .wait_for_chunk_count(distinct_disks * chunks_per_disk)
        .await;
}

/// A disabled schedule can be run by hand. A deleted VM fails the run, but the other VM is backed up.
async fn check_manual_run_with_deleted_vm(fixture: &Fixture) {
    let client = &fixture.client;
    let project = &fixture.project;
    let nightly = name("nightly");
    let update = json!({"selection": {"vms": ["scratch", "db"]}, "enabled": false});
    let disabled = client
        .update_backup_schedule(project, &nightly, &body(update))
        .await
        .unwrap();
    assert_eq!(disabled.next_run_at, None);

    client.delete_vm(project, &name("db")).await.unwrap();
    client.run_backup_schedule(project, &nightly).await.unwrap();
    let run = finished_run(fixture).await;
    assert_eq!(run.state, "failed");
    assert_eq!(run.succeeded, 1);
    assert_eq!(run.failed, 1);
    client.delete_backup_schedule(project, &nightly).await.unwrap();
    // The five backups that `check_retention` has left, and that of `scratch`, outlive the schedule.
    assert_eq!(fixture.backups().await.len(), 6);
}

/// Runs the schedule, and returns the ids of the remaining backups and snapshots, oldest first.
async fn run_and_list_remaining(fixture: &Fixture) -> Vec<String> {
    fixture
        .client
        .run_backup_schedule(&fixture.project, &name("nightly"))
        .await
        .unwrap();
    assert_eq!(finished_run(fixture).await.errors, [""; 0]);
    wait_until("the pruning ends", async || {
        let operations = fixture
            .client
            .list_operations(&fixture.project, &PageQuery::default())
            .await
            .unwrap()
            .items;
        operations
            .iter()
            .all(|operation| operation.ended_at.is_some())
            .then_some(())
    })
    .await;
    let snapshots = fixture
        .client
        .list_vm_snapshots(&fixture.project, &name("web"))
        .await
        .unwrap();
    let backups = fixture.backups().await.into_iter().map(|backup| backup.id);
    backups
        .chain(snapshots.into_iter().map(|snapshot| snapshot.id))
        .collect()
}

enum ScheduleKind {
    Backups,
    Snapshots,
}

/// Restoring Chainfire, the cluster's store, from a backup can bring back an outdated, stricter retention. A
/// schedule must therefore keep everything from before such a restore until its retention is set again.
/// Meanwhile it reports the time of the restore as `keep_all_before`.
async fn check_restored_schedule(kind: ScheduleKind) {
    let use_snapshots = matches!(kind, ScheduleKind::Snapshots);
    let fixture = Fixture::start().await;
    fixture.create_filled_vm(json!({"name": "web"}), WEB_FILL).await;
    let schedule = json!({
        "name": "nightly", "schedule": "yearly", "selection": {"all": true}, "retention": {"keep_last": 9}, "snapshot": use_snapshots,
    });
    fixture
        .client
        .create_backup_schedule(&fixture.project, &body(schedule))
        .await
        .unwrap();
    let update_schedule = async |fields| {
        fixture
            .client
            .update_backup_schedule(&fixture.project, &name("nightly"), &body(fields))
            .await
            .unwrap()
    };
    let keep_one = json!({"retention": {"keep_last": 1}});

    // Two runs under the generous retention leave two items.
    run_and_list_remaining(&fixture).await;
    let ids_before_restore = run_and_list_remaining(&fixture).await;

    // Simulate a restore of Chainfire that brings back a stricter retention.
    assert_eq!(update_schedule(keep_one.clone()).await.keep_all_before, None);
    mark_as_restored(&fixture.cluster).await;

    // An update that does not set the retention does not confirm it.
    let unconfirmed = update_schedule(json!({"enabled": true})).await;
    assert!(unconfirmed.keep_all_before.is_some());
    let after_first_run = run_and_list_remaining(&fixture).await;
    let after_second_run = run_and_list_remaining(&fixture).await;
    assert!(
        after_second_run.starts_with(&ids_before_restore),
        "{ids_before_restore:?} became {after_second_run:?}"
    );
    // Retention still applies to what is taken after the restore: the second run replaces the first.
    assert_eq!(
        after_second_run.len(),
        3,
        "expected two from before the restore and the newest"
    );
    assert_ne!(after_second_run, after_first_run);

    // Setting the retention confirms it, so the next run prunes the older items.
    assert_eq!(update_schedule(keep_one).await.keep_all_before, None);
    assert_eq!(run_and_list_remaining(&fixture).await.len(), 1);

    // After another restore, the remaining item is kept again, beside that of the next run.
    mark_as_restored(&fixture.cluster).await;
    assert_eq!(
        run_and_list_remaining(&fixture).await.len(),
        2,
        "each restore needs its own confirmation"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_schedule_keeps_older_backups_until_its_retention_is_set() {
    check_restored_schedule(ScheduleKind::Backups).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_schedule_keeps_older_snapshots_until_its_retention_is_set() {
    check_restored_schedule(ScheduleKind::Snapshots).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_excludes_the_same_volumes_after_they_are_renamed() {
    let fixture = Fixture::start().await;
    let Fixture { client, project, .. } = &fixture;
    for volume in ["cache", "deleted", "data"] {
        client
            .create_volume(project, &volume_request(volume, "local", 1))
            .await
            .unwrap();
    }
    let schedule = json!({
        "name": "nightly", "schedule": "yearly", "selection": {"labels": {"backup": "yes"}}, "retention": {"keep_last": 1},
        "exclude_volumes": ["cache", "deleted"],
    });
    client
        .create_backup_schedule(project, &body(schedule))
        .await
        .unwrap();
    client.delete_volume(project, &name("deleted")).await.unwrap();
    wait_until("the volume is deleted", async || {
        client.get_volume(project, &name("deleted")).await.err()
    })
    .await;

    fixture
        .rename_volumes(&[("cache", "scratch"), ("data", "deleted")])
        .await;
    let schedule = client
        .get_backup_schedule(project, &name("nightly"))
        .await
        .unwrap();
    assert_eq!(schedule.exclude_volumes, ["scratch"]);
}
