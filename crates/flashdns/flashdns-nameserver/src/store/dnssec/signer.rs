//! Online signing with one key, and a cache of recent signatures.
//!
//! The cache key is a digest of everything that a signature depends on, so entries never become stale; the
//! cache only has to be bounded. It has two generations. When the newer one is full it replaces the older
//! one, and a hit in the older one promotes the entry. Names that are queried only once therefore do not
//! evict frequently used signatures.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use aws_lc_rs::digest::{Context, SHA256};
use flashdns_core::dnssec::Signer;
use flashdns_ecdsa::SigningKey;

use super::pair::DnssecKeyPair;
use crate::metrics::Metrics;

/// Number of cache shards, each with its own lock.
const SHARD_COUNT: usize = 16;
/// Maximum number of signatures in one generation of a shard. The whole cache then holds about 64 thousand,
/// which is 8 MiB with P-256.
const MAX_SIGNATURES: usize = 2048;

/// Truncated SHA-256 digest of the key, the signed data, and whether the signature is deterministic.
type CacheKey = [u8; 16];
type Generation = HashMap<CacheKey, Vec<u8>>;

#[derive(Default)]
struct Shard {
    newer: Generation,
    older: Generation,
}

impl Shard {
    /// Inserts into the newer generation, after rotating the generations if it is full.
    fn insert(&mut self, cache_key: CacheKey, signature: Vec<u8>) {
        if self.newer.len() >= MAX_SIGNATURES {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(cache_key, signature);
    }
}

/// Cache of recent signatures, shared by all zones and keys.
#[derive(Clone)]
pub struct Cache {
    shards: Arc<[Mutex<Shard>]>,
    metrics: Metrics,
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cache(..)")
    }
}

impl Cache {
    pub fn new(metrics: Metrics) -> Self {
        Self {
            shards: (0..SHARD_COUNT).map(|_| Mutex::default()).collect(),
            metrics,
        }
    }

    /// Returns a signer for `pair` that uses this cache.
    pub fn signer(&self, pair: DnssecKeyPair) -> Arc<dyn Signer> {
        Arc::new(CachingSigner {
            identity: [vec![pair.algorithm()], pair.public()].concat(),
            pair,
            deterministic: OnceLock::new(),
            cache: self.clone(),
        })
    }

    fn lock_shard(&self, cache_key: &CacheKey) -> MutexGuard<'_, Shard> {
        let index = usize::from(cache_key[0]) % SHARD_COUNT;
        self.shards[index].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, cache_key: &CacheKey) -> Option<Vec<u8>> {
        let mut shard = self.lock_shard(cache_key);
        let signature = match shard.newer.get(cache_key) {
            Some(signature) => signature.clone(),
            None => {
                let signature = shard.older.remove(cache_key)?;
                shard.insert(*cache_key, signature.clone());
                signature
            }
        };
        self.metrics.signatures_found.inc();
        Some(signature)
    }

    fn insert(&self, cache_key: CacheKey, signature: Vec<u8>) {
        self.lock_shard(&cache_key).insert(cache_key, signature);
    }
}

struct CachingSigner {
    pair: DnssecKeyPair,
    /// The same ECDSA key, in the form that makes deterministic signatures (RFC 6979). Built on first use.
    deterministic: OnceLock<Option<SigningKey>>,
    /// The algorithm and the public key, which identify this key in the cache.
    identity: Vec<u8>,
    cache: Cache,
}

impl fmt::Debug for CachingSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Online(..)")
    }
}

impl Signer for CachingSigner {
    fn sign(&self, data: &[u8]) -> Option<Vec<u8>> {
        self.sign_cached(data, None)
    }

    fn find_cached(&self, data: &[u8]) -> Option<Vec<u8>> {
        let is_deterministic = false;
        self.cache.get(&self.cache_key(data, is_deterministic)?)
    }

    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>> {
        // RSA and Ed25519 signatures are deterministic anyway.
        if !self.pair.is_ecdsa() {
            return self.sign_cached(data, None);
        }
        let key = self.deterministic.get_or_init(|| {
            let scalar = self.pair.scalar()?;
            SigningKey::from_scalar(&scalar)
        });
        let key = key.as_ref()?;
        self.sign_cached(data, Some(key))
    }
}

