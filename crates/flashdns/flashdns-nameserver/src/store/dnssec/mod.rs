//! The DNSSEC keys of signed zones, as stored in Chainfire.
//!
//! ```text
//! /flashdns/v1/dnssec/ZONE   JSON: keys with their phases, private parts sealed (StoredZone)
//! ```
//! A built-in zone has such an entry of its own. A project's primary zone embeds the same JSON in its head,
//! the entry that holds the zone's settings. A zone is signed if it has a key set.
//!
//! Private keys are *sealed*: encrypted with the seal key that all servers share. If a key set is unusable (a
//! different seal key, a newer version, corruption), queries with the DO bit get SERVFAIL, never an unsigned
//! answer.

mod algorithm;
mod export;
pub mod import;
pub mod pair;
pub mod presign;
pub mod rollover;
pub mod signature_files;
mod signature_saver;
mod signer;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use chainfire_client::{Client, Table};
use flashdns_core::{
    DnsName,
    dnssec::{
        self, ALGORITHM as DEFAULT_ALGORITHM, Denial,
        keys::{DsRequest, dnskey_with_algorithm, ds, tag},
        nsec3,
        roll::{Key, Keys, Phase, Role, Unsigning},
    },
    rr::RrSetError,
};
use hearth_seal::Sealer;
use hearth_service::format::{Format, VersionError};
use serde::{Deserialize, Serialize};

use crate::store::record;

use algorithm::StoredRollover;
use pair::DnssecKeyPair;
pub(crate) use signer::Cache;

/// Key prefix of the DNSSEC key sets in Chainfire.
pub(crate) const PREFIX: &str = "/flashdns/v1/dnssec/";
/// The version of [`StoredZone`] that is written. Version 1 is a subset of it.
const VERSION: u32 = 2;
const FORMAT: Format = Format::new("the DNSSEC key set", VERSION);
/// Maximum number of attempts to generate a key whose tag is unique in the zone.
const MAX_KEYGEN_ATTEMPTS: usize = 16;

/// Why a zone cannot be signed.
#[derive(Debug, thiserror::Error)]
pub enum DnssecError {
    #[error("the entry's key does not name a zone that is served here")]
    Zone,
    #[error("the value is not a valid DNSSEC key set")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("no seal key is configured; set `seal_key_file` to the same key as on the other servers")]
    NoSealKey,
    #[error("cannot decrypt the key {0}: wrong seal key, or the entry is corrupt")]
    Sealed(u16),
    #[error("the key {0} does not match its tag, or is not a key of its algorithm")]
    Key(u16),
    #[error("the zone needs exactly one active ZSK and at least one KSK, with distinct tags")]
    Unsound,
    #[error("the NSEC3 parameters are invalid")]
    Denial,
    #[error("cannot generate a key: no system randomness")]
    Randomness,
    #[error(transparent)]
    Record(#[from] RrSetError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredRole {
    Ksk,
    Zsk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredPhase {
    Published,
    Ready,
    Active,
    Retired,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredKey {
    tag: u16,
    role: StoredRole,
    phase: StoredPhase,
    /// When the key entered its phase, in Unix seconds.
    since_s: u64,
    /// The public key in DNSKEY format, hex-encoded.
    public: String,
    /// The sealed private key, hex-encoded. Empty for a key that is published but cannot sign.
    private: String,
    /// If this is set, the sealed key is in PKCS #8 format. `None` is the representation of format version 1:
    /// the algorithm is [`DEFAULT_ALGORITHM`] (ECDSA P-256), and the sealed key is a bare scalar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    algorithm: Option<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum StoredDenial {
    Nsec,
    /// The salt is hex-encoded.
    Nsec3 {
        iterations: u16,
        salt: String,
    },
}

/// Progress of turning off DNSSEC for a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredUnsigning {
    /// When the DS record was removed from the parent zone, in Unix seconds; `None` until then.
    #[serde(default)]
    ds_gone_s: Option<u64>,
}

/// The RDATA of a key's DNSKEY record and of its DS record.
type DnskeyAndDs = (Box<[u8]>, Box<[u8]>);

/// The stored key set and signing parameters of a zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredZone {
    version: u32,
    #[serde(rename = "made_s")]
    signed_since_s: u64,
    keys: Vec<StoredKey>,
    #[serde(default)]
    #[serde(rename = "leaving")]
    unsigning: Option<StoredUnsigning>,
    /// `None` selects compact denial of existence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    denial: Option<StoredDenial>,
    /// Set only during an algorithm rollover. Releases that do not know such rollovers then reject the
    /// record, instead of running the rollover's steps in the wrong order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    algorithm_rollover: Option<StoredRollover>,
}

/// Returns the table of key sets, keyed by zone name. Callers must [validate](StoredZone::validated) the
/// records that they read.
pub fn table(client: &Client) -> Table<StoredZone> {
    Table::new(client, PREFIX).versioned(FORMAT, "version")
}

pub fn key(zone: &DnsName) -> String {
    format!("{PREFIX}{zone}")
}

/// Returns the zone that a Chainfire key names. Only the canonical spelling is accepted.
pub(crate) fn parse_key(key: &[u8]) -> Option<DnsName> {
    let text = std::str::from_utf8(key).ok()?;
    let zone: DnsName = text.strip_prefix(PREFIX)?.parse().ok()?;
    let is_canonical = self::key(&zone) == text;
    is_canonical.then_some(zone)
}

/// Returns the purpose string that a private key is sealed with. It prevents the ciphertext from being moved
/// to another zone or key.
fn seal_purpose(zone: &DnsName, tag: u16) -> String {
    format!("flashdns dnssec {zone} {tag}")
}

impl StoredKey {
    fn role(&self) -> Role {
        match self.role {
            StoredRole::Ksk => Role::Ksk,
            StoredRole::Zsk => Role::Zsk,
        }
    }

