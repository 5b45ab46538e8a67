//! Cache of recently read values, keyed by revision. The value at a revision never changes, so writes need
//! not invalidate entries.

use bytes::Bytes;
use chainfire_core::Point;
use quick_cache::{Weighter, sync::Cache};

/// The cache's capacity is the host's memory divided by this, within the bounds below. Only reads fill the
/// cache.
const MEMORY_DIVISOR: u64 = 256;
const MIN_BYTES: u64 = 8 << 20;
const MAX_BYTES: u64 = 256 << 20;
/// Memory that an entry uses in addition to its value.
const OVERHEAD: u64 = 128;
/// Used to estimate the number of entries, which sizes the shards and the eviction history.
const TYPICAL_ENTRY: u64 = 4096;

#[derive(Clone, Copy, Debug)]
struct BySize;

impl Weighter<Point, Bytes> for BySize {
    fn weight(&self, _: &Point, value: &Bytes) -> u64 {
        OVERHEAD + value.len() as u64
    }
}

#[derive(Debug)]
pub(crate) struct ValueCache(Cache<Point, Bytes, BySize>);

impl ValueCache {
    pub(crate) fn for_this_machine() -> ValueCache {
        let memory = nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total());
        let bytes = (memory / MEMORY_DIVISOR).clamp(MIN_BYTES, MAX_BYTES);
        let entries = usize::try_from(bytes / TYPICAL_ENTRY).unwrap_or(usize::MAX);
        ValueCache(Cache::with_weighter(entries, bytes, BySize))
    }

    pub(crate) fn get(&self, at: Point) -> Option<Bytes> {
        self.0.get(&at)
    }

    /// Stores a copy, because the engine's bytes may be a slice of a whole block.
    pub(crate) fn insert(&self, at: Point, value: &[u8]) {
        self.0.insert(at, Bytes::copy_from_slice(value));
    }

    pub(crate) fn clear(&self) {
        self.0.clear();
    }
}
