//! Tests of the checks that keep retention from deleting needed backups and keep requests from overwriting
//! protected data.
//!
//! Every schedule is `yearly`, so that it runs only when a test runs it.

use plasmavmc_client::guard;
use plasmavmc_client::snapshots::VmSnapshotCreate;
use plasmavmc_store::records::Replication;
use serde_json::json;
use tokio::time::timeout;

use super::schedules::finished_run;
use super::{Fixture, default_locator};
use crate::harness::{WAIT_TIMEOUT, assert_refused, body, name, wait_until};

// The bytes that disks are filled with, to tell their contents apart.
const ROOT_FILL: u8 = 1;
const OTHER_FILL: u8 = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_another_vms_backup_nor_a_corrupt_one_displaces_a_good_one() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let web = fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture.create_filled_vm(json!({"name": "db"}), OTHER_FILL).await;
    let schedule = json!({"name": "nightly", "schedule": "yearly", "selection": {"vms": ["web", "db"]}, "retention": {"keep_last": 2}});
    client
        .create_backup_schedule(&fixture.project, &body(schedule))
        .await
        .unwrap();

    // Runs the schedule, and returns the ids of the remaining backups of `web`, oldest first. Each run first
    // fills the disk with a byte that is not yet used, so that its backup has chunks of its own.
    let mut last_fill = OTHER_FILL;
    let mut web_backups_after_run = async || {
        last_fill += 1;
        fixture.fill_disk(&format!("{}/root", web.id), last_fill);
        client
            .run_backup_schedule(&fixture.project, &name("nightly"))
            .await
            .unwrap();
        finished_run(&fixture).await;
        let backups = fixture
            .backups()
            .await
            .into_iter()
            .filter(|backup| backup.vm == "web");
        Vec::from_iter(backups.map(|backup| backup.id))
    };

    // Corrupt the second backup, and let a verification record the damage.
    let first_id = web_backups_after_run().await.remove(0);
    let first_chunks = fixture.chunks();
    let second_id = web_backups_after_run().await.remove(1);
    fixture.corrupt_chunks_except(&first_chunks);
    let verification = client
        .verify_backup(&fixture.project, &second_id, &default_locator(), &body(json!({})))
        .await
        .unwrap();
    let error = fixture.wait_for_job_end(&verification).await.error.unwrap();
    assert!(error.contains("corrupt"));

    // Neither the corrupt backup nor those of `db` count towards `keep_last`. The first backup is therefore
    // pruned only when `web` has two newer good ones.
    let after_third_run = web_backups_after_run().await;
    assert!(after_third_run.contains(&first_id));
    let after_fourth_run = web_backups_after_run().await;
    assert!(!after_fourth_run.contains(&first_id));

    check_schedules_prune_separately(&fixture).await;
}