    fn phase(&self) -> Phase {
        match self.phase {
            StoredPhase::Published => Phase::Published,
            StoredPhase::Ready => Phase::Ready,
            StoredPhase::Active => Phase::Active,
            StoredPhase::Retired => Phase::Retired,
        }
    }

    fn has_private_key(&self) -> bool {
        !self.private.is_empty()
    }

    /// Returns the RDATA of the key's DNSKEY record, after checking it against the stored tag.
    fn dnskey(&self) -> Result<Box<[u8]>, DnssecError> {
        let public = record::unhex(&self.public).ok_or(DnssecError::Key(self.tag))?;
        let is_ksk = self.role() == Role::Ksk;
        let dnskey = dnskey_with_algorithm(is_ksk, self.algorithm.unwrap_or(DEFAULT_ALGORITHM), &public);
        if tag(&dnskey) == self.tag {
            Ok(dnskey)
        } else {
            Err(DnssecError::Key(self.tag))
        }
    }

    /// Seals `secret`, the private key, whose format must match [`Self::algorithm`]. Without `secret`, the
    /// key can only be published.
    fn new(
        zone: &DnsName,
        role: Role,
        algorithm: Option<u8>,
        public: &[u8],
        secret: Option<&[u8]>,
        sealer: &Sealer,
    ) -> Result<Self, DnssecError> {
        let is_ksk = role == Role::Ksk;
        let dnskey = dnskey_with_algorithm(is_ksk, algorithm.unwrap_or(DEFAULT_ALGORITHM), public);
        let tag = tag(&dnskey);
        let sealed = match secret {
            Some(secret) => sealer
                .seal(seal_purpose(zone, tag).as_bytes(), secret)
                .ok_or(DnssecError::Randomness)?,
            None => Vec::new(),
        };
        Ok(Self {
            tag,
            role: match role {
                Role::Ksk => StoredRole::Ksk,
                Role::Zsk => StoredRole::Zsk,
            },
            phase: StoredPhase::Published,
            // A placeholder until `set_keys` or `import` sets the phase and its time.
            since_s: 0,
            public: record::hex(public),
            private: record::hex(&sealed),
            algorithm,
        })
    }

    fn generate(zone: &DnsName, role: Role, algorithm: u8, sealer: &Sealer) -> Result<Self, DnssecError> {
        let pair = DnssecKeyPair::generate(algorithm).ok_or(DnssecError::Randomness)?;
        // P-256 keys keep the representation of format version 1: a bare scalar and no algorithm field.
        if algorithm == DEFAULT_ALGORITHM {
            let scalar = pair.scalar().ok_or(DnssecError::Randomness)?;
            return Self::new(zone, role, None, &pair.public(), Some(&scalar), sealer);
        }
        let pkcs8 = pair.to_pkcs8().ok_or(DnssecError::Randomness)?;
        Self::new(zone, role, Some(algorithm), &pair.public(), Some(&pkcs8), sealer)
    }

