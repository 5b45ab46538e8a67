//! Measures the regions that this store leads, and splits those that are too large or receive too many
//! requests.

use std::time::Duration;

use bytes::Bytes;
use flaredb_client::Pd;
use flaredb_core::keys;
use flaredb_core::region::Region;
use hearth_service::tasks::Tasks;
use tokio::time::sleep;

use crate::machine::Known;
use crate::record::{Act, Split};
use crate::store::Store;
use crate::tables::{StorageError, Tables, borrow};

/// Maximum number of splits of one region per check. The rest follow in the next check.
const MAX_CUTS: usize = 128;

/// The thresholds above which a region is split, and the interval between checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// Requests per second, or 0 for no limit.
    pub(crate) requests: u64,
    pub(crate) period: Duration,
}

/// The result of scanning a region.
#[derive(Debug, Default, PartialEq, Eq)]
struct Measured {
    bytes: u64,
    keys: u64,
    /// The keys at which to split the region, in ascending order.
    cuts: Vec<Bytes>,
}

/// Checks the regions that this store leads periodically, until shutdown.
pub(crate) async fn run(store: Store, pd: Pd, limits: Limits, tasks: Tasks) -> Result<(), StorageError> {
    loop {
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = sleep(limits.period) => {}
        }
        let due = |known: &Known| is_due(&store, known, limits).then(|| known.region.clone());
        for region in of_led(&store, due) {
            look(&store, &pd, region, limits).await?;
        }
        for (region, middle) in of_led(&store, |known| busy(known, limits)) {
            cut(&store, &pd, &region, vec![middle]).await;
        }
    }
}

/// Applies `pick` to each region that this store leads and collects the results.
fn of_led<T>(store: &Store, pick: impl Fn(&Known) -> Option<T>) -> Vec<T> {
    let led = store.raft.led();
    let known = store.shared.lock();
    led.iter().filter_map(|(id, _)| pick(known.get(id)?)).collect()
}

/// Returns whether a region has changed enough since its last measurement to be measured again.
fn is_due(store: &Store, known: &Known, limits: Limits) -> bool {
    known.written_bytes.saturating_add(known.bytes) > limits.bytes && known.written_bytes > limits.bytes / 8
        || known.written_keys.saturating_add(known.keys) > limits.keys && known.written_keys > limits.keys / 8
        // It may be small enough for a merge.
        || known.deleted_keys > 0 && known.deleted_keys >= known.keys / 2
        || known.written_keys > 0 && weighed(store, known)
}

/// Returns the region and its median requested key if it exceeds the request limit.
fn busy(known: &Known, limits: Limits) -> Option<(Region, Bytes)> {
    if limits.requests == 0 || known.load.rate() <= limits.requests || known.region.keyspace().is_none() {
        return None;
    }
    Some((known.region.clone(), known.load.middle(&known.region)?))
}

/// Returns whether a region that was written to must be measured again for its database's size quota. Only a
/// measurement discounts overwritten and deleted data.
fn weighed(store: &Store, known: &Known) -> bool {
    match store.rules.limit(&known.region) {
        Some((_, true)) => true,
        Some((limit, false)) => known.written_bytes > limit / 16,
        None => false,
    }
}

async fn look(store: &Store, pd: &Pd, region: Region, limits: Limits) -> Result<(), StorageError> {
    if let Some(known) = store.shared.lock().get_mut(&region.id) {
        known.written_bytes = 0;
        known.written_keys = 0;
        known.deleted_keys = 0;
        // Report the size as unknown meanwhile. Otherwise the placement driver could take the region for
        // empty and merge it.
        known.measured = false;
    }
    let measured = measure_blocking(store, &region, limits).await?;
    if let Some(known) = store.shared.lock().get_mut(&region.id) {
        known.bytes = measured.bytes;
        known.keys = measured.keys;
        known.measured = true;
    }
    if measured.cuts.is_empty() || region.keyspace().is_none() {
        return Ok(());
    }
    cut(store, pd, &region, measured.cuts).await;
    Ok(())
}

/// Splits the region now if it holds more than `bytes` or `keys`. Returns `false` if no split is needed.
pub(crate) async fn shrink(
    store: &Store,
    region: &Region,
    bytes: u64,
    keys: u64,
) -> Result<bool, StorageError> {
    let limits = Limits {
        bytes,
        keys,
        requests: 0,
        period: Duration::ZERO,
    };
    let cuts = measure_blocking(store, region, limits).await?.cuts;
    if cuts.is_empty() || region.keyspace().is_none() {
        return Ok(false);
    }
    cut(store, &store.pd, region, cuts).await;
    Ok(true)
}

