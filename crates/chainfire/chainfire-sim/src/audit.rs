//! A wrapper for each member's state machine. It records the applied entries and their results, and checks
//! that all members agree on them.
//!
//! *True time* is the simulator's clock, from which the members' clocks drift.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use chainfire_member::simulation::Member;
use raft_host::{
    Checkpoint, Committed, LogSync, MachineError, Payload, SnapshotSink, SnapshotSource, StateMachine,
};
use testkit::sim::SharedJournal;

/// A log entry, with its result on the first member that applied it.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    /// `None` for no-op and membership entries.
    pub(crate) command: Option<Bytes>,
    pub(crate) result: Bytes,
    /// When the entry was first applied, in microseconds of true time.
    pub(crate) applied_at: u64,
}

/// The applied entries of the Raft group, by index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log(Arc<Mutex<BTreeMap<u64, Entry>>>);

impl Log {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state digest at each log index at which a member took a snapshot. A *digest* covers a member's whole
/// state, so it is computed only for snapshots. The cheaper *running hash* is compared after every entry.
type Digests = Arc<Mutex<BTreeMap<u64, u64>>>;

/// The records that the wrappers of all members share.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedAudit {
    pub(crate) log: Log,
    digests: Digests,
    /// The current true time, in microseconds.
    pub(crate) now: Arc<AtomicU64>,
}

/// A member reclaims the space of compacted revisions after a batch whose last index, plus the node id, is a
/// multiple of this.
const RECLAIM_INTERVAL_ENTRIES: u64 = 3;

/// A state machine that records what it applies, and reports divergence to the simulator's journal.
pub(crate) struct AuditedMachine {
    pub(crate) node: u64,
    pub(crate) inner: Box<dyn StateMachine>,
    pub(crate) member: Member,
    pub(crate) journal: SharedJournal,
    pub(crate) audit: SharedAudit,
    /// Index of the last entry that was applied or restored.
    pub(crate) applied: u64,
}

impl AuditedMachine {
    /// Calls `apply`, which applies `entries`, and records its results.
    fn apply_with(
        &mut self,
        entries: &[Committed<'_>],
        apply: impl FnOnce(&mut dyn StateMachine) -> Result<Vec<Bytes>, MachineError>,
    ) -> Result<Vec<Bytes>, MachineError> {
        let revision_before = self.member.revision();
        let results = apply(self.inner.as_mut())?;
        // Members reclaim space at different indices, to check that nothing visible to clients depends on
        // reclamation.
        let should_reclaim = entries
            .last()
            .is_some_and(|entry| (entry.index + self.node).is_multiple_of(RECLAIM_INTERVAL_ENTRIES));
        if should_reclaim {
            self.member.reclaim()?;
        }

        let mut journal = self.journal.lock();
        let mut log = self.audit.log.lock();
        if self.member.revision() < revision_before {
            journal.fail(format!(
                "the revision of node {} went back from {revision_before}",
                self.node
            ));
        }
        for (entry, result) in entries.iter().zip(&results) {
            // The journal fails the run if two members record different fingerprints for one index. Entries
            // without a command get a constant fingerprint.
            let (entry_fingerprint, command) = match entry.payload {
                Payload::Command(bytes) => (crc32fast::hash(bytes), Some(bytes)),
                Payload::Noop => (1, None),
                Payload::Membership(_) => (2, None),
            };
            journal.record_entry(self.node, entry.index, entry.term, entry_fingerprint);

            // The members must also agree on the result and on their running hash. Different hashes would
            // make the server's corruption check stop healthy members.
            let running_hash = self.member.state_hash(entry.index).unwrap_or_default();
            let state_fingerprint = u64::from(crc32fast::hash(result)) ^ running_hash;
            journal.record_state(self.node, entry.index, state_fingerprint);

            // Only the first member to apply an entry adds it to the shared log.
            log.entry(entry.index).or_insert_with(|| Entry {
                term: entry.term,
                command: command.map(Bytes::copy_from_slice),
                result: result.clone(),
                applied_at: self.audit.now.load(Ordering::Relaxed),
            });
            self.applied = entry.index;
        }
        Ok(results)
    }
}

impl StateMachine for AuditedMachine {
    fn applied_index(&self) -> u64 {
        self.inner.applied_index()
    }

    fn set_log_sync(&mut self, sync_log: LogSync) {
        self.inner.set_log_sync(sync_log);
    }

    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        let simulated = testkit::sim::quick_entries(self.node, entries);
        simulated.min(self.inner.quick_entries(entries))
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        self.apply_with(entries, |machine| machine.apply(entries))
    }

    fn apply_slow(&mut self, entry: Committed<'_>) -> Result<Vec<Bytes>, MachineError> {
        self.apply_with(&[entry], |machine| machine.apply_slow(entry))
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.inner.checkpoint()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        let digest = self.member.digest()?;
        let mut digests = self.audit.digests.lock().unwrap_or_else(PoisonError::into_inner);
        // The first member to take a snapshot at this index sets the expected digest.
        let expected_digest = *digests.entry(self.applied).or_insert(digest);
        if expected_digest != digest {
            let message = format!(
                "the state of node {} at {} differs from the other members'",
                self.node, self.applied
            );
            self.journal.lock().fail(message);
        }
        drop(digests);
        self.inner.snapshot()
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        self.inner.receive()
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        let revision_before = self.member.revision();
        self.inner.restore(index, sink)?;
        self.applied = index;
        let digest = self.member.digest()?;
        let digests = self.audit.digests.lock().unwrap_or_else(PoisonError::into_inner);
        if digests
            .get(&index)
            .is_some_and(|sender_digest| *sender_digest != digest)
        {
            let message = format!(
                "node {} restored a state at {index} that differs from the sender's",
                self.node
            );
            self.journal.lock().fail(message);
        }
        if self.member.revision() < revision_before {
            let message = format!(
                "the revision of node {} went back from {revision_before} in a restore",
                self.node
            );
            self.journal.lock().fail(message);
        }
        Ok(())
    }
}
