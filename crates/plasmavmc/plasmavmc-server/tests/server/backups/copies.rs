//! Tests of a schedule that copies its backups from the target `nas` to the target `offsite`.

use std::fs;
use std::path::PathBuf;

use chainfire_client::{Op, Txn};
use hearth_types::ErrorKind;
use iam_client::feature_level::{self, FeatureLevelRecord};
use iam_client::projects::quota_key;
use plasmavmc_client::backups::{BackupLocator, BackupScheduleRun};
use plasmavmc_client::types::Vm;
use serde_json::{Value, json};

use super::schedules::finished_run;
use super::{Fixture, PASSPHRASE, default_locator};
use crate::harness::{body, name, wait_until};

struct Copies {
    fixture: Fixture,
    web: Vm,
    offsite: PathBuf,
}

impl Copies {
    async fn put(&self, key: &str, value: Value) {
        let txn = Txn::new().then([Op::put(key, value.to_string())]);
        self.fixture.cluster.store.txn(txn).await.unwrap();
    }

    /// Returns the message with which the update is refused.
    async fn update(&self, changes: Value) -> Result<(), String> {
        let Fixture { client, project, .. } = &self.fixture;
        let updated = client
            .update_backup_schedule(project, &name("nightly"), &body(changes))
            .await;
        updated.map(drop).map_err(|error| error.to_string())
    }

    /// Fills the VM's disk with `fill`, and runs the schedule.
    async fn run(&self, fill: u8) -> BackupScheduleRun {
        let Fixture { client, project, .. } = &self.fixture;
        self.fixture.fill_disk(&format!("{}/root", self.web.id), fill);
        client
            .run_backup_schedule(project, &name("nightly"))
            .await
            .unwrap();
        finished_run(&self.fixture).await
    }

    async fn run_and_expect_failure(&self, fill: u8, reason: &str) {
        let errors = self.run(fill).await.errors.join("\n");
        assert!(errors.contains("copying to `offsite` failed"), "{errors}");
        assert!(errors.contains(reason), "{errors}");
    }

    /// Returns the ids of a target's backups, oldest first.
    async fn ids(&self, target: &str) -> Vec<String> {
        let backups = self.fixture.backups().await.into_iter();
        let on_target = backups.filter(|backup| backup.target == target);
        on_target.map(|backup| backup.id).collect()
    }

    async fn run_and_expect_both_targets_to_have(&self, fill: u8, count: usize) -> Vec<String> {
        let run = self.run(fill).await;
        assert_eq!(run.state, "succeeded", "{run:?}");
        let ids = self.ids("nas").await;
        assert_eq!(ids.len(), count);
        assert_eq!(self.ids("offsite").await, ids);
        ids
    }

