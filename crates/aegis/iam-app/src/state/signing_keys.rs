//! Generates token signing keys, and caches them in decrypted form.

use std::sync::{Arc, PoisonError, RwLock};

use iam_authn::token::{PublicKey, SigningKey};
use rcgen::PublicKeyData as _;
use uuid::Uuid;

use crate::seal::{SealError, Sealed, Sealer};
use crate::store::records::RootRecord;

/// The purpose label with which signing keys are sealed.
pub(crate) const SEAL_PURPOSE: &str = "signing key";

/// A newly generated key pair, with the private key sealed.
pub(crate) struct NewKey {
    pub(crate) kid: String,
    pub(crate) key: Sealed,
    pub(crate) public: PublicKey,
}

/// Generates a key pair. Returns `None` if the system's random source fails.
pub(crate) fn new_key(sealer: &Sealer) -> Option<NewKey> {
    let pair = rcgen::KeyPair::generate().ok()?;
    let kid = Uuid::now_v7().to_string();
    let public = PublicKey::from_point(&kid, pair.der_bytes()).ok()?;
    let key = Sealed::new(sealer, SEAL_PURPOSE, &pair.serialize_der()).ok()?;
    Some(NewKey { kid, key, public })
}

/// This server's cached copy of the signing keys.
pub(crate) struct SigningKeyCache(RwLock<Arc<Keys>>);

impl SigningKeyCache {
    pub(crate) fn read(sealer: &Sealer, root: &RootRecord) -> Result<Self, SealError> {
        Ok(Self(RwLock::new(Arc::new(unseal_keys(sealer, root)?))))
    }

    pub(crate) fn get(&self) -> Arc<Keys> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn set(&self, keys: Keys) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
    }
}

pub(crate) struct Keys {
    pub(crate) current: SigningKey,
    /// The next key, with the time from which it signs, in Unix milliseconds.
    pub(crate) next: Option<(u64, SigningKey)>,
}

pub(crate) fn unseal_keys(sealer: &Sealer, root: &RootRecord) -> Result<Keys, SealError> {
    let open = |kid: &str, key: &Sealed| -> Result<SigningKey, SealError> {
        Ok(SigningKey::from_pkcs8_der(kid, &key.open(sealer, SEAL_PURPOSE)?))
    };
    Ok(Keys {
        current: open(&root.signing_kid, &root.signing_key)?,
        next: match &root.next {
            Some(next) => Some((next.from_ms, open(&next.kid, &next.key)?)),
            None => None,
        },
    })
}
