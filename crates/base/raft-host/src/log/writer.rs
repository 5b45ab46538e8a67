//! The queue of log records that are not durable yet, and the code that writes them.
//!
//! The host's thread only queues records. Any thread may write the queue; normally the log worker does.
//! Records that arrive during a sync share the next one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use prost::Message as _;
use raft_engine::Engine;
use raft_engine::env::FileSystem;

use super::mark::Mark;
use super::times::SyncTimes;
use super::{Batch, KEY_META, META_GROUP, MetaRecord, SyncLatency};
use crate::Fatal;
use crate::error::panic_text;

/// Numbers the batches that this process has queued. A batch is durable only after all earlier ones.
pub(crate) type BatchNumber = u64;

/// Writes to the log's files, on any kind of file system.
pub(super) trait WriteBatch: Send {
    /// Appends `batch` and syncs it.
    fn write(&mut self, batch: Batch) -> Result<(), Fatal>;
}

/// The log's files, and the state that only the writer uses.
pub(super) struct LogFiles<F: FileSystem> {
    pub(super) engine: Arc<Engine<F>>,
    pub(super) mark: Mark<F>,
    /// The record that was written with the last batch.
    pub(super) meta: MetaRecord,
    pub(super) dir: PathBuf,
}

impl<F: FileSystem> WriteBatch for LogFiles<F> {
    fn write(&mut self, mut batch: Batch) -> Result<(), Fatal> {
        self.meta.seq += 1;
        self.meta.digest ^= batch.digest_change;
        let sync = true;
        batch
            .records
            .put(META_GROUP, KEY_META.to_vec(), self.meta.encode_to_vec())
            .and_then(|()| self.engine.write(&mut batch.records, sync))
            .map_err(|e| Fatal {
                reason: format!("writing the raft log in `{}` failed: {e}", self.dir.display()),
            })?;
        self.mark.write(self.meta.seq).map_err(|e| Fatal {
            reason: format!("writing `{}` failed: {e}", self.dir.join("MARK").display()),
        })
    }
}

#[derive(Default)]
struct Queue {
    /// All queued batches, merged.
    batch: Option<Batch>,
    newest: BatchNumber,
}

/// The state of the queue after a batch was added.
pub(super) struct Queued {
    pub(super) number: BatchNumber,
    /// Whether the queue was empty, so that no write is scheduled yet.
    pub(super) is_first: bool,
    pub(super) total_bytes: usize,
}

pub(crate) struct LogWriter {
    queue: Mutex<Queue>,
    /// Locked during a write. `None` once the log is closed.
    files: Mutex<Option<Box<dyn WriteBatch>>>,
    durable: AtomicU64,
    /// The first error. The contents of the disk are unknown after a failed sync, so nothing more is written.
    failure: OnceLock<Fatal>,
    times: Mutex<SyncTimes>,
    pub(crate) latency: Arc<SyncLatency>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LogWriter {
    pub(super) fn new(files: Box<dyn WriteBatch>) -> LogWriter {
        LogWriter {
            queue: Mutex::default(),
            files: Mutex::new(Some(files)),
            durable: AtomicU64::new(0),
            failure: OnceLock::new(),
            times: Mutex::default(),
            latency: Arc::default(),
        }
    }

    pub(super) fn enqueue(&self, mut batch: Batch) -> Result<Queued, Fatal> {
        let mut queue = lock(&self.queue);
        let is_first = queue.batch.is_none();
        let merged = match &mut queue.batch {
            Some(merged) => {
                merged.digest_change ^= batch.digest_change;
                merged.records.merge(&mut batch.records).map_err(|e| Fatal {
                    reason: format!("queueing records for the raft log failed: {e}"),
                })?;
                merged
            }
            empty => empty.insert(batch),
        };
        let total_bytes = merged.records.approximate_size();
        queue.newest += 1;
        Ok(Queued {
            number: queue.newest,
            is_first,
            total_bytes,
        })
    }

    /// Makes every batch durable that was queued before the call.
    pub(crate) fn sync(&self) -> Result<(), Fatal> {
        let mut files = lock(&self.files);
        self.check()?;
        let mut queue = lock(&self.queue);
        let Some(batch) = queue.batch.take() else {
            return Ok(());
        };
        let newest = queue.newest;
        drop(queue);

        let written = match files.as_deref_mut() {
            Some(files) => self.write_timed(files, batch),
            None => Err(Fatal {
                reason: "the raft log was closed before its last records were written".to_owned(),
            }),
        };
        match written {
            Ok(()) => {
                self.durable.store(newest, Ordering::Release);
                Ok(())
            }
            Err(fatal) => Err(self.failure.get_or_init(|| fatal).clone()),
        }
    }

    fn write_timed(&self, files: &mut dyn WriteBatch, batch: Batch) -> Result<(), Fatal> {
        let started_at = Instant::now();
        self.latency.begin(started_at);
        // raft-engine panics on a failed fsync.
        let written = catch_unwind(AssertUnwindSafe(|| files.write(batch)));
        let duration = started_at.elapsed();
        self.latency.end(duration);
        self.times().record(duration);
        written.unwrap_or_else(|panic| {
            Err(Fatal {
                reason: panic_text(&*panic),
            })
        })
    }

    /// Fails if any write has failed.
    pub(crate) fn check(&self) -> Result<(), Fatal> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns the newest batch that is durable.
    pub(crate) fn durable(&self) -> BatchNumber {
        self.durable.load(Ordering::Acquire)
    }

    pub(crate) fn times(&self) -> MutexGuard<'_, SyncTimes> {
        lock(&self.times)
    }

    /// Releases the files. Batches that are still queued are lost.
    pub(super) fn close(&self) {
        lock(&self.files).take();
    }
}
