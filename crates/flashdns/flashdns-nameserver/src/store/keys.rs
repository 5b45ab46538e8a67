//! TSIG keys: their stored form, and the in-memory keyring.
//!
//! ```text
//! /flashdns/v1/keys/NAME   JSON: algorithm, sealed secret, whose it is, whether it may transfer zones (StoredKey)
//! ```
//! A key has the permissions of the principal that created it, within its limits (see `key_scope`) and those of the
//! credential that it was created with (see `key_source`).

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

/// Keys begin with this.
pub(crate) const PREFIX: &str = "/flashdns/v1/keys/";
/// Longest that a request signed in with a key may take.
pub const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// The version of [`StoredKey`] that is written. Version 1 only lacks fields and values.
const VERSION: u32 = 2;
const FORMAT: Format = Format::new("the TSIG key", VERSION);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredKey {
    version: u32,
    algorithm: String,
    /// Sealed, in hexadecimal digits.
    secret: String,
    owner: Subject,
    owner_name: String,
    #[serde(default)]
    transfer: bool,
    #[serde(default, skip_serializing_if = "KeyScope::is_unlimited")]
    scope: KeyScope,
}

/// A key that is known.
#[derive(Clone, Debug)]
pub struct KnownKey {
    pub key: Arc<tsig::Key>,
    pub algorithm: tsig::Algorithm,
    pub owner: Subject,
    pub owner_name: String,
    /// It may transfer whole zones.
    pub may_transfer: bool,
    pub scope: Arc<KeyScope>,
    /// Tells it from other keys that had or will have its name.
    pub id: String,
    /// `None` while no source is recorded, as for a key of an earlier release.
    pub delegation: Option<Arc<Delegation>>,
    /// The key that created it is deleted, or its source is unreadable.
    pub(crate) is_orphaned: bool,
    /// SHA-256 of the secret.
    digest: [u8; 32],
}

impl KnownKey {
    /// Whether this is the key's secret, in base64. Says nothing by the time that it takes.
    pub fn is_secret(&self, given: &str) -> bool {
        let given = STANDARD.decode(given).map(|given| digest(&SHA256, &given));
        given.is_ok_and(|given| verify_slices_are_equal(given.as_ref(), &self.digest).is_ok())
    }
}

/// All keys by name.
pub type Keyring = HashMap<DnsName, KnownKey>;

/// Why a stored key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyError {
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

pub fn key(name: &DnsName) -> String {
    format!("{PREFIX}{name}")
}

/// What a secret is sealed for: it cannot be moved to another key's name.
fn purpose(name: &DnsName) -> String {
    format!("flashdns key {name}")
}

/// The name of a stored key.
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

/// The value of a new key. `None`: it cannot be sealed.
pub fn value(
    sealer: &Sealer,
    name: &DnsName,
    algorithm: tsig::Algorithm,
    secret: &[u8],
    (owner, owner_name): (&Subject, &str),
    (transfer, scope): (bool, KeyScope),
) -> Option<Vec<u8>> {
    let sealed = sealer.seal(purpose(name).as_bytes(), secret)?;
    serde_json::to_vec(&StoredKey {
        version: VERSION,
        algorithm: algorithm.name().to_owned(),
        secret: record::hex(&sealed),
        owner: owner.clone(),
        owner_name: owner_name.to_owned(),
        transfer,
        scope,
    })
    .ok()
}

/// The ID of a stored key. Its value never changes, and contains a random nonce.
pub fn id(value: &[u8]) -> String {
    record::hex(digest(&SHA256, value).as_ref())
}

/// Reads a stored key.
pub(crate) fn parse(sealer: Option<&Sealer>, name: &DnsName, value: &[u8]) -> Result<KnownKey, KeyError> {
    FORMAT.check_json("", "version", value)?;
    let stored: StoredKey = serde_json::from_slice(value)?;
    let algorithm = tsig::Algorithm::named(&stored.algorithm);
    let algorithm = algorithm.ok_or_else(|| KeyError::Algorithm(stored.algorithm.clone()))?;
    let sealed = record::unhex(&stored.secret).ok_or(RecordError::Hex)?;
    let sealer = sealer.ok_or(KeyError::NoSealKey)?;
    let secret = sealer
        .open(purpose(name).as_bytes(), &sealed)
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
