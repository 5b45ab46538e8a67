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
//! A pass scans each keyspace to measure its live data, and compacts those that are *sparse*: at least a
//! third of their data is dead. [`ReclaimMode::Now`], which an operator requests, treats every keyspace that
//! is not empty as sparse.
//!
//! Here a *compaction* is the rewrite of a whole keyspace, which this module starts. A *merge* is what fjall
//! does by itself when enough flushed tables have accumulated.
//!
//! A pass must avoid two hazards. fjall stops if a flush or a merge fills the disk, so each step first checks
//! the free space. And fjall does not merge during a compaction, so newly flushed tables pile up as a
//! *backlog*, which throttles writers if it grows too long.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fjall::{AbstractTree, KeyspaceCreateOptions, SeqNo};

use super::{Disk, Handles, JOURNAL_BYTES};
use crate::config::ReclaimMode;
use crate::error::EngineError;
use crate::keyspace::Keyspace;

/// Amount of dead data in a keyspace that is not worth a compaction.
const TOLERATED_DEAD_BYTES: u64 = 4 << 20;
/// Space that an entry takes in a table in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 16;
/// Space to leave free in addition to what the memtables need. Chainfire, a service that uses this engine,
/// keeps a reserve of disk space and releases it when the disk is full. The headroom must be smaller than
/// that reserve, so that a pass can then run.
const HEADROOM_BYTES: u64 = 6 << 20;
/// Number of flushed tables at which fjall merges them into the next level. fjall stops if the result does
/// not fit on the disk.
const MERGE_TRIGGER_TABLES: usize = 4;
/// Approximate upper bound on the output of such a merge.
const MAX_MERGE_BYTES: u64 = 384 << 20;
/// Minimum interval between scans of a keyspace, as a multiple of the last scan's duration.
const SCAN_PAUSE_FACTOR: u32 = 100;
/// Replaces `SCAN_PAUSE_FACTOR` if the next scan is likely to lead to a compaction.
const SHORT_SCAN_PAUSE_FACTOR: u32 = 5;
/// A compaction is considered likely after more than one deletion per this many stored entries.
const ENTRIES_PER_DELETION: u64 = 8;
/// A compaction takes about this many times as long as a scan.
const COMPACTION_TO_SCAN_TIME_RATIO: f64 = 4.0;
/// Limit on the backlog, in flushed memtables. fjall throttles writes at 20.
const MAX_BACKLOG_MEMTABLES: u64 = 16;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The key that `write_no_op` writes, to add a write to a keyspace without changing any data.
const NO_OP_KEY: &[u8] = b"#flush";

/// Results of earlier reclaim passes.
pub(super) struct History {
    last_pass_at: Instant,
    /// The total bytes that the engine had written at `last_pass_at`.
    written_at_last_pass: u64,
    /// The latest scan of each keyspace.
    scans: BTreeMap<Keyspace, Scan>,
}

/// The result of scanning one keyspace for live data.
struct Scan {
    /// The sequence number of the keyspace's newest write when the scan started. `None` if it had no writes.
    newest_seqno: Option<SeqNo>,
    /// The keyspace's deletion count when the scan started.
    deletions: u64,
    started: Instant,
    duration: Duration,
    density: Density,
}

/// Whether a keyspace has enough dead data to be worth a compaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Density {
    Dense,
    Sparse { live_bytes: u64 },
}

impl Scan {
    /// Whether the keyspace is due for another scan. `deletions` is its current deletion count.
    fn is_outdated(&self, keyspace: &fjall::Keyspace, deletions: u64) -> bool {
        let new_deletions = deletions - self.deletions;
        let has_many_deletions = new_deletions * ENTRIES_PER_DELETION > keyspace.approximate_len() as u64;
        // A keyspace that was sparse may still be so, because its compaction may have been postponed.
        let was_sparse = self.density != Density::Dense;
        if was_sparse || has_many_deletions {
            return self.started.elapsed() >= self.duration * SHORT_SCAN_PAUSE_FACTOR;
        }
        let has_new_writes = self.newest_seqno != keyspace.tree.get_highest_seqno();
        has_new_writes && self.started.elapsed() >= self.duration * SCAN_PAUSE_FACTOR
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

        let journals_freed = self.free_sealed_journals();

        // Scan the keyspaces that are due, and compact the sparse ones.
        let handles = self.handles();
        let mut first_compaction_error = None;
        for (name, current) in handles.iter() {
            let keyspace = &current.handle;
            let deletions = self.lock_writer().deletions.get(name).copied().unwrap_or(0);
            let last_scan = history.scans.get(name);
            let is_due = mode == ReclaimMode::Now
                || last_scan.is_none_or(|scan| scan.is_outdated(keyspace, deletions));
            if !is_due {
                continue;
            }

            let written_before_scan = self.lock_writer().written_bytes;
            let scan = self.scan(keyspace, mode, deletions)?;
            let written_during_scan = self.lock_writer().written_bytes - written_before_scan;
            let is_busy = self.would_throttle_writers(scan.duration, written_during_scan, write_rate);
            // Continue after an error, because a smaller keyspace may still fit on the disk.
            if let Err(error) = self.compact_if_sparse(keyspace, &scan, mode, is_busy) {
                first_compaction_error.get_or_insert(error);
            }
            history.scans.insert(name.clone(), scan);
        }
        self.delete_replaced_tables(&handles)?;

        // If the journals could not be freed, try again: the compactions may have made room for the flushes.
        let journals_freed = journals_freed.or_else(|_| self.free_sealed_journals());
        match first_compaction_error {
            Some(error) => Err(error),
            None => journals_freed,
        }
    }

