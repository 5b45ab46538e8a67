//! Writes that the disk mirror has not copied at the switch-over still reach the target.
//!
//! The mirror keeps up with an emulated guest, so the test creates the backlog itself: it stalls the mirror's connection, and
//! writes from the monitor.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plasmavmc_hypervisor::{Adopted, DiskSpec, Hypervisor, Machine, Passage};
use serde_json::json;
use tokio::io::{copy, copy_bidirectional};
use tokio::time::{sleep, timeout};

use crate::monitor::{disk_io, qmp};
use crate::qemu_migration::{Host, spec};
use crate::shell::LIMIT;
use crate::sweep::Sweep;

/// Far more than the 16 requests that a mirror has in flight.
const WRITES: u64 = 48;
/// Leaves gaps between the writes, so that the mirror cannot merge them.
const STRIDE: u64 = 256 << 10;
/// How long the connection stays stalled once the switch-over is requested.
const STALL: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

fn requests(verb: &str) -> impl Iterator<Item = String> {
    (0..WRITES).map(move |n| format!("{verb} -q -P {} {} 4096", n + 1, n * STRIDE))
}

/// Runs `work` while polling `network`, which forwards the data between the two machines.
async fn with_network(network: impl Future, work: impl Future) {
    let endless = async {
        network.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = endless => {}
        done = timeout(LIMIT, work) => assert!(done.is_ok(), "the migration hangs"),
    }
}

async fn reach_switch_over(dir: &Path) {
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

async fn complete(machine: &mut dyn Machine) {
    loop {
        match machine.passage().await.unwrap() {
            Passage::Complete { .. } => return,
            Passage::Failed(why) => panic!("{why}"),
            _ => sleep(POLL).await,
        }
    }
}

#[tokio::test]
async fn writes_not_yet_mirrored_at_the_switch_over_reach_the_target() {
    if Command::new("qemu-system-x86_64")
        .arg("--version")
        .output()
        .is_err()
    {
        return test_env::skip("needs `qemu-system-x86_64`");
    }
    let dir = tempfile::tempdir().unwrap();
    let _sweep = Sweep(dir.path().to_owned());
    let mut spec = spec(dir.path(), 1, &[]);
    spec.memory_mib = 64;
    spec.seed = None;
    spec.seed_url = None;
    spec.boot_volume = None;
    spec.disk = DiskSpec::empty(WRITES * STRIDE);
    let [from, to] = ["a", "b"].map(|name| Host::new(dir.path(), name).backend);
    let [source_disk, target_disk] = [&from, &to].map(|host| host.root_disk(&spec.id).unwrap());

    let mut source = from.start(&spec).await.unwrap();
    let portrait = source.portrait().await.unwrap();
    let (mut target, mut memory_in) = to.receive(&spec, &portrait).await.unwrap();
    let disk_out = source.mirrors().unwrap().outlet().unwrap();
    let mut disk_in = target.mirrors().unwrap().inlets(&[None]).await.unwrap().remove(0);
    let (started, memory_out) = tokio::sync::oneshot::channel();
    let send = async {
        let mirrors = source.mirrors().unwrap();
        mirrors.start(&[None]).await.unwrap();
        while !mirrors.progress().await.unwrap().is_ready {
            tokio::task::yield_now().await;
        }
        assert!(started.send(source.send().await.unwrap()).is_ok());
        drop(source);
        reach_switch_over(source_disk.dir()).await;
    };
    let mut network = Box::pin(async {
        tokio::join!(
            async move { copy_bidirectional(&mut disk_out.accept().await?.0, &mut disk_in).await },
            async move { copy(&mut memory_out.await.unwrap(), &mut memory_in).await },
        )
    });
    with_network(&mut network, send).await;

    disk_io(source_disk.dir(), requests("write"));
    let job = &qmp(source_disk.dir(), "query-block-jobs", json!({}))[0];
    assert_eq!(job["offset"], 0, "the mirror was not stalled: {job}");
    let Adopted::Running(mut source) = from.adopt(&spec.id).await.unwrap() else {
        panic!("the source has exited");
    };
    let stalled = async {
        sleep(STALL).await;
        network.await
    };
    with_network(stalled, async {
        complete(&mut *source).await;
        complete(&mut *target).await;
    })
    .await;

    // Read the target's file directly, because the data must be flushed before the source is discarded.
    let read = Command::new("qemu-io")
        .args(["-r", "-U"])
        .args(requests("read").flat_map(|request| ["-c".to_owned(), request]))
        .arg(&target_disk.active)
        .output()
        .unwrap();
    assert!(read.status.success(), "the target lacks writes: {read:?}");
    source.end().await.unwrap();
    target.end().await.unwrap();
}
