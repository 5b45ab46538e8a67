//! The leader's decisions about leases, as non-blocking steps. [`crate::lease::lessor`] drives them.
//!
//! ```text
//!   elected ──barrier──> begin_leading ──> next_lease_action / renew / remaining ... ──deposed──> end_leading
//! ```
//! A *read barrier* proves that this member still leads and has applied every acknowledged write. Renewals
//! and TTL queries are answered only after such a barrier in the same term.
//!
//! The caller of [`SharedState::next_lease_action`] proposes the returned action before it asks for the next
//! one. Entries therefore appear in the log in the order in which they were decided.
//!
//! A *checkpoint* stores a lease's remaining TTL in the log, so that the next leader does not restart the
//! full TTL. A *clear* is a checkpoint of 0 seconds, which removes the stored value.

use std::{collections::BTreeSet, time::Duration};

use chainfire_core::{
    Leases, OpError,
    timers::{LeaseTimers, Renewal},
};
use raft_host::{LeaderInfo, Role};

use crate::state::{
    machine::{LeaderLeases, SharedState},
    record::{CheckpointLeases, ExpireLeases, LogBody},
};

/// Maximum number of leases that one log entry expires.
const MAX_LEASES_PER_EXPIRY: usize = 500;
/// Maximum number of keys that one expiry entry deletes. A lease with more keys gets an entry of its own.
const MAX_KEYS_PER_EXPIRY: usize = 500;
/// Maximum number of leases whose remaining TTL one log entry stores.
const MAX_LEASES_PER_CHECKPOINT: usize = 5000;
/// Minimum time between two checkpoint entries.
const CHECKPOINT_INTERVAL_MS: u64 = 1000;
/// Maximum number of leases whose checkpoint one log entry clears.
const MAX_LEASES_PER_CLEAR: usize = 5000;
/// Longest wait before the next step. It bounds the delay that a missed wake-up can cause.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The remaining TTL that turns a checkpoint into a clear.
const CLEAR_CHECKPOINT: i64 = 0;
// etcd reports a missing lease with these TTLs, not with an error.
const RENEWED_TTL_IF_MISSING: i64 = 0;
const REMAINING_TTL_IF_MISSING: i64 = -1;

/// The leader's next action on leases. After performing it, call [`SharedState::next_lease_action`] again.
#[derive(Debug)]
pub(crate) enum LeaseAction {
    /// Propose the expiry of these leases.
    Expire(ExpireLeases),
    /// Propose to store or clear the remaining TTL of these leases, then call [`SharedState::on_checkpoint_applied`].
    Checkpoint(CheckpointLeases),
    /// Nothing is due for this long, unless a lease is granted or a checkpoint needs clearing.
    Wait(Duration),
}

impl From<ExpireLeases> for LogBody {
    fn from(expire: ExpireLeases) -> LogBody {
        LogBody::Expire(expire)
    }
}

impl From<CheckpointLeases> for LogBody {
    fn from(checkpoint: CheckpointLeases) -> LogBody {
        LogBody::Checkpoint(checkpoint)
    }
}

/// Returns the log index of each lease's grant, which a lease stores as its `generation`. An entry carries
/// these indexes, so that it is not applied to a later lease with the same id.
fn grant_indexes(leases: &Leases, ids: &[i64]) -> Vec<u64> {
    ids.iter()
        .map(|id| leases.get(*id).map_or(0, |lease| lease.generation))
        .collect()
}

impl LeaderLeases {
    /// Builds the entry that clears the checkpoints of leases whose renewal is waiting, if there are any.
    fn next_clear(&self, leases: &Leases) -> Option<CheckpointLeases> {
        let ids: Vec<i64> = self.to_clear.iter().take(MAX_LEASES_PER_CLEAR).copied().collect();
        if ids.is_empty() {
            return None;
        }
        Some(CheckpointLeases {
            remaining_s: vec![CLEAR_CHECKPOINT; ids.len()],
            grant_indexes: grant_indexes(leases, &ids),
            ids,
            term: self.term,
        })
    }

    /// Builds the entry that stores the remaining TTL of the leases that are due for a checkpoint, if there
    /// are any.
    fn next_checkpoint(&mut self, leases: &Leases, now_ms: u64) -> Option<CheckpointLeases> {
        if now_ms < self.earliest_checkpoint_ms {
            return None;
        }
        let due = self.timers.checkpoint(now_ms, MAX_LEASES_PER_CHECKPOINT);
        if due.is_empty() {
            return None;
        }
        self.earliest_checkpoint_ms = now_ms + CHECKPOINT_INTERVAL_MS;
        let (ids, remaining_s): (Vec<i64>, Vec<i64>) = due.into_iter().unzip();
        Some(CheckpointLeases {
            grant_indexes: grant_indexes(leases, &ids),
            ids,
            remaining_s,
            term: self.term,
        })
    }

