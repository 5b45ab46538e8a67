//! Background writers, and checks that none of their acknowledged writes was lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flaredb_client::{Error, Raw};
use flaredb_core::region::{Region, first_flaw};
use prost::Message;
use test_env::wait;

use super::{Cluster, PATIENCE};

/// For each key, the last sequence number that was acknowledged and the last that was attempted.
pub type Written = BTreeMap<Vec<u8>, (u64, u64)>;

/// Returns the regions listed in the placement driver's status.
pub async fn regions(cluster: &Cluster) -> Vec<Region> {
    let status = cluster.pd().status().await.unwrap();
    let regions = status
        .regions
        .into_iter()
        .map(|r| Region::decode(r.region).unwrap());
    regions.collect()
}

/// Waits until the regions cover the key space without gaps or overlaps.
pub async fn covered(cluster: &Cluster) {
    wait::until_async("the regions cover all keys", PATIENCE, async || {
        let flaw = first_flaw(&regions(cluster).await);
        wait::require(flaw.is_none(), || format!("gap or overlap at {flaw:?}"))
    })
    .await;
}

/// Writes increasing sequence numbers to this writer's own keys until `stop` is set. Counts the acknowledged
/// writes in `done`.
pub async fn write_until(db: &Raw, stop: &AtomicBool, done: &AtomicUsize, writer: u8, keys: u64) -> Written {
    write_paced_until(db, stop, done, writer, keys, Duration::ZERO).await
}

/// Like [`write_until`], with a pause before each write.
pub async fn write_paced_until(
    db: &Raw,
    stop: &AtomicBool,
    done: &AtomicUsize,
    writer: u8,
    keys: u64,
    pause: Duration,
) -> Written {
    let mut state = Written::new();
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        number += 1;
        let key = vec![b'w', writer, u8::try_from(number % keys).unwrap()];
        match db.put(&key, &number.to_be_bytes(), 0).await {
            Ok(()) => {
                done.fetch_add(1, Ordering::Relaxed);
                state.insert(key, (number, number));
            }
            Err(Error::Unknown(_) | Error::Unavailable(_)) => {
                if let Some(entry) = state.get_mut(&key) {
                    entry.1 = number;
                }
            }
            Err(error) => panic!("{error}"),
        }
        // Read-your-writes: a writer must see its last acknowledged write, or a later one.
        if number.is_multiple_of(16)
            && let Some((key, (least, _))) = state.iter().next_back()
            && let Ok(found) = db.get(key).await
        {
            let found = found.map(|v| u64::from_be_bytes(v.as_ref().try_into().unwrap()));
            assert!(found >= Some(*least), "stale read: {found:?} < {least}");
        }
    }
    state
}

/// Checks that each key holds its last acknowledged value, or a later one that was attempted. Returns the
/// number of keys.
pub async fn check_writers(db: &Raw, written: impl IntoIterator<Item = Written>) -> usize {
    let mut acknowledged = 0;
    for (key, (least, most)) in written.into_iter().flatten() {
        let found = db.get(&key).await.unwrap();
        let found = found.map(|v| u64::from_be_bytes(v.as_ref().try_into().unwrap()));
        acknowledged += 1;
        assert!(
            found.is_some_and(|found| found >= least && found <= most),
            "{key:?}: {found:?}, acknowledged {least}, tried {most}"
        );
    }
    acknowledged
}
