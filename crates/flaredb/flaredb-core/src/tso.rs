//! The timestamp oracle, which issues strictly increasing timestamps across restarts and leader changes.
//!
//! A leader persists the end of a time window before it issues any timestamp in that window. A new leader
//! starts at the persisted end, so windows never overlap, even after a crash:
//!
//! ```text
//!   [ old leader's window )[ new leader's window )
//!                          ^ persisted end
//! ```
//! A paused former leader can only issue timestamps below the persisted end. The caller must ensure that it
//! issues none after its successor has started: before each grant, it checks its leadership on a clock that
//! keeps running during a pause.

/// Number of low bits of a timestamp that hold the logical counter within a millisecond.
pub const LOGICAL_BITS: u32 = 18;
/// Length of the window that one durable write reserves.
pub const WINDOW_MS: u64 = 3_000;
/// The window is extended when no more than this remains of it.
pub const RENEW_MARGIN_MS: u64 = 1_500;
/// How far the oracle may run ahead of the clock when the logical counter overflows.
const MAX_AHEAD_MS: u64 = WINDOW_MS;
/// Maximum number of timestamps per request.
pub const MAX_COUNT: u32 = 1 << LOGICAL_BITS;

/// Combines a physical time and a logical counter into a timestamp.
pub fn compose(physical_ms: u64, logical: u64) -> u64 {
    (physical_ms << LOGICAL_BITS) | logical
}

/// Returns the physical part of a timestamp.
pub fn physical_ms(timestamp: u64) -> u64 {
    timestamp >> LOGICAL_BITS
}

/// A batch of timestamps within one millisecond, with logical parts from `logical - count + 1` to `logical`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The physical part, in Unix milliseconds.
    pub physical_ms: u64,
    /// The logical part of the last timestamp in the batch.
    pub logical: u64,
}

/// The reason why timestamps cannot be granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TsoError {
    /// The persisted window is exhausted, or the oracle is too far ahead of the clock.
    #[error("the timestamp window is exhausted; persist a new one first")]
    Window,
    /// The requested count is 0 or exceeds [`MAX_COUNT`].
    #[error("request between 1 and {MAX_COUNT} timestamps at a time")]
    Count,
}

/// The oracle's state for one leader term.
#[derive(Clone, Debug)]
pub struct Oracle {
    physical_ms: u64,
    /// The next unused logical value within `physical_ms`.
    next_logical: u64,
    /// The exclusive end of the persisted window. No timestamp at or after it may be issued.
    window_end_ms: u64,
}

impl Oracle {
    /// Creates an oracle that starts at the persisted window end, after every timestamp that earlier leaders
    /// could have issued.
    pub fn new(window_end_ms: u64) -> Oracle {
        Oracle {
            physical_ms: window_end_ms,
            next_logical: 0,
            window_end_ms,
        }
    }

    /// Returns the window end to persist next, if the current window is about to run out.
    pub fn window_to_persist(&self, now_ms: u64) -> Option<u64> {
        let current_ms = self.physical_ms.max(now_ms);
        let is_running_out = current_ms + RENEW_MARGIN_MS >= self.window_end_ms;
        is_running_out.then_some(current_ms + WINDOW_MS)
    }

    /// Extends the window. Call this only after `until_ms` is durable.
    pub fn on_window_persisted(&mut self, until_ms: u64) {
        self.window_end_ms = self.window_end_ms.max(until_ms);
    }

    /// Issues `count` consecutive timestamps.
    pub fn grant(&mut self, count: u32, now_ms: u64) -> Result<Grant, TsoError> {
        let count = u64::from(count);
        let timestamps_per_ms = 1u64 << LOGICAL_BITS;
        if count == 0 || count > timestamps_per_ms {
            return Err(TsoError::Count);
        }
        if now_ms > self.physical_ms {
            self.physical_ms = now_ms;
            self.next_logical = 0;
        }
        if self.next_logical + count > timestamps_per_ms {
            // The batch does not fit into this millisecond, so move to the next one, ahead of the clock.
            if self.physical_ms >= now_ms + MAX_AHEAD_MS {
                return Err(TsoError::Window);
            }
            self.physical_ms += 1;
            self.next_logical = 0;
        }
        if self.physical_ms >= self.window_end_ms {
            return Err(TsoError::Window);
        }
        self.next_logical += count;
        Ok(Grant {
            physical_ms: self.physical_ms,
            logical: self.next_logical - 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn no_timestamp_is_issued_beyond_the_persisted_window() {
        let mut oracle = Oracle::new(1_000);
        assert_eq!(oracle.grant(1, 500), Err(TsoError::Window));
        let end = oracle.window_to_persist(500).unwrap();
        oracle.on_window_persisted(end);
        let first = oracle.grant(1, 500).unwrap();
        assert_eq!(first.physical_ms, 1_000);
        assert_eq!(first.logical, 0);
        assert_eq!(oracle.grant(1, end), Err(TsoError::Window));
        assert_eq!(oracle.grant(0, 500), Err(TsoError::Count));
        assert_eq!(oracle.grant(MAX_COUNT + 1, 500), Err(TsoError::Count));
    }

    proptest! {
        /// Timestamps increase despite leader changes, clock jumps in both directions and missed window
    /// renewals. Each step is a leader change (kind 0), a window renewal (kind 1) or a request for `count`
    /// timestamps, at a random clock reading.
        #[test]
        fn timestamps_strictly_increase(steps in proptest::collection::vec((0u8..6, 1u32..200_000, 0u64..10_000), 1..300)) {
            let mut persisted_end = 0;
            let mut oracle = Oracle::new(persisted_end);
            let mut last = 0;
            for (kind, count, now) in steps {
                match kind {
                    0 => oracle = Oracle::new(persisted_end),
                    1 => if let Some(end) = oracle.window_to_persist(now) {
                        persisted_end = persisted_end.max(end);
                        oracle.on_window_persisted(end);
                    },
                    _ => if let Ok(grant) = oracle.grant(count, now) {
                        let first = compose(grant.physical_ms, grant.logical + 1 - u64::from(count));
                        prop_assert!(first > last || last == 0, "{first} after {last}");
                        last = compose(grant.physical_ms, grant.logical);
                        prop_assert!(grant.physical_ms < persisted_end);
                    },
                }
            }
        }
    }
}
