//! Encryption of data at rest: AES-256-GCM with random nonces, and key derivation with HMAC-SHA256.
//!
//! Every message is sealed with a *context*, the additional authenticated data, which ties it to its purpose.
//!
//! This crate does not know what is sealed, or how a caller encodes and stores the result.
//!
//! Entry points: [`Sealer`], [`Keyring`].
//!
//! Invariants: sealed data opens only if it is unmodified, and only with the key and context that sealed it;
//! keys are never printed.

mod keyring;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

pub use aws_lc_rs::aead::NONCE_LEN;
use aws_lc_rs::aead::{AES_256_GCM, Aad, Nonce, RandomizedNonceKey};
use aws_lc_rs::hmac;
pub use keyring::{Key, Keyring};

/// The length of a key, in bytes.
pub const KEY_LEN: usize = 32;

/// An error in loading a key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The file cannot be read.
    #[error("cannot read the seal key `{0}`; `hearth cluster init` creates it")]
    Read(PathBuf, #[source] std::io::Error),
    /// The file is neither a single key nor a keyring.
    #[error("the seal key `{0}` has {1} bytes; it must be 32 random bytes, or a keyring of format version 2")]
    Length(PathBuf, usize),
}

/// Computes HMAC-SHA256. With a random `key` and a label as `data`, the result is a derived key for that
/// label's purpose.
pub fn hmac_sha256(key: &[u8], data: &[u8]) -> [u8; KEY_LEN] {
    let mut digest = [0; KEY_LEN];
    digest.copy_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data).as_ref());
    digest
}

/// Encrypts (seals) and decrypts (opens) data with a keyring. Sealing fails only if the system cannot provide
/// randomness.
pub struct Sealer {
    keyring: RwLock<Keyring>,
    /// The key file to reload, unless the sealer has a fixed key.
    file: Option<PathBuf>,
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealer(..)")
    }
}

impl Sealer {
    /// Creates a sealer with a fixed key, which must be random or derived from a random key.
    pub fn new(key: [u8; KEY_LEN]) -> Self {
        Self {
            keyring: RwLock::new(Keyring::new(key)),
            file: None,
        }
    }

    /// Loads a seal key file. Later rotations of the file are picked up automatically.
    pub fn load(path: &Path) -> Result<Self, KeyFileError> {
        Ok(Self {
            keyring: RwLock::new(Keyring::load(path)?),
            file: Some(path.to_owned()),
        })
    }

    /// Reloads the key file and returns the keys. The previously loaded keys stay in use if the file is
    /// unreadable or has lost one of them, so that existing data can still be opened.
    pub fn keyring(&self) -> Keyring {
        if let Some(path) = &self.file
            && let Ok(loaded) = Keyring::load(path)
        {
            let mut cached = self.keyring.write().unwrap_or_else(PoisonError::into_inner);
            let has_all_cached_keys = cached.keys().all(|key| loaded.keys().any(|other| other == key));
            if has_all_cached_keys {
                *cached = loaded;
            }
        }
        self.cached()
    }

    fn cached(&self) -> Keyring {
        self.keyring
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Derives a key for another purpose. Key rotation does not change the result.
    pub fn derive_key(&self, label: &str) -> [u8; KEY_LEN] {
        hmac_sha256(self.cached().first(), label.as_bytes())
    }

    /// Encrypts `plain` and returns the concatenated nonce, ciphertext and tag.
    pub fn seal(&self, context: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = self.seal_detached(context, plain.to_vec())?;
        Some([&nonce[..], &body].concat())
    }

    /// Decrypts the result of [`Self::seal`], trying all keys from newest to oldest.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let open_with_any_key = |keyring: Keyring| {
            keyring
                .keys()
                .rev()
                .find_map(|key| Self::new(*key).open_current(context, sealed))
        };

