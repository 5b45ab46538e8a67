//! The log on disk. One `raft-engine` log holds the entries and hard states of all groups. Their writes are
//! collected in [`Batch`]es and queued, and one append and one fsync write the whole queue (`writer.rs`).
//!
//! raft-engine verifies every record's checksum, but it silently drops a bad last record. That is right for a
//! record that a crash has torn, which was never acknowledged. It is wrong for a record that was corrupted
//! later, which may have been acknowledged. Two checks detect such a loss when the log is opened:
//!
//! - The mark (`mark.rs`). Every batch has a sequence number, which is written to a separate file after the
//!   batch's fsync. A log that ends before that number has lost durable records and is refused.
//! - The digest. raft-engine moves old records that are still needed to a second queue of files
//!   (`*.rewrite`), where it also drops a bad last record. Every batch therefore stores a checksum over the
//!   records of all groups, which must match the records that are found.

mod group;
#[cfg(test)]
mod guard_tests;
mod latency;
mod mark;
mod times;
mod verify;
mod writer;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_disk::durable;
use prost::Message as _;
use raft_engine::env::FileSystem;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};

pub(crate) use group::{GroupLog, SnapshotPosition};
pub(crate) use latency::SyncLatency;
use mark::Mark;
pub use times::SYNC_BUCKETS_US;
pub use verify::{verify_log, verify_log_tail};
use writer::LogFiles;
pub(crate) use writer::{BatchNumber, LogWriter};

use crate::config::LogConfig;
use crate::{Fatal, OpenError};

/// The reserved group id under which the log stores its own record.
const META_GROUP: u64 = u64::MAX;
/// Key of the last batch's [`MetaRecord`].
const KEY_META: &[u8] = b"meta";

/// A host whose queue of unwritten records is larger than this waits for its disk.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// Written with every batch.
#[derive(Clone, PartialEq, prost::Message)]
struct MetaRecord {
    /// Sequence number of the batch.
    #[prost(uint64, tag = "1")]
    seq: u64,
    /// XOR of [`record_digest`] over the records of all groups.
    #[prost(fixed32, tag = "2")]
    digest: u32,
}

/// Tells raft-engine the type of a log entry and how to get its index.
struct EntryExt;

impl MessageExt for EntryExt {
    type Entry = raft::eraftpb::Entry;

    fn index(entry: &Self::Entry) -> u64 {
        entry.index
    }
}

/// The log of all groups of a host.
pub(crate) struct Log<F: FileSystem> {
    engine: Arc<Engine<F>>,
    writer: Arc<LogWriter>,
    /// Whether nothing had been written to the log when it was opened.
    is_new: bool,
    /// Whether records were queued for which no write is scheduled yet.
    needs_write: bool,
    dir: PathBuf,
}

impl<F: FileSystem> Drop for Log<F> {
    /// State machines keep the writer, which must not keep the directory locked.
    fn drop(&mut self) {
        self.writer.close();
    }
}

/// Writes of any number of groups that are made durable with one fsync.
pub(crate) struct Batch {
    records: LogBatch,
    /// The value to XOR into the log's digest when this batch is written.
    digest_change: u32,
}

impl Batch {
    /// Adds a group's record. `stored_digest` is the [`record_digest`] of the record that it replaces, and is
    /// updated to that of the new record.
    fn put(&mut self, group: u64, key: &[u8], value: Vec<u8>, stored_digest: &mut u32) -> Result<(), String> {
        let new_digest = record_digest(group, key, &value);
        // XOR removes the old record from the digest and adds the new record.
        self.digest_change ^= *stored_digest ^ new_digest;
        *stored_digest = new_digest;
        self.records
            .put(group, key.to_vec(), value)
            .map_err(|e| e.to_string())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }
}

