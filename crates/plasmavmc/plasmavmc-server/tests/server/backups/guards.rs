//! Tests of the checks that keep retention from deleting needed backups and keep requests from overwriting
//! protected data.

use plasmavmc_client::guard;
use plasmavmc_client::snapshots::VmSnapshotCreate;
use plasmavmc_store::storage::replication::Replication;
use serde_json::json;
use tokio::time::timeout;

use super::schedules::finished_run;
use super::{Fixture, anywhere, body, refused};
use crate::harness::{PATIENCE, name, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_another_vms_backup_nor_a_corrupt_one_displaces_a_good_one() {
    let it = Fixture::start().await;
    let client = &it.client;
    let web = it.vm(json!({"name": "web"}), 1).await;
    it.vm(json!({"name": "db"}), 2).await;
    let schedule = json!({"name": "nightly", "schedule": "yearly", "selection": {"vms": ["web", "db"]}, "retention": {"keep_last": 2}});
    client
        .create_backup_schedule(&it.project, &body(schedule))
        .await
        .unwrap();
    // Runs the schedule, and returns the backups of `web`, oldest first.
    let run = async |fill| {
        it.fill(&format!("{}/root", web.id), fill);
        client
            .run_backup_schedule(&it.project, &name("nightly"))
            .await
            .unwrap();
        finished_run(&it).await;
        let backups = it.backups().await.into_iter().filter(|backup| backup.vm == "web");
        Vec::from_iter(backups.map(|backup| backup.id))
    };
    let first = run(3).await.remove(0);
    let intact = it.chunks();
    let second = run(4).await.remove(1);
    for chunk in it.chunks().iter().filter(|chunk| !intact.contains(chunk)) {
        let mut bytes = std::fs::read(chunk).unwrap();
        bytes[0] ^= 1;
        std::fs::write(chunk, bytes).unwrap();
    }
    let verification = client
        .verify_backup(&it.project, &second, &anywhere(), &body(json!({})))
        .await
        .unwrap();
    assert!(it.ended(&verification).await.error.unwrap().contains("corrupt"));
    assert!(run(5).await.contains(&first));
    assert!(!run(6).await.contains(&first));

    // The retention of another schedule counts only that schedule's backups.
    let before = it.backups().await;
    let weekly = name("weekly");
    let schedule = json!({"name": weekly, "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 1}});
    client
        .create_backup_schedule(&it.project, &body(schedule))
        .await
        .unwrap();
    client.run_backup_schedule(&it.project, &weekly).await.unwrap();
    until("the run ends", async || {
        let schedule = client.get_backup_schedule(&it.project, &weekly).await.unwrap();
        schedule.last_run.filter(|last| last.state != "running")
    })
    .await;
    assert_eq!(it.backups().await.len(), before.len() + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_overwrites_no_protected_vm_or_volume() {
    let it = Fixture::start().await;
    let web = it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let backup = it.back_up("web").await;
    let restore = async || {
        it.restore(&backup, json!({"name": "web", "overwrite": true}))
            .await
    };
    let volume = it.client.get_volume(&it.project, &name("data")).await.unwrap();
    let vm_key = plasmavmc_store::keys::vm(web.project_id, web.id);
    let volume_key = plasmavmc_store::keys::volume(web.project_id, volume.id);
    for (key, table, field) in [
        (vm_key, "settings", "deletion_protection"),
        (volume_key, "volume", "protected"),
    ] {
        let unprotected = it.cluster.store.get(&key).await.unwrap().unwrap().value;
        let mut record: serde_json::Value = serde_json::from_slice(&unprotected).unwrap();
        record[table][field] = true.into();
        it.cluster.store.put(&key, record.to_string()).await.unwrap();
        refused(restore().await, "has deletion protection");
        it.cluster.store.put(&key, unprotected).await.unwrap();
    }
    it.done(&restore().await.unwrap()).await;
}

impl Fixture {
    /// Creates the schedule `nightly`, which keeps one backup or snapshot of `web`.
    async fn keep_one(&self, snapshot: bool) {
        let schedule = json!({
            "name": "nightly", "schedule": "yearly", "selection": {"vms": ["web"]}, "retention": {"keep_last": 1},
            "snapshot": snapshot,
        });
        self.client
            .create_backup_schedule(&self.project, &body(schedule))
            .await
            .unwrap();
    }

    async fn run_schedule(&self) {
        self.client
            .run_backup_schedule(&self.project, &name("nightly"))
            .await
            .unwrap();
        assert_eq!(finished_run(self).await.errors, [""; 0]);
    }

    async fn until_idle(&self) {
        until("all operations end", async || {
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
    let it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 1).await;
    it.keep_one(false).await;
    it.run_schedule().await;
    let first = it.backups().await.remove(0).id;
    let reached = it.server.fail_points.arm("restore.copied");
    it.restore(&first, json!({"name": "copy"})).await.unwrap();
    timeout(PATIENCE, reached).await.unwrap().unwrap();
    it.run_schedule().await;
    it.run_schedule().await;
    let left = it.backups().await;
    assert_eq!((left.len(), &left[0].id), (2, &first));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_spares_a_users_own_snapshots() {
    let it = Fixture::start().await;
    let web = it.vm(json!({"name": "web"}), 1).await.name;
    let manual = VmSnapshotCreate::new("manual");
    it.client
        .create_vm_snapshot(&it.project, &web, &manual)
        .await
        .unwrap();
    it.until_idle().await;
    it.keep_one(true).await;
    for _ in 0..2 {
        it.run_schedule().await;
        it.until_idle().await;
    }
    let left = it.client.list_vm_snapshots(&it.project, &web).await.unwrap();
    assert_eq!((left.len(), left[0].name.as_str()), (2, "manual"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_neither_started_beside_its_vm_nor_given_up_as_the_last_copy() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    let store = &it.cluster.store;
    let vm = it.vm(json!({"name": "web", "start": false}), 1).await;
    let web = &vm.name;
    let data = name("data");
    it.volume("web", "data", 2).await;
    let volume = client.get_volume(project, &data).await.unwrap().id.to_string();
    let backup = it.back_up("web").await;

    let key = plasmavmc_store::keys::vm(vm.project_id, vm.id);
    let stored = store.get(&key).await.unwrap().unwrap().value;
    let mut record: serde_json::Value = serde_json::from_slice(&stored).unwrap();
    let mut replication = json!(Replication::new(name("node02"), 60));
    replication["last"] = json!({
        "taken_at_ms": 1, "generation": record["generation"], "request": 0, "disks": {"root": "", volume: ""},
        "state_files": [], "sent_bytes": 0, "duration_ms": 0,
    });
    record["disks"]["replication"] = replication;
    store.put(&key, record.to_string()).await.unwrap();
    refused(client.fail_over(project, web).await, "node node01 is up, and");

    it.agent.die().await;
    let lease = guard::lease_key("node01");
    store.put(&lease, "{}").await.unwrap();
    refused(client.fail_over(project, web).await, "although its agent is not");
    store.delete(&lease).await.unwrap();
    // The safety checks now pass, and the failover fails only because the replica's node does not exist.
    refused(client.fail_over(project, web).await, "node02");

    let only_copy = "may be the only copy";
    let file = it.cluster.folder_of("contents");
    std::fs::write(&file, [3; 512]).unwrap();
    refused(
        client.upload_volume(project, &data, &file, true, |_, _| ()).await,
        only_copy,
    );
    refused(client.detach_volume(project, &data).await, only_copy);
    refused(
        it.restore(&backup, json!({"name": "web", "overwrite": true}))
            .await,
        only_copy,
    );
    refused(
        client
            .set_replication(project, web, &body(json!({"node": "node03"})))
            .await,
        only_copy,
    );
    refused(client.delete_replication(project, web).await, only_copy);
    refused(client.delete_vm(project, web).await, only_copy);

    record["disks"]["replication"]["last"].take();
    store.put(&key, record.to_string()).await.unwrap();
    client.delete_replication(project, web).await.unwrap();
}
