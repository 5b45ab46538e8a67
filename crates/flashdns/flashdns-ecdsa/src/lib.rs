//! Deterministic ECDSA (RFC 6979), which `aws-lc-rs` lacks. This is a separate crate so that the generic
//! curve arithmetic is optimised in every build profile.
//!
//! It does not know about DNS or about how keys are stored.
//!
//! Entry points: [`SigningKey`].
//!
//! Invariants:
//! - The same key and data give the same signature, on every server and in every version.

use p256::ecdsa::signature::Signer as _;

/// A P-256 key that signs with SHA-256, or a P-384 key that signs with SHA-384.
#[derive(Debug)]
pub struct SigningKey(Curve);

#[derive(Debug)]
enum Curve {
    P256(p256::ecdsa::SigningKey),
    P384(p384::ecdsa::SigningKey),
}

impl SigningKey {
    /// Creates a key from a big-endian scalar, whose length selects the curve. Returns `None` if the scalar
    /// is invalid.
    #[must_use]
    pub fn from_scalar(scalar: &[u8]) -> Option<Self> {
        Some(Self(match scalar.len() {
            32 => Curve::P256(p256::ecdsa::SigningKey::from_slice(scalar).ok()?),
            48 => Curve::P384(p384::ecdsa::SigningKey::from_slice(scalar).ok()?),
            _ => return None,
        }))
    }

    /// Signs `data`. Returns `r` and `s` concatenated, each of fixed width (RFC 6605, 4).
    #[must_use]
    pub fn sign(&self, data: &[u8]) -> Option<Vec<u8>> {
        Some(match &self.0 {
            Curve::P256(key) => p256::ecdsa::Signature::to_vec(&key.try_sign(data).ok()?),
            Curve::P384(key) => p384::ecdsa::Signature::to_vec(&key.try_sign(data).ok()?),
        })
    }
}
