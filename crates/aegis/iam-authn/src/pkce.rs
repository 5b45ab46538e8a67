//! Proof Key for Code Exchange (RFC 7636). Only S256 is supported, because `plain` exposes the verifier to
//! anyone who sees the authorization request.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// The only supported `code_challenge_method`.
pub const METHOD: &str = "S256";

/// Returns whether `text` is a well-formed S256 challenge: 32 bytes in base64url.
#[must_use]
pub fn is_challenge(text: &str) -> bool {
    URL_SAFE_NO_PAD
        .decode(text)
        .is_ok_and(|bytes| bytes.len() == <Sha256 as Digest>::output_size())
}

/// Computes the S256 challenge of a verifier (RFC 7636 section 4.2).
#[must_use]
pub fn challenge_of(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(verifier.as_bytes()))
}

/// Returns whether `verifier` is well-formed (RFC 7636 section 4.1) and matches `challenge`.
#[must_use]
pub fn verify(challenge: &str, verifier: &str) -> bool {
    let unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let is_verifier = (43..=128).contains(&verifier.len()) && verifier.bytes().all(unreserved);
    let hash = challenge_of(verifier);
    is_verifier && bool::from(hash.as_bytes().ct_eq(challenge.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example from RFC 7636 appendix B.
    const VERIFIER: &str = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
    const CHALLENGE: &str = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";

    #[test]
    fn accepts_the_rfc_example_and_rejects_invalid_input() {
        assert!(is_challenge(CHALLENGE) && verify(CHALLENGE, VERIFIER));
        // The `plain` method, where the challenge equals the verifier, must be rejected.
        assert!(!verify(VERIFIER, VERIFIER));
        assert!(!verify("", ""));
        for short in ["", "x", &VERIFIER[1..]] {
            let hash = URL_SAFE_NO_PAD.encode(Sha256::digest(short.as_bytes()));
            assert!(!verify(&hash, short), "a short verifier must be rejected");
        }
        for wrong in [
            "",
            "x",
            &CHALLENGE[1..],
            &format!("{CHALLENGE}="),
            "E9Melhoa 2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM",
        ] {
            assert!(!is_challenge(wrong), "{wrong}");
        }
    }
}
