//! Wire types and client calls for DNSSEC: key import and export, algorithm rollover and denial of existence.

use hearth_service::rest::RestError;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    DnsClient,
    types::{KeyRole, SigningKey},
    zones::zone_path,
};

/// The kind of records that prove that a name does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DenialMode {
    /// One NSEC record and the response code NOERROR (RFC 9824).
    #[default]
    Compact,
    /// NSEC records and NXDOMAIN.
    Nsec,
    /// NSEC3 records and NXDOMAIN.
    Nsec3,
}

/// How a signed zone proves that a name does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Denial {
    /// The kind of records.
    pub mode: DenialMode,
    /// Extra iterations of the NSEC3 hash. RFC 9276 recommends the default, 0.
    #[serde(default)]
    #[schema(maximum = 150)]
    pub iterations: u16,
    /// The NSEC3 salt in hexadecimal. RFC 9276 recommends the default, none.
    #[serde(default)]
    #[schema(max_length = 510)]
    pub salt: String,
    /// Answer with the zone's NSEC or NSEC3 chain instead of records that are signed for each query. That is
    /// faster, but lets anyone list the zone's names, or with NSEC3 their hashes. Only for primary zones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub chain: bool,
}

impl Denial {
    /// Creates settings for `mode` with no salt and no extra iterations.
    #[must_use]
    pub fn new(mode: DenialMode) -> Self {
        Self {
            mode,
            ..Self::default()
        }
    }
}

/// The DNSSEC state of a signed zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = SignedZone)]
#[non_exhaustive]
pub struct DnssecStatus {
    /// Name of the zone, with the trailing dot.
    pub zone: String,
    /// The zone's keys, oldest first.
    pub keys: Vec<SigningKey>,
    /// The DS records that the parent zone should have now, in zone file format. Empty if no change is needed there.
    pub ds: Vec<String>,
    /// True while the zone is being unsigned: its DS must be removed from the parent zone.
    pub leaving: bool,
    /// How the zone proves that a name does not exist.
    #[serde(default)]
    pub denial: Denial,
    /// The algorithm rollover, while one is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub algorithm_rollover: Option<AlgorithmRollover>,
}

/// A signature algorithm. New RSA keys have 2048 bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = DnssecAlgorithm)]
#[non_exhaustive]
pub enum Algorithm {
    /// Algorithm 8.
    RsaSha256 = 8,
    /// Algorithm 10.
    RsaSha512 = 10,
    /// Algorithm 13.
    #[default]
    EcdsaP256Sha256 = 13,
    /// Algorithm 14.
    EcdsaP384Sha384 = 14,
    /// Algorithm 15.
    Ed25519 = 15,
}

impl Algorithm {
    /// All algorithms that FlashDNS can sign with.
    pub const ALL: &[Self] = &[
        Self::RsaSha256,
        Self::RsaSha512,
        Self::EcdsaP256Sha256,
        Self::EcdsaP384Sha384,
        Self::Ed25519,
    ];

    /// Returns the algorithm number used in DNSKEY and DS records.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Looks up an algorithm by its number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|algorithm| algorithm.number() == number)
    }

    /// Returns the algorithm's mnemonic in lower case.
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}").to_ascii_lowercase()
    }
}

/// Parameters for changing a zone's algorithm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SetAlgorithm {
    /// The new algorithm.
    pub algorithm: Algorithm,
}

/// The stage of an algorithm rollover (RFC 6781, 4.1.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RolloverStage {
    /// Both algorithms sign; the new keys are not in the DNSKEY set yet.
    #[default]
    NewSignatures,
    /// All keys are in the DNSKEY set. The DS in the parent zone is replaced in this stage.
    NewKeys,
    /// Both algorithms sign; the old keys have been removed from the DNSKEY set.
    OldSignatures,
}

