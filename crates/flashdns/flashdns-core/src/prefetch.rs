//! Overlaps the CPU cache misses of a batch of queries.
//!
//! In a large zone, each lookup misses the cache twice: for its hash table slot, and for its records. Signatures take
//! a second lookup, and a denial a search of the chain as well. Issuing each of these loads for the whole batch first
//! lets the CPU wait for them in parallel.

use std::hint::black_box;

use crate::{
    address_set::UNKNOWN_CLIENT,
    dnssec::chain::{ChainWithTree, KnownPositions},
    limits::{MAX_NAME, PREFETCH_BATCH_SIZE},
    message,
    name::to_lowercase,
    primary::Viewer,
    shard::Shard,
    tree::Snapshot,
};

/// A tree with fewer names fits into the CPU cache and is not prefetched.
const MIN_NAMES: usize = 4096;
/// How much of an unsigned row is loaded: enough for a name with an address.
const ROW_BYTES: usize = 64;
/// The most that is loaded of a signed row: enough for three signatures of RSA-2048.
const MAX_SIGNED_ROW_BYTES: usize = 1024;

/// The results of a prefetch that the answers would otherwise compute again.
#[derive(Debug, Default)]
pub struct Prefetched {
    /// The chain positions of the missing names, by zone.
    pub(crate) positions: Vec<KnownPositions>,
}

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
    #[must_use]
    pub fn prefetch<'q>(&self, queries: impl Iterator<Item = &'q [u8]>) -> Prefetched {
        let mut prefetched = Prefetched::default();
        let mut queries = queries.peekable();
        let Some(first) = queries.next() else {
            return prefetched;
        };
        // A single query has no other cache miss to overlap with.
        if queries.peek().is_none() {
            return prefetched;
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
            let positions = tree.prefetch_signatures(&Vec::from_iter(names));
            prefetched.positions.extend(positions);
        }
        prefetched
    }

    /// Prefetches for DNSSEC queries to the only zone of this tree.
    fn prefetch_signatures(&self, names: &[&[u8]]) -> Option<KnownPositions> {
        if names.len() < 2 {
            return None;
        }
        if let Some(cache) = &self.rendered {
            let zones = cache.load();
            return self.prefetch_signed_rows(names, zones.first()?.chain_with_rows());
        }
        let chain = self.presigned.values().next()?;
        self.prefetch_signed_rows(names, (chain, self))
    }

    /// Loads the signed row of each name that exists, and that of the link which covers each other name. Returns
    /// the positions of those other names.
    fn prefetch_signed_rows(
        &self,
        names: &[&[u8]],
        chain_with_rows: ChainWithTree<'_>,
    ) -> Option<KnownPositions> {
        let (chain, signed_rows) = chain_with_rows;
        // A zone that signs each denial does not search its chain.
        let uses_chain = self.serves_chain() || !self.has_signing_keys();
        let mut locations = [None; PREFETCH_BATCH_SIZE];
        let mut free_locations = locations.iter_mut();
        let mut missing = Vec::with_capacity(names.len());
        let mut buffer = [0; MAX_NAME];
        for name in names {
            let Some(name) = to_lowercase(name, &mut buffer) else {
                continue;
            };
            if self.node(name).is_some() {
                if let Some(location) = free_locations.next() {
                    *location = Some(signed_rows.shard_of(name));
                }
            } else if uses_chain {
                missing.push(name.into());
            }
        }
        let positions = (!missing.is_empty()).then(|| chain.locate(missing));
        if let Some(positions) = &positions {
            for (location, covering_name) in free_locations.zip(chain.prefetch(positions)) {
                *location = Some(signed_rows.shard_of(covering_name));
            }
        }

        // The size of a signed row depends mostly on the zone's keys, so one shard stands for all.
        let (first_shard, _) = locations.iter().flatten().next()?;
        let row_bytes = first_shard
            .mean_row_bytes()
            .clamp(ROW_BYTES, MAX_SIGNED_ROW_BYTES);
        load_rows(&locations, row_bytes);
        positions
    }
}
