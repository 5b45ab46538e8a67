//! The DNSSEC parts of a response: signatures and proofs of nonexistence.
//!
//! A step is the lookup of one name in a CNAME chain. A denial chain is a zone's complete list of NSEC or
//! NSEC3 records. If a zone has no denial chain to serve, the proof is generated and signed for each query.
//!
//! An ALIAS is a pseudo-record that is served as the A and AAAA records of its target.

use super::answer::{AnswerError, ChainStep, Responder};
use crate::{
    alias,
    dnssec::{
        Denial, SignatureMethod, Unsignable, Zone,
        chain::Chain,
        denial::{self, negative_ttl},
    },
    message::{MessageFull, Section},
    node::{Node, Set},
    rr::{Rtype, SOA_NUMBERS_LEN},
};

/// The `owner_offset` that selects a step's name itself, rather than one of its ancestors.
const WHOLE_NAME: usize = 0;
/// The SOA serial that tenants' VMs (guests) see. The real serial would reveal other tenants' activity.
const GUEST_SERIAL: u32 = 1;

/// The types in the NSEC record of a compact denial, which marks a missing name with the pseudo-type NXNAME
/// (RFC 9824).
const MISSING_NAME_TYPES: [u16; 3] = [Rtype::RRSIG.0, Rtype::NSEC.0, Rtype::NXNAME.0];

/// The root name in wire format.
const ROOT_NAME: &[u8] = &[0];

impl From<Unsignable> for AnswerError {
    fn from(_: Unsignable) -> Self {
        Self::Unsignable
    }
}

impl From<MessageFull> for AnswerError {
    fn from(_: MessageFull) -> Self {
        Self::Truncated
    }
}

/// Where a zone's signatures come from.
#[derive(Clone, Copy)]
pub(crate) enum Signing<'a> {
    /// This server signs the zone, either in advance or on demand for the query.
    Online(&'a Zone),
    /// The signatures were received in a zone transfer.
    Stored(&'a Chain),
}

/// The position of a name in its zone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ZonePosition {
    Apex,
    Inside,
    Cut,
}

/// Like [`nsec_types`], with the position of the name in the zone that answers the step.
fn nsec_types_for_step(step: &ChainStep<'_>, node: Node<'_>, denied_type: Rtype) -> Vec<u16> {
    let position = if step.is_answered_by_parent_zone || step.walk.cut.is_some() {
        ZonePosition::Cut
    } else if node.ptr_eq(step.zone) {
        ZonePosition::Apex
    } else {
        ZonePosition::Inside
    };
    nsec_types(node, position, denied_type)
}

/// Returns the types for a name's NSEC record. An ALIAS counts as both A and AAAA. If the NSEC record is to
/// prove that one of those two is absent, that one is the `denied_type`, and is left out.
pub(crate) fn nsec_types(node: Node<'_>, position: ZonePosition, denied_type: Rtype) -> Vec<u16> {
    let is_cut = position == ZonePosition::Cut;
    let is_apex = position == ZonePosition::Apex;
    let is_authoritative = |rtype: Rtype| match rtype {
        Rtype::NS => true,
        // A DS record at the apex belongs to the parent zone.
        Rtype::DS => !is_apex,
        rtype => !is_cut && !denial::is_signer_generated(rtype),
    };
    let stored = node
        .sets()
        .map(|set| set.rtype)
        .filter(|rtype| is_authoritative(*rtype));
    stored
        .chain([Rtype::RRSIG, Rtype::NSEC])
        .map(|rtype| rtype.0)
        .chain(alias::implied_types(node, denied_type))
        .collect()
}

