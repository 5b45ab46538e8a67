//! Tests of jobs that reappear when Chainfire is restored from a backup taken while they ran. Their VMs have
//! been in use since, so resuming or undoing such a job would destroy newer data.

use plasmavmc_client::types::{OperationState, VmState, VolumeState};
use serde_json::json;
use tokio::time::timeout;
use uuid::Uuid;

use super::Fixture;
use super::jobs::Jobs;
use crate::crash::insist;
use crate::harness::{PATIENCE, name, until};
use crate::lifecycle::settled;
use crate::restore::mark_as_restored;
use crate::volumes::{is, wanted};

const NEW_DATA: u8 = 7;

/// Simulates a restore of Chainfire: restarts the server with the current records marked as restored, and
/// writes newer data to the VM's root disk and the volume.
async fn restore_chainfire(mut it: Fixture, vm: &str, volume: &str) -> Fixture {
    let vm = it.client.get_vm(&it.project, &name(vm)).await.unwrap();
    let volume = it.client.get_volume(&it.project, &name(volume)).await.unwrap();
    it.config.listen = it.server.address;
    it.server.kill();
    mark_as_restored(&it.cluster).await;
    for disk in [format!("{}/root", vm.id), volume.id.to_string()] {
        let mut memory = it.agent.memory.lock().unwrap();
        memory.disks.insert(disk, vec![NEW_DATA; super::MIB]);
    }
    it.server = it.cluster.server_with("vmc-1", it.config.clone()).await;
    it
}

async fn assert_data_is_kept(it: &Fixture, vm: &str, volume: &str) {
    assert_eq!(
        (it.root_filling(vm).await, it.volume_filling(volume).await),
        (NEW_DATA, NEW_DATA)
    );
    it.client.start_vm(&it.project, &name(vm)).await.unwrap();
    assert_eq!(settled(&it.client, &it.project, vm).await.state, VmState::Running);
}

/// Simulates a restore of Chainfire, and checks that `operation` fails and leaves the newer data intact.
async fn check_abandoned(it: Fixture, operation: &str, vm: &str, volume: &str) -> Fixture {
    let it = restore_chainfire(it, vm, volume).await;
    let ended = until("the job ends", async || {
        let read = async || it.client.get_operation(&it.project, operation).await;
        Some(insist("reading the operation", read).await).filter(|operation| operation.ended_at.is_some())
    })
    .await;
    assert_data_is_kept(&it, vm, volume).await;
    assert_eq!((ended.state, ended.detail), (OperationState::Failed, None));
    assert!(ended.error.unwrap().contains("restore of Chainfire"));
    it
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_neither_repeated_nor_undone() {
    let mut it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let backup = it.back_up("web").await;
    for (vm, volume) in [("web", "data"), ("copy", "copy-data")] {
        let reached = it.server.fail_points.arm("restore.copied");
        let job = it
            .restore(&backup, json!({"name": vm, "overwrite": true}))
            .await
            .unwrap();
        timeout(PATIENCE, reached).await.unwrap().unwrap();
        it = check_abandoned(it, &job.operation, vm, volume).await;
    }
    it.done(&it.restore(&backup, json!({"overwrite": true})).await.unwrap())
        .await;
    assert_eq!(it.root_filling("web").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_vm_is_not_deleted() {
    let mut jobs = Jobs::start().await;
    let import = jobs.stall("import_vm", "job.copied").await;
    check_abandoned(jobs.it, &import.id, "new", "new-disk2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_restore_imports_no_further_disk() {
    let it = Fixture::start().await;
    let vm = it.vm(json!({"name": "web"}), 1).await.id;
    let request = wanted("data", "local", 1);
    it.client.create_volume(&it.project, &request).await.unwrap();
    let volume = is(&it.client, &it.project, "data", VolumeState::Available)
        .await
        .id;
    let project = it.cluster.world.authorizer().project(&it.project).unwrap().id;
    // The backup does not exist, so both items keep failing and stay pending.
    let restore =
        json!({"version": 1, "id": "restore", "target": "nas", "backup": Uuid::now_v7(), "not_restored": []});
    let store = &it.cluster.store;
    store
        .put("/plasmavmc/v1/clusterrestore/info", restore.to_string())
        .await
        .unwrap();
    for (name, work) in [
        (
            "VM default/web",
            json!({"vm": {"project": project, "vm": vm, "start": true, "files": []}}),
        ),
        (
            "volume default/data",
            json!({"volume": {"project": project, "volume": volume, "read_only": false}}),
        ),
    ] {
        let id = Uuid::now_v7();
        let item = json!({"version": 1, "id": id, "name": name, "pending": work, "not_restored": []});
        store
            .put(
                format!("/plasmavmc/v1/clusterrestore/items/{id}"),
                item.to_string(),
            )
            .await
            .unwrap();
    }

    let it = restore_chainfire(it, "web", "data").await;
    let report = until("nothing is pending", async || {
        let report = insist("reading the report", async || it.client.cluster_restore().await).await;
        report.pending.is_empty().then_some(report)
    })
    .await;
    let reasons = report
        .not_restored
        .iter()
        .filter(|what| what.contains("Chainfire was restored"));
    assert_eq!(reasons.count(), 2, "{report:?}");
    assert_data_is_kept(&it, "web", "data").await;
}
