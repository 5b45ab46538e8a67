//! Encryption of data at rest: AES-256-GCM with random nonces, and key derivation with HMAC-SHA256.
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

    /// Reloads the key file and returns the keys. The file is ignored if it is unreadable or lacks a key that
    /// was loaded earlier, so existing data can still be opened.
    pub fn keyring(&self) -> Keyring {
        if let Some(Ok(loaded)) = self.file.as_deref().map(Keyring::load) {
            let mut cached = self.keyring.write().unwrap_or_else(PoisonError::into_inner);
            if cached.keys().all(|key| loaded.keys().any(|other| other == key)) {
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
        let open = |keyring: Keyring| {
            keyring
                .keys()
                .rev()
                .find_map(|key| Self::new(*key).open_current(context, sealed))
        };

        // If no cached key fits, the file may have gained one.
        open(self.cached()).or_else(|| open(self.keyring()))
    }

    /// Like [`Self::open`], but tries only the current key. Use this for input from clients, who may know a
    /// retired key.
    pub fn open_current(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_at_checked(NONCE_LEN)?;
        self.open_detached(context, nonce, body.to_vec())
    }

    /// Encrypts in place. Returns the nonce, and the ciphertext with its tag.
    pub fn seal_detached(&self, context: &[u8], mut data: Vec<u8>) -> Option<([u8; NONCE_LEN], Vec<u8>)> {
        let nonce = self
            .cipher()?
            .seal_in_place_append_tag(Aad::from(context), &mut data);
        Some((*nonce.ok()?.as_ref(), data))
    }

    /// Opens the result of [`Self::seal_detached`] in place, with the current key.
    pub fn open_detached(&self, context: &[u8], nonce: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let plain = self.cipher()?.open_in_place(nonce, Aad::from(context), &mut data);
        let length = plain.ok()?.len();
        data.truncate(length);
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
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut keyring = Keyring::new([7; 32]);
        std::fs::write(&file, keyring.to_bytes()).unwrap();
        let [writer, reader] = [(); 2].map(|()| Sealer::load(file.path()).unwrap());
        let seal_with = |keyring: &Keyring| {
            std::fs::write(&file, keyring.to_bytes()).unwrap();
            writer.seal(b"a", b"secret").unwrap()
        };

        // A new key seals nothing until it is activated. An older key cannot be activated again.
        keyring.add([8; 32]);
        let before = seal_with(&keyring);
        keyring.activate(&[8; 32]);
        keyring.activate(&[7; 32]);
        let after = seal_with(&keyring);

        let old_key_sealer = Sealer::new([7; 32]);
        assert!(old_key_sealer.open(b"a", &before).is_some() && old_key_sealer.open(b"a", &after).is_none());
        assert!(reader.open(b"a", &after).is_some() && reader.open(b"a", &before).is_some());
        assert_eq!(reader.open_current(b"a", &before), None);
        assert_eq!(reader.derive_key("a"), old_key_sealer.derive_key("a"));

        // No truncated keyring parses.
        let bytes = keyring.to_bytes();
        assert!((KEY_LEN + 1..bytes.len()).all(|length| Keyring::parse(&bytes[..length]).is_none()));
    }

    #[test]
    fn opens_the_released_layout_of_aegis_and_flashdns() {
        let sealed = hex::decode("000102030405060708090a0b6be48a02787d9adaf8b4566e136c14a4ac9d34bbbd49");
        let opened = load(&[7; 32]).unwrap().open(b"a", &sealed.unwrap());
        assert_eq!(opened.unwrap(), b"secret");
    }
}
