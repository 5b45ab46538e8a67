//! Tracks the log's current sync latency. It can be read while the host thread is blocked on the disk.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const SAMPLES: usize = 9;
/// With fewer samples, a single stall could determine the median.
const MIN_SAMPLES: usize = 3;
/// Samples older than this are ignored.
const WINDOW: Duration = Duration::from_secs(120);
/// A sync that has been running for this long is reported without waiting for it to finish.
const HUNG: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct SyncLatency(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    running_since: Option<Instant>,
    /// End time and duration of the most recent syncs, newest first.
    ended: VecDeque<(Instant, Duration)>,
}

impl SyncLatency {
    fn lock(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, now: Instant) {
        self.lock().running_since = Some(now);
    }

    pub(crate) fn end(&self, took: Duration) {
        let mut samples = self.lock();
        if let Some(began) = samples.running_since.take() {
            samples.ended.truncate(SAMPLES - 1);
            samples.ended.push_front((began + took, took));
        }
    }

    /// Returns the median of the recent samples, or the age of a stalled sync if that is larger. Zero if
    /// there is neither.
    pub(crate) fn at(&self, now: Instant) -> Duration {
        let samples = self.lock();
        let recent = samples
            .ended
            .iter()
            .filter(|(ended, _)| now.duration_since(*ended) < WINDOW);
        let mut recent: Vec<Duration> = recent.map(|(_, took)| *took).collect();
        recent.sort_unstable();
        let median = recent
            .get(recent.len() / 2)
            .filter(|_| recent.len() >= MIN_SAMPLES);
        let running = samples.running_since.map(|began| now.duration_since(began));
        median
            .copied()
            .max(running.filter(|time| *time >= HUNG))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_slowness_and_a_hang_count_but_one_stall_does_not() {
        let latency = SyncLatency::default();
        let now = Instant::now();
        let after = |times_ms: &[u64]| {
            for ms in times_ms {
                latency.begin(now);
                latency.end(Duration::from_millis(*ms));
            }
            latency.at(now).as_millis()
        };
        assert_eq!(
            [after(&[3000]), after(&[1; 20]), after(&[700; 4]), after(&[700])],
            [0, 1, 1, 700]
        );
        assert_eq!(latency.at(now + 2 * WINDOW), Duration::ZERO);
        latency.begin(now);
        assert_eq!(latency.at(now + HUNG), HUNG);
    }
}
