//! How many requests a region gets, and which key lies in the middle of them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flaredb_core::region::Region;

/// Requests are counted for so long before the figure changes.
const WINDOW: Duration = Duration::from_secs(5);
/// Keys remembered of the latest requests; with fewer than half of them nothing is said about the middle.
const SAMPLES: usize = 64;

/// Of one region, since the start of the process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    requests: u64,
    counted: u64,
    since: Option<Instant>,
    rate: u64,
    samples: VecDeque<Bytes>,
}

impl Load {
    pub(crate) fn count(&mut self) {
        self.requests += 1;
    }

    pub(crate) fn sample(&mut self, key: &Bytes) {
        if self.samples.len() >= SAMPLES {
            self.samples.pop_front();
        }
        // A copy: the key is a slice of a whole request.
        self.samples.push_back(Bytes::copy_from_slice(key));
    }

    /// Requests a second, half of it from earlier windows.
    pub(crate) fn rate(&self) -> u64 {
        self.rate
    }

    /// Time passes.
    pub(crate) fn tick(&mut self, now: Instant) {
        let since = *self.since.get_or_insert(now);
        let lasted = now.saturating_duration_since(since);
        if lasted < WINDOW {
            return;
        }
        let millis = u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX);
        let rate = (self.requests - self.counted).saturating_mul(1_000) / millis;
        self.rate = u64::midpoint(self.rate, rate);
        self.counted = self.requests;
        self.since = Some(now);
        if rate == 0 {
            self.samples.clear();
        }
    }

    /// The key before which about half of the requests go. `None`: too few are known, or they cannot be parted, as most of them
    /// want the same key.
    pub(crate) fn middle(&self, region: &Region) -> Option<Bytes> {
        let inside = self.samples.iter().filter(|key| region.contains(key));
        let mut keys: Vec<&Bytes> = inside.collect();
        keys.sort();
        let middle = *keys.get(keys.len() / 2).filter(|_| keys.len() >= SAMPLES / 2)?;
        let below = keys.iter().filter(|key| **key < middle).count();
        let parted = below * 4 >= keys.len() && middle > &region.start;
        parted.then(|| middle.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampled(keys: impl Iterator<Item = u8>) -> Load {
        let mut load = Load::default();
        keys.for_each(|key| load.sample(&Bytes::copy_from_slice(&[key])));
        load
    }

    #[test]
    fn the_middle_parts_the_requests() {
        let region = Region {
            start: Bytes::from_static(&[10]),
            end: Bytes::from_static(&[200]),
            ..Region::default()
        };
        let middle = |keys: Vec<u8>| sampled(keys.into_iter()).middle(&region).map(|key| key[0]);
        assert_eq!(middle((10..74).collect()), Some(42));
        // Old samples go, those of other regions do not count, and a few say nothing.
        assert_eq!(middle((20..180).collect()), Some(148));
        assert_eq!(middle((200..=255).collect()), None);
        assert_eq!(middle((10..30).collect()), None);
        // One key that everybody wants.
        assert_eq!(middle(vec![50; 64]), None);
        assert_eq!(
            middle((0..64).map(|n| if n % 8 == 0 { 20 } else { 50 }).collect()),
            None
        );
    }

    #[test]
    fn the_rate_follows_the_requests() {
        let mut load = Load::default();
        let begin = Instant::now();
        let mut rates = Vec::new();
        for window in 0..5 {
            load.tick(begin + WINDOW * window);
            rates.push(load.rate());
            (0..if window < 2 { 5_000 } else { 0 }).for_each(|_| load.count());
        }
        assert_eq!(rates, [0, 500, 750, 375, 187]);
    }
}
