//! The guard's clock, `CLOCK_BOOTTIME`, which keeps advancing while the process is stopped or the host is
//! suspended.

use nix::time::{ClockId, clock_gettime};

/// Returns the milliseconds since the host booted.
pub(crate) fn now_ms() -> u64 {
    // Every supported kernel has this clock. If the call fails anyway, fail safe: the maximum time is past
    // every deadline, so the HA guests are killed.
    let Ok(now) = clock_gettime(ClockId::CLOCK_BOOTTIME) else {
        return u64::MAX;
    };
    let seconds = u64::try_from(now.tv_sec()).unwrap_or(0);
    seconds * 1000 + u64::try_from(now.tv_nsec()).unwrap_or(0) / 1_000_000
}
