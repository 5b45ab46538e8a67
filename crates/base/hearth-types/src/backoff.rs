//! Exponential backoff. It only computes delays; the caller sleeps or sets a deadline.

use std::time::Duration;

/// A sequence of delays that starts at `initial` and doubles until it reaches `max`.
#[derive(Clone, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    retries: u32,
}

impl Backoff {
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            retries: 0,
        }
    }

    /// Returns the next delay and advances the sequence.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Restarts the sequence, typically after a success.
    pub const fn reset(&mut self) {
        self.retries = 0;
    }

    /// Returns the delay after `retries` earlier retries, for callers that count their own attempts.
    #[must_use]
    pub fn delay(&self, retries: u32) -> Duration {
        let factor = 2_u32.saturating_pow(retries);
        self.initial.saturating_mul(factor).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_restart_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let seconds: Vec<u64> = (0..5).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(1));
    }

    #[test]
    fn a_long_outage_does_not_overflow() {
        let backoff = Backoff::new(Duration::from_millis(1), Duration::from_secs(60));
        assert_eq!(backoff.delay(u32::MAX), Duration::from_secs(60));
    }
}
