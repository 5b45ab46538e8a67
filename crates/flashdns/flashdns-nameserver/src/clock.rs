//! The clock used for DNSSEC signatures and key rollovers.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::Relaxed},
};

use hearth_service::clock::now_s;
use tokio::sync::watch;

/// The system clock plus an adjustable offset in seconds. Clones share the offset.
#[derive(Clone, Debug, Default)]
pub struct Clock {
    offset: Arc<Offset>,
}

#[derive(Debug, Default)]
struct Offset {
    seconds: AtomicI64,
    changed: watch::Sender<()>,
}

impl Clock {
    /// Sets the offset from the system clock, which may be negative, and wakes the tasks that wait for a
    /// deadline.
    pub fn set_offset(&self, seconds: i64) {
        self.offset.seconds.store(seconds, Relaxed);
        self.offset.changed.send_replace(());
    }

    /// Returns the current Unix time in seconds.
    #[must_use]
    pub fn now_s(&self) -> u64 {
        self.at(now_s())
    }

    /// Converts a system time to this clock's time.
    pub(crate) fn at(&self, system_s: u64) -> u64 {
        system_s.saturating_add_signed(self.offset.seconds.load(Relaxed))
    }

    /// Returns a receiver that is notified whenever the offset is set.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.offset.changed.subscribe()
    }
}
