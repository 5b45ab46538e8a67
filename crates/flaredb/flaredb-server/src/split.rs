//! Measures the regions that this store leads, and splits those that are too large or receive too many
//! requests.
//!
//! To *measure* a region is to scan it and count its bytes and keys. A scan is expensive, so it is repeated
//! only after enough writes. Only regions within one database's keyspace are split.

use std::time::Duration;

use bytes::Bytes;
use flaredb_client::Pd;
use flaredb_core::keys;
use flaredb_core::region::Region;
use hearth_service::tasks::Tasks;
use tokio::time::sleep;

use crate::record::{CommandAction, Split};
use crate::registry::RegionEntry;
use crate::store::Store;
use crate::tables::{StorageError, Tables, as_slices};

/// Maximum number of splits of one region per check. The rest follow in the next check.
const MAX_SPLIT_KEYS: usize = 128;
/// A region near a split limit is measured again once the writes exceed the limit divided by this.
const REMEASURE_LIMIT_DIVISOR: u64 = 8;
/// A region under a size quota is measured again once the writes exceed the quota divided by this.
const REMEASURE_QUOTA_DIVISOR: u64 = 16;

/// The thresholds above which a region is split, and the interval between checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SplitLimits {
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// Requests per second, or 0 for no limit.
    pub(crate) requests: u64,
    pub(crate) period: Duration,
}

/// The result of scanning a region.
#[derive(Debug, Default, PartialEq, Eq)]
struct Measurement {
    bytes: u64,
    keys: u64,
    /// The keys at which to split the region, in ascending order.
    split_keys: Vec<Bytes>,
}

/// Checks the regions that this store leads periodically, until shutdown.
pub(crate) async fn run(store: Store, pd: Pd, limits: SplitLimits, tasks: Tasks) -> Result<(), StorageError> {
    loop {
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = sleep(limits.period) => {}
        }

        // Split by size.
        let regions_to_measure = filter_led_regions(&store, |entry| {
            needs_measurement(&store, entry, limits).then(|| entry.region.clone())
        });
        for region in regions_to_measure {
            measure_and_split(&store, &pd, region, limits).await?;
        }

        // Split by load.
        let hot_regions = filter_led_regions(&store, |entry| hot_region_split(entry, limits));
        for (region, median_key) in hot_regions {
            split_at(&store, &pd, &region, vec![median_key]).await;
        }
    }
}

/// Applies `pick` to each region that this store leads and collects the results.
fn filter_led_regions<T>(store: &Store, pick: impl Fn(&RegionEntry) -> Option<T>) -> Vec<T> {
    let led = store.raft.led_groups();
    let entries = store.registry.lock();
    led.iter()
        .filter_map(|(id, _term)| entries.get(id))
        .filter_map(pick)
        .collect()
}

/// Returns whether a region has changed enough since its last measurement to be measured again.
fn needs_measurement(store: &Store, entry: &RegionEntry, limits: SplitLimits) -> bool {
    let may_exceed = |limit: u64, measured: u64, written: u64| {
        written.saturating_add(measured) > limit && written > limit / REMEASURE_LIMIT_DIVISOR
    };
    let may_need_split = may_exceed(limits.bytes, entry.bytes, entry.written_bytes)
        || may_exceed(limits.keys, entry.keys, entry.written_keys);
    let may_allow_merge = entry.deleted_keys > 0 && entry.deleted_keys >= entry.keys / 2;
    if may_need_split || may_allow_merge {
        return true;
    }
    entry.written_keys > 0 && quota_needs_measurement(store, entry)
}

/// Returns the region and its median requested key if it exceeds the request limit.
fn hot_region_split(entry: &RegionEntry, limits: SplitLimits) -> Option<(Region, Bytes)> {
    let is_hot = limits.requests != 0 && entry.load.rate() > limits.requests;
    if !is_hot || !is_splittable(&entry.region) {
        return None;
    }
    let median_key = entry.load.median_key(&entry.region)?;
    Some((entry.region.clone(), median_key))
}

/// Returns whether the region is within one database's keyspace.
fn is_splittable(region: &Region) -> bool {
    region.keyspace().is_some()
}

/// Returns whether a region that was written to must be measured again for its database's size quota. Between
/// measurements every write counts as growth, even if it overwrites or deletes data.
fn quota_needs_measurement(store: &Store, entry: &RegionEntry) -> bool {
    match store.rules.size_quota(&entry.region) {
        Some((quota_bytes, is_full)) => {
            is_full || entry.written_bytes > quota_bytes / REMEASURE_QUOTA_DIVISOR
        }
        None => false,
    }
}

async fn measure_and_split(
    store: &Store,
    pd: &Pd,
    region: Region,
    limits: SplitLimits,
) -> Result<(), StorageError> {
    if let Some(entry) = store.registry.lock().get_mut(&region.id) {
        entry.written_bytes = 0;
        entry.written_keys = 0;
        entry.deleted_keys = 0;
        // Report the size as unknown meanwhile. Otherwise the placement driver could take the region for
        // empty and merge it.
        entry.has_measurement = false;
    }
    let measurement = measure_blocking(store, &region, limits).await?;
    if let Some(entry) = store.registry.lock().get_mut(&region.id) {
        entry.bytes = measurement.bytes;
        entry.keys = measurement.keys;
        entry.has_measurement = true;
    }
    if measurement.split_keys.is_empty() || !is_splittable(&region) {
        return Ok(());
    }
    split_at(store, pd, &region, measurement.split_keys).await;
    Ok(())
}

