//! The queries that wait for a signature. Zones take turns, so a flood at one zone delays no other.

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
};

use flashdns_core::{Transport, ZoneKey};

use crate::client::Client;

/// The number of queries that may wait in one lane, and in all lanes. Beyond the second limit, each lane can
/// still hold one query.
const MAX_LANE_JOBS: usize = 512;
const MAX_JOBS: usize = 16_384;

/// The queries of one zone from one kind of client, which a flood by another kind cannot displace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Lane {
    zone: ZoneKey,
    source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Source {
    UnverifiedDatagram,
    VerifiedDatagram,
    Connection,
    /// The guests of one project, by a hash of its zone's name.
    Project(u64),
}

impl Lane {
    pub(crate) fn new(zone: ZoneKey, client: &Client, is_verified: bool) -> Self {
        let source = match (&client.guest, client.protocol.transport()) {
            (Some(guest), _) => {
                Source::Project(BuildHasherDefault::<DefaultHasher>::new().hash_one(guest.zone.wire()))
            }
            (None, Transport::Tcp) => Source::Connection,
            (None, Transport::Udp) if is_verified => Source::VerifiedDatagram,
            (None, Transport::Udp) => Source::UnverifiedDatagram,
        };
        Self { zone, source }
    }
}

/// Error: the lane is full, or the server is stopping.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overloaded;

struct Lanes<Job> {
    /// No lane in here is empty.
    jobs: HashMap<Lane, VecDeque<Job>>,
    turns: VecDeque<Lane>,
    job_count: usize,
    is_closed: bool,
}

pub struct SigningQueue<Job> {
    lanes: Mutex<Lanes<Job>>,
    has_jobs: Condvar,
}

impl<Job> fmt::Debug for SigningQueue<Job> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningQueue(..)")
    }
}

impl<Job> Default for SigningQueue<Job> {
    fn default() -> Self {
        Self {
            lanes: Mutex::new(Lanes {
                jobs: HashMap::new(),
                turns: VecDeque::new(),
                job_count: 0,
                is_closed: false,
            }),
            has_jobs: Condvar::new(),
        }
    }
}

impl<Job> SigningQueue<Job> {
    fn lock(&self) -> MutexGuard<'_, Lanes<Job>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `create_job` only if the lane has room.
    pub(crate) fn push(&self, lane: Lane, create_job: impl FnOnce() -> Job) -> Result<(), Overloaded> {
        let mut lanes = self.lock();
        let lane_jobs = lanes.jobs.get(&lane).map_or(0, VecDeque::len);
        let limit = if lanes.job_count < MAX_JOBS {
            MAX_LANE_JOBS
        } else {
            1
        };
        if lanes.is_closed || lane_jobs >= limit {
            return Err(Overloaded);
        }
        if lane_jobs == 0 {
            lanes.turns.push_back(lane);
        }
        lanes.jobs.entry(lane).or_default().push_back(create_job());
        lanes.job_count += 1;
        self.has_jobs.notify_one();
        Ok(())
    }

    /// Waits for the next job. Returns `None` once the queue is closed.
    pub(crate) fn pop(&self) -> Option<Job> {
        let is_idle = |lanes: &mut Lanes<Job>| lanes.turns.is_empty() && !lanes.is_closed;
        let waited = self.has_jobs.wait_while(self.lock(), is_idle);
        let mut lanes = waited.unwrap_or_else(PoisonError::into_inner);
        let lane = lanes.turns.pop_front()?;
        let jobs = lanes.jobs.get_mut(&lane)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            lanes.jobs.remove(&lane);
        } else {
            lanes.turns.push_back(lane);
        }
        lanes.job_count -= 1;
        job
    }

    /// Drops the waiting jobs and accepts no more.
    pub(crate) fn close(&self) {
        let mut lanes = self.lock();
        lanes.is_closed = true;
        lanes.jobs.clear();
        lanes.turns.clear();
        self.has_jobs.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Protocol;

    fn lane(zone: u64, protocol: Protocol) -> Lane {
        let client = Client::new(([192, 0, 2, 1], 53).into(), protocol);
        let is_verified = false;
        Lane::new(ZoneKey(zone), &client, is_verified)
    }

    fn flood(queue: &SigningQueue<&str>, zone: u64) {
        while queue.push(lane(zone, Protocol::Udp), || "flood").is_ok() {}
    }

    #[test]
    fn a_full_lane_delays_the_others_by_one_job() {
        let queue = SigningQueue::default();
        flood(&queue, 1);
        queue.push(lane(2, Protocol::Udp), || "other zone").unwrap();
        queue.push(lane(1, Protocol::Tcp), || "proven client").unwrap();
        let first_jobs = [(); 4].map(|()| queue.pop().unwrap());
        assert_eq!(first_jobs, ["flood", "other zone", "proven client", "flood"]);

        queue.close();
        assert_eq!(queue.push(lane(2, Protocol::Udp), || "late"), Err(Overloaded));
        assert_eq!(queue.pop(), None);
    }

    #[test]
    fn a_flood_at_many_zones_takes_bounded_memory_and_locks_no_zone_out() {
        let queue = SigningQueue::default();
        for zone in 0..1000 {
            flood(&queue, zone);
        }
        assert!(queue.lock().job_count <= MAX_JOBS + 1000);
        queue.push(lane(1000, Protocol::Udp), || "other zone").unwrap();
    }
}
