//! Rate limits against password and code guessing.
//!
//! Failed sign-ins are counted per pair of source address and user name, and per source address. A name is
//! never locked out globally, so an attacker at another address cannot slow down its owner.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use hearth_service::error::{ApiError, ErrorKind};

/// Number of failures allowed for one address and name before the address must wait.
const NAME_BURST: u32 = 6;
/// Time in which an address regains one attempt for a name.
const NAME_REFILL: Duration = Duration::from_secs(10);
/// Number of failures allowed for one address across all names.
const ADDRESS_BURST: u32 = 30;
/// Time in which an address regains one attempt overall.
const ADDRESS_REFILL: Duration = Duration::from_secs(2);
/// Maximum number of entries per table. A full table first drops the entries whose buckets have refilled, and
/// is cleared if that is not enough.
const MAX_ENTRIES: usize = 20_000;

#[derive(Debug, Default)]
pub(crate) struct Limiter {
    tables: Mutex<Tables>,
}

/// Token buckets, each stored as the instant at which it is full again.
#[derive(Debug, Default)]
struct Tables {
    names: HashMap<(IpAddr, String), Instant>,
    addresses: HashMap<IpAddr, Instant>,
}

/// Returns how long `key` must wait for its next attempt.
///
/// Each entry is a token bucket, stored as the instant at which it is full again. A failure moves that
/// instant forward by `refill`, and an attempt is allowed while at least one of the `burst` tokens is left.
fn time_until_token<K: Eq + Hash>(
    table: &HashMap<K, Instant>,
    key: &K,
    now: Instant,
    burst: u32,
    refill: Duration,
) -> Duration {
    let time_until_full = table
        .get(key)
        .map_or(Duration::ZERO, |full_at| full_at.saturating_duration_since(now));
    time_until_full.saturating_sub(refill * (burst - 1))
}

fn take_token<K: Eq + Hash>(table: &mut HashMap<K, Instant>, key: K, now: Instant, refill: Duration) {
    if table.len() >= MAX_ENTRIES {
        table.retain(|_, full_at| *full_at > now);
        if table.len() >= MAX_ENTRIES {
            table.clear();
        }
    }
    let full_at = table.entry(key).or_insert(now);
    *full_at = (*full_at).max(now) + refill;
}

impl Limiter {
    /// How long the address must wait before it may try the name; zero when it may now.
    pub(crate) fn wait_time(&self, address: IpAddr, name: &str, now: Instant) -> Duration {
        let tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        let by_name = time_until_token(
            &tables.names,
            &(address, name.to_owned()),
            now,
            NAME_BURST,
            NAME_REFILL,
        );
        let by_address = time_until_token(&tables.addresses, &address, now, ADDRESS_BURST, ADDRESS_REFILL);
        by_name.max(by_address)
    }

    pub(crate) fn record_failure(&self, address: IpAddr, name: &str, now: Instant) {
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        take_token(&mut tables.names, (address, name.to_owned()), now, NAME_REFILL);
        take_token(&mut tables.addresses, address, now, ADDRESS_REFILL);
    }

    /// Like [`Self::wait_time`], for requests that are limited by address only.
    pub(crate) fn address_wait_time(&self, address: IpAddr, now: Instant) -> Duration {
        let tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        time_until_token(&tables.addresses, &address, now, ADDRESS_BURST, ADDRESS_REFILL)
    }

    /// Counts a request, or fails with 429 if the address has reached its limit.
    pub(crate) fn admit_request(&self, address: IpAddr) -> Result<(), ApiError> {
        let now = Instant::now();
        refuse_when_limited(self.address_wait_time(address, now))?;
        self.record_request(address, now);
        Ok(())
    }

    /// Counts a request against the address's limit.
    pub(crate) fn record_request(&self, address: IpAddr, now: Instant) {
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        take_token(&mut tables.addresses, address, now, ADDRESS_REFILL);
    }
}

/// Limits, by source address, an anonymous request that stores a record.
#[derive(Debug)]
pub(crate) struct RequestLimiter {
    burst: u32,
    refill: Duration,
    addresses: Mutex<HashMap<IpAddr, Instant>>,
}

