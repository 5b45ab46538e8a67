//! Finds the signatures that were made ahead of a query (see `render`). They may lag behind the zone, so one is used only if it
//! is for the very records that are answered. Anything else is signed online.

use super::{
    BEHIND_S, LEFT_S, Zone,
    presigned::{Links, signatures_of},
};
use crate::{
    answer::Responder,
    limits::MAX_NAME,
    message::Section,
    node::{Node, Set},
    proof::Signing,
    render::Rendered,
    rr::Rtype,
    serial,
    wire::u32_at,
};

impl<'a> Responder<'_, 'a> {
    fn rendered(&self, zone: &Zone) -> Option<&'a Rendered> {
        self.rendered.iter().find(|rendered| rendered.has_keys_of(zone))
    }

    /// The chain that proves nonexistence; `None`: proofs are made for the query.
    pub(crate) fn links(&self, signing: Signing<'a>) -> Option<Links<'a>> {
        match signing {
            Signing::Stored(chain) => Some((chain, self.snapshot)),
            Signing::Online(zone) if zone.serves_chain && self.guest.is_none() => {
                self.rendered(zone)?.links(self.snapshot, self.now_s)
            }
            Signing::Online(_) => None,
        }
    }

    /// The row of a lower-case name, if it has valid signatures of a set that `is_same`.
    fn kept(
        &self,
        zone: &Zone,
        name: &[u8],
        rtype: Rtype,
        is_same: impl FnOnce(Set<'a>) -> bool,
    ) -> Option<Node<'a>> {
        let node = self.rendered(zone)?.kept.node(name)?;
        let signature = signatures_of(node, rtype).next()?;
        let expiration = u32_at(signature, 8)?;
        let inception = u32_at(signature, 12)?;
        let is_valid = serial::is_newer(expiration, serial::from_revision(self.now_s + LEFT_S))
            && serial::is_newer(
                serial::from_revision(self.now_s.saturating_sub(BEHIND_S / 2)),
                inception,
            );
        (is_valid && is_same(node.set(rtype)?)).then_some(node)
    }

    /// The row with the signatures of a set that `owner` has itself or through a wildcard.
    pub(crate) fn kept_set(
        &mut self,
        zone: &'a Zone,
        section: Section,
        owner: &'a [u8],
        set: Set<'a>,
    ) -> Option<Node<'a>> {
        let mut lower = [0; MAX_NAME];
        let lower = lower.get_mut(..owner.len())?;
        lower.copy_from_slice(owner);
        lower.make_ascii_lowercase();
        if let Some(node) = self.kept(zone, lower, set.rtype, |kept| kept == set) {
            return Some(node);
        }
        // A wildcard's signature needs the proof that the name does not exist.
        self.links(Signing::Online(zone))
            .filter(|_| section == Section::Answer)?;
        let step = self.step(owner).filter(|step| step.walk.exact.is_none())?;
        let node = self.kept(zone, self.wildcard(&step)?.name(), set.rtype, |kept| kept == set)?;
        self.expanded.push(owner);
        Some(node)
    }

    /// The row with the signatures of the SOA that has this data.
    pub(crate) fn kept_soa(&self, zone: &Zone, ttl_s: u32, data: &[u8]) -> Option<Node<'a>> {
        let is_same = |kept: Set<'a>| kept.ttl_s == ttl_s && kept.rdatas().next() == Some(data);
        self.kept(zone, zone.apex().wire(), Rtype::SOA, is_same)
    }
}