    /// Compacts a keyspace if its scan found it sparse. `is_busy` means that a compaction would throttle the
    /// writers.
    fn compact_if_sparse(
        &self,
        keyspace: &fjall::Keyspace,
        scan: &Scan,
        mode: ReclaimMode,
        is_busy: bool,
    ) -> Result<(), EngineError> {
        let Density::Sparse { live_bytes } = scan.density else {
            return Ok(());
        };
        if is_busy {
            return match mode {
                ReclaimMode::Now => Err(self.busy_error()),
                // A later pass tries again.
                ReclaimMode::Background => Ok(()),
            };
        }
        self.compact(keyspace, live_bytes, scan.newest_seqno)
    }

    /// Makes fjall delete the tables that compactions have replaced. It does so only when some memtable is
    /// rotated, so this flushes `generations`, a tiny keyspace that holds the engine's own metadata.
    fn delete_replaced_tables(&self, handles: &Handles) -> Result<(), EngineError> {
        let has_replaced_tables = handles
            .values()
            .any(|current| current.handle.tree.version_free_list_len() > 0);
        if has_replaced_tables {
            self.flush(&self.inner.generations, MAX_MERGE_BYTES)?;
        }
        Ok(())
    }

    /// Estimates from a keyspace's scan whether compacting it would build up too long a backlog.
    /// `write_rate` is in bytes per second.
    fn would_throttle_writers(
        &self,
        scan_duration: Duration,
        written_during_scan: u64,
        write_rate: f64,
    ) -> bool {
        let expected_during_scan = write_rate * scan_duration.as_secs_f64();
        let bytes_per_scan = (written_during_scan as f64).max(expected_during_scan);
        let backlog_bytes = bytes_per_scan * COMPACTION_TO_SCAN_TIME_RATIO;
        backlog_bytes > (MAX_BACKLOG_MEMTABLES * self.inner.memtable_bytes) as f64
    }

    fn busy_error(&self) -> EngineError {
        EngineError::Busy {
            path: self.inner.path.clone(),
        }
    }

    /// Fails if continuing a compaction ([`Disk::rewrite`]) would stall writers or leave too little space to
    /// flush.
    pub(super) fn check_rewrite_can_continue(&self) -> Result<(), EngineError> {
        let mut unflushed_bytes = 0;
        for current in self.handles().values() {
            let tree = &current.handle.tree;
            let backlog_memtables = tree.l0_run_count() as u64;
            if backlog_memtables >= MAX_BACKLOG_MEMTABLES {
                return Err(self.busy_error());
            }
            unflushed_bytes += tree.active_memtable().size()
                + tree.sealed_memtable_count() as u64 * self.inner.memtable_bytes;
        }
        self.require_space(unflushed_bytes)
    }

    /// Frees the sealed journals by flushing every keyspace.
    fn free_sealed_journals(&self) -> Result<(), EngineError> {
        let db = &self.inner.db;
        // Up to this size there is only the active journal, which cannot be freed.
        if db.journal_disk_space().map_err(|e| self.error(e))? <= JOURNAL_BYTES {
            return Ok(());
        }

        let mut keyspaces = self.all_fjall_keyspaces()?;

        // `flush` returns as soon as the new table is visible, and fjall frees the journal only after that.
        // One extra flush at the end ensures that the journal is freed before this function returns.
        keyspaces.push(self.inner.generations.clone());
        keyspaces
            .iter()
            .try_for_each(|keyspace| self.flush(keyspace, MAX_MERGE_BYTES))
    }

    /// Opens every keyspace that fjall knows, including those that a running import is filling.
    fn all_fjall_keyspaces(&self) -> Result<Vec<fjall::Keyspace>, EngineError> {
        // Opening a deleted keyspace would recreate it. The writer lock prevents deletions meanwhile.
        let _writer = self.lock_writer();
        let db = &self.inner.db;
        let mut keyspaces = Vec::new();
        for name in db.list_keyspace_names() {
            let keyspace = db.keyspace(&name, KeyspaceCreateOptions::default);
            keyspaces.push(keyspace.map_err(|e| self.error(e))?);
        }
        Ok(keyspaces)
    }

