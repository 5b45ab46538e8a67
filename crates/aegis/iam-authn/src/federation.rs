//! Tokens that say who somebody is and open nothing by themselves: the ID tokens of other issuers (OpenID Connect Core section
//! 3.1.3.7), and those that the cluster's VMs get.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::assertion::{CLOCK_SLACK_S, ClientKey, claimed};
use crate::token::{Expectation, KeySet, SigningKey, TokenError, open_as, sign_as};

/// Neither an access token nor a person's ID token (RFC 8725 section 3.11).
const VM_TYPE: &str = "vm+jwt";

/// What such a token says.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Vouched {
    iss: String,
    aud: Value,
    exp: u64,
    nbf: Option<u64>,
    /// Who it is: the only claim that an issuer never gives to somebody else (section 5.7).
    pub sub: String,
    /// What the request for it said.
    pub nonce: Option<String>,
    /// When the person signed in there, in seconds since 1970.
    pub auth_time: Option<u64>,
}

/// What a VM's token says.
#[derive(Clone, Debug, Serialize)]
pub struct VmClaims<'a> {
    /// Aegis's public URL.
    pub iss: &'a str,
    /// The VM's id.
    pub sub: &'a str,
    /// For whom the guest has asked for it.
    pub aud: &'a str,
    /// When it was issued, in seconds since 1970.
    pub iat: u64,
    /// End of its life, in seconds since 1970.
    pub exp: u64,
    /// The name of the VM's project.
    pub project: &'a str,
    /// The VM's name, which a later VM may have too.
    pub name: &'a str,
}

/// Whose a token says it is. Nothing is proven by that.
#[must_use]
pub fn claimed_issuer(token: &str) -> Option<String> {
    claimed(token, "iss")
}

/// Checks another issuer's token at `now_s` seconds since 1970.
///
/// # Errors
/// [`TokenError::Signature`] when none of the keys has signed it; else the first claim that is wrong.
pub fn verify(
    token: &str,
    keys: &[ClientKey],
    expect: Expectation<'_>,
    now_s: u64,
) -> Result<Vouched, TokenError> {
    let said = keys.iter().find_map(|key| key.open(token));
    checked(said.ok_or(TokenError::Signature)?, expect, now_s)
}

/// Signs a VM's token.
///
/// # Errors
/// [`TokenError::Signature`] when the key is not usable.
pub fn sign_for_vm(claims: &VmClaims<'_>, key: &SigningKey) -> Result<String, TokenError> {
    sign_as(VM_TYPE, claims, key)
}

/// Checks a VM's token at `now_s` seconds since 1970.
///
/// # Errors
/// [`TokenError`], the first thing that is wrong.
pub fn verify_of_vm(
    token: &str,
    keys: &KeySet,
    expect: Expectation<'_>,
    now_s: u64,
) -> Result<Vouched, TokenError> {
    checked(open_as(VM_TYPE, token, keys)?, expect, now_s)
}

fn checked(said: Vouched, expect: Expectation<'_>, now_s: u64) -> Result<Vouched, TokenError> {
    if said.iss != expect.issuer {
        return Err(TokenError::Issuer);
    }
    // Any further audience could show it here.
    if said.aud != expect.audience && said.aud != serde_json::json!([expect.audience]) {
        return Err(TokenError::Audience);
    }
    if said.exp <= now_s {
        return Err(TokenError::Expired);
    }
    if said
        .nbf
        .is_some_and(|begin| begin > now_s.saturating_add(CLOCK_SLACK_S))
    {
        return Err(TokenError::Times);
    }
    Ok(said)
}
