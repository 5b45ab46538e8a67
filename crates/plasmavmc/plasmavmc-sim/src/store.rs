//! A model of Chainfire, the cluster's store, as its clients see it: leader election, loss of quorum, leases
//! and compare-and-swap transactions.
//!
//! There are two separate elections. The *members*, which are Chainfire's servers, elect a Raft leader. The
//! control planes campaign for an election key in the store, whose holder gets a *token* for its
//! transactions.

use testkit::sim::{Faults, SimRng};

use crate::topology::{MEMBERS, NODES, VMS};

/// A member that has not heard from the leader for this long considers itself leaderless.
const ELECTION_TIMEOUT_MS: u64 = 1000;
/// A leader that has not heard from a majority for this long steps down.
const STEP_DOWN_AFTER_MS: u64 = 2 * ELECTION_TIMEOUT_MS;
/// Time to live of the lease behind the control planes' leader election.
const ELECTION_LEASE_MS: u64 = 10_000;

/// One member of the Chainfire cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    pub(crate) up: bool,
    /// The member's process is suspended until this time.
    pub(crate) stopped_until: u64,
    /// When the member last heard from the leader.
    last_heartbeat_ms: Option<u64>,
    /// When the member last had a leader, or when it started if that is later.
    leaderless_since_ms: u64,
}

impl Member {
    /// Whether the member is up and not suspended.
    pub(crate) fn is_running(&self, now: u64) -> bool {
        self.up && now >= self.stopped_until
    }
}

/// The current Raft leader.
#[derive(Clone, Copy, Debug)]
struct Leadership {
    member: usize,
    term: u64,
    /// When the leader last reached a majority.
    last_quorum_ms: u64,
    has_quorum: bool,
}

/// A node's fencing record. The node's guard (its fencing agent) writes it when it acquires a lease, and a
/// control plane marks it as fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FencingRecord {
    pub(crate) revision: i64,
    pub(crate) fenced: bool,
}

/// A VM's record in Chainfire.
#[derive(Clone, Debug)]
pub(crate) struct Vm {
    pub(crate) node: usize,
    pub(crate) epoch: u64,
    pub(crate) revision: i64,
    /// Whether the VM's disk is on shared storage.
    pub(crate) shared: bool,
}

/// The control plane that holds the leader election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ElectionHolder {
    pub(crate) control: usize,
    pub(crate) token: i64,
    /// Time counted against the election lease since its last renewal.
    lease_age_ms: u64,
}

#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) members: [Member; MEMBERS],
    /// `links[a][b]` is true if members `a` and `b` can communicate.
    pub(crate) links: [[bool; MEMBERS]; MEMBERS],
    leadership: Option<Leadership>,
    /// When the pending Raft election completes.
    election_at: Option<u64>,
    term: u64,
    pub(crate) revision: i64,
    /// For each node that has a lease, the time that leaders have counted against it since its last renewal.
    lease_ages_ms: [Option<u64>; NODES],
    /// The time to live of each lease.
    lease_ttls_ms: [u64; NODES],
    pub(crate) records: [Option<FencingRecord>; NODES],
    pub(crate) vms: Vec<Vm>,
    pub(crate) election_holder: Option<ElectionHolder>,
    /// Whether a new leader resets every node's lease to its full time to live.
    resets_leases_on_election: bool,
    /// How much faster the leader's clock runs, in parts per thousand. Negative for a slow clock.
    drift_permille: i64,
    /// When each node's lease was last renewed. The invariant checker reads this and `expired_ms`.
    pub(crate) renewed_ms: [u64; NODES],
    /// When each node's lease last expired.
    pub(crate) expired_ms: [Option<u64>; NODES],
}

impl Store {
    pub(crate) fn new(rng: &mut SimRng) -> Self {
        let vms = (0..VMS)
            .map(|vm| Vm {
                node: vm % NODES,
                epoch: 1,
                revision: 1,
                // Each node starts with one VM on shared storage and one on a local disk.
                shared: vm < NODES,
            })
            .collect();
        let member = Member {
            up: true,
            ..Member::default()
        };
        Self {
            members: [member.clone(), member.clone(), member],
            links: [[true; MEMBERS]; MEMBERS],
            leadership: None,
            election_at: None,
            term: 1,
            revision: 1,
            lease_ages_ms: [None; NODES],
            lease_ttls_ms: [0; NODES],
            records: [None; NODES],
            vms,
            election_holder: None,
            resets_leases_on_election: rng.chance(300),
            // From 5 % slow to 5 % fast.
            drift_permille: i64::try_from(rng.below(101)).unwrap_or(0) - 50,
            renewed_ms: [0; NODES],
            expired_ms: [None; NODES],
        }
    }