    /// The time of the next expiry or checkpoint.
    fn next_due_ms(&self) -> Option<u64> {
        // A checkpoint that is due must still wait for the minimum interval between checkpoint entries.
        let due_checkpoint_ms = self.timers.next_checkpoint_ms();
        let checkpoint_ms = due_checkpoint_ms.map(|due_ms| due_ms.max(self.earliest_checkpoint_ms));
        let expiry_ms = self.timers.next_deadline_ms();
        [expiry_ms, checkpoint_ms].into_iter().flatten().min()
    }

    /// Whether this state belongs to the term that this member leads according to Raft.
    fn is_current(&self, info: LeaderInfo) -> bool {
        info.role == Role::Leader && self.term == info.term
    }
}

impl SharedState {
    /// Starts the lease timers for `term`. Each lease gets its checkpointed TTL, or else its full TTL.
    ///
    /// All entries of earlier terms must already be applied.
    pub(crate) fn begin_leading(&self, term: u64) {
        // Hold the store lock until the timers are installed. A lease granted in between would have no timer.
        let store = self.store();
        let timers = LeaseTimers::start(store.leases(), self.now_ms());
        *self.leading() = Some(LeaderLeases {
            term,
            timers,
            to_clear: BTreeSet::new(),
            earliest_checkpoint_ms: 0,
        });
    }

    /// Drops the lease timers when this member loses leadership.
    pub(crate) fn end_leading(&self) {
        *self.leading() = None;
    }

    /// Returns the next action. Expiries come first, then clears, then checkpoints.
    pub(crate) fn next_lease_action(&self) -> LeaseAction {
        let now_ms = self.now_ms();
        // Lock order: the store, then the timers.
        let store = self.store();
        let mut leading = self.leading();
        let Some(leading) = leading.as_mut() else {
            return LeaseAction::Wait(MAX_WAIT);
        };
        let key_count = |id| store.leases().get(id).map_or(0, |lease| lease.keys.len());
        let ids = leading
            .timers
            .expire(now_ms, MAX_LEASES_PER_EXPIRY, MAX_KEYS_PER_EXPIRY, key_count);
        if !ids.is_empty() {
            return LeaseAction::Expire(ExpireLeases {
                grant_indexes: grant_indexes(store.leases(), &ids),
                term: leading.term,
                ids,
            });
        }
        if let Some(clear) = leading.next_clear(store.leases()) {
            return LeaseAction::Checkpoint(clear);
        }
        if let Some(checkpoint) = leading.next_checkpoint(store.leases(), now_ms) {
            return LeaseAction::Checkpoint(checkpoint);
        }
        let wait = match leading.next_due_ms() {
            // The extra millisecond makes sure that the due time has passed when the wait ends.
            Some(due_ms) => Duration::from_millis(due_ms.saturating_sub(now_ms) + 1),
            None => MAX_WAIT,
        };
        LeaseAction::Wait(wait.min(MAX_WAIT))
    }

    /// Makes these leases due for expiry again after the proposal failed.
    pub(crate) fn on_expiry_failed(&self, ids: &[i64]) {
        let now_ms = self.now_ms();
        if let Some(leading) = self.leading().as_mut() {
            leading.timers.retry_expiry(ids, now_ms);
        }
    }

    /// Records that a checkpoint entry was applied. Leases whose checkpoint it cleared can be renewed again.
    ///
    /// The caller does not report a failed proposal, because the entry may still reach the log. The leases in
    /// it continue to count as checkpointed, and a failed clear is proposed again.
    pub(crate) fn on_checkpoint_applied(&self, checkpoint: &CheckpointLeases) {
        let mut leading = self.leading();
        let Some(leading) = leading.as_mut() else {
            return;
        };
        if leading.term != checkpoint.term {
            return;
        }
        for (id, remaining_s) in checkpoint.ids.iter().zip(&checkpoint.remaining_s) {
            if *remaining_s == CLEAR_CHECKPOINT {
                leading.to_clear.remove(id);
                leading.timers.checkpoint_cleared(*id);
            }
        }
    }

