//! The sorted list behind a denial chain. Clones share the leaves that have not changed.
//!
//! ```text
//!   Links ──> [Leaf, Leaf, ...] ──> up to 128 links each, in order
//! ```
//! It has two flat levels instead of a B-tree's many, so that the searches of a batch of queries can advance together
//! and wait for memory at the same time. Invariant: no leaf is empty.

use std::{
    hint::{black_box, select_unpredictable},
    sync::Arc,
};

use super::nsec3;
use crate::limits::PREFETCH_BATCH_SIZE;

/// An edit copies one leaf, and the list of leaves.
const MAX_LEAF_LINKS: usize = 128;

/// The sort key of a link. With NSEC, this is the canonical sort key of the owner name without the zone's
/// apex. With NSEC3, it is the hashed label. The key is split so that `head` decides most comparisons.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The first 16 bytes, padded with zeros. The padding is unambiguous, because no label's key starts with
    /// a zero.
    head: u128,
    rest: Box<[u8]>,
}

impl Position {
    pub(super) fn new(key: &[u8]) -> Self {
        let (first, rest) = key.split_at(key.len().min(16));
        let mut head = [0; 16];
        head[..first.len()].copy_from_slice(first);
        Self {
            head: u128::from_be_bytes(head),
            rest: rest.into(),
        }
    }

    /// For an NSEC3 chain, returns the hashed first label of the owner name, with its length byte.
    pub(crate) fn label(&self) -> Vec<u8> {
        [&[nsec3::LABEL_LEN][..], &self.head.to_be_bytes(), &self.rest].concat()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) position: Position,
    /// The name under which the tree stores the NSEC or NSEC3 record.
    pub(super) name: Arc<[u8]>,
}

#[derive(Clone, Debug)]
struct Leaf {
    /// A copy of the first link's `head`, so that choosing a leaf rarely reads one.
    first_head: u128,
    links: Arc<Vec<Link>>,
}

impl Leaf {
    fn new(links: Vec<Link>) -> Self {
        Self {
            first_head: links[0].position.head,
            links: Arc::new(links),
        }
    }
}

/// The place of a position among the links.
struct Place {
    leaf: usize,
    /// The index of the first link in that leaf which is not before the position.
    index: usize,
    is_occupied: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Links {
    leaves: Arc<Vec<Leaf>>,
}

impl Links {
    /// Returns the last leaf that starts at or before `position`, or else the first leaf.
    fn leaf_index(&self, position: &Position) -> usize {
        let mut following = self
            .leaves
            .partition_point(|leaf| leaf.first_head <= position.head);
        let candidates = &self.leaves[..following];
        // Comparing only the heads is faster, and decides unless the last of these leaves has the same one.
        if candidates
            .last()
            .is_some_and(|leaf| leaf.first_head == position.head)
        {
            following = candidates.partition_point(|leaf| leaf.links[0].position <= *position);
        }
        following.saturating_sub(1)
    }

    /// Returns `None` if there are no links.
    fn place(&self, position: &Position) -> Option<Place> {
        let leaf = self.leaf_index(position);
        let links = &self.leaves.get(leaf)?.links;
        let index = links.partition_point(|link| link.position < *position);
        let is_occupied = links.get(index).is_some_and(|link| link.position == *position);
        Some(Place {
            leaf,
            index,
            is_occupied,
        })
    }

    /// Returns the link before a place. The last link comes before the first.
    fn previous(&self, place: &Place) -> Option<&Link> {
        if let Some(index) = place.index.checked_sub(1) {
            return self.leaves[place.leaf].links.get(index);
        }
        let leaf = self.leaves[..place.leaf].last().or(self.leaves.last())?;
        leaf.links.last()
    }

    /// Returns the link at `position`, or else the one before it.
    pub(super) fn at_or_before(&self, position: &Position) -> Option<&Link> {
        let place = self.place(position)?;
        if place.is_occupied {
            return self.leaves[place.leaf].links.get(place.index);
        }
        self.previous(&place)
    }

    pub(super) fn before(&self, position: &Position) -> Option<&Link> {
        self.previous(&self.place(position)?)
    }

    /// Returns the link after `position`. The first link comes after the last.
    pub(super) fn after(&self, position: &Position) -> Option<&Link> {
        let place = self.place(position)?;
        let index = place.index + usize::from(place.is_occupied);
        let next_leaf = &self.leaves[(place.leaf + 1) % self.leaves.len()];
        self.leaves[place.leaf]
            .links
            .get(index)
            .or(next_leaf.links.first())
    }

    /// Adds a link, or replaces the one at its position. Returns whether the position is new.
    pub(super) fn insert(&mut self, link: Link) -> bool {
        let Some(place) = self.place(&link.position) else {
            self.leaves = Arc::new(vec![Leaf::new(vec![link])]);
            return true;
        };
        if place.is_occupied {
            // Most edits leave the chain as it is, and then copy nothing.
            if self.leaves[place.leaf].links[place.index].name != link.name {
                self.edit_leaf(place.leaf, |links| links[place.index] = link);
            }
            return false;
        }
        self.edit_leaf(place.leaf, |links| links.insert(place.index, link));
        true
    }

