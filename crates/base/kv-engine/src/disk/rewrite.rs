//! A full compaction that can be cancelled.
//!
//! While a full compaction runs, fjall compacts nothing else, and it halts all writers once enough flushed
//! memtables have accumulated. The compaction must therefore be cancelled before that happens.
//!
//! The only hook into a running compaction is a filter, which sees each live entry and can return an error.
//! fjall creates the filter through a factory that takes no argument of ours. But a full compaction runs on
//! the calling thread, so `Disk::rewrite` passes its state to the factory in a thread-local variable.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::{fs, io};

use fjall::AbstractTree;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};

use super::Disk;
use crate::error::EngineError;
use crate::mutex::lock;

/// Amount of data copied between two cancellation checks.
const CHECK_INTERVAL_BYTES: usize = 256 << 10;

thread_local! {
    /// The cancellation state for the compaction that this thread is about to run. It is never set on fjall's
    /// own threads.
    static PENDING_CANCELLATION: RefCell<Option<Cancellation>> = const { RefCell::new(None) };
}

/// The state needed to cancel one compaction and remove its output.
struct Cancellation {
    disk: Disk,
    keyspace: fjall::Keyspace,
    /// Called periodically. An error cancels the compaction.
    check: Box<dyn FnMut() -> Result<(), EngineError> + Send>,
    /// Passes the reason for the cancellation to `Disk::rewrite`.
    reason_tx: mpsc::SyncSender<EngineError>,
    /// Lower bound on the IDs of the compaction's output tables.
    first_table_id: u64,
    /// The data copied since the last call of `check`.
    unchecked_bytes: usize,
}

impl Cancellation {
    /// Deletes the tables written by the cancelled compaction, which fjall would keep until the next start.
    ///
    /// Every table from `first_table_id` on comes from the compaction, a flush or an ingestion. While both
    /// locks are held, all flushed and ingested tables are in the tree's current version. The others are the
    /// output.
    fn remove_output(&self) -> io::Result<()> {
        let tree = &self.keyspace.tree;
        let _no_ingestion = lock(&self.disk.inner.ingestion_lock);
        let _no_flush = tree.get_flush_lock();
        let live_tables: BTreeSet<u64> = tree
            .current_version()
            .iter_tables()
            .map(|table| table.id())
            .collect();
        for id in self.first_table_id..tree.next_table_id() {
            let path = self.keyspace.path().join(format!("tables/{id}"));
            // An empty table has no file.
            if !live_tables.contains(&id) && path.exists() {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Keeps every entry, and periodically checks whether to cancel. Holds `None` in fjall's own compactions.
struct CancellationFilter(Option<Cancellation>);

impl CompactionFilter for CancellationFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let Some(cancellation) = &mut self.0 else {
            return Ok(Verdict::Keep);
        };
        cancellation.unchecked_bytes += item.key().len() + item.value()?.len();
        if cancellation.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            cancellation.unchecked_bytes = 0;
            if let Err(reason) = (cancellation.check)() {
                let error = io::Error::other(reason.to_string());
                cancellation.remove_output()?;
                let _ = cancellation.reason_tx.try_send(reason);
                return Err(error.into());
            }
        }
        Ok(Verdict::Keep)
    }
}

struct CancellationFilterFactory;

impl Factory for CancellationFilterFactory {
    fn name(&self) -> &'static str {
        "cancellation"
    }

    /// fjall calls this after the keyspace's other compactions have ended, and before it creates the first
    /// output table. So no table of another compaction has an ID from `first_table_id` on.
    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let mut pending = PENDING_CANCELLATION.take();
        if let Some(cancellation) = &mut pending {
            cancellation.first_table_id = cancellation.keyspace.tree.next_table_id();
        }
        Box::new(CancellationFilter(pending))
    }
}

pub(super) fn filter_factory() -> Arc<dyn Factory> {
    Arc::new(CancellationFilterFactory)
}

impl Disk {
    /// Compacts all of a keyspace's tables. `check` is called periodically; if it fails, the compaction is
    /// cancelled and the tables are unchanged.
    pub(super) fn rewrite(
        &self,
        keyspace: &fjall::Keyspace,
        check: impl FnMut() -> Result<(), EngineError> + Send + 'static,
    ) -> Result<(), EngineError> {
        let (reason_tx, reason_rx) = mpsc::sync_channel(1);
        PENDING_CANCELLATION.set(Some(Cancellation {
            disk: self.clone(),
            keyspace: keyspace.clone(),
            check: Box::new(check),
            reason_tx,
            // `make_filter` sets the real value.
            first_table_id: u64::MAX,
            unchecked_bytes: 0,
        }));
        let outcome = keyspace.major_compact();
        PENDING_CANCELLATION.set(None);
        outcome.map_err(|error| match reason_rx.try_recv() {
            Ok(cancellation_reason) => cancellation_reason,
            Err(_) => self.error(error),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineConfig;
    use crate::keyspace::Keyspace;

    #[test]
    fn a_rewrite_yields_before_writers_stall_and_removes_only_its_output() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let disk = Disk::open(dir.path(), &EngineConfig::default()).unwrap();
            let name = Keyspace::named("a").unwrap();
            disk.create(&name).unwrap();
            let keyspace = disk.handles().get(&name).unwrap().handle.clone();
            (disk, keyspace)
        };
        // Each value is large enough to cause a check, and 25 checks are enough to exceed the backlog limit.
        let (disk, keyspace) = open();
        for key in 0..25 {
            keyspace.insert([key], vec![key; CHECK_INTERVAL_BYTES]).unwrap();
        }
        keyspace.rotate_memtable_and_wait().unwrap();
        let output = keyspace
            .path()
            .join(format!("tables/{}", keyspace.tree.next_table_id()));
        let busy_disk = disk.clone();
        let hot_keyspace = keyspace.clone();
        let partial_output = output.clone();

        // Each check flushes one more memtable, like a busy writer, until the backlog cancels the compaction.
        let outcome = disk.rewrite(&keyspace, move || {
            assert!(partial_output.exists());
            assert!(hot_keyspace.tree.l0_run_count() < 20, "fjall slows writers down");
            hot_keyspace.insert("hot", "new").unwrap();
            hot_keyspace.rotate_memtable_and_wait().unwrap();
            busy_disk.check_rewrite_can_continue()
        });
        assert!(matches!(outcome, Err(EngineError::Busy { .. })), "{outcome:?}");
        assert!(!output.exists());
        drop((disk, keyspace));

        // No data was lost: after a restart, an undisturbed compaction keeps every key.
        let (disk, keyspace) = open();
        disk.rewrite(&keyspace, || Ok(())).unwrap();
        assert_eq!(keyspace.table_count(), 1);
        assert_eq!(keyspace.len().unwrap(), 26, "the 25 large keys and `hot`");
    }
}
