//! Per-database limits on storage and request rate.

/// Maximum size of a write, measured as its Raft log entry.
pub const MAX_WRITE_BYTES: usize = 8 << 20;
const DATABASE_FULL_PREFIX: &str = "the database `";
const DATABASE_FULL_MARKER: &str = "is full: its quota is";

/// Encodes the refusal of a write to a full database. kvproto carries it only as text, so the prefix and the
/// marker are part of the protocol and must not be reworded.
#[must_use]
pub fn database_full_message(name: &str, quota_bytes: u64) -> String {
    format!(
        "{DATABASE_FULL_PREFIX}{name}` {DATABASE_FULL_MARKER} {quota_bytes} bytes; delete data, or have the quota raised"
    )
}

/// Recognises the result of [`database_full_message`].
#[must_use]
pub fn is_database_full_message(message: &str) -> bool {
    message.starts_with(DATABASE_FULL_PREFIX) && message.contains(DATABASE_FULL_MARKER)
}

/// A token bucket that refills at a constant rate and holds at most one second's worth of requests.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    per_s: u64,
    /// The available tokens, in thousandths of a request.
    millitokens: u64,
    refilled_at_ms: u64,
}

const MILLITOKENS_PER_REQUEST: u64 = 1_000;
/// The time in which an empty bucket fills.
const FULL_REFILL_MS: u64 = 1_000;

impl TokenBucket {
    /// Creates a full bucket. A rate of 0 is treated as 1.
    pub fn new(per_s: u64, now_ms: u64) -> TokenBucket {
        let per_s = per_s.max(1);
        TokenBucket {
            per_s,
            millitokens: per_s.saturating_mul(MILLITOKENS_PER_REQUEST),
            refilled_at_ms: now_ms,
        }
    }

    /// Changes the rate. Available tokens are kept, up to the new capacity.
    pub fn set_rate(&mut self, per_s: u64) {
        self.per_s = per_s.max(1);
        self.millitokens = self.millitokens.min(self.capacity_millitokens());
    }

    fn capacity_millitokens(&self) -> u64 {
        self.per_s.saturating_mul(MILLITOKENS_PER_REQUEST)
    }

    /// Takes a token for one request. If none is available, returns the number of milliseconds until one is.
    pub fn take(&mut self, now_ms: u64) -> Result<(), u64> {
        let elapsed_ms = now_ms.saturating_sub(self.refilled_at_ms).min(FULL_REFILL_MS);
        // Never move the refill time backwards, so that a clock reset cannot credit the same period twice.
        self.refilled_at_ms = self.refilled_at_ms.max(now_ms);
        // A rate in requests per second is also the rate in millitokens per millisecond.
        let millitokens_per_ms = self.per_s;
        let refill = elapsed_ms.saturating_mul(millitokens_per_ms);
        self.millitokens = self
            .millitokens
            .saturating_add(refill)
            .min(self.capacity_millitokens());
        match self.millitokens.checked_sub(MILLITOKENS_PER_REQUEST) {
            Some(remaining) => {
                self.millitokens = remaining;
                Ok(())
            }
            None => {
                let missing = MILLITOKENS_PER_REQUEST - self.millitokens;
                Err(missing.div_ceil(millitokens_per_ms))
            }
        }
    }
}

/// Returns a store's share of a database's request rate, in proportion to the database's regions that the
/// store leads. The share is at least 1.
pub fn rate_share(per_s: u64, led_regions: usize, regions: usize) -> u64 {
    let led_regions = led_regions as u64;
    let regions = (regions as u64).max(1);
    per_s
        .saturating_mul(led_regions.min(regions))
        .div_ceil(regions)
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_database_is_reported_as_released_clients_expect() {
        let message = database_full_message("shop", 5);
        assert!(message.starts_with("the database `shop` is full: its quota is 5 bytes"));
        assert!(is_database_full_message(&message));
        assert!(!is_database_full_message("the database `shop` does not exist"));
    }

    #[test]
    fn bucket_enforces_its_rate_with_a_one_second_burst() {
        // At 10 requests per second, a token takes 100 ms. The bucket starts full, at time 1,000 ms.
        let mut bucket = TokenBucket::new(10, 1_000);
        for _ in 0..10 {
            assert_eq!(bucket.take(1_000), Ok(()));
        }
        assert_eq!(bucket.take(1_000), Err(100));
        assert_eq!(bucket.take(1_050), Err(50));
        assert_eq!(bucket.take(1_100), Ok(()));
        assert_eq!(bucket.take(1_100), Err(100));

        // A long idle period yields only one second's worth of tokens, and a clock reset yields none.
        let granted = (0..100).filter(|_| bucket.take(9_000).is_ok()).count();
        assert_eq!(granted, 10);
        assert_eq!(bucket.take(5_000), Err(100));

        // At the new rate, the 500 ms since time 9,000 have yielded half a token.
        bucket.set_rate(1);
        assert_eq!(bucket.take(9_500), Err(500));
    }

    #[test]
    fn rate_share_is_proportional_to_led_regions() {
        assert_eq!(
            [
                rate_share(90, 1, 3),
                rate_share(90, 3, 3),
                rate_share(90, 0, 3),
                rate_share(2, 1, 3)
            ],
            [30, 90, 1, 1]
        );
    }
}
