//! A model of Chainfire as its clients see it: leader election, loss of quorum, leases and compare-and-swap
//! transactions.

use testkit::sim::{Faults, SimRng};

use crate::world::{NODES, VMS};

pub(crate) const MEMBERS: usize = 3;
/// A member that has not heard from the leader for this long considers itself leaderless.
const ELECTION_MS: u64 = 1000;
/// A leader that has not heard from a majority for this long steps down.
const RESIGN_MS: u64 = 2 * ELECTION_MS;
/// Time to live of the lease behind the control planes' leader election.
const ELECTION_LEASE_MS: u64 = 10_000;

/// One member of the Chainfire cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    pub(crate) up: bool,
    /// The member's process is suspended until this time.
    pub(crate) stopped_until: u64,
    /// When the member last heard from the leader.
    heard_ms: Option<u64>,
    /// When the member last had a leader, or when it started if that is later.
    leaderless_ms: u64,
}

impl Member {
    /// Whether the member is up and not suspended.
    pub(crate) fn acts(&self, now: u64) -> bool {
        self.up && now >= self.stopped_until
    }
}

/// The current Raft leader.
#[derive(Clone, Copy, Debug)]
struct Reign {
    member: usize,
    term: u64,
    /// When the leader last reached a majority.
    quorum_ms: u64,
    serves: bool,
}

/// A node's fencing record. The node's guard (its fencing agent) writes it when it acquires a lease, and a
/// control plane marks it as fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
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
pub(crate) struct Elected {
    pub(crate) control: usize,
    pub(crate) token: i64,
    /// Time counted against the election lease since its last renewal.
    counted_ms: u64,
}