    /// Renews leases. The caller must pass a read barrier first.
    ///
    /// Returns one result for each lease:
    ///
    /// - `Some` with the granted TTL in seconds, if the lease was renewed.
    /// - `Some` with [`RENEWED_TTL_IF_MISSING`], if the lease does not exist or is expiring.
    /// - `None` if the lease has a checkpoint. The next leader would resume from that checkpoint, and expire
    ///   the lease earlier than a renewal promises. So this call schedules a clear, and the caller must
    ///   retry.
    pub(crate) fn renew(&self, ids: &[i64], info: LeaderInfo) -> Result<Vec<Option<i64>>, OpError> {
        let now_ms = self.now_ms();
        let store = self.store();
        let mut leading = self.leading();
        let leading = leading
            .as_mut()
            .filter(|leading| leading.is_current(info))
            .ok_or(OpError::NotLeader)?;
        let mut needs_clear = false;
        let mut ttls = Vec::with_capacity(ids.len());
        for id in ids {
            let Some(lease) = store.leases().get(*id) else {
                ttls.push(Some(RENEWED_TTL_IF_MISSING));
                continue;
            };
            let ttl = match leading.timers.renew(*id, now_ms) {
                Renewal::Renewed => Some(lease.ttl_s),
                Renewal::Unknown => Some(RENEWED_TTL_IF_MISSING),
                Renewal::Checkpointed => {
                    leading.to_clear.insert(*id);
                    needs_clear = true;
                    None
                }
            };
            ttls.push(ttl);
        }
        if needs_clear {
            self.leases_changed.notify_one();
        }
        Ok(ttls)
    }

