//! Response rate limiting (RRL), which limits reflection attacks with spoofed source addresses.
//!
//! Replies are counted by client network (an IPv4 /24 or IPv6 /56), by zone and by kind. Above the rate they are
//! dropped, except that every `slip`-th is sent with only the question and the TC flag. A legitimate client
//! then retries over TCP, where the address cannot be spoofed. Clients with a valid cookie are not counted.
//!
//! The table has a fixed size. Networks that hash to the same bucket share a budget, so a collision can only
//! make the limit stricter.

use std::net::IpAddr;

use crate::ZoneKey;

/// Number of token buckets in one table.
const BUCKET_COUNT: usize = 1 << 16;
/// A full bucket holds this many seconds' worth of replies.
const BURST_S: u32 = 2;
/// Tokens are thousandths of a reply, so a bucket gains `per_second` tokens each millisecond.
const TOKENS_PER_REPLY: u32 = 1000;

/// A network may get this many times the rate from all zones together.
const ALL_ZONES_FACTOR: u32 = 10;

/// The rate limit configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Replies per second, per client network, zone and kind of reply.
    pub per_second: u32,
    /// One in this many rate-limited replies is sent truncated instead of being dropped. With 0, all are
    /// dropped.
    pub slip: u32,
}

/// The class of a reply. Each class has its own budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyClass {
    /// An answer. Answers are not counted per name, because a wildcard matches any name.
    Answer,
    /// The name does not exist.
    NxDomain,
    Error,
}

/// What to do with a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Send the reply.
    Send,
    /// Send only the question, with the TC flag.
    Slip,
    /// Send nothing.
    Drop,
}

#[derive(Clone, Copy, Default)]
struct TokenBucket {
    /// The time of the last refill.
    refilled_at_ms: u32,
    /// Available tokens.
    tokens: u32,
    /// Number of replies that exceeded the limit. It selects those that slip.
    limited_count: u32,
}

/// A fixed-size table of token buckets.
pub struct Limiter {
    limits: Limits,
    buckets: Vec<TokenBucket>,
    /// The random key of the hash that assigns networks to buckets.
    key: u64,
}

impl std::fmt::Debug for Limiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Limiter")
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl Limiter {
    /// Creates a table with full buckets. `key` must be random, so that an attacker cannot choose which
    /// networks share a bucket.
    #[must_use]
    pub fn new(limits: Limits, key: u64) -> Self {
        let full_bucket = TokenBucket {
            tokens: Self::bucket_capacity(limits),
            ..TokenBucket::default()
        };
        Self {
            limits,
            buckets: vec![full_bucket; BUCKET_COUNT],
            key,
        }
    }

    const fn bucket_capacity(limits: Limits) -> u32 {
        limits
            .per_second
            .saturating_mul(BURST_S)
            .saturating_mul(TOKENS_PER_REPLY)
    }

    /// Counts a reply and decides whether to send it. `now_ms` may wrap around.
    pub fn count(&mut self, client: IpAddr, zone: ZoneKey, kind: ReplyClass, now_ms: u32) -> Verdict {
        let network = network_id(client);
        // Any distinct numbers will do. They only give each class its own bucket.
        let class_id = match kind {
            ReplyClass::Answer => 3,
            ReplyClass::NxDomain => 1,
            ReplyClass::Error => 2,
        };
        let network_hash = mix(mix(network ^ self.key) ^ class_id);
        let verdict = self.take_tokens(mix(network_hash ^ zone.0), TOKENS_PER_REPLY, now_ms);
        if verdict != Verdict::Send {
            return verdict;
        }
        // Only what its zone allows counts here, so a flood at one zone leaves the others most of this budget.
        self.take_tokens(network_hash, TOKENS_PER_REPLY / ALL_ZONES_FACTOR, now_ms)
    }

    fn take_tokens(&mut self, hash: u64, tokens: u32, now_ms: u32) -> Verdict {
        let capacity = Self::bucket_capacity(self.limits);
        let index = usize::try_from(hash).unwrap_or(usize::MAX) % BUCKET_COUNT;
        let Some(bucket) = self.buckets.get_mut(index) else {
            return Verdict::Send;
        };

        let elapsed_ms = now_ms.wrapping_sub(bucket.refilled_at_ms);
        bucket.refilled_at_ms = now_ms;
        let refilled = u64::from(bucket.tokens) + u64::from(elapsed_ms) * u64::from(self.limits.per_second);
        bucket.tokens = u32::try_from(refilled).unwrap_or(u32::MAX).min(capacity);

        if bucket.tokens >= tokens {
            bucket.tokens -= tokens;
            return Verdict::Send;
        }
        bucket.limited_count = bucket.limited_count.wrapping_add(1);
        if self.limits.slip > 0 && bucket.limited_count.is_multiple_of(self.limits.slip) {
            Verdict::Slip
        } else {
            Verdict::Drop
        }
    }
}

