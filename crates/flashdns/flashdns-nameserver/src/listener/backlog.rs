//! Makes signing give way to a listener that has fallen behind on the same core.
//!
//! A listener whose queue overflows loses the queries of all zones. A very low priority for signing would prevent
//! that, but then any busy program on the host could starve signing. So a signing thread instead pauses for the
//! listeners alone, and for a bounded time.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// On a host with more cores, several cores share a slot.
const CORE_SLOTS: usize = 256;
/// How long a full batch counts as a backlog. The listener cannot withdraw its report while it waits for a datagram.
const REPORT_LIFETIME_MS: u64 = 20;

/// A signing thread works for at least [`WORK_TIME`], and then pauses at most [`MAX_PAUSES`] times. It therefore
/// keeps about 2 % of a core that a listener saturates.
const WORK_TIME: Duration = Duration::from_millis(1);
const PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSES: usize = 40;

/// Records on which cores a UDP listener has queries waiting.
#[derive(Debug)]
pub struct Backlogs {
    start: Instant,
    /// When each core's report expires, in milliseconds since `start`. 0 if it has none.
    expiries_ms: [AtomicU64; CORE_SLOTS],
}

impl Default for Backlogs {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            expiries_ms: [const { AtomicU64::new(0) }; CORE_SLOTS],
        }
    }
}

impl Backlogs {
    fn slot_of_this_core(&self) -> &AtomicU64 {
        let core = nix::sched::sched_getcpu().unwrap_or(0);
        &self.expiries_ms[core % CORE_SLOTS]
    }

    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    /// A listener calls this for each batch that it receives. After a full batch, more queries are waiting.
    pub(crate) fn record_batch(&self, is_full: bool) {
        let expiry_ms = if is_full {
            self.now_ms() + REPORT_LIFETIME_MS
        } else {
            0
        };
        let slot = self.slot_of_this_core();
        // Neighbouring cores share a cache line, which a needless store would take from them.
        if slot.load(Relaxed) != expiry_ms {
            slot.store(expiry_ms, Relaxed);
        }
    }

    fn exists_on_this_core(&self) -> bool {
        self.slot_of_this_core().load(Relaxed) > self.now_ms()
    }
}

/// Paces one signing thread.
pub(crate) struct SigningPacer<'a> {
    backlogs: &'a Backlogs,
    resumed_at: Cell<Instant>,
}

impl<'a> SigningPacer<'a> {
    pub(crate) fn new(backlogs: &'a Backlogs) -> Self {
        Self {
            backlogs,
            resumed_at: Instant::now().into(),
        }
    }

    /// Sleeps while a listener on this core is behind. Call it between signatures, without holding a lock.
    pub(crate) fn give_way(&self) {
        if self.resumed_at.get().elapsed() < WORK_TIME {
            return;
        }
        pause_while(|| self.backlogs.exists_on_this_core(), std::thread::sleep);
        self.resumed_at.set(Instant::now());
    }
}

fn pause_while(mut has_backlog: impl FnMut() -> bool, mut sleep: impl FnMut(Duration)) {
    for _ in 0..MAX_PAUSES {
        if !has_backlog() {
            return;
        }
        sleep(PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses_for_backlog_of(checks: usize) -> usize {
        let mut remaining = 0..checks;
        let mut pauses = 0;
        pause_while(|| remaining.next().is_some(), |_| pauses += 1);
        pauses
    }

    #[test]
    fn signing_pauses_for_a_backlog_but_is_never_starved() {
        assert_eq!(pauses_for_backlog_of(0), 0);
        assert_eq!(pauses_for_backlog_of(3), 3);
        assert_eq!(pauses_for_backlog_of(usize::MAX), MAX_PAUSES);
    }
}
