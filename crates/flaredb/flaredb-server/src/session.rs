//! What a leader keeps in memory for one appointment as decider (see [`crate::decide`]):
//! latches, the highest read timestamp, and the commits that it has chosen a timestamp for but not yet
//! applied. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use flaredb_core::region::Decider;
use flaredb_core::tso::LOGICAL_BITS;
use tokio::sync::Semaphore;

use crate::lock_cache::bounds;

/// How far the highest read timestamp may be ahead of the committing transaction's own timestamps and of the
/// placement driver's last one: 100 ms. A read further ahead may use a timestamp that was never issued, and a
/// commit after it would be invisible until then.
const MAX_READ_LEAD: u64 = 100 << LOGICAL_BITS;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The newest session of each region that this store has decided for.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<u64, Arc<Session>>>);

impl Sessions {
    pub(crate) fn newest(&self, region: u64) -> Option<Arc<Session>> {
        lock(&self.0).get(&region).cloned()
    }

    /// Returns the session of this store's appointment, or `None` if a later one has replaced it. An
    /// appointment never gets a second session, which would not know the latches of the first.
    pub(crate) fn open(&self, region: u64, decider: &Decider) -> Option<Arc<Session>> {
        let start = || {
            Arc::new(Session {
                appointed_at: decider.appointed_at,
                term: decider.term,
                state: Mutex::default(),
            })
        };
        let mut sessions = lock(&self.0);
        let session = sessions.entry(region).or_insert_with(start);
        if session.appointed_at < decider.appointed_at {
            *session = start();
        }
        (session.appointed_at == decider.appointed_at).then(|| session.clone())
    }

    /// Forgets a region that no longer has a replica here.
    pub(crate) fn remove(&self, region: u64) {
        lock(&self.0).remove(&region);
    }
}

/// The keys that a read covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadKeys<'a> {
    Listed(&'a [Bytes]),
    /// The keys in `start..end`. An empty `end` means that there is no upper bound.
    Range {
        start: &'a [u8],
        end: &'a [u8],
    },
}

/// The event that a request releases its latches.
#[derive(Clone, Debug)]
pub(crate) struct Release(Arc<Semaphore>);

impl Release {
    pub(crate) fn has_happened(&self) -> bool {
        self.0.is_closed()
    }

    pub(crate) async fn wait(&self) {
        // The semaphore has no permits, so only closing it ends the wait.
        let _ = self.0.acquire().await;
    }
}

#[derive(Debug)]
pub(crate) struct Session {
    /// See [`Decider::appointed_at`].
    pub(crate) appointed_at: u64,
    pub(crate) term: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    latches: BTreeMap<Bytes, Release>,
    /// The chosen commit timestamp of each latched key that has one.
    committing: BTreeMap<Bytes, (u64, Release)>,
    /// Set once `latches` may lack a decision that can still be applied. Only a new appointment helps then.
    is_retired: bool,
    max_read_ts: u64,
    /// The last timestamp from the placement driver. While it is `None`, `max_read_ts` may lack reads.
    driver_ts: Option<u64>,
    /// How often `max_read_ts` was discarded.
    resets: u64,
    two_round_commits: u32,
}

/// Identifies a request for a timestamp, which covers only the reads that were discarded before it.
#[derive(Debug)]
pub(crate) struct RefreshTicket(u64);

