//! Looks up the signatures that were computed in advance (see `render`).
//!
//! They may lag behind the zone, so a signature is used only if it covers exactly the records in the
//! response. Everything else is signed online, while the query is answered.
//!
//! A row is the packed form of one name's records, and a `Node` is a view of a row. The lookups here return
//! the row that holds the signatures, or `None` if the caller must sign online.

use super::{
    INCEPTION_OFFSET_S, MIN_REMAINING_VALIDITY_S, Zone, chain::ChainWithTree, presigned::signatures_of,
};
use crate::{
    answer::Responder,
    limits::MAX_NAME,
    message::Section,
    node::{Node, Set},
    proof::Signing,
    render::RenderedZone,
    rr::{RRSIG_EXPIRATION_OFFSET, RRSIG_INCEPTION_OFFSET, Rtype},
    serial,
    wire::u32_at,
};

impl<'a> Responder<'_, 'a> {
    /// Returns the zone's precomputed signatures, if they were made with its current keys.
    fn rendered(&self, zone: &Zone) -> Option<&'a RenderedZone> {
        self.rendered.iter().find(|rendered| rendered.has_keys_of(zone))
    }

    /// Returns the chain for proofs of nonexistence, or `None` if proofs are generated per query.
    pub(crate) fn denial_chain(&self, signing: Signing<'a>) -> Option<ChainWithTree<'a>> {
        match signing {
            Signing::Stored(chain) => Some((chain, self.snapshot)),
            // The chain lists every name, including those that a tenant's VM (a guest) must not see.
            Signing::Online(zone) if zone.serves_chain && self.guest.is_none() => {
                self.rendered(zone)?.complete_chain(self.snapshot, self.now_s)
            }
            Signing::Online(_) => None,
        }
    }

    /// Returns the precomputed row of a lower-case name, if its signature for `rtype` has enough validity
    /// left and `is_same` accepts the signed set.
    fn find_precomputed(
        &self,
        zone: &Zone,
        name: &[u8],
        rtype: Rtype,
        is_same: impl FnOnce(Set<'a>) -> bool,
    ) -> Option<Node<'a>> {
        let node = self.rendered(zone)?.cached_rows.node(name)?;
        let signature = signatures_of(node, rtype).next()?;
        let expiration = u32_at(signature, RRSIG_EXPIRATION_OFFSET)?;
        let inception = u32_at(signature, RRSIG_INCEPTION_OFFSET)?;

        // Signature times are 32 bits wide and compare like serial numbers (RFC 4034, 3.1.5).
        // `from_revision` only truncates a number to that width.
        let min_expiration = serial::from_revision(self.now_s + MIN_REMAINING_VALIDITY_S);
        let max_inception = serial::from_revision(self.now_s.saturating_sub(INCEPTION_OFFSET_S / 2));
        let lasts_long_enough = serial::is_newer(expiration, min_expiration);
        // The margin is for validators whose clock is behind.
        let starts_early_enough = serial::is_newer(max_inception, inception);
        if !lasts_long_enough || !starts_early_enough {
            return None;
        }

        let signed_set = node.set(rtype)?;
        is_same(signed_set).then_some(node)
    }

    /// Returns the precomputed row with the signatures of a set that `owner` has directly or through a
    /// wildcard.
    pub(crate) fn precomputed_for_set(
        &mut self,
        zone: &'a Zone,
        section: Section,
        owner: &'a [u8],
        set: Set<'a>,
    ) -> Option<Node<'a>> {
        let mut buffer = [0; MAX_NAME];
        let lower = crate::name::to_lowercase(owner, &mut buffer)?;
        if let Some(node) = self.find_precomputed(zone, lower, set.rtype, |signed| signed == set) {
            return Some(node);
        }

        // The set may come from a wildcard. A wildcard's signature can be used only together with a proof
        // that the name itself does not exist, and that proof comes from the chain.
        if self.denial_chain(Signing::Online(zone)).is_none() || section != Section::Answer {
            return None;
        }
        let step = self.lookup(owner)?;
        let name_exists = step.walk.exact.is_some();
        if name_exists {
            return None;
        }
        let wildcard = self.wildcard(&step)?;
        let node = self.find_precomputed(zone, wildcard.name(), set.rtype, |signed| signed == set)?;
        // `prove_expansions` writes that proof later.
        self.expanded.push(owner);
        Some(node)
    }

    /// Returns the precomputed row with the signatures of the SOA that has this TTL and RDATA.
    pub(crate) fn precomputed_for_soa(&self, zone: &Zone, ttl_s: u32, data: &[u8]) -> Option<Node<'a>> {
        let is_same = |signed: Set<'a>| signed.ttl_s == ttl_s && signed.rdatas().next() == Some(data);
        self.find_precomputed(zone, zone.apex().wire(), Rtype::SOA, is_same)
    }
}
