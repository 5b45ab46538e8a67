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

use super::{Fixture, MIB};
use crate::crash::retry_while_unavailable;
use crate::harness::{WAIT_TIMEOUT, assert_refused, body, name, wait_until};
use crate::lifecycle::wait_until_settled;

// The bytes that disks are filled with, to tell their contents apart.
const ORIGINAL_FILL: u8 = 1;
const OTHER_FILL: u8 = 2;

/// Creates the VM `web` with the snapshot `s`, and starts a backup that blocks before it commits. Returns the
/// fixture and the backup's operation id.
async fn fixture_with_blocked_backup() -> (Fixture, String) {
    let fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), ORIGINAL_FILL)
        .await;
    let snapshot = fixture
        .client
        .create_vm_snapshot(&fixture.project, &name("web"), &VmSnapshotCreate::new("s"))
        .await;
    assert_eq!(
        wait_until_ended(&fixture, &snapshot.unwrap().operation)
            .await
            .state,
        Done
    );
    let backup = start_blocked_backup(&fixture).await;
    (fixture, backup.operation)
}

async fn start_blocked_backup(fixture: &Fixture) -> BackupJob {
    let reached = fixture.server.fail_points.arm("job.copied");
    let backup = fixture
        .client
        .create_backup(&fixture.project, &body(json!({"vm": "web"})))
        .await
        .unwrap();
    timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();
    backup
}

/// Backs up a new VM `web` with `ORIGINAL_FILL`. Then writes `OTHER_FILL` and starts a second backup, which
/// blocks before it commits. Returns the fixture, the first backup's id and the second backup's job.
async fn fixture_with_blocked_second_backup() -> (Fixture, String, BackupJob) {
    let fixture = Fixture::start().await;
    let vm = fixture
        .create_filled_vm(json!({"name": "web"}), ORIGINAL_FILL)
        .await;
    let first = fixture.back_up("web").await;
    fixture.fill_disk(&format!("{}/root", vm.id), OTHER_FILL);
    let second = start_blocked_backup(&fixture).await;
    (fixture, first, second)
}

async fn read_operation(fixture: &Fixture, id: &Option<String>) -> Operation {
    retry_while_unavailable("reading", async || {
        fixture
            .client
            .get_operation(&fixture.project, id.as_ref().unwrap())
            .await
    })
    .await
}

