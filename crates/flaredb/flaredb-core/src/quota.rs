//! What one database may use: room, and requests in a second.

/// The largest write, in bytes of its Raft log entry.
pub const MAX_WRITE_BYTES: usize = 8 << 20;
/// Part of the message with which a store refuses a write to a full database. kvproto has no code for that.
pub const FULL: &str = "is full: its quota is";

/// A bucket that fills at a steady rate and holds one second's worth.
#[derive(Clone, Debug)]
pub struct Bucket {
    per_s: u64,
    /// Thousandths of requests.
    left: u64,
    at_ms: u64,
}

impl Bucket {
    /// A full one. `per_s` is at least 1.
    pub fn new(per_s: u64, now_ms: u64) -> Bucket {
        let per_s = per_s.max(1);
        Bucket {
            per_s,
            left: per_s.saturating_mul(1_000),
            at_ms: now_ms,
        }
    }

    /// Another rate; what is left stays, up to what the bucket holds now.
    pub fn set(&mut self, per_s: u64) {
        self.per_s = per_s.max(1);
        self.left = self.left.min(self.per_s.saturating_mul(1_000));
    }

    /// Takes one request out; else how many milliseconds to wait for one.
    pub fn take(&mut self, now_ms: u64) -> Result<(), u64> {
        let passed = now_ms.saturating_sub(self.at_ms).min(1_000);
        // A clock that was set back gives nothing twice.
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

/// A store's part of a database's rate: as many of the database's regions as it leads.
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
        // Long idle: a second's worth, not more. Back in time: nothing.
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
