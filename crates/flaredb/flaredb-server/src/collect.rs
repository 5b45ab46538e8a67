//! Collects old versions of the regions that this store leads (`flaredb_core::safepoint` says how far, and why it is safe).
//!
//! ```text
//!   a round:  ask the driver for safe points
//!             settle:  end the transactions that began before them and still hold locks; tell the driver
//!             collect: go over the regions and remove, by their logs, what nobody sees any more
//! ```
//! A region is gone over again when something can have come due, and at most twice in the life time of a version. A round has
//! a bound; a look that is not at its end goes on in the next one.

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

/// Records that one command removes.
const BATCH: usize = 1_024;
/// Commands of one round.
const MAX_COMMANDS: usize = 4_096;
/// Records looked at before what was found is removed.
const STRIDE: usize = 262_144;
/// Locks ended by one command.
const MAX_LOCKS: usize = 1_024;
/// Looks at the locks of one region in one round.
const MAX_PASSES: usize = 64;
/// The work rests for so many times as long as it took: others go first.
const REST: u32 = 2;

/// How far a region is.
#[derive(Debug, Default)]
struct Progress {
    /// No older transaction holds a lock, as of this version of the region.
    settled: u64,
    version: u64,
    /// Up to where it was gone over from end to end.
    done: u64,
    /// When that was, as a timestamp.
    looked: u64,
    /// The region's writes until then.
    writes: u64,
    /// The safe point at which there is something again, by what was there then.
    due: u64,
    /// A look is under way: where it goes on, up to which safe point it collects, what it found to come due.
    next: Option<Bytes>,
    point: u64,
    next_due: u64,
}

impl Progress {
    /// Whether a look up to `point` is worth its while.
    fn wants_look(&self, point: u64, writes: u64) -> bool {
        if self.next.is_some() {
            return true;
        }
        let due = if writes == self.writes {
            self.due
        } else {
            self.due.min(self.looked)
        };
        let half = self.done + self.looked.saturating_sub(self.done) / 2;
        point > self.done && point >= due && point >= half
    }
}

/// Where the keyspaces stand.
type Points = BTreeMap<KeyspaceId, SafePoint>;

/// What a stretch of a region holds.
struct Found {
    /// Keys with how many records can go.
    keys: Vec<(Bytes, usize)>,
    next: Option<Bytes>,
    due: u64,
}

/// Locks of transactions that began before the safe point.
#[derive(Default)]
struct OldLocks {
    /// Of transactions that are not known to run, so many at most as are ended at once.
    locks: Vec<(Bytes, Bytes, u64)>,
    /// When the first of all of them began.
    oldest: Option<u64>,
}

/// The work of one store.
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

    /// One round. What cannot be done now is left to the next one.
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
            // With other borders there are other keys: everything begins anew.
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

    /// Tells the driver how far the regions are settled, and hears how far the keyspaces are.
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

    /// Ends the transactions that began at or before the safe point. Up to the returned timestamp none holds a lock here.
    async fn settle(&self, region: &Region, safe_point: u64) -> Result<u64, StorageError> {
        let mut running = BTreeSet::new();
        for _ in 0..MAX_PASSES {
            // Everything that was locked before the safe point was set is in the state that is read.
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

    /// Asks what became of the transactions, and ends those that do not run. False: it could not be done now.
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

    /// One whose fate cannot be learnt counts as running: its locks stay, and keep the collection back.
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

    /// Goes over a region, or on with it, and removes what nobody sees at or after `point`.
    async fn collect(
        &mut self,
        region: &Region,
        point: u64,
        commands: &mut usize,
    ) -> Result<(), StorageError> {
        let known = self.store.shared.lock().get(&region.id).map(|known| known.writes);
        let (Some(writes), Some(progress)) = (known, self.regions.get_mut(&region.id)) else {
            return Ok(());
        };
        if point == 0 || !progress.wants_look(point, writes) {
            return Ok(());
        }
        // What the rest of the look was for may have been split off.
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
                // From the same place again.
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

/// `None`: the region is gone, or its borders have changed.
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

/// Looks for what can go, from a key on.
async fn survey(store: &Store, region: &Region, from: Bytes, point: u64) -> Result<Found, StorageError> {
    let tables = store.tables.clone();
    let region = region.clone();
    let look = move || survey_in(&tables, &region, &from, point, STRIDE);
    let found = tokio::task::spawn_blocking(look).await;
    found.map_err(|_| StorageError::Damaged("look for old versions"))?
}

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

/// Removes it by the region's log; how many records went, and whether it was all that could be done.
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

/// Cuts the work into commands: a key with more records than one removes comes in several.
fn batches(found: Vec<(Bytes, usize)>) -> Vec<Vec<Bytes>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut room = BATCH;
    for (key, mut count) in found {
        while count > 0 {
            let now = count.min(room);
            batch.push(key.clone());
            count = count - now;
            room = room - now;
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
        // Written since: what was written then comes due as the safe point gets there.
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
