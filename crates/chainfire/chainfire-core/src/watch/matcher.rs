//! Finds the watchers that an event affects, using a hash map for single keys and an interval tree for
//! ranges.
//!
//! Watchers of the same keys form a group, so a thousand watchers of one prefix cost one lookup. The tree is
//! a treap ordered by range start. Each node stores the maximum end in its subtree, so a search skips
//! subtrees that end before the key. Priorities come from a fixed pseudo-random sequence, which keeps the
//! tree deterministic.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use bytes::Bytes;

use super::{Change, KeySpan, Mark};
use crate::KeyRange;

/// An index from keys to the watchers of those keys. `W` identifies a watcher.
#[derive(Debug)]
pub struct Matcher<W> {
    /// Maps each watched single key to the slot of its group. A slot is an index into `groups`.
    single_keys: HashMap<Bytes, usize>,
    /// Maps each watched range to the slot of its group.
    ranges: IntervalTree,
    groups: Vec<Group<W>>,
    /// Indices of the unused slots in `groups`.
    free_slots: Vec<usize>,
    /// Maps each watcher to the slot of its group.
    group_of: HashMap<W, usize>,
}

#[derive(Debug)]
struct Group<W> {
    /// `None` while the slot is unused.
    keys: Option<KeyRange>,
    members: BTreeSet<W>,
}

impl<W> Default for Matcher<W> {
    fn default() -> Matcher<W> {
        Matcher {
            single_keys: HashMap::new(),
            ranges: IntervalTree::default(),
            groups: Vec::new(),
            free_slots: Vec::new(),
            group_of: HashMap::new(),
        }
    }
}

impl<W: Copy + Ord + std::hash::Hash> Matcher<W> {
    /// Adds a watcher, replacing any with the same ID. `keys` must not be empty.
    pub fn insert(&mut self, watcher: W, keys: &KeyRange) {
        assert!(!keys.is_empty(), "a watcher's key range must not be empty");
        self.remove(watcher);
        // Copy the keys: they are slices of a whole request, and would keep that buffer alive.
        let keys = keys.to_owned_bytes();
        let slot = self.find_or_create_group(keys);
        if let Some(group) = self.groups.get_mut(slot) {
            group.members.insert(watcher);
        }
        self.group_of.insert(watcher, slot);
    }

    /// Returns the slot of the group that watches exactly `keys`.
    fn find_or_create_group(&mut self, keys: KeyRange) -> usize {
        let vacant_slot = self.free_slots.last().copied().unwrap_or(self.groups.len());
        let slot = if keys.is_single() {
            *self
                .single_keys
                .entry(keys.start().clone())
                .or_insert(vacant_slot)
        } else {
            self.ranges
                .get_or_insert(keys.start(), keys.exclusive_end(), vacant_slot)
        };
        let is_new_group = slot == vacant_slot;
        if is_new_group {
            self.fill_vacant_slot(keys);
        }
        slot
    }

    /// Creates a group without members in the last free slot, or in a new slot if none is free.
    fn fill_vacant_slot(&mut self, keys: KeyRange) {
        let group = Group {
            keys: Some(keys),
            members: BTreeSet::new(),
        };
        let Some(slot) = self.free_slots.pop() else {
            self.groups.push(group);
            return;
        };
        if let Some(unused) = self.groups.get_mut(slot) {
            *unused = group;
        }
    }

    /// Removes a watcher. Returns `false` if it was not registered.
    pub fn remove(&mut self, watcher: W) -> bool {
        let Some(slot) = self.group_of.remove(&watcher) else {
            return false;
        };
        let Some(group) = self.groups.get_mut(slot) else {
            return false;
        };
        group.members.remove(&watcher);
        if group.members.is_empty()
            && let Some(keys) = group.keys.take()
        {
            if keys.is_single() {
                self.single_keys.remove(keys.start());
            } else {
                self.ranges.remove(keys.start(), keys.exclusive_end());
            }
            self.free_slots.push(slot);
        }
        true
    }

    pub fn len(&self) -> usize {
        self.group_of.len()
    }

    pub fn is_empty(&self) -> bool {
        self.group_of.is_empty()
    }

    /// Whether any watcher has a key within `span`.
    pub fn watches_any_of(&self, span: &KeySpan) -> bool {
        let mut watched = self.groups.iter().filter_map(|group| group.keys.as_ref());
        watched.any(|keys| span.overlaps(keys))
    }

    /// Calls `on_match` once for each watcher that `changes` affect. The [`Mark`] holds the first and the
    /// last revision that affect the watcher.
    pub fn for_each_affected(&self, changes: &[Change], on_match: impl FnMut(W, Mark)) {
        let keys = changes.iter().flat_map(|change| {
            let events = change.events.iter();
            events.map(|event| (change.revision, event.kv.key.as_ref()))
        });
        self.for_each_watcher_of(keys, on_match);
    }