#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) members: [Member; MEMBERS],
    /// `links[a][b]` is true if members `a` and `b` can communicate.
    pub(crate) links: [[bool; MEMBERS]; MEMBERS],
    reign: Option<Reign>,
    /// When the pending Raft election completes.
    election_at: Option<u64>,
    term: u64,
    pub(crate) revision: i64,
    /// For each node that has a lease, the time that leaders have counted against it since its last renewal.
    leases: [Option<u64>; NODES],
    /// The time to live of each lease.
    lease_ms: [u64; NODES],
    pub(crate) records: [Option<Record>; NODES],
    pub(crate) vms: Vec<Vm>,
    pub(crate) elected: Option<Elected>,
    /// Whether a new leader resets every node's lease to its full time to live.
    regrants: bool,
    /// How much faster the leader's clock runs, in parts per thousand. Negative for a slow clock.
    drift: i64,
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
            reign: None,
            election_at: None,
            term: 1,
            revision: 1,
            leases: [None; NODES],
            lease_ms: [0; NODES],
            records: [None; NODES],
            vms,
            elected: None,
            regrants: rng.chance(300),
            drift: i64::try_from(rng.below(101)).unwrap_or(0) - 50,
            renewed_ms: [0; NODES],
            expired_ms: [None; NODES],
        }
    }

    fn linked(&self, a: usize, b: usize) -> bool {
        a == b
            || self
                .links
                .get(a)
                .and_then(|row| row.get(b))
                .copied()
                .unwrap_or(false)
    }

    /// Whether a leader can commit now.
    pub(crate) fn serves(&self) -> bool {
        self.reign.is_some_and(|reign| reign.serves)
    }

    /// Whether `member` believes that the cluster has a leader.
    pub(crate) fn has_leader(&self, member: usize, now: u64) -> bool {
        let Some(one) = self.members.get(member) else {
            return false;
        };
        let leads = self.reign.is_some_and(|reign| reign.member == member) && one.acts(now);
        leads
            || one
                .heard_ms
                .is_some_and(|heard| now.saturating_sub(heard) < ELECTION_MS)
    }

    /// Whether a request to `member` can be served now.
    pub(crate) fn serves_through(&self, member: usize, now: u64) -> bool {
        self.reign.is_some_and(|reign| {
            reign.serves && self.linked(member, reign.member) && self.has_leader(member, now)
        })
    }

    /// Returns how long `member` has been without a leader, or `None` if it has one.
    pub(crate) fn leaderless_ms(&self, member: usize, now: u64) -> Option<u64> {
        let since = self.members.get(member)?.leaderless_ms;
        (!self.has_leader(member, now)).then(|| now.saturating_sub(since))
    }

    pub(crate) fn start(&mut self, member: usize, now: u64) {
        if let Some(one) = self.members.get_mut(member) {
            one.up = true;
            one.leaderless_ms = now;
        }
    }

    pub(crate) fn kill(&mut self, member: usize) {
        if let Some(one) = self.members.get_mut(member) {
            one.up = false;
            one.heard_ms = None;
        }
        if self.reign.is_some_and(|reign| reign.member == member) {
            self.reign = None;
        }
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.reign.map(|reign| reign.member)
    }

    pub(crate) fn tick(&mut self, now: u64, elapsed: u64, rng: &mut SimRng, faults: &mut Faults) {
        self.lead(now);
        self.elect(now, rng, faults);
        for member in 0..MEMBERS {
            let has = self.has_leader(member, now);
            if let Some(one) = self.members.get_mut(member).filter(|_| has) {
                one.leaderless_ms = now;
            }
        }
        if self.serves() {
            self.count(now, elapsed, faults);
        }
    }

    /// Sends the leader's heartbeats, and makes it step down once it has lacked a quorum for `RESIGN_MS`.
    fn lead(&mut self, now: u64) {
        let Some(mut reign) = self.reign else { return };
        let awake = self.members.get(reign.member).is_some_and(|m| m.acts(now));
        let mut followers = 0;
        for member in 0..MEMBERS {
            let reached = member != reign.member && self.linked(member, reign.member);
            if let Some(one) = self.members.get_mut(member)
                && awake
                && reached
                && one.acts(now)
            {
                one.heard_ms = Some(now);
                followers += 1;
            }
        }
        reign.serves = awake && (followers + 1) * 2 > MEMBERS;
        if reign.serves {
            reign.quorum_ms = now;
        }
        let resigns = now.saturating_sub(reign.quorum_ms) >= RESIGN_MS;
        self.reign = (!resigns).then_some(reign);
    }

    /// Elects a new leader after a random delay, if no leader can commit and a majority is free to vote.
    fn elect(&mut self, now: u64, rng: &mut SimRng, faults: &mut Faults) {
        if self.serves() {
            self.election_at = None;
            return;
        }
        // A candidate is a running, leaderless member that can reach a majority of such members.
        let free = |member: usize| {
            self.members.get(member).is_some_and(|m| m.acts(now)) && !self.has_leader(member, now)
        };
        let candidate = (0..MEMBERS).find(|one| {
            let voters = (0..MEMBERS).filter(|other| free(*other) && self.linked(*one, *other));
            free(*one) && voters.count() * 2 > MEMBERS
        });
        let Some(candidate) = candidate else {
            self.election_at = None;
            return;
        };
        let at = *self.election_at.get_or_insert(now + rng.below(ELECTION_MS));
        if now < at {
            return;
        }
        self.election_at = None;
        self.term += 1;
        self.revision += 1;
        faults.note("LeaderElected", 1);
        self.reign = Some(Reign {
            member: candidate,
            term: self.term,
            quorum_ms: now,
            serves: false,
        });
        if self.regrants {
            self.leases = self.leases.map(|lease| lease.map(|_| 0));
        }
        self.lead(now);
        assert!(self.reign.is_none_or(|reign| reign.term == self.term));
    }

    /// Advances all leases by `elapsed` and expires those that reach their time to live.
    fn count(&mut self, now: u64, elapsed: u64, faults: &mut Faults) {
        // Scale the elapsed time by the drift of the leader's clock.
        let fast = i64::try_from(elapsed).unwrap_or(0) * (1000 + self.drift) / 1000;
        let elapsed = u64::try_from(fast).unwrap_or(elapsed);
        for (node, lease) in self.leases.iter_mut().enumerate() {
            let Some(counted) = lease else { continue };
            *counted += elapsed;
            if *counted >= self.lease_ms[node] {
                *lease = None;
                self.revision += 1;
                faults.note("LeaseExpired", 1);
                if let Some(at) = self.expired_ms.get_mut(node) {
                    *at = Some(now);
                }
            }
        }
        if let Some(elected) = &mut self.elected {
            elected.counted_ms += elapsed;
            if elected.counted_ms >= ELECTION_LEASE_MS {
                self.elected = None;
                self.revision += 1;
            }
        }
    }

    pub(crate) fn lease(&self, node: usize) -> bool {
        self.leases.get(node).copied().flatten().is_some()
    }

    pub(crate) fn record(&self, node: usize) -> Option<Record> {
        self.records.get(node).copied().flatten()
    }

    /// Renews a node's lease. Returns false if the node has none.
    pub(crate) fn renew(&mut self, node: usize, now: u64) -> bool {
        match self.leases.get_mut(node) {
            Some(Some(counted)) => {
                *counted = 0;
                if let Some(at) = self.renewed_ms.get_mut(node) {
                    *at = now;
                }
                true
            }
            _ => false,
        }
    }

    /// The guard's transaction: grants a new lease and writes an unfenced record, if the record's revision is
    /// still `known`. Returns the new revision, or the current record if the comparison fails.
    pub(crate) fn acquire(
        &mut self,
        node: usize,
        known: Option<i64>,
        lease_ms: u64,
        now: u64,
    ) -> Result<i64, Option<Record>> {
        let record = self.record(node);
        if record.map(|r| r.revision) != known {
            return Err(record);
        }
        self.revision += 1;
        self.lease_ms[node] = lease_ms;
        let revision = self.revision;
        if let Some(slot) = self.records.get_mut(node) {
            *slot = Some(Record {
                revision,
                fenced: false,
            });
        }
        if let (Some(lease), Some(at)) = (self.leases.get_mut(node), self.renewed_ms.get_mut(node)) {
            *lease = Some(0);
            *at = now;
        }
        Ok(revision)
    }

    /// Renews the election for its holder, or takes it if it is free. Returns the election token if `control`
    /// holds the election afterwards.
    pub(crate) fn campaign(&mut self, control: usize) -> Option<i64> {
        match &mut self.elected {
            Some(elected) if elected.control == control => {
                elected.counted_ms = 0;
                Some(elected.token)
            }
            Some(_) => None,
            None => {
                self.revision += 1;
                let token = self.revision;
                self.elected = Some(Elected {
                    control,
                    token,
                    counted_ms: 0,
                });
                Some(token)
            }
        }
    }

    pub(crate) fn is_elected(&self, token: i64) -> bool {
        self.elected.is_some_and(|elected| elected.token == token)
    }

    /// Marks a node as fenced, and returns whether it did. The node must have no lease, its record must be
    /// unfenced and at revision `known` (if given), and `token` must still hold the election.
    pub(crate) fn fence(&mut self, node: usize, known: Option<i64>, token: i64) -> bool {
        let Some(record) = self.record(node) else {
            return false;
        };
        let same = known.is_none_or(|known| known == record.revision);
        if self.lease(node) || !same || !self.is_elected(token) || record.fenced {
            return false;
        }
        self.revision += 1;
        if let Some(slot) = self.records.get_mut(node) {
            *slot = Some(Record {
                revision: self.revision,
                fenced: true,
            });
        }
        true
    }
}
