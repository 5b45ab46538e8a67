//! A signed zone as a whole, for transfers: an ordinary chain of NSEC or NSEC3 records, and all signatures.
//!
//! Other servers cannot make answers for a question's name, so what they get is a zone as a signer of files would make
//! it. Both kinds of proof are by the same keys; a validator takes either.

use super::{Denial, Unsignable, Zone, canonical, denial, nsec3};
use crate::{
    journal::Rr,
    message,
    name::DnsName,
    node::Node,
    proof::{Side, types_at},
    rr::Rtype,
    tree::{Row, Snapshot},
};

/// Names of a zone in canonical order, and what of them is in it.
#[derive(Debug)]
pub(crate) struct Whole {
    names: Vec<(Box<[u8]>, Part)>,
    /// With NSEC3: the hash of each name but glue, in order, and its index in `names`. These follow the names.
    hashed: Vec<(nsec3::Hash, usize)>,
    at: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// All records, with signatures.
    Own,
    /// NS and DS: what lies below is another's.
    Cut,
    /// Addresses below a cut, without signatures.
    Glue,
}

impl Whole {
    /// Looks for all names of the zone: one pass over the tree.
    pub(crate) fn new(snapshot: &Snapshot, apex: &DnsName) -> Self {
        let params = match snapshot.signing.get(apex.wire()).map(Zone::denial) {
            Some(Denial::Nsec3(params)) => Some(params),
            _ => None,
        };
        let mut names = Vec::new();
        let (mut shard, mut slot) = (0, 0);
        loop {
            match snapshot.row(shard, slot) {
                Row::End => break,
                Row::NextShard => (shard, slot) = (shard + 1, 0),
                Row::Free => slot += 1,
                // A name without records only holds others together, but NSEC3 has a record for it.
                Row::Node(node) if params.is_none() && node.sets().next().is_none() => slot += 1,
                Row::Node(node) => {
                    names.extend(part(snapshot, apex.wire(), node).map(|part| (node.name().into(), part)));
                    slot += 1;
                }
            }
        }
        names.sort_by_cached_key(|(name, _): &(Box<[u8]>, Part)| canonical::sort_key(name));
        let mut hashed = Vec::new();
        if let Some(params) = params {
            let own = names
                .iter()
                .enumerate()
                .filter(|(_, (_, part))| *part != Part::Glue);
            hashed.extend(own.map(|(at, (name, _))| (params.hash(name), at)));
            hashed.sort_unstable();
        }
        Self { names, hashed, at: 0 }
    }

    /// Whether there is no name left.
    pub(crate) fn is_done(&self) -> bool {
        self.at >= self.names.len() + self.hashed.len()
    }

    /// The records of the next name, without the zone's SOA; `None`: there is no name left.
    pub(crate) fn next(
        &mut self,
        snapshot: &Snapshot,
        zone: &Zone,
        soa: &Rr,
        now_s: u64,
    ) -> Option<Result<Vec<Rr>, Unsignable>> {
        let Some((name, part)) = self.names.get(self.at) else {
            return self.next_hashed(snapshot, zone, soa, now_s);
        };
        let behind = self.names.get(self.at + 1..).unwrap_or(&[]);
        let next = behind.iter().find(|(_, part)| *part != Part::Glue);
        let next = next.map_or(soa.owner.wire(), |(name, _)| name);
        self.at += 1;
        let owner = DnsName::from_wire(name).ok()?;
        let node = snapshot.node(name)?;
        Some(records(&owner, node, *part, next, zone, soa, now_s))
    }

    /// The next NSEC3 record with its signatures.
    fn next_hashed(
        &mut self,
        snapshot: &Snapshot,
        zone: &Zone,
        soa: &Rr,
        now_s: u64,
    ) -> Option<Result<Vec<Rr>, Unsignable>> {
        let Denial::Nsec3(params) = zone.denial() else {
            return None;
        };
        let place = self.at - self.names.len();
        let (hash, index) = self.hashed.get(place)?;
        let (next, _) = self.hashed.get(place + 1).or(self.hashed.first())?;
        self.at += 1;
        let (name, part) = self.names.get(*index)?;
        let side = match part {
            Part::Own if **name == *soa.owner.wire() => Side::Apex,
            Part::Own => Side::Inside,
            Part::Cut | Part::Glue => Side::Cut,
        };
        let mut types = types_at(snapshot.node(name)?, side, Rtype::NSEC);
        denial::hashed_types(&mut types);
        let owner = DnsName::from_wire(&[&nsec3::label(hash)[..], soa.owner.wire()].concat());
        let data = params.record(next, &mut types);
        Some(match owner {
            Ok(owner) => denial_records(&owner, Rtype::NSEC3, &data, zone, soa, now_s),
            Err(_) => Err(Unsignable),
        })
    }
}

