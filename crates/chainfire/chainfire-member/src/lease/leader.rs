//! The leader's decisions about leases, as non-blocking steps. [`crate::lease::lessor`] drives them.
//!
//! ```text
//!   elected ──barrier──> begin_leading ──> due / renew / remaining ... ──deposed──> end_leading
//! ```
//! Renewals and TTL queries are answered only after a read barrier in the same term.
//!
//! The caller of [`SharedState::due`] proposes the returned action before calling it again, so checkpoints and their clearing
//! appear in the log in the order in which they were decided.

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
const EXPIRE_LEASES: usize = 500;
/// Maximum number of keys that one expiry entry deletes. A lease with more keys gets an entry of its own.
const EXPIRE_KEYS: usize = 500;
/// Maximum number of leases whose remaining TTL one log entry stores.
const CHECKPOINT_LEASES: usize = 5000;
/// Minimum time between two checkpoint entries.
const CHECKPOINT_PAUSE_MS: u64 = 1000;
/// Maximum number of leases whose checkpoint one log entry clears.
const CLEAR_LEASES: usize = 5000;
/// Longest wait before the next step. It bounds the delay that a missed wake-up can cause.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The leader's next action on leases. After performing it, call [`SharedState::due`] again.
#[derive(Debug)]
pub(crate) enum LeaseAction {
    /// Propose the expiry of these leases.
    Expire(ExpireLeases),
    /// Propose to store or clear the remaining TTL of these leases, then call [`SharedState::checkpointed`].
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

/// Returns the log index of each lease's grant, so that a decision is not applied to a later lease with the
/// same id.
fn lives(leases: &Leases, ids: &[i64]) -> Vec<u64> {
    ids.iter()
        .map(|id| leases.get(*id).map_or(0, |lease| lease.life))
        .collect()
}

impl LeaderLeases {
    /// Builds the entry that clears the checkpoints of leases whose renewal is waiting, if there are any.
    fn clear(&self, leases: &Leases) -> Option<CheckpointLeases> {
        let ids: Vec<i64> = self.to_clear.iter().take(CLEAR_LEASES).copied().collect();
        (!ids.is_empty()).then(|| CheckpointLeases {
            remaining_s: vec![0; ids.len()],
            lives: lives(leases, &ids),
            ids,
            term: self.term,
        })
    }

    /// Builds the entry that stores the remaining TTL of the leases that are due for a checkpoint, if there
    /// are any.
    fn checkpoint(&mut self, leases: &Leases, now_ms: u64) -> Option<CheckpointLeases> {
        if now_ms < self.checkpoint_at_ms {
            return None;
        }
        let due = self.timers.checkpoint(now_ms, CHECKPOINT_LEASES);
        if due.is_empty() {
            return None;
        }
        self.checkpoint_at_ms = now_ms + CHECKPOINT_PAUSE_MS;
        let (ids, remaining_s): (Vec<i64>, _) = due.into_iter().unzip();
        Some(CheckpointLeases {
            lives: lives(leases, &ids),
            ids,
            remaining_s,
            term: self.term,
        })
    }

