//! Background writers, and checks that none of their acknowledged writes was lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flaredb_client::{Error, Raw};
use flaredb_core::region::{Region, first_gap_or_overlap};
use prost::Message;
use test_env::wait;

use super::{Cluster, WAIT_TIMEOUT};

/// For each key, the last sequence number that was acknowledged and the last that was attempted.
pub type WriteLog = BTreeMap<Vec<u8>, (u64, u64)>;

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
pub async fn wait_for_full_coverage(cluster: &Cluster) {
    wait::until_async("the regions cover all keys", WAIT_TIMEOUT, async || {
        let flaw = first_gap_or_overlap(&regions(cluster).await);
        wait::require(flaw.is_none(), || format!("gap or overlap at {flaw:?}"))
    })
    .await;
}

/// Writes increasing sequence numbers to this writer's own keys until `stop` is set. Counts the acknowledged
/// writes in `ack_count`.
pub async fn write_until(
    db: &Raw,
    stop: &AtomicBool,
    ack_count: &AtomicUsize,
    writer: u8,
    key_count: u64,
) -> WriteLog {
    write_paced_until(db, stop, ack_count, writer, key_count, Duration::ZERO).await
}

/// Like [`write_until`], with a pause before each write.
pub async fn write_paced_until(
    db: &Raw,
    stop: &AtomicBool,
    ack_count: &AtomicUsize,
    writer: u8,
    key_count: u64,
    pause: Duration,
) -> WriteLog {
    let mut state = WriteLog::new();
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        number += 1;
        let key = vec![b'w', writer, u8::try_from(number % key_count).unwrap()];
        match db.put(&key, &number.to_be_bytes(), 0).await {
            Ok(()) => {
                ack_count.fetch_add(1, Ordering::Relaxed);
                state.insert(key, (number, number));
            }
            Err(Error::Unknown(_) | Error::Unavailable(_)) => {
                if let Some((_, last_attempted)) = state.get_mut(&key) {
                    *last_attempted = number;
                }
            }
            Err(error) => panic!("{error}"),
        }

        // Read-your-writes: a writer must see its last acknowledged write, or a later one.
        if number.is_multiple_of(16)
            && let Some((key, (last_acked, _))) = state.iter().next_back()
            && let Ok(value) = db.get(key).await
        {
            let value = value.map(|v| u64::from_be_bytes(v.as_ref().try_into().unwrap()));
            assert!(value >= Some(*last_acked), "stale read: {value:?} < {last_acked}");
        }
    }
    state
}

/// Checks that each key holds its last acknowledged value, or a later one that was attempted. Returns the
/// number of keys.
pub async fn check_writers(db: &Raw, logs: impl IntoIterator<Item = WriteLog>) -> usize {
    let mut key_count = 0;
    for (key, (last_acked, last_attempted)) in logs.into_iter().flatten() {
        let value = db.get(&key).await.unwrap();
        let value = value.map(|v| u64::from_be_bytes(v.as_ref().try_into().unwrap()));
        key_count += 1;
        assert!(
            value.is_some_and(|value| value >= last_acked && value <= last_attempted),
            "{key:?}: {value:?}, acknowledged {last_acked}, tried {last_attempted}"
        );
    }
    key_count
}
