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

use super::pair::Pair;
use crate::metrics::Metrics;

/// Number of cache shards, each with its own lock.
const PARTS: usize = 16;
/// Maximum number of signatures in one generation of a shard: 64 thousand in total, about 8 MiB with P-256.
const MAX_SIGNATURES: usize = 2048;

/// Truncated SHA-256 digest of the signing mode, the key and the signed data.
type Name = [u8; 16];
type Generation = HashMap<Name, Vec<u8>>;

/// Cache of recent signatures, shared by all zones and keys.
#[derive(Clone)]
pub struct Cache {
    /// Each shard holds its newer and its older generation.
    parts: Arc<[Mutex<(Generation, Generation)>]>,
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
            parts: (0..PARTS).map(|_| Mutex::default()).collect(),
            metrics,
        }
    }

    /// Returns a signer for `pair` that uses this cache.
    pub fn signer(&self, pair: Pair) -> Arc<dyn Signer> {
        Arc::new(Online {
            identity: [vec![pair.algorithm()], pair.public()].concat(),
            pair,
            deterministic: OnceLock::new(),
            cache: self.clone(),
        })
    }

    fn part(&self, name: &Name) -> Option<&Mutex<(Generation, Generation)>> {
        self.parts.get(usize::from(name[0]) % PARTS)
    }

    fn find(&self, name: &Name) -> Option<Vec<u8>> {
        let mut part = self.part(name)?.lock().unwrap_or_else(PoisonError::into_inner);
        let (newer, older) = &mut *part;
        if let Some(found) = newer.get(name) {
            return Some(found.clone());
        }
        let found = older.remove(name)?;
        keep(newer, older, *name, found.clone());
        Some(found)
    }

    fn keep(&self, name: Name, signature: Vec<u8>) {
        if let Some(part) = self.part(&name) {
            let (newer, older) = &mut *part.lock().unwrap_or_else(PoisonError::into_inner);
            keep(newer, older, name, signature);
        }
    }
}

/// Inserts into the newer generation, after rotating the generations if it is full.
fn keep(newer: &mut Generation, older: &mut Generation, name: Name, signature: Vec<u8>) {
    if newer.len() >= MAX_SIGNATURES {
        *older = std::mem::take(newer);
    }
    newer.insert(name, signature);
}

struct Online {
    pair: Pair,
    /// The same ECDSA key, in the form that makes deterministic signatures (RFC 6979). Built on first use.
    deterministic: OnceLock<Option<SigningKey>>,
    /// The algorithm and the public key, which identify this key in the cache.
    identity: Vec<u8>,
    cache: Cache,
}

impl fmt::Debug for Online {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Online(..)")
    }
}

impl Signer for Online {
    fn sign(&self, data: &[u8]) -> Option<Vec<u8>> {
        self.cached(data, None)
    }

    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>> {
        // RSA and Ed25519 signatures are deterministic anyway.
        if !self.pair.is_ecdsa() {
            return self.cached(data, None);
        }
        let key = self
            .deterministic
            .get_or_init(|| SigningKey::from_scalar(&self.pair.scalar()?));
        self.cached(data, Some(key.as_ref()?))
    }
}

impl Online {
    /// Returns the cached signature, or signs with `deterministic` if it is given and with the key pair
    /// otherwise.
    fn cached(&self, data: &[u8], deterministic: Option<&SigningKey>) -> Option<Vec<u8>> {
        let mut context = Context::new(&SHA256);
        context.update(&[deterministic.is_some().into()]);
        context.update(&self.identity);
        context.update(data);
        let name: Name = *context.finish().as_ref().first_chunk()?;
        if let Some(found) = self.cache.find(&name) {
            self.cache.metrics.signatures_found.inc();
            return Some(found);
        }
        let signature = deterministic.map_or_else(|| self.pair.sign(data), |key| key.sign(data))?;
        self.cache.metrics.signatures_made.inc();
        self.cache.keep(name, signature.clone());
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
            let der = Pair::generate(algorithm).unwrap().to_pkcs8().unwrap();
            let [one, other] = [(); 2].map(|()| {
                let signer =
                    Cache::new(Metrics::default()).signer(Pair::from_pkcs8(algorithm, &der).unwrap());
                // A cached randomized signature of the same data must not be returned in place of the
                // deterministic one.
                signer.sign(b"data").unwrap();
                signer.sign_deterministically(b"data").unwrap()
            });
            assert_eq!(one, other, "{algorithm}");
        }
    }

    /// Uses the test vector of RFC 6979, appendix A.2.5.
    #[test]
    fn signatures_are_those_of_rfc_6979() {
        let scalar = hex::decode("c9afa9d845ba75166b5c215767b1d6934e50c3db36e89b127b8a622b120f6721").unwrap();
        assert_eq!(
            hex::encode(SigningKey::from_scalar(&scalar).unwrap().sign(b"sample").unwrap()),
            "efd48b2aacb6a8fd1140dd9cd45e81d69d2c877b56aaf991c34d0ea84eaf3716\
             f7cb1c942d657c41d436c7a1b6e29f65f3e900dbb9aff4064dc4ab2f843acda8"
        );
    }

    #[test]
    fn what_is_asked_for_stays_and_the_rest_is_bounded() {
        let metrics = Metrics::default();
        let cache = Cache::new(metrics.clone());
        let pair = Pair::generate(flashdns_core::dnssec::ALGORITHM).unwrap();
        let public = [vec![4], pair.public()].concat();
        let signer = cache.signer(pair);
        let often = signer.sign(b"often").unwrap();
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public);
        public.verify(b"often", &often).unwrap();
        for number in 0..3 * PARTS * MAX_SIGNATURES {
            let mut name = [0; 16];
            name[..8].copy_from_slice(&number.to_be_bytes());
            name[0] = u8::try_from(number % PARTS).unwrap();
            cache.keep(name, vec![0; 64]);
            if number % 1000 == 0 {
                // ECDSA signing is randomized, so equal bytes prove a cache hit.
                assert_eq!(signer.sign(b"often").unwrap(), often);
            }
        }
        assert_eq!(metrics.signatures_made.get(), 1);
        let held: usize = cache
            .parts
            .iter()
            .map(|part| {
                let (newer, older) = &*part.lock().unwrap();
                newer.len() + older.len()
            })
            .sum();
        assert!(held <= 2 * PARTS * MAX_SIGNATURES, "{held}");
    }
}