impl RequestLimiter {
    /// Allows `burst` requests at once, and then one in each `refill`.
    pub(crate) fn new(burst: u32, refill: Duration) -> Self {
        Self {
            burst,
            refill,
            addresses: Mutex::default(),
        }
    }

    /// Counts a request, or fails with 429 if the address has reached its limit. The addresses of an IPv6 /64
    /// share one limit, because a single host can use them all.
    pub(crate) fn admit(&self, address: IpAddr, now: Instant) -> Result<(), ApiError> {
        let source = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
            ipv4 => ipv4,
        };
        let mut addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        refuse_when_limited(time_until_token(
            &addresses,
            &source,
            now,
            self.burst,
            self.refill,
        ))?;
        take_token(&mut addresses, source, now, self.refill);
        Ok(())
    }
}

/// The time of each pending device's last poll, used to detect devices that poll too fast.
#[derive(Debug, Default)]
pub(crate) struct PollTracker(Mutex<HashMap<String, Instant>>);

impl PollTracker {
    /// Records a poll, and returns true if it came less than `interval` after the previous one.
    pub(crate) fn is_too_fast(&self, device: &str, interval: Duration, now: Instant) -> bool {
        let mut polls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if polls.len() >= MAX_ENTRIES {
            polls.retain(|_, polled_at| now.saturating_duration_since(*polled_at) < interval);
        }
        polls
            .insert(device.to_owned(), now)
            .is_some_and(|last| now.saturating_duration_since(last) < interval)
    }
}

/// Returns a 429 error if `wait` is not zero.
pub(crate) fn refuse_when_limited(wait: Duration) -> Result<(), ApiError> {
    if wait.is_zero() {
        return Ok(());
    }
    let seconds = wait.as_secs().max(1);
    Err(ApiError::new(
        ErrorKind::ResourceExhausted,
        "too many attempts from this address",
    )
    .hint(format!("wait {seconds} s and try again")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_throttle_only_the_source_address() {
        let limiter = Limiter::default();
        let attacker: IpAddr = [10, 0, 0, 1].into();
        let owner: IpAddr = [10, 0, 0, 2].into();
        let now = Instant::now();
        for _ in 0..NAME_BURST {
            assert_eq!(limiter.wait_time(attacker, "ada", now), Duration::ZERO);
            limiter.record_failure(attacker, "ada", now);
        }
        assert_eq!(limiter.wait_time(attacker, "ada", now), NAME_REFILL);
        assert_eq!(limiter.wait_time(owner, "ada", now), Duration::ZERO);
        assert_eq!(
            limiter.wait_time(attacker, "ada", now + NAME_REFILL),
            Duration::ZERO
        );
        for n in 0..ADDRESS_BURST {
            limiter.record_failure(attacker, &format!("user{n}"), now);
        }
        assert!(
            limiter.wait_time(attacker, "somebody", now) > Duration::ZERO,
            "guessing across many names must be throttled"
        );
        assert_eq!(limiter.wait_time(owner, "somebody", now), Duration::ZERO);
    }

    #[test]
    fn requests_are_limited_by_address_or_ipv6_network() {
        let refill = Duration::from_secs(60);
        let limiter = RequestLimiter::new(1, refill);
        let now = Instant::now();
        for (address, at, is_admitted) in [
            ("192.0.2.1", now, true),
            ("192.0.2.1", now, false),
            ("::ffff:192.0.2.1", now, false),
            ("192.0.2.2", now, true),
            ("192.0.2.1", now + refill, true),
            ("2001:db8::1", now, true),
            ("2001:db8::2", now, false),
            ("2001:db8:0:1::1", now, true),
        ] {
            assert_eq!(
                limiter.admit(address.parse().unwrap(), at).is_ok(),
                is_admitted,
                "{address}"
            );
        }
    }

    #[test]
    fn tables_are_bounded() {
        let limiter = Limiter::default();
        let now = Instant::now();
        for n in 0..MAX_ENTRIES + 10 {
            limiter.record_failure([10, 0, 0, 1].into(), &n.to_string(), now);
        }
        assert!(limiter.tables.lock().unwrap().names.len() <= MAX_ENTRIES);
    }
}
