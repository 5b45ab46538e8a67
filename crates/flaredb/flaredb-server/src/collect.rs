//! Garbage collection of old versions in the regions that this store leads. `flaredb_core::safepoint`
//! explains how far it may go and why that is safe.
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
use flaredb_client::Fate;
use flaredb_client::wire::own::{SafePoint, SettleRequest, Settled};
use flaredb_core::keys::{self, KeyspaceId, Mode};
use flaredb_core::region::Region;
use flaredb_core::tso::{compose, physical_ms};
use flaredb_core::txn::{Survey, Write};
use hearth_service::clock::now_s;
use prost::Message;

use crate::mvcc::{self, Mvcc};
use crate::store::Store;
use crate::tables::{StorageError, Tables, borrow};
use crate::txn::put_through;
use crate::txn_record::{self, Resolve, TxnAct};

/// Maximum number of records that one command removes.
const BATCH: usize = 1_024;
/// Maximum number of removal commands per round.
const MAX_COMMANDS: usize = 4_096;
/// Number of records to scan before removing the garbage found among them.
const STRIDE: usize = 262_144;
/// Maximum number of locks that one command resolves.
const MAX_LOCKS: usize = 1_024;
/// Maximum number of lock scans per region and round.
const MAX_PASSES: usize = 64;
/// After each piece of work, the collector sleeps this many times as long as the work took, to leave capacity
/// for client requests.
const REST: u32 = 2;

/// The garbage collection state of one region.
#[derive(Debug, Default)]
struct Progress {
    /// No transaction that started at or before this timestamp holds a lock in the region.
    settled: u64,
    /// The region's epoch version, for which this state is valid.
    version: u64,
    /// The safe point of the last complete scan.
    done: u64,
    /// When the last scan started, as a timestamp.
    looked: u64,
    /// The region's write counter when the last scan started.
    writes: u64,
    /// The earliest safe point at which the records of the last complete scan yield more garbage.
    due: u64,
    /// The key at which an unfinished scan resumes.
    next: Option<Bytes>,
    /// The safe point of the current scan.
    point: u64,
    /// The value of `due` that the current scan has found so far.
    next_due: u64,
}

impl Progress {
    /// Returns whether a scan up to the given safe point is worthwhile. `writes` is the region's current
    /// write counter.
    fn wants_look(&self, point: u64, writes: u64) -> bool {
        if self.next.is_some() {
            return true;
        }
        // Writes since the last scan can have produced garbage from the time of that scan on.
        let due = if writes == self.writes {
            self.due
        } else {
            self.due.min(self.looked)
        };
        // The last scan ran about one version lifetime ahead of its safe point. Waiting for half of that
        // distance limits scans to two per lifetime.
        let half = self.done + self.looked.saturating_sub(self.done) / 2;
        point > self.done && point >= due && point >= half
    }
}

/// The safe point and settled timestamp of each keyspace.
type Points = BTreeMap<KeyspaceId, SafePoint>;

/// The garbage found in one chunk of a region.
struct Found {
    /// The keys that have garbage, each with its number of removable records.
    keys: Vec<(Bytes, usize)>,
    /// The first key of the next chunk, or `None` at the end of the region.
    next: Option<Bytes>,
    /// The earliest safe point at which this chunk yields more garbage.
    due: u64,
}

/// The locks of transactions that started at or before the safe point.
#[derive(Default)]
struct OldLocks {
    /// Up to [`MAX_LOCKS`] locks of transactions that are not known to be running, as key, primary key and
    /// start timestamp.
    locks: Vec<(Bytes, Bytes, u64)>,
    /// The lowest start timestamp of all old locks, including those of running transactions.
    oldest: Option<u64>,
}

/// The garbage collector of one store.
pub(crate) struct Collector {
    store: Store,
    regions: BTreeMap<u64, Progress>,
}

impl Collector {
    pub(crate) fn new(store: Store) -> Collector {
        Collector {
            store,
            regions: BTreeMap::new(),
        }
    }

    /// Runs one round. Work that cannot be done now is left for the next round.
    pub(crate) async fn round(&mut self) -> Result<(), StorageError> {
        let all = self.store.shared.all().into_iter();
        let led: Vec<(Region, KeyspaceId)> = all
            .filter_map(|region| match region.keyspace() {
                Some((Mode::Txn, id)) if self.store.leads(region.id).is_ok() => Some((region, id)),
                _ => None,
            })
            .collect();
        self.regions
            .retain(|id, _| led.iter().any(|(region, _)| region.id == *id));
        if led.is_empty() {
            return Ok(());
        }
        let Some(mut points) = self.ask().await else {
            return Ok(());
        };
        let mut moved = false;
        for (region, keyspace) in &led {
            // A new version can mean other keys, so the progress is no longer valid.
            let progress = self.regions.entry(region.id).or_default();
            if progress.version != region.epoch.version {
                *progress = Progress {
                    version: region.epoch.version,
                    ..Progress::default()
                };
            }
            let safe_point = points.get(keyspace).map_or(0, |point| point.safe_point);
            let before = progress.settled;
            if before < safe_point {
                let settled = self.settle(region, safe_point).await?;
                if settled > before {
                    self.regions.entry(region.id).or_default().settled = settled;
                    moved = true;
                }
            }
        }
        if moved && let Some(newer) = self.ask().await {
            points = newer;
        }
        self.show(&points, &led);
        let mut commands = MAX_COMMANDS;
        for (region, keyspace) in &led {
            let settled = points.get(keyspace).map_or(0, |point| point.settled);
            self.collect(region, settled, &mut commands).await?;
        }
        Ok(())
    }

