//! Tests that a guest cannot outrun the disk mirror, and that its last writes reach the target.
//!
//! During a live migration, QEMU's *mirror* job copies the disk to the target. The *switch-over* is the final
//! step, in which the guest is paused and moves to the target.
//!
//! The mirror keeps up with an emulated guest, so the test stalls the mirror's connection, and writes from the
//! monitor.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plasmavmc_hypervisor::{
    AdoptOutcome, DiskId, DiskSpec, Hypervisor, Machine, MachineSpec, MigrationProgress,
};
use serde_json::json;
use tokio::io::{copy, copy_bidirectional};
use tokio::time::{sleep, timeout};

use crate::monitor::{disk_io, qmp};
use crate::qemu_migration::{Host, spec};
use crate::shell::GUEST_TIMEOUT;
use crate::sweep::ProcessCleanup;

/// Far more than the 16 requests that a mirror has in flight.
const WRITES: u64 = 48;
/// Leaves gaps between the writes, so that the mirror cannot merge them.
const STRIDE: u64 = 256 << 10;
/// How long the connection stays stalled during the writes, and again once the switch-over is requested.
const STALL: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);
/// How mirrors identify the root disk. Other disks are identified by their volume ID.
const ROOT_DISK: Option<DiskId> = None;

/// Returns `qemu-io` commands that `write` a distinct byte pattern at each offset, or `read` and verify it.
fn requests(verb: &str) -> impl Iterator<Item = String> {
    (0..WRITES).map(move |n| format!("{verb} -q -P {} {} 4096", n + 1, n * STRIDE))
}

/// Runs `work` to its end, and polls `network` meanwhile. `network` may finish first.
async fn with_network(network: impl Future, work: impl Future) {
    let forward_then_idle = async {
        network.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
    () = forward_then_idle => {}
    result = timeout(GUEST_TIMEOUT, work) => assert!(result.is_ok(), "the migration hangs"),
    }
}

/// Returns the spec of a machine without a guest OS. Its only drive is an empty root disk.
fn empty_machine_spec(dir: &Path) -> MachineSpec {
    let epoch = 1;
    MachineSpec {
        memory_mib: 64,
        seed: None,
        seed_url: None,
        boot_volume: None,
        disk: DiskSpec::empty(WRITES * STRIDE),
        ..spec(dir, epoch, &[])
    }
}

async fn wait_for_switch_over(dir: &Path) {
    loop {
        // The monitor blocks while QEMU flushes the mirror, and the flush needs this thread to forward data.
        // Query from another thread.
        let dir = dir.to_owned();
        let status = tokio::task::spawn_blocking(move || qmp(&dir, "query-migrate", json!({})));
        if status.await.unwrap()["status"] == "pre-switchover" {
            return;
        }
        sleep(POLL).await;
    }
}

async fn wait_for_completion(machine: &mut dyn Machine) {
    loop {
        match machine.migration_progress().await.unwrap() {
            MigrationProgress::Complete { .. } => return,
            MigrationProgress::Failed(reason) => panic!("{reason}"),
            _ => sleep(POLL).await,
        }
    }
}

#[tokio::test]
async fn writes_wait_for_a_stalled_mirror_and_reach_the_target() {
    if Command::new("qemu-system-x86_64")
        .arg("--version")
        .output()
        .is_err()
    {
        return test_env::skip("needs `qemu-system-x86_64`");
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = ProcessCleanup(dir.path().to_owned());
    let spec = empty_machine_spec(dir.path());
    let source_host = Host::new(dir.path(), "a").backend;
    let target_host = Host::new(dir.path(), "b").backend;
    let source_disk = source_host.root_disk(&spec.id).unwrap();
    let target_disk = target_host.root_disk(&spec.id).unwrap();

    // Start both machines. A migration uses two connections, one for the memory and one for the disk. The
    // test carries the data of each from the source's end (`_out`) to the target's end (`_in`).
    let mut source = source_host.start(&spec).await.unwrap();
    let migration_spec = source.migration_spec().await.unwrap();
    let (mut target, mut memory_in) = target_host
        .receive_migration(&spec, &migration_spec)
        .await
        .unwrap();
    let disk_listener = source.mirrors().unwrap().listen_for_outgoing().unwrap();
    let mut disk_streams = target
        .mirrors()
        .unwrap()
        .open_incoming(&[ROOT_DISK])
        .await
        .unwrap();
    let mut disk_in = disk_streams.remove(0);
    // `memory_out` exists only once the migration has started, so a channel delivers it to `forward_memory`.
    let (memory_out_tx, memory_out_rx) = tokio::sync::oneshot::channel();

    // Run the migration until QEMU pauses before the switch-over.
    let migrate_until_switch_over = async {
        let mirrors = source.mirrors().unwrap();
        mirrors.start(&[ROOT_DISK]).await.unwrap();
        while !mirrors.progress().await.unwrap().is_ready {
            tokio::task::yield_now().await;
        }
        let memory_out = source.start_migration().await.unwrap();
        assert!(memory_out_tx.send(memory_out).is_ok());
        // The monitor accepts one client, and the test now queries it directly.
        drop(source);
        wait_for_switch_over(source_disk.dir()).await;
    };
    let forward_disk = async move {
        let (mut disk_out, _) = disk_listener.accept().await?;
        copy_bidirectional(&mut disk_out, &mut disk_in).await
    };
    let forward_memory = async move {
        let mut memory_out = memory_out_rx.await.unwrap();
        copy(&mut memory_out, &mut memory_in).await
    };
    // Data flows between the two machines only while this future is polled.
    let mut network = Box::pin(async { tokio::join!(forward_disk, forward_memory) });
    with_network(&mut network, migrate_until_switch_over).await;

    // Nothing polls `network` now, so the first write cannot complete.
    let source_dir = source_disk.dir().to_owned();
    let writes = tokio::task::spawn_blocking(move || disk_io(&source_dir, requests("write")));
    sleep(STALL).await;
    assert!(!writes.is_finished(), "the writes have outrun the mirror");
    with_network(&mut network, async { writes.await.unwrap() }).await;

    // Polling the source's progress makes the backend request the switch-over. Let the data flow only after
    // a delay, so that the target has not been flushed at that moment.
    let AdoptOutcome::Running(mut source) = source_host.adopt(&spec.id).await.unwrap() else {
        panic!("the source has exited");
    };
    let delayed_network = async {
        sleep(STALL).await;
        network.await
    };
    with_network(delayed_network, async {
        wait_for_completion(&mut *source).await;
        wait_for_completion(&mut *target).await;
    })
    .await;

    assert_has_all_writes(&target_disk.active);
    source.end().await.unwrap();
    target.end().await.unwrap();
}

/// Reads the target's file directly, because the data must be flushed before the source is discarded.
fn assert_has_all_writes(target_file: &Path) {
    let read = Command::new("qemu-io")
        // Read-only, and despite the lock that the target's QEMU holds.
        .args(["-r", "-U"])
        .args(requests("read").flat_map(|request| ["-c".to_owned(), request]))
        .arg(target_file)
        .output()
        .unwrap();
    assert!(read.status.success(), "the target lacks writes: {read:?}");
}