/// Runs a second schedule that keeps one backup of `web`. It must add that backup, and prune none of the
/// backups that `nightly` has taken.
async fn check_schedules_prune_separately(fixture: &Fixture) {
    let client = &fixture.client;
    let before = fixture.backups().await;
    let weekly = name("weekly");
    let schedule = json!({"name": weekly, "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 1}});
    client
        .create_backup_schedule(&fixture.project, &body(schedule))
        .await
        .unwrap();
    client
        .run_backup_schedule(&fixture.project, &weekly)
        .await
        .unwrap();
    wait_until("the run ends", async || {
        let schedule = client
            .get_backup_schedule(&fixture.project, &weekly)
            .await
            .unwrap();
        schedule.last_run.filter(|last| last.state != "running")
    })
    .await;
    assert_eq!(fixture.backups().await.len(), before.len() + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_overwrites_no_protected_vm_or_volume() {
    let fixture = Fixture::start().await;
    let web = fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture.attach_filled_volume("web", "data", OTHER_FILL).await;
    let backup = fixture.back_up("web").await;
    let restore = async || {
        fixture
            .restore(&backup, json!({"name": "web", "overwrite": true}))
            .await
    };
    let volume = fixture
        .client
        .get_volume(&fixture.project, &name("data"))
        .await
        .unwrap();
    let vm_key = plasmavmc_store::keys::vm(web.project_id, web.id);
    let volume_key = plasmavmc_store::keys::volume(web.project_id, volume.id);

    // Protect first the VM and then its volume, by editing the stored record. Each blocks the restore.
    for (key, section, field) in [
        (vm_key, "settings", "deletion_protection"),
        (volume_key, "volume", "protected"),
    ] {
        let unprotected = fixture.cluster.store.get(&key).await.unwrap().unwrap().value;
        let mut record: serde_json::Value = serde_json::from_slice(&unprotected).unwrap();
        record[section][field] = true.into();
        fixture.cluster.store.put(&key, record.to_string()).await.unwrap();
        assert_refused(restore().await, "has deletion protection");
        fixture.cluster.store.put(&key, unprotected).await.unwrap();
    }

    // Without protection, the same restore succeeds.
    fixture.wait_for_job_success(&restore().await.unwrap()).await;
}

impl Fixture {
    /// Creates the schedule `nightly`, which keeps one backup or snapshot of `web`.
    async fn create_keep_one_schedule(&self, takes_snapshots: bool) {
        let schedule = json!({
            "name": "nightly", "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 1},
            "snapshot": takes_snapshots,
        });
        self.client
            .create_backup_schedule(&self.project, &body(schedule))
            .await
            .unwrap();
    }

    /// Runs the schedule `nightly`, and waits until the run has ended without errors.
    async fn run_schedule(&self) {
        self.client
            .run_backup_schedule(&self.project, &name("nightly"))
            .await
            .unwrap();
        let errors = finished_run(self).await.errors;
        assert!(errors.is_empty(), "{errors:?}");
    }

    async fn wait_for_all_operations(&self) {
        wait_until("all operations end", async || {
            let page = self
                .client
                .list_operations(&self.project, &body(json!({})))
                .await
                .unwrap();
            page.items
                .iter()
                .all(|operation| operation.ended_at.is_some())
                .then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_spares_a_backup_that_is_being_restored() {
    let fixture = Fixture::start().await;
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    let takes_snapshots = false;
    fixture.create_keep_one_schedule(takes_snapshots).await;
    fixture.run_schedule().await;
    let first_id = fixture.backups().await.remove(0).id;

    // The restore stays blocked at this fail point while the schedule runs twice.
    let reached = fixture.server.fail_points.arm("restore.copied");
    fixture.restore(&first_id, json!({"name": "copy"})).await.unwrap();
    timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();
    fixture.run_schedule().await;
    fixture.run_schedule().await;

    // The newest backup remains, and so does the one that is being restored.
    let remaining = fixture.backups().await;
    assert_eq!(remaining.len(), 2);
    assert_eq!(remaining[0].id, first_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_spares_a_users_own_snapshots() {
    let fixture = Fixture::start().await;
    let web = fixture
        .create_filled_vm(json!({"name": "web"}), ROOT_FILL)
        .await
        .name;
    let manual = VmSnapshotCreate::new("manual");
    fixture
        .client
        .create_vm_snapshot(&fixture.project, &web, &manual)
        .await
        .unwrap();
    fixture.wait_for_all_operations().await;

    // The second run prunes the snapshot of the first run, but not the manual one.
    let takes_snapshots = true;
    fixture.create_keep_one_schedule(takes_snapshots).await;
    for _ in 0..2 {
        fixture.run_schedule().await;
        fixture.wait_for_all_operations().await;
    }
    let remaining = fixture
        .client
        .list_vm_snapshots(&fixture.project, &web)
        .await
        .unwrap();
    assert_eq!(remaining.len(), 2);
    assert_eq!(remaining[0].name.as_str(), "manual");
}

/// Checks that every request that would discard the replica of `web` is refused. `web` must have the volume
/// `data` and a completed replica, and its node must be down.
async fn check_replica_cannot_be_discarded(fixture: &Fixture, backup_id: &str) {
    let client = &fixture.client;
    let project = &fixture.project;
    let web = name("web");
    let data = name("data");
    let only_copy_error = "may be the only copy";

    // Requests that overwrite or detach a replicated disk.
    let file = fixture.cluster.data_dir_of("contents");
    std::fs::write(&file, [3; 512]).unwrap();
    let raw = true;
    let no_progress = |_, _| ();
    let upload = client
        .upload_volume(project, &data, &file, raw, no_progress)
        .await;
    assert_refused(upload, only_copy_error);
    assert_refused(client.detach_volume(project, &data).await, only_copy_error);
    let restore = fixture
        .restore(backup_id, json!({"name": "web", "overwrite": true}))
        .await;
    assert_refused(restore, only_copy_error);

    // Requests that delete the replica.
    let change_of_node = client
        .set_replication(project, &web, &body(json!({"node": "node03"})))
        .await;
    assert_refused(change_of_node, only_copy_error);
    assert_refused(client.delete_replication(project, &web).await, only_copy_error);
    assert_refused(client.delete_vm(project, &web).await, only_copy_error);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_not_started_while_its_vm_may_run_nor_discarded_while_it_may_be_the_only_copy() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    let store = &fixture.cluster.store;
    let vm = fixture
        .create_filled_vm(json!({"name": "web", "start": false}), ROOT_FILL)
        .await;
    let web = &vm.name;
    let data = name("data");
    fixture.attach_filled_volume("web", "data", OTHER_FILL).await;
    let volume_id = client.get_volume(project, &data).await.unwrap().id.to_string();
    let backup = fixture.back_up("web").await;

    // Give the VM a replica on `node02`, a node that does not exist, by editing the VM's record.
    let key = plasmavmc_store::keys::vm(vm.project_id, vm.id);
    let stored = store.get(&key).await.unwrap().unwrap().value;
    let mut record: serde_json::Value = serde_json::from_slice(&stored).unwrap();
    let interval_s = 60;
    let mut replication = json!(Replication::new(name("node02"), interval_s));
    // Record a completed run, which has copied both disks into the default storage pool.
    let default_pool = "";
    replication["last"] = json!({
        "disks": {"root": default_pool, volume_id: default_pool},
        "taken_at_ms": 1, "generation": record["generation"], "request": 0,
        "state_files": [], "sent_bytes": 0, "duration_ms": 0,
    });
    record["disks"]["replication"] = replication;
    store.put(&key, record.to_string()).await.unwrap();

    // A failover is refused while the VM's own node is up.
    assert_refused(client.fail_over(project, web).await, "node node01 is up, and");

    // The node's agent is gone, but its fencing process (the guard) still holds its lease. The VM may
    // therefore still be running.
    fixture.agent.kill().await;
    let lease = guard::lease_key("node01");
    store.put(&lease, "{}").await.unwrap();
    assert_refused(client.fail_over(project, web).await, "although its agent is not");
    store.delete(&lease).await.unwrap();

    // The safety checks now pass, and the failover fails only because the replica's node does not exist.
    assert_refused(client.fail_over(project, web).await, "node02");

    check_replica_cannot_be_discarded(&fixture, &backup).await;

    // A replication that has never completed a run holds no data, so it can be deleted.
    record["disks"]["replication"]["last"] = serde_json::Value::Null;
    store.put(&key, record.to_string()).await.unwrap();
    client.delete_replication(project, web).await.unwrap();
}