    /// Restores a backup as the VM `vm` without naming a target, and returns the byte on its disk.
    async fn restored_fill(&self, id: &str, vm: &str) -> u8 {
        let job = self.fixture.restore(id, json!({"name": vm})).await.unwrap();
        self.fixture.wait_for_job_success(&job).await;
        self.fixture.root_fill_byte(vm).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_keeps_copies_on_a_second_target_that_outlive_the_first() {
    let fixture = Fixture::start().await;
    let web = fixture.create_filled_vm(json!({"name": "web"}), 1).await;
    let offsite = fixture.cluster.data_dir_of("offsite");
    let target = json!({"name": "offsite", "directory": offsite, "passphrase": PASSPHRASE});
    fixture.client.create_backup_target(&body(target)).await.unwrap();
    let schedule = json!({"name": "nightly", "target": "nas", "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 2}});
    let Fixture { client, project, .. } = &fixture;
    client
        .create_backup_schedule(project, &body(schedule))
        .await
        .unwrap();
    let copies = Copies {
        fixture,
        web,
        offsite,
    };
    copies.run(1).await;

    check_settings(&copies).await;
    // The first run also copies the earlier backup, and the second prunes it.
    copies.run_and_expect_both_targets_to_have(2, 2).await;
    copies.run_and_expect_both_targets_to_have(3, 2).await;
    check_failed_copy_is_made_up_for(&copies).await;
    check_quota(&copies).await;
    check_copy_stands_in_for_its_original(&copies).await;
}

/// Leaves the schedule with the copy target `offsite`.
async fn check_settings(copies: &Copies) {
    let copy_to = async |target: &str| copies.update(json!({"copy_target": target})).await;
    copies.put(feature_level::KEY, json!({"v": 1, "level": 1})).await;
    assert!(copy_to("offsite").await.unwrap_err().contains("--finalize"));
    copies
        .put(feature_level::KEY, json!(FeatureLevelRecord::NEWEST))
        .await;
    assert!(copy_to("nas").await.unwrap_err().contains("same repository"));

    let client = &copies.fixture.client;
    let offsite = name("offsite");
    let offer_to = async |project: &str| {
        let changes = body(json!({"projects": [project]}));
        client.update_backup_target(&offsite, &changes).await.unwrap();
    };
    copies.fixture.cluster.iam.project("other").unwrap();
    offer_to("default").await;
    copy_to("offsite").await.unwrap();
    let refusal = client.delete_backup_target(&offsite).await.unwrap_err();
    assert!(refusal.to_string().contains("schedule `nightly`"), "{refusal}");

    offer_to("other").await;
    copies.run_and_expect_failure(1, "no longer offered").await;
    copy_to("").await.unwrap();
    assert!(copy_to("offsite").await.unwrap_err().contains("not found"));
    offer_to("default").await;
    copy_to("offsite").await.unwrap();
}

async fn check_failed_copy_is_made_up_for(copies: &Copies) {
    let unmounted = copies.offsite.with_extension("unmounted");
    let copied = copies.ids("offsite").await;
    fs::rename(&copies.offsite, &unmounted).unwrap();
    copies.run_and_expect_failure(4, "no backup repository").await;
    fs::rename(&unmounted, &copies.offsite).unwrap();
    assert_eq!(copies.ids("offsite").await, copied);
    assert_eq!(
        copies.ids("nas").await.len(),
        2,
        "the first target is still pruned"
    );
    copies.run_and_expect_both_targets_to_have(5, 2).await;
}

/// A full quota lets copies replace older ones, but not add to them.
async fn check_quota(copies: &Copies) {
    let Fixture { client, project, .. } = &copies.fixture;
    let set_quota = async |backups: u64| {
        let quota = json!({"v": 1, "limits": {"backups": backups}, "floors": {}});
        copies.put(&quota_key(copies.web.project_id), quota).await;
    };
    let manual = body(json!({"vm": "web", "target": "offsite"}));
    let manual = client.create_backup(project, &manual).await.unwrap();
    copies.fixture.wait_for_job_success(&manual).await;
    set_quota(3).await;
    assert_eq!(copies.run(6).await.state, "succeeded");
    copies
        .update(json!({"retention": {"keep_last": 3}}))
        .await
        .unwrap();
    copies.run_and_expect_failure(7, "its quota is 3").await;
    set_quota(10).await;
    client
        .delete_backup(project, &manual.id, &default_locator())
        .await
        .unwrap();
}

async fn check_copy_stands_in_for_its_original(copies: &Copies) {
    let fixture = &copies.fixture;
    let Fixture { client, project, .. } = fixture;
    let ids = copies.run_and_expect_both_targets_to_have(8, 3).await;

    // Without a target, a deletion removes only the original.
    client
        .delete_backup(project, &ids[0], &default_locator())
        .await
        .unwrap();
    let refusal = client
        .delete_backup(project, &ids[0], &default_locator())
        .await
        .unwrap_err();
    assert_eq!(refusal.kind(), Some(ErrorKind::FailedPrecondition));
    assert_eq!(copies.ids("offsite").await, ids);
    let mut offsite = BackupLocator::default();
    offsite.target = Some("offsite".to_owned());
    client.delete_backup(project, &ids[0], &offsite).await.unwrap();

    // Each of the two remaining backups has one chunk of data and one for its index.
    fixture.wait_for_chunk_count(4).await;
    fixture.corrupt_chunks_except(&[]);
    let verification = client
        .verify_backup(project, &ids[2], &default_locator(), &body(json!({})))
        .await;
    let operation = fixture.wait_for_job_end(&verification.unwrap()).await;
    assert!(operation.error.unwrap().contains("corrupt"));
    assert_eq!(copies.restored_fill(&ids[2], "from-corrupt").await, 8);

    wait_until("the first target is lost", async || {
        fs::remove_dir_all(&fixture.repository).ok()
    })
    .await;
    assert_eq!(copies.restored_fill(&ids[1], "from-lost").await, 7);
}
