//! Garbage collection of old versions in the regions that this store leads. `flaredb_core::safepoint`
//! explains how far it may go and why that is safe.
//!
//! A keyspace's safe point is the oldest timestamp that may still be read. It trails the clock by the version
//! lifetime. A region is *settled* up to a timestamp once no transaction that started by then holds a lock in
//! it. Versions are removed only up to the *collectable* timestamp, to which all regions of the keyspace are
//! settled.
//!
//! ```text
//!   each round:  1. fetch the safe points from the placement driver
//!                2. settle:  resolve the locks of transactions that started before them, and report that
//!                3. collect: scan the regions and remove invisible versions through their Raft logs
//! ```
//! A region is scanned again only when it may have new garbage, and at most twice per version lifetime. The
//! work per round is bounded, and an unfinished scan continues in the next round. Progress is kept only in
//! memory: after a restart or a leader change, a region is settled and scanned from the start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use flaredb_client::TxnStatus;
use flaredb_client::wire::own::{SafePoint, SettleRequest, Settled};
use flaredb_core::keys::{self, KeyspaceId, Mode};
use flaredb_core::region::Region;
use flaredb_core::tso::{compose, physical_ms};
use flaredb_core::txn::{GarbageCounter, Write};
use hearth_service::clock::now_s;
use prost::Message;

use crate::mvcc::{self, Mvcc};
use crate::session::ReadKeys;
use crate::store::Store;
use crate::tables::{StorageError, Tables, as_slices};
use crate::txn::{propose_txn, view_at};
use crate::txn_record::{self, Resolve, TxnAction};

/// Maximum number of records that one command removes.
const MAX_RECORDS_PER_COMMAND: usize = 1_024;
/// Maximum number of removal commands per round.
const MAX_COMMANDS_PER_ROUND: usize = 4_096;
/// Number of records to scan before removing the garbage found among them.
const SCAN_CHUNK_RECORDS: usize = 262_144;
/// Maximum number of locks that one command resolves.
const MAX_LOCKS_PER_COMMAND: usize = 1_024;
/// Maximum number of lock scans per region and round.
const MAX_LOCK_SCANS: usize = 64;
/// After each piece of work, the collector sleeps this many times as long as the work took, to leave capacity
/// for client requests.
const SLEEP_FACTOR: u32 = 2;

/// The settled timestamp of a region whose locks could not be checked, and of that region's keyspace.
const NOT_SETTLED: u64 = 0;
/// The commit timestamp that means a rollback in kvproto.
const ROLLBACK_TS: u64 = 0;

/// The garbage collection state of one region.
#[derive(Debug, Default)]
struct RegionProgress {
    /// No transaction that started at or before this timestamp holds a lock in the region.
    settled_ts: u64,
    /// The region's epoch version, for which this state is valid.
    epoch_version: u64,

    /// When the latest scan started, as a timestamp.
    scan_started_ts: u64,
    /// The region's write counter when the latest scan started.
    writes_at_scan: u64,

    /// The timestamp up to which the last complete scan collected.
    collected_ts: u64,
    /// The records that the last complete scan left yield more garbage from this collectable timestamp on.
    next_garbage_ts: u64,

    /// The key at which an unfinished scan resumes.
    resume_key: Option<Bytes>,
    /// The timestamp up to which the unfinished scan collects. It becomes `collected_ts` at the end.
    pending_collected_ts: u64,
    /// What the unfinished scan has found so far. It becomes `next_garbage_ts` at the end.
    pending_next_garbage_ts: u64,
}

