//! Tracks the log's current sync latency. It can be read while the host thread is blocked on the disk.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const MAX_SAMPLES: usize = 9;
/// With fewer samples, a single stall could determine the median.
const MIN_SAMPLES: usize = 3;
/// Samples older than this are ignored.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(120);
/// A sync that has been running for this long is reported without waiting for it to finish.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct SyncLatency(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    running_since: Option<Instant>,
    /// End time and duration of the most recent syncs, newest first.
    completed: VecDeque<(Instant, Duration)>,
}

impl SyncLatency {
    fn lock(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, now: Instant) {
        self.lock().running_since = Some(now);
    }

    pub(crate) fn end(&self, duration: Duration) {
        let mut samples = self.lock();
        if let Some(started_at) = samples.running_since.take() {
            samples.completed.truncate(MAX_SAMPLES - 1);
            samples.completed.push_front((started_at + duration, duration));
        }
    }

    /// Returns the median of the recent samples, or the age of a stalled sync if that is larger. Zero if
    /// there is neither.
    pub(crate) fn current(&self, now: Instant) -> Duration {
        let samples = self.lock();
        let recent = samples
            .completed
            .iter()
            .filter(|(ended_at, _)| now.duration_since(*ended_at) < MAX_SAMPLE_AGE);
        let mut recent: Vec<Duration> = recent.map(|(_, duration)| *duration).collect();
        recent.sort_unstable();
        let median = match recent.get(recent.len() / 2) {
            Some(median) if recent.len() >= MIN_SAMPLES => *median,
            _ => Duration::ZERO,
        };

        let Some(started_at) = samples.running_since else {
            return median;
        };
        let running_for = now.duration_since(started_at);
        if running_for >= STALL_THRESHOLD {
            median.max(running_for)
        } else {
            median
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sustained_slowness_and_a_hang_are_reported_but_one_slow_sync_is_not() {
        let latency = SyncLatency::default();
        let now = Instant::now();
        let latency_after = |times_ms: &[u64]| {
            for ms in times_ms {
                latency.begin(now);
                latency.end(Duration::from_millis(*ms));
            }
            latency.current(now).as_millis()
        };
        // One sample is too few for a median.
        assert_eq!(latency_after(&[3000]), 0);
        assert_eq!(latency_after(&[1; 20]), 1);
        // The median changes once five of the last nine syncs are slow.
        assert_eq!(latency_after(&[700; 4]), 1);
        assert_eq!(latency_after(&[700]), 700);
        assert_eq!(latency.current(now + 2 * MAX_SAMPLE_AGE), Duration::ZERO);
        latency.begin(now);
        assert_eq!(latency.current(now + STALL_THRESHOLD), STALL_THRESHOLD);
    }
}
