//! Tests that deleting data frees disk space, even without further writes.

use std::process::Command;

use crate::common::{Cluster, Options, retry_transient, until};

const NO_TTL: u64 = 0;
/// A store must shrink to this size, which is about half of the data that was written.
const MAX_SHRUNK_MIB: u64 = 129;

#[tokio::test]
async fn stores_shrink_after_a_deletion() {
    if test_env::requires_full("filling three stores") {
        return;
    }
    let mut cluster = Cluster::start(&Options {
        sweep_ms: 5_000,
        ..Options::default()
    });
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    let directory = cluster.dir.path().to_owned();
    let largest_store_mib = || {
        let du = Command::new("du")
            .args(["-sm", "store-1", "store-2", "store-3"])
            .current_dir(&directory)
            .output();
        let text = String::from_utf8(du.unwrap().stdout).unwrap();
        // Each line has a size in MiB and a directory name.
        text.split_whitespace()
            .filter_map(|word| word.parse::<u64>().ok())
            .max()
            .unwrap()
    };

    // Write 500 values of 512 KiB, which is 250 MiB. They are random, so they cannot be compressed.
    let value: Vec<u8> = rand::random_iter().take(512 << 10).collect();
    let keys = Vec::from_iter((0..500u32).map(u32::to_be_bytes));
    for key in &keys {
        retry_transient(|| db.put(key, &value, NO_TTL)).await.unwrap();
    }
    let full_mib = largest_store_mib();
    assert!(full_mib > 250);

    // Delete all keys but the first.
    for key in &keys[1..] {
        retry_transient(|| db.delete(key)).await.unwrap();
    }
    until("the disk space is reclaimed", async || {
        largest_store_mib() <= MAX_SHRUNK_MIB
    })
    .await;
    println!(
        "{full_mib} MiB with the data, {} MiB after its deletion",
        largest_store_mib()
    );

    // Exactly that key remains after a restart.
    cluster.stores.iter_mut().for_each(|store| store.kill());
    cluster.stores.iter_mut().for_each(|store| store.start());
    assert_eq!(retry_transient(|| db.keys(b"", b"", 9)).await.unwrap().len(), 1);
    assert!(retry_transient(|| db.get(&keys[0])).await.unwrap().unwrap() == value);
}