impl CachingSigner {
    fn cache_key(&self, data: &[u8], is_deterministic: bool) -> Option<CacheKey> {
        let mut context = Context::new(&SHA256);
        context.update(&[is_deterministic.into()]);
        context.update(&self.identity);
        context.update(data);
        context.finish().as_ref().first_chunk().copied()
    }

    /// Returns the cached signature, or signs with `deterministic` if it is given and with the key pair
    /// otherwise.
    fn sign_cached(&self, data: &[u8], deterministic: Option<&SigningKey>) -> Option<Vec<u8>> {
        let cache_key = self.cache_key(data, deterministic.is_some())?;
        if let Some(cached) = self.cache.get(&cache_key) {
            return Some(cached);
        }
        let signature = match deterministic {
            Some(key) => key.sign(data)?,
            None => self.pair.sign(data)?,
        };
        self.cache.metrics.signatures_made.inc();
        self.cache.insert(cache_key, signature.clone());
        Some(signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};

    #[test]
    fn two_servers_make_the_same_signatures_with_every_algorithm() {
        // RSA with SHA-256 and SHA-512, ECDSA with P-256 and P-384, and Ed25519.
        for algorithm in [8, 10, 13, 14, 15] {
            let der = DnssecKeyPair::generate(algorithm).unwrap().to_pkcs8().unwrap();
            let sign_on_new_server = || {
                let signer = Cache::new(Metrics::default())
                    .signer(DnssecKeyPair::from_pkcs8(algorithm, &der).unwrap());
                // A cached randomized signature of the same data must not be returned in place of the
                // deterministic one.
                signer.sign(b"data").unwrap();
                signer.sign_deterministically(b"data").unwrap()
            };
            assert_eq!(sign_on_new_server(), sign_on_new_server(), "{algorithm}");
        }
    }

    /// Uses the test vector of RFC 6979, appendix A.2.5.
    #[test]
    fn signatures_match_rfc_6979() {
        let scalar = hex::decode("c9afa9d845ba75166b5c215767b1d6934e50c3db36e89b127b8a622b120f6721").unwrap();
        assert_eq!(
            hex::encode(SigningKey::from_scalar(&scalar).unwrap().sign(b"sample").unwrap()),
            "efd48b2aacb6a8fd1140dd9cd45e81d69d2c877b56aaf991c34d0ea84eaf3716\
             f7cb1c942d657c41d436c7a1b6e29f65f3e900dbb9aff4064dc4ab2f843acda8"
        );
    }

    #[test]
    fn cache_is_bounded_and_keeps_frequently_used_signatures() {
        let metrics = Metrics::default();
        let cache = Cache::new(metrics.clone());
        let pair = DnssecKeyPair::generate(flashdns_core::dnssec::ALGORITHM).unwrap();
        // The leading 4 marks an uncompressed point; the DNSKEY format omits it.
        let point = [vec![4], pair.public()].concat();
        let signer = cache.signer(pair);
        let hot_signature = signer.sign(b"often").unwrap();
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point);
        public.verify(b"often", &hot_signature).unwrap();

        // Insert three generations' worth of other entries, spread evenly over the shards by their first
        // byte. The hot signature is requested regularly, so it must survive.
        for number in 0..3 * SHARD_COUNT * MAX_SIGNATURES {
            let mut cache_key = [0; 16];
            cache_key[..8].copy_from_slice(&number.to_be_bytes());
            cache_key[0] = u8::try_from(number % SHARD_COUNT).unwrap();
            cache.insert(cache_key, vec![0; 64]);
            if number % 1000 == 0 {
                // ECDSA signing is randomized, so equal bytes prove a cache hit.
                assert_eq!(signer.sign(b"often").unwrap(), hot_signature);
            }
        }
        assert_eq!(metrics.signatures_made.get(), 1);
        let cached_count: usize = cache
            .shards
            .iter()
            .map(|shard| {
                let shard = shard.lock().unwrap();
                shard.newer.len() + shard.older.len()
            })
            .sum();
        assert!(cached_count <= 2 * SHARD_COUNT * MAX_SIGNATURES, "{cached_count}");
    }
}
