//! ALIAS records, which give a name the addresses of another name. Unlike a CNAME, an ALIAS is allowed at a
//! zone's apex. The type code and RDATA are those of PowerDNS.
//!
//! Targets in zones of this server are resolved here. An external target is reported to the caller, which
//! resolves it and repeats the query with the addresses.
//!
//! The server keeps names in several trees, each a `Snapshot`. The main tree holds the cluster's built-in
//! zones, and each primary zone has a tree of its own. Any tenant can create a primary zone of any name, but
//! clients that use this server as their resolver see the zone only once an operator has approved it.
//!
//! A guest is a tenant's VM. It sees only some names of the main tree.

use std::{cell::OnceCell, net::IpAddr};

use crate::{
    answer::{AnswerError, ChainStep, Responder, StepOutcome},
    guest::Guest,
    limits::MAX_CNAME_CHAIN,
    message::{Section, rcode},
    name::DnsName,
    node::{self, Node, Set},
    primary::Audience,
    rr::{RrSet, Rtype},
    tree::Snapshot,
};

/// The resolution state of an ALIAS target that is not served by this server.
#[derive(Clone, Copy, Debug, Default)]
pub enum ExternalTarget<'c> {
    /// The caller does not resolve external targets. The response is SERVFAIL.
    #[default]
    Unavailable,
    /// The target is not resolved yet. Its name is stored in the cell; the caller must discard the response,
    /// resolve the name and repeat the query.
    Pending(&'c OnceCell<DnsName>),
    /// The result of resolving the target.
    Resolved(&'c Addresses),
}

/// The result of resolving an external ALIAS target: its addresses, or a failed lookup.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// The address records, encoded like a row of the name tree.
    row: Vec<u8>,
    /// False if the lookup failed.
    is_resolved: bool,
}

impl Addresses {
    /// Returns the addresses in sorted order, or `None` if the lookup failed.
    #[must_use]
    pub fn to_vec(&self) -> Option<Vec<IpAddr>> {
        if !self.is_resolved {
            return None;
        }
        let mut addresses = Vec::new();
        for rdata in Node::from_row(&self.row).sets().flat_map(Set::rdatas) {
            if let Ok(v4) = <[u8; 4]>::try_from(rdata) {
                addresses.push(IpAddr::from(v4));
            } else if let Ok(v6) = <[u8; 16]>::try_from(rdata) {
                addresses.push(IpAddr::from(v6));
            }
        }
        Some(addresses)
    }

    pub(crate) fn failed() -> Self {
        Self {
            row: Vec::new(),
            is_resolved: false,
        }
    }

    /// Creates the result of a successful lookup. `set` is `None` if the name has no records of the requested
    /// type.
    pub(crate) fn resolved(set: Option<RrSet>) -> Self {
        let mut row = Vec::new();
        // Only the row's records are ever read, so its name is a placeholder.
        let root_name = [0];
        let child_count = 0;
        node::write(&mut row, &root_name, child_count, set.as_slice());
        Self {
            row,
            is_resolved: true,
        }
    }
}

/// Returns the address types that an ALIAS at `node` adds to its NSEC type bitmap. `denied` is the type whose
/// absence the NSEC record proves, so it is left out.
pub(crate) fn implied_types(node: Node<'_>, denied: Rtype) -> impl Iterator<Item = u16> {
    let address_types = [Rtype::A, Rtype::AAAA];
    let has_alias = node.set(Rtype::ALIAS).is_some();
    address_types
        .into_iter()
        .filter(move |rtype| has_alias && *rtype != denied)
        .map(|rtype| rtype.0)
}