    /// Like [`Matcher::for_each_affected`], for pairs of a revision and a key that it changed, in any order.
    pub fn for_each_watcher_of<'a>(
        &self,
        changed_keys: impl Iterator<Item = (i64, &'a [u8])>,
        mut on_match: impl FnMut(W, Mark),
    ) {
        // Collect one mark for each affected group.
        let mut marks_by_slot: BTreeMap<usize, Mark> = BTreeMap::new();
        for (revision, key) in changed_keys {
            let mark = Mark {
                first: revision,
                last: revision,
            };
            let mut mark_group = |slot: usize| {
                let group_mark = marks_by_slot.entry(slot).or_insert(mark);
                *group_mark = group_mark.join(mark);
            };
            if let Some(slot) = self.single_keys.get(key) {
                mark_group(*slot);
            }
            self.ranges.for_each_containing(key, &mut mark_group);
        }

        // Report each group's mark to all of its members.
        for (slot, mark) in marks_by_slot {
            let Some(group) = self.groups.get(slot) else {
                continue;
            };
            for watcher in &group.members {
                on_match(*watcher, mark);
            }
        }
    }
}

/// The exclusive end of a range. `None` is an unbounded end, which sorts after every key.
type End = Option<Bytes>;

fn compare_ends(a: Option<&Bytes>, b: Option<&Bytes>) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(a), Some(b)) => a.cmp(b),
    }
}

fn ends_after(end: Option<&Bytes>, key: &[u8]) -> bool {
    end.is_none_or(|end| end.as_ref() > key)
}

type Link = Option<Box<Node>>;

#[derive(Debug)]
struct Node {
    start: Bytes,
    end: End,
    /// The maximum end in this subtree.
    max_end: End,
    /// The slot of the group that watches this range.
    slot: usize,
    priority: u64,
    left: Link,
    right: Link,
}

impl Node {
    /// Compares this node's range with another one: by start, and then by end.
    fn compare_to_range(&self, start: &Bytes, end: Option<&Bytes>) -> Ordering {
        self.start
            .cmp(start)
            .then_with(|| compare_ends(self.end.as_ref(), end))
    }

    fn update_max_end(&mut self) {
        let mut max_end = self.end.clone();
        for child in [&self.left, &self.right].into_iter().flatten() {
            if compare_ends(child.max_end.as_ref(), max_end.as_ref()) == Ordering::Greater {
                max_end.clone_from(&child.max_end);
            }
        }
        self.max_end = max_end;
    }
}

#[derive(Debug)]
struct IntervalTree {
    root: Link,
    /// State of the generator for node priorities.
    rng_state: u64,
}

impl Default for IntervalTree {
    fn default() -> IntervalTree {
        IntervalTree {
            root: None,
            rng_state: 0x9e37_79b9_7f4a_7c15,
        }
    }
}

impl IntervalTree {
    /// Inserts a range with `slot`, unless the range is already present. Returns the slot that the tree holds
    /// for the range afterwards.
    fn get_or_insert(&mut self, start: &Bytes, end: Option<&Bytes>, slot: usize) -> usize {
        if let Some(existing_slot) = self.find(start, end) {
            return existing_slot;
        }
        let node = Box::new(Node {
            start: start.clone(),
            end: end.cloned(),
            max_end: end.cloned(),
            slot,
            priority: self.next_priority(),
            left: None,
            right: None,
        });
        let (before, after) = split(self.root.take(), start, end);
        self.root = merge(merge(before, Some(node)), after);
        slot
    }

    /// Advances the xorshift64 generator.
    fn next_priority(&mut self) -> u64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.rng_state
    }

    /// Returns the slot of exactly this range.
    fn find(&self, start: &Bytes, end: Option<&Bytes>) -> Option<usize> {
        let mut link = &self.root;
        while let Some(node) = link {
            link = match node.compare_to_range(start, end) {
                Ordering::Equal => return Some(node.slot),
                Ordering::Less => &node.right,
                Ordering::Greater => &node.left,
            };
        }
        None
    }

    fn remove(&mut self, start: &Bytes, end: Option<&Bytes>) {
        self.root = remove_node(self.root.take(), start, end);
    }

    /// Calls `on_match` with the slot of each range that contains `key`.
    fn for_each_containing(&self, key: &[u8], on_match: &mut impl FnMut(usize)) {
        visit_containing(self.root.as_deref(), key, on_match);
    }
}

fn visit_containing(node: Option<&Node>, key: &[u8], on_match: &mut impl FnMut(usize)) {
    let Some(node) = node else {
        return;
    };
    if !ends_after(node.max_end.as_ref(), key) {
        // Every range in this subtree ends before the key.
        return;
    }
    visit_containing(node.left.as_deref(), key, on_match);
    if node.start.as_ref() <= key {
        if ends_after(node.end.as_ref(), key) {
            on_match(node.slot);
        }
        visit_containing(node.right.as_deref(), key, on_match);
    }
}

/// Splits a tree into the nodes that sort before the given range, and the rest.
fn split(link: Link, start: &Bytes, end: Option<&Bytes>) -> (Link, Link) {
    let Some(mut node) = link else {
        return (None, None);
    };
    if node.compare_to_range(start, end) == Ordering::Less {
        let (before, after) = split(node.right.take(), start, end);
        node.right = before;
        node.update_max_end();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), start, end);
        node.left = after;
        node.update_max_end();
        (before, Some(node))
    }
}

