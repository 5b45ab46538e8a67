//! An ordered index of a zone's NSEC or NSEC3 records. Clones share unchanged parts.
//!
//! Each record names the next, so they form a circular chain. A link is the index entry for one record. The
//! records themselves stay in the tree, which maps names to their records. All names are in wire format.

use super::{
    canonical,
    links::{Link, Links, Position},
    nsec3,
};
use crate::{name::parent, node::Node, rr::Rtype, tree::Snapshot};

/// Maps each position in the chain to the name under which the tree stores the NSEC or NSEC3 record.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    /// The NSEC3 parameters, or `None` if the zone uses NSEC.
    pub(crate) nsec3: Option<nsec3::Params>,
    /// Length of the apex, which every name ends in and which is left out of positions.
    apex_length: usize,
    links: Links,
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
        Self {
            nsec3,
            apex_length: apex.len(),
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
        match &self.nsec3 {
            None => {
                let labels_below_apex = &name[..name.len().saturating_sub(self.apex_length)];
                Position::new(&canonical::sort_key(labels_below_apex))
            }
            Some(params) => {
                let [_length_byte, hashed_label @ ..] = nsec3::label(&params.hash(name));
                Position::new(&hashed_label)
            }
        }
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
    /// first.
    pub(crate) fn find(&self, name: &[u8]) -> Option<FoundLink<'_>> {
        let position = self.position(name);
        let link = self.links.at_or_before(&position)?;
        Some(FoundLink {
            position: &link.position,
            name: &link.name,
            is_exact_match: link.position == position,
        })
    }

    /// Prepares [`Self::find`] for several positions, and returns the names that it will probably find.
    pub(crate) fn prefetch(&self, positions: &[Position]) -> impl Iterator<Item = &[u8]> + use<'_> {
        self.links.prefetch(positions)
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
