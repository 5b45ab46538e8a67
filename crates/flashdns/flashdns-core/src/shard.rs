//! One shard of the name tree: an arena of rows, indexed by an open-addressing hash table.
//!
//! ```text
//!   slots: [low half of hash | row offset] ...   power of two, linear probing, at most 3/4 full
//!   arena: row row (dead row) row ...            see `node`; compacted once a third of it is dead
//! ```
//! A row is one name with its records and the number of its child names, and a `Node` is a view of a row.
//! A name's tag is the low half of its hash, and selects its home slot, where probing starts. Rows are only
//! appended: a row that is replaced or removed stays in the arena, dead, until the next compaction.
//!
//! The overhead is about 15 bytes per name. Cloning a shard takes two memory copies, about 50 KB in a tree of
//! a million names, which makes it cheap to edit a published snapshot.

use crate::{node, node::Node, rr::RrSet};

/// Initial size of the hash table.
const MIN_SLOTS: usize = 8;
/// The arena is not compacted until it has this many dead bytes.
const MIN_COMPACTION_BYTES: usize = 4096;

#[derive(Clone, Copy, Default)]
struct Slot {
    /// The low 32 bits of the name's hash.
    tag: u32,
    /// The row's offset in the arena plus one. 0 marks an empty slot.
    row_ref: u32,
}

/// The result of storing a name's row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreOutcome {
    NewName,
    ExistingName,
    /// The row does not fit, so nothing was stored.
    Full,
}

impl Slot {
    fn is_occupied(self) -> bool {
        self.row_ref != 0
    }

    /// Returns the row's offset in the arena, or `None` if the slot is empty.
    fn row_offset(self) -> Option<usize> {
        self.row_ref.checked_sub(1).map(to_usize)
    }
}

#[derive(Default)]
pub(crate) struct Shard {
    arena: Vec<u8>,
    slots: Vec<Slot>,
    name_count: usize,
    /// Total size of the replaced and removed rows that are still in the arena.
    dead_bytes: usize,
}

impl Clone for Shard {
    fn clone(&self) -> Self {
        // A clone is about to be edited. Leave spare capacity, or that edit would double the vector.
        let mut arena = Vec::with_capacity(self.arena.len() + self.arena.len() / 16 + 256);
        arena.extend_from_slice(&self.arena);
        Self {
            arena,
            slots: self.slots.clone(),
            name_count: self.name_count,
            dead_bytes: self.dead_bytes,
        }
    }
}

