//! An ordered index of a zone's NSEC or NSEC3 records. Clones share unchanged parts.
//!
//! Each record names the next, so they form a circular chain. A link is the index entry for one record. The
//! records themselves stay in the tree, which maps names to their records. All names are in wire format.

use std::{borrow::Cow, sync::Arc};

use super::{
    canonical,
    links::{Link, Links, Position},
    nsec3,
};
use crate::{name::parent, node::Node, rr::Rtype, tree::Snapshot};

const WILDCARD_LABEL: &[u8] = b"\x01*";

/// Maps each position in the chain to the name under which the tree stores the NSEC or NSEC3 record.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    /// The NSEC3 parameters, or `None` if the zone uses NSEC.
    pub(crate) nsec3: Option<nsec3::Params>,
    apex: Arc<Apex>,
    links: Links,
}

/// The zone's apex, with the two positions that most denials need.
#[derive(Debug)]
struct Apex {
    name: Box<[u8]>,
    position: Position,
    /// The position of the wildcard directly below the apex.
    wildcard_position: Position,
}

/// The positions of some names in one chain, kept so that the names are not hashed again.
#[derive(Debug)]
pub(crate) struct KnownPositions {
    /// Identifies the chain. Its versions share this allocation, and give a name the same position.
    apex: Arc<Apex>,
    names: Vec<Box<[u8]>>,
    /// The position of each of `names`.
    positions: Vec<Position>,
}

impl KnownPositions {
    fn get(&self, chain: &Chain, name: &[u8]) -> Option<&Position> {
        if !Arc::ptr_eq(&self.apex, &chain.apex) {
            return None;
        }
        // Comparing the start in a register rules out most names without a call.
        let start = name.first_chunk::<8>();
        let is_name = |known: &[u8]| known.first_chunk() == start && known == name;
        let index = self.names.iter().position(|known| is_name(known))?;
        self.positions.get(index)
    }
}

fn compute_position(name: &[u8], apex: &[u8], nsec3: Option<&nsec3::Params>) -> Position {
    match nsec3 {
        None => {
            let labels_below_apex = &name[..name.len().saturating_sub(apex.len())];
            Position::new(&canonical::sort_key(labels_below_apex))
        }
        Some(params) => {
            let [_length_byte, hashed_label @ ..] = nsec3::label(&params.hash(name));
            Position::new(&hashed_label)
        }
    }
}

/// The link that matches or covers a name.
pub(crate) struct FoundLink<'a> {
    pub(crate) position: &'a Position,
    /// The name under which the tree stores the link's record.
    pub(crate) name: &'a [u8],
    pub(crate) is_exact_match: bool,
}

/// A denial chain and the tree that holds its records.
pub(crate) type ChainWithTree<'a> = (&'a Chain, &'a Snapshot);

impl Chain {
    pub(crate) fn new(apex: &[u8], nsec3: Option<nsec3::Params>) -> Self {
        let wildcard = [WILDCARD_LABEL, apex].concat();
        let apex = Apex {
            name: apex.into(),
            position: compute_position(apex, apex, nsec3.as_ref()),
            wildcard_position: compute_position(&wildcard, apex, nsec3.as_ref()),
        };
        Self {
            nsec3,
            apex: Arc::new(apex),
            links: Links::default(),
        }
    }

    /// Creates an empty chain with the parameters of a zone that was signed by its primary. Returns `None` if
    /// the zone is not signed.
    fn empty_for(tree: &Snapshot, apex: &[u8]) -> Option<Self> {
        let apex_node = tree.node(apex)?;
        let is_signed = apex_node.set(Rtype::RRSIG).is_some();
        if !is_signed {
            return None;
        }
        let params = apex_node
            .set(Rtype::NSEC3PARAM)
            .and_then(|set| set.rdatas().find_map(nsec3::Params::read));
        Some(Self::new(apex, params))
    }

    /// Indexes the tree of a secondary zone. Returns `None` if the zone is not signed.
    pub(crate) fn from_tree(tree: &Snapshot, apex: &[u8]) -> Option<Self> {
        let empty = Self::empty_for(tree, apex)?;
        Some(empty.index(tree, apex, tree.nodes().map(Node::name)))
    }