    /// Unseals the private key and checks that it matches the public key.
    fn unseal(&self, zone: &DnsName, sealer: &Sealer) -> Result<DnssecKeyPair, DnssecError> {
        let sealed = record::unhex(&self.private).ok_or(DnssecError::Sealed(self.tag))?;
        let secret = sealer.open(seal_purpose(zone, self.tag).as_bytes(), &sealed);
        let secret = secret.ok_or(DnssecError::Sealed(self.tag))?;
        let public = record::unhex(&self.public).ok_or(DnssecError::Key(self.tag))?;
        let pair = match self.algorithm {
            Some(algorithm) => DnssecKeyPair::from_pkcs8(algorithm, &secret),
            None => {
                // The leading 4 marks an uncompressed point; the DNSKEY format omits it.
                let point = [&[4], &public[..]].concat();
                let pair = EcdsaKeyPair::from_private_key_and_public_key(
                    &ECDSA_P256_SHA256_FIXED_SIGNING,
                    &secret,
                    &point,
                );
                pair.ok().map(DnssecKeyPair::from)
            }
        };
        match pair {
            Some(pair) if *pair.public() == *public => Ok(pair),
            _ => Err(DnssecError::Key(self.tag)),
        }
    }
}

impl StoredZone {
    /// Returns the algorithm of the zone's keys. During an algorithm rollover, this is the new algorithm.
    pub fn algorithm(&self) -> u8 {
        self.keys
            .last()
            .and_then(|key| key.algorithm)
            .unwrap_or(DEFAULT_ALGORITHM)
    }

    pub fn has_algorithm(&self, algorithm: u8) -> bool {
        self.keys
            .iter()
            .any(|key| key.algorithm.unwrap_or(DEFAULT_ALGORITHM) == algorithm)
    }

    /// Returns when signing was enabled, in Unix seconds.
    pub fn signed_since_s(&self) -> u64 {
        self.signed_since_s
    }

    pub fn denial(&self) -> Result<Denial, DnssecError> {
        Ok(match &self.denial {
            None => Denial::Compact,
            Some(StoredDenial::Nsec) => Denial::Nsec,
            Some(StoredDenial::Nsec3 { iterations, salt }) => {
                let params = record::unhex(salt).and_then(|salt| nsec3::Params::new(*iterations, &salt));
                Denial::Nsec3(params.ok_or(DnssecError::Denial)?)
            }
        })
    }

    pub fn set_denial(&mut self, denial: &Denial) {
        self.denial = match denial {
            Denial::Compact => None,
            Denial::Nsec => Some(StoredDenial::Nsec),
            Denial::Nsec3(params) => Some(StoredDenial::Nsec3 {
                iterations: params.iterations(),
                salt: record::hex(params.salt()),
            }),
        };
        self.version = VERSION;
    }

    /// Generates a key whose tag is unique in the zone, and returns the tag.
    pub fn generate_key(&mut self, zone: &DnsName, role: Role, sealer: &Sealer) -> Result<u16, DnssecError> {
        self.generate_key_with(zone, role, self.algorithm(), sealer)
    }

    /// Like [`Self::generate_key`], but with an explicit algorithm.
    pub fn generate_key_with(
        &mut self,
        zone: &DnsName,
        role: Role,
        algorithm: u8,
        sealer: &Sealer,
    ) -> Result<u16, DnssecError> {
        for _ in 0..MAX_KEYGEN_ATTEMPTS {
            let new_key = StoredKey::generate(zone, role, algorithm, sealer)?;
            if self.keys.iter().all(|key| key.tag != new_key.tag) {
                let tag = new_key.tag;
                self.keys.push(new_key);
                return Ok(tag);
            }
        }
        Err(DnssecError::Randomness)
    }

    pub fn parse(value: &[u8]) -> Result<Self, DnssecError> {
        FORMAT.check_json("", "version", value)?;
        serde_json::from_slice::<Self>(value)?.validated()
    }

