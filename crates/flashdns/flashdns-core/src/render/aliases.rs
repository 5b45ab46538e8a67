//! Expands ALIAS records to addresses for zone transfers, and lists the targets that the caller must resolve.
//!
//! An ALIAS gives a name the addresses of another name, its target. A secondary may not know this record
//! type, so the zone that it receives (the rendered zone) has those addresses as A and AAAA records.
//!
//! This crate cannot resolve a target outside the tree. The caller does, and stores the addresses in the
//! tree's [`RenderInputs`](super::RenderInputs), which this file calls the inputs.

use std::collections::{BTreeMap, BTreeSet};

use super::inputs::{MAX_ADDRESSES, MAX_TARGETS};
use crate::{
    limits::MAX_CNAME_CHAIN,
    name::{DnsName, next_closer},
    node::Node,
    rr::{RrSet, Rtype, address_sets},
    tree::Snapshot,
};

/// The end of a chain of ALIAS and CNAME records.
enum AliasTarget<'a> {
    /// A name in this tree that has records of the requested type.
    Local(Node<'a>),
    /// A name outside this tree's zones, or in a subzone that they delegate.
    External(DnsName),
}

impl Snapshot {
    /// Follows the ALIAS of a name that has no `rtype` records of its own. Returns the target and the lowest
    /// TTL along the chain, or `None` if there is nothing to expand or the chain leads nowhere.
    fn follow_alias<'a>(&'a self, node: Node<'a>, rtype: Rtype) -> Option<(AliasTarget<'a>, u32)> {
        let mut link = node.set(Rtype::ALIAS)?;
        if node.set(rtype).is_some() {
            return None;
        }
        // A tree without inputs, such as a secondary zone, is transferred as it is stored.
        let expands_aliases = self.inputs.is_some();
        if !expands_aliases {
            return None;
        }

        // Each `link` is the ALIAS or CNAME set that points to the next name.
        let mut ttl_s = link.ttl_s;
        for _ in 0..MAX_CNAME_CHAIN {
            let name = link.rdatas().next()?.to_ascii_lowercase();
            let walk = self.walk(&name);
            let is_external = walk.zone.is_none() || walk.cut.is_some();
            if is_external {
                let target = DnsName::from_wire(&name).ok()?;
                return Some((AliasTarget::External(target), ttl_s));
            }
            // Queries do not follow an ALIAS through a DNAME either.
            if walk.dname.is_some() {
                return None;
            }
            let matching_wildcard = || {
                let closest_encloser = name.get(walk.encloser..)?;
                self.node(&[b"\x01*", closest_encloser].concat())
            };
            let target = walk.exact.or_else(matching_wildcard)?;
            if target.set(rtype).is_some() {
                return Some((AliasTarget::Local(target), ttl_s));
            }
            link = target.set(Rtype::CNAME).or_else(|| target.set(Rtype::ALIAS))?;
            ttl_s = ttl_s.min(link.ttl_s);
        }
        None
    }

    /// Returns the A and AAAA records that a name's ALIAS expands to.
    pub(super) fn expand_alias(&self, node: Node<'_>) -> Vec<RrSet> {
        [Rtype::A, Rtype::AAAA]
            .into_iter()
            .filter_map(|rtype| self.expand_alias_to_type(node, rtype))
            .collect()
    }

    fn expand_alias_to_type(&self, node: Node<'_>, rtype: Rtype) -> Option<RrSet> {
        let (target, ttl_s) = self.follow_alias(node, rtype)?;
        match target {
            AliasTarget::Local(target_node) => {
                let set = target_node.set(rtype)?;
                let rdatas = set.rdatas().take(MAX_ADDRESSES).map(Into::into);
                RrSet::new(rtype, ttl_s.min(set.ttl_s), rdatas.collect()).ok()
            }
            AliasTarget::External(name) => {
                let addresses = self.inputs()?.targets.get(&name)?;
                address_sets(addresses, ttl_s)
                    .into_iter()
                    .find(|set| set.rtype() == rtype)
            }
        }
    }

    /// Returns the names outside the tree that its ALIAS records point to.
    ///
    /// The caller resolves only the first [`MAX_TARGETS`] of them, and the subtrees below an apex may belong
    /// to different tenants. The targets of the subtrees are therefore interleaved, so that one tenant cannot
    /// use up the limit.
    #[must_use]
    pub fn external_targets(&self) -> Vec<DnsName> {
        let mut by_subtree: BTreeMap<&[u8], BTreeSet<DnsName>> = BTreeMap::new();
        for node in self.aliases.iter().filter_map(|name| self.node(name.wire())) {
            for rtype in [Rtype::A, Rtype::AAAA] {
                if let Some((AliasTarget::External(target), _)) = self.follow_alias(node, rtype) {
                    let subtree = self.subtree_below_apex(node.name());
                    by_subtree.entry(subtree).or_default().insert(target);
                }
            }
        }

        // Take the first target of every subtree, then the second of every subtree, and so on.
        let mut ranked = Vec::from_iter(
            by_subtree
                .into_values()
                .flat_map(|targets| targets.into_iter().enumerate()),
        );
        ranked.sort_by_key(|(rank, _)| *rank);
        // A target that several subtrees share keeps its earliest place.
        let mut seen = BTreeSet::new();
        ranked
            .into_iter()
            .map(|(_, target)| target)
            .filter(|target| seen.insert(target.clone()))
            .collect()
    }

    /// Returns the child of the zone's apex that contains `name`: `b.example.` for `a.b.example.`. Returns an
    /// empty slice for the apex itself, and for a name outside every zone.
    fn subtree_below_apex<'n>(&self, name: &'n [u8]) -> &'n [u8] {
        match self.walk(name).zone {
            Some((_, apex_offset)) if apex_offset > 0 => next_closer(name, apex_offset),
            _ => &[],
        }
    }

    /// The names that have an ALIAS.
    pub fn aliases(&self) -> impl Iterator<Item = &DnsName> {
        self.aliases.iter()
    }

    /// Returns whether the caller must keep this tree's inputs up to date. A signed zone needs their signing
    /// time, and an ALIAS needs their addresses. Addresses left over from a deleted ALIAS must be removed.
    #[must_use]
    pub fn uses_inputs(&self) -> bool {
        self.has_signing_keys()
            || !self.aliases.is_empty()
            || self.inputs().is_some_and(|inputs| !inputs.targets.is_empty())
    }

    /// Returns whether an ALIAS has a target whose resolution has not been attempted yet.
    #[must_use]
    pub fn has_new_targets(&self) -> bool {
        self.inputs().is_some_and(|inputs| {
            self.external_targets()
                .iter()
                .take(MAX_TARGETS)
                .any(|name| !inputs.targets.contains_key(name))
        })
    }
}