/// An algorithm rollover in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AlgorithmRollover {
    /// The new algorithm.
    pub algorithm: Algorithm,
    /// The current stage.
    pub stage: RolloverStage,
    /// When the next step is due, in Unix seconds. Absent while the new DS record is waiting to be confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_s: Option<u64>,
}

/// A DNSSEC key in BIND's file formats.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ExportedKey {
    /// The key tag.
    pub tag: u16,
    /// The algorithm's number.
    pub algorithm: u8,
    /// The `.key` file: the DNSKEY record.
    pub dnskey: String,
    /// The `.private` file. Absent for a key that was imported without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_key: Option<String>,
}

impl std::fmt::Debug for ExportedKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExportedKey")
            .field("dnskey", &self.dnskey)
            .finish_non_exhaustive()
    }
}

/// All keys of a signed zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ExportedKeys {
    /// Name of the zone, with the trailing dot.
    pub zone: String,
    /// The zone's keys, oldest first.
    pub keys: Vec<ExportedKey>,
}

/// A DNSSEC key from another server.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ImportedKey {
    /// The private key: a `.private` file of BIND or PowerDNS, or a PKCS #8 PEM file of Knot. Without it the key is only
    /// published, until signatures made with it have expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_key: Option<String>,
    /// The DNSKEY record, or only its data. It determines the key's role and algorithm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dnskey: Option<String>,
    /// The role of a key without `dnskey`. A combined signing key is a KSK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub role: Option<KeyRole>,
}

impl ImportedKey {
    /// Creates a key from a private key and its role.
    #[must_use]
    pub fn new(private_key: impl Into<String>, role: KeyRole) -> Self {
        Self {
            private_key: Some(private_key.into()),
            dnskey: None,
            role: Some(role),
        }
    }
}

impl std::fmt::Debug for ImportedKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportedKey")
            .field("dnskey", &self.dnskey)
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// Parameters for importing DNSSEC keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ImportKeys {
    /// The keys. A zone that is not signed yet needs a KSK among them.
    #[schema(min_items = 1, max_items = 16)]
    pub keys: Vec<ImportedKey>,
}

impl ImportKeys {
    #[must_use]
    pub fn new(keys: Vec<ImportedKey>) -> Self {
        Self { keys }
    }
}

impl DnsClient {
    /// Starts an algorithm rollover, unless the zone already uses this algorithm or is changing to it.
    pub async fn set_algorithm(&self, zone: &str, algorithm: Algorithm) -> Result<DnssecStatus, RestError> {
        let path = format!("{}/dnssec/algorithm", zone_path(zone));
        let request = self.rest.request(Method::PUT, &path);
        self.rest.json(request.json(&SetAlgorithm { algorithm })).await
    }

    /// Exports a zone's keys, including the private keys.
    pub async fn export_keys(&self, zone: &str) -> Result<ExportedKeys, RestError> {
        let path = format!("{}/dnssec/export", zone_path(zone));
        let request = self.rest.request(Method::POST, &path);
        self.rest.json(request).await
    }

    /// Adds keys to a zone, and starts signing the zone if it is unsigned.
    pub async fn import_keys(&self, zone: &str, keys: &ImportKeys) -> Result<DnssecStatus, RestError> {
        let path = format!("{}/dnssec/keys", zone_path(zone));
        let request = self.rest.request(Method::POST, &path);
        self.rest.json(request.json(keys)).await
    }

    /// Returns the DNSSEC state of a signed zone.
    pub async fn dnssec_status(&self, zone: &str) -> Result<DnssecStatus, RestError> {
        let path = format!("{}/dnssec", zone_path(zone));
        let request = self.rest.request(Method::GET, &path);
        self.rest.json(request).await
    }

    /// Sets how a signed zone proves that a name does not exist.
    pub async fn set_denial(&self, zone: &str, denial: &Denial) -> Result<DnssecStatus, RestError> {
        let path = format!("{}/dnssec/denial", zone_path(zone));
        let request = self.rest.request(Method::PUT, &path);
        self.rest.json(request.json(denial)).await
    }
}
