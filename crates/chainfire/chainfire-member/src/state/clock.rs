//! The monotonic clock of the lease timers. The simulator can set it.

use std::time::Instant;

/// Measures milliseconds since an arbitrary point in this process's lifetime.
#[derive(Debug, Clone)]
pub enum Clock {
    /// The host's monotonic clock, measured from this instant.
    Real(Instant),
    /// A time in milliseconds that the simulator or a test sets.
    #[cfg(any(test, feature = "simulation"))]
    Simulated(std::sync::Arc<std::sync::atomic::AtomicU64>),
}

impl Clock {
    /// Returns a real clock that starts at zero now.
    pub fn start() -> Clock {
        Clock::Real(Instant::now())
    }

    pub(crate) fn now_ms(&self) -> u64 {
        match self {
            Clock::Real(start) => u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
            #[cfg(any(test, feature = "simulation"))]
            Clock::Simulated(now) => now.load(std::sync::atomic::Ordering::Relaxed),
        }
    }
}