/// Returns the /24 or /56 prefix of an address as a number. The top bit keeps the two families apart.
fn network_id(client: IpAddr) -> u64 {
    const IPV6_MARKER: u64 = 1 << 63;
    match client {
        IpAddr::V4(v4) => u64::from(v4.to_bits() >> (32 - 24)),
        IpAddr::V6(v6) => (v6.to_bits() >> (128 - 56)) as u64 | IPV6_MARKER,
    }
}

/// The 64-bit finalizer of SplitMix64.
const fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter() -> Limiter {
        let limits = Limits {
            per_second: 10,
            slip: 2,
        };
        Limiter::new(limits, 7)
    }

    /// Submits `replies` replies and returns how many were sent, slipped and dropped.
    fn count_verdicts(
        limiter: &mut Limiter,
        client: &str,
        kind: ReplyClass,
        now_ms: u32,
        replies: usize,
    ) -> [usize; 3] {
        let mut counts = [0; 3];
        for _ in 0..replies {
            match limiter.count(client.parse().unwrap(), ZoneKey(0), kind, now_ms) {
                Verdict::Send => counts[0] += 1,
                Verdict::Slip => counts[1] += 1,
                Verdict::Drop => counts[2] += 1,
            }
        }
        counts
    }

    #[test]
    fn each_zone_has_a_budget_and_all_together_have_ten() {
        let mut limiter = limiter();
        let client = "192.0.2.1".parse().unwrap();
        let sent_per_zone = Vec::from_iter((0..20).map(|zone| {
            let verdicts = (0..1000).map(|_| limiter.count(client, ZoneKey(zone), ReplyClass::NxDomain, 0));
            verdicts.filter(|verdict| *verdict == Verdict::Send).count()
        }));
        assert_eq!(sent_per_zone, [[20; 10], [0; 10]].concat());
    }

    #[test]
    fn replies_are_limited_per_network_and_class() {
        let mut limiter = limiter();
        // A full bucket holds two seconds' worth, or 20 replies. Every second reply after those slips.
        let counts = count_verdicts(&mut limiter, "192.0.2.1", ReplyClass::NxDomain, u32::MAX, 100);
        assert_eq!(counts, [20, 40, 40]);

        // Another address in the same network shares the budget. The clock has wrapped around and advanced by
        // 500 ms, which refills 5 replies.
        let now_ms = 499;
        let counts = count_verdicts(&mut limiter, "192.0.2.200", ReplyClass::NxDomain, now_ms, 100);
        assert_eq!(counts, [5, 47, 48]);

        // Another class and another network each have a full bucket.
        let counts = count_verdicts(&mut limiter, "192.0.2.200", ReplyClass::Error, now_ms, 20);
        assert_eq!(counts, [20, 0, 0]);
        let counts = count_verdicts(&mut limiter, "192.0.3.1", ReplyClass::NxDomain, now_ms, 20);
        assert_eq!(counts, [20, 0, 0]);

        // Two IPv6 addresses in the same /56 share a bucket.
        let [sent, ..] = count_verdicts(&mut limiter, "2001:db8::1", ReplyClass::Answer, now_ms, 30);
        assert_eq!(sent, 20);
        let [sent, ..] = count_verdicts(&mut limiter, "2001:db8::ffff:1", ReplyClass::Answer, now_ms, 30);
        assert_eq!(sent, 0);

        // A long pause refills a bucket only to its capacity.
        let much_later_ms = 1 << 30;
        let [sent, ..] = count_verdicts(
            &mut limiter,
            "192.0.2.1",
            ReplyClass::NxDomain,
            much_later_ms,
            100,
        );
        assert_eq!(sent, 20);
    }
}