fn to_usize(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

impl Shard {
    pub(crate) fn find(&self, tag: u32, name: &[u8]) -> Option<Node<'_>> {
        let slot_index = self.find_slot_index(tag, name)?;
        let slot = *self.slots.get(slot_index)?;
        self.node(slot)
    }

    /// Returns the slots from a tag's home slot to the end of the table.
    fn slots_from_home(&self, tag: u32) -> &[Slot] {
        // The mask saturates because a new shard has no slots.
        let mask = self.slots.len().saturating_sub(1);
        let home = to_usize(tag) & mask;
        &self.slots[home..]
    }

    /// Prefetches a tag's home slot into the CPU cache. The result means nothing; the caller uses it only so
    /// that the compiler keeps the load.
    pub(crate) fn touch_slot(&self, tag: u32) -> u32 {
        self.slots_from_home(tag).first().map_or(0, |slot| slot.row_ref)
    }

    /// Prefetches the first `bytes` of a tag's row. As with [`Self::touch_slot`], the result means nothing.
    pub(crate) fn touch_row(&self, tag: u32, bytes: usize) -> u8 {
        const CACHE_LINE_BYTES: usize = 64;
        let mut occupied = self
            .slots_from_home(tag)
            .iter()
            .take_while(|slot| slot.is_occupied());
        let Some(slot) = occupied.find(|slot| slot.tag == tag) else {
            return 0;
        };
        let row_offset = to_usize(slot.row_ref - 1);
        let load = |offset: usize| self.arena.get(offset).copied().unwrap_or(0);
        let row_end = row_offset + bytes - 1;
        let lines = (row_offset..row_end).step_by(CACHE_LINE_BYTES);
        lines.fold(load(row_end), |sum, offset| sum ^ load(offset))
    }

    pub(crate) fn mean_row_bytes(&self) -> usize {
        (self.arena.len() - self.dead_bytes) / self.name_count.max(1)
    }

    /// Returns the row that a slot refers to, or `None` if the slot is empty.
    fn node(&self, slot: Slot) -> Option<Node<'_>> {
        let offset = slot.row_offset()?;
        self.arena.get(offset..).map(Node::from_row)
    }

    /// Iterates over all nodes in the shard.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        self.slots.iter().filter_map(|slot| self.node(*slot))
    }

    pub(crate) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the node in a slot, or `None` if the slot is empty.
    pub(crate) fn node_in_slot(&self, slot_index: usize) -> Option<Node<'_>> {
        let slot = *self.slots.get(slot_index)?;
        self.node(slot)
    }

    /// Returns the index of the slot that holds `name`, or `None` if the shard lacks the name.
    fn find_slot_index(&self, tag: u32, name: &[u8]) -> Option<usize> {
        let mask = self.slots.len().checked_sub(1)?;
        let mut slot_index = to_usize(tag) & mask;
        // At least a quarter of the slots are empty, so the loop always ends.
        loop {
            let slot = *self.slots.get(slot_index)?;
            if !slot.is_occupied() {
                return None;
            }
            let node = self.node(slot)?;
            if slot.tag == tag && node.name() == name {
                return Some(slot_index);
            }
            slot_index = (slot_index + 1) & mask;
        }
    }

    /// Stores a name's row, replacing any earlier row of that name.
    pub(crate) fn store(&mut self, tag: u32, name: &[u8], children: u32, sets: &[RrSet]) -> StoreOutcome {
        let Some(row_ref) = self.reserve_row(node::size(name, sets)) else {
            return StoreOutcome::Full;
        };
        let is_written = node::write(&mut self.arena, name, children, sets);
        if !is_written {
            return StoreOutcome::Full;
        }
        self.index_row(tag, name, row_ref)
    }

    /// Like [`Self::store`], for a row copied from another tree. Its child count is replaced.
    pub(crate) fn store_row(&mut self, tag: u32, source: Node<'_>, children: u32) -> StoreOutcome {
        let Some(row_ref) = self.reserve_row(source.len()) else {
            return StoreOutcome::Full;
        };
        let row_offset = self.arena.len();
        self.arena.extend_from_slice(source.row());
        node::set_children(&mut self.arena[row_offset..], children);
        self.index_row(tag, source.name(), row_ref)
    }

    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.arena.reserve_exact(bytes);
    }

    /// Reserves space for a row of `size` bytes and returns the `row_ref` that will refer to it. Returns
    /// `None` if the arena has outgrown 32-bit offsets.
    fn reserve_row(&mut self, size: usize) -> Option<u32> {
        if self.arena.capacity() - self.arena.len() < size {
            // Grow by a quarter, because doubling would leave a third of the memory unused on average.
            self.arena.reserve_exact(size.max(self.arena.len() / 4 + 64));
        }
        u32::try_from(self.arena.len() + 1).ok()
    }

    /// Points a name's slot at a newly written row.
    fn index_row(&mut self, tag: u32, name: &[u8], row_ref: u32) -> StoreOutcome {
        let slot = Slot { tag, row_ref };
        if let Some(slot_index) = self.find_slot_index(tag, name) {
            self.count_row_as_dead(slot_index);
            self.set_slot(slot_index, slot);
            return StoreOutcome::ExistingName;
        }
        let would_be_too_full = (self.name_count + 1) * 4 > self.slots.len() * 3;
        if would_be_too_full {
            self.grow();
        }
        self.insert_slot(slot);
        self.name_count += 1;
        StoreOutcome::NewName
    }

    pub(crate) fn set_children(&mut self, tag: u32, name: &[u8], children: u32) {
        if let Some(slot_index) = self.find_slot_index(tag, name)
            && let Some(slot) = self.slots.get(slot_index)
            && let Some(offset) = slot.row_offset()
            && let Some(row) = self.arena.get_mut(offset..)
        {
            node::set_children(row, children);
        }
    }

    /// Removes a name and returns whether it existed.
    pub(crate) fn remove(&mut self, tag: u32, name: &[u8]) -> bool {
        let Some(slot_index) = self.find_slot_index(tag, name) else {
            return false;
        };
        self.clear_slot(slot_index);
        self.name_count -= 1;
        self.compact_if_needed();
        true
    }

    fn count_row_as_dead(&mut self, slot_index: usize) {
        self.dead_bytes += self.node_in_slot(slot_index).map_or(0, Node::len);
    }

    /// Empties a slot with backward-shift deletion: later entries of the probe sequence move up to close the
    /// gap.
    fn clear_slot(&mut self, mut hole: usize) {
        self.count_row_as_dead(hole);
        let mask = self.slots.len() - 1;
        let mut slot_index = hole;
        loop {
            slot_index = (slot_index + 1) & mask;
            let slot = self.slots.get(slot_index).copied().unwrap_or_default();
            if !slot.is_occupied() {
                break;
            }
            let home = to_usize(slot.tag) & mask;
            let distance_from_home = slot_index.wrapping_sub(home) & mask;
            let distance_from_hole = slot_index.wrapping_sub(hole) & mask;
            // An entry may move into the hole only if that does not put it before its home slot.
            if distance_from_home >= distance_from_hole {
                self.set_slot(hole, slot);
                hole = slot_index;
            }
        }
        self.set_slot(hole, Slot::default());
    }

    fn set_slot(&mut self, slot_index: usize, slot: Slot) {
        if let Some(entry) = self.slots.get_mut(slot_index) {
            *entry = slot;
        }
    }

    /// Inserts `slot` at the first empty position of its probe sequence.
    fn insert_slot(&mut self, slot: Slot) {
        let mask = self.slots.len() - 1;
        let mut slot_index = to_usize(slot.tag) & mask;
        while self
            .slots
            .get(slot_index)
            .is_some_and(|entry| entry.is_occupied())
        {
            slot_index = (slot_index + 1) & mask;
        }
        self.set_slot(slot_index, slot);
    }

    fn grow(&mut self) {
        let size = (self.slots.len() * 2).max(MIN_SLOTS);
        let old = std::mem::replace(&mut self.slots, vec![Slot::default(); size]);
        for slot in old.into_iter().filter(|slot| slot.is_occupied()) {
            self.insert_slot(slot);
        }
    }

    /// Compacts the arena if at least a third of it is dead.
    pub(crate) fn compact_if_needed(&mut self) {
        if self.dead_bytes < MIN_COMPACTION_BYTES || self.dead_bytes * 3 < self.arena.len() {
            return;
        }
        let mut arena = Vec::with_capacity(self.arena.len() - self.dead_bytes + MIN_COMPACTION_BYTES);
        for slot in self.slots.iter_mut().filter(|slot| slot.is_occupied()) {
            let from_row_start = self.arena.get(to_usize(slot.row_ref - 1)..).unwrap_or(&[]);
            let row_len = Node::from_row(from_row_start).len();
            let row = from_row_start.get(..row_len).unwrap_or(&[]);
            // Cannot overflow: the new arena is smaller than the old one, whose offsets fit.
            slot.row_ref = u32::try_from(arena.len() + 1).unwrap_or(u32::MAX);
            arena.extend_from_slice(row);
        }
        self.arena = arena;
        self.dead_bytes = 0;
    }

    /// Returns the allocated memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.arena.capacity() + self.slots.capacity() * size_of::<Slot>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rr::Rtype;
    use std::collections::BTreeMap;

    /// Returns a one-label name in wire format.
    fn name_of(number: u8) -> [u8; 3] {
        [1, number, 0]
    }

    /// Returns one of only seven tags. They collide and cluster at the end of the table, so that probing
    /// wraps around.
    fn tag_of(number: u8) -> u32 {
        u32::MAX - u32::from(number % 7)
    }

    #[test]
    fn matches_btree_map_under_random_edits() {
        let mut shard = Shard::default();
        let mut model = BTreeMap::new();
        let mut random = 1_u32;
        for _ in 0..20_000 {
            // A linear congruential generator picks one of 120 one-label names, and whether to store or
            // remove it.
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let number = u8::try_from((random >> 16) % 120).unwrap();
            let name = name_of(number);
            let tag = tag_of(number);
            let is_store = random >> 31 == 0;
            if is_store {
                // The child count and the TTL carry random values, which the model records.
                let children = random;
                let ttl_s = random >> 8;
                let rdata = vec![number; usize::from(number)];
                let private_use_type = Rtype(65280);
                let sets = [RrSet::new(private_use_type, ttl_s, vec![rdata.into()]).unwrap()];
                let outcome = shard.store(tag, &name, children, &sets);
                assert!(outcome != StoreOutcome::Full);
                shard.compact_if_needed();
                let is_new_in_model = model.insert(number, (children, ttl_s)).is_none();
                assert_eq!(outcome == StoreOutcome::NewName, is_new_in_model);
            } else {
                assert_eq!(shard.remove(tag, &name), model.remove(&number).is_some());
            }
            assert_eq!(shard.name_count, model.len());
        }

        for number in 0..120 {
            let actual = shard.find(tag_of(number), &name_of(number));
            let actual = actual.map(|node| (node.children(), node.sets().next().unwrap().ttl_s));
            assert_eq!(actual, model.get(&number).copied());
        }

        // Every byte of the arena is counted as live or dead, and compaction has kept up.
        let live_bytes: usize = shard
            .slots
            .iter()
            .filter_map(|slot| shard.node(*slot))
            .map(Node::len)
            .sum();
        assert_eq!(live_bytes + shard.dead_bytes, shard.arena.len());
        assert!(shard.dead_bytes < MIN_COMPACTION_BYTES.max(shard.arena.len()));
    }
}
