//! Tracks how long this member has been without a leader, and reports it in status responses.
//!
//! If a majority of the members have had no leader for some time, then Chainfire cannot have served any
//! client during that time. The timer restarts on every change of the leader information, because a leader
//! may have come and gone between two updates.

use std::sync::{Mutex, PoisonError};

use hearth_service::tasks::Tasks;
use raft_host::LeaderInfo;
use tokio::{sync::watch, time::Instant};

/// The metadata key in a status response that holds the time without a leader, in milliseconds.
pub const METADATA_KEY: &str = "hearth-leaderless-ms";

/// The time since which this member has had no leader, or `None` while it has one.
#[derive(Debug, Default)]
pub struct LeaderlessTimer(Mutex<Option<Instant>>);

impl LeaderlessTimer {
    /// Returns the time without a leader, or 0 while there is one.
    pub fn elapsed_ms(&self) -> u64 {
        let since = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(0, |since| {
            u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
        })
    }

    fn set(&self, is_leaderless: bool) {
        let since = is_leaderless.then(Instant::now);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = since;
    }
}

/// Updates `timer` on each change of the leader, until the member stops.
pub(crate) async fn track_leader(
    timer: &LeaderlessTimer,
    mut leader: watch::Receiver<LeaderInfo>,
    tasks: &Tasks,
) {
    let updates = async {
        loop {
            let is_leaderless = leader.borrow_and_update().leader.is_none();
            timer.set(is_leaderless);
            if leader.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = updates => {}
        () = tasks.stopping() => {}
    }
}
