//! Overlaps the CPU cache misses of a batch of queries.
//!
//! In a large zone, each lookup misses the cache twice: for its hash table slot, and for its records. Issuing
//! these loads for the whole batch first lets the CPU wait for them in parallel.

use std::hint::black_box;

use crate::{
    address_set::UNKNOWN_CLIENT,
    limits::{MAX_NAME, PREFETCH_BATCH_SIZE},
    message,
    primary::Viewer,
    tree::Snapshot,
};

/// A tree with fewer names fits into the CPU cache and is not prefetched.
const MIN_NAMES: usize = 4096;

impl Snapshot {
    /// Loads the memory that the first [`PREFETCH_BATCH_SIZE`] queries will need into the CPU cache. It has
    /// no effect on the responses.
    pub fn prefetch<'q>(&self, queries: impl Iterator<Item = &'q [u8]>) {
        let mut queries = queries.peekable();
        let Some(first) = queries.next() else {
            return;
        };
        // A single query has no other cache miss to overlap with.
        if queries.peek().is_none() {
            return;
        }

        // The clients are not known here. Assume that they are not VMs of a tenant and do not use this server
        // as their resolver. A wrong guess only wastes a prefetch.
        let guest = None;
        let is_recursive = false;
        let viewer = Viewer::new(guest, UNKNOWN_CLIENT, is_recursive);

        // Find the hash table (shard) and the hash (tag) of each query's name.
        let mut locations = [None; PREFETCH_BATCH_SIZE];
        let mut buffer = [0; MAX_NAME];
        for (location, query) in locations.iter_mut().zip(std::iter::once(first).chain(queries)) {
            let Some((question, _)) = message::question(query) else {
                continue;
            };
            let Some(name) = buffer.get_mut(..question.name.len()) else {
                continue;
            };
            name.copy_from_slice(question.name);
            name.make_ascii_lowercase();

            // A primary or secondary zone has a tree of its own. All other names are in this tree.
            let zone = self
                .own_tree_zones
                .as_ref()
                .and_then(|zones| zones.closest(name, viewer));
            let tree = zone.map_or(self, |zone| &zone.tree);
            if tree.names() >= MIN_NAMES {
                *location = Some(tree.shard_of(name));
            }
        }

        // Load all slots, and then all records. The XOR and `black_box` only keep the compiler from removing
        // the loads.
        let locations = || locations.iter().flatten();
        black_box(locations().fold(0, |sum, (shard, tag)| sum ^ shard.touch_slot(*tag)));
        black_box(locations().fold(0, |sum, (shard, tag)| sum ^ shard.touch_row(*tag)));
    }
}