/// Splits the region now if it holds more than `bytes` or `keys`. Returns `false` if no split is needed.
pub(crate) async fn split_if_larger(
    store: &Store,
    region: &Region,
    bytes: u64,
    keys: u64,
) -> Result<bool, StorageError> {
    // A measurement uses only the two size limits.
    let limits = SplitLimits {
        bytes,
        keys,
        requests: 0,
        period: Duration::ZERO,
    };
    let split_keys = measure_blocking(store, region, limits).await?.split_keys;
    if split_keys.is_empty() || !is_splittable(region) {
        return Ok(false);
    }
    split_at(store, &store.pd, region, split_keys).await;
    Ok(true)
}

async fn measure_blocking(
    store: &Store,
    region: &Region,
    limits: SplitLimits,
) -> Result<Measurement, StorageError> {
    let tables = store.tables.clone();
    let region = region.clone();
    let measurement = tokio::task::spawn_blocking(move || measure(&tables, &region, limits)).await;
    measurement.map_err(|_| StorageError::Corrupt("measure of a region"))?
}

/// Splits the region at the given keys, which must be in ascending order.
async fn split_at(store: &Store, pd: &Pd, region: &Region, split_keys: Vec<Bytes>) {
    let count = u32::try_from(split_keys.len()).unwrap_or(1);
    let first_id = match pd.alloc_ids(count).await {
        Ok(first_id) => first_id,
        Err(error) => {
            tracing::warn!(region = region.id, %error, "cannot allocate region IDs; postponing the split");
            return;
        }
    };
    // Split from the end: the lower part keeps the region's ID and contains the next split key.
    for (split_key, id) in split_keys.into_iter().rev().zip(first_id..) {
        let Some(current) = store.registry.get(region.id) else {
            return;
        };
        let split = Split {
            split_key,
            new_region_id: id,
        };
        match store.write(&current, CommandAction::Split(split)).await {
            Ok(_) => tracing::info!(region = region.id, new = id, "a region was split"),
            Err(refusal) => {
                tracing::info!(region = region.id, ?refusal, "a region was not split");
                return;
            }
        }
    }
}

/// Scans the region. If it exceeds a limit, also finds the keys that split it into parts of half the limit.
fn measure(tables: &Tables, region: &Region, limits: SplitLimits) -> Result<Measurement, StorageError> {
    let snapshot = tables.engine.snapshot()?;
    let mut measurement = Measurement::default();
    let max_part_bytes = limits.bytes / 2 + 1;
    let max_part_keys = limits.keys / 2 + 1;
    // A region has either raw or transactional data. Long transactional values are in `default`, separate
    // from their write records, and count only as bytes.
    let raw_tables = [(&tables.raw, false)];
    let txn_tables = [(&tables.write, true), (&tables.default, true)];
    for (table, has_encoded_keys) in raw_tables.into_iter().chain(txn_tables) {
        let is_value_table = table == &tables.default;
        let range = Tables::table_bounds(&region.start, &region.end, has_encoded_keys);
        let mut last_user_key = Bytes::new();
        let mut part_bytes = 0;
        let mut part_keys = 0;
        for pair in snapshot.range(table, as_slices(&range))? {
            let (key, value) = pair?;
            let size = (key.len() + value.len()) as u64;
            let user_key = if has_encoded_keys {
                let (decoded, _timestamp) = keys::decode(&key).map_err(|_| StorageError::Corrupt("key"))?;
                decoded
            } else {
                key
            };
            let is_part_full = part_bytes >= max_part_bytes || part_keys >= max_part_keys;
            // Splits fall only between user keys, so that all versions of a key stay together.
            let can_split_here = user_key != last_user_key && user_key > region.start;
            if is_part_full && can_split_here {
                if measurement.split_keys.len() < MAX_SPLIT_KEYS {
                    measurement.split_keys.push(user_key.clone());
                }
                part_bytes = 0;
                part_keys = 0;
            }
            last_user_key = user_key;
            part_bytes += size;
            measurement.bytes += size;
            if !is_value_table {
                part_keys += 1;
                measurement.keys += 1;
            }
        }
    }

    // Each table has contributed its own ascending run of split keys.
    measurement.split_keys.sort();
    measurement.split_keys.dedup();
    if measurement.bytes <= limits.bytes && measurement.keys <= limits.keys {
        measurement.split_keys.clear();
    }
    Ok(measurement)
}

#[cfg(test)]
mod tests {
    use kv_engine::{Batch, Engine, MemoryDisk};

    use super::*;

    fn region_with_keys(count: u32) -> (Tables, Region) {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        let mut batch = Batch::new();
        for number in 0..count {
            batch.put(&tables.raw, format!("k{number:05}"), vec![7; 10]);
        }
        tables.engine.write(batch).unwrap();
        let region = Region {
            id: 1,
            start: "k".into(),
            end: "l".into(),
            ..Region::default()
        };
        (tables, region)
    }

    #[test]
    fn region_is_split_when_it_has_too_many_keys_or_bytes() {
        let limits = |bytes, keys| SplitLimits {
            bytes,
            keys,
            requests: 0,
            period: Duration::ZERO,
        };
        let (tables, region) = region_with_keys(100);
        let measure_with = |bytes, keys| measure(&tables, &region, limits(bytes, keys)).unwrap();
        assert_eq!(measure_with(1 << 20, 100).split_keys, Vec::<Bytes>::new());
        // Each pair has 16 bytes. A part ends just above half the limit, here after 21 keys.
        let too_many_keys = measure_with(1 << 20, 40);
        assert_eq!(too_many_keys.keys, 100);
        assert_eq!(too_many_keys.bytes, 1_600);
        assert_eq!(too_many_keys.split_keys, ["k00021", "k00042", "k00063", "k00084"]);
        assert_eq!(measure_with(1_599, 1 << 20).split_keys, ["k00050"]);
        assert_eq!(measure_with(1_600, 1 << 20).split_keys, Vec::<Bytes>::new());
    }
}
