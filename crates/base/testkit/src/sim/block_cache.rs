//! Evicts raft-engine's block cache between simulated members.
//!
//! raft-engine keeps the last block that it read in a thread-local cache, keyed by file number, offset and
//! length but not by engine. That is correct with one engine per thread. Here all members share one thread,
//! so a member could be served another member's entries. Before a member runs, the cache is therefore
//! overwritten with a block that matches no member's.

use std::cell::RefCell;

use raft::eraftpb::Entry;
use raft_engine::{Config, Engine, LogBatch, MessageExt};

/// Size of the evicting block's only entry. It is larger than any block that a simulated member writes, so
/// the cache key cannot collide.
const EVICTION_ENTRY_BYTES: usize = 20_011;
/// The group and index under which that entry is stored.
const EVICTION_GROUP: u64 = 1;
const EVICTION_INDEX: u64 = 1;

struct EntryExt;

impl MessageExt for EntryExt {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

thread_local! {
    /// A separate engine that holds only the evicting block.
    static EVICTOR: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

fn open() -> Result<Engine, String> {
    let dir = tempfile::Builder::new()
        .prefix("hearth-sim-cache-")
        .tempdir_in(super::disk::scratch_dir())
        .map_err(|e| e.to_string())?;
    let config = Config {
        dir: dir.path().join("log").to_string_lossy().into_owned(),
        // 0 turns compression off, which keeps the block at its full size.
        batch_compression_threshold: raft_engine::ReadableSize(0),
        ..Config::default()
    };
    let engine = Engine::open(config).map_err(|e| e.to_string())?;
    let entry = Entry {
        index: EVICTION_INDEX,
        term: 1,
        data: vec![7; EVICTION_ENTRY_BYTES].into(),
        ..Entry::default()
    };
    let mut batch = LogBatch::default();
    batch
        .add_entries::<EntryExt>(EVICTION_GROUP, &[entry])
        .map_err(|e| e.to_string())?;
    let sync = false;
    engine.write(&mut batch, sync).map_err(|e| e.to_string())?;
    // The process may exit before this thread's destructors run. The engine keeps reading its open files.
    dir.close().map_err(|e| e.to_string())?;
    Ok(engine)
}

/// Evicts whatever a member has read from this thread's block cache.
pub(crate) fn evict() -> Result<(), String> {
    EVICTOR.with_borrow_mut(|slot| {
        let evictor = match slot {
            Some(evictor) => evictor,
            None => slot.insert(open()?),
        };
        // Reading the entry puts its block into the cache.
        evictor
            .get_entry::<EntryExt>(EVICTION_GROUP, EVICTION_INDEX)
            .map(drop)
            .map_err(|e| e.to_string())
    })
}