/// What of a name is in the zone; `None`: nothing.
fn part(snapshot: &Snapshot, apex: &[u8], node: Node<'_>) -> Option<Part> {
    let name = node.name();
    let start = name.len().checked_sub(apex.len())?;
    if name.get(start..) != Some(apex) || !message::starts_label(name, start) {
        return None;
    }
    let walk = snapshot.walk(name);
    let is_zone = |found: Option<(Node<'_>, usize)>| found.is_some_and(|(zone, _)| zone.name() == apex);
    if walk.redirect.is_some() {
        return None;
    }
    match (walk.cut, is_zone(walk.zone), is_zone(walk.parent)) {
        (None, true, _) => Some(Part::Own),
        (Some((_, 0)), true, _) => Some(Part::Cut),
        (Some(_), true, _) => Some(Part::Glue),
        (_, _, true) if node.is_apex() => Some(Part::Cut),
        _ => None,
    }
}

fn records(
    owner: &DnsName,
    node: Node<'_>,
    part: Part,
    next: &[u8],
    zone: &Zone,
    soa: &Rr,
    now_s: u64,
) -> Result<Vec<Rr>, Unsignable> {
    let rr = |rtype, ttl_s, rdata: &[u8]| Rr {
        owner: owner.clone(),
        rtype,
        ttl_s,
        rdata: rdata.into(),
    };
    let mut all = Vec::new();
    let mut types = vec![Rtype::RRSIG.0, Rtype::NSEC.0];
    for set in node.sets() {
        let is_soa = set.rtype == Rtype::SOA;
        let (is_here, is_signed) = match part {
            Part::Own => (!denial::is_made(set.rtype), true),
            Part::Cut => (matches!(set.rtype, Rtype::NS | Rtype::DS), set.rtype == Rtype::DS),
            Part::Glue => (matches!(set.rtype, Rtype::A | Rtype::AAAA), false),
        };
        // The top of a zone may hold the DS that belongs to the zone above.
        let is_above = set.rtype == Rtype::DS && part == Part::Own && *owner == soa.owner;
        if !is_here || is_above {
            // At a cut addresses may stand beside the NS: they are glue.
            if part == Part::Cut && matches!(set.rtype, Rtype::A | Rtype::AAAA) && !node.is_apex() {
                all.extend(set.rdatas().map(|rdata| rr(set.rtype, set.ttl_s, rdata)));
            }
            continue;
        }
        types.push(set.rtype.0);
        if is_soa {
            let soa_data = std::iter::once(&*soa.rdata);
            let signatures = zone.signatures(owner.wire(), Rtype::SOA, soa.ttl_s, soa_data, now_s)?;
            all.extend(signatures.iter().map(|data| rr(Rtype::RRSIG, soa.ttl_s, data)));
            continue;
        }
        all.extend(set.rdatas().map(|rdata| rr(set.rtype, set.ttl_s, rdata)));
        if is_signed {
            let signatures = zone.signatures(owner.wire(), set.rtype, set.ttl_s, set.rdatas(), now_s)?;
            all.extend(signatures.iter().map(|data| rr(Rtype::RRSIG, set.ttl_s, data)));
        }
    }
    if part != Part::Glue && !matches!(zone.denial(), Denial::Nsec3(_)) {
        let nsec = denial::nsec(next, &mut types);
        all.extend(denial_records(owner, Rtype::NSEC, &nsec, zone, soa, now_s)?);
    }
    Ok(all)
}

/// An NSEC or NSEC3 record with its signatures.
fn denial_records(
    owner: &DnsName,
    rtype: Rtype,
    data: &[u8],
    zone: &Zone,
    soa: &Rr,
    now_s: u64,
) -> Result<Vec<Rr>, Unsignable> {
    let ttl_s = negative_ttl(soa.ttl_s, &soa.rdata);
    let signatures = zone.signatures(owner.wire(), rtype, ttl_s, std::iter::once(data), now_s)?;
    let signatures = signatures.iter().map(|data| (Rtype::RRSIG, &data[..]));
    let records = std::iter::once((rtype, data)).chain(signatures);
    let rr = |(rtype, rdata): (Rtype, &[u8])| Rr {
        owner: owner.clone(),
        rtype,
        ttl_s,
        rdata: rdata.into(),
    };
    Ok(records.map(rr).collect())
}

/// How long "there is none" may be remembered: the SOA's time to live or its last field (RFC 2308, 5; RFC 9077).
pub(crate) fn negative_ttl(ttl_s: u32, soa: &[u8]) -> u32 {
    ttl_s.min(soa.last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes)))
}
