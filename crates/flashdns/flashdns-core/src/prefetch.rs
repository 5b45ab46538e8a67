//! Overlaps the CPU cache misses of a batch of queries.
//!
//! In a large zone, each lookup misses the cache twice: for its hash table slot, and for its records. Signatures take
//! a second lookup, and a denial a search of the chain as well. Issuing each of these loads for the whole batch first
//! lets the CPU wait for them in parallel.

use std::hint::black_box;

use crate::{
    address_set::UNKNOWN_CLIENT,
    dnssec::chain::ChainWithTree,
    limits::{MAX_NAME, PREFETCH_BATCH_SIZE},
    message,
    name::to_lowercase,
    primary::Viewer,
    shard::Shard,
    tree::Snapshot,
};

/// A tree with fewer names fits into the CPU cache and is not prefetched.
const MIN_NAMES: usize = 4096;
/// How much of a row is loaded: a name with an address, and the same with its NSEC record and two signatures.
const ROW_BYTES: usize = 64;
const SIGNED_ROW_BYTES: usize = 320;

/// The hash table (shard) and the hash (tag) of each name of a batch.
type Locations<'a> = [Option<(&'a Shard, u32)>; PREFETCH_BATCH_SIZE];

/// A DNSSEC query, with the signed tree that answers it.
#[derive(Clone, Copy)]
struct SignedQuery<'a> {
    tree: &'a Snapshot,
    name: &'a [u8],
}

fn has_do_bit(query: &[u8]) -> bool {
    message::body(query).is_ok_and(|(_, edns)| edns.is_some_and(|edns| edns.dnssec_ok))
}

/// Loads all slots, and then all rows. The XOR and `black_box` only keep the compiler from removing the loads.
fn load_rows(locations: &Locations<'_>, row_bytes: usize) {
    let locations = || locations.iter().flatten();
    black_box(locations().fold(0, |sum, (shard, tag)| sum ^ shard.touch_slot(*tag)));
    black_box(locations().fold(0, |sum, (shard, tag)| sum ^ shard.touch_row(*tag, row_bytes)));
}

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

        let mut locations = [None; PREFETCH_BATCH_SIZE];
        let mut signed_queries = [None; PREFETCH_BATCH_SIZE];
        let mut buffer = [0; MAX_NAME];
        for (index, query) in (0..PREFETCH_BATCH_SIZE).zip(std::iter::once(first).chain(queries)) {
            let Some((question, _)) = message::question(query) else {
                continue;
            };
            let Some(name) = to_lowercase(question.name, &mut buffer) else {
                continue;
            };

            // A primary or secondary zone has a tree of its own. All other names are in this tree.
            let zone = self
                .own_tree_zones
                .as_ref()
                .and_then(|zones| zones.closest(name, viewer));
            let tree = zone.map_or(self, |zone| &zone.tree);
            if tree.names() < MIN_NAMES {
                continue;
            }
            locations[index] = Some(tree.shard_of(name));
            let is_signed = tree.has_signing_keys() || !tree.presigned.is_empty();
            if zone.is_some() && is_signed && has_do_bit(query) {
                let name = question.name;
                signed_queries[index] = Some(SignedQuery { tree, name });
            }
        }
        load_rows(&locations, ROW_BYTES);

        // Take the DNSSEC queries one zone at a time.
        while let Some(SignedQuery { tree, .. }) = signed_queries.iter().flatten().next().copied() {
            let names = signed_queries
                .iter_mut()
                .filter_map(|query| query.take_if(|query| std::ptr::eq(query.tree, tree)))
                .map(|query| query.name);
            tree.prefetch_signatures(&Vec::from_iter(names));
        }
    }

    /// Prefetches for DNSSEC queries to the only zone of this tree.
    fn prefetch_signatures(&self, names: &[&[u8]]) {
        if names.len() < 2 {
            return;
        }
        if let Some(cache) = &self.rendered {
            if let Some(zone) = cache.load().first() {
                self.prefetch_signed_rows(names, zone.chain_with_rows());
            }
        } else if let Some(chain) = self.presigned.values().next() {
            self.prefetch_signed_rows(names, (chain, self));
        }
    }

    /// Loads the signed row of each name that exists, and that of the link which covers each other name.
    fn prefetch_signed_rows(&self, names: &[&[u8]], chain_with_rows: ChainWithTree<'_>) {
        let (chain, signed_rows) = chain_with_rows;
        let mut locations = [None; PREFETCH_BATCH_SIZE];
        let mut free_locations = locations.iter_mut();
        let mut missing = Vec::with_capacity(names.len());
        let mut buffer = [0; MAX_NAME];
        for name in names {
            let Some(name) = to_lowercase(name, &mut buffer) else {
                continue;
            };
            if self.node(name).is_none() {
                missing.push(chain.position(name));
            } else if let Some(location) = free_locations.next() {
                *location = Some(signed_rows.shard_of(name));
            }
        }
        for (location, covering_name) in free_locations.zip(chain.prefetch(&missing)) {
            *location = Some(signed_rows.shard_of(covering_name));
        }
        load_rows(&locations, SIGNED_ROW_BYTES);
    }
}
