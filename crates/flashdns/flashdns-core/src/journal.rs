//! A bounded log of record changes by revision, used for incremental transfers (RFC 1995).
//!
//! A revision is the store's 64-bit change counter. A serial here is a revision truncated to 32 bits.
//!
//! The journal returns the changes since a serial only if it has recorded every one of them in order.
//! Otherwise the caller sends the whole zone.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    limits::{MAX_JOURNAL_BYTES, MAX_JOURNAL_RECORDS, MAX_JOURNAL_STEPS},
    name::DnsName,
    render::RenderInputs,
    rr::{RrSet, Rtype},
    serial,
};

/// One record with its owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rr {
    pub owner: DnsName,
    pub rtype: Rtype,
    /// Time to live in seconds.
    pub ttl_s: u32,
    /// The RDATA in wire form.
    pub rdata: Box<[u8]>,
}

/// The changes of one revision, across all zones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalStep {
    /// The revision that these changes produced.
    pub revision: i64,
    pub removed: Vec<Rr>,
    pub added: Vec<Rr>,
    /// The previous signing time and ALIAS addresses, if this step replaced them. An IXFR needs them to
    /// reproduce the records that it deletes.
    pub inputs: Option<Arc<RenderInputs>>,
}

impl JournalStep {
    /// Adds the difference between a name's old and new record sets.
    pub fn add_diff(&mut self, name: &DnsName, before: &[RrSet], after: &[RrSet]) {
        self.removed.extend(difference(name, before, after));
        self.added.extend(difference(name, after, before));
    }

    /// Whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty() && self.inputs.is_none()
    }

    fn record_count(&self) -> usize {
        self.removed.len() + self.added.len()
    }

    /// Returns the estimated memory use in bytes.
    fn bytes(&self) -> usize {
        const BYTES_PER_ALIAS_TARGET: usize = 512;
        let records = self.removed.iter().chain(&self.added);
        let record_bytes: usize = records
            .map(|rr| size_of::<Rr>() + rr.owner.wire().len() + rr.rdata.len())
            .sum();
        let alias_targets = self.inputs.as_ref().map_or(0, |inputs| inputs.targets.len());
        record_bytes + BYTES_PER_ALIAS_TARGET * alias_targets
    }
}

/// Returns the records of `sets` that are not in `others` with the same TTL.
fn difference<'a>(
    name: &'a DnsName,
    sets: &'a [RrSet],
    others: &'a [RrSet],
) -> impl Iterator<Item = Rr> + 'a {
    sets.iter().flat_map(move |set| {
        let has_same_type_and_ttl =
            |other: &&RrSet| other.rtype() == set.rtype() && other.ttl_s() == set.ttl_s();
        let other = others.iter().find(has_same_type_and_ttl);
        let other_rdatas = other.map(RrSet::rdatas).unwrap_or_default();
        set.rdatas()
            .iter()
            // The RDATA of a set is sorted.
            .filter(move |rdata| other_rdatas.binary_search(rdata).is_err())
            .map(|rdata| Rr {
                owner: name.clone(),
                rtype: set.rtype(),
                ttl_s: set.ttl_s(),
                rdata: rdata.clone(),
            })
    })
}

/// The most recent changes, limited by records, bytes and steps.
#[derive(Clone, Debug, Default)]
pub struct Journal {
    /// The journal has every change after this revision. `None` while it is not recording.
    start: Option<i64>,
    /// The latest revision that was pushed.
    last_revision: i64,
    steps: VecDeque<Arc<JournalStep>>,
    records: usize,
    bytes: usize,
}