    fn linked(&self, a: usize, b: usize) -> bool {
        a == b || self.links[a][b]
    }

    /// Whether a leader can commit now.
    pub(crate) fn can_commit(&self) -> bool {
        self.leadership.is_some_and(|leadership| leadership.has_quorum)
    }

    /// Whether `member` believes that the cluster has a leader.
    pub(crate) fn has_leader(&self, member: usize, now: u64) -> bool {
        let Some(state) = self.members.get(member) else {
            return false;
        };
        let is_leader = self.leader() == Some(member) && state.is_running(now);
        let has_recent_heartbeat = state
            .last_heartbeat_ms
            .is_some_and(|heartbeat_ms| now.saturating_sub(heartbeat_ms) < ELECTION_TIMEOUT_MS);
        is_leader || has_recent_heartbeat
    }

    /// Whether a request to `member` can be served now.
    pub(crate) fn can_serve_through(&self, member: usize, now: u64) -> bool {
        self.leadership.is_some_and(|leadership| {
            leadership.has_quorum && self.linked(member, leadership.member) && self.has_leader(member, now)
        })
    }

    /// Returns how long `member` has been without a leader, or `None` if it has one.
    pub(crate) fn leaderless_ms(&self, member: usize, now: u64) -> Option<u64> {
        let since = self.members.get(member)?.leaderless_since_ms;
        if self.has_leader(member, now) {
            return None;
        }
        Some(now.saturating_sub(since))
    }

    pub(crate) fn start(&mut self, member: usize, now: u64) {
        if let Some(state) = self.members.get_mut(member) {
            state.up = true;
            state.leaderless_since_ms = now;
        }
    }

    pub(crate) fn kill(&mut self, member: usize) {
        if let Some(state) = self.members.get_mut(member) {
            state.up = false;
            state.last_heartbeat_ms = None;
        }
        if self.leader() == Some(member) {
            self.leadership = None;
        }
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.leadership.map(|leadership| leadership.member)
    }

    /// Advances the model by `elapsed` milliseconds, to `now`. Leases age only while a leader can commit.
    /// `faults` counts the events of the run.
    pub(crate) fn tick(&mut self, now: u64, elapsed: u64, rng: &mut SimRng, faults: &mut Faults) {
        self.send_heartbeats(now);
        self.elect(now, rng, faults);
        for member in 0..MEMBERS {
            let knows_leader = self.has_leader(member, now);
            if knows_leader {
                self.members[member].leaderless_since_ms = now;
            }
        }
        if self.can_commit() {
            self.advance_leases(now, elapsed, faults);
        }
    }

    /// Sends the leader's heartbeats, and makes it step down once it has lacked a quorum for `STEP_DOWN_AFTER_MS`.
    fn send_heartbeats(&mut self, now: u64) {
        let Some(mut leadership) = self.leadership else {
            return;
        };
        let leader_is_running = self.members[leadership.member].is_running(now);
        let mut followers = 0;
        for member in 0..MEMBERS {
            let is_reachable = member != leadership.member && self.linked(member, leadership.member);
            if let Some(state) = self.members.get_mut(member)
                && leader_is_running
                && is_reachable
                && state.is_running(now)
            {
                state.last_heartbeat_ms = Some(now);
                followers += 1;
            }
        }
        leadership.has_quorum = leader_is_running && (followers + 1) * 2 > MEMBERS;
        if leadership.has_quorum {
            leadership.last_quorum_ms = now;
        }
        let steps_down = now.saturating_sub(leadership.last_quorum_ms) >= STEP_DOWN_AFTER_MS;
        self.leadership = if steps_down { None } else { Some(leadership) };
    }

    /// Elects a new leader after a random delay, if no leader can commit and a majority is free to vote.
    fn elect(&mut self, now: u64, rng: &mut SimRng, faults: &mut Faults) {
        if self.can_commit() {
            self.election_at = None;
            return;
        }
        // A candidate is a running, leaderless member that can reach a majority of such members.
        let can_vote = |member: usize| self.members[member].is_running(now) && !self.has_leader(member, now);
        let can_win = |member: usize| {
            let voters = (0..MEMBERS).filter(|other| can_vote(*other) && self.linked(member, *other));
            can_vote(member) && voters.count() * 2 > MEMBERS
        };
        let candidate = (0..MEMBERS).find(|member| can_win(*member));
        let Some(candidate) = candidate else {
            self.election_at = None;
            return;
        };
        let random_completion = now + rng.below(ELECTION_TIMEOUT_MS);
        let completes_at = *self.election_at.get_or_insert(random_completion);
        if now < completes_at {
            return;
        }

        // The candidate wins. Its first heartbeats establish its quorum.
        self.election_at = None;
        self.term += 1;
        self.revision += 1;
        faults.add_service_event("LeaderElected", 1);
        self.leadership = Some(Leadership {
            member: candidate,
            term: self.term,
            last_quorum_ms: now,
            has_quorum: false,
        });
        if self.resets_leases_on_election {
            for age_ms in self.lease_ages_ms.iter_mut().flatten() {
                *age_ms = 0;
            }
        }
        self.send_heartbeats(now);
        assert!(
            self.leadership
                .is_none_or(|leadership| leadership.term == self.term)
        );
    }

