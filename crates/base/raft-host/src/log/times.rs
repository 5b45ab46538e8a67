//! Statistics of log sync durations: the most recent values, and a histogram of all of them.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of recent sync durations that are stored individually.
const MAX_RECENT_SYNCS: usize = 128;
/// Upper bounds of the histogram buckets, in microseconds. A final bucket without a bound follows them.
pub const SYNC_BUCKETS_US: [u64; 17] = [
    125, 250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000, 1_024_000,
    2_048_000, 4_096_000, 8_192_000,
];

/// Sync durations since the host started.
#[derive(Debug, Default)]
pub(crate) struct SyncTimes {
    pub(crate) count: u64,
    pub(crate) total: Duration,
    /// The most recent durations, oldest first.
    pub(crate) latest: VecDeque<Duration>,
    buckets: [u64; SYNC_BUCKETS_US.len() + 1],
}

impl SyncTimes {
    pub(crate) fn record(&mut self, duration: Duration) {
        if self.latest.len() == MAX_RECENT_SYNCS {
            self.latest.pop_front();
        }
        self.latest.push_back(duration);
        self.count += 1;
        self.total += duration;
        let bucket = SYNC_BUCKETS_US.partition_point(|bound| u128::from(*bound) < duration.as_micros());
        if let Some(bucket) = self.buckets.get_mut(bucket) {
            *bucket += 1;
        }
    }

    /// Returns the count in each bucket.
    pub(crate) fn bucket_counts(&self) -> Vec<u64> {
        self.buckets.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_falls_into_one_bucket() {
        let mut times = SyncTimes::default();
        for us in [0, 125, 126, 8_192_000, 8_192_001, u64::from(u32::MAX)] {
            times.record(Duration::from_micros(us));
        }
        let counts = times.bucket_counts();
        assert_eq!(counts.first(), Some(&2));
        assert_eq!(counts.get(1), Some(&1));
        assert_eq!(counts.get(SYNC_BUCKETS_US.len() - 1), Some(&1));
        assert_eq!(counts.last(), Some(&2));
        assert_eq!(times.count, 6);
        assert_eq!(counts.iter().sum::<u64>(), 6);
        (0..2 * MAX_RECENT_SYNCS).for_each(|_| times.record(Duration::ZERO));
        assert_eq!(times.latest.len(), MAX_RECENT_SYNCS);
    }
}
