//! Tests of requests that arrive during a backup and are queued behind it.

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::agent::VmState as GuestState;
use plasmavmc_client::backups::BackupJob;
use plasmavmc_client::snapshots::VmSnapshotCreate;
use plasmavmc_client::types::OperationState::{Done, Failed, Pending};
use plasmavmc_client::types::{Operation, PageQuery, VmState, VmStop};
use serde_json::json;
use tokio::time::timeout;

use super::{Fixture, MIB, body, refused};
use crate::crash::insist;
use crate::harness::{PATIENCE, name, until};
use crate::lifecycle::settled;

/// Creates the VM `web` with the snapshot `s`, and starts a backup that blocks before it commits. Returns the
/// fixture and the backup's operation id.
async fn backing_up() -> (Fixture, String) {
    let it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 1).await;
    let snapshot = it
        .client
        .create_vm_snapshot(&it.project, &name("web"), &VmSnapshotCreate::new("s"))
        .await;
    assert_eq!(ended(&it, &snapshot.unwrap().operation).await.state, Done);
    let backup = hanging_backup(&it).await;
    (it, backup.operation)
}

async fn hanging_backup(it: &Fixture) -> BackupJob {
    let reached = it.server.fail_points.arm("job.copied");
    let backup = it
        .client
        .create_backup(&it.project, &body(json!({"vm": "web"})))
        .await
        .unwrap();
    timeout(PATIENCE, reached).await.unwrap().unwrap();
    backup
}

/// Creates the VM `web` and backs it up with its disk filled with 1. Then fills the disk with 2 and starts a
/// second backup, which blocks before it commits. Returns the fixture, the first backup's id and the second
/// backup's job.
async fn backing_up_again() -> (Fixture, String, BackupJob) {
    let it = Fixture::start().await;
    let vm = it.vm(json!({"name": "web"}), 1).await;
    let first = it.back_up("web").await;
    it.fill(&format!("{}/root", vm.id), 2);
    let second = hanging_backup(&it).await;
    (it, first, second)
}

async fn operation(it: &Fixture, id: &Option<String>) -> Operation {
    insist("reading", async || {
        it.client.get_operation(&it.project, id.as_ref().unwrap()).await
    })
    .await
}

