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
use crate::record::{Act, Expire};
use crate::store::Store;
use crate::tables::{StorageError, borders, borrow};

/// Maximum number of keys in one expiry command.
const BATCH: usize = 1_024;
/// Maximum number of commands for one region per sweep. The remaining keys wait for the next sweep.
const MAX_BATCHES: usize = 256;

/// Regions that had no value with a TTL, each with its term, version and write count at the time of the scan.
/// A region is not scanned again until one of these changes.
type Lasting = BTreeMap<u64, (u64, u64, u64)>;

/// Sweeps the regions that this store leads once every `period`, until shutdown.
pub(crate) async fn run(store: Store, period: Duration, tasks: Tasks) -> Result<(), StorageError> {
    let mut collector = Collector::new(store.clone());
    let mut lasting = Lasting::new();
    loop {
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = sleep(period) => {}
        }
        let before = std::mem::take(&mut lasting);
        for (id, term) in store.raft.led() {
            if tasks.is_stopping() {
                return Ok(());
            }
            let known = store
                .shared
                .lock()
                .get(&id)
                .map(|known| (known.region.clone(), known.writes));
            let Some((region, writes)) = known else { continue };
            let state = (term, region.epoch.version, writes);
            let raw = region.keyspace().is_some_and(|(mode, _)| mode == Mode::Raw);
            if raw && (before.get(&id) == Some(&state) || !expire(&store, &region).await?) {
                lasting.insert(id, state);
            }
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            result = collector.round() => result?,
        }
    }
}

/// Deletes the region's expired values. Returns whether the region had any value with a TTL.
async fn expire(store: &Store, region: &Region) -> Result<bool, StorageError> {
    let reader = store.clone();
    let of = region.clone();
    let scan = tokio::task::spawn_blocking(move || expired(&reader, &of)).await;
    let (found, any_ends) = scan.map_err(|_| StorageError::Damaged("look for ended values"))??;
    for keys in found.chunks(BATCH) {
        let act = Act::Expire(Expire { keys: keys.to_vec() });
        if let Err(refusal) = store.write(region, act).await {
            tracing::debug!(
                region = region.id,
                ?refusal,
                "ended values stay until the next look"
            );
            break;
        }
    }
    Ok(any_ends)
}

/// Returns the keys of the region's expired values, and whether any value has a TTL.
fn expired(store: &Store, region: &Region) -> Result<(Vec<Bytes>, bool), StorageError> {
    let picture = store.tables.engine.snapshot()?;
    let range = borders(&region.start, &region.end);
    let now = now_s();
    let mut found = Vec::new();
    let mut any_ends = false;
    for pair in picture.range(&store.tables.raw, borrow(&range))? {
        let (key, stored) = pair?;
        let value = RawValue::decode(stored).ok_or(StorageError::Damaged("raw value"))?;
        any_ends |= value.ends_at_s != 0;
        if !value.is_alive(now) {
            found.push(key);
        }
        if found.len() >= BATCH * MAX_BATCHES {
            break;
        }
    }
    Ok((found, any_ends))
}
