//! The records that one name contributes to a rendered zone.

use super::{Rendered, policy::Policy};
use crate::{
    dnssec::{Unsignable, denial},
    journal::Rr,
    name::DnsName,
    node::Node,
    rr::{RrSet, Rtype},
    serial,
    wire::{u16_at, u32_at},
};

/// The role of a name in the zone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Authoritative,
    /// A delegation, or the apex of a zone below that is served from the same tree.
    Cut,
    /// Below a delegation.
    Glue,
    /// Below a DNAME.
    Occluded,
}

impl Rendered {
    fn part(&self, name: &DnsName) -> Option<(Node<'_>, Part)> {
        let walk = self.source.walk(name.wire());
        let node = walk.exact?;
        let is_zone =
            |found: Option<(Node<'_>, usize)>| found.is_some_and(|(zone, _)| zone.name() == self.apex.wire());
        let part = match (is_zone(walk.zone), walk.cut) {
            (true, _) if walk.redirect.is_some() => Part::Occluded,
            (true, None) => Part::Authoritative,
            (true, Some((_, 0))) => Part::Cut,
            (true, Some(_)) => Part::Glue,
            (false, _) if is_zone(walk.parent) && node.is_apex() => Part::Cut,
            (false, _) => return None,
        };
        Some((node, part))
    }

    /// Returns whether a name has a record in the NSEC or NSEC3 chain. An empty non-terminal has one only
    /// with NSEC3.
    pub(super) fn is_link(&self, name: &DnsName) -> bool {
        self.part(name).is_some_and(|(node, part)| {
            matches!(part, Part::Authoritative | Part::Cut)
                && (self.chain.nsec3.is_some() || node.sets().next().is_some())
        })
    }

    /// Renders and signs the RRsets of one name, as they are stored in the row cache.
    pub(super) fn row(&self, name: &DnsName) -> Result<Vec<RrSet>, Unsignable> {
        let Some((node, part)) = self.part(name) else {
            return Ok(Vec::new());
        };
        let mut sets = node.to_sets();
        let is_signed = self.policy.is_some();
        sets.retain(|set| match (part, set.rtype()) {
            (Part::Cut, rtype) if node.is_apex() => rtype == Rtype::NS || (is_signed && rtype == Rtype::DS),
            _ if !is_signed => true,
            // A DS record at the apex belongs to the parent zone.
            (Part::Authoritative, Rtype::DS) => !node.is_apex(),
            (Part::Authoritative, rtype) => !denial::is_made(rtype),
            (Part::Cut, Rtype::NS | Rtype::DS) | (Part::Cut | Part::Glue, Rtype::A | Rtype::AAAA) => true,
            _ => false,
        });
        for soa in sets.iter_mut().filter(|set| set.rtype() == Rtype::SOA) {
            *soa = serial::with_serial(soa, self.source.zone_serial(name));
        }
        if part == Part::Authoritative {
            sets.extend(self.source.expansion(node));
        }
        if let Some(policy) = self.policy.as_ref().filter(|_| self.is_link(name)) {
            self.sign(policy, name, part, &mut sets).ok_or(Unsignable)?;
        }
        Ok(sets)
    }

    /// Adds the name's NSEC or NSEC3 record and its signatures.
    fn sign(&self, policy: &Policy, name: &DnsName, part: Part, sets: &mut Vec<RrSet>) -> Option<()> {
        let zone = self.source.signing.get(self.apex.wire())?;
        let is_glue = |rtype| part == Part::Cut && matches!(rtype, Rtype::A | Rtype::AAAA);
        let types = sets.iter().map(RrSet::rtype).filter(|rtype| !is_glue(*rtype));
        let mut types = types
            .chain([Rtype::RRSIG, Rtype::NSEC])
            .map(|rtype| rtype.0)
            .collect();
        let next = self.chain.after(&self.chain.position(name.wire()))?;
        let link = match &policy.nsec3 {
            None => denial::nsec(next, &mut types),
            Some(params) => {
                denial::hashed_types(&mut types);
                params.record(&params.hash(next), &mut types)
            }
        };
        sets.push(RrSet::new(self.chain.rtype(), policy.denial_ttl_s, vec![link.into()]).ok()?);
        let terms = policy.terms(&self.source, name.wire());
        let mut signatures = Vec::new();
        for set in sets
            .iter()
            .filter(|set| !is_glue(set.rtype()) && (part, set.rtype()) != (Part::Cut, Rtype::NS))
        {
            let owner = self.owner(name, set.rtype())?;
            let rdatas = set.rdatas().iter().map(|rdata| &**rdata);
            let made = zone
                .sign(owner.wire(), set.rtype(), set.ttl_s(), rdatas, terms)
                .ok()?;
            signatures.extend(made.into_iter().map(Vec::into_boxed_slice));
        }
        sets.push(RrSet::new(Rtype::RRSIG, 0, signatures).ok()?);
        Some(())
    }

    /// Returns the owner name of the `rtype` records of `name` and of their signatures: the hashed name for
    /// NSEC3, otherwise `name` itself.
    fn owner(&self, name: &DnsName, rtype: Rtype) -> Option<DnsName> {
        if rtype != Rtype::NSEC3 || self.chain.nsec3.is_none() {
            return Some(name.clone());
        }
        DnsName::from_wire(&[&self.chain.position(name.wire()).label()[..], self.apex.wire()].concat()).ok()
    }

    /// A name's records for a transfer, without the SOA.
    pub(super) fn records(&self, name: &DnsName) -> Result<Vec<Rr>, Unsignable> {
        let mut sets = self.kept.sets(name);
        if sets.is_empty() || self.pending.contains(name) {
            sets = self.row(name)?;
        }
        let mut records = Vec::new();
        for set in sets.iter().filter(|set| set.rtype() != Rtype::SOA) {
            for rdata in set.rdatas() {
                // An RRSIG takes its owner and TTL from the RRset that it covers.
                let covered = u16_at(rdata, 0).map(Rtype).zip(u32_at(rdata, 4));
                let (about, ttl_s) = covered
                    .filter(|_| set.rtype() == Rtype::RRSIG)
                    .unwrap_or((set.rtype(), set.ttl_s()));
                let owner = self.owner(name, about).ok_or(Unsignable)?;
                records.push(Rr {
                    owner,
                    rtype: set.rtype(),
                    ttl_s,
                    rdata: rdata.clone(),
                });
            }
        }
        Ok(records)
    }
}