/// Joins two trees. Every node of the first must sort before every node of the second.
fn merge(before: Link, after: Link) -> Link {
    match (before, after) {
        (None, link) | (link, None) => link,
        (Some(mut left), Some(mut right)) => {
            // The node with the higher priority becomes the root.
            if left.priority > right.priority {
                left.right = merge(left.right.take(), Some(right));
                left.update_max_end();
                Some(left)
            } else {
                right.left = merge(Some(left), right.left.take());
                right.update_max_end();
                Some(right)
            }
        }
    }
}

fn remove_node(link: Link, start: &Bytes, end: Option<&Bytes>) -> Link {
    let mut node = link?;
    match node.compare_to_range(start, end) {
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
        Ordering::Less => node.right = remove_node(node.right.take(), start, end),
        Ordering::Greater => node.left = remove_node(node.left.take(), start, end),
    }
    node.update_max_end();
    Some(node)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Event, EventKind, KeyValue};

    /// Returns a change that puts one single-byte key for each byte of `keys`.
    fn change(revision: i64, keys: &[u8]) -> Change {
        let events = keys.iter().map(|key| Event {
            kind: EventKind::Put,
            kv: KeyValue {
                key: Bytes::copy_from_slice(&[*key]),
                ..KeyValue::default()
            },
            prev: None,
        });
        Change {
            revision,
            events: events.collect(),
        }
    }

    /// An `end` of `None` selects a single key, and `Some(0)` leaves the range unbounded.
    fn range(start: u8, end: Option<u8>) -> KeyRange {
        let end = end.map_or(Bytes::new(), |end| Bytes::copy_from_slice(&[end]));
        KeyRange::new(Bytes::copy_from_slice(&[start]), end)
    }

    /// Inserts or removes one watcher. A step with an empty range always removes.
    #[derive(Debug)]
    struct Step {
        watcher: u16,
        keys: KeyRange,
        is_insert: bool,
    }

    fn arb_step() -> impl Strategy<Value = Step> {
        let watcher = 0..40_u16;
        let start = 1..30_u8;
        let end = proptest::option::of(0..30_u8);
        (watcher, start, end, any::<bool>()).prop_map(|(watcher, start, end, is_insert)| Step {
            watcher,
            keys: range(start, end),
            is_insert,
        })
    }

    /// Computes the mark of each affected watcher by testing every watcher against every change.
    fn marks_by_scan(watchers: &BTreeMap<u16, KeyRange>, changes: &[Change]) -> BTreeMap<u16, Mark> {
        let mut marks = BTreeMap::new();
        for (watcher, keys) in watchers {
            let touching = changes
                .iter()
                .filter(|change| change.events.iter().any(|event| keys.contains(&event.kv.key)))
                .map(|change| Mark {
                    first: change.revision,
                    last: change.revision,
                });
            if let Some(mark) = touching.reduce(Mark::join) {
                marks.insert(*watcher, mark);
            }
        }
        marks
    }

    proptest! {
        #[test]
        fn it_finds_whom_a_scan_of_all_watchers_finds(
            steps in proptest::collection::vec(arb_step(), 1..200),
            keys_per_revision in proptest::collection::vec(proptest::collection::vec(1..30_u8, 1..4), 1..4),
        ) {
            let mut matcher = Matcher::default();
            let mut all_watchers: BTreeMap<u16, KeyRange> = BTreeMap::new();
            for Step { watcher, keys, is_insert } in steps {
                if is_insert && !keys.is_empty() {
                    matcher.insert(watcher, &keys);
                    all_watchers.insert(watcher, keys);
                } else {
                    prop_assert_eq!(matcher.remove(watcher), all_watchers.remove(&watcher).is_some());
                }
                prop_assert_eq!(matcher.len(), all_watchers.len());
            }

            let first_revision = 10;
            let changes: Vec<Change> = (first_revision..)
                .zip(&keys_per_revision)
                .map(|(revision, keys)| change(revision, keys))
                .collect();
            let mut found = BTreeMap::new();
            matcher.for_each_affected(&changes, |watcher, mark| {
                assert!(found.insert(watcher, mark).is_none(), "each watcher is reported only once");
            });
            prop_assert_eq!(found, marks_by_scan(&all_watchers, &changes));
        }
    }

    fn subtree_depth(link: &Link) -> usize {
        let Some(node) = link else {
            return 0;
        };
        1 + subtree_depth(&node.left).max(subtree_depth(&node.right))
    }

    #[test]
    fn tree_stays_shallow_when_nested_ranges_are_inserted_in_order() {
        let mut matcher = Matcher::default();
        let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
        for n in 1..20_000_u32 {
            matcher.insert(n, &KeyRange::new(key(n), key(100_000 - n)));
        }
        // A balanced tree of this size has 15 levels. Without balancing, it would have one level per range.
        let depth = subtree_depth(&matcher.ranges.root);
        assert!(depth < 80, "{depth}");

        for n in 1..20_000 {
            assert!(matcher.remove(n));
        }
        assert!(matcher.is_empty());
        assert!(matcher.ranges.root.is_none());
    }
}
