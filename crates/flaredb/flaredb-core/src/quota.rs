//! Per-database limits on storage and request rate.

/// Maximum size of a write, measured as its Raft log entry.
pub const MAX_WRITE_BYTES: usize = 8 << 20;
/// Part of the error message for a write to a full database. Clients match on it because kvproto has no error
/// code for this.
pub const FULL: &str = "is full: its quota is";

/// A token bucket that refills at a constant rate and holds at most one second's worth of requests.
#[derive(Clone, Debug)]
pub struct Bucket {
    per_s: u64,
    /// The available tokens, in thousandths of a request.
    left: u64,
    at_ms: u64,
}

impl Bucket {
    /// Creates a full bucket. A rate of 0 is treated as 1.
    pub fn new(per_s: u64, now_ms: u64) -> Bucket {
        let per_s = per_s.max(1);
        Bucket {
            per_s,
            left: per_s.saturating_mul(1_000),
            at_ms: now_ms,
        }
    }

    /// Changes the rate. Available tokens are kept, up to the new capacity.
    pub fn set(&mut self, per_s: u64) {
        self.per_s = per_s.max(1);
        self.left = self.left.min(self.per_s.saturating_mul(1_000));
    }

    /// Takes a token for one request. If none is available, returns the number of milliseconds until one is.
    pub fn take(&mut self, now_ms: u64) -> Result<(), u64> {
        let passed = now_ms.saturating_sub(self.at_ms).min(1_000);
        // Never move the refill time backwards, so that a clock reset cannot credit the same period twice.
        self.at_ms = self.at_ms.max(now_ms);
        let filled = self.left.saturating_add(passed.saturating_mul(self.per_s));
        self.left = filled.min(self.per_s.saturating_mul(1_000));
        match self.left.checked_sub(1_000) {
            Some(left) => {
                self.left = left;
                Ok(())
            }
            None => Err((1_000 - self.left).div_ceil(self.per_s)),
        }
    }
}

/// Returns a store's share of a database's request rate, in proportion to the database's regions that the
/// store leads.
pub fn share(per_s: u64, led: usize, regions: usize) -> u64 {
    let led = led as u64;
    let regions = (regions as u64).max(1);
    per_s.saturating_mul(led.min(regions)).div_ceil(regions).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_gives_its_rate_and_one_second_at_once() {
        let mut bucket = Bucket::new(10, 1_000);
        for _ in 0..10 {
            assert_eq!(bucket.take(1_000), Ok(()));
        }
        assert_eq!(bucket.take(1_000), Err(100));
        assert_eq!(bucket.take(1_050), Err(50));
        assert_eq!((bucket.take(1_100), bucket.take(1_100)), (Ok(()), Err(100)));
        // A long idle period yields only one second's worth of tokens, and a clock reset yields none.
        let given = (0..100).filter(|_| bucket.take(9_000).is_ok()).count();
        assert_eq!((given, bucket.take(5_000)), (10, Err(100)));
        bucket.set(1);
        assert_eq!(bucket.take(9_500), Err(500));
    }

    #[test]
    fn stores_share_by_what_they_lead() {
        assert_eq!(
            [share(90, 1, 3), share(90, 3, 3), share(90, 0, 3), share(2, 1, 3)],
            [30, 90, 1, 1]
        );
    }
}
