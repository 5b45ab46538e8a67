//! The leader's lease timers, which decide when leases expire and when to checkpoint their remaining time.
//!
//! ```text
//!   renewed ────────────────── half the TTL left ──────── a quarter left ──────── deadline
//!      │  owners normally renew here  │ first checkpoint         │ second checkpoint   │ expiry is proposed
//! ```
//! Deadlines are not replicated. A new leader gives each lease its checkpointed remaining time, or its full
//! TTL if there is no checkpoint. So a lease never expires early, and an abandoned lease does not restart
//! with every new leader.
//!
//! A lease that has, or may have, a checkpoint can be renewed only after the checkpoint is cleared through
//! the log. Otherwise the next leader would start from the stale checkpoint and expire the lease early.
//!
//! Time is an input, in milliseconds on any monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use crate::Leases;

/// Leases with a shorter TTL are not checkpointed, because restarting them adds little delay.
pub const MIN_CHECKPOINT_TTL_S: i64 = 10;

#[derive(Debug, Clone, Copy)]
struct Timer {
    ttl_ms: u64,
    deadline_ms: u64,
    /// When the next checkpoint is due.
    checkpoint_ms: Option<u64>,
    /// Whether a checkpoint has been committed or proposed.
    is_checkpointed: bool,
    /// Whether the expiry has been proposed, which makes it too late to renew.
    is_expiring: bool,
}

/// The result of an attempt to renew a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its full TTL again.
    Renewed,
    /// The lease was not renewed, because its checkpoint must be cleared first (see
    /// [`LeaseTimers::checkpoint_cleared`]).
    Checkpointed,
    /// The lease does not exist or is expiring.
    Unknown,
}

/// The timers of all leases. Only the leader has them.
#[derive(Debug, Default, Clone)]
pub struct LeaseTimers {
    timers: BTreeMap<i64, Timer>,
    /// Pairs of deadline and lease ID. A lease is left out while its expiry is being proposed.
    by_deadline: BTreeSet<(u64, i64)>,
    /// Pairs of next checkpoint time and lease ID.
    by_checkpoint: BTreeSet<(u64, i64)>,
}

fn seconds_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// Returns when the next checkpoint is due: first when half of the TTL is left, then when a quarter is left.
fn next_checkpoint(ttl_ms: u64, deadline_ms: u64, now_ms: u64) -> Option<u64> {
    if ttl_ms < seconds_to_ms(MIN_CHECKPOINT_TTL_S) {
        return None;
    }
    [ttl_ms / 2, ttl_ms / 4]
        .into_iter()
        .map(|left| deadline_ms.saturating_sub(left))
        .find(|at| *at > now_ms)
}

impl LeaseTimers {
    /// Creates a new leader's timers. Each lease gets its checkpointed remaining time, or else its full TTL.
    pub fn start(leases: &Leases, now_ms: u64) -> LeaseTimers {
        let mut timers = LeaseTimers::default();
        for (id, lease) in leases.iter() {
            let is_checkpointed = lease.remaining_s > 0;
            let left_s = if is_checkpointed {
                lease.remaining_s
            } else {
                lease.ttl_s
            };
            timers.insert_timer(
                id,
                seconds_to_ms(lease.ttl_s),
                now_ms.saturating_add(seconds_to_ms(left_s)),
                now_ms,
                is_checkpointed,
            );
        }
        timers
    }

    fn insert_timer(&mut self, id: i64, ttl_ms: u64, deadline_ms: u64, now_ms: u64, is_checkpointed: bool) {
        self.remove(id);
        let checkpoint_ms = next_checkpoint(ttl_ms, deadline_ms, now_ms);
        let timer = Timer {
            ttl_ms,
            deadline_ms,
            checkpoint_ms,
            is_checkpointed,
            is_expiring: false,
        };
        self.timers.insert(id, timer);
        self.by_deadline.insert((deadline_ms, id));
        if let Some(at) = checkpoint_ms {
            self.by_checkpoint.insert((at, id));
        }
    }

    /// Starts the timer of a newly granted lease.
    pub fn set(&mut self, id: i64, ttl_s: i64, now_ms: u64) {
        let ttl_ms = seconds_to_ms(ttl_s);
        self.restart_timer(id, ttl_ms, now_ms);
    }

    /// Gives a lease its full TTL from `now_ms`.
    fn restart_timer(&mut self, id: i64, ttl_ms: u64, now_ms: u64) {
        let deadline_ms = now_ms.saturating_add(ttl_ms);
        let is_checkpointed = false;
        self.insert_timer(id, ttl_ms, deadline_ms, now_ms, is_checkpointed);
    }

    /// Renews a lease, unless it is expiring or has a checkpoint.
    pub fn renew(&mut self, id: i64, now_ms: u64) -> Renewal {
        let Some(timer) = self.timers.get(&id) else {
            return Renewal::Unknown;
        };
        if timer.is_expiring {
            return Renewal::Unknown;
        }
        if timer.is_checkpointed {
            return Renewal::Checkpointed;
        }
        let ttl_ms = timer.ttl_ms;
        self.restart_timer(id, ttl_ms, now_ms);
        Renewal::Renewed
    }

