//! Concurrency limits and replay protection for dynamic updates. Both are per TSIG key, so one key cannot
//! exhaust them for others.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flashdns_core::DnsName;
use tokio::sync::Semaphore;

/// Maximum concurrent updates per key in built-in zones, where each update is a separate transaction.
const MAX_RUNNING: usize = 8;
/// Maximum number of running and waiting updates per key.
const MAX_PENDING: usize = 128;
/// Maximum replay cache entries per key. This allows over 1700 updates per second.
const MAX_REPLAY_ENTRIES: usize = 1 << 20;
/// How long a replay cache entry is retained: twice the allowed TSIG clock skew, which covers the whole time
/// a signature is valid.
const REPLAY_WINDOW_S: u64 = 600;

/// The first bytes of a message's MAC. Only a holder of the key can produce one, so others cannot force a
/// collision.
type Fingerprint = [u8; 16];

fn fingerprint(mac: &[u8]) -> Fingerprint {
    mac.first_chunk().copied().unwrap_or_default()
}

/// The response codes of a key's recent messages, so that a retransmitted or replayed message is not applied
/// again.
#[derive(Debug, Default)]
struct ReplayCache {
    codes: HashMap<Fingerprint, u16>,
    /// Insertion times and fingerprints, oldest first.
    order: VecDeque<(u64, Fingerprint)>,
}

impl ReplayCache {
    fn expire(&mut self, now_s: u64) {
        while let Some((_, expired)) = self
            .order
            .pop_front_if(|(at_s, _)| *at_s + REPLAY_WINDOW_S < now_s)
        {
            self.codes.remove(&expired);
        }
    }
}

/// The result of looking up a message in the replay cache.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplayStatus {
    New,
    /// The message was already answered with this response code.
    Answered(u16),
    /// The message is new, but the cache has no room to record it.
    Full,
}

/// The concurrency limits and replay cache of one key.
#[derive(Debug)]
pub struct KeyLimits {
    pub pending: Arc<Semaphore>,
    pub running: Semaphore,
    replay_cache: Mutex<ReplayCache>,
}

impl KeyLimits {
    fn lock_replay_cache(&self) -> MutexGuard<'_, ReplayCache> {
        self.replay_cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn check_replay(&self, mac: &[u8], now_s: u64) -> ReplayStatus {
        let mut cache = self.lock_replay_cache();
        cache.expire(now_s);
        match cache.codes.get(&fingerprint(mac)) {
            Some(code) => ReplayStatus::Answered(*code),
            None if cache.order.len() >= MAX_REPLAY_ENTRIES => ReplayStatus::Full,
            None => ReplayStatus::New,
        }
    }

    pub fn record_response(&self, mac: &[u8], now_s: u64, code: u16) {
        let mut cache = self.lock_replay_cache();
        if cache.codes.insert(fingerprint(mac), code).is_none() {
            cache.order.push_back((now_s, fingerprint(mac)));
        }
    }
}

/// The limits of recently used keys, by key name.
#[derive(Debug, Default)]
pub struct KeyLimitsTable(HashMap<DnsName, Arc<KeyLimits>>);

impl KeyLimitsTable {
    /// Returns the limits of `key`, creating them if needed. Adding a key evicts the entries that are not in
    /// use and have an empty replay cache; evicting any other entry would allow a replay.
    pub fn get_or_insert(&mut self, key: &DnsName, now_s: u64) -> Arc<KeyLimits> {
        if !self.0.contains_key(key) {
            self.0.retain(|_, limits| {
                let mut cache = limits.lock_replay_cache();
                cache.expire(now_s);
                !cache.order.is_empty() || Arc::strong_count(limits) > 1
            });
        }
        let limits = self.0.entry(key.clone()).or_insert_with(|| {
            Arc::new(KeyLimits {
                pending: Arc::new(Semaphore::new(MAX_PENDING)),
                running: Semaphore::new(MAX_RUNNING),
                replay_cache: Mutex::default(),
            })
        });
        limits.clone()
    }
}

#[cfg(test)]
mod tests {
    use flashdns_core::update::rcode::{YXDOMAIN, YXRRSET};

    use super::*;

    #[test]
    fn full_replay_cache_does_not_affect_other_keys() {
        let mut table = KeyLimitsTable::default();
        let busy = table.get_or_insert(&"busy".parse().unwrap(), 0);
        for number in 0..MAX_REPLAY_ENTRIES as u128 {
            busy.record_response(&number.to_be_bytes(), 0, YXDOMAIN);
        }
        let new_mac = [0xff; 16];
        assert_eq!(
            busy.check_replay(&[0; 16], REPLAY_WINDOW_S),
            ReplayStatus::Answered(YXDOMAIN)
        );
        assert_eq!(busy.check_replay(&new_mac, REPLAY_WINDOW_S), ReplayStatus::Full);
        assert_eq!(
            table
                .get_or_insert(&"other".parse().unwrap(), 1)
                .check_replay(&new_mac, 1),
            ReplayStatus::New
        );
        assert_eq!(
            busy.check_replay(&[0; 16], REPLAY_WINDOW_S + 1),
            ReplayStatus::New
        );
    }

    #[test]
    fn adding_a_key_keeps_the_replay_caches_of_other_keys() {
        let [idle, busy, new] = ["idle", "busy", "new"].map(|name| name.parse::<DnsName>().unwrap());
        let mac = [1; 16];
        let mut table = KeyLimitsTable::default();
        table.get_or_insert(&idle, 0).record_response(&mac, 0, YXDOMAIN);
        let in_progress = table.get_or_insert(&busy, 0);
        table.get_or_insert(&new, 1);
        in_progress.record_response(&mac, 1, YXRRSET);

        assert_eq!(
            table.get_or_insert(&idle, 2).check_replay(&mac, 2),
            ReplayStatus::Answered(YXDOMAIN)
        );
        assert_eq!(
            table.get_or_insert(&busy, 2).check_replay(&mac, 2),
            ReplayStatus::Answered(YXRRSET)
        );
        assert_eq!(
            table.get_or_insert(&new, 2).check_replay(&mac, 2),
            ReplayStatus::New
        );
        // A signature is valid for 300 seconds before and after its time.
        assert_eq!(
            table.get_or_insert(&idle, 600).check_replay(&mac, 600),
            ReplayStatus::Answered(YXDOMAIN)
        );
    }
}
