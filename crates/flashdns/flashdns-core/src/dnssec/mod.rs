//! DNSSEC signing (RFC 4033 to 4035): the signed zones, their keys, and the creation of signatures.
//!
//! A [`Zone`] holds the keys of one zone. To sign a record set, it encodes the set in canonical form, passes
//! the bytes to each key's [`Signer`], and builds RRSIG records from the results.
//!
//! A zone's signatures are computed in advance and cached (see `crate::render` and `precomputed`). Records
//! that depend on the query, such as a compact denial, and records that have just changed are signed online,
//! that is, while the query is answered.
//!
//! This module has no access to private keys, which are behind [`Signer`], or to a clock. Key lifetimes are
//! handled in [`roll`].

pub mod algorithm;
pub(crate) mod canonical;
pub(crate) mod chain;
mod covering;
pub(crate) mod denial;
pub mod keys;
mod links;
pub mod nsec3;
mod precomputed;
pub(crate) mod presigned;
pub mod roll;

use std::{
    borrow::Borrow,
    collections::HashMap,
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use crate::{
    name::DnsName,
    rr::{RrSet, RrSetError, Rtype},
};

/// The algorithm of new zones: ECDSA Curve P-256 with SHA-256 (RFC 6605).
pub const ALGORITHM: u8 = 13;
/// Length of a signature of that algorithm, in bytes.
pub const SIGNATURE_LEN: usize = 64;
/// The interval at which signatures are renewed, in seconds. Each period renews all online signatures, but
/// only a part of the precomputed signatures.
pub const RESIGN_PERIOD_S: u64 = 86_400;
/// Minimum remaining validity of a served signature, in seconds.
pub const MIN_REMAINING_VALIDITY_S: u64 = 7 * 86_400;
/// Minimum backdating of a signature's inception, in seconds, for validators whose clock is behind.
pub const INCEPTION_OFFSET_S: u64 = 3600;
/// Maximum remaining validity of an online signature, in seconds. It also bounds how long a validator caches
/// any other signature, because resolvers cap TTLs at seven days (RFC 8767, 4).
pub const VALIDITY_S: u64 = MIN_REMAINING_VALIDITY_S + RESIGN_PERIOD_S;
/// Time to live of DNSKEY, CDS and CDNSKEY, in seconds.
pub const KEY_TTL_S: u32 = 3600;
/// Length of the fields of an RRSIG that precede the signer's name, in bytes.
const RRSIG_FIXED_FIELDS_LEN: usize = 18;

/// Creates signatures with one private key.
pub trait Signer: fmt::Debug + Send + Sync {
    /// Returns the signature of `data` in the format of an RRSIG. Returns `None` if signing fails, which
    /// makes the query fail.
    fn sign(&self, data: &[u8]) -> Option<Vec<u8>>;

    /// Returns the signature of `data` if [`Self::sign`] has made it recently. It never computes one.
    fn find_cached(&self, data: &[u8]) -> Option<Vec<u8>>;

    /// Like [`Self::sign`], but returns the same bytes on every server and on every call. It may be slower.
    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>>;
}

/// Which method of a [`Signer`] provides a signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignatureMethod {
    Cached,
    Fastest,
    Deterministic,
}

/// The validity period of a signature in Unix seconds, and how it is made.
#[derive(Clone, Copy)]
pub(crate) struct SignatureParams {
    pub(crate) inception: u32,
    pub(crate) expiration: u32,
    pub(crate) method: SignatureMethod,
}

/// A signing key of a zone.
#[derive(Clone, Debug)]
pub struct ZoneKey {
    /// The RDATA of the key's DNSKEY record.
    pub dnskey: Box<[u8]>,
    /// Whether the key signs the DNSKEY, CDS and CDNSKEY sets.
    pub signs_keys: bool,
    /// Whether the key signs all other record sets.
    pub signs_data: bool,
    /// The signer that holds the private key.
    pub signer: Arc<dyn Signer>,
}

/// How a zone proves that a name does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Denial {
    /// One NSEC record at the name itself, and NOERROR (RFC 9824).
    #[default]
    Compact,
    /// NSEC records, and NXDOMAIN.
    Nsec,
    /// NSEC3 records, and NXDOMAIN.
    Nsec3(nsec3::Params),
}

/// The signing configuration of a zone.
#[derive(Clone, Debug)]
pub struct Zone {
    apex: DnsName,
    /// The keys with their tags. Empty if the zone cannot be signed.
    keys: Vec<(u16, ZoneKey)>,
    /// When the keys were created, in Unix seconds. A clock that shows an earlier time is wrong.
    pub(crate) keys_created_s: u64,
    /// A hash of the zone's name and its signing keys.
    pub(crate) fingerprint: u64,
    /// Whether denials use the precomputed NSEC or NSEC3 chain.
    pub(crate) serves_chain: bool,
    /// DNSKEY, CDS, CDNSKEY and NSEC3PARAM.
    records: Vec<RrSet>,
    denial: Denial,
}