    /// The time of the next expiry or checkpoint.
    fn next_ms(&self) -> Option<u64> {
        let checkpoint = self.timers.next_checkpoint_ms();
        let checkpoint = checkpoint.map(|at| at.max(self.checkpoint_at_ms));
        [self.timers.next_deadline_ms(), checkpoint]
            .into_iter()
            .flatten()
            .min()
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
            checkpoint_at_ms: 0,
        });
    }

    /// Drops the lease timers when this member loses leadership.
    pub(crate) fn end_leading(&self) {
        *self.leading() = None;
    }

    /// Returns the next action. Expiries come first, then clears, then checkpoints.
    pub(crate) fn due(&self) -> LeaseAction {
        let now_ms = self.now_ms();
        // Lock order: the store, then the timers.
        let store = self.store();
        let mut leading = self.leading();
        let Some(leading) = leading.as_mut() else {
            return LeaseAction::Wait(MAX_WAIT);
        };
        let keys = |id| store.leases().get(id).map_or(0, |lease| lease.keys.len());
        let ids = leading.timers.expire(now_ms, EXPIRE_LEASES, EXPIRE_KEYS, keys);
        if !ids.is_empty() {
            return LeaseAction::Expire(ExpireLeases {
                lives: lives(store.leases(), &ids),
                term: leading.term,
                ids,
            });
        }
        let checkpoint = leading.clear(store.leases());
        if let Some(checkpoint) = checkpoint.or_else(|| leading.checkpoint(store.leases(), now_ms)) {
            return LeaseAction::Checkpoint(checkpoint);
        }
        let wait = leading.next_ms().map_or(MAX_WAIT, |next| {
            Duration::from_millis(next.saturating_sub(now_ms) + 1)
        });
        LeaseAction::Wait(wait.min(MAX_WAIT))
    }

    /// Makes these leases due for expiry again after the proposal failed.
    pub(crate) fn not_expired(&self, ids: &[i64]) {
        let now_ms = self.now_ms();
        if let Some(leading) = self.leading().as_mut() {
            leading.timers.not_expired(ids, now_ms);
        }
    }

    /// Records that a checkpoint entry was applied. Leases whose checkpoint it cleared can be renewed again.
    ///
    /// A failed proposal needs no report. It may still be in the log, so its leases continue to count as
    /// checkpointed, and its clears remain due.
    pub(crate) fn checkpointed(&self, checkpoint: &CheckpointLeases) {
        let mut leading = self.leading();
        let Some(leading) = leading.as_mut().filter(|leading| leading.term == checkpoint.term) else {
            return;
        };
        for (id, remaining_s) in checkpoint.ids.iter().zip(&checkpoint.remaining_s) {
            if *remaining_s == 0 {
                leading.to_clear.remove(id);
                leading.timers.cleared(*id);
            }
        }
    }

    /// Renews leases. The caller must pass a read barrier first.
    ///
    /// Returns for each lease the granted TTL in seconds, 0 if it does not exist, or `None` if the caller
    /// must retry. `None` means that the lease has a checkpoint, which this call schedules for clearing.
    /// Renewing before that would let the next leader expire the lease earlier than promised.
    pub(crate) fn renew(&self, ids: &[i64], info: LeaderInfo) -> Result<Vec<Option<i64>>, OpError> {
        let now_ms = self.now_ms();
        let store = self.store();
        let mut leading = self.leading();
        let leading = leading
            .as_mut()
            .filter(|leading| info.role == Role::Leader && leading.term == info.term)
            .ok_or(OpError::NotLeader)?;
        let mut clears = false;
        let answers = ids
            .iter()
            .map(|id| {
                let Some(lease) = store.leases().get(*id) else {
                    return Some(0);
                };
                match leading.timers.renew(*id, now_ms) {
                    Renewal::Renewed => Some(lease.ttl_s),
                    Renewal::Unknown => Some(0),
                    Renewal::Stored => {
                        leading.to_clear.insert(*id);
                        clears = true;
                        None
                    }
                }
            })
            .collect();
        if clears {
            self.leases_changed.notify_one();
        }
        Ok(answers)
    }

    /// Returns a lease's remaining TTL in whole seconds, or -1 if it does not exist. The caller must pass a
    /// read barrier first.
    pub fn remaining(&self, id: i64, info: LeaderInfo) -> Result<i64, OpError> {
        let now_ms = self.now_ms();
        let known = self.store().leases().get(id).is_some();
        let leading = self.leading();
        let leading = leading
            .as_ref()
            .filter(|leading| info.role == Role::Leader && leading.term == info.term)
            .ok_or(OpError::NotLeader)?;
        let left_s = leading.timers.remaining_s(id, now_ms).filter(|_| known);
        Ok(left_s.unwrap_or(-1))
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
        members::{LEVEL, MembersBody, MembersEntry, RaiseLevel},
        record::LogRecord,
    };

    /// A member whose clock and log the test controls.
    struct World {
        disk: MemoryDisk,
        clock: Arc<AtomicU64>,
        machine: Machine,
        shared: Arc<SharedState>,
        index: u64,
    }

    impl World {
        fn new() -> World {
            let disk = MemoryDisk::new();
            let clock = Arc::new(AtomicU64::new(0));
            let (machine, shared) = open(&disk, &clock);
            World {
                disk,
                clock,
                machine,
                shared,
                index: 0,
            }
        }

        fn at(&self, seconds: u64) {
            self.clock.store(seconds * 1000, Ordering::Relaxed);
        }

        fn apply(&mut self, term: u64, body: LogBody) {
            self.apply_at_once(term, vec![body]);
        }

        /// Applies several entries in one batch.
        fn apply_at_once(&mut self, term: u64, bodies: Vec<LogBody>) {
            let records: Vec<Vec<u8>> = bodies.into_iter().map(record).collect();
            let entries: Vec<Committed<'_>> = records
                .iter()
                .zip(self.index + 1..)
                .map(|(bytes, index)| Committed {
                    index,
                    term,
                    payload: Payload::Command(bytes),
                })
                .collect();
            self.machine.apply(&entries).unwrap();
            self.index += entries.len() as u64;
        }

        /// Raises the cluster's feature level to this release's.
        fn at_level(mut self) -> World {
            let raise = RaiseLevel {
                level: LEVEL,
                members: vec![1],
            };
            let body = Some(MembersBody::Level(raise));
            self.apply(1, LogBody::Members(MembersEntry { body }));
            self
        }

        fn grant(&mut self, term: u64, id: i64, ttl: i64) {
            self.apply(term, grant(id, ttl));
        }

        /// Applies the next due checkpoint in `term`, and returns its lease ids and remaining TTLs.
        fn checkpoint(&mut self, term: u64) -> Vec<(i64, i64)> {
            let LeaseAction::Checkpoint(checkpoint) = self.shared.due() else {
                panic!("no checkpoint is due")
            };
            self.apply(term, checkpoint.clone().into());
            self.shared.checkpointed(&checkpoint);
            checkpoint.ids.into_iter().zip(checkpoint.remaining_s).collect()
        }

        fn expired(&self) -> Vec<i64> {
            match self.shared.due() {
                LeaseAction::Expire(expire) => expire.ids,
                _ => Vec::new(),
            }
        }

        fn renew(&self, term: u64, id: i64) -> Option<i64> {
            self.shared.renew(&[id], leader(term)).unwrap()[0]
        }

        fn left(&self, term: u64, id: i64) -> i64 {
            self.shared.remaining(id, leader(term)).unwrap()
        }
    }

    fn open(disk: &MemoryDisk, clock: &Arc<AtomicU64>) -> (Machine, Arc<SharedState>) {
        Machine::open(Engine::memory(disk), Clock::Simulated(clock.clone()), 4096).unwrap()
    }

    fn record(body: LogBody) -> Vec<u8> {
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

    fn leader(term: u64) -> LeaderInfo {
        LeaderInfo {
            leader: Some(1),
            term,
            role: Role::Leader,
        }
    }

    #[test]
    fn what_is_left_of_an_abandoned_lease_survives_leaders_and_restarts() {
        let mut world = World::new();
        world.shared.begin_leading(1);
        world.grant(1, 7, 60);
        world.grant(1, 8, 60);
        world.at(20);
        assert_eq!(world.renew(1, 8), Some(60));
        world.at(30);
        assert_eq!(world.checkpoint(1), [(7, 30)]);
        // The leader fails at 35 s, and its successor takes over at 40 s.
        world.at(40);
        world.shared.begin_leading(2);
        assert_eq!((world.left(2, 7), world.left(2, 8)), (30, 60));
        world.at(55);
        assert_eq!(world.checkpoint(2), [(7, 15)]);
        // The member restarts and immediately leads again.
        world.machine.persist().unwrap();
        (world.machine, world.shared) = open(&world.disk, &world.clock);
        world.shared.begin_leading(3);
        assert_eq!((world.left(3, 7), world.left(3, 8)), (15, 60));
        world.at(69);
        assert!(world.expired().is_empty());
        world.at(70);
        assert_eq!(world.expired(), [7]);
    }

    #[test]
    fn an_owner_that_comes_back_is_answered_when_nothing_is_stored_any_more() {
        let mut world = World::new();
        world.shared.begin_leading(1);
        world.grant(1, 7, 60);
        world.at(45);
        assert_eq!(world.checkpoint(1), [(7, 15)]);
        world.at(50);
        assert_eq!(world.renew(1, 7), None, "the checkpoint must be cleared first");
        assert_eq!(world.checkpoint(1), [(7, 0)]);
        assert_eq!(world.renew(1, 7), Some(60));
        // The renewal promised the lease until 110 s, so no later leader may expire it earlier.
        world.at(52);
        world.shared.begin_leading(2);
        world.at(109);
        assert_eq!(world.left(2, 7), 3);
        assert!(world.expired().is_empty());
    }

    #[test]
    fn an_expiry_does_not_end_the_next_lease_with_the_same_id() {
        let mut world = World::new().at_level();
        world.shared.begin_leading(1);
        world.grant(1, 7, 10);
        world.at(10);
        let LeaseAction::Expire(expire) = world.shared.due() else {
            panic!("expected an expiry")
        };
        // Before the expiry is applied, the owner revokes the lease and grants a new one with the same id.
        world.apply_at_once(1, vec![revoke(7), grant(7, 10), expire.into()]);
        assert!(world.shared.store().leases().get(7).is_some());
        // The new lease has its full TTL, even after a restart.
        (world.machine, world.shared) = open(&world.disk, &world.clock);
        world.shared.begin_leading(1);
        assert_eq!(world.left(1, 7), 10);
        world.at(20);
        let LeaseAction::Expire(expire) = world.shared.due() else {
            panic!("expected an expiry")
        };
        world.apply(1, expire.into());
        assert!(world.shared.store().leases().is_empty());
    }

    #[test]
    fn a_lease_that_is_granted_again_in_the_same_round_runs_out_too() {
        let mut world = World::new();
        world.shared.begin_leading(1);
        world.grant(1, 7, 10);
        world.at(5);
        world.apply_at_once(1, vec![revoke(7), grant(7, 10)]);
        assert_eq!(world.left(1, 7), 10);
        world.at(14);
        assert!(world.expired().is_empty());
        world.at(15);
        assert_eq!(world.expired(), [7]);
    }

    #[test]
    fn the_clock_of_a_deposed_leader_decides_nothing() {
        let mut world = World::new();
        world.shared.begin_leading(1);
        world.grant(1, 7, 10);
        // The leader was paused for twice the lease's TTL, and another member now leads term 2.
        world.at(20);
        let LeaseAction::Expire(expire) = world.shared.due() else {
            panic!("expected an expiry on the deposed leader's clock")
        };
        world.apply(2, expire.into());
        let stale = CheckpointLeases {
            ids: vec![7],
            remaining_s: vec![1],
            lives: Vec::new(),
            term: 1,
        };
        world.apply(2, stale.into());
        let lease = world.shared.store().leases().get(7).cloned().unwrap();
        assert_eq!((lease.ttl_s, lease.remaining_s), (10, 0));
        assert_eq!(world.shared.renew(&[7], leader(2)), Err(OpError::NotLeader));
        let follower = LeaderInfo {
            role: Role::Follower,
            ..leader(1)
        };
        assert_eq!(world.shared.renew(&[7], follower), Err(OpError::NotLeader));
        assert_eq!(world.shared.remaining(7, follower), Err(OpError::NotLeader));
        assert_eq!(world.shared.renew(&[9], leader(1)), Ok(vec![Some(0)]));
    }

    #[test]
    fn thousands_of_leases_end_in_bounded_entries() {
        let mut world = World::new();
        world.shared.begin_leading(1);
        (1..=1200).for_each(|id| world.grant(1, id, 5));
        world.at(5);
        let mut entries = Vec::new();
        while let LeaseAction::Expire(expire) = world.shared.due() {
            entries.push(expire.ids.len());
            world.apply(1, expire.into());
        }
        assert_eq!(entries, [EXPIRE_LEASES, EXPIRE_LEASES, 200]);
        assert!(world.shared.store().leases().is_empty());
    }

    #[test]
    fn a_checkpoint_does_not_shorten_the_next_lease_with_the_same_id() {
        let mut world = World::new().at_level();
        world.shared.begin_leading(1);
        world.grant(1, 7, 60);
        world.grant(1, 8, 60);
        world.at(30);
        let LeaseAction::Checkpoint(checkpoint) = world.shared.due() else {
            panic!("no checkpoint is due")
        };
        world.apply_at_once(1, vec![revoke(7), grant(7, 60), checkpoint.into()]);
        world.shared.begin_leading(2);
        assert_eq!(world.left(2, 7), 60);
        assert_eq!(world.left(2, 8), 30);
    }

    #[test]
    fn only_a_clear_of_the_current_term_allows_renewals_again() {
        let mut world = World::new().at_level();
        world.shared.begin_leading(1);
        world.grant(1, 7, 60);
        world.at(30);
        assert_eq!(world.checkpoint(1), [(7, 30)]);
        world.shared.begin_leading(2);
        let earlier_clear = CheckpointLeases {
            ids: vec![7],
            remaining_s: vec![0],
            lives: Vec::new(),
            term: 1,
        };
        world.shared.checkpointed(&earlier_clear);
        assert_eq!(world.renew(2, 7), None);
        assert_eq!(world.shared.remaining(7, leader(1)), Err(OpError::NotLeader));

        assert_eq!(world.checkpoint(2), [(7, 0)]);
        assert_eq!(world.renew(2, 7), Some(60));
        world.shared.begin_leading(3);
        assert_eq!(world.left(3, 7), 60);
    }

    #[test]
    fn an_ending_lease_is_not_renewed_and_a_former_leader_ends_none() {
        let mut world = World::new();
        world.shared.begin_leading(1);
        world.grant(1, 7, 5);
        world.grant(1, 8, 6);
        world.at(5);
        assert_eq!(world.expired(), [7]);
        assert_eq!(world.renew(1, 7), Some(0));
        world.shared.end_leading();
        world.at(6);
        assert!(world.expired().is_empty());
    }
}