impl<'a> Responder<'_, 'a> {
    /// Returns the signing state of the step's zone, if this server signs it.
    pub(crate) fn signed_zone(&self, step: &ChainStep<'a>) -> Option<&'a Zone> {
        // With a single signed zone, a comparison avoids hashing the name.
        if self.snapshot.signing.len() <= 1 {
            return self
                .snapshot
                .signing
                .values()
                .find(|zone| zone.apex().wire() == step.zone.name());
        }
        self.snapshot.signing.get(step.zone.name())
    }

    /// Returns the source of signatures, if the zone is signed and the query has the DO bit.
    pub(crate) fn signature_source(&self, step: &ChainStep<'a>) -> Option<Signing<'a>> {
        if !self.dnssec_ok {
            return None;
        }
        if let Some(zone) = self.signed_zone(step) {
            return Some(Signing::Online(zone));
        }
        let chain = self.snapshot.presigned.get(step.zone.name())?;
        Some(Signing::Stored(chain))
    }

    /// Whether the zone uses compact denial, which proves a nonexistent name as a name without types.
    pub(crate) fn denies_compactly(&self, step: &ChainStep<'a>) -> bool {
        match self.signature_source(step) {
            Some(Signing::Online(zone)) => *zone.denial() == Denial::Compact,
            Some(Signing::Stored(_)) | None => false,
        }
    }

    /// Whether the query needs DNSSEC records that the zone cannot produce now.
    pub(crate) fn is_signing_unavailable(&self, step: &ChainStep<'a>) -> bool {
        let needs_signing = self.dnssec_ok
            || denial::is_signer_generated(self.question.rtype)
            || matches!(
                self.question.rtype,
                Rtype::DNSKEY | Rtype::CDS | Rtype::CDNSKEY | Rtype::ANY
            );
        needs_signing
            && self
                .signed_zone(step)
                .is_some_and(|zone| !zone.can_sign(self.now_s))
    }

    /// Writes a set, with its signatures if `signing` is given. Writes nothing if they do not all fit.
    pub(crate) fn put_set(
        &mut self,
        section: Section,
        owner: &'a [u8],
        set: Set<'a>,
        signing: Option<Signing<'a>>,
    ) -> Result<(), AnswerError> {
        let mark = self.writer.mark();
        self.writer.put_set(section, owner, set)?;
        let Some(signing) = signing else {
            return Ok(());
        };
        let result = match signing {
            Signing::Stored(_) => self.put_stored_signatures(section, owner, set.rtype, set.ttl_s),
            Signing::Online(zone) => {
                if let Some(signed_node) = self.precomputed_for_set(zone, section, owner, set) {
                    self.put_signatures_of(section, owner, signed_node, set.rtype, set.ttl_s)
                } else {
                    let signatures =
                        self.online_signatures(zone, owner, set.rtype, set.ttl_s, set.rdatas())?;
                    self.put_signatures(section, owner, set.ttl_s, &signatures)
                }
            }
        };
        if result.is_err() {
            self.writer.rollback(mark);
        }
        result
    }

    /// Returns the signatures of a set that has no precomputed ones. If the query may not sign and they are not
    /// cached, the response continues without them, so that its code is known.
    pub(crate) fn online_signatures<'d>(
        &mut self,
        zone: &Zone,
        owner: &[u8],
        rtype: Rtype,
        ttl_s: u32,
        rdatas: impl Iterator<Item = &'d [u8]>,
    ) -> Result<Vec<Vec<u8>>, Unsignable> {
        if self.may_sign {
            return zone.signatures(owner, rtype, ttl_s, rdatas, self.now_s, SignatureMethod::Fastest);
        }
        if !self.lacks_signatures
            && let Ok(cached) =
                zone.signatures(owner, rtype, ttl_s, rdatas, self.now_s, SignatureMethod::Cached)
        {
            return Ok(cached);
        }
        self.lacks_signatures = true;
        Ok(Vec::new())
    }

    fn put_signatures(
        &mut self,
        section: Section,
        owner: &'a [u8],
        ttl_s: u32,
        signatures: &[Vec<u8>],
    ) -> Result<(), AnswerError> {
        for signature in signatures {
            self.writer
                .put_opaque(section, owner, Rtype::RRSIG, ttl_s, signature)?;
        }
        Ok(())
    }

    /// Writes the zone's SOA `set` with the current serial and a TTL of `ttl_s`, and its signatures if the
    /// zone is signed.
    pub(crate) fn put_soa(
        &mut self,
        section: Section,
        step: &ChainStep<'a>,
        set: Set<'a>,
        ttl_s: u32,
    ) -> Result<(), AnswerError> {
        let Some(rdata) = set.rdatas().next() else {
            return Ok(());
        };
        let serial = match self.guest {
            Some(_) => GUEST_SERIAL,
            None => self.snapshot.serial_at(step.zone.name()),
        };
        let owner = step.suffix(step.apex);
        self.writer.put(section, owner, Rtype::SOA, ttl_s, rdata)?;
        self.writer.set_last_serial(serial);

        let zone = match self.signature_source(step) {
            None => return Ok(()),
            Some(Signing::Stored(_)) => return self.put_stored_signatures(section, owner, Rtype::SOA, ttl_s),
            Some(Signing::Online(zone)) => zone,
        };

        // The signature covers the serial that is served. It is made for the stored TTL, `set.ttl_s`, even if
        // the reply has another TTL.
        let served_rdata = soa_rdata_with_serial(rdata, serial);
        if let Some(signed_node) = self.precomputed_for_soa(zone, set.ttl_s, &served_rdata) {
            return self.put_signatures_of(section, owner, signed_node, Rtype::SOA, ttl_s);
        }
        let rdatas = std::iter::once(&served_rdata[..]);
        let signatures = self.online_signatures(zone, owner, Rtype::SOA, set.ttl_s, rdatas)?;
        self.put_signatures(section, owner, ttl_s, &signatures)
    }

    /// Generates and signs the NSEC or NSEC3 record of the name that starts at byte `owner_offset` of the
    /// step's name.
    fn put_nsec(
        &mut self,
        section: Section,
        step: &ChainStep<'a>,
        owner_offset: usize,
        mut types: Vec<u16>,
        zone: &Zone,
    ) -> Result<(), AnswerError> {
        let owner = step.suffix(owner_offset);
        let lower_owner = step.lower().get(owner_offset..).unwrap_or(ROOT_NAME);
        if let Denial::Nsec3(params) = zone.denial() {
            return self.put_matching_nsec3(step, lower_owner, types, params, zone);
        }
        let next_name = denial::successor(lower_owner, zone.apex().wire());
        let rdata = denial::nsec_rdata(&next_name, &mut types);
        let ttl_s = self.denial_ttl(step);
        let rdatas = std::iter::once(&rdata[..]);
        let signatures = self.online_signatures(zone, owner, Rtype::NSEC, ttl_s, rdatas)?;
        self.writer
            .put_opaque(section, owner, Rtype::NSEC, ttl_s, &rdata)?;
        self.put_signatures(section, owner, ttl_s, &signatures)
    }

    pub(crate) fn denial_ttl(&self, step: &ChainStep<'a>) -> u32 {
        let soa = step.zone.set(Rtype::SOA);
        let data = soa.and_then(|soa| soa.rdatas().next()).unwrap_or(&[]);
        negative_ttl(soa.map_or(0, |soa| soa.ttl_s), data)
    }

    /// Writes the records for a name that does not exist.
    ///
    /// A compact denial says that the name has an NSEC record, so it cannot also deny that type. The record is
    /// then the answer.
    pub(crate) fn put_missing_name(&mut self, step: &ChainStep<'a>) -> Result<(), AnswerError> {
        if self.question.rtype == Rtype::NSEC
            && self.denies_compactly(step)
            && let Some(zone) = self.signed_zone(step)
        {
            return self.put_nsec(
                Section::Answer,
                step,
                WHOLE_NAME,
                MISSING_NAME_TYPES.to_vec(),
                zone,
            );
        }
        self.put_negative_answer(step, None)
    }

    /// Proves that the name lacks the queried type, or that it does not exist if `node` is `None`.
    pub(crate) fn put_denial_proof(
        &mut self,
        step: &ChainStep<'a>,
        node: Option<Node<'a>>,
    ) -> Result<(), AnswerError> {
        let Some(signing) = self.signature_source(step) else {
            return Ok(());
        };
        let zone = match signing {
            Signing::Stored(chain) => return self.put_chain_denial((chain, self.snapshot), step),
            Signing::Online(zone) => zone,
        };

        // The chain lists an ALIAS with the address types that its target had when it was last resolved.
        // Those may be out of date, so the chain is not used for an ALIAS.
        let has_alias = node.is_some_and(|node| node.set(Rtype::ALIAS).is_some());
        if let Some(chain) = self.denial_chain(signing)
            && !has_alias
        {
            return self.put_chain_denial(chain, step);
        }

        // Generate the proof for this query.
        let types = match node {
            Some(node) => nsec_types_for_step(step, node, self.question.rtype),
            None => {
                if *zone.denial() != Denial::Compact {
                    return self.put_covering_proof(step, zone);
                }
                MISSING_NAME_TYPES.to_vec()
            }
        };
        self.put_nsec(Section::Authority, step, WHOLE_NAME, types, zone)
    }

    /// Writes the DS set of a zone cut, or the proof that there is none, which makes the delegation insecure.
    /// The name of the cut starts at byte `owner_offset` of the step's name.
    pub(crate) fn put_ds_or_denial(
        &mut self,
        step: &ChainStep<'a>,
        cut: Node<'a>,
        owner_offset: usize,
    ) -> Result<(), AnswerError> {
        let Some(signing) = self.signature_source(step) else {
            return Ok(());
        };
        if let Some(set) = cut.set(Rtype::DS) {
            return self.put_set(Section::Authority, step.suffix(owner_offset), set, Some(signing));
        }
        if let Some(chain) = self.denial_chain(signing) {
            self.prove_name(chain, step, cut.name())?;
            return Ok(());
        }
        match signing {
            // Not reached: a zone with stored signatures always has a denial chain.
            Signing::Stored(_) => Ok(()),
            Signing::Online(zone) => {
                let types = vec![Rtype::NS.0, Rtype::RRSIG.0, Rtype::NSEC.0];
                self.put_nsec(Section::Authority, step, owner_offset, types, zone)
            }
        }
    }

    /// Answers NSEC and RRSIG queries, whose records are generated by signing. Returns `None` if there is
    /// nothing to generate, so that the caller answers the query from the stored records.
    pub(crate) fn answer_dnssec_query(
        &mut self,
        step: &ChainStep<'a>,
        node: Node<'a>,
    ) -> Option<Result<(), AnswerError>> {
        let zone = self.signed_zone(step)?;
        match self.question.rtype {
            Rtype::NSEC if !matches!(zone.denial(), Denial::Nsec3(_)) => {
                if let Some((_, signed_rows)) = self.denial_chain(Signing::Online(zone)) {
                    // An empty non-terminal has no record in the chain, and gets NODATA.
                    let nsec = signed_rows.node(node.name())?.set(Rtype::NSEC)?;
                    let signing = self.signature_source(step);
                    return Some(self.put_set(Section::Answer, step.name, nsec, signing));
                }
                // This answer denies nothing. Naming NSEC, which is not an address type, makes an ALIAS count
                // as both A and AAAA.
                let types = nsec_types_for_step(step, node, Rtype::NSEC);
                Some(self.put_nsec(Section::Answer, step, WHOLE_NAME, types, zone))
            }
            Rtype::RRSIG => {
                // As with ANY, return the signatures of only one set (RFC 8482, 4.1).
                let set = smallest_signable_set(node)?;
                Some(self.answer_with_signatures(step, set, zone))
            }
            _ => None,
        }
    }

    /// Writes only the signatures of `set` into the answer section.
    fn answer_with_signatures(
        &mut self,
        step: &ChainStep<'a>,
        set: Set<'a>,
        zone: &'a Zone,
    ) -> Result<(), AnswerError> {
        if let Some(signed_node) = self.precomputed_for_set(zone, Section::Answer, step.name, set) {
            return self.put_signatures_of(Section::Answer, step.name, signed_node, set.rtype, set.ttl_s);
        }
        let signatures = self.online_signatures(zone, step.name, set.rtype, set.ttl_s, set.rdatas())?;
        self.put_signatures(Section::Answer, step.name, set.ttl_s, &signatures)
    }
}

/// Returns the smallest set that can be signed as it is stored. That excludes the SOA, because its stored
/// serial is not the one that is served.
fn smallest_signable_set(node: Node<'_>) -> Option<Set<'_>> {
    node.sets()
        .filter(|set| !denial::is_signer_generated(set.rtype) && set.rtype != Rtype::SOA)
        .min_by_key(|set| set.approx_wire_size())
}

/// Returns a copy of SOA RDATA with another serial, which is the first of the five numbers at its end.
fn soa_rdata_with_serial(rdata: &[u8], serial: u32) -> Vec<u8> {
    let mut rdata = rdata.to_vec();
    let serial_offset = rdata.len().saturating_sub(SOA_NUMBERS_LEN);
    if let Some(field) = rdata.get_mut(serial_offset..serial_offset + 4) {
        field.copy_from_slice(&serial.to_be_bytes());
    }
    rdata
}