/// Error: the zone must be signed, but no signature can be created.
#[derive(Debug)]
pub(crate) struct Unsignable;

impl Zone {
    /// Creates a zone that is signed with `keys`, which were created at `keys_created_s`. `cds` selects the
    /// CDS and CDNSKEY records.
    ///
    /// # Errors
    /// Fails if there is no key.
    pub fn new(
        apex: DnsName,
        keys: Vec<ZoneKey>,
        keys_created_s: u64,
        cds: &keys::DsRequest,
    ) -> Result<Self, RrSetError> {
        let dnskeys = keys.iter().map(|key| key.dnskey.clone()).collect();
        let mut records = vec![RrSet::new(Rtype::DNSKEY, KEY_TTL_S, dnskeys)?];
        records.extend(cds.records(&apex)?);
        let mut hasher = DefaultHasher::new();
        for key in keys.iter().filter(|key| key.signs_keys || key.signs_data) {
            (&apex, &key.dnskey, key.signs_keys, key.signs_data).hash(&mut hasher);
        }
        let tagged = keys.into_iter().map(|key| (keys::tag(&key.dnskey), key));
        Ok(Self {
            apex,
            keys: tagged.collect(),
            keys_created_s,
            fingerprint: hasher.finish(),
            serves_chain: false,
            records,
            denial: Denial::Compact,
        })
    }

    /// Replaces the published DNSKEY records. They can differ from the signing keys: not every published key
    /// signs here, and during an algorithm rollover not every signing key is published.
    ///
    /// # Errors
    /// Fails if the set is too large.
    pub fn with_dnskeys(mut self, dnskeys: &[Box<[u8]>]) -> Result<Self, RrSetError> {
        for set in self.records.iter_mut().filter(|set| set.rtype() == Rtype::DNSKEY) {
            *set = RrSet::new(Rtype::DNSKEY, KEY_TTL_S, dnskeys.to_vec())?;
        }
        Ok(self)
    }

    /// Sets how the zone proves nonexistence.
    ///
    /// # Errors
    /// Never fails in practice, because NSEC3 parameters always form a valid record.
    pub fn with_denial(mut self, denial: Denial) -> Result<Self, RrSetError> {
        self.records.retain(|set| set.rtype() != Rtype::NSEC3PARAM);
        if let Denial::Nsec3(params) = &denial {
            let set = RrSet::new(Rtype::NSEC3PARAM, 0, vec![params.rdata().into()])?;
            self.records.push(set);
        }
        self.denial = denial;
        Ok(self)
    }

    /// Sets whether denials use the zone's NSEC or NSEC3 chain. The chain needs no online signatures, but it
    /// lets anyone list the zone's names or their hashes.
    #[must_use]
    pub fn with_chain(mut self, is_served: bool) -> Self {
        self.serves_chain = is_served && self.denial != Denial::Compact;
        self
    }

    pub(crate) fn denial(&self) -> &Denial {
        &self.denial
    }

    /// Creates a zone that must be signed but has no usable keys. Queries that need signatures get an error.
    #[must_use]
    pub fn broken(apex: DnsName) -> Self {
        Self {
            apex,
            keys: Vec::new(),
            keys_created_s: u64::MAX,
            fingerprint: 0,
            serves_chain: false,
            records: Vec::new(),
            denial: Denial::Compact,
        }
    }

    pub(crate) fn apex(&self) -> &DnsName {
        &self.apex
    }

    /// Returns the DNSSEC records to publish at the apex.
    #[must_use]
    pub fn records(&self) -> &[RrSet] {
        &self.records
    }

    /// Whether signatures can be created at `now_s`. A time before the keys were created means that the clock
    /// is wrong.
    pub(crate) fn can_sign(&self, now_s: u64) -> bool {
        self.keys.iter().any(|(_, key)| key.signs_data)
            && now_s.saturating_add(INCEPTION_OFFSET_S) >= self.keys_created_s
    }

