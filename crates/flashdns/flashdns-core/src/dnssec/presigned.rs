//! Secondary zones that their primary has signed: answers carry the stored RRSIG, NSEC and NSEC3 records (RFC 4035, 3.1;
//! RFC 5155, 7.2).

use super::{canonical, nsec3};
use crate::{
    answer::{Failed, Responder, Step},
    message::{Section, starts_label},
    name::parent,
    node::Node,
    rr::Rtype,
    tree::Snapshot,
};

/// The owners of a zone's NSEC or NSEC3 records, in order.
#[derive(Debug)]
pub(crate) struct Chain {
    /// `None`: the zone uses NSEC.
    nsec3: Option<nsec3::Params>,
    owners: Vec<Box<[u8]>>,
}

impl Chain {
    /// Indexes a zone in one pass over the tree; `None`: it is not signed.
    pub(crate) fn of(snapshot: &Snapshot, apex: &[u8]) -> Option<Self> {
        let top = snapshot.node(apex)?;
        top.set(Rtype::RRSIG)?;
        let params = top.set(Rtype::NSEC3PARAM);
        let nsec3 = params.and_then(|set| set.rdatas().find_map(nsec3::Params::read));
        // While a primary changes its parameters, the zone has two chains.
        let is_link = |node: &Node<'_>| match &nsec3 {
            None => node.set(Rtype::NSEC).is_some(),
            Some(_) => node
                .set(Rtype::NSEC3)
                .is_some_and(|set| set.rdatas().any(|rdata| nsec3::Params::read(rdata) == nsec3)),
        };
        let is_within = |name: &[u8]| name.ends_with(apex) && starts_label(name, name.len() - apex.len());
        let links = snapshot.nodes().filter(|node| is_within(node.name()));
        let mut owners: Vec<Box<[u8]>> = links.filter(is_link).map(|node| node.name().into()).collect();
        owners.sort_by_cached_key(|owner| canonical::sort_key(owner));
        Some(Self { nsec3, owners })
    }

    /// The owner of the record that matches a name (`true`) or covers it (`false`).
    fn find(&self, name: &[u8], apex: &[u8]) -> Option<(&[u8], bool)> {
        let key = match &self.nsec3 {
            None => canonical::sort_key(name),
            Some(params) => canonical::sort_key(&[&nsec3::label(&params.hash(name))[..], apex].concat()),
        };
        match self
            .owners
            .binary_search_by_key(&key, |owner| canonical::sort_key(owner))
        {
            Ok(at) => Some((&self.owners[at], true)),
            // The last record covers what sorts before the first.
            Err(0) => Some((self.owners.last()?, false)),
            Err(at) => Some((&self.owners[at - 1], false)),
        }
    }
}

/// Whether a name exists only as the owner of an NSEC3 record. Queries do not see such names (RFC 5155, 7.2.8).
pub(crate) fn is_hashed_owner(node: Node<'_>) -> bool {
    node.children() == 0
        && node.set(Rtype::NSEC3).is_some()
        && node
            .sets()
            .all(|set| matches!(set.rtype, Rtype::NSEC3 | Rtype::RRSIG))
}

/// The ancestor of `name` that is one label longer than its suffix at `encloser`.
pub(crate) fn next_closer(name: &[u8], encloser: usize) -> &[u8] {
    let ancestors = std::iter::successors(Some(name), |name| parent(name));
    let below = ancestors.take_while(|ancestor| ancestor.len() > name.len() - encloser);
    below.last().unwrap_or(name)
}

impl<'a> Responder<'_, 'a> {
    /// Writes the stored signatures of the set that `owner` has of a type, itself or through a wildcard.
    pub(crate) fn put_stored_signatures(
        &mut self,
        section: Section,
        owner: &'a [u8],
        rtype: Rtype,
        ttl_s: u32,
    ) -> Result<(), Failed> {
        let Some(step) = self.step(owner) else {
            return Ok(());
        };
        let Some(node) = step.walk.exact.or_else(|| self.wildcard(&step)) else {
            return Ok(());
        };
        if step.walk.exact.is_none() && matches!(section, Section::Answer) {
            self.expanded.push(owner);
        }
        self.put_signatures_of(section, owner, node, rtype, ttl_s)
    }

    fn put_signatures_of(
        &mut self,
        section: Section,
        owner: &'a [u8],
        node: Node<'a>,
        rtype: Rtype,
        ttl_s: u32,
    ) -> Result<(), Failed> {
        let all = node.set(Rtype::RRSIG).into_iter().flat_map(|set| set.rdatas());
        for signature in all.filter(|rdata| rdata.starts_with(&rtype.0.to_be_bytes())) {
            self.writer.put(section, owner, Rtype::RRSIG, ttl_s, signature)?;
        }
        Ok(())
    }

    /// Writes the record that matches or covers a name, unless the response has it already.
    fn put_link(&mut self, chain: &Chain, step: &Step<'a>, name: &[u8]) -> Result<(), Failed> {
        let rtype = chain.nsec3.as_ref().map_or(Rtype::NSEC, |_| Rtype::NSEC3);
        let found = chain.find(name, step.zone.name());
        let node = found.and_then(|(owner, _)| self.snapshot.node(owner));
        let Some((node, set)) = node.and_then(|node| Some((node, node.set(rtype)?))) else {
            return Ok(());
        };
        if self.proved.iter().any(|known| known.is(node)) {
            return Ok(());
        }
        self.proved.push(node);
        self.writer.put_set(Section::Authority, node.name(), set)?;
        self.put_signatures_of(Section::Authority, node.name(), node, rtype, set.ttl_s)
    }

    /// Proves which types a lower-case name has, or that it does not exist. With NSEC3, a name without a record of its own
    /// gets a closest encloser proof; that encloser is returned.
    pub(crate) fn prove_name<'n>(
        &mut self,
        chain: &Chain,
        step: &Step<'a>,
        name: &'n [u8],
    ) -> Result<Option<&'n [u8]>, Failed> {
        if chain.nsec3.is_none() {
            return self.put_link(chain, step, name).map(|()| None);
        }
        let apex = step.zone.name();
        let encloser = std::iter::successors(Some(name), |name| parent(name))
            .take_while(|ancestor| ancestor.len() >= apex.len())
            .find(|ancestor| chain.find(ancestor, apex).is_some_and(|(_, matches)| matches));
        let Some(encloser) = encloser else { return Ok(None) };
        self.put_link(chain, step, encloser)?;
        if encloser.len() < name.len() {
            self.put_link(chain, step, next_closer(name, name.len() - encloser.len()))?;
        }
        Ok(Some(encloser))
    }

    /// Proves NODATA or NXDOMAIN.
    pub(crate) fn deny_stored(&mut self, chain: &Chain, step: &Step<'a>) -> Result<(), Failed> {
        let encloser = self.prove_name(chain, step, step.lower())?;
        if step.walk.exact.is_some() {
            return Ok(());
        }
        let encloser = encloser.unwrap_or_else(|| step.lower().get(step.walk.encloser..).unwrap_or(&[0]));
        self.put_link(chain, step, &[b"\x01*", encloser].concat())
    }

    /// Proves that the names answered from a wildcard do not exist themselves. Call it when the answer section is complete.
    pub(crate) fn prove_expansions(&mut self) -> Result<(), Failed> {
        while let Some(name) = self.expanded.pop() {
            let Some(step) = self.step(name) else { continue };
            if let Some(chain) = self.snapshot.presigned.get(step.zone.name()) {
                self.put_link(chain, &step, next_closer(step.lower(), step.walk.encloser))?;
            }
        }
        Ok(())
    }
}