/// Returns one record's contribution to the log's digest.
fn record_digest(group: u64, key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&group.to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

fn digest_of_all_groups<F: FileSystem>(engine: &Engine<F>) -> u32 {
    let mut digest = 0;
    for id in engine.raft_groups() {
        if id == META_GROUP {
            continue;
        }
        for key in [group::KEY_GROUP, group::KEY_HARD_STATE] {
            if let Some(value) = engine.get(id, key) {
                digest ^= record_digest(id, key, &value);
            }
        }
    }
    digest
}

impl<F: FileSystem> Log<F> {
    pub(crate) fn open(dir: &Path, config: &LogConfig, file_system: Arc<F>) -> Result<Log<F>, OpenError>
    where
        F: 'static,
    {
        let io_error = |error: std::io::Error| OpenError::Io {
            dir: dir.to_owned(),
            reason: error.to_string(),
        };
        // raft-engine would create the directory without syncing its parent.
        durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE).map_err(io_error)?;
        let engine_config = Config {
            dir: dir.to_string_lossy().into_owned(),
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            recovery_threads: 1,
            target_file_size: ReadableSize(config.file_bytes),
            purge_threshold: ReadableSize(config.purge_bytes),
            enable_log_recycle: true,
            prefill_for_recycle: config.prefill_bytes > 0,
            prefill_limit: (config.prefill_bytes > 0).then_some(ReadableSize(config.prefill_bytes)),
            ..Config::default()
        };
        let damaged = |reason: String| OpenError::Damaged {
            dir: dir.to_owned(),
            reason,
        };
        // raft-engine panics on some kinds of corruption. Turn that into an error that the operator can act
        // on.
        let open_engine =
            AssertUnwindSafe(|| Engine::open_with_file_system(engine_config, file_system.clone()));
        let engine = match catch_unwind(open_engine) {
            Ok(result) => result.map_err(|e| open_error(dir, e))?,
            Err(panic) => return Err(damaged(crate::error::panic_text(&*panic))),
        };

        // Refuse a log that has lost durable records.
        let meta = engine.get(META_GROUP, KEY_META).unwrap_or_default();
        let MetaRecord {
            seq,
            digest: stored_digest,
        } = MetaRecord::decode(meta.as_slice()).map_err(|e| damaged(format!("its own record: {e}")))?;
        let actual_digest = digest_of_all_groups(&engine);
        let (mark, marked_seq) = Mark::open(dir, &file_system).map_err(|e| OpenError::Io {
            dir: dir.to_owned(),
            reason: format!("the file `MARK`: {e}"),
        })?;
        if seq < marked_seq {
            return Err(damaged(format!(
                "it ends with batch {seq}, but batch {marked_seq} was on disk: a record in the newest `*.raftlog` \
                 file is corrupt or missing"
            )));
        }
        if stored_digest != actual_digest {
            return Err(damaged(
                "a group's record is corrupt or missing in the `*.rewrite` files".to_owned(),
            ));
        }

        let is_new = seq == 0;
        if is_new {
            // raft-engine syncs the directory after creating every file except the first.
            durable::sync_dir(dir).map_err(io_error)?;
        }
        let engine = Arc::new(engine);
        let files = LogFiles {
            engine: engine.clone(),
            mark,
            meta: MetaRecord {
                seq,
                digest: actual_digest,
            },
            dir: dir.to_owned(),
        };
        Ok(Log {
            engine,
            writer: Arc::new(LogWriter::new(Box::new(files))),
            is_new,
            needs_write: false,
            dir: dir.to_owned(),
        })
    }

    /// Opens a group's log. `initial` is stored as its membership if the group is new.
    pub(crate) fn open_group(
        &mut self,
        group: u64,
        initial: &crate::Membership,
    ) -> Result<GroupLog<F>, OpenError> {
        if self.has_group(group) {
            // Records of an earlier replica of the group may still be queued.
            self.writer.sync().map_err(|e| self.io_error(e.reason))?;
        }
        let mut batch = self.new_batch();
        let log = GroupLog::open(self.engine.clone(), &self.dir, group, initial, &mut batch)?;
        self.commit(batch).map_err(|e| self.io_error(e.reason))?;
        Ok(log)
    }

    /// Deletes a group's records except for its term and vote, because the group may be opened again and must
    /// not vote twice in a term.
    pub(crate) fn clear_group(&mut self, group: u64) -> Result<(), OpenError> {
        if !self.has_group(group) {
            return Ok(());
        }
        let mut group_log = self.open_group(group, &crate::Membership::default())?;
        let mut batch = self.new_batch();
        group_log
            .clear(&mut batch)
            .map_err(|reason| self.io_error(reason))?;
        self.commit(batch).map_err(|e| self.io_error(e.reason))
    }

    fn io_error(&self, reason: String) -> OpenError {
        OpenError::Io {
            dir: self.dir.clone(),
            reason,
        }
    }

    /// Whether the log has a record of `group`.
    pub(crate) fn has_group(&self, group: u64) -> bool {
        self.engine.get(group, group::KEY_GROUP).is_some()
    }

    pub(crate) fn new_batch(&self) -> Batch {
        Batch {
            records: LogBatch::default(),
            digest_change: 0,
        }
    }

    /// Writes an empty batch to bring the mark up to date. The mark is never synced, so after a power failure
    /// it may be far behind the log. Until the next batch, a corruption of the batches after the mark would
    /// then go unnoticed.
    pub(crate) fn refresh_mark(&mut self) -> Result<(), Fatal> {
        if self.is_new {
            return Ok(());
        }
        self.writer.enqueue(self.new_batch())?;
        self.writer.sync()
    }

    /// Queues a batch, which is durable once [`LogWriter::durable`] has reached the returned number.
    pub(crate) fn enqueue(&mut self, batch: Batch) -> Result<BatchNumber, Fatal> {
        let queued = self.writer.enqueue(batch)?;
        self.needs_write |= queued.is_first;
        if queued.total_bytes > MAX_QUEUED_BYTES {
            self.writer.sync()?;
        }
        Ok(queued.number)
    }

    /// Makes a batch durable, with everything that was queued before it. This blocks the host, so only rare
    /// changes use it: those of groups, members and snapshots.
    pub(crate) fn commit(&mut self, batch: Batch) -> Result<(), Fatal> {
        if batch.is_empty() {
            return Ok(());
        }
        self.writer.enqueue(batch)?;
        self.writer.sync()
    }

    /// Returns whether the caller must schedule a [`LogWriter::sync`].
    pub(crate) fn take_needs_write(&mut self) -> bool {
        std::mem::take(&mut self.needs_write)
    }

    pub(crate) fn writer(&self) -> &Arc<LogWriter> {
        &self.writer
    }

    /// Returns a function that reclaims the files that hold no live records. It can run on any thread.
    pub(crate) fn purge(&self) -> impl FnOnce() -> Result<(), Fatal> + Send + use<F> {
        let engine = self.engine.clone();
        let writer = self.writer.clone();
        let dir = self.dir.clone();
        move || {
            // The records that make entries obsolete may still be queued.
            writer.sync()?;
            engine.purge_expired_files().map(drop).map_err(|e| Fatal {
                reason: format!(
                    "reclaiming old files of the raft log in `{}` failed: {e}",
                    dir.display()
                ),
            })
        }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }
}

fn open_error(dir: &Path, error: raft_engine::Error) -> OpenError {
    use raft_engine::Error as E;
    let dir = dir.to_owned();
    let reason = error.to_string();
    match error {
        E::Io(_) => OpenError::Io { dir, reason },
        // raft-engine has no error variant for a locked directory.
        E::Other(_) if reason.contains("lock") => OpenError::Locked { dir },
        E::Other(_) => OpenError::Io { dir, reason },
        _ => OpenError::Damaged { dir, reason },
    }
}