async fn wait_until_ended(fixture: &Fixture, id: &Option<String>) -> Operation {
    wait_until("the operation ends", async || {
        Some(read_operation(fixture, id).await).filter(|current| current.ended_at.is_some())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_requests_survive_a_server_crash_and_run_in_order() {
    let (mut fixture, backup) = fixture_with_blocked_backup().await;
    let web = name("web");

    // Queue a resize, a rollback and a deletion. Each is checked against those ahead of it.
    let grow = body(json!({"disk_bytes": 3 * MIB}));
    let grown = fixture
        .client
        .update_vm(&fixture.project, &web, &grow, None)
        .await
        .unwrap();
    assert!(
        grown.warnings.iter().any(|warning| warning.contains("queued")),
        "{grown:?}"
    );
    let shrink = body(json!({"disk_bytes": 2 * MIB}));
    let result = fixture
        .client
        .update_vm(&fixture.project, &web, &shrink, None)
        .await;
    assert_refused(result, "cannot shrink");
    let rolled_back = fixture
        .client
        .roll_back_vm(&fixture.project, &web, &name("s"))
        .await
        .unwrap();
    let deleted = fixture.client.purge_vm(&fixture.project, &web).await.unwrap();
    assert_eq!(
        fixture
            .client
            .purge_vm(&fixture.project, &web)
            .await
            .unwrap()
            .operation,
        deleted.operation
    );
    let result = fixture.client.start_vm(&fixture.project, &web).await;
    assert_refused(result, "has a queued `delete`");

    // Nothing has happened to the VM yet.
    let waiting = read_operation(&fixture, &deleted.operation).await;
    assert!(
        waiting.state == Pending && waiting.detail.as_ref().unwrap().contains(&backup),
        "{waiting:?}"
    );
    let vm = fixture.client.get_vm(&fixture.project, &web).await.unwrap();
    assert_eq!(vm.state, VmState::Running);
    assert_eq!(vm.disk_bytes, MIB as u64);

    // The next server finishes the backup and then the queue.
    fixture.server = fixture
        .cluster
        .replace_server(fixture.server, "vmc-1", fixture.config.clone())
        .await;
    for id in [
        &Some(backup),
        &grown.operation,
        &rolled_back.operation,
        &deleted.operation,
    ] {
        let ended = wait_until_ended(&fixture, id).await;
        assert_eq!(ended.state, Done, "{ended:?}");
        assert_eq!(ended.who.as_str(), "root", "{ended:?}");
    }
    let job = fixture
        .restore(&fixture.backups().await[0].id, json!({}))
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_data_is_discarded_after_a_failed_backup() {
    let (fixture, backup) = fixture_with_blocked_backup().await;
    let web = name("web");
    let rolled_back = fixture
        .client
        .roll_back_vm(&fixture.project, &web, &name("s"))
        .await
        .unwrap();
    let purged = fixture.client.purge_vm(&fixture.project, &web).await.unwrap();
    fixture
        .client
        .cancel_operation(Some(&fixture.project), &backup)
        .await
        .unwrap();
    for id in [&rolled_back.operation, &purged.operation] {
        let ended = wait_until_ended(&fixture, id).await;
        assert_eq!(ended.state, Failed);
        assert_eq!(ended.detail.as_deref(), Some("nothing was changed"));
        assert!(ended.error.unwrap().contains(&backup));
    }
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_bypasses_the_queue_and_cancelling_a_queued_request_requires_permission() {
    let (fixture, _) = fixture_with_blocked_backup().await;
    let web = name("web");
    let deleted = fixture.client.delete_vm(&fixture.project, &web).await.unwrap();
    let stopped = fixture
        .client
        .stop_vm(&fixture.project, &web, &VmStop::default())
        .await
        .unwrap();
    assert_eq!(wait_until_ended(&fixture, &stopped.operation).await.state, Done);

    let id = deleted.operation.as_ref().unwrap();
    let viewer = fixture.cluster.client(
        &fixture.server,
        &fixture.cluster.user_token("vera", Role::Viewer, Node::Root),
    );
    let denied = viewer
        .cancel_operation(Some(&fixture.project), id)
        .await
        .unwrap_err();
    assert_eq!(denied.kind(), Some(ErrorKind::PermissionDenied));
    fixture
        .client
        .cancel_operation(Some(&fixture.project), id)
        .await
        .unwrap();
    assert_eq!(
        wait_until_ended(&fixture, &deleted.operation)
            .await
            .error
            .unwrap(),
        "cancelled by root"
    );
    assert_eq!(
        fixture.client.get_vm(&fixture.project, &web).await.unwrap().state,
        VmState::Stopped
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_waits_for_a_volume_copy_interrupted_by_stopping_the_vm() {
    let fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), ORIGINAL_FILL)
        .await;
    fixture.attach_filled_volume("web", "data", OTHER_FILL).await;
    let backup = fixture.back_up("web").await;
    fixture.agent.state.lock().unwrap().defers_volume_tasks = true;
    let copy = body(json!({"name": "copy", "source": "data"}));
    fixture
        .client
        .create_volume(&fixture.project, &copy)
        .await
        .unwrap();
    let restore = fixture
        .restore(&backup, json!({"overwrite": true}))
        .await
        .unwrap();
    wait_until("the copy begins", async || {
        fixture.agent.fail_deferred_task("the guest stopped").await
    })
    .await;
    wait_until("the restore waits for the next attempt", async || {
        let operation = read_operation(&fixture, &Some(restore.operation.clone())).await;
        assert_eq!(operation.state, Pending, "{operation:?}");
        operation
            .detail
            .filter(|detail| detail.contains("the guest stopped"))
    })
    .await;
    fixture.agent.run_deferred_tasks().await;
    fixture.wait_for_job_success(&restore).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_stops_its_vm_only_after_an_export() {
    let (mut fixture, old_backup, export) = fixture_with_blocked_second_backup().await;
    let web = name("web");
    let queue_restore = async || {
        let restore = fixture
            .restore(&old_backup, json!({"overwrite": true}))
            .await
            .unwrap();
        wait_until("the restore waits for the export", async || {
            let detail = read_operation(&fixture, &Some(restore.operation.clone()))
                .await
                .detail;
            detail.filter(|detail| detail.contains(&export.operation))
        })
        .await;
        let state = fixture.client.get_vm(&fixture.project, &web).await.unwrap().state;
        assert_eq!(state, VmState::Running);
        assert_eq!(fixture.agent.guests()[0].starts, 1);
        restore
    };

    // A restore that is cancelled while it waits never stops the VM.
    let cancelled = queue_restore().await;
    fixture
        .client
        .cancel_operation(Some(&fixture.project), &cancelled.operation)
        .await
        .unwrap();
    assert_eq!(fixture.wait_for_job_end(&cancelled).await.state, Failed);

    // Replacing the server unblocks the export, which must still read the newer data.
    let restore = queue_restore().await;
    fixture.server = fixture
        .cluster
        .replace_server(fixture.server, "vmc-1", fixture.config.clone())
        .await;
    fixture.wait_for_job_success(&export).await;
    fixture.wait_for_job_success(&restore).await;
    let state = wait_until_settled(&fixture.client, &fixture.project, "web")
        .await
        .state;
    assert_eq!(state, VmState::Running);
    assert_eq!(fixture.agent.guests()[0].starts, 2);
    let job = fixture
        .restore(&export.id, json!({"name": "copy"}))
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
    assert_eq!(fixture.root_fill_byte("copy").await, OTHER_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_export_reads_the_disks_before_a_later_restore() {
    let (fixture, old_backup, backup) = fixture_with_blocked_second_backup().await;
    let export = async {
        let mut export = fixture
            .client
            .export_vm(&fixture.project, &name("web"))
            .await
            .unwrap();
        let mut bytes = Vec::new();
        while let Some((_, extent)) = export.next().await.unwrap() {
            bytes.extend(extent);
        }
        bytes
    };
    let restore = async {
        wait_until("the export is queued", async || {
            let list = fixture
                .client
                .list_operations(&fixture.project, &PageQuery::default())
                .await;
            let mut details = list
                .unwrap()
                .items
                .into_iter()
                .filter_map(|operation| operation.detail);
            details.find(|detail| detail.contains("waiting for"))
        })
        .await;
        let restore = fixture
            .restore(&old_backup, json!({"overwrite": true}))
            .await
            .unwrap();
        fixture
            .client
            .cancel_operation(Some(&fixture.project), &backup.operation)
            .await
            .unwrap();
        fixture.wait_for_job_success(&restore).await;
    };
    let (exported, ()) = tokio::join!(export, restore);
    assert!(exported.ends_with(&vec![OTHER_FILL; MIB]));
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_stop_unblocks_a_restore_and_leaves_the_vm_stopped() {
    let fixture = Fixture::start().await;

    // `GuestState::Running` covers the case where the node has not reported the shutdown yet.
    for (vm, reported_state) in [("web", GuestState::Stopping), ("db", GuestState::Running)] {
        let id = fixture
            .create_filled_vm(json!({"name": vm}), ORIGINAL_FILL)
            .await
            .id;
        let backup = fixture.back_up(vm).await;
        fixture.fill_disk(&format!("{id}/root"), OTHER_FILL);
        fixture.agent.state.lock().unwrap().hung_shutdown = Some(reported_state);
        let restore = fixture
            .restore(&backup, json!({"overwrite": true}))
            .await
            .unwrap();
        wait_until("the restore waits for the shutdown", async || {
            let steps = read_operation(&fixture, &Some(restore.operation.clone()))
                .await
                .steps;
            format!("{steps:?}").contains("waiting for the VM").then_some(())
        })
        .await;

        let force = body(json!({"force": true}));
        let stop = fixture
            .client
            .stop_vm(&fixture.project, &name(vm), &force)
            .await
            .unwrap();
        fixture.wait_for_job_success(&restore).await;
        assert_eq!(wait_until_ended(&fixture, &stop.operation).await.state, Done);
        let state = wait_until_settled(&fixture.client, &fixture.project, vm)
            .await
            .state;
        assert_eq!(state, VmState::Stopped);
        assert_eq!(fixture.root_fill_byte(vm).await, ORIGINAL_FILL);
    }
    assert!(fixture.agent.guests().iter().all(|guest| guest.starts == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_does_not_start_a_vm_that_was_stopped_during_the_import() {
    let mut fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), ORIGINAL_FILL)
        .await;
    fixture.create_filled_vm(json!({"name": "db"}), OTHER_FILL).await;
    let backup = fixture.back_up("web").await;

    struct Case {
        vm: &'static str,
        is_cancelled: bool,
        expected_fill: u8,
    }
    let cases = [
        Case {
            vm: "new",
            is_cancelled: false,
            expected_fill: ORIGINAL_FILL,
        },
        Case {
            vm: "web",
            is_cancelled: false,
            expected_fill: ORIGINAL_FILL,
        },
        Case {
            vm: "db",
            is_cancelled: true,
            expected_fill: OTHER_FILL,
        },
    ];
    for case in cases {
        let vm = case.vm;
        let reached = fixture.server.fail_points.arm("restore.copied");
        let options = json!({"name": vm, "overwrite": true, "start": true});
        let restore = fixture.restore(&backup, options).await.unwrap();
        timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();
        let stop = fixture
            .client
            .stop_vm(&fixture.project, &name(vm), &VmStop::default())
            .await
            .unwrap();
        if case.is_cancelled {
            fixture
                .client
                .cancel_operation(Some(&fixture.project), &restore.operation)
                .await
                .unwrap();
            assert_eq!(fixture.wait_for_job_end(&restore).await.state, Failed);
        } else {
            // A job stays blocked at its fail point until another server takes it over.
            fixture.server = fixture
                .cluster
                .replace_server(fixture.server, &format!("vmc-{vm}"), fixture.config.clone())
                .await;
            fixture.wait_for_job_success(&restore).await;
        }
        assert_eq!(wait_until_ended(&fixture, &stop.operation).await.state, Done);
        let state = wait_until_settled(&fixture.client, &fixture.project, vm)
            .await
            .state;
        assert_eq!(state, VmState::Stopped, "{vm}");
        assert_eq!(fixture.root_fill_byte(vm).await, case.expected_fill, "{vm}");
    }
    let total_starts: u32 = fixture.agent.guests().iter().map(|guest| guest.starts).sum();
    assert_eq!(
        total_starts, 2,
        "only the creations of `web` and `db` started a guest"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_stop_waits_for_the_export_before_a_restore() {
    let (mut fixture, old_backup, export) = fixture_with_blocked_second_backup().await;
    let web = name("web");
    fixture.agent.state.lock().unwrap().hung_shutdown = Some(GuestState::Stopping);
    let restore = fixture
        .restore(&old_backup, json!({"overwrite": true}))
        .await
        .unwrap();
    let force = body(json!({"force": true}));
    let stop = fixture
        .client
        .stop_vm(&fixture.project, &web, &force)
        .await
        .unwrap();
    let detail = read_operation(&fixture, &stop.operation).await.detail;
    assert!(detail.unwrap().contains(&restore.operation));

    fixture.server = fixture
        .cluster
        .replace_server(fixture.server, "vmc-1", fixture.config.clone())
        .await;
    fixture.wait_for_job_success(&export).await;
    fixture.wait_for_job_success(&restore).await;
    let state = wait_until_settled(&fixture.client, &fixture.project, "web")
        .await
        .state;
    assert_eq!(state, VmState::Stopped);
    assert_eq!(fixture.agent.guests()[0].starts, 1);
}