async fn ended(it: &Fixture, id: &Option<String>) -> Operation {
    until("the operation ends", async || {
        Some(operation(it, id).await).filter(|current| current.ended_at.is_some())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_requests_survive_their_server_and_run_in_order() {
    let (mut it, backup) = backing_up().await;
    let web = name("web");
    let grow = body(json!({"disk_bytes": 3 * MIB}));
    let grown = it.client.update_vm(&it.project, &web, &grow, None).await.unwrap();
    assert!(
        grown.warnings.iter().any(|warning| warning.contains("queued")),
        "{grown:?}"
    );
    let less = body(json!({"disk_bytes": 2 * MIB}));
    refused(
        it.client.update_vm(&it.project, &web, &less, None).await,
        "cannot shrink",
    );
    let rolled_back = it
        .client
        .roll_back_vm(&it.project, &web, &name("s"))
        .await
        .unwrap();
    let deleted = it.client.purge_vm(&it.project, &web).await.unwrap();
    assert_eq!(
        it.client.purge_vm(&it.project, &web).await.unwrap().operation,
        deleted.operation
    );
    refused(
        it.client.start_vm(&it.project, &web).await,
        "has a queued `delete`",
    );
    let waiting = operation(&it, &deleted.operation).await;
    assert!(
        waiting.state == Pending && waiting.detail.as_ref().unwrap().contains(&backup),
        "{waiting:?}"
    );
    let now = it.client.get_vm(&it.project, &web).await.unwrap();
    assert_eq!((now.state, now.disk_bytes), (VmState::Running, MIB as u64));

    it.server = it.cluster.replace(it.server, "vmc-1", it.config.clone()).await;
    for id in [
        &Some(backup),
        &grown.operation,
        &rolled_back.operation,
        &deleted.operation,
    ] {
        let ended = ended(&it, id).await;
        assert_eq!((ended.state, ended.who.as_str()), (Done, "root"), "{ended:?}");
    }
    it.done(&it.restore(&it.backups().await[0].id, json!({})).await.unwrap())
        .await;
    assert_eq!(it.root_filling("web").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_data_is_discarded_after_a_failed_backup() {
    let (it, backup) = backing_up().await;
    let web = name("web");
    let rolled_back = it
        .client
        .roll_back_vm(&it.project, &web, &name("s"))
        .await
        .unwrap();
    let purged = it.client.purge_vm(&it.project, &web).await.unwrap();
    it.client
        .cancel_operation(Some(&it.project), &backup)
        .await
        .unwrap();
    for id in [&rolled_back.operation, &purged.operation] {
        let ended = ended(&it, id).await;
        assert_eq!(
            (ended.state, ended.detail.as_deref()),
            (Failed, Some("nothing was changed"))
        );
        assert!(ended.error.unwrap().contains(&backup));
    }
    assert_eq!(it.root_filling("web").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_goes_first_and_a_queued_request_is_cancelled_with_its_permission() {
    let (it, _) = backing_up().await;
    let web = name("web");
    let deleted = it.client.delete_vm(&it.project, &web).await.unwrap();
    let stopped = it
        .client
        .stop_vm(&it.project, &web, &VmStop::default())
        .await
        .unwrap();
    assert_eq!(ended(&it, &stopped.operation).await.state, Done);

    let id = deleted.operation.as_ref().unwrap();
    let viewer = it
        .cluster
        .client(&it.server, &it.cluster.user("vera", Role::Viewer, Node::Root));
    let denied = viewer.cancel_operation(Some(&it.project), id).await.unwrap_err();
    assert_eq!(denied.kind(), Some(ErrorKind::PermissionDenied));
    it.client.cancel_operation(Some(&it.project), id).await.unwrap();
    assert_eq!(
        ended(&it, &deleted.operation).await.error.unwrap(),
        "cancelled by root"
    );
    assert_eq!(
        it.client.get_vm(&it.project, &web).await.unwrap().state,
        VmState::Stopped
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_waits_for_a_copy_that_its_stop_has_interrupted() {
    let it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let backup = it.back_up("web").await;
    it.agent.memory.lock().unwrap().lazy = true;
    let copy = body(json!({"name": "copy", "source": "data"}));
    it.client.create_volume(&it.project, &copy).await.unwrap();
    let restore = it.restore(&backup, json!({"overwrite": true})).await.unwrap();
    until("the copy begins", async || {
        it.agent.fail_work("the guest stopped").await
    })
    .await;
    until("the restore waits for the next attempt", async || {
        let operation = operation(&it, &Some(restore.operation.clone())).await;
        assert_eq!(operation.state, Pending, "{operation:?}");
        operation
            .detail
            .filter(|detail| detail.contains("the guest stopped"))
    })
    .await;
    it.agent.work_now().await;
    it.done(&restore).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_stops_its_vm_only_after_an_export() {
    let (mut it, old, export) = backing_up_again().await;
    let web = name("web");
    let queue_restore = async || {
        let restore = it.restore(&old, json!({"overwrite": true})).await.unwrap();
        until("the restore waits for the export", async || {
            let detail = operation(&it, &Some(restore.operation.clone())).await.detail;
            detail.filter(|detail| detail.contains(&export.operation))
        })
        .await;
        let state = it.client.get_vm(&it.project, &web).await.unwrap().state;
        assert_eq!((state, it.agent.guests()[0].starts), (VmState::Running, 1));
        restore
    };

    let cancelled = queue_restore().await;
    it.client
        .cancel_operation(Some(&it.project), &cancelled.operation)
        .await
        .unwrap();
    assert_eq!(it.ended(&cancelled).await.state, Failed);

    let restore = queue_restore().await;
    it.server = it.cluster.replace(it.server, "vmc-1", it.config.clone()).await;
    it.done(&export).await;
    it.done(&restore).await;
    let state = settled(&it.client, &it.project, "web").await.state;
    assert_eq!((state, it.agent.guests()[0].starts), (VmState::Running, 2));
    it.done(&it.restore(&export.id, json!({"name": "copy"})).await.unwrap())
        .await;
    assert_eq!(
        (it.root_filling("web").await, it.root_filling("copy").await),
        (1, 2)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_export_reads_the_disks_before_a_later_restore() {
    let (it, old, backup) = backing_up_again().await;
    let export = async {
        let mut export = it.client.export_vm(&it.project, &name("web")).await.unwrap();
        let mut bytes = Vec::new();
        while let Some((_, extent)) = export.next().await.unwrap() {
            bytes.extend(extent);
        }
        bytes
    };
    let restore = async {
        until("the export is queued", async || {
            let list = it
                .client
                .list_operations(&it.project, &PageQuery::default())
                .await;
            let mut details = list
                .unwrap()
                .items
                .into_iter()
                .filter_map(|operation| operation.detail);
            details.find(|detail| detail.contains("waiting for"))
        })
        .await;
        let restore = it.restore(&old, json!({"overwrite": true})).await.unwrap();
        it.client
            .cancel_operation(Some(&it.project), &backup.operation)
            .await
            .unwrap();
        it.done(&restore).await;
    };
    let (exported, ()) = tokio::join!(export, restore);
    assert!(exported.ends_with(&vec![2; MIB]));
    assert_eq!(it.root_filling("web").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_stop_ends_the_shutdown_for_a_restore_and_outlasts_the_restore() {
    let it = Fixture::start().await;
    // `GuestState::Running` covers the case where the node has not reported the shutdown yet.
    for (vm, reported) in [("web", GuestState::Stopping), ("db", GuestState::Running)] {
        let id = it.vm(json!({"name": vm}), 1).await.id;
        let backup = it.back_up(vm).await;
        it.fill(&format!("{id}/root"), 2);
        it.agent.memory.lock().unwrap().hung_shutdown = Some(reported);
        let restore = it.restore(&backup, json!({"overwrite": true})).await.unwrap();
        until("the restore waits for the shutdown", async || {
            let steps = operation(&it, &Some(restore.operation.clone())).await.steps;
            format!("{steps:?}").contains("waiting for the VM").then_some(())
        })
        .await;

        let force = body(json!({"force": true}));
        let stop = it.client.stop_vm(&it.project, &name(vm), &force).await.unwrap();
        it.done(&restore).await;
        assert_eq!(ended(&it, &stop.operation).await.state, Done);
        let state = settled(&it.client, &it.project, vm).await.state;
        assert_eq!((state, it.root_filling(vm).await), (VmState::Stopped, 1));
    }
    assert!(it.agent.guests().iter().all(|guest| guest.starts == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_does_not_start_a_vm_that_was_stopped_during_the_import() {
    let mut it = Fixture::start().await;
    it.vm(json!({"name": "web"}), 1).await;
    it.vm(json!({"name": "db"}), 2).await;
    let backup = it.back_up("web").await;
    for (vm, is_cancelled, data) in [("new", false, 1), ("web", false, 1), ("db", true, 2)] {
        let reached = it.server.fail_points.arm("restore.copied");
        let options = json!({"name": vm, "overwrite": true, "start": true});
        let restore = it.restore(&backup, options).await.unwrap();
        timeout(PATIENCE, reached).await.unwrap().unwrap();
        let stop = it
            .client
            .stop_vm(&it.project, &name(vm), &VmStop::default())
            .await
            .unwrap();
        if is_cancelled {
            it.client
                .cancel_operation(Some(&it.project), &restore.operation)
                .await
                .unwrap();
            assert_eq!(it.ended(&restore).await.state, Failed);
        } else {
            it.server = it
                .cluster
                .replace(it.server, &format!("vmc-{vm}"), it.config.clone())
                .await;
            it.done(&restore).await;
        }
        assert_eq!(ended(&it, &stop.operation).await.state, Done);
        let state = settled(&it.client, &it.project, vm).await.state;
        assert_eq!(
            (state, it.root_filling(vm).await),
            (VmState::Stopped, data),
            "{vm}"
        );
    }
    assert_eq!(it.agent.guests().iter().map(|guest| guest.starts).sum::<u32>(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_stop_waits_for_the_export_before_a_restore() {
    let (mut it, old, export) = backing_up_again().await;
    let web = name("web");
    it.agent.memory.lock().unwrap().hung_shutdown = Some(GuestState::Stopping);
    let restore = it.restore(&old, json!({"overwrite": true})).await.unwrap();
    let force = body(json!({"force": true}));
    let stop = it.client.stop_vm(&it.project, &web, &force).await.unwrap();
    let detail = operation(&it, &stop.operation).await.detail;
    assert!(detail.unwrap().contains(&restore.operation));

    it.server = it.cluster.replace(it.server, "vmc-1", it.config.clone()).await;
    it.done(&export).await;
    it.done(&restore).await;
    let state = settled(&it.client, &it.project, "web").await.state;
    assert_eq!((state, it.agent.guests()[0].starts), (VmState::Stopped, 1));
}