impl RegionProgress {
    /// Returns whether a scan up to `collectable_ts` is worthwhile. `writes` is the region's current write
    /// counter.
    fn should_scan(&self, collectable_ts: u64, writes: u64) -> bool {
        if self.resume_key.is_some() {
            return true;
        }
        // Writes since the last scan can have produced garbage from the time of that scan on.
        let garbage_ts = if writes == self.writes_at_scan {
            self.next_garbage_ts
        } else {
            self.next_garbage_ts.min(self.scan_started_ts)
        };
        // The last scan collected up to about one version lifetime before its start. Waiting until half of
        // that distance is collectable limits scans to two per lifetime.
        let lifetime = self.scan_started_ts.saturating_sub(self.collected_ts);
        let halfway_ts = self.collected_ts + lifetime / 2;
        collectable_ts > self.collected_ts && collectable_ts >= garbage_ts && collectable_ts >= halfway_ts
    }

    fn start_scan(&mut self, collectable_ts: u64, writes: u64) {
        self.pending_collected_ts = collectable_ts;
        self.pending_next_garbage_ts = u64::MAX;
        self.writes_at_scan = writes;
        self.scan_started_ts = compose(now_s() * 1_000, 0);
    }

    fn finish_scan(&mut self) {
        self.collected_ts = self.pending_collected_ts;
        self.next_garbage_ts = self.pending_next_garbage_ts;
    }
}

/// The safe point and settled timestamp of each keyspace.
type SafePoints = BTreeMap<KeyspaceId, SafePoint>;

/// The garbage found in one chunk of a region.
struct ScannedChunk {
    /// The keys that have garbage, each with its number of removable records.
    keys: Vec<(Bytes, usize)>,
    /// The first key of the next chunk, or `None` at the end of the region.
    next_key: Option<Bytes>,
    /// The earliest collectable timestamp at which this chunk yields more garbage.
    next_garbage_ts: u64,
}

/// The result of removing one chunk's garbage.
struct Removal {
    records: u64,
    /// False if garbage is left, because a command was refused or the round's budget ran out.
    is_complete: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct OldLock {
    key: Bytes,
    primary: Bytes,
    start_ts: u64,
}

/// The locks of transactions that started at or before the safe point.
#[derive(Default)]
struct OldLocks {
    /// Up to [`MAX_LOCKS_PER_COMMAND`] locks of transactions that are not known to be running.
    locks: Vec<OldLock>,
    /// The lowest start timestamp of all old locks, including those of running transactions.
    oldest_start_ts: Option<u64>,
}

/// The garbage collector of one store.
pub(crate) struct Collector {
    store: Store,
    regions: BTreeMap<u64, RegionProgress>,
}

impl Collector {
    pub(crate) fn new(store: Store) -> Collector {
        Collector {
            store,
            regions: BTreeMap::new(),
        }
    }

    /// Runs one round. Work that cannot be done now is left for the next round.
    pub(crate) async fn run_round(&mut self) -> Result<(), StorageError> {
        let led_regions = self.led_txn_regions();
        self.regions
            .retain(|id, _| led_regions.iter().any(|(region, _)| region.id == *id));
        if led_regions.is_empty() {
            return Ok(());
        }
        let Some(mut points) = self.exchange_safe_points().await else {
            return Ok(());
        };

        // Settle each region up to its keyspace's safe point.
        let mut has_advanced = false;
        for (region, keyspace) in &led_regions {
            let safe_point = points.get(keyspace).map_or(0, |point| point.safe_point);
            has_advanced |= self.advance_settled_ts(region, safe_point).await?;
        }
        // Report the progress at once, so that this round can already collect further.
        if has_advanced && let Some(newer) = self.exchange_safe_points().await {
            points = newer;
        }
        self.update_metrics(&points, &led_regions);

        // Collect up to the timestamp that all regions of the keyspace have settled.
        let mut command_budget = MAX_COMMANDS_PER_ROUND;
        for (region, keyspace) in &led_regions {
            let collectable_ts = points.get(keyspace).map_or(NOT_SETTLED, |point| point.settled);
            self.collect(region, collectable_ts, &mut command_budget).await?;
        }
        Ok(())
    }

