//! DNSSEC (RFC 4033 to 4035): which zones are signed, with which keys, and the signatures themselves.
//!
//! ```text
//!   Snapshot ── zones ──> Zone (keys; or broken: nothing is signed, and so nothing is answered)
//!   record set ── canonical form ── data ── Signer::sign ──> RRSIG
//! ```
//! A zone's signatures are made ahead and kept (`crate::render`, `kept`). What depends on the query, such as a compact denial,
//! and what has just changed is signed online.
//!
//! It does not know private keys ([`Signer`] has them), the clock, or how long keys live ([`roll`] does).

pub mod algorithm;
pub(crate) mod canonical;
pub(crate) mod chain;
mod covering;
pub(crate) mod denial;
mod kept;
pub mod keys;
pub mod nsec3;
pub(crate) mod presigned;
pub mod roll;

use std::{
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
/// Bytes of its signatures.
pub const SIGNATURE: usize = 64;
/// An online signature, and a share of the kept ones, is replaced this often, in seconds.
pub const PERIOD_S: u64 = 86_400;
/// Signatures are good this long at least, in seconds.
pub const LEFT_S: u64 = 7 * 86_400;
/// Signatures are good from this long ago at least, for validators whose clock is behind, in seconds.
pub const BEHIND_S: u64 = 3600;
/// Longest that a validator may hold a signature, in seconds: resolvers cap TTLs at seven days (RFC 8767, 4).
pub const VALIDITY_S: u64 = LEFT_S + PERIOD_S;
/// Time to live of DNSKEY, CDS and CDNSKEY, in seconds.
pub const KEY_TTL_S: u32 = 3600;

/// Makes signatures with one private key.
pub trait Signer: fmt::Debug + Send + Sync {
    /// The signature of some data, as in an RRSIG. `None`: it cannot be made; nothing is answered then.
    fn sign(&self, data: &[u8]) -> Option<Vec<u8>>;

    /// As [`Self::sign`], but the same bytes on every server and at every call. It may be slower.
    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>>;
}

/// The times of a signature, in seconds since 1970, and how it is made.
#[derive(Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) inception: u32,
    pub(crate) expiration: u32,
    pub(crate) is_deterministic: bool,
}

