//! Online signing with one key, and a cache of recent signatures.
//!
//! The cache key is a digest of everything that a signature depends on, so entries never become stale; the
//! cache only has to be bounded. It has two generations. When the newer one is full it replaces the older
//! one, and a hit in the older one promotes the entry. Names that are queried only once therefore do not
//! evict frequently used signatures.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use aws_lc_rs::digest::{Context, SHA256};
use flashdns_core::dnssec::Signer;
use flashdns_ecdsa::SigningKey;

use super::pair::DnssecKeyPair;
use crate::metrics::Metrics;

/// Number of cache shards, each with its own lock.
const SHARD_COUNT: usize = 16;
/// Maximum number of signatures in one generation of a shard: 64 thousand in total, about 8 MiB with P-256.
const MAX_SIGNATURES: usize = 2048;

/// Truncated SHA-256 digest of the signing mode, the key and the signed data.
type CacheKey = [u8; 16];
type Generation = HashMap<CacheKey, Vec<u8>>;

/// Cache of recent signatures, shared by all zones and keys.
#[derive(Clone)]
pub struct Cache {
    /// Each shard holds its newer and its older generation.
    shards: Arc<[Mutex<(Generation, Generation)>]>,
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

    fn shard(&self, cache_key: &CacheKey) -> Option<&Mutex<(Generation, Generation)>> {
        self.shards.get(usize::from(cache_key[0]) % SHARD_COUNT)
    }

    fn get(&self, cache_key: &CacheKey) -> Option<Vec<u8>> {
        let mut shard = self
            .shard(cache_key)?
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (newer, older) = &mut *shard;
        if let Some(signature) = newer.get(cache_key) {
            return Some(signature.clone());
        }
        let signature = older.remove(cache_key)?;
        insert_rotating(newer, older, *cache_key, signature.clone());
        Some(signature)
    }

    fn insert(&self, cache_key: CacheKey, signature: Vec<u8>) {
        if let Some(shard) = self.shard(&cache_key) {
            let (newer, older) = &mut *shard.lock().unwrap_or_else(PoisonError::into_inner);
            insert_rotating(newer, older, cache_key, signature);
        }
    }
}

/// Inserts into the newer generation, after rotating the generations if it is full.
fn insert_rotating(newer: &mut Generation, older: &mut Generation, cache_key: CacheKey, signature: Vec<u8>) {
    if newer.len() >= MAX_SIGNATURES {
        *older = std::mem::take(newer);
    }
    newer.insert(cache_key, signature);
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

    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>> {
        // RSA and Ed25519 signatures are deterministic anyway.
        if !self.pair.is_ecdsa() {
            return self.sign_cached(data, None);
        }
        let key = self
            .deterministic
            .get_or_init(|| SigningKey::from_scalar(&self.pair.scalar()?));
        self.sign_cached(data, Some(key.as_ref()?))
    }
}

impl CachingSigner {
    /// Returns the cached signature, or signs with `deterministic` if it is given and with the key pair
    /// otherwise.
    fn sign_cached(&self, data: &[u8], deterministic: Option<&SigningKey>) -> Option<Vec<u8>> {
        let mut context = Context::new(&SHA256);
        context.update(&[deterministic.is_some().into()]);
        context.update(&self.identity);
        context.update(data);
        let cache_key: CacheKey = *context.finish().as_ref().first_chunk()?;
        if let Some(cached) = self.cache.get(&cache_key) {
            self.cache.metrics.signatures_found.inc();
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
        let public = [vec![4], pair.public()].concat();
        let signer = cache.signer(pair);
        let hot_signature = signer.sign(b"often").unwrap();
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public);
        public.verify(b"often", &hot_signature).unwrap();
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
                let (newer, older) = &*shard.lock().unwrap();
                newer.len() + older.len()
            })
            .sum();
        assert!(cached_count <= 2 * SHARD_COUNT * MAX_SIGNATURES, "{cached_count}");
    }
}
