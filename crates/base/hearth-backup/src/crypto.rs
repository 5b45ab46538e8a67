//! Keyed hashes and authenticated encryption of objects. To seal is to encrypt and authenticate; to open is
//! the reverse.

use hearth_seal::{Keyring, NONCE_LEN, hmac_sha256};

use crate::codec::HashKey;
use crate::error::{BackupError, Result};

pub(crate) const KEY_BYTES: usize = hearth_seal::KEY_LEN;
/// Number of bytes that sealing adds to an object: the nonce and the tag.
pub(crate) const SEAL_OVERHEAD: usize = NONCE_LEN + 16;

/// The repository key, from which all hash and encryption keys are derived.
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

impl MasterKey {
    fn derive(&self, purpose: &str, name: &str) -> [u8; KEY_BYTES] {
        hmac_sha256(&self.0, format!("{purpose}\0{name}").as_bytes())
    }

    /// Returns the key of chunk ids. Each namespace has its own, so an id reveals neither the contents nor
    /// that two namespaces hold the same data.
    pub(crate) fn hash_key(&self, namespace: &str) -> HashKey {
        HashKey(self.derive("hash", namespace))
    }

    /// Returns the cipher for one object. Every object has its own key, which binds the ciphertext to the
    /// object's name and makes a collision of random nonces negligible. No associated data is needed.
    fn cipher(&self, object: &str) -> hearth_seal::Sealer {
        hearth_seal::Sealer::new(self.derive("seal", object))
    }

    /// Encrypts `contents`, and returns the ciphertext followed by the tag and the nonce.
    pub(crate) fn seal(&self, object: &str, contents: Vec<u8>) -> Result<Vec<u8>> {
        let encrypted = self.cipher(object).seal_detached(&[], contents);
        let (nonce, mut sealed) = encrypted.ok_or_else(|| BackupError::internal("encryption failed"))?;
        sealed.extend_from_slice(&nonce);
        Ok(sealed)
    }

    /// Decrypts the output of [`Self::seal`].
    pub(crate) fn open(&self, object: &str, mut sealed: Vec<u8>) -> Result<Vec<u8>> {
        let nonce = sealed.split_off(sealed.len().saturating_sub(NONCE_LEN));
        let contents = self.cipher(object).open_detached(&[], &nonce, sealed);
        contents.ok_or_else(|| BackupError::damaged(object, "is truncated or modified"))
    }
}

/// Encrypts the passphrases and S3 keys of repositories, for callers that store them.
#[derive(Clone, Debug)]
pub struct Sealer(Keyring);

impl Sealer {
    /// Creates a sealer whose keys are derived from the cluster's seal keys.
    #[must_use]
    pub fn new(keyring: Keyring) -> Self {
        Self(keyring)
    }

    fn derive_master_key(key: &[u8]) -> MasterKey {
        MasterKey(hmac_sha256(key, b"hearth backup secrets"))
    }

    /// Encrypts `contents` and returns it hex-encoded. It can be opened only with the same `name`.
    pub fn seal(&self, name: &str, contents: &[u8]) -> Result<String> {
        Self::derive_master_key(self.0.current())
            .seal(name, contents.to_vec())
            .map(hex::encode)
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if the key or name differs, or the text was
    /// modified.
    #[must_use]
    pub fn open(&self, name: &str, sealed: &str) -> Option<Vec<u8>> {
        let sealed = hex::decode(sealed).ok()?;
        // The secret may have been sealed before a key rotation, so try every key.
        self.0
            .keys()
            .find_map(|key| Self::derive_master_key(key).open(name, sealed.clone()).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_sealed_by_a_released_version_can_be_opened() {
        let sealed = "2df3dd471d8239a036b8f6125d7c2458c26393a45652000102030405060708090a0b";
        assert_eq!(
            Sealer::new(Keyring::new([7; 32])).open("a", sealed).unwrap(),
            b"secret"
        );
    }

    #[test]
    fn a_rotated_keyring_opens_old_secrets_and_seals_with_its_current_key() {
        let mut keyring = Keyring::new([7; 32]);
        let former = Sealer::new(keyring.clone());
        keyring.add([8; 32]);
        keyring.activate(&[8; 32]);
        let rotated = Sealer::new(keyring);
        let old = former.seal("a", b"secret").unwrap();
        let new = rotated.seal("a", b"secret").unwrap();
        assert_eq!(rotated.open("a", &old).unwrap(), b"secret");
        assert_eq!(rotated.open("a", &new).unwrap(), b"secret");
        assert_eq!(former.open("a", &new), None);
    }
}