    /// Returns the regions with transactional keys that this store leads, each with its keyspace.
    fn led_txn_regions(&self) -> Vec<(Region, KeyspaceId)> {
        let mut led_regions = Vec::new();
        for region in self.store.registry.all() {
            if let Some((Mode::Txn, keyspace)) = region.keyspace()
                && self.store.leader_term(region.id).is_ok()
            {
                led_regions.push((region, keyspace));
            }
        }
        led_regions
    }

    /// Settles the region up to `safe_point` as far as possible. Returns whether it got further than before.
    async fn advance_settled_ts(&mut self, region: &Region, safe_point: u64) -> Result<bool, StorageError> {
        // A split or merge changes the epoch version and the region's keys, which invalidates the progress.
        let progress = self.regions.entry(region.id).or_default();
        if progress.epoch_version != region.epoch.version {
            *progress = RegionProgress {
                epoch_version: region.epoch.version,
                ..RegionProgress::default()
            };
        }
        let previous_ts = progress.settled_ts;
        if previous_ts >= safe_point {
            return Ok(false);
        }
        let settled_ts = self.settle(region, safe_point).await?;
        if settled_ts <= previous_ts {
            return Ok(false);
        }
        self.regions.entry(region.id).or_default().settled_ts = settled_ts;
        Ok(true)
    }

    /// Reports each region's settled timestamp to the placement driver and returns the keyspaces' safe
    /// points. Returns `None` if the request fails.
    async fn exchange_safe_points(&self) -> Option<SafePoints> {
        let regions = self.regions.iter().map(|(id, progress)| Settled {
            region: *id,
            until: progress.settled_ts,
            version: progress.epoch_version,
        });
        let request = SettleRequest {
            regions: regions.collect(),
        };
        match self.store.pd.sync_safe_points(&request).await {
            Ok(reply) => {
                let points = reply.keyspaces.into_iter();
                Some(points.map(|point| (KeyspaceId(point.keyspace), point)).collect())
            }
            Err(error) => {
                tracing::debug!(%error, "no safe points now; old versions stay until the next round");
                None
            }
        }
    }

    fn update_metrics(&self, points: &SafePoints, led_regions: &[(Region, KeyspaceId)]) {
        let min_seconds = |field: fn(&SafePoint) -> u64| {
            let min_ts = led_regions
                .iter()
                .filter_map(|(_, id)| points.get(id))
                .map(field)
                .min();
            i64::try_from(physical_ms(min_ts.unwrap_or(0)) / 1_000).unwrap_or(i64::MAX)
        };
        self.store
            .metrics
            .safe_point
            .set(min_seconds(|point| point.safe_point));
        self.store.metrics.settled.set(min_seconds(|point| point.settled));
    }

    /// Resolves the locks of finished transactions that started at or before `safe_point`. Returns a
    /// timestamp up to which no transaction holds a lock in the region, or [`NOT_SETTLED`].
    async fn settle(&self, region: &Region, safe_point: u64) -> Result<u64, StorageError> {
        // The start timestamps of the transactions that were found to be still running.
        let mut running = BTreeSet::new();
        for _ in 0..MAX_LOCK_SCANS {
            // After a read at the safe point, the scan sees every lock that was written before the safe point
            // was set, even if this store has lost the leadership. Any other transaction commits after it.
            let keys = ReadKeys::Range {
                start: &region.start,
                end: &region.end,
            };
            if view_at(&self.store, region, safe_point, keys).await.is_err() {
                return Ok(NOT_SETTLED);
            }
            let Some(scan) = self.find_old_locks(region, safe_point, &running).await? else {
                return Ok(NOT_SETTLED);
            };
            if scan.locks.is_empty() {
                // Any remaining lock belongs to a running transaction. Stop just before the oldest.
                return Ok(scan.oldest_start_ts.map_or(safe_point, |start_ts| start_ts - 1));
            }
            let can_continue = self.resolve_locks(region, scan.locks, &mut running).await;
            if !can_continue {
                return Ok(NOT_SETTLED);
            }
        }
        Ok(NOT_SETTLED)
    }