    /// Advances all leases by `elapsed` and expires those that reach their time to live.
    fn advance_leases(&mut self, now: u64, elapsed: u64, faults: &mut Faults) {
        // Scale the elapsed time by the drift of the leader's clock.
        let scaled_ms = i64::try_from(elapsed).unwrap_or(0) * (1000 + self.drift_permille) / 1000;
        let elapsed = u64::try_from(scaled_ms).unwrap_or(elapsed);
        for (node, lease) in self.lease_ages_ms.iter_mut().enumerate() {
            let Some(age_ms) = lease else { continue };
            *age_ms += elapsed;
            if *age_ms >= self.lease_ttls_ms[node] {
                *lease = None;
                self.revision += 1;
                faults.add_service_event("LeaseExpired", 1);
                self.expired_ms[node] = Some(now);
            }
        }
        if let Some(holder) = &mut self.election_holder {
            holder.lease_age_ms += elapsed;
            if holder.lease_age_ms >= ELECTION_LEASE_MS {
                self.election_holder = None;
                self.revision += 1;
            }
        }
    }

    pub(crate) fn has_lease(&self, node: usize) -> bool {
        self.lease_ages_ms.get(node).copied().flatten().is_some()
    }

    pub(crate) fn record(&self, node: usize) -> Option<FencingRecord> {
        self.records.get(node).copied().flatten()
    }

    /// Renews a node's lease. Returns false if the node has none.
    pub(crate) fn renew(&mut self, node: usize, now: u64) -> bool {
        let Some(Some(age_ms)) = self.lease_ages_ms.get_mut(node) else {
            return false;
        };
        *age_ms = 0;
        self.renewed_ms[node] = now;
        true
    }

    /// The guard's transaction: grants a new lease and writes an unfenced record, if the record's revision is
    /// still `expected_revision`. `None` expects that there is no record.
    ///
    /// Returns the new revision, or the current record if the comparison fails.
    pub(crate) fn acquire(
        &mut self,
        node: usize,
        expected_revision: Option<i64>,
        lease_ms: u64,
        now: u64,
    ) -> Result<i64, Option<FencingRecord>> {
        let record = self.record(node);
        if record.map(|record| record.revision) != expected_revision {
            return Err(record);
        }
        self.revision += 1;
        self.lease_ttls_ms[node] = lease_ms;
        let revision = self.revision;
        self.records[node] = Some(FencingRecord {
            revision,
            fenced: false,
        });
        self.lease_ages_ms[node] = Some(0);
        self.renewed_ms[node] = now;
        Ok(revision)
    }

    /// Renews the election for its holder, or takes it if it is free. Returns the election token if `control`
    /// holds the election afterwards.
    pub(crate) fn campaign(&mut self, control: usize) -> Option<i64> {
        match &mut self.election_holder {
            Some(holder) if holder.control == control => {
                holder.lease_age_ms = 0;
                Some(holder.token)
            }
            Some(_) => None,
            None => {
                self.revision += 1;
                let token = self.revision;
                self.election_holder = Some(ElectionHolder {
                    control,
                    token,
                    lease_age_ms: 0,
                });
                Some(token)
            }
        }
    }

    pub(crate) fn is_elected(&self, token: i64) -> bool {
        self.election_holder.is_some_and(|holder| holder.token == token)
    }

    /// Marks a node as fenced, and returns whether it did. The node must have no lease, its record must be
    /// unfenced and at revision `expected_revision` (if given), and `token` must still hold the election.
    pub(crate) fn fence(&mut self, node: usize, expected_revision: Option<i64>, token: i64) -> bool {
        let Some(record) = self.record(node) else {
            return false;
        };
        let revision_matches =
            expected_revision.is_none_or(|expected_revision| expected_revision == record.revision);
        if self.has_lease(node) || !revision_matches || !self.is_elected(token) || record.fenced {
            return false;
        }
        self.revision += 1;
        self.records[node] = Some(FencingRecord {
            revision: self.revision,
            fenced: true,
        });
        true
    }
}
