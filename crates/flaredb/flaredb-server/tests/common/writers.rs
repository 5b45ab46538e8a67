//! Background writers, and checks that none of their acknowledged writes was lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flaredb_client::{Error, Raw};
use flaredb_core::region::{Region, first_gap_or_overlap};
use prost::Message;
use test_env::wait;

use super::{Cluster, WAIT_TIMEOUT};

const NO_TTL: u64 = 0;
/// A writer reads one of its keys back after this many writes.
const READ_BACK_INTERVAL: u64 = 16;

/// For each key, the last sequence number that was acknowledged and the last that was attempted.
pub type WriteLog = BTreeMap<Vec<u8>, (u64, u64)>;

fn decode_sequence(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().unwrap())
}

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
    let mut log = WriteLog::new();
    let mut sequence = 0u64;
    while !stop.load(Ordering::Relaxed) {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        sequence += 1;
        let key = vec![b'w', writer, u8::try_from(sequence % key_count).unwrap()];
        match db.put(&key, &sequence.to_be_bytes(), NO_TTL).await {
            Ok(()) => {
                ack_count.fetch_add(1, Ordering::Relaxed);
                log.insert(key, (sequence, sequence));
            }
            // The write may have taken effect. A key is tracked only from its first acknowledged write.
            Err(Error::Unknown(_) | Error::Unavailable(_)) => {
                if let Some((_, last_attempted)) = log.get_mut(&key) {
                    *last_attempted = sequence;
                }
            }
            Err(error) => panic!("{error}"),
        }

        // Read-your-writes: a writer must see its last acknowledged write, or a later one.
        if sequence.is_multiple_of(READ_BACK_INTERVAL)
            && let Some((key, (last_acked, _))) = log.last_key_value()
            && let Ok(value) = db.get(key).await
        {
            let value = value.as_deref().map(decode_sequence);
            assert!(value >= Some(*last_acked), "stale read: {value:?} < {last_acked}");
        }
    }
    log
}

/// Checks that each key holds its last acknowledged value, or a later one that was attempted. Returns the
/// number of keys.
pub async fn check_writers(db: &Raw, logs: impl IntoIterator<Item = WriteLog>) -> usize {
    let mut key_count = 0;
    for (key, (last_acked, last_attempted)) in logs.into_iter().flatten() {
        let value = db.get(&key).await.unwrap();
        let value = value.as_deref().map(decode_sequence);
        key_count += 1;
        assert!(
            value.is_some_and(|value| value >= last_acked && value <= last_attempted),
            "{key:?}: {value:?}, acknowledged {last_acked}, tried {last_attempted}"
        );
    }
    key_count
}