    /// Runs [`scan_old_locks`] on a blocking thread.
    async fn find_old_locks(
        &self,
        region: &Region,
        safe_point: u64,
        running: &BTreeSet<u64>,
    ) -> Result<Option<OldLocks>, StorageError> {
        let tables = self.store.tables.clone();
        let region = region.clone();
        let running = running.clone();
        let scan = move || scan_old_locks(&tables, &region, safe_point, &running);
        let result = tokio::task::spawn_blocking(scan).await;
        result.map_err(|_| StorageError::Corrupt("look for old locks"))?
    }

    /// Looks up the status of the locks' transactions and resolves the locks of those that have ended.
    /// Running transactions are added to `running`. Returns false if the work must be retried later.
    async fn resolve_locks(&self, region: &Region, locks: Vec<OldLock>, running: &mut BTreeSet<u64>) -> bool {
        let Ok(now) = self.store.pd.timestamp().await else {
            return false;
        };

        // Commit timestamps by start timestamp.
        let mut outcomes: BTreeMap<u64, u64> = BTreeMap::new();
        let mut resolved_keys = Vec::new();
        for OldLock {
            key,
            primary,
            start_ts,
        } in locks
        {
            if !outcomes.contains_key(&start_ts) && !running.contains(&start_ts) {
                match self.txn_status(region, &primary, start_ts, now).await {
                    TxnStatus::Running => {
                        running.insert(start_ts);
                    }
                    TxnStatus::Committed(committed_ts) => {
                        outcomes.insert(start_ts, committed_ts);
                    }
                    TxnStatus::RolledBack => {
                        outcomes.insert(start_ts, ROLLBACK_TS);
                    }
                }
            }
            if outcomes.contains_key(&start_ts) {
                resolved_keys.push(key);
            }
        }
        let count = resolved_keys.len() as u64;
        if count == 0 {
            return true;
        }
        let outcomes = outcomes
            .into_iter()
            .map(|(start_ts, commit_ts)| txn_record::TxnDecision { start_ts, commit_ts });
        let action = TxnAction::Resolve(Resolve {
            keys: resolved_keys,
            decisions: outcomes.collect(),
        });
        match propose_txn(&self.store, region, action).await {
            Ok(_) => {
                self.store.metrics.resolved_locks.inc_by(count);
                true
            }
            Err(refusal) => {
                tracing::debug!(
                    region = region.id,
                    ?refusal,
                    "old locks stay until the next round"
                );
                false
            }
        }
    }

    /// Returns a transaction's status. If it cannot be determined, the transaction counts as running, so its
    /// locks stay and hold back collection.
    async fn txn_status(&self, region: &Region, primary: &Bytes, start_ts: u64, now: u64) -> TxnStatus {
        if keys::keyspace_of(primary).ok() != region.keyspace() {
            tracing::warn!(
                region = region.id,
                start_ts,
                "a lock's primary key is in another keyspace; keeping the lock and old versions"
            );
            return TxnStatus::Running;
        }
        match self.store.txn_resolver.txn_status(primary, start_ts, now).await {
            Ok(status) => status,
            Err(error) => {
                tracing::debug!(region = region.id, start_ts, %error, "the fate of a transaction is not known yet");
                TxnStatus::Running
            }
        }
    }

