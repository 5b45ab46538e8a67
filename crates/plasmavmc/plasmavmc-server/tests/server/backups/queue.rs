//! Tests of requests that arrive during a backup and are queued behind it.
//!
//! A backup is blocked at a fail point, and stays there until it is cancelled or its server is replaced. The
//! new server then finishes it. A backup reads a VM's disks through an export from the node, so test names
//! and messages also call it an export. `starts` counts how often the simulated node has booted a guest.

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
        .await
        .unwrap();
    let ended = wait_until_ended(&fixture, &snapshot.operation.unwrap()).await;
    assert_eq!(ended.state, Done);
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

async fn read_operation(fixture: &Fixture, id: &str) -> Operation {
    retry_while_unavailable("reading", async || {
        fixture.client.get_operation(&fixture.project, id).await
    })
    .await
}

async fn wait_until_ended(fixture: &Fixture, id: &str) -> Operation {
    wait_until("the operation ends", async || {
        let operation = read_operation(fixture, id).await;
        operation.ended_at.is_some().then_some(operation)
    })
    .await
}

/// Kills the server and starts another, which takes over the blocked job and finishes it.
async fn replace_server(mut fixture: Fixture, new_server: &str) -> Fixture {
    fixture.server = fixture
        .cluster
        .replace_server(fixture.server, new_server, fixture.config.clone())
        .await;
    fixture
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_requests_survive_a_server_crash_and_run_in_order() {
    let (fixture, backup_operation) = fixture_with_blocked_backup().await;
    let web = name("web");

    // Queue a resize, a rollback and a deletion. Each request is checked against those ahead of it.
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
    // 2 MiB is more than the disk has now, but less than the queued size.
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
    // A repeated deletion returns the operation that is already queued.
    let repeated = fixture.client.purge_vm(&fixture.project, &web).await.unwrap();
    assert_eq!(repeated.operation, deleted.operation);
    let result = fixture.client.start_vm(&fixture.project, &web).await;
    assert_refused(result, "has a queued `delete`");

    // Nothing has happened to the VM yet.
    let waiting = read_operation(&fixture, deleted.operation.as_ref().unwrap()).await;
    assert!(
        waiting.state == Pending && waiting.detail.as_ref().unwrap().contains(&backup_operation),
        "{waiting:?}"
    );
    let vm = fixture.client.get_vm(&fixture.project, &web).await.unwrap();
    assert_eq!(vm.state, VmState::Running);
    assert_eq!(vm.disk_bytes, MIB as u64);

    // The next server finishes the backup and then the queue.
    let fixture = replace_server(fixture, "vmc-1").await;
    for id in [
        &backup_operation,
        grown.operation.as_ref().unwrap(),
        rolled_back.operation.as_ref().unwrap(),
        deleted.operation.as_ref().unwrap(),
    ] {
        let ended = wait_until_ended(&fixture, id).await;
        assert_eq!(ended.state, Done, "{ended:?}");
        assert_eq!(ended.who.as_str(), "root", "{ended:?}");
    }

    // The backup ran before the queued changes, so it holds the original disk.
    let job = fixture
        .restore(&fixture.backups().await[0].id, json!({}))
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_data_is_discarded_after_a_failed_backup() {
    let (fixture, backup_operation) = fixture_with_blocked_backup().await;
    let web = name("web");
    let rolled_back = fixture
        .client
        .roll_back_vm(&fixture.project, &web, &name("s"))
        .await
        .unwrap();
    let purged = fixture.client.purge_vm(&fixture.project, &web).await.unwrap();

    // Cancelling the backup fails it. The queued requests would discard data, so they fail too.
    fixture
        .client
        .cancel_operation(Some(&fixture.project), &backup_operation)
        .await
        .unwrap();
    for id in [&rolled_back.operation, &purged.operation] {
        let ended = wait_until_ended(&fixture, id.as_ref().unwrap()).await;
        assert_eq!(ended.state, Failed);
        assert_eq!(ended.detail.as_deref(), Some("nothing was changed"));
        assert!(ended.error.unwrap().contains(&backup_operation));
    }
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_bypasses_the_queue_and_cancelling_a_queued_request_requires_permission() {
    let (fixture, _) = fixture_with_blocked_backup().await;
    let web = name("web");

    // The deletion is queued behind the backup, but the stop completes at once.
    let deleted = fixture.client.delete_vm(&fixture.project, &web).await.unwrap();
    let stopped = fixture
        .client
        .stop_vm(&fixture.project, &web, &VmStop::default())
        .await
        .unwrap();
    let stop_operation = stopped.operation.as_ref().unwrap();
    assert_eq!(wait_until_ended(&fixture, stop_operation).await.state, Done);

    // A viewer cannot cancel the queued deletion. The administrator can, and the VM remains.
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
    let cancelled = wait_until_ended(&fixture, id).await;
    assert_eq!(cancelled.error.unwrap(), "cancelled by root");
    let vm = fixture.client.get_vm(&fixture.project, &web).await.unwrap();
    assert_eq!(vm.state, VmState::Stopped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_waits_for_a_volume_copy_interrupted_by_stopping_the_vm() {
    let fixture = Fixture::start().await;
    fixture
        .create_filled_vm(json!({"name": "web"}), ORIGINAL_FILL)
        .await;
    fixture.attach_filled_volume("web", "data", OTHER_FILL).await;
    let backup = fixture.back_up("web").await;

    // Start a copy of `data` that the node does not finish, and then a restore that would overwrite `data`.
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

    // The node reports the copy as interrupted. The restore keeps waiting until the copy has been retried.
    // `fail_deferred_task` returns `None` as long as the node has not received the copy task.
    wait_until("the copy begins", async || {
        fixture.agent.fail_deferred_task("the guest stopped").await
    })
    .await;
    wait_until("the restore waits for the next attempt", async || {
        let operation = read_operation(&fixture, &restore.operation).await;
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
    let (fixture, old_backup, blocked_backup) = fixture_with_blocked_second_backup().await;
    let web = name("web");

    // Requests a restore, and checks that the VM keeps running while the restore waits.
    let queue_restore = async || {
        let restore = fixture
            .restore(&old_backup, json!({"overwrite": true}))
            .await
            .unwrap();
        wait_until("the restore waits for the export", async || {
            let detail = read_operation(&fixture, &restore.operation).await.detail;
            detail.filter(|detail| detail.contains(&blocked_backup.operation))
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

    // Replacing the server unblocks the second backup. The restore then stops the VM, and starts it again.
    let restore = queue_restore().await;
    let fixture = replace_server(fixture, "vmc-1").await;
    fixture.wait_for_job_success(&blocked_backup).await;
    fixture.wait_for_job_success(&restore).await;
    let state = wait_until_settled(&fixture.client, &fixture.project, "web")
        .await
        .state;
    assert_eq!(state, VmState::Running);
    assert_eq!(fixture.agent.guests()[0].starts, 2);

    // The second backup must hold the data from before the restore.
    let job = fixture
        .restore(&blocked_backup.id, json!({"name": "copy"}))
        .await
        .unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
    assert_eq!(fixture.root_fill_byte("copy").await, OTHER_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_export_reads_the_disks_before_a_later_restore() {
    let (fixture, old_backup, blocked_backup) = fixture_with_blocked_second_backup().await;

    // Two clients run concurrently. The first downloads the VM, and is queued behind the blocked backup.
    let export = async {
        let mut download = fixture
            .client
            .export_vm(&fixture.project, &name("web"))
            .await
            .unwrap();
        let mut bytes = Vec::new();
        while let Some((_offset, extent)) = download.next().await.unwrap() {
            bytes.extend(extent);
        }
        bytes
    };
    // The second queues a restore behind the download, and then unblocks both by cancelling the backup.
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
            .cancel_operation(Some(&fixture.project), &blocked_backup.operation)
            .await
            .unwrap();
        fixture.wait_for_job_success(&restore).await;
    };
    let (exported, ()) = tokio::join!(export, restore);

    // The download ends with the root disk, which still had the data from before the restore.
    assert!(exported.ends_with(&vec![OTHER_FILL; MIB]));
    assert_eq!(fixture.root_fill_byte("web").await, ORIGINAL_FILL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_stop_unblocks_a_restore_and_leaves_the_vm_stopped() {
    let fixture = Fixture::start().await;

    // A restore first shuts the guest down. Here the guest hangs, and its node keeps reporting
    // `reported_state`. `Running` is the case in which the node has not yet reported that the shutdown began.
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
            let steps = read_operation(&fixture, &restore.operation).await.steps;
            format!("{steps:?}").contains("waiting for the VM").then_some(())
        })
        .await;

        // The forced stop ends the hanging shutdown, so that the restore can write the disk.
        let force = body(json!({"force": true}));
        let stop = fixture
            .client
            .stop_vm(&fixture.project, &name(vm), &force)
            .await
            .unwrap();
        fixture.wait_for_job_success(&restore).await;
        let stop_operation = stop.operation.as_ref().unwrap();
        assert_eq!(wait_until_ended(&fixture, stop_operation).await.state, Done);
        let state = wait_until_settled(&fixture.client, &fixture.project, vm)
            .await
            .state;
        assert_eq!(state, VmState::Stopped);
        assert_eq!(fixture.root_fill_byte(vm).await, ORIGINAL_FILL);
    }

    // Each guest booted only when it was created.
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

    // Each case restores the backup into `vm`, and asks for the VM to be started afterwards. A stop is
    // requested while the restore writes the disks, so the VM must end up stopped.
    struct Case {
        vm: &'static str,
        is_cancelled: bool,
        expected_fill: u8,
    }
    let cases = [
        // The restore creates a VM.
        Case {
            vm: "new",
            is_cancelled: false,
            expected_fill: ORIGINAL_FILL,
        },
        // The restore overwrites the VM that was backed up.
        Case {
            vm: "web",
            is_cancelled: false,
            expected_fill: ORIGINAL_FILL,
        },
        // The restore would overwrite another VM, but is cancelled.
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
            fixture = replace_server(fixture, &format!("vmc-{vm}")).await;
            fixture.wait_for_job_success(&restore).await;
        }
        let stop_operation = stop.operation.as_ref().unwrap();
        assert_eq!(wait_until_ended(&fixture, stop_operation).await.state, Done);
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
    let (fixture, old_backup, blocked_backup) = fixture_with_blocked_second_backup().await;
    let web = name("web");

    // Queue a restore behind the blocked backup. A forced stop must then wait for the restore.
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
    let detail = read_operation(&fixture, stop.operation.as_ref().unwrap())
        .await
        .detail;
    assert!(detail.unwrap().contains(&restore.operation));

    // Replacing the server unblocks the backup. The guest hangs in its shutdown, so the restore can finish
    // only through the forced stop. The VM is not started again.
    let fixture = replace_server(fixture, "vmc-1").await;
    fixture.wait_for_job_success(&blocked_backup).await;
    fixture.wait_for_job_success(&restore).await;
    let state = wait_until_settled(&fixture.client, &fixture.project, "web")
        .await
        .state;
    assert_eq!(state, VmState::Stopped);
    assert_eq!(fixture.agent.guests()[0].starts, 1);
}
