//! Importing DNSSEC keys and choosing the proof of nonexistence: wire types and calls.

use hearth_service::rest::RestError;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    DnsClient,
    types::{KeyRole, SigningKey},
    zones::path,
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
}

impl Denial {
    /// A mode without salt and extra iterations.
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
    /// The DNSKEY record, or only its data. It gives the key's role and algorithm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dnskey: Option<String>,
    /// The role of a key without `dnskey`. A combined signing key is a KSK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub role: Option<KeyRole>,
}

impl ImportedKey {
    /// A private key with its role.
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
    /// An import of these keys.
    #[must_use]
    pub fn new(keys: Vec<ImportedKey>) -> Self {
        Self { keys }
    }
}

impl DnsClient {
    /// Adds keys to a zone, and starts signing it if it is not signed.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn import_keys(&self, zone: &str, keys: &ImportKeys) -> Result<DnssecStatus, RestError> {
        let request = self
            .rest
            .request(Method::POST, &format!("{}/dnssec/keys", path(zone)));
        self.rest.json(request.json(keys)).await
    }

    /// The DNSSEC state of a signed zone.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn dnssec_status(&self, zone: &str) -> Result<DnssecStatus, RestError> {
        let request = self.rest.request(Method::GET, &format!("{}/dnssec", path(zone)));
        self.rest.json(request).await
    }

    /// Chooses how a signed zone proves that a name does not exist.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn set_denial(&self, zone: &str, denial: &Denial) -> Result<DnssecStatus, RestError> {
        let request = self
            .rest
            .request(Method::PUT, &format!("{}/dnssec/denial", path(zone)));
        self.rest.json(request.json(denial)).await
    }
}