    /// Returns whether there was a link at `position`.
    pub(super) fn remove(&mut self, position: &Position) -> bool {
        let Some(place) = self.place(position).filter(|place| place.is_occupied) else {
            return false;
        };
        self.edit_leaf(place.leaf, |links| drop(links.remove(place.index)));
        true
    }

    /// Changes the links of a leaf, and then removes or splits it if necessary.
    fn edit_leaf(&mut self, index: usize, edit: impl FnOnce(&mut Vec<Link>)) {
        let leaves = Arc::make_mut(&mut self.leaves);
        let leaf = &mut leaves[index];
        let links = Arc::make_mut(&mut leaf.links);
        edit(links);
        let Some(first) = links.first() else {
            leaves.remove(index);
            return;
        };
        leaf.first_head = first.position.head;
        if links.len() > MAX_LEAF_LINKS {
            let second_half = links.split_off(links.len() / 2);
            links.shrink_to_fit();
            leaves.insert(index + 1, Leaf::new(second_half));
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.leaves.iter().flat_map(|leaf| leaf.links.iter())
    }

    /// Loads what [`Self::at_or_before`] will read for up to [`PREFETCH_BATCH_SIZE`] positions into the CPU cache.
    /// Returns the names that it will probably find.
    pub(super) fn prefetch(&self, positions: &[Position]) -> impl Iterator<Item = &[u8]> + use<'_> {
        // The links among which each search goes on.
        let mut candidates: [&[Link]; PREFETCH_BATCH_SIZE] = [&[]; PREFETCH_BATCH_SIZE];
        for (links, position) in candidates.iter_mut().zip(positions) {
            if let Some(leaf) = self.leaves.get(self.leaf_index(position)) {
                *links = &leaf.links;
            }
        }
        // Each round halves every search. Without a branch on the result, the CPU starts all loads of a round at once.
        for _ in 0..MAX_LEAF_LINKS.ilog2() {
            for (links, position) in candidates.iter_mut().zip(positions) {
                let half = links.len() / 2;
                if let Some(middle) = links.get(half) {
                    let start = select_unpredictable(middle.position.head <= position.head, half, 0);
                    *links = &links[start..][..links.len() - half];
                }
            }
        }
        let names = candidates
            .into_iter()
            .filter_map(|links| Some(&*links.first()?.name));
        black_box(
            names
                .clone()
                .fold(0, |sum, name| sum ^ name.first().copied().unwrap_or(0)),
        );
        names
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Many keys share their first 16 bytes, also across leaves.
    fn position(number: u16) -> Position {
        Position::new(format!("{:016}{number:04}", number / 300).as_bytes())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn behaves_like_a_circular_sorted_map(
            edits in prop::collection::vec((0..900_u16, 1..200_u16, prop::option::weighted(0.6, any::<u8>())), 1..20),
        ) {
            let mut links = Links::default();
            let mut model = BTreeMap::new();
            let mut versions = Vec::new();
            for (start, count, name) in edits {
                for number in start..start + count {
                    let position = position(number);
                    match name {
                        Some(name) => {
                            let is_new = links.insert(Link { position, name: [name].into() });
                            prop_assert_eq!(is_new, model.insert(number, name).is_none());
                        }
                        None => prop_assert_eq!(links.remove(&position), model.remove(&number).is_some()),
                    }
                }
                versions.push((links.clone(), model.clone()));
            }

            // Later edits have not changed earlier versions.
            for (links, model) in versions {
                let found = |link: Option<&Link>| link.map(|link| (link.position.clone(), link.name[0]));
                let expected = |entry: Option<(&u16, &u8)>| entry.map(|(number, name)| (position(*number), *name));
                prop_assert_eq!(links.iter().count(), model.len());
                for number in 0..1100 {
                    let position = position(number);
                    let at_or_before = model.range(..=number).next_back().or(model.last_key_value());
                    let before = model.range(..number).next_back().or(model.last_key_value());
                    let after = model.range(number + 1..).next().or(model.first_key_value());
                    prop_assert_eq!(found(links.at_or_before(&position)), expected(at_or_before));
                    prop_assert_eq!(found(links.before(&position)), expected(before));
                    prop_assert_eq!(found(links.after(&position)), expected(after));
                }
            }
        }
    }

    #[test]
    fn a_prefetch_finds_the_covering_links() {
        let position = |number: u16| Position::new(&number.to_be_bytes());
        let mut links = Links::default();
        for number in (0..2000).step_by(2) {
            links.insert(Link {
                position: position(number),
                name: number.to_be_bytes().into(),
            });
        }
        let numbers = [0, 1, 127, 128, 777, 1999];
        let names = Vec::from_iter(links.prefetch(&numbers.map(position)));
        assert_eq!(names, numbers.map(|number| (number & !1).to_be_bytes()));
    }
}
