//! Tests that a repository in a directory survives a power cut.
//!
//! `power_cut::begin` runs the test again under `strace`, and returns a scenario only in that second run. The
//! test fails if anything is not yet durable at an `acknowledge`, or if a file is renamed into place before
//! the earlier writes are durable.

use hearth_backup::{Location, Repository};
use serde_json::json;
use test_env::power_cut;

use crate::support::{MIB, PASSPHRASE, PROJECT, back_up, noise};

#[tokio::test]
async fn chunks_are_durable_before_the_manifest_and_deletion_is_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    // A lock may be lost safely.
    scenario.ignore("locks/*");
    // Chunks are written in parallel.
    scenario.allow_any_order("chunks/*");
    let location = Location::Directory(scenario.dir().join("new/repository"));
    let repository = Repository::open_or_create(&location, PASSPHRASE, "test")
        .await
        .unwrap();
    scenario.acknowledge("create");
    back_up(&repository, "first", &noise(1, 5 * MIB)).await;
    scenario.acknowledge("back up");
    repository
        .set_metadata(PROJECT, "first", json!({}))
        .await
        .unwrap();
    scenario.acknowledge("set metadata");
    repository.change_passphrase("another passphrase").await.unwrap();
    scenario.acknowledge("change the passphrase");
    repository.delete(PROJECT, "first").await.unwrap();
    scenario.acknowledge("delete");
}
