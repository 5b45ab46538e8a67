//! Produces the records of a rendered zone's transfer one name at a time, so that the first message does not
//! wait for the whole zone to be signed.
//!
//! A rendered zone is the zone as secondaries receive it: signed, and with ALIAS records expanded to
//! addresses. Besides the records, it depends on the tree's `inputs`, which are the signing time and those
//! addresses.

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
    /// For an AXFR: the position of the scan. The tree stores its names in the slots of several hash tables
    /// (shards).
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
    let removed_records = steps.iter().flat_map(|step| &step.removed);
    let former_aliases = removed_records
        .filter(|rr| rr.rtype == Rtype::ALIAS)
        .map(|rr| &rr.owner);
    let mut aliases = tree.aliases.iter().chain(former_aliases);

    let is_signed = tree.signing.contains_key(apex.wire());
    let expands_aliases = tree.inputs.is_some();
    is_signed || (expands_aliases && aliases.any(|name| name.is_within(apex)))
}

/// Returns the tree as it was before `steps`.
fn undo(tree: &Snapshot, steps: &[Arc<JournalStep>]) -> Snapshot {
    // One name's RDATA, by type and TTL.
    type Sets = BTreeMap<(Rtype, u32), BTreeSet<Box<[u8]>>>;
    let load = |name: &DnsName| -> Sets {
        let mut sets = Sets::new();
        for set in tree.sets(name) {
            let rdatas = set.rdatas().iter().cloned().collect();
            sets.insert((set.rtype(), set.ttl_s()), rdatas);
        }
        sets
    };

    // Revert the steps, newest first, on copies of the names that they touch.
    let mut old = tree.clone();
    let mut sets_by_name: BTreeMap<&DnsName, Sets> = BTreeMap::new();
    for step in steps.iter().rev() {
        for rr in &step.added {
            let sets = sets_by_name.entry(&rr.owner).or_insert_with(|| load(&rr.owner));
            sets.entry((rr.rtype, rr.ttl_s)).or_default().remove(&rr.rdata);
        }
        for rr in &step.removed {
            let sets = sets_by_name.entry(&rr.owner).or_insert_with(|| load(&rr.owner));
            sets.entry((rr.rtype, rr.ttl_s))
                .or_default()
                .insert(rr.rdata.clone());
        }
        if let Some(previous_inputs) = &step.inputs {
            old.inputs = Some(previous_inputs.clone());
        }
    }

    // Write the copies back. `RrSet::new` rejects a set that has become empty, which drops that set.
    for (name, sets) in sets_by_name {
        let sets: Vec<RrSet> = sets
            .into_iter()
            .filter_map(|((rtype, ttl_s), rdatas)| RrSet::new(rtype, ttl_s, Vec::from_iter(rdatas)).ok())
            .collect();
        old.put(name, &sets);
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
        // A zone's serial is the tree's serial plus a fixed offset. Set the tree's serial back so that the
        // zone's serial becomes `from`.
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
        let mut old_records = BTreeSet::from_iter(self.old.records(name)?);
        if old_records.is_empty() {
            self.new_names.push(name.clone());
            return Ok(Vec::new());
        }
        let added = self.added.get_or_insert_default();
        for rr in new.records(name)? {
            let is_unchanged = old_records.remove(&rr);
            if !is_unchanged {
                added.push(rr);
            }
        }
        // The old records that are left have no counterpart in the new version.
        Ok(Vec::from_iter(old_records))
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

        // AXFR: scan the slots for the next name.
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
