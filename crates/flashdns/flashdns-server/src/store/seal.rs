//! Encrypts secrets at rest with AES-256-GCM, under a key that is in a file and never in Chainfire.
//!
//! All FlashDNS servers of a cluster have the same file. Without it no keys can be created: other programs may read
//! Chainfire, so it never holds a secret in plain text.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac, rand,
};

/// Bytes of a seal key.
const KEY_LEN: usize = 32;

/// Why the seal key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    /// The file cannot be read.
    #[error("cannot read the seal key `{path}`")]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The file is not a seal key.
    #[error("the seal key `{path}` has {length} bytes; it must be 32 random bytes")]
    Length {
        /// The file.
        path: PathBuf,
        /// Its length.
        length: usize,
    },
}

/// Seals and opens.
pub(crate) struct Sealer {
    cipher: LessSafeKey,
    request_key: hmac::Tag,
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealer(..)")
    }
}

impl Sealer {
    /// From the key's file.
    pub(crate) fn load(path: &Path) -> Result<Self, SealError> {
        let key = std::fs::read(path).map_err(|source| SealError::Read {
            path: path.to_owned(),
            source,
        })?;
        let length = || SealError::Length {
            path: path.to_owned(),
            length: key.len(),
        };
        if key.len() != KEY_LEN {
            return Err(length());
        }
        let request_key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), b"flashdns requests");
        let key = UnboundKey::new(&AES_256_GCM, &key).map_err(|_| length())?;
        Ok(Self {
            cipher: LessSafeKey::new(key),
            request_key,
        })
    }

    /// A key derived from the seal key, which encrypts idempotency records.
    pub(crate) fn request_key(&self) -> &[u8] {
        self.request_key.as_ref()
    }

    /// Seals a secret for a purpose: it opens for no other. `None`: the system has no randomness.
    pub(crate) fn seal(&self, purpose: &str, secret: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        rand::fill(&mut nonce).ok()?;
        let mut sealed = secret.to_vec();
        let aad = Aad::from(purpose.as_bytes());
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad, &mut sealed)
            .ok()?;
        Some([&nonce[..], &sealed].concat())
    }

    /// Opens what was sealed for the purpose. `None`: by another key, for another purpose, or damaged.
    pub(crate) fn open(&self, purpose: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut body = body.to_vec();
        let aad = Aad::from(purpose.as_bytes());
        let opened = self
            .cipher
            .open_in_place(Nonce::assume_unique_for_key(*nonce), aad, &mut body)
            .ok()?;
        Some(opened.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_for_its_purpose_only() {
        let folder = tempfile::tempdir().unwrap();
        let load = |bytes: &[u8]| {
            let path = folder.path().join("key");
            std::fs::write(&path, bytes).unwrap();
            Sealer::load(&path)
        };
        let sealer = load(&[7; 32]).unwrap();
        let sealed = sealer.seal("a", b"secret").unwrap();
        assert_eq!(sealer.open("a", &sealed).unwrap(), b"secret");
        assert_eq!(sealer.open("b", &sealed), None);
        assert_eq!(sealer.open("a", &sealed[..sealed.len() - 1]), None);
        assert_eq!(load(&[8; 32]).unwrap().open("a", &sealed), None);
        assert!(matches!(
            load(&[7; 31]),
            Err(SealError::Length { length: 31, .. })
        ));
    }
}