        // If no cached key fits, the file may have gained one.
        open_with_any_key(self.cached()).or_else(|| open_with_any_key(self.keyring()))
    }

    /// Like [`Self::open`], but tries only the current key. Use this for input from clients, who may know a
    /// retired key.
    pub fn open_current(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_at_checked(NONCE_LEN)?;
        self.open_detached(context, nonce, body.to_vec())
    }

    /// Encrypts in place. Returns the nonce, and the ciphertext with its tag.
    pub fn seal_detached(&self, context: &[u8], mut data: Vec<u8>) -> Option<([u8; NONCE_LEN], Vec<u8>)> {
        let cipher = self.cipher()?;
        let nonce = cipher
            .seal_in_place_append_tag(Aad::from(context), &mut data)
            .ok()?;
        Some((*nonce.as_ref(), data))
    }

    /// Opens the result of [`Self::seal_detached`] in place, with the current key.
    pub fn open_detached(&self, context: &[u8], nonce: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let cipher = self.cipher()?;
        let plain = cipher.open_in_place(nonce, Aad::from(context), &mut data).ok()?;
        // The plaintext is at the start of `data`, and the tag still follows it.
        let plain_len = plain.len();
        data.truncate(plain_len);
        Some(data)
    }

    fn cipher(&self) -> Option<RandomizedNonceKey> {
        RandomizedNonceKey::new(&AES_256_GCM, self.keyring().current()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(key: &[u8]) -> Result<Sealer, KeyFileError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, key).unwrap();
        Sealer::load(file.path())
    }

    #[test]
    fn opens_only_unmodified_with_its_key_and_context() {
        let sealer = load(&[7; 32]).unwrap();
        let sealed = sealer.seal(b"a", b"secret").unwrap();
        assert_eq!(sealer.open(b"a", &sealed).unwrap(), b"secret");
        assert_ne!(sealer.seal(b"a", b"secret").unwrap(), sealed);
        assert_eq!(sealer.open(b"b", &sealed), None);
        assert_eq!(Sealer::new([8; 32]).open(b"a", &sealed), None);
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert_eq!(sealer.open(b"a", &modified), None, "byte {index}");
            assert_eq!(sealer.open(b"a", &sealed[..index]), None, "length {index}");
        }
        assert!(matches!(load(&[7; 31]), Err(KeyFileError::Length(_, 31))));
    }

    #[test]
    fn follows_a_rotation_of_its_file_and_still_opens_everything() {
        let old_key = [7; 32];
        let new_key = [8; 32];
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut keyring = Keyring::new(old_key);
        std::fs::write(&file, keyring.to_bytes()).unwrap();
        let writer = Sealer::load(file.path()).unwrap();
        let reader = Sealer::load(file.path()).unwrap();
        let seal_with = |keyring: &Keyring| {
            std::fs::write(&file, keyring.to_bytes()).unwrap();
            writer.seal(b"a", b"secret").unwrap()
        };

        // A new key seals nothing until it is activated. An older key cannot be activated again.
        keyring.add(new_key);
        let sealed_with_old = seal_with(&keyring);
        keyring.activate(&new_key);
        keyring.activate(&old_key);
        let sealed_with_new = seal_with(&keyring);
        let old_key_sealer = Sealer::new(old_key);
        assert!(old_key_sealer.open(b"a", &sealed_with_old).is_some());
        assert!(old_key_sealer.open(b"a", &sealed_with_new).is_none());

        // A sealer that was loaded before the rotation picks up the new key.
        assert!(reader.open(b"a", &sealed_with_new).is_some());
        assert!(reader.open(b"a", &sealed_with_old).is_some());
        assert_eq!(reader.open_current(b"a", &sealed_with_old), None);
        assert_eq!(reader.derive_key("a"), old_key_sealer.derive_key("a"));

        // No truncated keyring parses. The first `KEY_LEN` bytes are left out: they pass for a single raw
        // key.
        let bytes = keyring.to_bytes();
        assert!((KEY_LEN + 1..bytes.len()).all(|length| Keyring::parse(&bytes[..length]).is_none()));
    }

    /// The services Aegis and FlashDNS have stored data in this layout: nonce, ciphertext, tag.
    #[test]
    fn opens_the_released_layout_of_aegis_and_flashdns() {
        let sealed = hex::decode("000102030405060708090a0b6be48a02787d9adaf8b4566e136c14a4ac9d34bbbd49");
        let opened = load(&[7; 32]).unwrap().open(b"a", &sealed.unwrap());
        assert_eq!(opened.unwrap(), b"secret");
    }
}