    /// Returns a lease's remaining TTL in whole seconds, or -1 if it does not exist. The caller must pass a
    /// read barrier first.
    pub fn remaining(&self, id: i64, info: LeaderInfo) -> Result<i64, OpError> {
        let now_ms = self.now_ms();
        let exists = self.store().leases().get(id).is_some();
        let leading = self.leading();
        let leading = leading
            .as_ref()
            .filter(|leading| leading.is_current(info))
            .ok_or(OpError::NotLeader)?;
        match leading.timers.remaining_s(id, now_ms) {
            Some(ttl_s) if exists => Ok(ttl_s),
            _ => Ok(REMAINING_TTL_IF_MISSING),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use chainfire_client::wire::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
    use kv_engine::{Engine, MemoryDisk};
    use prost::Message;
    use raft_host::{Committed, Payload, StateMachine};

    use super::*;
    use crate::state::{
        clock::Clock,
        machine::Machine,
        members::{FEATURE_LEVEL, MembersBody, MembersEntry, RaiseLevel},
        record::LogRecord,
    };

    const TERM_1: u64 = 1;
    const TERM_2: u64 = 2;
    const TERM_3: u64 = 3;
    const LEASE_A: i64 = 7;
    const LEASE_B: i64 = 8;
    const MISSING_LEASE: i64 = 9;
    /// The result of a renewal that has to wait for a clear.
    const RETRY_AFTER_CLEAR: Option<i64> = None;
    const MEMBER_ID: u64 = 1;
    const WATCH_RING_BYTES: usize = 4096;

    /// A member whose clock and log the test controls. Times and TTLs are in seconds.
    ///
    /// A lease is due for a checkpoint when half of its TTL is left, and again when a quarter is left.
    struct Fixture {
        disk: MemoryDisk,
        clock_ms: Arc<AtomicU64>,
        machine: Machine,
        shared: Arc<SharedState>,
        last_index: u64,
    }

    impl Fixture {
        fn new() -> Fixture {
            let disk = MemoryDisk::new();
            let clock_ms = Arc::new(AtomicU64::new(0));
            let (machine, shared) = open(&disk, &clock_ms);
            Fixture {
                disk,
                clock_ms,
                machine,
                shared,
                last_index: 0,
            }
        }

        fn set_time(&self, seconds: u64) {
            self.clock_ms.store(seconds * 1000, Ordering::Relaxed);
        }

        fn apply(&mut self, term: u64, body: LogBody) {
            self.apply_batch(term, vec![body]);
        }

        /// Applies several entries in one batch.
        fn apply_batch(&mut self, term: u64, bodies: Vec<LogBody>) {
            let records: Vec<Vec<u8>> = bodies.into_iter().map(encode_entry).collect();
            let entries: Vec<Committed<'_>> = records
                .iter()
                .zip(self.last_index + 1..)
                .map(|(bytes, index)| Committed {
                    index,
                    term,
                    payload: Payload::Command(bytes),
                })
                .collect();
            self.machine.apply(&entries).unwrap();
            self.last_index += entries.len() as u64;
        }

        /// Makes leases record the log index of their grant. They do so only after the cluster's feature
        /// level (the version of its log entries) has been raised, so this raises it to this release's.
        fn with_grant_indexes(mut self) -> Fixture {
            let raise = RaiseLevel {
                level: FEATURE_LEVEL,
                members: vec![MEMBER_ID],
            };
            let body = Some(MembersBody::Level(raise));
            self.apply(TERM_1, LogBody::Members(MembersEntry { body }));
            self
        }

        fn grant(&mut self, term: u64, id: i64, ttl: i64) {
            self.apply(term, grant(id, ttl));
        }

        /// Opens the state again from the disk, as a restart does.
        fn reopen(&mut self) {
            (self.machine, self.shared) = open(&self.disk, &self.clock_ms);
        }

        /// Applies the next due checkpoint in `term`, and returns its lease ids and remaining TTLs.
        fn apply_due_checkpoint(&mut self, term: u64) -> Vec<(i64, i64)> {
            let LeaseAction::Checkpoint(checkpoint) = self.shared.next_lease_action() else {
                panic!("no checkpoint is due")
            };
            self.apply(term, checkpoint.clone().into());
            self.shared.on_checkpoint_applied(&checkpoint);
            checkpoint.ids.into_iter().zip(checkpoint.remaining_s).collect()
        }

        /// Returns the leases that the leader now decides to expire. Nothing is applied.
        fn decide_expiry(&self) -> Vec<i64> {
            match self.shared.next_lease_action() {
                LeaseAction::Expire(expire) => expire.ids,
                _ => Vec::new(),
            }
        }

        fn renew(&self, term: u64, id: i64) -> Option<i64> {
            self.shared.renew(&[id], leader_of(term)).unwrap()[0]
        }

        fn remaining_ttl(&self, term: u64, id: i64) -> i64 {
            self.shared.remaining(id, leader_of(term)).unwrap()
        }
    }

    fn open(disk: &MemoryDisk, clock: &Arc<AtomicU64>) -> (Machine, Arc<SharedState>) {
        Machine::open(
            Engine::memory(disk),
            Clock::Simulated(clock.clone()),
            WATCH_RING_BYTES,
        )
        .unwrap()
    }

    fn encode_entry(body: LogBody) -> Vec<u8> {
        let record = LogRecord {
            body: Some(body),
            caller: None,
        };
        record.encode_to_vec()
    }

    fn grant(id: i64, ttl: i64) -> LogBody {
        LogBody::Grant(LeaseGrantRequest { ttl, id })
    }

    fn revoke(id: i64) -> LogBody {
        LogBody::Revoke(LeaseRevokeRequest { id })
    }

    fn leader_of(term: u64) -> LeaderInfo {
        LeaderInfo {
            leader: Some(MEMBER_ID),
            term,
            role: Role::Leader,
        }
    }

    #[test]
    fn remaining_ttl_survives_leader_changes_and_restarts() {
        let mut fixture = Fixture::new();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 60);
        fixture.grant(TERM_1, LEASE_B, 60);
        // Only lease B is renewed, so only lease A is down to half of its TTL at 30 s.
        fixture.set_time(20);
        assert_eq!(fixture.renew(TERM_1, LEASE_B), Some(60));
        fixture.set_time(30);
        assert_eq!(fixture.apply_due_checkpoint(TERM_1), [(LEASE_A, 30)]);
        // The successor takes over at 40 s. Lease A resumes from its checkpoint; lease B gets its full TTL.
        fixture.set_time(40);
        fixture.shared.begin_leading(TERM_2);
        assert_eq!(fixture.remaining_ttl(TERM_2, LEASE_A), 30);
        assert_eq!(fixture.remaining_ttl(TERM_2, LEASE_B), 60);
        fixture.set_time(55);
        assert_eq!(fixture.apply_due_checkpoint(TERM_2), [(LEASE_A, 15)]);
        // The member restarts and immediately leads again.
        fixture.machine.checkpoint()().unwrap();
        fixture.reopen();
        fixture.shared.begin_leading(TERM_3);
        assert_eq!(fixture.remaining_ttl(TERM_3, LEASE_A), 15);
        assert_eq!(fixture.remaining_ttl(TERM_3, LEASE_B), 60);
        // Lease A had 15 s left at 55 s, so it expires at 70 s.
        fixture.set_time(69);
        assert!(fixture.decide_expiry().is_empty());
        fixture.set_time(70);
        assert_eq!(fixture.decide_expiry(), [LEASE_A]);
    }

    #[test]
    fn renewal_waits_until_the_checkpoint_is_cleared() {
        let mut fixture = Fixture::new();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 60);
        fixture.set_time(45);
        assert_eq!(fixture.apply_due_checkpoint(TERM_1), [(LEASE_A, 15)]);
        fixture.set_time(50);
        assert_eq!(
            fixture.renew(TERM_1, LEASE_A),
            RETRY_AFTER_CLEAR,
            "the checkpoint must be cleared first"
        );
        assert_eq!(
            fixture.apply_due_checkpoint(TERM_1),
            [(LEASE_A, CLEAR_CHECKPOINT)]
        );
        assert_eq!(fixture.renew(TERM_1, LEASE_A), Some(60));
        // The renewal promised the lease until 110 s, so no later leader may expire it earlier. The successor
        // takes over at 52 s and grants the full TTL, which lasts until 112 s.
        fixture.set_time(52);
        fixture.shared.begin_leading(TERM_2);
        fixture.set_time(109);
        assert_eq!(fixture.remaining_ttl(TERM_2, LEASE_A), 3);
        assert!(fixture.decide_expiry().is_empty());
    }

