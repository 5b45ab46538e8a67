//! The inputs of a rendered zone other than its records and keys, and the expansion of ALIAS records to
//! addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::{
    catalog::Host,
    dnssec::{INCEPTION_OFFSET_S, RESIGN_PERIOD_S, presigned::next_closer},
    limits::MAX_CNAME_CHAIN,
    name::DnsName,
    node::Node,
    rr::{RrSet, Rtype},
    tree::Snapshot,
};

/// Maximum number of external ALIAS targets that are resolved for one tree.
pub const MAX_TARGETS: usize = 256;
/// Maximum number of addresses per family that an ALIAS expands to in a transfer.
pub const MAX_ADDRESSES: usize = 16;

/// The signing time and the resolved ALIAS targets. They are stored with the zone, so that a change
/// increments the serial and every server renders the same records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderInputs {
    /// The Unix time, in seconds, from which signature validity is derived.
    pub time_s: u64,
    /// The addresses of ALIAS targets outside the tree.
    pub targets: BTreeMap<DnsName, Vec<IpAddr>>,
}

/// Returns the start of the signing period that contains `time_s`, for a zone whose keys were created at
/// `created_s`.
#[must_use]
pub fn period_start_s(created_s: u64, time_s: u64) -> u64 {
    created_s + time_s.saturating_sub(created_s) / RESIGN_PERIOD_S * RESIGN_PERIOD_S
}

enum AliasTarget<'a> {
    Local(Node<'a>),
    External(DnsName),
}

impl Snapshot {
    /// The inputs that the tree's zones are rendered with.
    #[must_use]
    pub fn inputs(&self) -> Option<&RenderInputs> {
        self.inputs.as_deref()
    }

    /// Follows the ALIAS of a name that has no `rtype` records of its own. Returns the target and the lowest
    /// TTL along the chain.
    fn follow_alias<'a>(&'a self, node: Node<'a>, rtype: Rtype) -> Option<(AliasTarget<'a>, u32)> {
        let mut link = node
            .set(Rtype::ALIAS)
            .filter(|_| node.set(rtype).is_none() && self.inputs.is_some())?;
        let mut ttl_s = link.ttl_s;
        for _ in 0..MAX_CNAME_CHAIN {
            let name = link.rdatas().next()?.to_ascii_lowercase();
            let walk = self.walk(&name);
            if walk.zone.is_none() || walk.cut.is_some() {
                return Some((AliasTarget::External(DnsName::from_wire(&name).ok()?), ttl_s));
            }
            let wildcard = || self.node(&[b"\x01*", name.get(walk.encloser..)?].concat());
            let node = walk.exact.or_else(wildcard).filter(|_| walk.dname.is_none())?;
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
                let addresses = self.inputs()?.targets.get(&name)?.clone();
                Host {
                    addresses,
                    ttl_s,
                    network: 0,
                }
                .records()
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

    /// Returns whether the signing time is in the future, which means that a wrong clock set it.
    #[must_use]
    pub fn is_signing_time_in_future(&self, now_s: u64) -> bool {
        let mut usable = self.signing.values().filter(|zone| zone.can_sign(now_s));
        self.inputs().is_some_and(|inputs| {
            usable.any(|zone| period_start_s(zone.keys_created_s, inputs.time_s) > now_s + INCEPTION_OFFSET_S)
        })
    }

    /// Returns whether a new signing period has begun since the signing time in the inputs.
    #[must_use]
    pub fn is_resigning_due(&self, now_s: u64) -> bool {
        let mut zones = self.signing.values();
        self.inputs().is_some_and(|inputs| {
            zones.any(|zone| {
                period_start_s(zone.keys_created_s, inputs.time_s)
                    < period_start_s(zone.keys_created_s, now_s)
            })
        })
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
