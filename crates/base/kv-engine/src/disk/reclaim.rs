//! Frees the disk space of deleted and overwritten data.
//!
//! fjall does so only as a side effect of further writes. Until then, three things occupy space:
//!
//! | what | is freed by |
//! |---|---|
//! | a sealed journal | flushing every keyspace that has writes in it |
//! | dead values in tables | compacting them together with their tombstones |
//! | tables that a compaction replaced | the next memtable rotation after their last snapshot is dropped |
//!
//! A pass scans each keyspace to measure its live data, and compacts those that are *sparse*: at least a third
//! of their data is dead. [`ReclaimMode::Now`] treats every keyspace that is not empty as sparse.
//!
//! Here a *compaction* is the rewrite of a whole keyspace, which this module starts. A *merge* is what fjall does
//! by itself when enough flushed tables have accumulated.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use fjall::{AbstractTree, KeyspaceCreateOptions, SeqNo};

use super::{Disk, JOURNAL_BYTES};
use crate::{EngineError, ReclaimMode};

/// Amount of dead data in a keyspace that is not worth a compaction.
const SLACK_BYTES: u64 = 4 << 20;
/// Space that an entry takes in a table in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 16;
/// Space to leave free in addition to what the memtables need, because a flush to a full disk stops the
/// engine. It is less than the reserve that Chainfire releases when its disk is full.
const HEADROOM_BYTES: u64 = 6 << 20;
/// Number of flushed tables at which fjall merges them into the next level. fjall stops if the result does
/// not fit on the disk.
const MERGE_TRIGGER_TABLES: usize = 4;
/// Approximate upper bound on the output of such a merge.
const MAX_MERGE_BYTES: u64 = 384 << 20;
/// Minimum interval between scans of a keyspace, as a multiple of the last scan's duration.
const SCAN_PAUSE_FACTOR: u32 = 100;
/// Replaces `SCAN_PAUSE_FACTOR` if the next scan is likely to lead to a compaction.
const SHORT_PAUSE_FACTOR: u32 = 5;
/// A compaction is considered likely after more than one deletion per this many stored entries.
const ENTRIES_PER_DELETION: u64 = 8;
/// A compaction takes about this many times as long as a scan.
const COMPACTION_FACTOR: f64 = 4.0;
/// Limit on the flushed memtables that accumulate during a full compaction. fjall throttles writes at 20.
const MAX_BACKLOG_MEMTABLES: u64 = 16;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A key that `flush` rewrites with its current value (usually none), to add a write without changing any
/// data.
const TOUCHED_KEY: &[u8] = b"#flush";

/// Results of earlier reclaim passes.
pub(super) struct History {
    last_pass_at: Instant,
    /// The total bytes that the engine had written at `last_pass_at`.
    written_at_last_pass: u64,
    /// The latest scan of each keyspace.
    scans: BTreeMap<Arc<str>, Scan>,
}

/// The result of scanning one keyspace for live data.
struct Scan {
    newest_write: Option<SeqNo>,
    /// The keyspace's deletion count when the scan started.
    deletions: u64,
    started: Instant,
    duration: Duration,
    /// The size of the live data, if the keyspace is sparse enough to compact.
    sparse_live_bytes: Option<u64>,
}

impl Scan {
    /// Whether the keyspace is due for another scan. A sparse keyspace is rescanned after a short pause,
    /// because its compaction may have been postponed.
    fn is_outdated(&self, keyspace: &fjall::Keyspace, deletions: u64) -> bool {
        let has_shrunk =
            (deletions - self.deletions) * ENTRIES_PER_DELETION > keyspace.approximate_len() as u64;
        if self.sparse_live_bytes.is_some() || has_shrunk {
            return self.started.elapsed() >= self.duration * SHORT_PAUSE_FACTOR;
        }
        self.newest_write != keyspace.tree.get_highest_seqno()
            && self.started.elapsed() >= self.duration * SCAN_PAUSE_FACTOR
    }
}

impl History {
    pub(super) fn new() -> History {
        History {
            last_pass_at: Instant::now(),
            written_at_last_pass: 0,
            scans: BTreeMap::new(),
        }
    }

    /// Records the start of a pass. Returns the bytes written per second since the previous pass.
    fn start_pass(&mut self, total_written: u64) -> f64 {
        let previous_pass_at = std::mem::replace(&mut self.last_pass_at, Instant::now());
        let written_before = std::mem::replace(&mut self.written_at_last_pass, total_written);
        (total_written - written_before) as f64 / previous_pass_at.elapsed().as_secs_f64()
    }
}

