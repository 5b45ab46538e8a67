//! Encrypts BMC passwords at rest with AES-256-GCM.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hmac;

/// Holds a key derived from the cluster's seal key.
pub(super) struct Sealer(hmac::Tag);

impl Sealer {
    /// `seal_key` must be random, and may have other uses.
    pub(super) fn new(seal_key: &[u8]) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, seal_key);
        Self(hmac::sign(&key, b"kindling bmc passwords"))
    }

    fn cipher(&self) -> Option<RandomizedNonceKey> {
        RandomizedNonceKey::new(&AES_256_GCM, self.0.as_ref()).ok()
    }

    /// Returns nonce, ciphertext and tag in hexadecimal, bound to `context`. `None` if the system has no randomness.
    pub(super) fn seal(&self, context: &str, secret: &str) -> Option<String> {
        let mut bytes = secret.as_bytes().to_vec();
        let aad = Aad::from(context.as_bytes());
        let nonce = self.cipher()?.seal_in_place_append_tag(aad, &mut bytes).ok()?;
        Some(hex::encode(nonce.as_ref()) + &hex::encode(bytes))
    }

    /// Returns `None` for another key or context, and for modified text.
    pub(super) fn open(&self, context: &str, sealed: &str) -> Option<String> {
        let mut bytes = hex::decode(sealed).ok()?;
        let (nonce, body) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let (nonce, aad) = (
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(context.as_bytes()),
        );
        let secret = self.cipher()?.open_in_place(nonce, aad, body).ok()?;
        String::from_utf8(secret.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_only_with_its_key_and_context() {
        let sealer = Sealer::new(&[7; 32]);
        let sealed = sealer.seal("a", "secret").unwrap();
        assert_eq!(sealer.open("a", &sealed).as_deref(), Some("secret"));
        assert_ne!(sealer.seal("a", "secret").unwrap(), sealed);
        assert_eq!(sealer.open("b", &sealed), None);
        assert_eq!(sealer.open("a", &sealed[..sealed.len() - 2]), None);
        assert_eq!(Sealer::new(&[8; 32]).open("a", &sealed), None);
    }
}
