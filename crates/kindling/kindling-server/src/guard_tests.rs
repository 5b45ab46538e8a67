//! Tests of the checks that keep stale or corrupt data from overwriting a machine record or a release.
//!
//! A record is keyed by a node name, which can be reused. It holds a machine name, which is unique. The
//! store's writes are compare-and-swap, and return whether they were applied.

use kindling_client::release::Release;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::record::{MachineRecord, VERSION};
use crate::release::store_release;
use crate::restore::remove_lost_machines;
use crate::store::{ABSENT_REVISION, Store};

/// Returns the record of a machine whose join token has been accepted.
fn admitted_record(machine: &str) -> MachineRecord {
    let stage = json!({"admitted": {"keys": "", "address": "192.0.2.1"}});
    serde_json::from_value(json!({"v": VERSION, "machine": machine, "stage": stage})).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_writes_fail_and_a_removed_machine_cannot_be_stored_again() {
    let chainfire = access_test::Chainfire::start().await;
    let store = Store::new(&chainfire.client("service/kindling"));
    let node = "node02".parse().unwrap();
    let record = admitted_record("node02-1");

    // A record can be created only once.
    assert!(store.put(&node, ABSENT_REVISION, &record).await.unwrap());
    assert!(!store.put(&node, ABSENT_REVISION, &record).await.unwrap());

    // A removal needs the current revision.
    let stale = store.machine(&node).await.unwrap().unwrap();
    assert!(store.put(&node, stale.revision, &record).await.unwrap());
    assert!(!store.remove(&node, &stale).await.unwrap());
    let current = store.machine(&node).await.unwrap().unwrap();
    assert!(store.remove(&node, &current).await.unwrap());

    // The removed machine is revoked, but another machine may take its node name.
    assert!(
        !store.put(&node, ABSENT_REVISION, &record).await.unwrap(),
        "the machine was removed"
    );
    assert!(
        store
            .put(&node, ABSENT_REVISION, &admitted_record("node02-2"))
            .await
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_removes_the_other_machines_once() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    let chainfire = access_test::Chainfire::start().await;
    let store = Store::new(&chainfire.client("service/kindling"));
    // Restoring a cluster from a backup leaves this marker file. The backup lists two machines: `own`, on
    // which the cluster was restored, and `lost`, which is gone.
    let marker = scenario.dir().join("restored");
    std::fs::write(&marker, "").unwrap();
    scenario.assume_durable();
    for node in ["own", "lost"] {
        assert!(
            store
                .put(&node.parse().unwrap(), ABSENT_REVISION, &admitted_record(node))
                .await
                .unwrap()
        );
    }
    remove_lost_machines(&store, Some(marker.clone()), "own").await;
    scenario.acknowledge("remove the lost machines");

    // The marker is gone, so a machine that joins later survives a second call.
    assert!(
        store
            .put(&"new".parse().unwrap(), ABSENT_REVISION, &admitted_record("new"))
            .await
            .unwrap()
    );
    remove_lost_machines(&store, Some(marker), "own").await;
    let machines = store.machines().await.unwrap();
    assert_eq!(
        Vec::from_iter(machines.keys().map(|node| node.as_str())),
        ["new", "own"]
    );
}

#[tokio::test]
async fn a_release_is_stored_only_if_its_checksum_matches() {
    let directory = tempfile::tempdir().unwrap();
    let release = Release::from_sha256(Sha256::digest("program").into());
    // A truncated upload leaves no file behind. The complete upload is stored.
    for (upload, is_stored, file_count) in [("progra", false, 0), ("program", true, 1)] {
        let result = store_release(directory.path(), &release, upload.into()).await;
        assert_eq!(result.is_ok(), is_stored);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), file_count);
    }
}