impl Disk {
    /// Runs one reclaim pass: frees sealed journals, compacts sparse keyspaces and releases the tables that
    /// were replaced.
    pub(crate) fn reclaim(&self, mode: ReclaimMode) -> Result<(), EngineError> {
        let mut history = self
            .inner
            .reclaim_history
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let total_written = self.lock_writer().written_bytes;
        let recent_write_rate = history.start_pass(total_written);
        let write_rate = match mode {
            ReclaimMode::Background => recent_write_rate,
            // The past write rate is ignored, because the operator may just have stopped the writers.
            ReclaimMode::Now => 0.0,
        };

        let eviction_result = self.evict_journals();
        let handles = self.handles();
        let mut outcome = Ok(());
        for (name, (_, keyspace)) in handles.iter() {
            let deletions = self.lock_writer().deletions.get(name).copied().unwrap_or(0);
            let last_scan = history.scans.get(name);
            let is_due = mode == ReclaimMode::Now
                || last_scan.is_none_or(|scan| scan.is_outdated(keyspace, deletions));
            if !is_due {
                continue;
            }

            let written_before_scan = self.lock_writer().written_bytes;
            let scan = self.scan(keyspace, mode, deletions)?;
            let during_scan = (self.lock_writer().written_bytes - written_before_scan) as f64;
            // Estimate how much would be written during the compaction, and skip it if that backlog would
            // throttle writers.
            let backlog_bytes = during_scan.max(write_rate * scan.duration.as_secs_f64()) * COMPACTION_FACTOR;
            let is_busy = backlog_bytes > (MAX_BACKLOG_MEMTABLES * self.inner.memtable_bytes) as f64;
            let compaction_result = match scan.sparse_live_bytes {
                Some(live_size) if !is_busy => self.compact(keyspace, live_size, scan.newest_write),
                Some(_) if mode == ReclaimMode::Now => Err(self.busy_error()),
                // A background pass leaves a busy keyspace to a later pass.
                Some(_) | None => Ok(()),
            };
            // Keep the first error but continue, because a smaller keyspace may still fit on the disk.
            outcome = outcome.and(compaction_result);
            history.scans.insert(name.clone(), scan);
        }

        // Replaced tables are deleted only at a memtable rotation, so force one.
        if handles
            .values()
            .any(|(_, keyspace)| keyspace.tree.version_free_list_len() > 0)
        {
            self.flush(&self.inner.generations, MAX_MERGE_BYTES)?;
        }
        // The compactions may have freed the space that the first attempt lacked.
        let retried_eviction = eviction_result.or_else(|_| self.evict_journals());
        outcome.and(retried_eviction)
    }

    fn busy_error(&self) -> EngineError {
        EngineError::Busy {
            path: self.inner.path.clone(),
        }
    }

    /// Fails if continuing a full compaction would stall writers or leave too little space to flush.
    pub(super) fn check_rewrite_can_continue(&self) -> Result<(), EngineError> {
        let mut unflushed = 0;
        for (_, keyspace) in self.handles().values() {
            let tree = &keyspace.tree;
            if tree.l0_run_count() as u64 >= MAX_BACKLOG_MEMTABLES {
                return Err(self.busy_error());
            }
            unflushed += tree.active_memtable().size()
                + tree.sealed_memtable_count() as u64 * self.inner.memtable_bytes;
        }
        self.require_space(unflushed)
    }

    /// Frees the sealed journals by flushing every keyspace.
    fn evict_journals(&self) -> Result<(), EngineError> {
        let db = &self.inner.db;
        // Up to this size there is only the active journal, which cannot be freed.
        if db.journal_disk_space().map_err(|e| self.error(e))? <= JOURNAL_BYTES {
            return Ok(());
        }
        // Include the keyspaces of a running import. The writer lock ensures that none is deleted in the
        // meantime, since opening a deleted keyspace would recreate it.
        let writer = self.lock_writer();
        let open = |name: &str| db.keyspace(name, KeyspaceCreateOptions::default);
        let keyspaces: Result<Vec<_>, _> = db.list_keyspace_names().iter().map(|name| open(name)).collect();
        drop(writer);
        let mut keyspaces = keyspaces.map_err(|e| self.error(e))?;
        // The last flush becomes visible before it frees the journal. One more rotation ensures that the
        // journal is freed before this returns.
        keyspaces.push(self.inner.generations.clone());
        keyspaces
            .iter()
            .try_for_each(|keyspace| self.flush(keyspace, MAX_MERGE_BYTES))
    }

    /// Measures a keyspace's live data, to decide whether it is sparse.
    fn scan(
        &self,
        keyspace: &fjall::Keyspace,
        mode: ReclaimMode,
        deletions: u64,
    ) -> Result<Scan, EngineError> {
        let started = Instant::now();
        let newest_write = keyspace.tree.get_highest_seqno();
        let stored = stored_bytes(keyspace);
        let sparse_live_bytes = match mode {
            ReclaimMode::Now if stored > 0 => Some(self.live_bytes(keyspace, stored)?.unwrap_or(stored)),
            ReclaimMode::Background if stored > SLACK_BYTES => {
                // A keyspace is sparse if at most two thirds of its data is live.
                self.live_bytes(keyspace, (stored - SLACK_BYTES) / 3 * 2)?
            }
            _ => None,
        };
        Ok(Scan {
            newest_write,
            deletions,
            started,
            duration: started.elapsed(),
            sparse_live_bytes,
        })
    }

