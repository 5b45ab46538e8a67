//! ALIAS: a name that has the addresses of another one, also where no CNAME may stand, such as the top of a zone. Type and data
//! are PowerDNS's.
//!
//! Names that are served here are followed here. Others are told to the caller, who asks again with their addresses.

use std::{cell::OnceCell, net::IpAddr};

use crate::{
    answer::{Failed, Found, Responder, Step},
    guest::Guest,
    limits::MAX_CNAME_CHAIN,
    message::{Section, rcode},
    name::DnsName,
    node::{self, Node, Set},
    primary::Audience,
    rr::{RrSet, Rtype},
    tree::Snapshot,
};

/// What is known of a name that is kept elsewhere, when an ALIAS leads there.
#[derive(Clone, Copy, Debug, Default)]
pub enum Elsewhere<'c> {
    /// Nothing, and nobody asks: the reply is SERVFAIL.
    #[default]
    Unknown,
    /// Nothing yet. The name is put here, and the reply is of no use.
    Wanted(&'c OnceCell<DnsName>),
    /// Its addresses.
    Known(&'c Addresses),
}

/// The addresses of a name that is kept elsewhere, or that nobody could say them.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// As a row of the tree.
    row: Vec<u8>,
    is_known: bool,
}

impl Addresses {
    /// The addresses in order; `None`: the lookup failed.
    #[must_use]
    pub fn to_vec(&self) -> Option<Vec<IpAddr>> {
        let address = |data: &[u8]| {
            let v4 = <[u8; 4]>::try_from(data).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(data).map(IpAddr::from)).ok()
        };
        let rdatas = Node::at(&self.row).sets().flat_map(Set::rdatas);
        self.is_known.then(|| rdatas.filter_map(address).collect())
    }

    pub(crate) fn unknown() -> Self {
        Self {
            row: Vec::new(),
            is_known: false,
        }
    }

    /// `None`: the name has none of the type.
    pub(crate) fn known(set: Option<RrSet>) -> Self {
        let mut row = Vec::new();
        node::write(&mut row, &[0], 0, set.as_slice());
        Self { row, is_known: true }
    }
}

/// Types that a name with an ALIAS may have beside those that stand there.
pub(crate) fn types(node: Node<'_>, denied: Rtype) -> impl Iterator<Item = u16> {
    let all = [Rtype::A, Rtype::AAAA];
    let is_there = node.set(Rtype::ALIAS).is_some();
    all.into_iter()
        .filter(move |rtype| is_there && *rtype != denied)
        .map(|rtype| rtype.0)
}

impl<'a> Responder<'_, 'a> {
    /// Answers a question for addresses at a name that has an ALIAS. `None`: it is another question, or another name.
    pub(crate) fn aliased(&mut self, step: &Step<'a>, node: Node<'a>) -> Option<Found<'a>> {
        if !matches!(self.question.rtype, Rtype::A | Rtype::AAAA) {
            return None;
        }
        // The name's own records of a type come first.
        let alias = node
            .set(Rtype::ALIAS)
            .filter(|_| node.set(self.question.rtype).is_none())?;
        let zone = self.signs(step);
        let guest = self.guest;
        let snapshot = self.snapshot;
        // What a common name leads to was chosen by who keeps the common names, and is for all.
        let is_common =
            |guest: &Guest| guest.is_common(step.lower()) || snapshot.common.contains_key(step.lower());
        let seen_by = self.viewer.guest.filter(|_| !guest.is_some_and(is_common));
        let found = self.lead(alias, seen_by);
        self.guest = guest;
        self.snapshot = snapshot;
        let result = match found {
            Ok(Some(set)) => self.put_set(Section::Answer, step.name, set, zone),
            Ok(None) => self.negative(step, Some(node)),
            Err(failed) => Err(failed),
        };
        Some(Found::End(rcode::NOERROR, result))
    }

    /// Switches to the tree that has the target of an ALIAS. Outside the zone `home`, the target is resolved as for a client
    /// that uses this server as its resolver, so that no tenant can capture it by creating a zone.
    fn enter(&mut self, target: &[u8], home: &'a Snapshot, guest: Option<&'a Guest>) {
        let mut viewer = self.viewer;
        let seen = self.main.primary_for(target, false, viewer);
        viewer.audience = viewer.audience.max(Audience::Recursive);
        let primary = seen
            .filter(|zone| std::ptr::eq(&zone.tree, home))
            .or_else(|| self.main.primary_for(target, false, viewer));
        self.snapshot = primary.map_or(self.main, |zone| &zone.tree);
        self.guest = guest.filter(|_| primary.is_none());
    }

    /// The addresses to which an ALIAS leads, as `guest` sees them. `None`: there are none.
    fn lead(&mut self, alias: Set<'a>, guest: Option<&'a Guest>) -> Result<Option<Set<'a>>, Failed> {
        let home = self.snapshot;
        let wanted = self.question.rtype;
        let mut at = alias;
        let mut ttl_s = alias.ttl_s;
        for _ in 0..MAX_CNAME_CHAIN {
            let Some(name) = at.rdatas().next() else { break };
            self.enter(name, home, guest);
            let step = self.step(name).filter(|step| step.walk.cut.is_none());
            let node = match &step {
                Some(step) if step.walk.redirect.is_some() => None,
                Some(step) => step.walk.exact.or_else(|| self.wildcard(step)),
                None => self.elsewhere(name)?,
            };
            let Some(node) = node else { break };
            if let Some(mut set) = node.set(wanted) {
                set.ttl_s = set.ttl_s.min(ttl_s);
                return Ok(Some(set));
            }
            let Some(next) = node.set(Rtype::CNAME).or_else(|| node.set(Rtype::ALIAS)) else {
                break;
            };
            at = next;
            ttl_s = ttl_s.min(next.ttl_s);
        }
        Ok(None)
    }

    /// What stands at a name that is kept elsewhere.
    fn elsewhere(&self, name: &[u8]) -> Result<Option<Node<'a>>, Failed> {
        match self.elsewhere {
            Elsewhere::Known(addresses) if addresses.is_known => Ok(Some(Node::at(&addresses.row))),
            Elsewhere::Wanted(place) => {
                if let Ok(name) = DnsName::from_wire(name) {
                    // One question leads to one such name.
                    let _ = place.set(name);
                }
                Err(Failed::Unknown)
            }
            Elsewhere::Known(_) | Elsewhere::Unknown => Err(Failed::Unknown),
        }
    }
}