impl Journal {
    /// Whether the journal is recording changes.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.start.is_some()
    }

    /// Clears the journal. The caller must then push every change after `revision`. With `None`, recording
    /// stops.
    pub fn restart(&mut self, revision: Option<i64>) {
        *self = Self {
            start: revision,
            last_revision: revision.unwrap_or(0),
            ..Self::default()
        };
    }

    /// Appends a step and evicts the oldest ones if a limit is exceeded. An empty step only advances the
    /// revision.
    pub fn push(&mut self, step: JournalStep) {
        if !self.is_running() {
            return;
        }
        assert!(step.revision >= self.last_revision, "revisions rise");
        self.last_revision = step.revision;
        if step.is_empty() {
            return;
        }
        self.records += step.record_count();
        self.bytes += step.bytes();
        self.steps.push_back(Arc::new(step));
        while self.records > MAX_JOURNAL_RECORDS
            || self.bytes > MAX_JOURNAL_BYTES
            || self.steps.len() > MAX_JOURNAL_STEPS
        {
            let Some(oldest) = self.steps.pop_front() else {
                return;
            };
            self.records -= oldest.record_count();
            self.bytes -= oldest.bytes();
            self.start = Some(oldest.revision);
        }
    }

    /// Returns the steps from serial `from` to serial `to`, or `None` if the journal does not have all of
    /// them.
    #[must_use]
    pub fn between(&self, from: u32, to: u32) -> Option<Vec<Arc<JournalStep>>> {
        let start = self.start?;
        let last_serial = serial::from_revision(u64::try_from(self.last_revision).ok()?);
        // Convert the 32-bit serials back to revisions by counting backwards from the latest revision.
        let to_revision = self.last_revision - i64::from(last_serial.wrapping_sub(to));
        if to_revision < 0 {
            return None;
        }
        let from_revision = to_revision - i64::from(to.wrapping_sub(from));
        if from_revision < start {
            return None;
        }
        let steps_in_range = self
            .steps
            .iter()
            .filter(|step| step.revision > from_revision && step.revision <= to_revision);
        Some(steps_in_range.cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an A set with these last octets, as a list of one set.
    fn sets(addresses: &[u8], ttl_s: u32) -> Vec<RrSet> {
        let rdatas = addresses.iter().map(|last| Box::from([192, 0, 2, *last]));
        RrSet::new(Rtype::A, ttl_s, rdatas.collect())
            .into_iter()
            .collect()
    }

    fn step(revision: i64, before: &[RrSet], after: &[RrSet]) -> JournalStep {
        let mut step = JournalStep {
            revision,
            ..JournalStep::default()
        };
        step.add_diff(&"a.b".parse().unwrap(), before, after);
        step
    }

    #[test]
    fn diff_contains_only_changed_records() {
        let counts = |step: &JournalStep| (step.removed.len(), step.added.len());
        assert_eq!(counts(&step(1, &sets(&[1, 2], 5), &sets(&[2, 3], 5))), (1, 1));
        assert_eq!(counts(&step(1, &sets(&[1, 2], 5), &sets(&[1, 2], 6))), (2, 2));
        assert_eq!(counts(&step(1, &[], &sets(&[1], 5))), (0, 1));
        assert!(step(1, &sets(&[1], 5), &sets(&[1], 5)).is_empty());
    }

    #[test]
    fn between_returns_steps_across_serial_wraparound() {
        let mut journal = Journal::default();
        assert!(journal.between(1, 1).is_none());

        // The serial wraps around between the offsets 3 and 6 from `base`. The last step is empty.
        let base = i64::from(u32::MAX) - 3;
        journal.restart(Some(base));
        for offset in [2, 3, 6] {
            journal.push(step(base + offset, &[], &sets(&[1], 5)));
        }
        journal.push(step(base + 8, &[], &[]));
        let serial = |offset: i64| serial::from_revision(u64::try_from(base + offset).unwrap());
        let revisions_between = |from, to| {
            let steps = journal.between(serial(from), serial(to));
            steps.map(|steps| steps.iter().map(|step| step.revision - base).collect::<Vec<_>>())
        };
        assert_eq!(revisions_between(0, 8), Some(vec![2, 3, 6]));
        assert_eq!(revisions_between(2, 6), Some(vec![3, 6]));
        assert_eq!(revisions_between(6, 8), Some(vec![]));
        // The journal was not recording before `base`.
        assert_eq!(revisions_between(-1, 8), None);
    }

    #[test]
    fn oldest_steps_are_evicted_at_the_limit() {
        let mut journal = Journal::default();
        journal.restart(Some(0));
        for revision in 1..=20_000 {
            journal.push(step(revision, &[], &sets(&[1], 5)));
        }
        assert_eq!(journal.steps.len(), MAX_JOURNAL_STEPS);
        assert!(journal.between(9_999, 20_000).is_none());
        assert_eq!(journal.between(10_000, 20_000).unwrap().len(), 10_000);
    }
}
