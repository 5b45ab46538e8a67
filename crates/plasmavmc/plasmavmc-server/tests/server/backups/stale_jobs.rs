//! Tests of jobs that reappear when Chainfire, the cluster's store, is restored from a backup taken while
//! they ran. Their VMs have been in use since, so resuming or undoing such a job would destroy newer data.
//!
//! Each test leaves a job unfinished, and then simulates the restore of Chainfire. The job itself may be
//! another kind of restore: that of a VM from its backup, or that of the disks of a whole cluster.

use plasmavmc_client::types::{OperationState, VmState, VolumeState};
use serde_json::json;
use tokio::time::timeout;
use uuid::Uuid;

use super::Fixture;
use super::jobs::JobFixture;
use crate::crash::retry_while_unavailable;
use crate::harness::{WAIT_TIMEOUT, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::restore::mark_as_restored;
use crate::volumes::{volume_request, wait_for_volume_state};

// The bytes that disks are filled with, to tell their contents apart.
const ROOT_FILL: u8 = 1;
const VOLUME_FILL: u8 = 2;
const NEWER_FILL: u8 = 7;

/// Simulates a restore of Chainfire: restarts the server with the current records marked as restored, and
/// writes newer data to the VM's root disk and the volume.
async fn restore_chainfire(mut fixture: Fixture, vm: &str, volume: &str) -> Fixture {
    let vm = fixture.client.get_vm(&fixture.project, &name(vm)).await.unwrap();
    let volume = fixture
        .client
        .get_volume(&fixture.project, &name(volume))
        .await
        .unwrap();

    // The new server listens at the same address, so that the client and the agent find it.
    fixture.config.listen = fixture.server.address;
    fixture.server.kill();
    mark_as_restored(&fixture.cluster).await;
    for disk in [format!("{}/root", vm.id), volume.id.to_string()] {
        let mut agent_state = fixture.agent.state.lock().unwrap();
        agent_state.disks.insert(disk, vec![NEWER_FILL; super::MIB]);
    }
    fixture.server = fixture
        .cluster
        .start_server_with("vmc-1", fixture.config.clone())
        .await;
    fixture
}

/// Checks that both disks still hold the newer data, and that the VM can be started.
async fn assert_data_is_kept(fixture: &Fixture, vm: &str, volume: &str) {
    assert_eq!(fixture.root_fill_byte(vm).await, NEWER_FILL);
    assert_eq!(fixture.volume_fill_byte(volume).await, NEWER_FILL);
    fixture
        .client
        .start_vm(&fixture.project, &name(vm))
        .await
        .unwrap();
    let started = wait_until_settled(&fixture.client, &fixture.project, vm).await;
    assert_eq!(started.state, VmState::Running);
}

/// Simulates a restore of Chainfire, and checks that `operation` fails and leaves the newer data intact.
async fn check_job_is_abandoned(fixture: Fixture, operation: &str, vm: &str, volume: &str) -> Fixture {
    let fixture = restore_chainfire(fixture, vm, volume).await;
    let ended = wait_until("the job ends", async || {
        let read = async || fixture.client.get_operation(&fixture.project, operation).await;
        let current = retry_while_unavailable("reading the operation", read).await;
        current.ended_at.is_some().then_some(current)
    })
    .await;
    assert_data_is_kept(&fixture, vm, volume).await;
    assert_eq!(ended.state, OperationState::Failed);
    assert_eq!(ended.detail, None);
    assert!(ended.error.unwrap().contains("restore of Chainfire"));
    fixture
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_neither_repeated_nor_undone() {
    let mut fixture = Fixture::start().await;
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    let backup = fixture.back_up("web").await;

    // Block a restore before it commits: first one in place, which a repetition would overwrite, and then one
    // that creates a VM and a volume, which undoing it would delete.
    for (vm, volume) in [("web", "data"), ("copy", "copy-data")] {
        let reached = fixture.server.fail_points.arm("restore.copied");
        let job = fixture
            .restore(&backup, json!({"name": vm, "overwrite": true}))
            .await
            .unwrap();
        timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();
        fixture = check_job_is_abandoned(fixture, &job.operation, vm, volume).await;
    }

    // A restore that is requested afterwards works normally.
    let job = fixture
        .restore(&backup, json!({"overwrite": true}))
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("web").await, ROOT_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_vm_is_not_deleted() {
    let mut jobs = JobFixture::start().await;
    let import = jobs.start_and_block("import_vm", "job.copied").await;
    // The import creates the VM `new`, and the volume `new-disk2` for its second disk.
    check_job_is_abandoned(jobs.base, &import.id, "new", "new-disk2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_restore_imports_no_further_disk() {
    let fixture = Fixture::start().await;
    let vm_id = fixture
        .create_filled_vm(json!({"name": "web"}), ROOT_FILL)
        .await
        .id;
    let request = volume_request("data", "local", 1);
    fixture
        .client
        .create_volume(&fixture.project, &request)
        .await
        .unwrap();
    let volume_id = wait_for_volume_state(&fixture.client, &fixture.project, "data", VolumeState::Available)
        .await
        .id;
    let project_id = fixture.project_id();

    // Write the records of a cluster restore that has two items left to import: the VM and the volume. Its
    // backup does not exist, so both items keep failing and stay pending.
    let restore =
        json!({"version": 1, "id": "restore", "target": "nas", "backup": Uuid::now_v7(), "not_restored": []});
    let store = &fixture.cluster.store;
    store
        .put("/plasmavmc/v1/clusterrestore/info", restore.to_string())
        .await
        .unwrap();
    for (name, pending_work) in [
        (
            "VM default/web",
            json!({"vm": {"project": project_id, "vm": vm_id, "start": true, "files": []}}),
        ),
        (
            "volume default/data",
            json!({"volume": {"project": project_id, "volume": volume_id, "read_only": false}}),
        ),
    ] {
        let id = Uuid::now_v7();
        let item = json!({"version": 1, "id": id, "name": name, "pending": pending_work, "not_restored": []});
        store
            .put(
                format!("/plasmavmc/v1/clusterrestore/items/{id}"),
                item.to_string(),
            )
            .await
            .unwrap();
    }

    // After the restore of Chainfire, both items are given up instead of being retried.
    let fixture = restore_chainfire(fixture, "web", "data").await;
    let report = wait_until("nothing is pending", async || {
        let report = retry_while_unavailable("reading the report", async || {
            fixture.client.cluster_restore().await
        })
        .await;
        report.pending.is_empty().then_some(report)
    })
    .await;
    let reasons = report
        .not_restored
        .iter()
        .filter(|reason| reason.contains("Chainfire was restored"));
    assert_eq!(reasons.count(), 2, "{report:?}");
    assert_data_is_kept(&fixture, "web", "data").await;
}
