//! Lets queries accumulate while they arrive at a high rate, as a NIC's interrupt moderation does.
//!
//! A listener that keeps up with its clients wakes for every query or two, and a wake-up costs more than the answers.
//! One short pause replaces many wake-ups. But pauses would slow down a client that waits for its responses before it
//! sends more. So the rate is first sampled without pauses, and they end as soon as it falls.
//!
//! ```text
//!   Sampling ── the rate is high ──> Pausing
//!       ^───── the rate has fallen, or the sample is old ──┘
//! ```

use std::time::{Duration, Instant};

const SAMPLE_TIME: Duration = Duration::from_millis(50);
const SAMPLE_LIFETIME: Duration = Duration::from_secs(2);
/// The share of the sampled rate that must be kept up with pauses.
const REQUIRED_SHARE: f64 = 0.8;
/// How far the queries may fall behind the required rate at first, and after a good start. The second limit bridges
/// the gaps between bursts.
const INITIAL_CREDIT_S: f64 = 0.002;
const MAX_CREDIT_S: f64 = 0.020;

pub(super) struct Coalescer {
    /// Queries per second below which a pause would gather too few of them.
    min_rate: f64,
    state: State,
    state_since: Instant,
}

enum State {
    Sampling {
        queries: usize,
    },
    Pausing {
        required_rate: f64,
        /// How far the queries are ahead of `required_rate`.
        credit_s: f64,
        last_batch_at: Instant,
    },
}

impl Coalescer {
    pub(super) fn new(min_rate: f64, now: Instant) -> Self {
        Self {
            min_rate,
            state: State::Sampling { queries: 0 },
            state_since: now,
        }
    }

    /// Counts a batch that has been answered. Returns whether a pause before the next one pays off.
    pub(super) fn should_pause_after(&mut self, batch_queries: usize, now: Instant) -> bool {
        let state_age = now - self.state_since;
        match &mut self.state {
            State::Sampling { queries } => {
                *queries += batch_queries;
                if state_age >= SAMPLE_TIME {
                    let rate = *queries as f64 / state_age.as_secs_f64();
                    self.finish_sample(rate, now);
                }
            }
            State::Pausing {
                required_rate,
                credit_s,
                last_batch_at,
            } => {
                let earned_s = batch_queries as f64 / *required_rate;
                let spent_s = (now - *last_batch_at).as_secs_f64();
                *credit_s = MAX_CREDIT_S.min(*credit_s + earned_s - spent_s);
                *last_batch_at = now;
                if *credit_s < 0.0 || state_age >= SAMPLE_LIFETIME {
                    *self = Self::new(self.min_rate, now);
                }
            }
        }
        matches!(self.state, State::Pausing { .. })
    }

    fn finish_sample(&mut self, rate: f64, now: Instant) {
        *self = Self::new(self.min_rate, now);
        if rate >= self.min_rate {
            self.state = State::Pausing {
                required_rate: rate * REQUIRED_SHARE,
                credit_s: INITIAL_CREDIT_S,
                last_batch_at: now,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_RATE: f64 = 40_000.0;
    const PAUSE_US: u64 = 200;
    const SIMULATED_TIME: Duration = Duration::from_secs(5);

    struct Totals {
        answered: u64,
        wake_ups: u64,
    }

    /// Simulates a query every `interval_us`, from clients that have at most `window` outstanding.
    fn simulate(interval_us: u64, window: u64) -> Totals {
        let start = Instant::now();
        let mut now = start;
        let mut coalescer = Coalescer::new(MIN_RATE, now);
        let mut totals = Totals {
            answered: 0,
            wake_ups: 0,
        };
        let mut wait_us = interval_us;
        while now - start < SIMULATED_TIME {
            now += Duration::from_micros(wait_us);
            let arrived = window.min(wait_us / interval_us);
            totals.answered += arrived;
            totals.wake_ups += 1;
            let should_pause = coalescer.should_pause_after(arrived.try_into().unwrap(), now);
            wait_us = if should_pause { PAUSE_US } else { interval_us };
        }
        totals
    }

    #[test]
    fn a_high_rate_needs_few_wake_ups() {
        let totals = simulate(10, u64::MAX);
        assert_eq!(totals.answered, 500_000);
        assert!(totals.wake_ups < totals.answered / 10, "{}", totals.wake_ups);
    }

    #[test]
    fn a_low_rate_is_never_delayed() {
        let totals = simulate(40, u64::MAX);
        assert_eq!(totals.wake_ups, totals.answered);
    }

    #[test]
    fn clients_that_wait_for_responses_keep_their_rate() {
        for window in [1, 4, 8] {
            let answered = simulate(10, window).answered;
            assert!(answered > 465_000, "{window}: {answered}");
        }
    }
}
