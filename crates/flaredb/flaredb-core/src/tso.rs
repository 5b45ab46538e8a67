//! The timestamp oracle: strictly rising numbers, over restarts and changes of leader.
//!
//! ```text
//!   kept: the end of a window, in milliseconds, durably, before any timestamp in it is given out
//!   a new leader begins behind the kept end:   [ old leader's window )[ new leader's window )
//! ```
//! An old leader that was paused has only what lies before the kept end; that it gives out nothing once its successor
//! has is the caller's rule: it asks whether it still leads, by a clock that the pause does not stop, before each grant.

/// Bits of a timestamp that count within a millisecond.
pub const LOGICAL_BITS: u32 = 18;
/// Milliseconds that one write to the store pays for.
pub const WINDOW_MS: u64 = 3_000;
/// The window is moved on when less than this is left of it.
pub const RENEW_MS: u64 = 1_500;
/// How far the oracle may run ahead of the clock when a millisecond's numbers run out.
const MAX_AHEAD_MS: u64 = WINDOW_MS;
/// Timestamps of one request, at most.
pub const MAX_COUNT: u32 = 1 << LOGICAL_BITS;

/// A timestamp as one number.
pub fn compose(physical_ms: u64, logical: u64) -> u64 {
    (physical_ms << LOGICAL_BITS) | logical
}

/// The milliseconds of a timestamp.
pub fn physical_ms(timestamp: u64) -> u64 {
    timestamp >> LOGICAL_BITS
}

/// Timestamps from the millisecond's `logical - count + 1` to `logical`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Milliseconds since 1970.
    pub physical_ms: u64,
    /// The last number of the grant.
    pub logical: u64,
}

/// Why there is none now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TsoError {
    /// The window is used up.
    #[error("the timestamp window is exhausted; persist a new one first")]
    Window,
    /// More than there are in a millisecond, or none.
    #[error("request between 1 and {MAX_COUNT} timestamps at a time")]
    Count,
}

/// The oracle of one leader's term.
#[derive(Clone, Debug)]
pub struct Oracle {
    physical_ms: u64,
    /// Next free number within it.
    next: u64,
    /// No timestamp at or behind this.
    kept_until_ms: u64,
}

impl Oracle {
    /// Begins behind everything that earlier leaders can have given out.
    pub fn new(kept_until_ms: u64) -> Oracle {
        Oracle {
            physical_ms: kept_until_ms,
            next: 0,
            kept_until_ms,
        }
    }

    /// The end that is to be kept next, if it is time.
    pub fn wanted(&self, now_ms: u64) -> Option<u64> {
        let from = self.physical_ms.max(now_ms);
        (from + RENEW_MS >= self.kept_until_ms).then_some(from + WINDOW_MS)
    }

    /// The end that was wanted is kept, durably.
    pub fn kept(&mut self, until_ms: u64) {
        self.kept_until_ms = self.kept_until_ms.max(until_ms);
    }

    /// Gives out `count` timestamps.
    pub fn grant(&mut self, count: u32, now_ms: u64) -> Result<Grant, TsoError> {
        let count = u64::from(count);
        let per_ms = 1u64 << LOGICAL_BITS;
        if count == 0 || count > per_ms {
            return Err(TsoError::Count);
        }
        if now_ms > self.physical_ms {
            self.physical_ms = now_ms;
            self.next = 0;
        }
        if self.next + count > per_ms {
            if self.physical_ms >= now_ms + MAX_AHEAD_MS {
                return Err(TsoError::Window);
            }
            self.physical_ms = self.physical_ms + 1;
            self.next = 0;
        }
        if self.physical_ms >= self.kept_until_ms {
            return Err(TsoError::Window);
        }
        self.next += count;
        Ok(Grant {
            physical_ms: self.physical_ms,
            logical: self.next - 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn nothing_is_given_out_beyond_the_kept_window() {
        let mut oracle = Oracle::new(1_000);
        assert_eq!(oracle.grant(1, 500), Err(TsoError::Window));
        let end = oracle.wanted(500).unwrap();
        oracle.kept(end);
        let first = oracle.grant(1, 500).unwrap();
        assert_eq!((first.physical_ms, first.logical), (1_000, 0));
        assert_eq!(oracle.grant(1, end), Err(TsoError::Window));
        assert_eq!(oracle.grant(0, 500), Err(TsoError::Count));
        assert_eq!(oracle.grant(MAX_COUNT + 1, 500), Err(TsoError::Count));
    }

    proptest! {
        /// Leaders come and go, the clock jumps both ways, windows are kept or not: what is given out rises.
        #[test]
        fn timestamps_strictly_rise(steps in proptest::collection::vec((0u8..6, 1u32..200_000, 0u64..10_000), 1..300)) {
            let mut kept = 0;
            let mut oracle = Oracle::new(kept);
            let mut last = 0;
            for (kind, count, now) in steps {
                match kind {
                    0 => oracle = Oracle::new(kept),
                    1 => if let Some(end) = oracle.wanted(now) {
                        kept = kept.max(end);
                        oracle.kept(end);
                    },
                    _ => if let Ok(grant) = oracle.grant(count, now) {
                        let first = compose(grant.physical_ms, grant.logical + 1 - u64::from(count));
                        prop_assert!(first > last || last == 0, "{first} after {last}");
                        last = compose(grant.physical_ms, grant.logical);
                        prop_assert!(grant.physical_ms < kept);
                    },
                }
            }
        }
    }
}
