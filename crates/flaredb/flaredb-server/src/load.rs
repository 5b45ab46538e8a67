//! Tracks a region's request rate and its median requested key, for load-based splitting.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flaredb_core::region::Region;

/// Period over which requests are counted before the rate is updated.
const RATE_WINDOW: Duration = Duration::from_secs(5);
/// Number of recently requested keys to keep. A median requires at least half as many.
const MAX_SAMPLES: usize = 64;

/// Request statistics of one region since the process started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    requests: u64,
    requests_before_window: u64,
    window_start: Option<Instant>,
    rate: u64,
    samples: VecDeque<Bytes>,
}

impl Load {
    pub(crate) fn count_request(&mut self) {
        self.requests += 1;
    }

    pub(crate) fn sample(&mut self, key: &Bytes) {
        if self.samples.len() >= MAX_SAMPLES {
            self.samples.pop_front();
        }
        // Copy the key, because it is a slice that would keep the whole request in memory.
        self.samples.push_back(Bytes::copy_from_slice(key));
    }

    /// Returns the requests per second, as a moving average in which the latest window has a weight of one
    /// half.
    pub(crate) fn rate(&self) -> u64 {
        self.rate
    }

    /// Updates the rate if the current window has ended.
    pub(crate) fn tick(&mut self, now: Instant) {
        let window_start = *self.window_start.get_or_insert(now);
        let elapsed = now.saturating_duration_since(window_start);
        if elapsed < RATE_WINDOW {
            return;
        }
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let window_rate = (self.requests - self.requests_before_window).saturating_mul(1_000) / millis;
        self.rate = u64::midpoint(self.rate, window_rate);
        self.requests_before_window = self.requests;
        self.window_start = Some(now);
        if window_rate == 0 {
            self.samples.clear();
        }
    }

    /// Returns a split key that divides the sampled requests roughly in half. Returns `None` if there are too
    /// few samples, or if most requests are for the same key.
    pub(crate) fn median_key(&self, region: &Region) -> Option<Bytes> {
        let inside = self.samples.iter().filter(|key| region.contains(key));
        let mut keys: Vec<&Bytes> = inside.collect();
        keys.sort();
        if keys.len() < MAX_SAMPLES / 2 {
            return None;
        }
        let median = *keys.get(keys.len() / 2)?;

        // The lower half must get at least a quarter of the requests.
        let below = keys.iter().filter(|key| **key < median).count();
        let is_balanced = below * 4 >= keys.len() && median > &region.start;
        is_balanced.then(|| median.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_with_samples(keys: impl Iterator<Item = u8>) -> Load {
        let mut load = Load::default();
        keys.for_each(|key| load.sample(&Bytes::copy_from_slice(&[key])));
        load
    }

    #[test]
    fn median_key_divides_the_requests() {
        let region = Region {
            start: Bytes::from_static(&[10]),
            end: Bytes::from_static(&[200]),
            ..Region::default()
        };
        let median = |keys: Vec<u8>| {
            load_with_samples(keys.into_iter())
                .median_key(&region)
                .map(|key| key[0])
        };
        assert_eq!(median((10..74).collect()), Some(42));

        // Only the last 64 samples, 116 to 179, are kept.
        assert_eq!(median((20..180).collect()), Some(148));
        // Samples outside the region are ignored.
        assert_eq!(median((200..=255).collect()), None);
        // Twenty samples are too few.
        assert_eq!(median((10..30).collect()), None);

        // A single hot key cannot be split.
        assert_eq!(median(vec![50; 64]), None);
        assert_eq!(
            median((0..64).map(|n| if n % 8 == 0 { 20 } else { 50 }).collect()),
            None
        );
    }

    #[test]
    fn the_rate_follows_the_requests() {
        let mut load = Load::default();
        let begin = Instant::now();
        let mut rates = Vec::new();
        for window in 0..5 {
            load.tick(begin + RATE_WINDOW * window);
            rates.push(load.rate());
            let requests = if window < 2 { 5_000 } else { 0 };
            for _ in 0..requests {
                load.count_request();
            }
        }
        // Two windows have 1,000 requests per second, then none. Each moves the rate halfway to its own.
        assert_eq!(rates, [0, 500, 750, 375, 187]);
    }
}
