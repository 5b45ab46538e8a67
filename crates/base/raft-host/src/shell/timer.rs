//! The timer that gives a host its ticks.

use std::time::{Duration, Instant};

/// Decides when the host gets its next tick.
pub(super) struct TickTimer {
    interval: Duration,
    /// `None` while the timer is stopped.
    due_at: Option<Instant>,
}

impl TickTimer {
    pub(super) fn start(interval: Duration) -> TickTimer {
        TickTimer {
            interval,
            due_at: Some(Instant::now() + interval),
        }
    }

    pub(super) fn stop(&mut self) {
        self.due_at = None;
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.due_at.is_none()
    }

    /// Starts the timer again if it is stopped.
    pub(super) fn resume(&mut self, now: Instant) {
        self.due_at.get_or_insert(now + self.interval);
    }

    /// Returns `None` while the timer is stopped.
    pub(super) fn time_until_due(&self) -> Option<Duration> {
        Some(self.due_at?.saturating_duration_since(Instant::now()))
    }

    pub(super) fn is_due(&self) -> bool {
        self.due_at.is_some_and(|due_at| Instant::now() >= due_at)
    }

    /// Whether the tick is overdue by more than one interval.
    pub(super) fn is_late(&self, now: Instant) -> bool {
        self.due_at.is_some_and(|due_at| now > due_at + self.interval)
    }

    /// Schedules the following tick. Ticks missed during a stall (such as SIGSTOP) are not replayed,
    /// because a burst of ticks would trigger elections although all peers are healthy.
    pub(super) fn advance(&mut self, now: Instant) {
        if let Some(due_at) = self.due_at {
            self.due_at = Some((due_at + self.interval).max(now));
        }
    }
}
