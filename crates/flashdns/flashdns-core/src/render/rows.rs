//! Computes the records of one name (a row) as they are sent to secondaries: ALIAS records expanded, and with
//! the name's NSEC or NSEC3 record and signatures.

use super::{NewSignatures, RenderedZone, policy::SigningPolicy};
use crate::{
    dnssec::{SignatureParams, Unsignable, denial, presigned::signatures_of},
    journal::Rr,
    name::DnsName,
    node::{Node, Set},
    rr::{RRSIG_EXPIRATION_OFFSET, RRSIG_INCEPTION_OFFSET, RRSIG_ORIGINAL_TTL_OFFSET, RrSet, Rtype},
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
        // The walk from the root finds the zone, cut and DNAME at or above the name. Each comes with the byte
        // offset at which it starts in the name.
        let walk = self.source.walk(name.wire());
        let node = walk.exact?;
        let is_this_zone = |enclosing: Option<(Node<'_>, usize)>| {
            enclosing.is_some_and(|(zone, _)| zone.name() == self.apex.wire())
        };
        if !is_this_zone(walk.zone) {
            let is_apex_of_child_zone = is_this_zone(walk.parent) && node.is_apex();
            return is_apex_of_child_zone.then_some((node, NameRole::Cut));
        }
        if walk.dname.is_some() {
            return Some((node, NameRole::Occluded));
        }
        let role = match walk.cut {
            None => NameRole::Authoritative,
            // The cut starts at byte 0 of the name, so the name is the cut itself.
            Some((_, 0)) => NameRole::Cut,
            Some(_) => NameRole::Glue,
        };
        Some((node, role))
    }

    /// Returns whether a name has a record in the NSEC or NSEC3 chain. An empty non-terminal has one only
    /// with NSEC3.
    pub(super) fn is_in_chain(&self, name: &DnsName) -> bool {
        let Some((node, role)) = self.classify(name) else {
            return false;
        };
        let has_records = node.sets().next().is_some();
        let uses_nsec3 = self.chain.nsec3.is_some();
        matches!(role, NameRole::Authoritative | NameRole::Cut) && (has_records || uses_nsec3)
    }

    /// Returns whether the stored `rtype` records of `node` belong in the rendered zone.
    fn keeps_type(&self, node: Node<'_>, role: NameRole, rtype: Rtype) -> bool {
        let is_signed = self.policy.is_some();
        // A child zone owns all records at its apex, except for those of the delegation.
        if role == NameRole::Cut && node.is_apex() {
            return rtype == Rtype::NS || (is_signed && rtype == Rtype::DS);
        }
        if !is_signed {
            return true;
        }
        let is_address = matches!(rtype, Rtype::A | Rtype::AAAA);
        match role {
            // A DS record at the apex belongs to the parent zone.
            NameRole::Authoritative if rtype == Rtype::DS => !node.is_apex(),
            NameRole::Authoritative => !denial::is_signer_generated(rtype),
            NameRole::Cut => is_address || matches!(rtype, Rtype::NS | Rtype::DS),
            NameRole::Glue => is_address,
            NameRole::Occluded => false,
        }
    }

    /// Renders and signs the RRsets of one name, as they are stored in the row cache.
    pub(super) fn render_row(
        &self,
        name: &DnsName,
        new_signatures: NewSignatures,
    ) -> Result<Vec<RrSet>, Unsignable> {
        let Some((node, role)) = self.classify(name) else {
            return Ok(Vec::new());
        };
        let mut sets = node.to_sets();
        sets.retain(|set| self.keeps_type(node, role, set.rtype()));

        for soa in sets.iter_mut().filter(|set| set.rtype() == Rtype::SOA) {
            *soa = serial::with_serial(soa, self.source.zone_serial(name));
        }
        if role == NameRole::Authoritative {
            sets.extend(self.source.expand_alias(node));
        }
        if let Some(policy) = &self.policy
            && self.is_in_chain(name)
        {
            self.sign(policy, name, role, new_signatures, &mut sets)
                .ok_or(Unsignable)?;
        }
        Ok(sets)
    }

    /// Adds the name's NSEC or NSEC3 record and its signatures to `sets`. Returns `None` if signing fails.
    fn sign(
        &self,
        policy: &SigningPolicy,
        name: &DnsName,
        role: NameRole,
        new_signatures: NewSignatures,
        sets: &mut Vec<RrSet>,
    ) -> Option<()> {
        let zone = self.source.signing.get(self.apex.wire())?;
        let is_glue = |rtype| role == NameRole::Cut && matches!(rtype, Rtype::A | Rtype::AAAA);

        // The chain record lists the name's types and points to the next name in the chain.
        let authoritative_types = sets.iter().map(RrSet::rtype).filter(|rtype| !is_glue(*rtype));
        let mut types: Vec<u16> = authoritative_types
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

        // Sign each set, including the chain record.
        let terms = policy.signature_terms(&self.source, name.wire());
        let mut signatures = Vec::new();
        for set in sets.iter() {
            // The child zone is authoritative for a delegation's NS records and glue, so they are not signed.
            let is_delegation = role == NameRole::Cut && set.rtype() == Rtype::NS;
            if is_delegation || is_glue(set.rtype()) {
                continue;
            }
            let count_before = signatures.len();
            signatures.extend(self.cached_signatures(name, set, terms).map(Box::from));
            if signatures.len() > count_before {
                continue;
            }
            if new_signatures == NewSignatures::Fail {
                return None;
            }
            let owner = self.owner(name, set.rtype())?;
            let rdatas = set.rdatas().iter().map(|rdata| &**rdata);
            let made = zone
                .sign(owner.wire(), set.rtype(), set.ttl_s(), rdatas, terms)
                .ok()?;
            signatures.extend(made.into_iter().map(Vec::into_boxed_slice));
        }
        // This set's TTL is a placeholder: `records` gives each signature the TTL of the set that it covers.
        sets.push(RrSet::new(Rtype::RRSIG, 0, signatures).ok()?);
        Some(())
    }

    /// Returns the signatures in a name's cached row that cover exactly `set`, for the validity period `terms`.
    /// The cache holds only rows of this rendering's keys, so signing again would give the same bytes.
    fn cached_signatures(
        &self,
        name: &DnsName,
        set: &RrSet,
        terms: SignatureParams,
    ) -> impl Iterator<Item = &[u8]> {
        let is_same = |cached: Set<'_>| {
            let rdatas = set.rdatas().iter().map(|rdata| &**rdata);
            cached.ttl_s == set.ttl_s() && cached.rdatas().eq(rdatas)
        };
        let rtype = set.rtype();
        let row = self.cached_rows.node(name.wire());
        let row = row.filter(|row| row.set(rtype).is_some_and(is_same));
        let signatures = row.into_iter().flat_map(move |row| signatures_of(row, rtype));
        signatures.filter(move |signature| {
            u32_at(signature, RRSIG_INCEPTION_OFFSET) == Some(terms.inception)
                && u32_at(signature, RRSIG_EXPIRATION_OFFSET) == Some(terms.expiration)
        })
    }

    /// Returns the owner name of the `rtype` records of `name` and of their signatures: the hashed name for
    /// NSEC3, otherwise `name` itself.
    fn owner(&self, name: &DnsName, rtype: Rtype) -> Option<DnsName> {
        if rtype != Rtype::NSEC3 || self.chain.nsec3.is_none() {
            return Some(name.clone());
        }
        let hashed_label = self.chain.position(name.wire()).label();
        DnsName::from_wire(&[&hashed_label[..], self.apex.wire()].concat()).ok()
    }

    /// A name's records for a transfer, without the SOA.
    pub(super) fn records(&self, name: &DnsName) -> Result<Vec<Rr>, Unsignable> {
        let mut sets = self.cached_rows.sets(name);
        // Render a row that is missing from the cache or stale.
        if sets.is_empty() || self.pending.contains(name) {
            sets = self.render_row(name, NewSignatures::Make)?;
        }
        let mut records = Vec::new();
        for set in sets.iter().filter(|set| set.rtype() != Rtype::SOA) {
            for rdata in set.rdatas() {
                // An RRSIG takes its owner and TTL from the RRset that it covers.
                let mut subject_type = set.rtype();
                let mut ttl_s = set.ttl_s();
                if set.rtype() == Rtype::RRSIG
                    && let Some(covered_type) = u16_at(rdata, 0)
                    && let Some(original_ttl_s) = u32_at(rdata, RRSIG_ORIGINAL_TTL_OFFSET)
                {
                    subject_type = Rtype(covered_type);
                    ttl_s = original_ttl_s;
                }
                let owner = self.owner(name, subject_type).ok_or(Unsignable)?;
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