    /// Like [`Self::from_tree`], but incremental: `tree` differs from the previously indexed tree only at the
    /// `changed` names.
    pub(crate) fn updated<'n>(
        &self,
        tree: &Snapshot,
        apex: &[u8],
        changed: impl IntoIterator<Item = &'n [u8]>,
    ) -> Option<Self> {
        // New NSEC3 parameters move every link.
        if Self::empty_for(tree, apex)?.nsec3 != self.nsec3 {
            return Self::from_tree(tree, apex);
        }
        Some(self.clone().index(tree, apex, changed.into_iter()))
    }

    /// Adds the links of those `names` that have a chain record in `tree`, and removes the links of the
    /// others.
    fn index<'n>(mut self, tree: &Snapshot, apex: &[u8], names: impl Iterator<Item = &'n [u8]>) -> Self {
        for name in names.filter(|name| name.ends_with(apex)) {
            let records = tree.node(name).and_then(|node| node.set(self.rtype()));
            let is_hash_below_apex = name.first() == Some(&nsec3::LABEL_LEN) && parent(name) == Some(apex);
            if self.nsec3.is_none() {
                let link_name = records.is_some().then_some(name);
                self.set(self.position(name), link_name);
            } else if is_hash_below_apex {
                // While a primary changes its parameters, the zone has two NSEC3 chains. Only the records
                // with this chain's parameters count.
                let is_in_this_chain = records
                    .is_some_and(|set| set.rdatas().any(|rdata| nsec3::Params::read(rdata) == self.nsec3));
                let link_name = is_in_this_chain.then_some(name);
                let hashed_label = &name[1..=usize::from(nsec3::LABEL_LEN)];
                self.set(Position::new(hashed_label), link_name);
            }
        }
        self
    }

    pub(crate) fn rtype(&self) -> Rtype {
        if self.nsec3.is_some() {
            Rtype::NSEC3
        } else {
            Rtype::NSEC
        }
    }

    /// Returns the position of a lower-case name of the zone.
    pub(crate) fn position(&self, name: &[u8]) -> Position {
        compute_position(name, &self.apex.name, self.nsec3.as_ref())
    }

    /// Adds a link, or removes it if `name` is `None`. Returns whether the set of positions changed.
    pub(crate) fn set(&mut self, position: Position, name: Option<&[u8]>) -> bool {
        match name {
            Some(name) => self.links.insert(Link {
                position,
                name: name.into(),
            }),
            None => self.links.remove(&position),
        }
    }

    /// Finds the link that matches or covers a name. The last link also covers names that sort before the
    /// first. `known` only saves work.
    pub(crate) fn find(&self, name: &[u8], known: &[KnownPositions]) -> Option<FoundLink<'_>> {
        if name == &*self.apex.name {
            return self.find_at(&self.apex.position);
        }
        let known_position = known.iter().find_map(|known| known.get(self, name));
        let position = known_position.map_or_else(|| Cow::Owned(self.position(name)), Cow::Borrowed);
        self.find_at(&position)
    }

    /// Like [`Self::find`], for the wildcard directly below `encloser`.
    pub(crate) fn find_wildcard(&self, encloser: &[u8]) -> Option<FoundLink<'_>> {
        if encloser == &*self.apex.name {
            return self.find_at(&self.apex.wildcard_position);
        }
        self.find_at(&self.position(&[WILDCARD_LABEL, encloser].concat()))
    }

    fn find_at(&self, position: &Position) -> Option<FoundLink<'_>> {
        let link = self.links.at_or_before(position)?;
        Some(FoundLink {
            position: &link.position,
            name: &link.name,
            is_exact_match: link.position == *position,
        })
    }

    /// Computes the positions of lower-case names, for later calls of [`Self::find`].
    pub(crate) fn locate(&self, names: Vec<Box<[u8]>>) -> KnownPositions {
        KnownPositions {
            apex: self.apex.clone(),
            positions: names.iter().map(|name| self.position(name)).collect(),
            names,
        }
    }

    /// Loads what [`Self::find`] will read into the CPU cache, and returns the names that it will probably find.
    pub(crate) fn prefetch(&self, known: &KnownPositions) -> impl Iterator<Item = &[u8]> + use<'_> {
        self.links.prefetch(&known.positions)
    }

    /// Returns the name of the link before `position`, wrapping around at the start.
    pub(crate) fn before(&self, position: &Position) -> Option<&[u8]> {
        Some(&self.links.before(position)?.name)
    }

    /// Returns the name of the link after `position`, wrapping around at the end.
    pub(crate) fn after(&self, position: &Position) -> Option<&[u8]> {
        Some(&self.links.after(position)?.name)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.links.iter().map(|link| &*link.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APEX: &[u8] = b"\x07example\0";

    fn child(label: &str) -> Box<[u8]> {
        [&[u8::try_from(label.len()).unwrap()], label.as_bytes(), APEX]
            .concat()
            .into()
    }

    fn chain(nsec3: Option<nsec3::Params>) -> Chain {
        let mut chain = Chain::new(APEX, nsec3);
        for name in (0..50)
            .map(|number| child(&format!("h{number}")))
            .chain([APEX.into()])
        {
            chain.set(chain.position(&name), Some(&name));
        }
        chain
    }

    #[test]
    fn known_positions_are_used_only_for_their_own_name_and_chain() {
        let chains = [None, nsec3::Params::new(0, b""), nsec3::Params::new(1, b"salt")].map(chain);
        let names = Vec::from_iter((0..50).map(|number| child(&format!("h{number}x"))));
        let known = chains.each_ref().map(|chain| chain.locate(names[..25].to_vec()));
        for (chain, own) in chains.iter().zip(&known) {
            assert!(own.get(chain, &names[0]).is_some());
            for name in names.iter().chain([&APEX.into()]) {
                let expected = chain.find_at(&chain.position(name)).unwrap();
                assert_eq!(chain.find(name, &known).unwrap().name, expected.name);
            }
            let wildcard = chain.find_at(&chain.position(&child("*"))).unwrap();
            assert_eq!(chain.find_wildcard(APEX).unwrap().name, wildcard.name);
        }
    }
}
