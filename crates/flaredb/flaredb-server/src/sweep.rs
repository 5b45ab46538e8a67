//! Periodically removes data that can no longer be read: expired raw values and old versions (see
//! [`crate::collect`]). The leader of a region scans it and proposes the deletions through the log, so all
//! replicas remove the same data.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::Mode;
use flaredb_core::raw::RawValue;
use flaredb_core::region::Region;
use hearth_service::clock::now_s;
use hearth_service::tasks::Tasks;
use tokio::time::sleep;

use crate::collect::Collector;
use crate::record::{CommandAction, Expire};
use crate::store::Store;
use crate::tables::{StorageError, as_slices, key_bounds};

/// Maximum number of keys in one expiry command.
const MAX_BATCH_KEYS: usize = 1_024;
/// Maximum number of commands for one region per sweep. The remaining keys wait for the next sweep.
const MAX_BATCHES: usize = 256;

/// The regions that had no value with a TTL, by ID. A region is not scanned again until its state changes.
type RegionsWithoutTtl = BTreeMap<u64, ScannedState>;

/// The state of a region at the time of a scan. While it stays the same, the region's data is unchanged.
#[derive(PartialEq, Eq)]
struct ScannedState {
    /// The Raft term in which this store led the region.
    term: u64,
    /// The region's version, which changes with each split or merge.
    version: u64,
    /// Number of write batches applied to the region.
    writes: u64,
}

/// Sweeps the regions that this store leads once every `period`, until shutdown.
pub(crate) async fn run(store: Store, period: Duration, tasks: Tasks) -> Result<(), StorageError> {
    let mut collector = Collector::new(store.clone());
    let mut without_ttl = RegionsWithoutTtl::new();
    loop {
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = sleep(period) => {}
        }

        // Delete expired raw values. The map is rebuilt in each sweep, so that it drops the regions that
        // this store no longer leads.
        let previously_without_ttl = std::mem::take(&mut without_ttl);
        for (id, term) in store.raft.led_groups() {
            if tasks.is_stopping() {
                return Ok(());
            }
            let entry = store
                .registry
                .lock()
                .get(&id)
                .map(|entry| (entry.region.clone(), entry.writes));
            let Some((region, writes)) = entry else { continue };
            let state = ScannedState {
                term,
                version: region.epoch.version,
                writes,
            };
            let is_raw = region.keyspace().is_some_and(|(mode, _)| mode == Mode::Raw);
            if !is_raw {
                continue;
            }
            if previously_without_ttl.get(&id) == Some(&state) {
                without_ttl.insert(id, state);
                continue;
            }
            let has_ttl = delete_expired(&store, &region).await?;
            if !has_ttl {
                without_ttl.insert(id, state);
            }
        }

        // Garbage-collect old versions of transactional data.
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            result = collector.run_round() => result?,
        }
    }
}

/// Deletes the region's expired values. Returns whether the region had any value with a TTL.
async fn delete_expired(store: &Store, region: &Region) -> Result<bool, StorageError> {
    let scan_store = store.clone();
    let scan_region = region.clone();
    let scan = tokio::task::spawn_blocking(move || find_expired(&scan_store, &scan_region));
    let scan_result = scan
        .await
        .map_err(|_| StorageError::Corrupt("look for ended values"))?;
    let (expired_keys, has_ttl) = scan_result?;
    for keys in expired_keys.chunks(MAX_BATCH_KEYS) {
        let action = CommandAction::Expire(Expire { keys: keys.to_vec() });
        if let Err(refusal) = store.write(region, action).await {
            tracing::debug!(
                region = region.id,
                ?refusal,
                "ended values stay until the next look"
            );
            break;
        }
    }
    Ok(has_ttl)
}

/// Returns the keys of the region's expired values, and whether any value has a TTL.
fn find_expired(store: &Store, region: &Region) -> Result<(Vec<Bytes>, bool), StorageError> {
    let snapshot = store.tables.engine.snapshot()?;
    let range = key_bounds(&region.start, &region.end);
    let now = now_s();
    let mut expired_keys = Vec::new();
    let mut has_ttl = false;
    for pair in snapshot.range(&store.tables.raw, as_slices(&range))? {
        let (key, stored) = pair?;
        let value = RawValue::decode(stored).ok_or(StorageError::Corrupt("raw value"))?;
        has_ttl |= value.expires_at_s != 0;
        if !value.is_alive(now) {
            expired_keys.push(key);
        }
        if expired_keys.len() >= MAX_BATCH_KEYS * MAX_BATCHES {
            break;
        }
    }
    Ok((expired_keys, has_ttl))
}
