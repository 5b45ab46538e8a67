//! Produces the records of a rendered zone's transfer one name at a time, so that the first message does not
//! wait for the whole zone to be signed.
//!
//! A rendered zone is the zone as secondaries receive it: signed, and with ALIAS records expanded to addresses.
//! Besides the records, it depends on the tree's `inputs`, which are the signing time and those addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::RenderedZone;
use crate::{
    dnssec::Unsignable,
    journal::{JournalStep, Rr},
    limits::MAX_IXFR_RECORDS,
    name::DnsName,
    rr::{RrSet, Rtype},
    tree::{SlotContents, Snapshot},
};

/// Iterator over the records between the first SOA of an AXFR, or the old SOA of an IXFR, and the final SOA.
#[derive(Debug)]
pub(crate) struct TransferStream {
    zone: RenderedZone,
    /// For an AXFR: the next shard and slot of the tree.
    next_shard: usize,
    next_slot: usize,
    /// Set for an IXFR.
    difference: Option<Difference>,
}

/// The state of an IXFR that sends a single condensed difference (RFC 1995, 6).
#[derive(Debug)]
struct Difference {
    old: RenderedZone,
    /// The names that may differ and have not been compared yet.
    names: BTreeSet<DnsName>,
    /// The new SOA and the records added to existing names. They are sent after all removed records.
    /// `None` once they have been sent.
    added: Option<Vec<Rr>>,
    /// Names that do not exist in the old version. They are signed last, while earlier messages are being
    /// sent.
    new_names: Vec<DnsName>,
}

/// Returns whether the rendered zone differs from the stored records, either now or before `steps`.
pub(crate) fn needs_rendering(tree: &Snapshot, apex: &DnsName, steps: &[Arc<JournalStep>]) -> bool {
    let removed = steps.iter().flat_map(|step| &step.removed);
    let mut aliases = tree
        .aliases
        .iter()
        .chain(removed.filter(|rr| rr.rtype == Rtype::ALIAS).map(|rr| &rr.owner));
    tree.signing.contains_key(apex.wire())
        || (tree.inputs.is_some() && aliases.any(|name| name.is_within(apex)))
}

/// Returns the tree as it was before `steps`.
fn undo(tree: &Snapshot, steps: &[Arc<JournalStep>]) -> Snapshot {
    // One name's RDATA, by type and TTL.
    type Sets = BTreeMap<(Rtype, u32), BTreeSet<Box<[u8]>>>;
    let load = |name: &DnsName| -> Sets {
        let sets = tree.sets(name).into_iter();
        sets.map(|set| ((set.rtype(), set.ttl_s()), set.rdatas().iter().cloned().collect()))
            .collect()
    };
    let mut old = tree.clone();
    let mut names = BTreeMap::new();
    for step in steps.iter().rev() {
        for (records, existed_before) in [(&step.added, false), (&step.removed, true)] {
            for rr in records {
                let sets = names.entry(&rr.owner).or_insert_with(|| load(&rr.owner));
                let set = sets.entry((rr.rtype, rr.ttl_s)).or_default();
                if existed_before {
                    set.insert(rr.rdata.clone());
                } else {
                    set.remove(&rr.rdata);
                }
            }
        }
        if let Some(inputs) = &step.inputs {
            old.inputs = Some(inputs.clone());
        }
    }
    for (name, sets) in names {
        let sets = sets
            .into_iter()
            .filter_map(|((rtype, ttl_s), rdatas)| RrSet::new(rtype, ttl_s, Vec::from_iter(rdatas)).ok());
        old.put(name, &Vec::from_iter(sets));
    }
    old
}

impl TransferStream {
    pub(crate) fn axfr(zone: RenderedZone) -> Self {
        Self {
            zone,
            next_shard: 0,
            next_slot: 0,
            difference: None,
        }
    }

    /// Returns the changes since serial `from`, or `None` if too many names differ. `steps` must lead from
    /// that serial to this version and must change neither the keys nor the SOA.
    pub(crate) fn ixfr(zone: &RenderedZone, soa: &Rr, from: u32, steps: &[Arc<JournalStep>]) -> Option<Self> {
        let mut before = undo(&zone.source, steps);
        // A zone's serial is the tree's serial plus an offset. Move the tree's back until the zone's is `from`.
        let serial_distance = before.zone_serial(&zone.apex).wrapping_sub(from);
        before.serial = before.serial.wrapping_sub(serial_distance);
        let mut old = zone.clone();
        let names = old.move_to_version(&before);
        if names.len() > MAX_IXFR_RECORDS {
            return None;
        }
        Some(Self {
            difference: Some(Difference {
                old,
                names,
                added: Some(vec![soa.clone()]),
                new_names: Vec::new(),
            }),
            ..Self::axfr(zone.clone())
        })
    }
}

impl Difference {
    /// Returns the records removed from `name`, and saves the added ones to be sent later.
    fn compare(&mut self, new: &RenderedZone, name: &DnsName) -> Result<Vec<Rr>, Unsignable> {
        let mut removed = BTreeSet::from_iter(self.old.records(name)?);
        if removed.is_empty() {
            self.new_names.push(name.clone());
            return Ok(Vec::new());
        }
        let added = self.added.get_or_insert_default();
        for rr in new.records(name)? {
            let is_unchanged = removed.remove(&rr);
            if !is_unchanged {
                added.push(rr);
            }
        }
        Ok(Vec::from_iter(removed))
    }
}

impl Iterator for TransferStream {
    type Item = Result<Vec<Rr>, Unsignable>;

    fn next(&mut self) -> Option<Self::Item> {
        // IXFR: the removals, then the new SOA with the additions, then the new names.
        if let Some(difference) = &mut self.difference {
            if let Some(name) = difference.names.pop_first() {
                return Some(difference.compare(&self.zone, &name));
            }
            if let Some(added) = difference.added.take() {
                return Some(Ok(added));
            }
            let new_name = difference.new_names.pop()?;
            return Some(self.zone.records(&new_name));
        }

        // AXFR: scan the slots of the tree's hash tables (shards) for the next name.
        loop {
            let contents = self.zone.source.row_slot(self.next_shard, self.next_slot);
            self.next_slot += 1;
            match contents {
                SlotContents::End => return None,
                SlotContents::NextShard => {
                    self.next_shard += 1;
                    self.next_slot = 0;
                }
                SlotContents::Free => {}
                SlotContents::Node(node) => {
                    let name = DnsName::from_wire(node.name()).map_err(|_| Unsignable);
                    return Some(name.and_then(|name| self.zone.records(&name)));
                }
            }
        }
    }
}
