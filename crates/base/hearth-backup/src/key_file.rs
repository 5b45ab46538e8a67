//! The key file `repository.json`, which holds the format version and the master key, encrypted with the
//! passphrase.

use argon2::{Algorithm, Argon2, Params, Version};
use hearth_service::format::Format;
use serde::{Deserialize, Serialize};

use crate::crypto::{KEY_BYTES, MasterKey, random};
use crate::error::{BackupError, Result};

pub(crate) const KEY_FILE: &str = "repository.json";
const FORMAT: Format = Format::new("the backup repository", 1);
const MIN_PASSPHRASE_CHARS: usize = 8;
/// The Argon2id parameters are the second recommended option in RFC 9106, section 4.
const ARGON2_MEMORY_KIB: u32 = 64 * 1024;
const ARGON2_PASSES: u32 = 3;
const ARGON2_LANES: u32 = 4;

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyFile {
    version: u32,
    pub(crate) id: String,
    salt: String,
    sealed_key: String,
}

/// Derives the key that encrypts the master key from the passphrase.
fn derive_passphrase_key(passphrase: &str, salt: &[u8]) -> Result<MasterKey> {
    let params =
        Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, None).map_err(BackupError::internal)?;
    let mut key = [0; KEY_BYTES];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(passphrase.as_bytes(), salt, &mut key)
        .map_err(BackupError::internal)?;
    Ok(MasterKey(key))
}

fn unreadable_error() -> BackupError {
    BackupError::damaged(
        KEY_FILE,
        "is unreadable; restore it from a copy of the repository",
    )
}

impl KeyFile {
    pub(crate) fn encode(id: String, key: &MasterKey, passphrase: &str) -> Result<Vec<u8>> {
        if passphrase.chars().count() < MIN_PASSPHRASE_CHARS {
            return Err(BackupError::Invalid(format!(
                "the passphrase is too short; use at least {MIN_PASSPHRASE_CHARS} characters"
            )));
        }
        let salt = random::<16>()?;
        let sealed_key = derive_passphrase_key(passphrase, &salt)?.seal(&id, key.0.to_vec())?;
        let file = Self {
            version: 1,
            salt: hex::encode(salt),
            sealed_key: hex::encode(sealed_key),
            id,
        };
        serde_json::to_vec_pretty(&file).map_err(BackupError::internal)
    }

    pub(crate) fn decode(bytes: &[u8], location: &str) -> Result<Self> {
        // Check the version before the other fields, so that a newer format is not reported as damage.
        let fields: serde_json::Value = serde_json::from_slice(bytes).map_err(|_| unreadable_error())?;
        let version = fields["version"].as_u64().ok_or_else(unreadable_error)?;
        FORMAT.check(location, version)?;
        serde_json::from_value(fields).map_err(|_| unreadable_error())
    }

    pub(crate) fn unlock(&self, passphrase: &str, location: &str) -> Result<MasterKey> {
        let salt = hex::decode(&self.salt).map_err(|_| unreadable_error())?;
        let sealed = hex::decode(&self.sealed_key).map_err(|_| unreadable_error())?;
        let key = derive_passphrase_key(passphrase, &salt)?
            .open(&self.id, sealed)
            .map_err(|_| BackupError::WrongPassphrase(location.to_owned()))?;
        key.try_into().map(MasterKey).map_err(|_| unreadable_error())
    }
}