    #[test]
    fn expiry_does_not_revoke_a_later_lease_with_the_same_id() {
        let mut fixture = Fixture::new().with_grant_indexes();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 10);
        fixture.set_time(10);
        let LeaseAction::Expire(expire) = fixture.shared.next_lease_action() else {
            panic!("expected an expiry")
        };
        // Before the expiry is applied, the owner revokes the lease and grants a new one with the same id.
        fixture.apply_batch(TERM_1, vec![revoke(LEASE_A), grant(LEASE_A, 10), expire.into()]);
        assert!(fixture.shared.store().leases().get(LEASE_A).is_some());
        // The new lease has its full TTL, even after a restart.
        fixture.reopen();
        fixture.shared.begin_leading(TERM_1);
        assert_eq!(fixture.remaining_ttl(TERM_1, LEASE_A), 10);
        fixture.set_time(20);
        let LeaseAction::Expire(expire) = fixture.shared.next_lease_action() else {
            panic!("expected an expiry")
        };
        fixture.apply(TERM_1, expire.into());
        assert!(fixture.shared.store().leases().is_empty());
    }

    #[test]
    fn lease_revoked_and_granted_in_one_batch_still_expires() {
        let mut fixture = Fixture::new();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 10);
        // The lease is replaced at 5 s, so the new one expires at 15 s.
        fixture.set_time(5);
        fixture.apply_batch(TERM_1, vec![revoke(LEASE_A), grant(LEASE_A, 10)]);
        assert_eq!(fixture.remaining_ttl(TERM_1, LEASE_A), 10);
        fixture.set_time(14);
        assert!(fixture.decide_expiry().is_empty());
        fixture.set_time(15);
        assert_eq!(fixture.decide_expiry(), [LEASE_A]);
    }

    #[test]
    fn decisions_of_a_deposed_leader_are_ignored() {
        let mut fixture = Fixture::new();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 10);
        // The leader was paused for twice the lease's TTL, and another member now leads term 2.
        fixture.set_time(20);
        let LeaseAction::Expire(expire) = fixture.shared.next_lease_action() else {
            panic!("expected an expiry on the deposed leader's clock")
        };
        // Its expiry and its checkpoint are committed in term 2, and leave the lease unchanged.
        fixture.apply(TERM_2, expire.into());
        let stale = CheckpointLeases {
            ids: vec![LEASE_A],
            remaining_s: vec![1],
            grant_indexes: Vec::new(),
            term: TERM_1,
        };
        fixture.apply(TERM_2, stale.into());
        let lease = fixture.shared.store().leases().get(LEASE_A).cloned().unwrap();
        assert_eq!(lease.ttl_s, 10);
        assert_eq!(lease.remaining_s, 0, "the lease has no checkpoint");

        // The timers of term 1 answer only while Raft reports this member as the leader of term 1.
        assert_eq!(
            fixture.shared.renew(&[LEASE_A], leader_of(TERM_2)),
            Err(OpError::NotLeader)
        );
        let follower = LeaderInfo {
            role: Role::Follower,
            ..leader_of(TERM_1)
        };
        assert_eq!(
            fixture.shared.renew(&[LEASE_A], follower),
            Err(OpError::NotLeader)
        );
        assert_eq!(
            fixture.shared.remaining(LEASE_A, follower),
            Err(OpError::NotLeader)
        );
        assert_eq!(
            fixture.shared.renew(&[MISSING_LEASE], leader_of(TERM_1)),
            Ok(vec![Some(RENEWED_TTL_IF_MISSING)])
        );
    }

    #[test]
    fn mass_expiry_is_split_into_bounded_entries() {
        let mut fixture = Fixture::new();
        fixture.shared.begin_leading(TERM_1);
        // Enough leases for two full entries and a third with 200.
        for id in 1..=1200 {
            fixture.grant(TERM_1, id, 5);
        }
        fixture.set_time(5);
        let mut entries = Vec::new();
        while let LeaseAction::Expire(expire) = fixture.shared.next_lease_action() {
            entries.push(expire.ids.len());
            fixture.apply(TERM_1, expire.into());
        }
        assert_eq!(entries, [MAX_LEASES_PER_EXPIRY, MAX_LEASES_PER_EXPIRY, 200]);
        assert!(fixture.shared.store().leases().is_empty());
    }

    #[test]
    fn a_checkpoint_does_not_shorten_the_next_lease_with_the_same_id() {
        let mut fixture = Fixture::new().with_grant_indexes();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 60);
        fixture.grant(TERM_1, LEASE_B, 60);
        fixture.set_time(30);
        let LeaseAction::Checkpoint(checkpoint) = fixture.shared.next_lease_action() else {
            panic!("no checkpoint is due")
        };
        // Lease A is replaced before the checkpoint of both leases is applied, so only lease B is shortened.
        fixture.apply_batch(
            TERM_1,
            vec![revoke(LEASE_A), grant(LEASE_A, 60), checkpoint.into()],
        );
        fixture.shared.begin_leading(TERM_2);
        assert_eq!(fixture.remaining_ttl(TERM_2, LEASE_A), 60);
        assert_eq!(fixture.remaining_ttl(TERM_2, LEASE_B), 30);
    }

    #[test]
    fn only_a_clear_of_the_current_term_allows_renewals_again() {
        let mut fixture = Fixture::new().with_grant_indexes();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 60);
        fixture.set_time(30);
        assert_eq!(fixture.apply_due_checkpoint(TERM_1), [(LEASE_A, 30)]);
        fixture.shared.begin_leading(TERM_2);
        // A clear from term 1 is reported late. The lease still counts as checkpointed.
        let earlier_clear = CheckpointLeases {
            ids: vec![LEASE_A],
            remaining_s: vec![CLEAR_CHECKPOINT],
            grant_indexes: Vec::new(),
            term: TERM_1,
        };
        fixture.shared.on_checkpoint_applied(&earlier_clear);
        assert_eq!(fixture.renew(TERM_2, LEASE_A), RETRY_AFTER_CLEAR);
        assert_eq!(
            fixture.shared.remaining(LEASE_A, leader_of(TERM_1)),
            Err(OpError::NotLeader)
        );

        // After the clear of term 2, the lease can be renewed, and the next leader gives it its full TTL.
        assert_eq!(
            fixture.apply_due_checkpoint(TERM_2),
            [(LEASE_A, CLEAR_CHECKPOINT)]
        );
        assert_eq!(fixture.renew(TERM_2, LEASE_A), Some(60));
        fixture.shared.begin_leading(TERM_3);
        assert_eq!(fixture.remaining_ttl(TERM_3, LEASE_A), 60);
    }

    #[test]
    fn expiring_lease_is_not_renewed_and_a_former_leader_expires_nothing() {
        let mut fixture = Fixture::new();
        fixture.shared.begin_leading(TERM_1);
        fixture.grant(TERM_1, LEASE_A, 5);
        fixture.grant(TERM_1, LEASE_B, 6);
        fixture.set_time(5);
        assert_eq!(fixture.decide_expiry(), [LEASE_A]);
        assert_eq!(fixture.renew(TERM_1, LEASE_A), Some(RENEWED_TTL_IF_MISSING));
        // Lease B is due at 6 s, but by then this member no longer leads.
        fixture.shared.end_leading();
        fixture.set_time(6);
        assert!(fixture.decide_expiry().is_empty());
    }
}