    /// Checks the invariants that decoding does not.
    pub fn validated(self) -> Result<Self, DnssecError> {
        if self.keys().is_valid() {
            Ok(self)
        } else {
            Err(DnssecError::Unsound)
        }
    }

    /// Encodes the record as a Chainfire value.
    pub fn value(&self) -> Result<Vec<u8>, DnssecError> {
        Ok(serde_json::to_vec(self)?)
    }

    /// Returns the rollover state of the keys.
    pub fn keys(&self) -> Keys {
        let to_key = |key: &StoredKey| Key {
            tag: key.tag,
            role: key.role(),
            phase: key.phase(),
            since_s: key.since_s,
        };
        Keys {
            keys: self.keys.iter().map(to_key).collect(),
            algorithm: self.algorithm_rollover.map(|stored| stored.0),
            unsigning: self.unsigning.map(|unsigning| match unsigning.ds_gone_s {
                None => Unsigning::Requested,
                Some(since_s) => Unsigning::DsRemoved { since_s },
            }),
        }
    }

    /// Stores a new rollover state, and removes the keys that it no longer contains.
    pub fn set_keys(&mut self, state: &Keys) {
        let find = |tag| state.keys.iter().find(|key| key.tag == tag);
        self.keys.retain(|key| find(key.tag).is_some());
        for stored in &mut self.keys {
            if let Some(key) = find(stored.tag) {
                stored.since_s = key.since_s;
                stored.phase = match key.phase {
                    Phase::Published => StoredPhase::Published,
                    Phase::Ready => StoredPhase::Ready,
                    Phase::Active => StoredPhase::Active,
                    Phase::Retired => StoredPhase::Retired,
                };
            }
        }
        self.algorithm_rollover = state.algorithm.map(StoredRollover);
        self.unsigning = state.unsigning.map(|unsigning| StoredUnsigning {
            ds_gone_s: match unsigning {
                Unsigning::Requested => None,
                Unsigning::DsRemoved { since_s } => Some(since_s),
            },
        });
        self.version = VERSION;
    }

    /// Returns the RDATA of a key's DNSKEY record, and of the DS record that the parent zone needs for it.
    pub fn dnskey_and_ds(&self, zone: &DnsName, tag: u16) -> Result<DnskeyAndDs, DnssecError> {
        let key = self.keys.iter().find(|key| key.tag == tag);
        let dnskey = key.ok_or(DnssecError::Key(tag))?.dnskey()?;
        let ds = ds(zone, &dnskey);
        Ok((dnskey, ds))
    }

    /// Unseals the keys and builds the zone's signing configuration.
    pub fn signing_config(
        &self,
        zone: &DnsName,
        sealer: Option<&Sealer>,
        cache: &Cache,
    ) -> Result<dnssec::Zone, DnssecError> {
        let sealer = sealer.ok_or(DnssecError::NoSealKey)?;
        let state = self.keys();
        let mut signing_keys = Vec::with_capacity(self.keys.len());
        let mut published = Vec::new();
        for (stored, key) in self.keys.iter().zip(&state.keys) {
            if state.is_published(key) {
                published.push(stored.dnskey()?);
            }
            // A key that was imported without its private part is published, but cannot sign.
            if !stored.has_private_key() {
                continue;
            }
            signing_keys.push(dnssec::ZoneKey {
                dnskey: stored.dnskey()?,
                signs_keys: key.role == Role::Ksk && state.is_published(key),
                signs_data: state.is_data_signer(key),
                signer: cache.signer(stored.unseal(zone, sealer)?),
            });
        }

        // The zone's CDS records tell the parent which DS records it should have.
        let desired_ds = match state.requested_ds_tags() {
            None => DsRequest::Unpublished,
            Some(tags) if tags.is_empty() => DsRequest::Delete,
            Some(tags) => {
                let keys = self.keys.iter().filter(|key| tags.contains(&key.tag));
                DsRequest::Keys(keys.map(StoredKey::dnskey).collect::<Result<_, _>>()?)
            }
        };
        let config = dnssec::Zone::new(zone.clone(), signing_keys, self.signed_since_s, &desired_ds)?;
        let config = config.with_dnskeys(&published)?;
        Ok(config.with_denial(self.denial()?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let error = StoredZone::parse(br#"{"version":3}"#).err().unwrap();
        assert!(error.to_string().contains("has format version 3"), "{error}");
    }
}