/// A key of a zone that signs.
#[derive(Clone, Debug)]
pub struct ZoneKey {
    /// Its DNSKEY's data.
    pub dnskey: Box<[u8]>,
    /// It signs the zone's keys.
    pub signs_keys: bool,
    /// It signs all else.
    pub signs_data: bool,
    /// What signs with it.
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

/// How a zone is signed.
#[derive(Clone, Debug)]
pub struct Zone {
    apex: DnsName,
    /// With the tag of each. None: the zone cannot be signed.
    keys: Vec<(u16, ZoneKey)>,
    /// Before this moment no clock can be right.
    pub(crate) made_s: u64,
    /// Identifies the zone's name and the keys that sign.
    pub(crate) fingerprint: u64,
    /// Queries get the records of the NSEC or NSEC3 chain.
    serves_chain: bool,
    /// DNSKEY, CDS, CDNSKEY and NSEC3PARAM.
    records: Vec<RrSet>,
    denial: Denial,
}

/// The zone ought to be signed, and cannot be.
#[derive(Debug)]
pub(crate) struct Unsignable;

impl Zone {
    /// A zone signed with these keys since `made_s`. `cds` are the keys that its parent shall refer to.
    ///
    /// # Errors
    /// [`RrSetError`] when there is no key.
    pub fn new(
        apex: DnsName,
        keys: Vec<ZoneKey>,
        made_s: u64,
        cds: &keys::Wanted,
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
            made_s,
            fingerprint: hasher.finish(),
            serves_chain: false,
            records,
            denial: Denial::Compact,
        })
    }

    /// The same zone with exactly these DNSKEY records. Not every published key signs here, and during an algorithm rollover
    /// not every key that signs is published.
    ///
    /// # Errors
    /// [`RrSetError`] when they are too many.
    pub fn with_dnskeys(mut self, dnskeys: &[Box<[u8]>]) -> Result<Self, RrSetError> {
        for set in self.records.iter_mut().filter(|set| set.rtype() == Rtype::DNSKEY) {
            *set = RrSet::new(Rtype::DNSKEY, KEY_TTL_S, dnskeys.to_vec())?;
        }
        Ok(self)
    }

    /// The same zone with another way to prove nonexistence.
    ///
    /// # Errors
    /// Never in practice: the parameters make a valid record.
    pub fn with_denial(mut self, denial: Denial) -> Result<Self, RrSetError> {
        self.records.retain(|set| set.rtype() != Rtype::NSEC3PARAM);
        if let Denial::Nsec3(params) = &denial {
            let set = RrSet::new(Rtype::NSEC3PARAM, 0, vec![params.rdata().into()])?;
            self.records.push(set);
        }
        self.denial = denial;
        Ok(self)
    }

    /// The same zone, answering with its NSEC or NSEC3 chain or not. The chain needs no online signatures, but it lets anyone
    /// list the zone's names or their hashes.
    #[must_use]
    pub fn with_chain(mut self, is_served: bool) -> Self {
        self.serves_chain = is_served && self.denial != Denial::Compact;
        self
    }

    pub(crate) fn denial(&self) -> &Denial {
        &self.denial
    }

    /// A zone that ought to be signed but cannot be: who asks for signatures gets an error.
    #[must_use]
    pub fn broken(apex: DnsName) -> Self {
        Self {
            apex,
            keys: Vec::new(),
            made_s: u64::MAX,
            fingerprint: 0,
            serves_chain: false,
            records: Vec::new(),
            denial: Denial::Compact,
        }
    }

    /// The zone's name.
    pub(crate) fn apex(&self) -> &DnsName {
        &self.apex
    }

    /// The records at the zone's top that belong to its keys.
    #[must_use]
    pub fn records(&self) -> &[RrSet] {
        &self.records
    }

    /// Whether signatures can be made at this time; a clock that stands before the keys were made is wrong.
    pub(crate) fn is_able(&self, now_s: u64) -> bool {
        self.keys.iter().any(|(_, key)| key.signs_data) && now_s.saturating_add(BEHIND_S) >= self.made_s
    }

    /// The data of the RRSIGs of a set: `owner` in any case, the whole set's data in any order.
    pub(crate) fn signatures<'d>(
        &self,
        owner: &[u8],
        rtype: Rtype,
        ttl_s: u32,
        rdatas: impl Iterator<Item = &'d [u8]>,
        now_s: u64,
    ) -> Result<Vec<Vec<u8>>, Unsignable> {
        if !self.is_able(now_s) {
            return Err(Unsignable);
        }
        let owner = owner.to_ascii_lowercase();
        let (inception, expiration) = window(&owner, rtype, now_s);
        let terms = Terms {
            inception,
            expiration,
            is_deterministic: false,
        };
        self.sign(&owner, rtype, ttl_s, rdatas, terms)
    }

    /// As [`Self::signatures`], for a lower-case `owner`.
    pub(crate) fn sign<'d>(
        &self,
        owner: &[u8],
        rtype: Rtype,
        ttl_s: u32,
        rdatas: impl Iterator<Item = &'d [u8]>,
        terms: Terms,
    ) -> Result<Vec<Vec<u8>>, Unsignable> {
        let set = canonical::set(owner, rtype, ttl_s, rdatas);
        let is_for_keys = matches!(rtype, Rtype::DNSKEY | Rtype::CDS | Rtype::CDNSKEY);
        let mut signatures = Vec::with_capacity(1);
        for (tag, key) in &self.keys {
            if !(if is_for_keys {
                key.signs_keys
            } else {
                key.signs_data
            }) {
                continue;
            }
            let mut rrsig = Vec::with_capacity(18 + self.apex.wire().len() + SIGNATURE);
            rrsig.extend(rtype.0.to_be_bytes());
            rrsig.extend([keys::algorithm(&key.dnskey), canonical::labels(owner)]);
            rrsig.extend(ttl_s.to_be_bytes());
            rrsig.extend(terms.expiration.to_be_bytes());
            rrsig.extend(terms.inception.to_be_bytes());
            rrsig.extend(tag.to_be_bytes());
            rrsig.extend_from_slice(self.apex.wire());
            let data = [&rrsig[..], &set].concat();
            let signature = if terms.is_deterministic {
                key.signer.sign_deterministically(&data)
            } else {
                key.signer.sign(&data)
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

/// FNV-1a: the same on every server, and in every version.
pub(crate) fn stable_hash<'b>(bytes: impl Iterator<Item = &'b u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Inception and expiration of a set's signatures that are made now (RFC 4034, 3.1.5: 32 bits that wrap).
fn window(owner: &[u8], rtype: Rtype, now_s: u64) -> (u32, u32) {
    let low = |time_s: u64| {
        let [.., a, b, c, d] = time_s.to_be_bytes();
        u32::from_be_bytes([a, b, c, d])
    };
    let hash = stable_hash(owner.iter().chain(&rtype.0.to_be_bytes()));
    let start_s = now_s.saturating_sub((now_s.wrapping_add(hash % PERIOD_S)) % PERIOD_S);
    (
        low(start_s.saturating_sub(BEHIND_S)),
        low(start_s.saturating_add(VALIDITY_S)),
    )
}

/// The zones that are signed, by their top in wire form.
pub(crate) type Zones = HashMap<Box<[u8]>, Zone>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_hold_for_a_week_and_do_not_all_end_together() {
        let mut ends = std::collections::BTreeSet::new();
        for number in 0..100_u8 {
            let owner = [1, number, 0];
            for now_s in [0, 1, 86_399, 86_400, 1_800_000_000, 1_800_043_210] {
                let (inception, expiration) = window(&owner, Rtype::A, now_s);
                let inception = u64::from(inception);
                let expiration = u64::from(expiration);
                assert!(
                    inception + BEHIND_S <= now_s || inception == 0,
                    "{inception} {now_s}"
                );
                assert!(expiration >= now_s + LEFT_S && expiration <= now_s + VALIDITY_S);
            }
            ends.insert(window(&owner, Rtype::A, 1_800_000_000).1);
        }
        assert!(ends.len() > 90, "{} different ends", ends.len());
    }
}
