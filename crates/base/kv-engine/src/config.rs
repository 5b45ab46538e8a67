//! Settings of the on-disk backend.

/// Settings of an engine on disk.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Size of the block cache.
    pub cache_bytes: u64,
    /// Size of the buffered writes at which a checkpoint starts. While it runs, new writes take as much again,
    /// or more if the disk is slow; see [`crate::Engine::is_backlogged`].
    pub buffer_bytes: u64,
    /// Size at which a keyspace's memtable is flushed to a file.
    pub memtable_bytes: u64,
    /// Number of flush and compaction threads. The first thread only flushes, and spins while compaction
    /// requests wait for the others, so using only two would double the cost of every compaction.
    pub workers: usize,
}

impl Default for EngineConfig {
    fn default() -> EngineConfig {
        EngineConfig {
            cache_bytes: 32 << 20,
            buffer_bytes: 8 << 20,
            memtable_bytes: 16 << 20,
            workers: 3,
        }
    }
}

/// Selects the keyspaces that [`crate::Engine::reclaim`] compacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimMode {
    /// Compacts keyspaces in which a third of the data is deleted or overwritten.
    Background,
    /// Compacts all keyspaces, except those that were written after an open snapshot was taken.
    Now,
}
