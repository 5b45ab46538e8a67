//! What a rendered zone depends on besides its records and keys, and the addresses of its ALIAS records.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::{
    catalog::Host,
    dnssec::{BEHIND_S, PERIOD_S},
    limits::MAX_CNAME_CHAIN,
    name::DnsName,
    node::Node,
    rr::{RrSet, Rtype},
    tree::Snapshot,
};

/// External ALIAS targets of one tree that are resolved.
pub const MAX_TARGETS: usize = 256;
/// Addresses of one family that an ALIAS gets in a transfer.
pub const MAX_ADDRESSES: usize = 16;

/// Stored with the zone, so that a change raises the serial and every server renders the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inputs {
    /// The time that signatures are made for, in seconds since 1970.
    pub time_s: u64,
    /// The addresses of ALIAS targets outside the tree.
    pub targets: BTreeMap<DnsName, Vec<IpAddr>>,
}

/// The start of the signing period that contains `time_s`, for a zone that is signed since `made_s`.
#[must_use]
pub fn period_start_s(made_s: u64, time_s: u64) -> u64 {
    made_s + time_s.saturating_sub(made_s) / PERIOD_S * PERIOD_S
}

enum Target<'a> {
    Local(Node<'a>),
    External(DnsName),
}

impl Snapshot {
    /// The inputs that the tree's zones are rendered with.
    #[must_use]
    pub fn inputs(&self) -> Option<&Inputs> {
        self.inputs.as_deref()
    }

    /// Follows the ALIAS of a name without addresses of a type. Also returns the least TTL on the way.
    fn target<'a>(&'a self, node: Node<'a>, rtype: Rtype) -> Option<(Target<'a>, u32)> {
        let mut link = node
            .set(Rtype::ALIAS)
            .filter(|_| node.set(rtype).is_none() && self.inputs.is_some())?;
        let mut ttl_s = link.ttl_s;
        for _ in 0..MAX_CNAME_CHAIN {
            let name = link.rdatas().next()?.to_ascii_lowercase();
            let walk = self.walk(&name);
            if walk.zone.is_none() || walk.cut.is_some() {
                return Some((Target::External(DnsName::from_wire(&name).ok()?), ttl_s));
            }
            let wildcard = || self.node(&[b"\x01*", name.get(walk.encloser..)?].concat());
            let node = walk.exact.or_else(wildcard).filter(|_| walk.redirect.is_none())?;
            if node.set(rtype).is_some() {
                return Some((Target::Local(node), ttl_s));
            }
            link = node.set(Rtype::CNAME).or_else(|| node.set(Rtype::ALIAS))?;
            ttl_s = ttl_s.min(link.ttl_s);
        }
        None
    }

    /// The A and AAAA records that a name gets from its ALIAS.
    pub(super) fn expansion(&self, node: Node<'_>) -> Vec<RrSet> {
        let expand = |rtype| match self.target(node, rtype)? {
            (Target::Local(node), ttl_s) => {
                let set = node.set(rtype)?;
                let rdatas = set.rdatas().take(MAX_ADDRESSES).map(Into::into);
                RrSet::new(rtype, ttl_s.min(set.ttl_s), rdatas.collect()).ok()
            }
            (Target::External(name), ttl_s) => {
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

    /// The names outside the tree that its ALIAS records lead to.
    #[must_use]
    pub fn external_targets(&self) -> BTreeSet<DnsName> {
        let nodes = self.aliases.iter().filter_map(|name| self.node(name.wire()));
        let targets = nodes.flat_map(|node| [Rtype::A, Rtype::AAAA].map(|rtype| self.target(node, rtype)));
        let external = |target| match target {
            Some((Target::External(name), _)) => Some(name),
            _ => None,
        };
        targets.filter_map(external).collect()
    }

    /// Whether the inputs matter, or have addresses left over.
    #[must_use]
    pub fn uses_inputs(&self) -> bool {
        self.has_signing_keys()
            || !self.aliases.is_empty()
            || self.inputs().is_some_and(|inputs| !inputs.targets.is_empty())
    }

    /// Whether the signing time is in the future: it was set by a wrong clock.
    #[must_use]
    pub fn is_signed_early(&self, now_s: u64) -> bool {
        let mut usable = self.signing.values().filter(|zone| zone.is_able(now_s));
        self.inputs().is_some_and(|inputs| {
            usable.any(|zone| period_start_s(zone.made_s, inputs.time_s) > now_s + BEHIND_S)
        })
    }

    /// Whether a signing period has begun that the inputs do not have yet.
    #[must_use]
    pub fn is_resigning_due(&self, now_s: u64) -> bool {
        let mut zones = self.signing.values();
        self.inputs().is_some_and(|inputs| {
            zones.any(|zone| period_start_s(zone.made_s, inputs.time_s) < period_start_s(zone.made_s, now_s))
        })
    }

    /// Whether an ALIAS has a target that nobody has tried to resolve yet.
    #[must_use]
    pub fn has_new_targets(&self) -> bool {
        self.inputs().is_some_and(|inputs| {
            inputs.targets.len() < MAX_TARGETS
                && self
                    .external_targets()
                    .iter()
                    .any(|name| !inputs.targets.contains_key(name))
        })
    }
}
