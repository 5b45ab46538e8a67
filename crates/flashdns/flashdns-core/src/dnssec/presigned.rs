//! Writes stored RRSIG, NSEC and NSEC3 records into responses (RFC 4035, 3.1; RFC 5155, 7.2). They come from
//! the primary of a secondary zone, or from the precomputed chain of a zone that is signed here.
//!
//! The chain is the ordered index of a zone's NSEC or NSEC3 records. A `ChainStep` is unrelated to it: it is
//! the lookup of the query name, or of a later name in a CNAME chain. Its `apex` and `walk.encloser` are byte
//! offsets into that name.

use super::chain::{ChainWithTree, FoundLink};
use crate::{
    answer::{AnswerError, ChainStep, Responder},
    message::Section,
    name::{next_closer, parent},
    node::Node,
    rr::Rtype,
};

/// Returns the RDATA of a node's RRSIGs that cover `rtype`.
pub(crate) fn signatures_of(node: Node<'_>, rtype: Rtype) -> impl Iterator<Item = &[u8]> {
    let rrsigs = node.set(Rtype::RRSIG).into_iter().flat_map(|set| set.rdatas());
    rrsigs.filter(move |rdata| rdata.starts_with(&rtype.0.to_be_bytes()))
}

/// Whether a name exists only as the owner of an NSEC3 record. Queries do not see such names (RFC 5155,
/// 7.2.8).
pub(crate) fn is_hashed_owner(node: Node<'_>) -> bool {
    node.children() == 0
        && node.set(Rtype::NSEC3).is_some()
        && node
            .sets()
            .all(|set| matches!(set.rtype, Rtype::NSEC3 | Rtype::RRSIG))
}

impl<'a> Responder<'_, 'a> {
    /// Writes the stored signatures of the set of type `rtype` that `owner` has directly or through a
    /// wildcard.
    pub(crate) fn put_stored_signatures(
        &mut self,
        section: Section,
        owner: &'a [u8],
        rtype: Rtype,
        ttl_s: u32,
    ) -> Result<(), AnswerError> {
        let Some(step) = self.lookup(owner) else {
            return Ok(());
        };
        let Some(node) = step.walk.exact.or_else(|| self.wildcard(&step)) else {
            return Ok(());
        };
        if step.walk.exact.is_none() && matches!(section, Section::Answer) {
            // The answer came from a wildcard, so `prove_expansions` must add a proof.
            self.expanded.push(owner);
        }
        self.put_signatures_of(section, owner, node, rtype, ttl_s)
    }

    pub(crate) fn put_signatures_of(
        &mut self,
        section: Section,
        owner: &'a [u8],
        node: Node<'a>,
        rtype: Rtype,
        ttl_s: u32,
    ) -> Result<(), AnswerError> {
        for signature in signatures_of(node, rtype) {
            self.writer.put(section, owner, Rtype::RRSIG, ttl_s, signature)?;
        }
        Ok(())
    }

    /// Writes the NSEC or NSEC3 record of a link, unless it is already in the response.
    fn put_chain_record(
        &mut self,
        chain_with_tree: ChainWithTree<'a>,
        step: &ChainStep<'a>,
        link: Option<FoundLink<'_>>,
    ) -> Result<(), AnswerError> {
        let (chain, tree) = chain_with_tree;
        let rtype = chain.rtype();
        let Some(link) = link else {
            return Ok(());
        };
        let Some(node) = tree.node(link.name) else {
            return Ok(());
        };
        let Some(set) = node.set(rtype) else {
            return Ok(());
        };
        let is_already_written = self.proved.iter().any(|written| written.ptr_eq(node));
        if is_already_written {
            return Ok(());
        }
        self.proved.push(node);

        if chain.nsec3.is_none() {
            self.writer.put_set(Section::Authority, node.name(), set)?;
            return self.put_signatures_of(Section::Authority, node.name(), node, rtype, set.ttl_s);
        }

        // A precomputed NSEC3 record is stored under the unhashed name. The owner is therefore not taken from
        // the node, but built from the hash and the apex.
        let label = link.position.label();
        let records = set.rdatas().map(|data| (rtype, data));
        let signatures = signatures_of(node, rtype).map(|data| (Rtype::RRSIG, data));
        for (rtype, data) in records.chain(signatures) {
            self.writer.put_prefixed(
                Section::Authority,
                &label,
                step.suffix(step.apex),
                rtype,
                set.ttl_s,
                data,
            )?;
        }
        Ok(())
    }

    /// Proves which types a lower-case name has, or that it does not exist.
    ///
    /// With NSEC3, this is a closest encloser proof, and the encloser is returned. Returns `None` with NSEC,
    /// or if no ancestor has an NSEC3 record.
    pub(crate) fn prove_name<'n>(
        &mut self,
        chain_with_tree: ChainWithTree<'a>,
        step: &ChainStep<'a>,
        name: &'n [u8],
    ) -> Result<Option<&'n [u8]>, AnswerError> {
        let (chain, _) = chain_with_tree;
        if chain.nsec3.is_none() {
            let link = chain.find(name, self.known_positions);
            self.put_chain_record(chain_with_tree, step, link)?;
            return Ok(None);
        }

        // The closest encloser is the name itself or its nearest ancestor that has an NSEC3 record.
        let apex = step.zone.name();
        let ancestors = std::iter::successors(Some(name), |name| parent(name));
        // The link that covers the next closer name, which is the ancestor visited before the encloser.
        let mut covering_link = None;
        for ancestor in ancestors.take_while(|ancestor| ancestor.len() >= apex.len()) {
            let link = chain.find(ancestor, self.known_positions);
            if link.as_ref().is_some_and(|link| link.is_exact_match) {
                self.put_chain_record(chain_with_tree, step, link)?;
                self.put_chain_record(chain_with_tree, step, covering_link)?;
                return Ok(Some(ancestor));
            }
            covering_link = link;
        }
        Ok(None)
    }

    /// Proves NODATA or NXDOMAIN with records of the chain.
    pub(crate) fn put_chain_denial(
        &mut self,
        chain_with_tree: ChainWithTree<'a>,
        step: &ChainStep<'a>,
    ) -> Result<(), AnswerError> {
        let proven_encloser = self.prove_name(chain_with_tree, step, step.lower())?;
        if step.walk.exact.is_some() {
            return Ok(());
        }
        // For a missing name, also prove that no wildcard has the queried records.
        let encloser_in_tree = step.lower().get(step.walk.encloser..).unwrap_or(&[0]);
        let encloser = proven_encloser.unwrap_or(encloser_in_tree);
        let (chain, _) = chain_with_tree;
        self.put_chain_record(chain_with_tree, step, chain.find_wildcard(encloser))
    }

    /// Proves that the names answered from a wildcard do not exist themselves. Call this after the answer
    /// section is complete.
    pub(crate) fn prove_expansions(&mut self) -> Result<(), AnswerError> {
        while let Some(name) = self.expanded.pop() {
            let Some(step) = self.lookup(name) else { continue };
            let Some(signing) = self.signature_source(&step) else {
                continue;
            };
            let Some(chain_with_tree) = self.denial_chain(signing) else {
                continue;
            };
            let closer = next_closer(step.lower(), step.walk.encloser);
            let (chain, _) = chain_with_tree;
            let link = chain.find(closer, self.known_positions);
            self.put_chain_record(chain_with_tree, &step, link)?;
        }
        Ok(())
    }
}
