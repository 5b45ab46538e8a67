//! Computes the records of one name (a row) as they are sent to secondaries: ALIAS records expanded, and with
//! the name's NSEC or NSEC3 record and signatures.

use super::{RenderedZone, policy::SigningPolicy};
use crate::{
    dnssec::{Unsignable, denial},
    journal::Rr,
    name::DnsName,
    node::Node,
    rr::{RRSIG_ORIGINAL_TTL_OFFSET, RrSet, Rtype},
    serial,
    wire::{u16_at, u32_at},
};

/// The role of a name in the zone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameRole {
    Authoritative,
    /// A delegation, or the apex of a zone below that is served from the same tree.
    Cut,
    /// Below a delegation.
    Glue,
    /// Below a DNAME.
    Occluded,
}

impl RenderedZone {
    /// Returns a name's node and role, or `None` if the name does not exist in this zone.
    fn classify(&self, name: &DnsName) -> Option<(Node<'_>, NameRole)> {
        let walk = self.source.walk(name.wire());
        let node = walk.exact?;
        let is_zone = |enclosing: Option<(Node<'_>, usize)>| {
            enclosing.is_some_and(|(zone, _)| zone.name() == self.apex.wire())
        };
        let role = match (is_zone(walk.zone), walk.cut) {
            (true, _) if walk.dname.is_some() => NameRole::Occluded,
            (true, None) => NameRole::Authoritative,
            // The cut starts at byte 0 of the name, so the name is the cut itself.
            (true, Some((_, 0))) => NameRole::Cut,
            (true, Some(_)) => NameRole::Glue,
            (false, _) if is_zone(walk.parent) && node.is_apex() => NameRole::Cut,
            (false, _) => return None,
        };
        Some((node, role))
    }

    /// Returns whether a name has a record in the NSEC or NSEC3 chain. An empty non-terminal has one only
    /// with NSEC3.
    pub(super) fn is_in_chain(&self, name: &DnsName) -> bool {
        self.classify(name).is_some_and(|(node, role)| {
            matches!(role, NameRole::Authoritative | NameRole::Cut)
                && (self.chain.nsec3.is_some() || node.sets().next().is_some())
        })
    }

    /// Renders and signs the RRsets of one name, as they are stored in the row cache.
    pub(super) fn render_row(&self, name: &DnsName) -> Result<Vec<RrSet>, Unsignable> {
        let Some((node, role)) = self.classify(name) else {
            return Ok(Vec::new());
        };
        let mut sets = node.to_sets();
        let is_signed = self.policy.is_some();
        sets.retain(|set| match (role, set.rtype()) {
            // This node is also the apex of a child zone, which owns its other records.
            (NameRole::Cut, rtype) if node.is_apex() => {
                rtype == Rtype::NS || (is_signed && rtype == Rtype::DS)
            }
            _ if !is_signed => true,
            // A DS record at the apex belongs to the parent zone.
            (NameRole::Authoritative, Rtype::DS) => !node.is_apex(),
            (NameRole::Authoritative, rtype) => !denial::is_signer_generated(rtype),
            (NameRole::Cut, Rtype::NS | Rtype::DS)
            | (NameRole::Cut | NameRole::Glue, Rtype::A | Rtype::AAAA) => true,
            _ => false,
        });

        for soa in sets.iter_mut().filter(|set| set.rtype() == Rtype::SOA) {
            *soa = serial::with_serial(soa, self.source.zone_serial(name));
        }
        if role == NameRole::Authoritative {
            sets.extend(self.source.expand_alias(node));
        }
        if let Some(policy) = &self.policy
            && self.is_in_chain(name)
        {
            self.sign(policy, name, role, &mut sets).ok_or(Unsignable)?;
        }
        Ok(sets)
    }

    /// Adds the name's NSEC or NSEC3 record and its signatures.
    fn sign(
        &self,
        policy: &SigningPolicy,
        name: &DnsName,
        role: NameRole,
        sets: &mut Vec<RrSet>,
    ) -> Option<()> {
        let zone = self.source.signing.get(self.apex.wire())?;
        let is_glue = |rtype| role == NameRole::Cut && matches!(rtype, Rtype::A | Rtype::AAAA);
        let types = sets.iter().map(RrSet::rtype).filter(|rtype| !is_glue(*rtype));
        let mut types = types
            .chain([Rtype::RRSIG, Rtype::NSEC])
            .map(|rtype| rtype.0)
            .collect();
        let next = self.chain.after(&self.chain.position(name.wire()))?;
        let chain_rdata = match &policy.nsec3 {
            None => denial::nsec_rdata(next, &mut types),
            Some(params) => {
                denial::convert_to_nsec3_types(&mut types);
                params.record(&params.hash(next), &mut types)
            }
        };
        sets.push(RrSet::new(self.chain.rtype(), policy.denial_ttl_s, vec![chain_rdata.into()]).ok()?);

        let terms = policy.signature_terms(&self.source, name.wire());
        let mut signatures = Vec::new();
        for set in sets.iter() {
            // The child zone is authoritative for a delegation's NS records and glue, so they are not signed.
            let is_delegation = role == NameRole::Cut && set.rtype() == Rtype::NS;
            if is_delegation || is_glue(set.rtype()) {
                continue;
            }
            let owner = self.owner(name, set.rtype())?;
            let rdatas = set.rdatas().iter().map(|rdata| &**rdata);
            let new_signatures = zone
                .sign(owner.wire(), set.rtype(), set.ttl_s(), rdatas, terms)
                .ok()?;
            signatures.extend(new_signatures.into_iter().map(Vec::into_boxed_slice));
        }
        // This set's TTL is a placeholder: `records` gives each signature the TTL of the set that it covers.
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
        let mut sets = self.cached_rows.sets(name);
        // Render a row that is missing from the cache or stale.
        if sets.is_empty() || self.pending.contains(name) {
            sets = self.render_row(name)?;
        }
        let mut records = Vec::new();
        for set in sets.iter().filter(|set| set.rtype() != Rtype::SOA) {
            for rdata in set.rdatas() {
                // An RRSIG takes its owner and TTL from the RRset that it covers.
                let mut effective_type = set.rtype();
                let mut ttl_s = set.ttl_s();
                if set.rtype() == Rtype::RRSIG
                    && let Some(covered_type) = u16_at(rdata, 0)
                    && let Some(original_ttl_s) = u32_at(rdata, RRSIG_ORIGINAL_TTL_OFFSET)
                {
                    effective_type = Rtype(covered_type);
                    ttl_s = original_ttl_s;
                }
                let owner = self.owner(name, effective_type).ok_or(Unsignable)?;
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