    /// Measures a keyspace's live data, to decide whether it is sparse.
    fn scan(
        &self,
        keyspace: &fjall::Keyspace,
        mode: ReclaimMode,
        deletions: u64,
    ) -> Result<Scan, EngineError> {
        let started = Instant::now();
        let newest_seqno = keyspace.tree.get_highest_seqno();
        let stored = stored_bytes(keyspace);
        let density = match mode {
            ReclaimMode::Now if stored > 0 => {
                // The keyspace is compacted in any case, so the scan only estimates the size of the output.
                let live_bytes = self.live_bytes_up_to(keyspace, stored)?.unwrap_or(stored);
                Density::Sparse { live_bytes }
            }
            ReclaimMode::Background if stored > TOLERATED_DEAD_BYTES => {
                // A keyspace is sparse if at most two thirds of its data is live.
                let max_live_bytes = (stored - TOLERATED_DEAD_BYTES) / 3 * 2;
                match self.live_bytes_up_to(keyspace, max_live_bytes)? {
                    Some(live_bytes) => Density::Sparse { live_bytes },
                    None => Density::Dense,
                }
            }
            // Too little is stored to be worth measuring.
            _ => Density::Dense,
        };
        Ok(Scan {
            newest_seqno,
            deletions,
            started,
            duration: started.elapsed(),
            density,
        })
    }

    /// Returns the size of the keyspace's live data, or `None` if it exceeds `limit`.
    fn live_bytes_up_to(&self, keyspace: &fjall::Keyspace, limit: u64) -> Result<Option<u64>, EngineError> {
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

    /// Flushes and compacts a keyspace. `newest_scanned_seqno` is the newest write when its scan started.
    fn compact(
        &self,
        keyspace: &fjall::Keyspace,
        live_bytes: u64,
        newest_scanned_seqno: Option<SeqNo>,
    ) -> Result<(), EngineError> {
        // The flush may trigger a merge. Only a merge into the last level drops tombstones, so the output may
        // hold all of the flushed tables in addition to the live data.
        let flushed_bytes = MERGE_TRIGGER_TABLES as u64 * self.inner.memtable_bytes;
        self.flush(keyspace, (live_bytes + flushed_bytes).min(MAX_MERGE_BYTES))?;

        // Skip the compaction while a snapshot from before the scan is open. For that snapshot, fjall would
        // keep the dead values, and would keep the replaced tables next to the new ones.
        let collectable_seqno = self.inner.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let has_older_snapshot = newest_scanned_seqno.is_some_and(|scanned| collectable_seqno < scanned);
        if has_older_snapshot {
            return Ok(());
        }

        self.require_space(live_bytes)?;
        let disk = self.clone();
        self.rewrite(keyspace, move || disk.check_rewrite_can_continue())
    }

    /// Flushes the keyspace's memtable to a table and waits for that to finish. The new table may trigger a
    /// merge, whose output is assumed to need at most `max_merge_bytes`.
    ///
    /// The flush starts with a no-op write. fjall frees a journal only when each keyspace with writes in that
    /// journal has a table with a write that is at least as new. A compaction may have dropped the keyspace's
    /// newest writes as dead, and the no-op takes their place.
    fn flush(&self, keyspace: &fjall::Keyspace, max_merge_bytes: u64) -> Result<(), EngineError> {
        let triggers_merge = keyspace.l0_table_count() + 1 >= MERGE_TRIGGER_TABLES;
        let merge_output_bytes = if triggers_merge {
            stored_bytes(keyspace).min(max_merge_bytes)
        } else {
            0
        };
        self.require_space(keyspace.tree.active_memtable().size() + merge_output_bytes)?;
        self.write_no_op(keyspace)?;
        keyspace.rotate_memtable().map_err(|e| self.error(e))?;
        self.wait_for_flush(keyspace)
    }

    /// Writes [`NO_OP_KEY`] again with its current value, or deletes it if it has none, as is usual. The
    /// writer lock prevents this from undoing a concurrent write to that key.
    fn write_no_op(&self, keyspace: &fjall::Keyspace) -> Result<(), EngineError> {
        let _writer = self.lock_writer();
        let mut batch = self.inner.db.batch();
        match keyspace.get(NO_OP_KEY).map_err(|e| self.error(e))? {
            Some(value) => batch.insert(keyspace, NO_OP_KEY, value),
            None => batch.remove(keyspace, NO_OP_KEY),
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

    /// Fails unless the disk has room for `bytes`, the write buffer and [`HEADROOM_BYTES`].
    pub(crate) fn require_space(&self, bytes: u64) -> Result<(), EngineError> {
        let path = &self.inner.path;
        let stat =
            nix::sys::statvfs::statvfs(path).map_err(|e| self.error(std::io::Error::from(e).into()))?;
        let needed = bytes + self.inner.buffered_bytes.load(Ordering::Relaxed) + HEADROOM_BYTES;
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
            .map(|current| stored_bytes(&current.handle))
            .sum()
    }
}

fn stored_bytes(keyspace: &fjall::Keyspace) -> u64 {
    keyspace.disk_space() + keyspace.tree.active_memtable().size()
}
