//! Response rate limiting. All UDP threads share the counts, so the limit does not grow with the number of cores.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use flashdns_core::{
    Answer, Outcome,
    rrl::{Limiter, Limits, ReplyClass, Verdict},
    update::rcode::NOERROR,
};

use crate::{
    config::ResponseRateConfig,
    network::{Network, NetworkTextError},
};

/// Number of separately locked tables. A client network always maps to the same table.
const SHARDS: usize = 8;

#[derive(Debug)]
pub struct RateLimiter {
    shards: [Mutex<Limiter>; SHARDS],
    exempt: Vec<Network>,
    start: Instant,
}

impl RateLimiter {
    /// Returns `None` if rate limiting is disabled.
    pub fn new(config: &ResponseRateConfig) -> Result<Option<Self>, NetworkTextError> {
        let exempt = config.exempt()?;
        let random = RandomState::new();
        let limits = Limits {
            per_second: config.per_second,
            slip: config.slip,
        };
        if limits.per_second == 0 {
            return Ok(None);
        }
        Ok(Some(Self {
            shards: std::array::from_fn(|index| Mutex::new(Limiter::new(limits, random.hash_one(index)))),
            exempt,
            start: Instant::now(),
        }))
    }

    /// Counts a response to `client` and decides whether to send, truncate or drop it.
    pub(super) fn count(&self, client: IpAddr, query: &[u8], answer: &Answer) -> Verdict {
        let kind = match answer.outcome {
            Outcome::NoReply => return Verdict::Send,
            Outcome::Reply { .. } if answer.denies_name => ReplyClass::NxDomain,
            Outcome::Reply { rcode: NOERROR, .. } => ReplyClass::Answer,
            Outcome::Reply { .. } => ReplyClass::Error,
        };
        if self.exempt.iter().any(|network| network.contains(client)) {
            return Verdict::Send;
        }
        // Choose the shard from bytes within the /24 or /56 prefix that the limit applies to.
        let network_byte = match client {
            IpAddr::V4(v4) => v4.octets()[2],
            IpAddr::V6(v6) => v6.octets()[3] ^ v6.octets()[5],
        };
        let mut limiter = self.shards[usize::from(network_byte) % SHARDS]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // Read the clock under the lock, so that the table never sees time go backwards.
        let wrapping_now_ms = self.start.elapsed().as_millis() as u32;
        limiter.count(client, answer.zone(query), kind, wrapping_now_ms)
    }
}
