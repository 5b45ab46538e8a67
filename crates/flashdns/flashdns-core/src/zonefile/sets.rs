//! Collects a file's records into RRsets, and checks the rules that involve more than one record.

use std::collections::BTreeMap;

use super::{NoteKind, OffsetError, ZoneContents, ZoneFileError, notes::Notes};
use crate::{
    name::DnsName,
    rr::{RrSet, Rtype},
    text,
};

/// The name and text of a zone file. The main file has no name.
#[derive(Clone, Copy)]
pub(super) struct Source<'t> {
    pub(super) name: Option<&'t str>,
    pub(super) text: &'t str,
}

impl Source<'_> {
    pub(super) fn locate(&self, error: OffsetError) -> ZoneFileError {
        error.locate(self.name, self.text)
    }
}

/// The location of a record in its source file.
#[derive(Clone, Copy)]
pub(super) struct Position<'t> {
    pub(super) source: Source<'t>,
    pub(super) line: usize,
    pub(super) offset: usize,
}

impl Position<'_> {
    fn error(&self, reason: String) -> ZoneFileError {
        self.source.locate(OffsetError::new(self.offset, reason))
    }
}

/// The records of one name and type that have been read so far.
struct PartialSet<'t> {
    ttl_s: u32,
    rdatas: Vec<Box<[u8]>>,
    first_position: Position<'t>,
    /// The number of the run that set `ttl_s`.
    run: usize,
}

#[derive(Default)]
pub(super) struct Collector<'t> {
    sets: BTreeMap<(DnsName, Rtype), PartialSet<'t>>,
    last_owner: Option<DnsName>,
    /// The number of the current run. A run is a sequence of consecutive records with the same owner.
    run: usize,
}

impl<'t> Collector<'t> {
    /// Adds a record. Returns the TTL of its RRset, and whether the record's TTL differed from the RRset's.
    ///
    /// An RRset has a single TTL (RFC 2181, 5.2). As in BIND, the first TTL wins within a run of records with
    /// the same owner, and a later run overrides an earlier one.
    pub(super) fn add(
        &mut self,
        owner: DnsName,
        rtype: Rtype,
        ttl_s: u32,
        rdata: Vec<u8>,
        position: Position<'t>,
    ) -> (u32, bool) {
        if self.last_owner.as_ref() != Some(&owner) {
            self.last_owner = Some(owner.clone());
            self.run += 1;
        }
        let set = self.sets.entry((owner, rtype)).or_insert(PartialSet {
            ttl_s,
            rdatas: Vec::with_capacity(1),
            first_position: position,
            run: self.run,
        });
        let ttl_differs = set.ttl_s != ttl_s;
        if set.run != self.run {
            set.ttl_s = ttl_s;
            set.run = self.run;
        }
        set.rdatas.push(rdata.into());
        (set.ttl_s, ttl_differs)
    }

    /// Validates the RRsets and groups them by name. Names below a DNAME are skipped with a note.
    pub(super) fn finish(self, apex: &DnsName, mut notes: Notes<'t>) -> Result<ZoneContents, ZoneFileError> {
        // These are sorted, because the keys of `sets` are.
        let dname_owners: Vec<DnsName> = self
            .sets
            .keys()
            .filter(|(_, rtype)| *rtype == Rtype::DNAME)
            .map(|(owner, _)| owner.clone())
            .collect();
        let mut soa = None;
        let mut names = BTreeMap::<DnsName, Vec<RrSet>>::new();
        // The owner whose sets are being added, and the position of its first set in type order.
        let mut current_owner: Option<(DnsName, Position<'t>)> = None;
        for ((owner, rtype), partial) in self.sets {
            let set_position = partial.first_position;
            if is_below_any(&owner, &dname_owners) {
                let reason = "the name is below a DNAME, which hides it (RFC 6672, 2.4)";
                notes.add(
                    NoteKind::Skipped,
                    set_position.source.name,
                    set_position.line,
                    reason,
                );
                continue;
            }
            let set = RrSet::new(rtype, partial.ttl_s, partial.rdatas).map_err(|error| {
                let type_name = text::format_type(rtype);
                set_position.error(format!(
                    "the {type_name} records of `{owner}` cannot be used: {error}"
                ))
            })?;
            if rtype == Rtype::SOA {
                soa = Some(set);
                continue;
            }
            // A conflict between an owner's sets is reported at the position of the first set.
            let owner_position = match current_owner {
                Some((ref name, position)) if *name == owner => position,
                _ => {
                    current_owner = Some((owner.clone(), set_position));
                    set_position
                }
            };
            let sets = names.entry(owner.clone()).or_default();
            // Most names have one set, and `push` alone would allocate room for four.
            sets.reserve_exact(1);
            sets.push(set);
            if let Some(reason) = find_conflict(apex, &owner, sets) {
                return Err(owner_position.error(reason));
            }
        }
        let notes = notes.finish();
        Ok(ZoneContents { soa, names, notes })
    }
}

/// Whether `name` is strictly below one of `sorted_owners`.
fn is_below_any(name: &DnsName, sorted_owners: &[DnsName]) -> bool {
    // Most zones have no DNAME, so the ancestors need not be built.
    if sorted_owners.is_empty() {
        return false;
    }
    let mut ancestors = std::iter::successors(name.parent(), DnsName::parent);
    ancestors.any(|ancestor| sorted_owners.binary_search(&ancestor).is_ok())
}

/// Returns an error message if the RRsets at `owner` cannot coexist. `sets` must be sorted by type.
fn find_conflict(apex: &DnsName, owner: &DnsName, sets: &[RrSet]) -> Option<String> {
    let has = |rtype| sets.binary_search_by_key(&rtype, RrSet::rtype).is_ok();
    if has(Rtype::CNAME) {
        // Only DNSSEC records may accompany a CNAME (RFC 4035, 2.5). The apex has an SOA, which is not in
        // `sets`.
        let allowed = [Rtype::CNAME, Rtype::RRSIG, Rtype::NSEC];
        if owner == apex || sets.iter().any(|set| !allowed.contains(&set.rtype())) {
            return Some(format!(
                "a CNAME cannot coexist with other records at `{owner}` (RFC 1034, 3.6.2)"
            ));
        }
    }
    if has(Rtype::DNAME) && has(Rtype::NS) && owner != apex {
        return Some(format!(
            "a DNAME cannot coexist with NS records at `{owner}` (RFC 6672, 2.3)"
        ));
    }
    None
}
