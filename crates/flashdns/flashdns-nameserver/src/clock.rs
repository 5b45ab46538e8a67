//! The clock that signatures and keys of zones go by.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::Relaxed},
};

use hearth_service::clock::now_s;
use tokio::sync::watch;

/// The system's clock, set apart from it by some seconds; clones are the same clock.
#[derive(Clone, Debug, Default)]
pub struct Clock(Arc<(AtomicI64, watch::Sender<()>)>);

impl Clock {
    /// Sets it ahead of the system's clock, or behind it, and wakes whoever waits for a time to come.
    pub fn set_ahead(&self, seconds: i64) {
        let (ahead, moved) = &*self.0;
        ahead.store(seconds, Relaxed);
        moved.send_replace(());
    }

    /// Seconds since 1970.
    #[must_use]
    pub fn now_s(&self) -> u64 {
        self.at(now_s())
    }

    /// What it shows at a time of the system's clock.
    pub(crate) fn at(&self, system_s: u64) -> u64 {
        system_s.saturating_add_signed(self.0.0.load(Relaxed))
    }

    /// Changes whenever the clock is set.
    pub fn moves(&self) -> watch::Receiver<()> {
        self.0.1.subscribe()
    }
}
