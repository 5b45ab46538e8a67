//! Expands ALIAS records to addresses for zone transfers, and lists the targets that the caller must resolve.

use std::collections::{BTreeMap, BTreeSet};

use super::inputs::{MAX_ADDRESSES, MAX_TARGETS};
use crate::{
    limits::MAX_CNAME_CHAIN,
    name::{DnsName, next_closer},
    node::Node,
    rr::{RrSet, Rtype, address_sets},
    tree::Snapshot,
};

enum AliasTarget<'a> {
    Local(Node<'a>),
    External(DnsName),
}

impl Snapshot {
    /// Follows the ALIAS of a name that has no `rtype` records of its own. Returns the target and the lowest
    /// TTL along the chain.
    fn follow_alias<'a>(&'a self, node: Node<'a>, rtype: Rtype) -> Option<(AliasTarget<'a>, u32)> {
        let mut link = node.set(Rtype::ALIAS)?;
        if node.set(rtype).is_some() || self.inputs.is_none() {
            return None;
        }
        let mut ttl_s = link.ttl_s;
        for _ in 0..MAX_CNAME_CHAIN {
            let name = link.rdatas().next()?.to_ascii_lowercase();
            let walk = self.walk(&name);
            if walk.zone.is_none() || walk.cut.is_some() {
                return Some((AliasTarget::External(DnsName::from_wire(&name).ok()?), ttl_s));
            }
            if walk.dname.is_some() {
                return None;
            }
            let wildcard = || self.node(&[b"\x01*", name.get(walk.encloser..)?].concat());
            let node = walk.exact.or_else(wildcard)?;
            if node.set(rtype).is_some() {
                return Some((AliasTarget::Local(node), ttl_s));
            }
            link = node.set(Rtype::CNAME).or_else(|| node.set(Rtype::ALIAS))?;
            ttl_s = ttl_s.min(link.ttl_s);
        }
        None
    }

    /// Returns the A and AAAA records that a name's ALIAS expands to.
    pub(super) fn expand_alias(&self, node: Node<'_>) -> Vec<RrSet> {
        let expand = |rtype| match self.follow_alias(node, rtype)? {
            (AliasTarget::Local(node), ttl_s) => {
                let set = node.set(rtype)?;
                let rdatas = set.rdatas().take(MAX_ADDRESSES).map(Into::into);
                RrSet::new(rtype, ttl_s.min(set.ttl_s), rdatas.collect()).ok()
            }
            (AliasTarget::External(name), ttl_s) => {
                let addresses = self.inputs()?.targets.get(&name)?;
                address_sets(addresses, ttl_s)
                    .into_iter()
                    .find(|set| set.rtype() == rtype)
            }
        };
        [Rtype::A, Rtype::AAAA].into_iter().filter_map(expand).collect()
    }

    /// Returns the names outside the tree that its ALIAS records point to. The subtrees below an apex may
    /// belong to different tenants, so their targets are interleaved round-robin: no tenant can push the
    /// others' targets beyond [`MAX_TARGETS`].
    #[must_use]
    pub fn external_targets(&self) -> Vec<DnsName> {
        let mut by_subtree: BTreeMap<&[u8], BTreeSet<DnsName>> = BTreeMap::new();
        for node in self.aliases.iter().filter_map(|name| self.node(name.wire())) {
            for rtype in [Rtype::A, Rtype::AAAA] {
                if let Some((AliasTarget::External(target), _)) = self.follow_alias(node, rtype) {
                    let apex = self.walk(node.name()).zone.map_or(0, |(_, start)| start);
                    let subtree = if apex == 0 {
                        &[]
                    } else {
                        next_closer(node.name(), apex)
                    };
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
        let mut seen = BTreeSet::new();
        ranked
            .into_iter()
            .map(|(_, target)| target)
            .filter(|target| seen.insert(target.clone()))
            .collect()
    }

    /// The names that have an ALIAS.
    pub fn aliases(&self) -> impl Iterator<Item = &DnsName> {
        self.aliases.iter()
    }

    /// Returns whether rendering depends on the inputs, or the inputs still hold addresses of former ALIAS
    /// targets.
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