    /// Records that a lease's checkpoint was cleared through the log. The caller must not have proposed
    /// another checkpoint since.
    pub fn checkpoint_cleared(&mut self, id: i64) {
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.is_checkpointed = false;
        }
    }

    /// Removes the timer of a lease that has ended.
    pub fn remove(&mut self, id: i64) {
        if let Some(timer) = self.timers.remove(&id) {
            self.by_deadline.remove(&(timer.deadline_ms, id));
            if let Some(at) = timer.checkpoint_ms {
                self.by_checkpoint.remove(&(at, id));
            }
        }
    }

    /// Returns the remaining time in whole seconds, rounded down as in etcd, or -1 if the deadline has
    /// passed. Returns `None` if the lease has no timer.
    pub fn remaining_s(&self, id: i64, now_ms: u64) -> Option<i64> {
        let timer = self.timers.get(&id)?;
        let Some(left_ms) = timer.deadline_ms.checked_sub(now_ms) else {
            return Some(-1);
        };
        Some(i64::try_from(left_ms / 1000).unwrap_or(i64::MAX))
    }

    /// Returns up to `max` leases that are due for a checkpoint, each with its remaining seconds rounded up.
    /// They count as checkpointed from now on, and the caller must propose the checkpoint.
    pub fn checkpoint(&mut self, now_ms: u64, max: usize) -> Vec<(i64, i64)> {
        let mut batch = Vec::new();
        while batch.len() < max
            && let Some((at, id)) = self.by_checkpoint.first().copied()
            && at <= now_ms
        {
            self.by_checkpoint.pop_first();
            let Some(timer) = self.timers.get_mut(&id) else {
                continue;
            };
            timer.checkpoint_ms = None;
            let left_ms = timer.deadline_ms.saturating_sub(now_ms);
            // A lease that is about to be expired needs no checkpoint.
            if timer.is_expiring || left_ms == 0 {
                continue;
            }
            timer.is_checkpointed = true;
            timer.checkpoint_ms = next_checkpoint(timer.ttl_ms, timer.deadline_ms, now_ms);
            if let Some(at) = timer.checkpoint_ms {
                self.by_checkpoint.insert((at, id));
            }
            let remaining_s = i64::try_from(left_ms.div_ceil(1000)).unwrap_or(i64::MAX);
            batch.push((id, remaining_s));
        }
        batch
    }

    /// Returns up to `max` expired leases whose total `cost` is within `budget`, but at least one if any has
    /// expired. `cost` maps a lease ID to the work of ending that lease, such as its number of keys.
    ///
    /// The returned leases can no longer be renewed, and the caller must propose their expiry.
    pub fn expire(
        &mut self,
        now_ms: u64,
        max: usize,
        budget: usize,
        cost: impl Fn(i64) -> usize,
    ) -> Vec<i64> {
        let mut batch = Vec::new();
        let mut spent = 0;
        while batch.len() < max
            && let Some((at, id)) = self.by_deadline.first().copied()
            && at <= now_ms
        {
            spent += cost(id);
            if spent > budget && !batch.is_empty() {
                break;
            }
            self.by_deadline.pop_first();
            if let Some(timer) = self.timers.get_mut(&id) {
                timer.is_expiring = true;
            }
            batch.push(id);
        }
        batch
    }

    /// Makes leases due for expiry again after a failed proposal. They still cannot be renewed, because the
    /// proposal may yet be committed.
    pub fn retry_expiry(&mut self, ids: &[i64], now_ms: u64) {
        for id in ids {
            if let Some(timer) = self.timers.get_mut(id) {
                timer.deadline_ms = now_ms;
                self.by_deadline.insert((now_ms, *id));
            }
        }
    }

    /// Returns when the next lease expires.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.by_deadline.first().map(|(at, _)| *at)
    }

    /// Returns when the next checkpoint is due.
    pub fn next_checkpoint_ms(&self) -> Option<u64> {
        self.by_checkpoint.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SavedLease;

    /// A batch size that is large enough for all leases of a test.
    const MAX_BATCH: usize = 10;

    /// Expires up to `max` leases, without a cost limit.
    fn expire(timers: &mut LeaseTimers, now_ms: u64, max: usize) -> Vec<i64> {
        timers.expire(now_ms, max, usize::MAX, |_| 1)
    }

    #[test]
    fn a_lease_expires_once_and_cannot_be_renewed_afterwards() {
        let mut timers = LeaseTimers::default();
        // Lease 1 has a TTL of 5 s, and lease 2 of 10 s. Both start at time 0.
        timers.set(1, 5, 0);
        timers.set(2, 10, 0);
        assert_eq!(timers.remaining_s(1, 1000), Some(4));

        // Renewing lease 1 just before its deadline moves the deadline to 9999 ms.
        assert!(expire(&mut timers, 4999, MAX_BATCH).is_empty());
        assert_eq!(timers.renew(1, 4999), Renewal::Renewed);
        assert!(expire(&mut timers, 9998, MAX_BATCH).is_empty());
        assert_eq!(expire(&mut timers, 9999, MAX_BATCH), [1]);
        assert_eq!(
            timers.renew(1, 9999),
            Renewal::Unknown,
            "an expiring lease cannot be renewed"
        );
        assert!(
            expire(&mut timers, 9999, MAX_BATCH).is_empty(),
            "an expiry is proposed only once"
        );

        // Lease 2 is also due at 10 s, but a batch of one holds only lease 1.
        timers.retry_expiry(&[1], 10_000);
        assert_eq!(
            expire(&mut timers, 10_000, 1),
            [1],
            "a failed proposal is repeated"
        );

        timers.remove(1);
        timers.remove(2);
        assert_eq!(timers.next_deadline_ms(), None);
        assert_eq!(timers.next_checkpoint_ms(), None);
        assert_eq!(timers.renew(1, 0), Renewal::Unknown);
    }

    #[test]
    fn a_batch_is_bounded_in_leases_and_in_keys() {
        let mut timers = LeaseTimers::default();
        // Ten leases with a TTL of 2 s are all due at `now_ms`.
        for id in 1..=10 {
            timers.set(id, 2, 0);
        }
        let now_ms = 2000;
        assert_eq!(expire(&mut timers, now_ms, 4).len(), 4);

        // From here on, the number of keys limits a batch. Two ordinary leases fit.
        let max_leases = 100;
        let max_keys = 8;
        let key_count = |id| if id == 7 { 1000 } else { 3 };
        let mut next_batch = || timers.expire(now_ms, max_leases, max_keys, key_count);
        assert_eq!(next_batch(), [5, 6]);
        assert_eq!(next_batch(), [7], "a lease over the budget gets its own batch");
        assert_eq!(next_batch(), [8, 9]);
        assert_eq!(next_batch(), [10]);
    }

    #[test]
    fn an_unrenewed_lease_is_checkpointed_twice() {
        let mut timers = LeaseTimers::default();
        // Of three leases, only lease 2 is renewed in time. Lease 3 is too short to be checkpointed.
        timers.set(1, 60, 0);
        timers.set(2, 60, 0);
        timers.set(3, MIN_CHECKPOINT_TTL_S - 1, 0);
        assert!(timers.checkpoint(29_999, MAX_BATCH).is_empty());
        assert_eq!(timers.renew(2, 29_999), Renewal::Renewed);

        // Lease 1 is checkpointed with half and with a quarter of its 60 s left.
        assert_eq!(timers.checkpoint(30_500, MAX_BATCH), [(1, 30)]);
        assert!(timers.checkpoint(30_500, MAX_BATCH).is_empty());
        assert_eq!(timers.checkpoint(45_001, MAX_BATCH), [(1, 15)], "rounded up");
        // Next is lease 2, half a TTL after its renewal.
        assert_eq!(timers.next_checkpoint_ms(), Some(59_999));

        // The owner of lease 1 resumes renewing, which succeeds only after the checkpoint is cleared.
        assert_eq!(timers.renew(1, 50_000), Renewal::Checkpointed);
        timers.checkpoint_cleared(1);
        assert_eq!(timers.renew(1, 50_000), Renewal::Renewed);
        assert_eq!(timers.remaining_s(1, 50_000), Some(60));

        // Both leases are due for a checkpoint. Lease 2 was due earlier, so it comes first.
        assert_eq!(timers.checkpoint(80_001, 1), [(2, 10)], "a batch is bounded");
        assert_eq!(timers.checkpoint(80_001, 1), [(1, 30)]);
    }

    #[test]
    fn a_new_leader_resumes_from_checkpoints() {
        let mut leases = Leases::default();
        // Lease 1 has no checkpoint, and lease 2 was checkpointed with 20 s left.
        for (id, remaining_s) in [(1, 0), (2, 20)] {
            leases.restore(SavedLease {
                id,
                generation: 0,
                ttl_s: 60,
                remaining_s,
            });
        }
        // The new leader starts at 5 s, so the deadline of lease 2 is at 25 s.
        let mut timers = LeaseTimers::start(&leases, 5_000);
        assert_eq!(timers.remaining_s(1, 5_000), Some(60));
        assert_eq!(timers.remaining_s(2, 5_000), Some(20));
        assert_eq!(timers.renew(1, 5_000), Renewal::Renewed);
        assert_eq!(timers.renew(2, 5_000), Renewal::Checkpointed);
        assert_eq!(timers.checkpoint(10_000, MAX_BATCH), [(2, 15)]);
        assert_eq!(expire(&mut timers, 25_000, MAX_BATCH), [2]);
    }
}