impl Session {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.state().is_retired
    }

    pub(crate) fn retire(&self) {
        self.state().is_retired = true;
    }

    /// Counts an early commit that takes two rounds because of a follower's read, and returns the total.
    pub(crate) fn count_two_round_commit(&self) -> u32 {
        let mut state = self.state();
        state.two_round_commits += 1;
        state.two_round_commits
    }

    /// Makes all commit timestamps that are chosen from now on later than `ts`. Returns the commits that the
    /// read must wait for, because they were chosen before and are visible at `ts`.
    pub(crate) fn record_read(&self, ts: u64, keys: ReadKeys<'_>) -> Vec<Release> {
        let mut state = self.state();
        state.max_read_ts = state.max_read_ts.max(ts);
        let if_visible = |(commit_ts, release): &(u64, Release)| (*commit_ts <= ts).then(|| release.clone());
        match keys {
            ReadKeys::Listed(keys) => {
                let commits = keys.iter().filter_map(|key| state.committing.get(key));
                commits.filter_map(if_visible).collect()
            }
            ReadKeys::Range { start, end } => {
                let commits = state.committing.range::<[u8], _>(bounds(start, end));
                commits.filter_map(|(_, commit)| if_visible(commit)).collect()
            }
        }
    }

    /// Discards the highest read timestamp, which a new timestamp from the placement driver will replace. That
    /// one is later than every read so far whose timestamp was really issued.
    pub(crate) fn begin_refresh(&self) -> RefreshTicket {
        let mut state = self.state();
        // Otherwise a refresh is needed anyway, and concurrent ones must not cancel each other.
        if state.driver_ts.take().is_some() {
            state.max_read_ts = 0;
            state.resets += 1;
        }
        RefreshTicket(state.resets)
    }

    /// `driver_ts` must have been requested after [`Session::begin_refresh`] returned the ticket.
    pub(crate) fn finish_refresh(&self, ticket: &RefreshTicket, driver_ts: u64) {
        let mut state = self.state();
        if state.resets == ticket.0 {
            state.driver_ts = state.driver_ts.max(Some(driver_ts));
            state.max_read_ts = state.max_read_ts.max(driver_ts);
        }
    }
}

/// The latches of one request. Dropping them releases them.
#[derive(Debug)]
pub(crate) struct Latches<'a> {
    session: &'a Session,
    /// Sorted, so that requests which take them in order cannot deadlock.
    keys: &'a [Bytes],
    held_count: usize,
    release: Release,
    /// Whether the request's decision was proposed and may yet be applied.
    pub(crate) is_in_doubt: bool,
}

impl<'a> Latches<'a> {
    /// `keys` must be sorted and distinct. No latch is held yet.
    pub(crate) fn new(session: &'a Session, keys: &'a [Bytes]) -> Latches<'a> {
        Latches {
            session,
            keys,
            held_count: 0,
            release: Release(Arc::new(Semaphore::new(0))),
            is_in_doubt: false,
        }
    }

    /// Takes the remaining latches. Stops at one that another request holds, and returns its release.
    pub(crate) fn acquire(&mut self) -> Result<(), Release> {
        let mut state = self.session.state();
        for key in &self.keys[self.held_count..] {
            if let Some(release) = state.latches.get(key) {
                return Err(release.clone());
            }
            state.latches.insert(key.clone(), self.release.clone());
            self.held_count += 1;
        }
        Ok(())
    }

    /// Chooses a commit timestamp of at least `lowest` that is later than every read so far. Later reads at or
    /// after it wait for the release. Returns `None` if the highest read timestamp needs a refresh.
    pub(crate) fn choose_commit_ts(&self, lowest: u64) -> Option<u64> {
        let mut state = self.session.state();
        let max_plausible_ts = state.driver_ts?.max(lowest).saturating_add(MAX_READ_LEAD);
        if state.max_read_ts > max_plausible_ts {
            return None;
        }
        let commit_ts = lowest.max(state.max_read_ts.saturating_add(1));
        for key in self.keys {
            state
                .committing
                .insert(key.clone(), (commit_ts, self.release.clone()));
        }
        Some(commit_ts)
    }
}

impl Drop for Latches<'_> {
    fn drop(&mut self) {
        let mut state = self.session.state();
        // The request timed out or was cancelled. Nobody may rely on the state of its keys any more.
        state.is_retired |= self.is_in_doubt;
        for key in &self.keys[..self.held_count] {
            state.latches.remove(key);
            state.committing.remove(key);
        }
        drop(state);
        self.release.0.close();
    }
}
