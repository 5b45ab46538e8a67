//! Identity tokens, which identify a subject but grant no access by themselves: ID tokens of external issuers
//! (OpenID Connect Core section 3.1.3.7) and the tokens issued to the cluster's VMs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::assertion::{ClientKey, MAX_CLOCK_SKEW_S, unverified_claim};
use crate::token::{Expectation, KeySet, SigningKey, TokenError, decode_with_type, sign_with_type};

/// The `typ` header of VM tokens. It keeps them distinct from access tokens and users' ID tokens (RFC 8725
/// section 3.11).
const VM_TYPE: &str = "vm+jwt";

/// The claims of a verified identity token.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct VerifiedClaims {
    iss: String,
    aud: Value,
    exp: u64,
    nbf: Option<u64>,
    /// The subject. This is the only claim that an issuer never reassigns (OpenID Connect Core section 5.7).
    pub sub: String,
    /// The nonce of the authorization request.
    pub nonce: Option<String>,
    /// When the user authenticated at the issuer, in Unix seconds.
    pub auth_time: Option<u64>,
}

/// The claims of a VM's identity token.
#[derive(Clone, Debug, Serialize)]
pub struct VmClaims<'a> {
    /// Aegis's public URL.
    pub iss: &'a str,
    /// The VM's ID.
    pub sub: &'a str,
    /// The audience that the guest requested.
    pub aud: &'a str,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// The name of the VM's project.
    pub project: &'a str,
    /// The VM's name. Unlike the ID, it can be reused by a later VM.
    pub name: &'a str,
}

/// Returns the token's `iss` claim without verifying the signature.
#[must_use]
pub fn claimed_issuer(token: &str) -> Option<String> {
    unverified_claim(token, "iss")
}

/// Verifies a token of an external issuer at Unix time `now_s`.
///
/// # Errors
/// Returns [`TokenError::Signature`] if none of `keys` signed it, otherwise the error for the first invalid
/// claim.
pub fn verify(
    token: &str,
    keys: &[ClientKey],
    expected: Expectation<'_>,
    now_s: u64,
) -> Result<VerifiedClaims, TokenError> {
    let claims = keys.iter().find_map(|key| key.decode_verified(token));
    validate_claims(claims.ok_or(TokenError::Signature)?, expected, now_s)
}

/// Signs a VM's identity token.
///
/// # Errors
/// Returns [`TokenError::Signature`] if the key is unusable.
pub fn sign_for_vm(claims: &VmClaims<'_>, key: &SigningKey) -> Result<String, TokenError> {
    sign_with_type(VM_TYPE, claims, key)
}

/// Verifies a VM's identity token at Unix time `now_s`.
pub fn verify_vm_token(
    token: &str,
    keys: &KeySet,
    expected: Expectation<'_>,
    now_s: u64,
) -> Result<VerifiedClaims, TokenError> {
    validate_claims(decode_with_type(VM_TYPE, token, keys)?, expected, now_s)
}

fn validate_claims(
    claims: VerifiedClaims,
    expected: Expectation<'_>,
    now_s: u64,
) -> Result<VerifiedClaims, TokenError> {
    if claims.iss != expected.issuer {
        return Err(TokenError::Issuer);
    }
    // Reject tokens with additional audiences, because any of them could replay the token here.
    if claims.aud != expected.audience && claims.aud != serde_json::json!([expected.audience]) {
        return Err(TokenError::Audience);
    }
    if claims.exp <= now_s {
        return Err(TokenError::Expired);
    }
    if claims
        .nbf
        .is_some_and(|not_before| not_before > now_s.saturating_add(MAX_CLOCK_SKEW_S))
    {
        return Err(TokenError::Times);
    }
    Ok(claims)
}