impl<'a> Responder<'_, 'a> {
    /// Answers an A or AAAA query at a name that has an ALIAS. Returns `None` if no ALIAS applies.
    pub(crate) fn answer_alias(&mut self, step: &ChainStep<'a>, node: Node<'a>) -> Option<StepOutcome<'a>> {
        if !matches!(self.question.rtype, Rtype::A | Rtype::AAAA) {
            return None;
        }
        let alias = node.set(Rtype::ALIAS)?;
        // The name's own records of the queried type take precedence.
        if node.set(self.question.rtype).is_some() {
            return None;
        }
        let signing = self.signature_source(step);
        let target_guest = self.guest_for_target(step);

        // Resolving may switch to another tree, but the response is written from the original one.
        let saved_guest = self.guest;
        let saved_snapshot = self.snapshot;
        let target_addresses = self.resolve_alias(alias, target_guest);
        self.guest = saved_guest;
        self.snapshot = saved_snapshot;

        let result = match target_addresses {
            Ok(Some(addresses)) => self.put_set(Section::Answer, step.name, addresses, signing),
            // The target has no address of the queried type, so the response is NODATA.
            Ok(None) => self.put_negative_answer(step, Some(node)),
            Err(error) => Err(error),
        };
        Some(StepOutcome::End(rcode::NOERROR, result))
    }

    /// Returns the guest whose restrictions apply to the target of the ALIAS at `step`, or `None` if the
    /// target is resolved without restrictions.
    fn guest_for_target(&self, step: &ChainStep<'a>) -> Option<&'a Guest> {
        // The main tree may be filtered for a guest. A primary zone's tree never is.
        let tree_filter = self.guest;
        let name = step.lower();
        let is_visible_to_all_tenants = tree_filter
            .is_some_and(|guest| guest.is_common(name) || self.snapshot.shared_names.contains_key(name));
        if is_visible_to_all_tenants {
            // No tenant controls this ALIAS: the owner of the shared zone set it up.
            return None;
        }
        // Any other ALIAS must reveal only what the sender of the query may see.
        self.viewer.guest
    }

    /// Switches to the tree that has the target of an ALIAS. `alias_tree` is the version that has the ALIAS.
    ///
    /// A target in the ALIAS's own zone is looked up there. Any other target is looked up only in approved
    /// zones. Otherwise any tenant could capture the target by creating a zone of that name.
    ///
    /// Fails if the client may not query the target's zone, because an ALIAS must not reveal its records.
    fn switch_to_target_tree(
        &mut self,
        target: &[u8],
        alias_tree: &'a Snapshot,
        guest: Option<&'a Guest>,
    ) -> Result<(), AnswerError> {
        let is_ds_query = false;
        let visible_zone = self.main.own_tree_zone_for(target, is_ds_query, self.viewer);
        let is_in_own_zone = visible_zone.is_some_and(|zone| std::ptr::eq(&zone.tree, self.chosen_tree));
        let primary_zone = if is_in_own_zone {
            visible_zone
        } else {
            // A viewer's audience is the least that a zone must be published to. Raising it to `Recursive`
            // hides the zones that are not approved.
            let mut approved_only = self.viewer;
            approved_only.audience = approved_only.audience.max(Audience::Recursive);
            self.main.own_tree_zone_for(target, is_ds_query, approved_only)
        };

        if let Some(zone) = primary_zone {
            if !self.viewer.may_query(zone) {
                return Err(AnswerError::Prohibited);
            }
            // A primary zone is visible as a whole, so its names are not filtered for a guest.
            self.snapshot = if is_in_own_zone { alias_tree } else { &zone.tree };
            self.guest = None;
        } else {
            self.snapshot = self.main;
            self.guest = guest;
        }
        Ok(())
    }

    /// Follows an ALIAS chain and returns the target's addresses as `guest` sees them, or `None` if it has
    /// none. The TTL is the lowest along the chain.
    fn resolve_alias(
        &mut self,
        alias: Set<'a>,
        guest: Option<&'a Guest>,
    ) -> Result<Option<Set<'a>>, AnswerError> {
        let alias_tree = self.snapshot;
        let qtype = self.question.rtype;
        let mut redirect = alias;
        let mut ttl_s = alias.ttl_s;
        for _ in 0..MAX_CNAME_CHAIN {
            let Some(target) = redirect.rdatas().next() else {
                break;
            };
            self.switch_to_target_tree(target, alias_tree, guest)?;
            let step = self.lookup(target);
            let node = match &step {
                // The target is in a zone of this server, and not below a zone cut.
                Some(step) if step.walk.cut.is_none() => self.local_node(step),
                // The target is in no zone of this server, or is delegated to another server.
                _ => Some(self.external_node(target)?),
            };
            let Some(node) = node else { break };

            if let Some(mut addresses) = node.set(qtype) {
                addresses.ttl_s = addresses.ttl_s.min(ttl_s);
                return Ok(Some(addresses));
            }
            // The target has no addresses itself, but may redirect to a further name.
            let Some(next) = node.set(Rtype::CNAME).or_else(|| node.set(Rtype::ALIAS)) else {
                break;
            };
            redirect = next;
            ttl_s = ttl_s.min(next.ttl_s);
        }
        Ok(None)
    }

    /// Returns the records of a target in one of this server's zones, or `None` if the name does not exist.
    /// DNAMEs are not followed, so a name below one counts as not existing.
    fn local_node(&self, step: &ChainStep<'a>) -> Option<Node<'a>> {
        if step.walk.dname.is_some() {
            return None;
        }
        step.walk.exact.or_else(|| self.wildcard(step))
    }

    /// Returns the records of an external target. If it is not resolved yet, records its name for the caller
    /// and fails.
    fn external_node(&self, name: &[u8]) -> Result<Node<'a>, AnswerError> {
        match self.external_target {
            ExternalTarget::Resolved(addresses) if addresses.is_resolved => {
                Ok(Node::from_row(&addresses.row))
            }
            ExternalTarget::Pending(cell) => {
                if let Ok(name) = DnsName::from_wire(name) {
                    // A query has at most one external target, so the cell is set only once.
                    let _ = cell.set(name);
                }
                Err(AnswerError::UnresolvedAlias)
            }
            ExternalTarget::Resolved(_) | ExternalTarget::Unavailable => Err(AnswerError::UnresolvedAlias),
        }
    }
}
