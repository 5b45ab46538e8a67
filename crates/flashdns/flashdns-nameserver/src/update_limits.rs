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
const MAX_SEEN: usize = 1 << 20;
/// How long a replay cache entry is retained: twice the allowed TSIG clock skew, which covers the whole time
/// a signature is valid.
const SEEN_S: u64 = 600;

/// The first bytes of a message's MAC. Only a holder of the key can produce one, so others cannot force a
/// collision.
type Fingerprint = [u8; 16];

fn fingerprint(mac: &[u8]) -> Fingerprint {
    mac.first_chunk().copied().unwrap_or_default()
}

/// The response codes of a key's recent messages, so that a retransmitted or replayed message is not applied
/// again.
#[derive(Debug, Default)]
struct Seen {
    codes: HashMap<Fingerprint, u16>,
    /// Insertion times and fingerprints, oldest first.
    order: VecDeque<(u64, Fingerprint)>,
}

impl Seen {
    fn expire(&mut self, now_s: u64) {
        while let Some((_, old)) = self.order.pop_front_if(|(at_s, _)| *at_s + SEEN_S < now_s) {
            self.codes.remove(&old);
        }
    }
}

/// The result of looking up a message in the replay cache.
#[derive(Debug, PartialEq, Eq)]
pub enum Memory {
    New,
    /// The message was already answered with this response code.
    Answered(u16),
    /// The message is new, but the cache has no room to record it.
    Full,
}

/// The concurrency limits and replay cache of one key.
#[derive(Debug)]
pub struct KeyShare {
    pub pending: Arc<Semaphore>,
    pub running: Semaphore,
    seen: Mutex<Seen>,
}

impl KeyShare {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn recall(&self, mac: &[u8], now_s: u64) -> Memory {
        let mut seen = self.seen();
        seen.expire(now_s);
        match seen.codes.get(&fingerprint(mac)) {
            Some(code) => Memory::Answered(*code),
            None if seen.order.len() >= MAX_SEEN => Memory::Full,
            None => Memory::New,
        }
    }

    pub fn remember(&self, mac: &[u8], now_s: u64, code: u16) {
        let mut seen = self.seen();
        if seen.codes.insert(fingerprint(mac), code).is_none() {
            seen.order.push_back((now_s, fingerprint(mac)));
        }
    }
}

/// The limits of recently used keys, by key name.
#[derive(Debug, Default)]
pub struct KeyShares(HashMap<DnsName, Arc<KeyShare>>);

impl KeyShares {
    /// Returns the limits of `key`, creating them if needed. Adding a key evicts the entries that are not in
    /// use and have an empty replay cache; evicting any other entry would allow a replay.
    pub fn of(&mut self, key: &DnsName, now_s: u64) -> Arc<KeyShare> {
        if !self.0.contains_key(key) {
            self.0.retain(|_, share| {
                let mut seen = share.seen();
                seen.expire(now_s);
                !seen.order.is_empty() || Arc::strong_count(share) > 1
            });
        }
        let share = self.0.entry(key.clone()).or_insert_with(|| {
            Arc::new(KeyShare {
                pending: Arc::new(Semaphore::new(MAX_PENDING)),
                running: Semaphore::new(MAX_RUNNING),
                seen: Mutex::default(),
            })
        });
        share.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_fills_its_memory_affects_no_other() {
        let mut shares = KeyShares::default();
        let busy = shares.of(&"busy".parse().unwrap(), 0);
        for number in 0..MAX_SEEN as u128 {
            busy.remember(&number.to_be_bytes(), 0, 6);
        }
        let new = [0xff; 16];
        assert_eq!(busy.recall(&[0; 16], SEEN_S), Memory::Answered(6));
        assert_eq!(busy.recall(&new, SEEN_S), Memory::Full);
        assert_eq!(
            shares.of(&"other".parse().unwrap(), 1).recall(&new, 1),
            Memory::New
        );
        assert_eq!(busy.recall(&[0; 16], SEEN_S + 1), Memory::New);
    }

    #[test]
    fn a_new_key_does_not_erase_the_messages_of_others() {
        let [idle, busy, new] = ["idle", "busy", "new"].map(|name| name.parse::<DnsName>().unwrap());
        let mac = [1; 16];
        let mut shares = KeyShares::default();
        shares.of(&idle, 0).remember(&mac, 0, 6);
        let in_progress = shares.of(&busy, 0);
        shares.of(&new, 1);
        in_progress.remember(&mac, 1, 7);

        assert_eq!(shares.of(&idle, 2).recall(&mac, 2), Memory::Answered(6));
        assert_eq!(shares.of(&busy, 2).recall(&mac, 2), Memory::Answered(7));
        assert_eq!(shares.of(&new, 2).recall(&mac, 2), Memory::New);
        // A signature is valid for 300 seconds before and after its time.
        assert_eq!(shares.of(&idle, 600).recall(&mac, 600), Memory::Answered(6));
    }
}