    /// Returns the size of the keyspace's live data, or `None` if it exceeds `limit`.
    fn live_bytes(&self, keyspace: &fjall::Keyspace, limit: u64) -> Result<Option<u64>, EngineError> {
        let mut live = 0;
        for entry in keyspace.iter() {
            let (key, value) = entry.into_inner().map_err(|e| self.error(e))?;
            live += (key.len() + value.len()) as u64 + ENTRY_OVERHEAD_BYTES;
            if live > limit {
                return Ok(None);
            }
        }
        Ok(Some(live))
    }

    /// Flushes and fully compacts a keyspace. `scanned_seqno` is the newest write when its scan started.
    fn compact(
        &self,
        keyspace: &fjall::Keyspace,
        live_bytes: u64,
        scanned_seqno: Option<SeqNo>,
    ) -> Result<(), EngineError> {
        // A merge above the last level keeps the tombstones of the flushed tables.
        let flushed_bytes = MERGE_TRIGGER_TABLES as u64 * self.inner.memtable_bytes;
        self.flush(keyspace, (live_bytes + flushed_bytes).min(MAX_MERGE_BYTES))?;
        // Skip the compaction while an older snapshot is open. It would retain the dead values, and the
        // replaced tables next to the new ones.
        let collectable_seqno = self.inner.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        if scanned_seqno.is_some_and(|scanned| collectable_seqno < scanned) {
            return Ok(());
        }
        self.require_space(live_bytes)?;
        let disk = self.clone();
        self.rewrite(keyspace, move || disk.check_rewrite_can_continue())
    }

    /// Flushes the keyspace's memtable to a table and waits for that to finish. `merge_bytes` bounds the
    /// output of a merge that the new table may trigger.
    ///
    /// It first adds a no-op write, because a journal is retained until each of its keyspaces has a later
    /// write in a table, and a compaction may have dropped the last one.
    fn flush(&self, keyspace: &fjall::Keyspace, merge_bytes: u64) -> Result<(), EngineError> {
        let triggers_merge = keyspace.l0_table_count() + 1 >= MERGE_TRIGGER_TABLES;
        let merge_output_bytes = if triggers_merge {
            stored_bytes(keyspace).min(merge_bytes)
        } else {
            0
        };
        self.require_space(keyspace.tree.active_memtable().size() + merge_output_bytes)?;
        self.write_no_op(keyspace)?;
        keyspace.rotate_memtable().map_err(|e| self.error(e))?;
        self.wait_for_flush(keyspace)
    }

    /// Writes the current state of [`TOUCHED_KEY`] again. The lock prevents a real write from being undone.
    fn write_no_op(&self, keyspace: &fjall::Keyspace) -> Result<(), EngineError> {
        let _writer = self.lock_writer();
        let mut batch = self.inner.db.batch();
        match keyspace.get(TOUCHED_KEY).map_err(|e| self.error(e))? {
            Some(value) => batch.insert(keyspace, TOUCHED_KEY, value),
            None => batch.remove(keyspace, TOUCHED_KEY),
        }
        batch.commit().map_err(|e| self.error(e))
    }

    fn wait_for_flush(&self, keyspace: &fjall::Keyspace) -> Result<(), EngineError> {
        let started = Instant::now();
        while keyspace.sealed_memtable_count() > 0 {
            if started.elapsed() > FLUSH_TIMEOUT {
                return Err(self.error(std::io::Error::other("a flush did not finish").into()));
            }
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Fails unless the disk has room for `bytes` plus [`HEADROOM_BYTES`].
    pub(crate) fn require_space(&self, bytes: u64) -> Result<(), EngineError> {
        let path = &self.inner.path;
        let stat =
            nix::sys::statvfs::statvfs(path).map_err(|e| self.error(std::io::Error::from(e).into()))?;
        let needed = bytes + HEADROOM_BYTES;
        if stat.blocks_available() * stat.fragment_size() < needed {
            return Err(EngineError::NoSpace {
                path: path.clone(),
                needed,
            });
        }
        Ok(())
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.handles()
            .values()
            .map(|(_, keyspace)| stored_bytes(keyspace))
            .sum()
    }
}

fn stored_bytes(keyspace: &fjall::Keyspace) -> u64 {
    keyspace.disk_space() + keyspace.tree.active_memtable().size()
}