    /// Starts or resumes a scan of the region, and removes the versions that no read at or after
    /// `collectable_ts` can see.
    async fn collect(
        &mut self,
        region: &Region,
        collectable_ts: u64,
        command_budget: &mut usize,
    ) -> Result<(), StorageError> {
        let write_count = self
            .store
            .registry
            .lock()
            .get(&region.id)
            .map(|entry| entry.writes);
        let (Some(writes), Some(progress)) = (write_count, self.regions.get_mut(&region.id)) else {
            return Ok(());
        };
        if collectable_ts == NOT_SETTLED || !progress.should_scan(collectable_ts, writes) {
            return Ok(());
        }

        // Resume an unfinished scan, unless its remaining keys were split off into another region.
        let mut from = match progress.resume_key.take() {
            Some(resume_key) if region.contains(&resume_key) => resume_key,
            _ => {
                progress.start_scan(collectable_ts, writes);
                region.start.clone()
            }
        };
        // A resumed scan keeps the timestamp with which it started.
        let collectable_ts = progress.pending_collected_ts;

        let mut removed = 0;
        loop {
            let started_at = Instant::now();
            let chunk = scan_chunk(&self.store, region, from.clone(), collectable_ts).await?;
            tokio::time::sleep(started_at.elapsed() * SLEEP_FACTOR).await;
            let removal =
                remove_garbage(&self.store, region, chunk.keys, collectable_ts, command_budget).await;
            removed += removal.records;
            if !removal.is_complete {
                // Scan this chunk again in the next round.
                progress.resume_key = Some(from);
                break;
            }
            progress.pending_next_garbage_ts = progress.pending_next_garbage_ts.min(chunk.next_garbage_ts);
            match chunk.next_key {
                Some(next) => from = next,
                None => {
                    progress.finish_scan();
                    break;
                }
            }
        }
        if removed > 0 {
            self.store.registry.invalidate_size(region.id);
            tracing::debug!(region = region.id, removed, "old versions are collected");
        }
        Ok(())
    }
}

/// Scans the region for locks that started at or before `safe_point`. Returns `None` if the region no longer
/// exists or its version has changed.
fn scan_old_locks(
    tables: &Tables,
    region: &Region,
    safe_point: u64,
    running: &BTreeSet<u64>,
) -> Result<Option<OldLocks>, StorageError> {
    let snapshot = tables.snapshot()?;
    let stored_region = tables.region_in(&snapshot, region.id)?;
    if stored_region.is_none_or(|current| current.epoch.version != region.epoch.version) {
        return Ok(None);
    }
    let mut result = OldLocks::default();
    Mvcc::new(tables, &snapshot).locks(&region.start, &region.end, |key, lock| {
        if lock.start_ts <= safe_point {
            let oldest_so_far = result.oldest_start_ts.unwrap_or(u64::MAX);
            result.oldest_start_ts = Some(oldest_so_far.min(lock.start_ts));
            if result.locks.len() < MAX_LOCKS_PER_COMMAND && !running.contains(&lock.start_ts) {
                result.locks.push(OldLock {
                    key,
                    primary: lock.primary,
                    start_ts: lock.start_ts,
                });
            }
        }
        // Visit every lock, even with a full list, because any of them may be the oldest.
        true
    })?;
    Ok(Some(result))
}

/// Scans one chunk of the region for garbage, starting at `from`, on a blocking thread.
async fn scan_chunk(
    store: &Store,
    region: &Region,
    from: Bytes,
    collectable_ts: u64,
) -> Result<ScannedChunk, StorageError> {
    let tables = store.tables.clone();
    let region = region.clone();
    let scan = move || scan_chunk_blocking(&tables, &region, &from, collectable_ts, SCAN_CHUNK_RECORDS);
    let result = tokio::task::spawn_blocking(scan).await;
    result.map_err(|_| StorageError::Corrupt("look for old versions"))?
}

/// Scans the write table from `from` until the first key boundary after `chunk_records` records.
fn scan_chunk_blocking(
    tables: &Tables,
    region: &Region,
    from: &[u8],
    collectable_ts: u64,
    chunk_records: usize,
) -> Result<ScannedChunk, StorageError> {
    let snapshot = tables.engine.snapshot()?;
    let has_encoded_keys = true;
    let range = Tables::table_bounds(from, &region.end, has_encoded_keys);
    let mut counter = GarbageCounter::new(collectable_ts);
    let mut keys = Vec::new();
    let mut finish_key = |key: Bytes, counter: &mut GarbageCounter| {
        let count = counter.finish_key();
        if count > 0 {
            keys.push((key, count));
        }
    };

    // The records of one key are adjacent. The counter judges them together, so a chunk never ends within a
    // key.
    let mut current: Option<Bytes> = None;
    let mut next_key = None;
    for (index, pair) in snapshot.range(&tables.write, as_slices(&range))?.enumerate() {
        let (stored_key, stored) = pair?;
        let (key, commit_ts) = mvcc::decode_versioned_key(&stored_key)?;
        if current.as_ref() != Some(&key) {
            if let Some(finished_key) = current.take() {
                finish_key(finished_key, &mut counter);
            }
            if index >= chunk_records {
                next_key = Some(key);
                break;
            }
            current = Some(key);
        }
        let write = Write::decode(stored).map_err(|_| StorageError::Corrupt("record"))?;
        counter.add_record(commit_ts, write.kind());
    }
    if let Some(finished_key) = current {
        finish_key(finished_key, &mut counter);
    }
    Ok(ScannedChunk {
        keys,
        next_key,
        next_garbage_ts: counter.next_garbage_ts(),
    })
}

/// Removes the garbage through the region's Raft log.
async fn remove_garbage(
    store: &Store,
    region: &Region,
    garbage: Vec<(Bytes, usize)>,
    collectable_ts: u64,
    command_budget: &mut usize,
) -> Removal {
    let mut removal = Removal {
        records: 0,
        is_complete: false,
    };
    for batch in split_into_batches(garbage) {
        if *command_budget == 0 {
            return removal;
        }
        *command_budget -= 1;
        let action = TxnAction::Collect(txn_record::Collect {
            safe_point: collectable_ts,
            keys: batch,
            limit: u32::try_from(MAX_RECORDS_PER_COMMAND).unwrap_or(u32::MAX),
        });
        let started_at = Instant::now();
        match propose_txn(store, region, action).await {
            Ok(outcome) => {
                let removed_by_command = outcome.number;
                removal.records += removed_by_command;
                store.metrics.collected_versions.inc_by(removed_by_command);
            }
            Err(refusal) => {
                tracing::debug!(
                    region = region.id,
                    ?refusal,
                    "old versions stay until the next round"
                );
                return removal;
            }
        }
        tokio::time::sleep(started_at.elapsed() * SLEEP_FACTOR).await;
    }
    removal.is_complete = true;
    removal
}

/// Groups keys into commands that each remove at most [`MAX_RECORDS_PER_COMMAND`] records. A key whose
/// records do not fit into one command appears in the following commands too.
fn split_into_batches(garbage: Vec<(Bytes, usize)>) -> Vec<Vec<Bytes>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut capacity = MAX_RECORDS_PER_COMMAND;
    for (key, mut count) in garbage {
        while count > 0 {
            let taken = count.min(capacity);
            batch.push(key.clone());
            count -= taken;
            capacity -= taken;
            if capacity == 0 {
                batches.push(std::mem::take(&mut batch));
                capacity = MAX_RECORDS_PER_COMMAND;
            }
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::{Change, Lock, WriteKind};
    use kv_engine::{Engine, MemoryDisk};

    use super::*;

    #[test]
    fn garbage_is_split_into_commands() {
        // Takes each key's number of garbage records. Returns the number of keys in each command.
        let batch_sizes = |garbage: &[(&'static str, usize)]| {
            let garbage = garbage.iter().map(|(key, count)| (Bytes::from(*key), *count));
            let batches = split_into_batches(garbage.collect()).into_iter();
            batches.map(|batch| batch.len()).collect::<Vec<_>>()
        };
        assert_eq!(batch_sizes(&[]), Vec::<usize>::new());
        assert_eq!(batch_sizes(&[("a", 1), ("b", MAX_RECORDS_PER_COMMAND - 1)]), [2]);
        assert_eq!(
            batch_sizes(&[("a", 1), ("b", MAX_RECORDS_PER_COMMAND * 2), ("c", 1)]),
            [2, 1, 2]
        );
    }

    #[test]
    fn region_is_scanned_in_chunks() {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        let mut changes = Vec::new();
        for key in ["a", "b", "c", "d"] {
            for ts in 1..=5 {
                let write = Write {
                    kind: WriteKind::Put.into(),
                    start_ts: ts,
                    inline: Some(Bytes::new()),
                    ..Write::default()
                };
                changes.push(Change::PutWrite(key.into(), ts, write));
            }
        }
        mvcc::write_changes(&tables, changes);
        let region = Region {
            start: "b".into(),
            ..Region::default()
        };
        // Up to timestamp 4, versions 1 to 3 are garbage. A chunk of 6 records ends after the second key.
        let chunk_records = 6;
        let first = scan_chunk_blocking(&tables, &region, b"b", 4, chunk_records).unwrap();
        assert_eq!(first.keys, [("b".into(), 3), ("c".into(), 3)]);
        assert_eq!(first.next_key, Some("d".into()));
        assert_eq!(first.next_garbage_ts, 5);

        // Up to timestamp 5, all but the newest version are garbage, so no more can arise.
        let rest = scan_chunk_blocking(&tables, &region, b"d", 5, chunk_records).unwrap();
        assert_eq!(rest.keys, [("d".into(), 4)]);
        assert_eq!(rest.next_key, None);
        assert_eq!(rest.next_garbage_ts, u64::MAX);
    }

    #[test]
    fn region_is_scanned_only_when_garbage_is_likely() {
        let no_writes = 0;
        let one_write = 1;
        let mut progress = RegionProgress::default();
        assert!(progress.should_scan(100, no_writes));

        // A scan at time 200 collected up to 100 and saw no future garbage. Without writes, none can arise.
        progress.collected_ts = 100;
        progress.scan_started_ts = 200;
        progress.next_garbage_ts = u64::MAX;
        assert!(!progress.should_scan(1_000, no_writes));

        // Writes since the last scan become garbage once the time of that scan is collectable.
        assert!(!progress.should_scan(199, one_write));
        assert!(progress.should_scan(200, one_write));
        // Known garbage waits until the collectable timestamp is halfway from 100 to 200.
        progress.next_garbage_ts = 101;
        assert!(!progress.should_scan(149, no_writes));
        assert!(progress.should_scan(150, no_writes));
    }

    #[test]
    fn every_lock_up_to_the_safe_point_holds_collection_back() {
        let region = Region {
            id: 1,
            ..Region::default()
        };
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        tables.bootstrap(std::slice::from_ref(&region)).unwrap();
        let changes = [("a", 5), ("b", 10), ("c", 11)].map(|(key, start_ts)| {
            let lock = Lock {
                start_ts,
                ..Lock::default()
            };
            Change::PutLock(key.into(), lock)
        });
        mvcc::write_changes(&tables, changes.to_vec());

        // Only `b` is to be resolved: the transaction on `a` runs, and the one on `c` is after the safe point.
        let safe_point = 10;
        let running = BTreeSet::from([5]);
        let result = scan_old_locks(&tables, &region, safe_point, &running)
            .unwrap()
            .unwrap();
        assert_eq!(result.oldest_start_ts, Some(5), "a running transaction counts");
        assert_eq!(
            result.locks,
            [OldLock {
                key: Bytes::from("b"),
                primary: Bytes::new(),
                start_ts: 10
            }]
        );

        let mut other_version = region.clone();
        other_version.epoch.version += 1;
        let absent = Region { id: 2, ..region };
        for unknown in [other_version, absent] {
            assert!(
                scan_old_locks(&tables, &unknown, safe_point, &running)
                    .unwrap()
                    .is_none()
            );
        }
    }
}