    /// Reports each region's settled timestamp to the placement driver and returns the keyspaces' safe
    /// points.
    async fn ask(&self) -> Option<Points> {
        let regions = self.regions.iter().map(|(id, progress)| Settled {
            region: *id,
            until: progress.settled,
            version: progress.version,
        });
        let request = SettleRequest {
            regions: regions.collect(),
        };
        match self.store.pd.settle(&request).await {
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

    fn show(&self, points: &Points, led: &[(Region, KeyspaceId)]) {
        let least = |of: fn(&SafePoint) -> u64| {
            let own = led.iter().filter_map(|(_, id)| points.get(id)).map(of).min();
            i64::try_from(physical_ms(own.unwrap_or(0)) / 1_000).unwrap_or(i64::MAX)
        };
        self.store.metrics.safe_point.set(least(|point| point.safe_point));
        self.store.metrics.settled.set(least(|point| point.settled));
    }

    /// Resolves the locks of finished transactions that started at or before `safe_point`. Returns a
    /// timestamp up to which no transaction holds a lock in the region, or 0 if that cannot be established
    /// now.
    async fn settle(&self, region: &Region, safe_point: u64) -> Result<u64, StorageError> {
        let mut running = BTreeSet::new();
        for _ in 0..MAX_PASSES {
            // The read index guarantees that the scan sees every lock that was written before the safe point
            // was set, even if this store has lost the leadership.
            if self.store.raft.read_index(region.id).await.is_err() {
                return Ok(0);
            }
            let Some(found) = self.old_locks(region, safe_point, &running).await? else {
                return Ok(0);
            };
            if found.locks.is_empty() {
                return Ok(found.oldest.map_or(safe_point, |oldest| oldest - 1));
            }
            if !self.resolve(region, found.locks, &mut running).await {
                return Ok(0);
            }
        }
        Ok(0)
    }

    async fn old_locks(
        &self,
        region: &Region,
        safe_point: u64,
        running: &BTreeSet<u64>,
    ) -> Result<Option<OldLocks>, StorageError> {
        let tables = self.store.tables.clone();
        let region = region.clone();
        let running = running.clone();
        let look = move || old_locks_in(&tables, &region, safe_point, &running);
        let found = tokio::task::spawn_blocking(look).await;
        found.map_err(|_| StorageError::Damaged("look for old locks"))?
    }

    /// Looks up the status of the locks' transactions and resolves the locks of those that have ended.
    /// Running transactions are added to `running`. Returns false if the work must be retried later.
    async fn resolve(
        &self,
        region: &Region,
        locks: Vec<(Bytes, Bytes, u64)>,
        running: &mut BTreeSet<u64>,
    ) -> bool {
        let Ok(now) = self.store.pd.timestamp().await else {
            return false;
        };
        let mut fates: BTreeMap<u64, u64> = BTreeMap::new();
        let mut ended = Vec::new();
        for (key, primary, start_ts) in locks {
            if !fates.contains_key(&start_ts) && !running.contains(&start_ts) {
                match self.fate(region, &primary, start_ts, now).await {
                    Fate::Running => drop(running.insert(start_ts)),
                    Fate::Committed(at) => drop(fates.insert(start_ts, at)),
                    Fate::RolledBack => drop(fates.insert(start_ts, 0)),
                }
            }
            if fates.contains_key(&start_ts) {
                ended.push(key);
            }
        }
        let count = ended.len() as u64;
        if count == 0 {
            return true;
        }
        let fates = fates
            .into_iter()
            .map(|(start_ts, commit_ts)| txn_record::Fate { start_ts, commit_ts });
        let act = TxnAct::Resolve(Resolve {
            keys: ended,
            fates: fates.collect(),
        });
        match put_through(&self.store, region, act).await {
            Ok(_) => {
                self.store.metrics.resolved.inc_by(count);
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
    async fn fate(&self, region: &Region, primary: &Bytes, start_ts: u64, now: u64) -> Fate {
        if keys::keyspace_of(primary).ok() != region.keyspace() {
            tracing::warn!(
                region = region.id,
                start_ts,
                "a lock's primary key is in another keyspace; keeping the lock and old versions"
            );
            return Fate::Running;
        }
        match self.store.fates.of(primary, start_ts, now).await {
            Ok(fate) => fate,
            Err(error) => {
                tracing::debug!(region = region.id, start_ts, %error, "the fate of a transaction is not known yet");
                Fate::Running
            }
        }
    }

    /// Starts or resumes a scan of the region, and removes the versions that are invisible at or after the
    /// safe point.
    async fn collect(
        &mut self,
        region: &Region,
        point: u64,
        commands: &mut usize,
    ) -> Result<(), StorageError> {
        let write_count = self.store.shared.lock().get(&region.id).map(|entry| entry.writes);
        let (Some(writes), Some(progress)) = (write_count, self.regions.get_mut(&region.id)) else {
            return Ok(());
        };
        if point == 0 || !progress.wants_look(point, writes) {
            return Ok(());
        }
        // The rest of an unfinished scan may have been split off into another region.
        let mut from = match progress.next.take().filter(|next| region.contains(next)) {
            Some(next) => next,
            None => {
                progress.point = point;
                progress.writes = writes;
                progress.next_due = u64::MAX;
                progress.looked = compose(now_s() * 1_000, 0);
                region.start.clone()
            }
        };
        let point = progress.point;
        let mut removed = 0;
        loop {
            let begun = Instant::now();
            let found = survey(&self.store, region, from.clone(), point).await?;
            tokio::time::sleep(begun.elapsed() * REST).await;
            let (gone, all) = remove(&self.store, region, found.keys, point, commands).await;
            removed += gone;
            if !all {
                // Scan this chunk again in the next round.
                progress.next = Some(from);
                break;
            }
            progress.next_due = progress.next_due.min(found.due);
            match found.next {
                Some(next) => from = next,
                None => {
                    progress.done = point;
                    progress.due = progress.next_due;
                    break;
                }
            }
        }
        if removed > 0 {
            self.store.shared.unmeasured(region.id);
            tracing::debug!(region = region.id, removed, "old versions are collected");
        }
        Ok(())
    }
}

/// Scans the region for locks that started at or before `safe_point`. Returns `None` if the region no longer
/// exists or its version has changed.
fn old_locks_in(
    tables: &Tables,
    region: &Region,
    safe_point: u64,
    running: &BTreeSet<u64>,
) -> Result<Option<OldLocks>, StorageError> {
    let picture = tables.engine.snapshot()?;
    let same = tables.region_in(&picture, region.id)?;
    if same.is_none_or(|now| now.epoch.version != region.epoch.version) {
        return Ok(None);
    }
    let mut found = OldLocks::default();
    Mvcc::new(tables, &picture).locks(&region.start, &region.end, |key, lock| {
        if lock.start_ts <= safe_point {
            found.oldest = Some(found.oldest.unwrap_or(u64::MAX).min(lock.start_ts));
            if found.locks.len() < MAX_LOCKS && !running.contains(&lock.start_ts) {
                found.locks.push((key, lock.primary, lock.start_ts));
            }
        }
        true
    })?;
    Ok(Some(found))
}

/// Scans one chunk of the region for garbage, starting at `from`, on a blocking thread.
async fn survey(store: &Store, region: &Region, from: Bytes, point: u64) -> Result<Found, StorageError> {
    let tables = store.tables.clone();
    let region = region.clone();
    let look = move || survey_in(&tables, &region, &from, point, STRIDE);
    let found = tokio::task::spawn_blocking(look).await;
    found.map_err(|_| StorageError::Damaged("look for old versions"))?
}

/// Scans the write table from `from` until the first key boundary after `chunk_records` records.
fn survey_in(
    tables: &Tables,
    region: &Region,
    from: &[u8],
    point: u64,
    stride: usize,
) -> Result<Found, StorageError> {
    let picture = tables.engine.snapshot()?;
    let range = Tables::range_in(from, &region.end, true);
    let mut survey = Survey::new(point);
    let mut keys = Vec::new();
    let mut end_key = |key: Bytes, survey: &mut Survey| {
        let count = survey.end_key();
        if count > 0 {
            keys.push((key, count));
        }
    };
    let mut current: Option<Bytes> = None;
    let mut next = None;
    for (place, pair) in picture.range(&tables.write, borrow(&range))?.enumerate() {
        let (stored_key, stored) = pair?;
        let (key, commit_ts) = mvcc::split(&stored_key)?;
        if current.as_ref() != Some(&key) {
            if let Some(ended) = current.take() {
                end_key(ended, &mut survey);
            }
            if place >= stride {
                next = Some(key);
                break;
            }
            current = Some(key);
        }
        let write = Write::decode(stored).map_err(|_| StorageError::Damaged("record"))?;
        survey.see(commit_ts, write.kind());
    }
    if let Some(ended) = current {
        end_key(ended, &mut survey);
    }
    Ok(Found {
        keys,
        next,
        due: survey.due(),
    })
}

/// Removes the garbage through the region's Raft log. Returns the number of removed records and whether all
/// commands were applied.
async fn remove(
    store: &Store,
    region: &Region,
    found: Vec<(Bytes, usize)>,
    point: u64,
    commands: &mut usize,
) -> (u64, bool) {
    let mut removed = 0;
    for batch in batches(found) {
        let Some(left) = commands.checked_sub(1) else {
            return (removed, false);
        };
        *commands = left;
        let act = TxnAct::Collect(txn_record::Collect {
            safe_point: point,
            keys: batch,
            limit: u32::try_from(BATCH).unwrap_or(u32::MAX),
        });
        let begun = Instant::now();
        match put_through(store, region, act).await {
            Ok(outcome) => {
                removed += outcome.number;
                store.metrics.collected.inc_by(outcome.number);
            }
            Err(refusal) => {
                tracing::debug!(
                    region = region.id,
                    ?refusal,
                    "old versions stay until the next round"
                );
                return (removed, false);
            }
        }
        tokio::time::sleep(begun.elapsed() * REST).await;
    }
    (removed, true)
}

/// Groups keys into commands of at most [`BATCH`] records. A key can appear in several consecutive commands.
fn batches(found: Vec<(Bytes, usize)>) -> Vec<Vec<Bytes>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut room = BATCH;
    for (key, mut count) in found {
        while count > 0 {
            let taken = count.min(room);
            batch.push(key.clone());
            count -= taken;
            room -= taken;
            if room == 0 {
                batches.push(std::mem::take(&mut batch));
                room = BATCH;
            }
        }
    }
    batches.extend((!batch.is_empty()).then_some(batch));
    batches
}

#[cfg(test)]
mod tests {
    use flaredb_core::txn::{Change, Lock, WriteKind};
    use kv_engine::{Batch, Engine, MemoryDisk};

    use super::*;

    #[test]
    fn work_is_cut_into_commands() {
        let cut = |found: &[(&'static str, usize)]| {
            let found = found.iter().map(|(key, count)| (Bytes::from(*key), *count));
            let batches = batches(found.collect()).into_iter();
            batches.map(|batch| batch.len()).collect::<Vec<_>>()
        };
        assert_eq!(cut(&[]), Vec::<usize>::new());
        assert_eq!(cut(&[("a", 1), ("b", BATCH - 1)]), [2]);
        assert_eq!(cut(&[("a", 1), ("b", BATCH * 2), ("c", 1)]), [2, 1, 2]);
    }

    #[test]
    fn a_region_is_surveyed_in_strides() {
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
        let mut batch = Batch::new();
        mvcc::stage(&tables, &mut batch, changes);
        tables.engine.write(batch).unwrap();
        let region = Region {
            start: "b".into(),
            ..Region::default()
        };
        let first = survey_in(&tables, &region, b"b", 4, 6).unwrap();
        assert_eq!(first.keys, [("b".into(), 3), ("c".into(), 3)]);
        assert_eq!((first.next, first.due), (Some("d".into()), 5));
        let rest = survey_in(&tables, &region, b"d", 5, 6).unwrap();
        assert_eq!(rest.keys, [("d".into(), 4)]);
        assert_eq!((rest.next, rest.due), (None, u64::MAX));
    }

    #[test]
    fn a_region_is_gone_over_when_it_is_worth_it() {
        let mut progress = Progress::default();
        assert!(progress.wants_look(100, 0));
        progress.done = 100;
        progress.looked = 200;
        progress.due = u64::MAX;
        assert!(!progress.wants_look(1_000, 0));
        // Writes since the last scan become garbage once the safe point reaches the time of that scan.
        assert!(!progress.wants_look(199, 1) && progress.wants_look(200, 1));
        progress.due = 101;
        assert!(!progress.wants_look(149, 0) && progress.wants_look(150, 0));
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
        let mut batch = Batch::new();
        mvcc::stage(&tables, &mut batch, changes.to_vec());
        tables.engine.write(batch).unwrap();

        let running = BTreeSet::from([5]);
        let found = old_locks_in(&tables, &region, 10, &running).unwrap().unwrap();
        assert_eq!(found.oldest, Some(5), "a running transaction counts");
        assert_eq!(found.locks, [(Bytes::from("b"), Bytes::new(), 10)]);

        let mut other_borders = region.clone();
        other_borders.epoch.version += 1;
        let absent = Region { id: 2, ..region };
        for unknown in [other_borders, absent] {
            assert!(old_locks_in(&tables, &unknown, 10, &running).unwrap().is_none());
        }
    }
}
