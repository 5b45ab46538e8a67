//! Encryption of secrets inside JSON records. The seal key is kept in a file, and never in Chainfire.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub use hearth_seal::Sealer;
use serde::{Deserialize, Serialize};

/// An error in sealing or unsealing a secret. Each variant holds the secret's purpose.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    /// The secret was sealed with another key or for another purpose, or it is damaged.
    #[error(
        "the {0} cannot be unsealed: the seal key is not the one that sealed it, or the record is damaged"
    )]
    Open(&'static str),
    /// No random nonce was available, or the cryptographic library returned an error.
    #[error("the {0} cannot be sealed")]
    Seal(&'static str),
}

/// A ciphertext with its nonce, encoded as base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sealed(String);

impl Sealed {
    /// Seals a secret. It can be opened only with the same `purpose`.
    pub fn new(sealer: &Sealer, purpose: &'static str, secret: &[u8]) -> Result<Self, SealError> {
        let bytes = sealer.seal(purpose.as_bytes(), secret);
        Ok(Self(STANDARD.encode(bytes.ok_or(SealError::Seal(purpose))?)))
    }

    pub fn open(&self, sealer: &Sealer, purpose: &'static str) -> Result<Vec<u8>, SealError> {
        let bytes = STANDARD.decode(&self.0).ok();
        let secret = bytes.and_then(|bytes| sealer.open(purpose.as_bytes(), &bytes));
        secret.ok_or(SealError::Open(purpose))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_a_secret_sealed_in_the_released_format() {
        let sealed = Sealed("AAECAwQFBgcICQoLa+SKAnh9VyFdndsGZqj4boUQbs0b1g==".to_owned());
        assert_eq!(sealed.open(&Sealer::new([7; 32]), "CA key").unwrap(), b"secret");
    }
}
