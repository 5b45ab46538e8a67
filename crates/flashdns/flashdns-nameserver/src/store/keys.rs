//! TSIG keys: their stored form, and the in-memory keyring.
//!
//! ```text
//! /flashdns/v1/keys/NAME   JSON: algorithm, sealed secret, owner, whether it may transfer zones (StoredKey)
//! ```
//! The secret is *sealed*: encrypted with the seal key that all servers share.
//!
//! A key has the permissions of the principal that created it, within its own limits (see `key_scope`) and
//! those of its *source*, the credential that it was created with (see `key_source`).

use std::{collections::HashMap, sync::Arc, time::Duration};

use aws_lc_rs::{
    constant_time::verify_slices_are_equal,
    digest::{SHA256, digest},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flashdns_core::{DnsName, tsig};
use hearth_seal::Sealer;
use hearth_service::format::{Format, VersionError};
use iam_client::{Delegation, Subject};
use serde::{Deserialize, Serialize};

use crate::store::{
    key_scope::KeyScope,
    record::{self, RecordError},
};

/// The Chainfire key prefix of TSIG keys.
pub(crate) const PREFIX: &str = "/flashdns/v1/keys/";
/// Time limit for a request that is authenticated with a TSIG key.
pub const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// The version of [`StoredKey`] that is written. Version 1 is a subset of it.
const VERSION: u32 = 2;
const FORMAT: Format = Format::new("the TSIG key", VERSION);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredKey {
    version: u32,
    algorithm: String,
    /// The sealed secret, hex-encoded.
    secret: String,
    owner: Subject,
    owner_name: String,
    #[serde(default)]
    transfer: bool,
    #[serde(default, skip_serializing_if = "KeyScope::is_unlimited")]
    scope: KeyScope,
}

/// A decrypted TSIG key with its owner and limits.
#[derive(Clone, Debug)]
pub struct KnownKey {
    pub key: Arc<tsig::Key>,
    pub algorithm: tsig::Algorithm,
    pub owner: Subject,
    pub owner_name: String,
    /// Whether the key may transfer zones.
    pub may_transfer: bool,
    pub scope: Arc<KeyScope>,
    /// Distinguishes this key from earlier and later keys with the same name.
    pub id: String,
    /// The limits inherited from the credential that created the key. `None` if no source is recorded, as for
    /// a key created by an earlier release.
    pub delegation: Option<Arc<Delegation>>,
    /// The key grants nothing, because its source is unreadable or was another TSIG key that has been
    /// deleted.
    pub(crate) is_orphaned: bool,
    /// SHA-256 of the secret.
    digest: [u8; 32],
}

impl KnownKey {
    /// Returns whether `candidate` is the key's secret in base64. The comparison takes constant time.
    pub fn matches_secret(&self, candidate: &str) -> bool {
        let Ok(secret) = STANDARD.decode(candidate) else {
            return false;
        };
        let candidate_digest = digest(&SHA256, &secret);
        verify_slices_are_equal(candidate_digest.as_ref(), &self.digest).is_ok()
    }
}

/// All keys by name.
pub type Keyring = HashMap<DnsName, KnownKey>;

/// An error while parsing or decrypting a stored key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("the key name is not in canonical form")]
    Name,
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("the value is not a stored key")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("unknown algorithm `{0}`")]
    Algorithm(String),
    #[error("there is no seal key; set `seal_key_file`")]
    NoSealKey,
    #[error("cannot decrypt the secret: wrong seal key, or the record is corrupt")]
    Sealed,
}

/// Returns the Chainfire key under which the TSIG key `name` is stored.
pub fn key(name: &DnsName) -> String {
    format!("{PREFIX}{name}")
}

/// Returns the context that a secret is sealed with. It includes the key's name, so a sealed secret cannot be
/// copied to another key.
fn seal_purpose(name: &DnsName) -> String {
    format!("flashdns key {name}")
}

/// Parses the TSIG key's name from its Chainfire key. Only the canonical spelling is accepted.
pub(crate) fn parse_key(key: &[u8]) -> Result<DnsName, KeyError> {
    let text = std::str::from_utf8(key).map_err(|_| KeyError::Name)?;
    let name: DnsName = text
        .strip_prefix(PREFIX)
        .and_then(|name| name.parse().ok())
        .ok_or(KeyError::Name)?;
    if self::key(&name) == text {
        Ok(name)
    } else {
        Err(KeyError::Name)
    }
}

/// The subject that owns a new key, and the name under which that subject is shown.
#[derive(Debug, Clone, Copy)]
pub struct KeyOwner<'a> {
    pub subject: &'a Subject,
    pub name: &'a str,
}

/// Encodes a new key for storage. Returns `None` if the secret cannot be sealed.
pub fn value(
    sealer: &Sealer,
    name: &DnsName,
    algorithm: tsig::Algorithm,
    secret: &[u8],
    owner: KeyOwner<'_>,
    may_transfer: bool,
    scope: KeyScope,
) -> Option<Vec<u8>> {
    let sealed = sealer.seal(seal_purpose(name).as_bytes(), secret)?;
    serde_json::to_vec(&StoredKey {
        version: VERSION,
        algorithm: algorithm.name().to_owned(),
        secret: record::hex(&sealed),
        owner: owner.subject.clone(),
        owner_name: owner.name.to_owned(),
        transfer: may_transfer,
        scope,
    })
    .ok()
}

/// Derives a key's ID from its stored value. The ID is stable and unique, because the value never changes and
/// contains a random nonce.
pub fn id(value: &[u8]) -> String {
    record::hex(digest(&SHA256, value).as_ref())
}

/// Reads a stored key. Its source is stored separately; `key_source::attach` applies it afterwards.
pub fn parse(sealer: Option<&Sealer>, name: &DnsName, value: &[u8]) -> Result<KnownKey, KeyError> {
    FORMAT.check_json("", "version", value)?;
    let stored: StoredKey = serde_json::from_slice(value)?;
    let algorithm = tsig::Algorithm::from_name(&stored.algorithm);
    let algorithm = algorithm.ok_or_else(|| KeyError::Algorithm(stored.algorithm.clone()))?;
    let sealed = record::unhex(&stored.secret).ok_or(RecordError::Hex)?;
    let sealer = sealer.ok_or(KeyError::NoSealKey)?;
    let secret = sealer
        .open(seal_purpose(name).as_bytes(), &sealed)
        .ok_or(KeyError::Sealed)?;
    let digest = digest(&SHA256, &secret);
    Ok(KnownKey {
        id: id(value),
        delegation: None,
        is_orphaned: false,
        digest: digest.as_ref().try_into().map_err(|_| KeyError::Sealed)?,
        key: Arc::new(tsig::Key::new(name.clone(), algorithm, &secret)),
        algorithm,
        owner: stored.owner,
        owner_name: stored.owner_name,
        may_transfer: stored.transfer,
        scope: Arc::new(stored.scope),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let error = parse(None, &"a.".parse().unwrap(), br#"{"version":3}"#)
            .err()
            .unwrap();
        assert!(error.to_string().contains("has format version 3"), "{error}");
    }
}
