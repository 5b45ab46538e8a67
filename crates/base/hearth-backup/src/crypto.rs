//! Keyed hashes and authenticated encryption of objects.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;

use crate::error::{BackupError, Result};

pub(crate) const KEY_BYTES: usize = 32;
/// How much longer a sealed object is than its contents: the nonce and the tag.
pub(crate) const SEAL_OVERHEAD: usize = NONCE_LEN + 16;

/// The key that all others are derived from.
#[derive(Clone)]
pub(crate) struct MasterKey(pub(crate) [u8; KEY_BYTES]);

impl std::fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MasterKey(..)")
    }
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(BackupError::internal)?;
    Ok(bytes)
}

fn hmac_sha256(key: &[u8], data: &[u8]) -> [u8; KEY_BYTES] {
    let mut digest = [0; KEY_BYTES];
    digest.copy_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data).as_ref());
    digest
}

impl MasterKey {
    fn derive(&self, purpose: &str, name: &str) -> [u8; KEY_BYTES] {
        hmac_sha256(&self.0, format!("{purpose}\0{name}").as_bytes())
    }

    /// Keyed by namespace, so that an id reveals nothing about the contents, nor that two namespaces hold the same.
    pub(crate) fn hash(&self, namespace: &str, contents: &[u8]) -> [u8; KEY_BYTES] {
        hmac_sha256(&self.derive("hash", namespace), contents)
    }

    /// Every object has its own key, which binds it to its name and keeps random nonces far from colliding.
    fn cipher(&self, object: &str) -> Result<LessSafeKey> {
        UnboundKey::new(&AES_256_GCM, &self.derive("seal", object))
            .map(LessSafeKey::new)
            .map_err(BackupError::internal)
    }

    /// Returns ciphertext, tag and nonce.
    pub(crate) fn seal(&self, object: &str, mut contents: Vec<u8>) -> Result<Vec<u8>> {
        let nonce = random::<NONCE_LEN>()?;
        self.cipher(object)?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut contents)
            .map_err(BackupError::internal)?;
        contents.extend_from_slice(&nonce);
        Ok(contents)
    }

    pub(crate) fn open(&self, object: &str, mut sealed: Vec<u8>) -> Result<Vec<u8>> {
        let modified = || BackupError::damaged(object, "is truncated or modified");
        let (ciphertext, nonce) = sealed.split_last_chunk_mut::<NONCE_LEN>().ok_or_else(modified)?;
        let length = self
            .cipher(object)?
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), ciphertext)
            .map_err(|_| modified())?
            .len();
        sealed.truncate(length);
        Ok(sealed)
    }
}

/// Encrypts the passphrases and S3 keys of repositories, for callers that store them.
#[derive(Clone, Debug)]
pub struct Sealer(MasterKey);

impl Sealer {
    /// Derives its own key from `secret`, which must be random and may have other uses.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        Self(MasterKey(hmac_sha256(secret, b"hearth backup secrets")))
    }

    /// Returns hexadecimal text that opens only under the same `name`.
    pub fn seal(&self, name: &str, contents: &[u8]) -> Result<String> {
        self.0.seal(name, contents.to_vec()).map(hex::encode)
    }

    /// Returns `None` for another key or name, and for modified text.
    #[must_use]
    pub fn open(&self, name: &str, sealed: &str) -> Option<Vec<u8>> {
        self.0.open(name, hex::decode(sealed).ok()?).ok()
    }
}
