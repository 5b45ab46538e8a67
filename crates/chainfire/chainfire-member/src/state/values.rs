//! Cache of recently read values, keyed by revision. The value at a revision never changes, so writes need
//! not invalidate entries.

use bytes::Bytes;
use chainfire_core::EventRevision;
use quick_cache::{Weighter, sync::Cache};

/// The cache's capacity is the usable memory divided by this, within the bounds below. Only reads fill the
/// cache.
const MEMORY_DIVISOR: u64 = 256;
const MIN_BYTES: u64 = 8 << 20;
const MAX_BYTES: u64 = 256 << 20;
/// Memory that an entry uses in addition to its value.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// Used to estimate the number of entries, which sizes the shards and the eviction history.
const TYPICAL_ENTRY_BYTES: u64 = 4096;

#[derive(Clone, Copy, Debug)]
struct SizeWeighter;

impl Weighter<EventRevision, Bytes> for SizeWeighter {
    fn weight(&self, _: &EventRevision, value: &Bytes) -> u64 {
        ENTRY_OVERHEAD_BYTES + value.len() as u64
    }
}

#[derive(Debug)]
pub(crate) struct ValueCache(Cache<EventRevision, Bytes, SizeWeighter>);

impl ValueCache {
    pub(crate) fn sized_for_host() -> ValueCache {
        let memory = kv_engine::usable_memory_bytes();
        let bytes = (memory / MEMORY_DIVISOR).clamp(MIN_BYTES, MAX_BYTES);
        let entries = usize::try_from(bytes / TYPICAL_ENTRY_BYTES).unwrap_or(usize::MAX);
        ValueCache(Cache::with_weighter(entries, bytes, SizeWeighter))
    }

    pub(crate) fn get(&self, position: EventRevision) -> Option<Bytes> {
        self.0.get(&position)
    }

    /// Stores a copy, because the engine's bytes may be a slice of a whole block.
    pub(crate) fn insert(&self, position: EventRevision, value: &[u8]) {
        self.0.insert(position, Bytes::copy_from_slice(value));
    }

    pub(crate) fn clear(&self) {
        self.0.clear();
    }
}
