//! Response rate limiting. All UDP threads share the counts, so the limit does not grow with the number of cores.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use flashdns_core::{
    Outcome,
    rrl::{Kind, Limiter, Limits, Verdict},
};

use crate::{
    config::ResponseRateConfig,
    network::{Network, NetworkTextError},
};

/// Tables with a lock each. A client network is always in the same one.
const SHARDS: usize = 8;

#[derive(Debug)]
pub struct RateLimiter {
    shards: [Mutex<Limiter>; SHARDS],
    exempt: Vec<Network>,
    start: Instant,
}

impl RateLimiter {
    /// `None`: there is no limit.
    pub fn new(config: &ResponseRateConfig) -> Result<Option<Self>, NetworkTextError> {
        let exempt = config.exempt()?;
        let random = RandomState::new();
        let limits = Limits {
            per_second: config.per_second,
            slip: config.slip,
        };
        Ok((limits.per_second > 0).then(|| Self {
            shards: std::array::from_fn(|index| Mutex::new(Limiter::new(limits, random.hash_one(index)))),
            exempt,
            start: Instant::now(),
        }))
    }

    pub(super) fn count(&self, client: IpAddr, outcome: Outcome) -> Verdict {
        let kind = match outcome {
            Outcome::Silence => return Verdict::Send,
            Outcome::Reply { rcode: 0, .. } => Kind::Answer,
            Outcome::Reply { rcode: 3, .. } => Kind::Missing,
            Outcome::Reply { .. } => Kind::Error,
        };
        if self.exempt.iter().any(|network| network.contains(client)) {
            return Verdict::Send;
        }
        let network_byte = match client {
            IpAddr::V4(v4) => v4.octets()[2],
            IpAddr::V6(v6) => v6.octets()[3] ^ v6.octets()[5],
        };
        let mut limiter = self.shards[usize::from(network_byte) % SHARDS]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // Under the lock, so that the table never sees the time go back.
        let [.., a, b, c, d] = self.start.elapsed().as_millis().to_be_bytes();
        limiter.count(client, kind, u32::from_be_bytes([a, b, c, d]))
    }
}