async fn measure_blocking(store: &Store, region: &Region, limits: Limits) -> Result<Measured, StorageError> {
    let tables = store.tables.clone();
    let region = region.clone();
    let measured = tokio::task::spawn_blocking(move || measure(&tables, &region, limits)).await;
    measured.map_err(|_| StorageError::Damaged("measure of a region"))?
}

/// Splits the region at the given keys, which must be in ascending order.
async fn cut(store: &Store, pd: &Pd, region: &Region, cuts: Vec<Bytes>) {
    let count = u32::try_from(cuts.len()).unwrap_or(1);
    let first = match pd.alloc_ids(count).await {
        Ok(first) => first,
        Err(error) => {
            tracing::warn!(region = region.id, %error, "cannot allocate region IDs; postponing the split");
            return;
        }
    };
    // Split from the end: the lower part keeps the region's ID and contains the next split key.
    for (at, id) in cuts.into_iter().rev().zip(first..) {
        let Some(current) = store.shared.get(region.id) else {
            return;
        };
        match store.write(&current, Act::Split(Split { at, id })).await {
            Ok(_) => tracing::info!(region = region.id, new = id, "a region was split"),
            Err(refusal) => {
                tracing::info!(region = region.id, ?refusal, "a region was not split");
                return;
            }
        }
    }
}

/// Scans the region. If it exceeds a limit, also finds the keys that split it into parts of half the limit.
fn measure(tables: &Tables, region: &Region, limits: Limits) -> Result<Measured, StorageError> {
    let picture = tables.engine.snapshot()?;
    let mut found = Measured::default();
    let max_part_bytes = limits.bytes / 2 + 1;
    let max_part_keys = limits.keys / 2 + 1;
    // Splits fall only between user keys, so all versions of a key stay together. A region has either raw or
    // transactional data. Long transactional values are in `default`, separate from their write records, and
    // count only as bytes.
    for (keyspace, encoded) in [
        (&tables.raw, false),
        (&tables.write, true),
        (&tables.default, true),
    ] {
        let are_values = keyspace == &tables.default;
        let range = Tables::range_in(&region.start, &region.end, encoded);
        let mut last = Bytes::new();
        let mut part_bytes = 0;
        let mut part_keys = 0;
        for pair in picture.range(keyspace, borrow(&range))? {
            let (key, value) = pair?;
            let size = (key.len() + value.len()) as u64;
            let user = if encoded {
                keys::decode(&key).map_err(|_| StorageError::Damaged("key"))?.0
            } else {
                key
            };
            if (part_bytes >= max_part_bytes || part_keys >= max_part_keys)
                && user != last
                && user > region.start
            {
                if found.cuts.len() < MAX_CUTS {
                    found.cuts.push(user.clone());
                }
                part_bytes = 0;
                part_keys = 0;
            }
            last = user;
            part_bytes += size;
            found.bytes += size;
            if !are_values {
                part_keys += 1;
                found.keys += 1;
            }
        }
    }
    found.cuts.sort();
    found.cuts.dedup();
    if found.bytes <= limits.bytes && found.keys <= limits.keys {
        found.cuts.clear();
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use kv_engine::{Batch, Engine, MemoryDisk};

    use super::*;

    fn filled(count: u32) -> (Tables, Region) {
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
    fn a_region_is_cut_when_it_has_too_many_keys_or_bytes() {
        let limits = |bytes, keys| Limits {
            bytes,
            keys,
            requests: 0,
            period: Duration::ZERO,
        };
        let (tables, region) = filled(100);
        let cut = |bytes, keys| measure(&tables, &region, limits(bytes, keys)).unwrap();
        assert_eq!(cut(1 << 20, 100).cuts, Vec::<Bytes>::new());
        let many = cut(1 << 20, 40);
        assert_eq!((many.keys, many.bytes), (100, 1_600));
        assert_eq!(many.cuts, ["k00021", "k00042", "k00063", "k00084"]);
        assert_eq!(cut(1_599, 1 << 20).cuts, ["k00050"]);
        assert_eq!(cut(1_600, 1 << 20).cuts, Vec::<Bytes>::new());
    }
}