    /// Signs a set online and returns the RDATA of its RRSIGs. `owner` may be in any case. `rdatas` must be
    /// the whole set, in any order.
    pub(crate) fn signatures<'d>(
        &self,
        owner: &[u8],
        rtype: Rtype,
        ttl_s: u32,
        rdatas: impl Iterator<Item = &'d [u8]>,
        now_s: u64,
        method: SignatureMethod,
    ) -> Result<Vec<Vec<u8>>, Unsignable> {
        if !self.can_sign(now_s) {
            return Err(Unsignable);
        }
        let owner = owner.to_ascii_lowercase();
        let (inception, expiration) = validity_window(&owner, rtype, now_s);
        let params = SignatureParams {
            inception,
            expiration,
            method,
        };
        self.sign(&owner, rtype, ttl_s, rdatas, params)
    }

    /// Like [`Self::signatures`], for a lower-case `owner` and an explicit validity period.
    pub(crate) fn sign<'d>(
        &self,
        owner: &[u8],
        rtype: Rtype,
        ttl_s: u32,
        rdatas: impl Iterator<Item = &'d [u8]>,
        params: SignatureParams,
    ) -> Result<Vec<Vec<u8>>, Unsignable> {
        let set = canonical::encode_set(owner, rtype, ttl_s, rdatas);
        let is_key_set = matches!(rtype, Rtype::DNSKEY | Rtype::CDS | Rtype::CDNSKEY);
        let mut signatures = Vec::with_capacity(1);
        for (tag, key) in &self.keys {
            let signs_this_set = if is_key_set {
                key.signs_keys
            } else {
                key.signs_data
            };
            if !signs_this_set {
                continue;
            }

            // The signature covers the other fields of the RRSIG, followed by the set (RFC 4034, 3.1.8.1).
            let mut rrsig =
                Vec::with_capacity(RRSIG_FIXED_FIELDS_LEN + self.apex.wire().len() + SIGNATURE_LEN);
            rrsig.extend(rtype.0.to_be_bytes());
            rrsig.extend([keys::algorithm(&key.dnskey), canonical::label_count(owner)]);
            rrsig.extend(ttl_s.to_be_bytes());
            rrsig.extend(params.expiration.to_be_bytes());
            rrsig.extend(params.inception.to_be_bytes());
            rrsig.extend(tag.to_be_bytes());
            rrsig.extend_from_slice(self.apex.wire());
            let data = [&rrsig[..], &set].concat();
            let signature = match params.method {
                SignatureMethod::Cached => key.signer.find_cached(&data),
                SignatureMethod::Fastest => key.signer.sign(&data),
                SignatureMethod::Deterministic => key.signer.sign_deterministically(&data),
            };
            rrsig.extend(signature.ok_or(Unsignable)?);
            signatures.push(rrsig);
        }
        if signatures.is_empty() {
            return Err(Unsignable);
        }
        Ok(signatures)
    }
}

/// FNV-1a hash, which gives the same result on every server and in every version.
pub(crate) fn stable_hash(bytes: impl Iterator<Item = impl Borrow<u8>>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte.borrow())).wrapping_mul(0x100_0000_01b3)
    })
}

/// Returns the inception and expiration for a set's signatures, as 32-bit values that wrap (RFC 4034, 3.1.5).
///
/// Both advance once per [`RESIGN_PERIOD_S`], at a time that is derived from the name and type, so that the
/// signatures of a zone do not all expire together.
fn validity_window(owner: &[u8], rtype: Rtype, now_s: u64) -> (u32, u32) {
    let low_32_bits = |time_s: u64| {
        let [.., a, b, c, d] = time_s.to_be_bytes();
        u32::from_be_bytes([a, b, c, d])
    };
    let hash = stable_hash(owner.iter().chain(&rtype.0.to_be_bytes()));
    let stagger_s = hash % RESIGN_PERIOD_S;
    let time_in_period_s = now_s.wrapping_add(stagger_s) % RESIGN_PERIOD_S;
    let start_s = now_s.saturating_sub(time_in_period_s);
    (
        low_32_bits(start_s.saturating_sub(INCEPTION_OFFSET_S)),
        low_32_bits(start_s.saturating_add(VALIDITY_S)),
    )
}

/// The signed zones, by apex in wire form.
pub(crate) type Zones = HashMap<Box<[u8]>, Zone>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_last_a_week_and_expirations_are_staggered() {
        let mut expirations = std::collections::BTreeSet::new();
        for number in 0..100_u8 {
            let owner = [1, number, 0];
            for now_s in [0, 1, 86_399, 86_400, 1_800_000_000, 1_800_043_210] {
                let (inception, expiration) = validity_window(&owner, Rtype::A, now_s);
                let inception = u64::from(inception);
                let expiration = u64::from(expiration);
                assert!(
                    inception + INCEPTION_OFFSET_S <= now_s || inception == 0,
                    "{inception} {now_s}"
                );
                assert!(expiration >= now_s + MIN_REMAINING_VALIDITY_S && expiration <= now_s + VALIDITY_S);
            }
            let (_, expiration) = validity_window(&owner, Rtype::A, 1_800_000_000);
            expirations.insert(expiration);
        }
        assert!(
            expirations.len() > 90,
            "{} distinct expirations",
            expirations.len()
        );
    }
}
