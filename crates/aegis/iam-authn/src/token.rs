//! Cluster access tokens: JWTs in the RFC 9068 profile, signed with ES256 (RFC 7518 section 3.4).
//!
//! Parsing is deliberately strict: the header must be exactly `{alg, typ, kid}`. A token that embeds or links
//! to a key or certificate chain, or names another algorithm, is rejected before any key lookup.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_types::PrincipalId;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum lifetime of an access token, in seconds.
pub const MAX_LIFETIME_S: u64 = 600;
/// Maximum size of an access token, in bytes. Longer input is rejected without parsing.
pub const MAX_TOKEN_LENGTH: usize = 4096;
/// How far the issuer's clock may be ahead of the verifier's, in seconds. Expiry has no such tolerance.
const MAX_CLOCK_SKEW_S: u64 = 30;
const ACCESS_TOKEN_TYPE: &str = "at+jwt";
/// The first byte of an uncompressed elliptic curve point (SEC 1 section 2.3.3).
pub(crate) const UNCOMPRESSED_POINT_TAG: u8 = 4;

/// The claims of an access token: those of RFC 9068 section 2.2, plus `epoch` and `mfa_at`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessClaims {
    /// The issuer: Aegis's public URL.
    pub iss: String,
    /// The authenticated principal.
    pub sub: PrincipalId,
    /// The intended audience.
    pub aud: String,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// The token's ID.
    pub jti: String,
    /// The client that requested the token, for example `hearth-cli`.
    pub client_id: String,
    /// The principal's revocation counter when the token was issued. Raising the counter revokes the token.
    pub epoch: u64,
    /// Limits the token to one role on one scope, written as `ROLE@SCOPE`. A verifier that cannot parse this
    /// must reject the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// When the user last passed a second factor, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mfa_at: Option<u64>,
}

/// A public signing key, as published in the JWKS document (RFC 7517, RFC 7518 section 6.2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey {
    pub kid: String,
    /// The x coordinate of the P-256 point, in base64url.
    pub x: String,
    /// The y coordinate of the P-256 point, in base64url.
    pub y: String,
}

/// A public key is malformed. The field is its key ID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the signing key `{0}` is not a P-256 key")]
pub struct KeyError(String);

/// The public keys that are trusted to have signed tokens.
#[derive(Clone, Default)]
pub struct KeySet {
    /// Each key by its ID, as published and as parsed for verification.
    keys: BTreeMap<String, (PublicKey, DecodingKey)>,
}

/// A private ES256 key and its key ID.
pub struct SigningKey {
    kid: String,
    key: EncodingKey,
}

/// The issuer and audience that a verifier requires.
#[derive(Clone, Copy, Debug)]
pub struct Expectation<'a> {
    pub issuer: &'a str,
    pub audience: &'a str,
}

/// The reason why a token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The input is not a JWT of the expected profile.
    #[error("the token is not an access token of this cluster")]
    Malformed,
    /// The token names a key that is not, or no longer, in the key set.
    #[error("the token is signed with a key that this cluster does not use")]
    UnknownKey,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token's issuer is not accepted by this cluster")]
    Issuer,
    #[error("the token has the wrong audience")]
    Audience,
    #[error("the token has expired; run `hearth login` again")]
    Expired,
    /// The token is not valid yet, or its lifetime is negative or too long.
    #[error("the token's timestamps are invalid; check the clocks of the nodes")]
    Times,
}

impl PublicKey {
    /// Parses an uncompressed P-256 point: 0x04 followed by two 32-byte coordinates (SEC 1 section 2.3.3).
    ///
    /// # Errors
    /// Returns [`KeyError`] if `point` has any other format.
    pub fn from_point(kid: &str, point: &[u8]) -> Result<Self, KeyError> {
        let invalid_key = || KeyError(kid.to_owned());
        let [UNCOMPRESSED_POINT_TAG, rest @ ..] = point else {
            return Err(invalid_key());
        };
        if rest.len() != 64 {
            return Err(invalid_key());
        }
        let (x, y) = rest.split_at(32);
        Ok(Self {
            kid: kid.to_owned(),
            x: URL_SAFE_NO_PAD.encode(x),
            y: URL_SAFE_NO_PAD.encode(y),
        })
    }

    /// Returns the key as an entry of a JWKS document.
    #[must_use]
    pub fn to_jwk(&self) -> serde_json::Value {
        serde_json::json!({
            "kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": self.kid, "x": self.x, "y": self.y,
        })
    }
}

impl fmt::Debug for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.keys.keys()).finish()
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SigningKey")
            .field("kid", &self.kid)
            .finish_non_exhaustive()
    }
}

impl KeySet {
    /// Adds or replaces a key.
    ///
    /// # Errors
    /// [`KeyError`] when the coordinates are not base64url.
    pub fn insert(&mut self, key: PublicKey) -> Result<(), KeyError> {
        let decoding =
            DecodingKey::from_ec_components(&key.x, &key.y).map_err(|_| KeyError(key.kid.clone()))?;
        self.keys.insert(key.kid.clone(), (key, decoding));
        Ok(())
    }

    /// Removes a key, which invalidates all tokens signed with it.
    pub fn remove(&mut self, kid: &str) {
        self.keys.remove(kid);
    }

    /// Iterates over the keys in order of key ID.
    pub fn iter(&self) -> impl Iterator<Item = &PublicKey> {
        self.keys.values().map(|(key, _)| key)
    }
}

impl SigningKey {
    /// Creates a key from a DER-encoded PKCS#8 document.
    #[must_use]
    pub fn from_pkcs8_der(kid: &str, der: &[u8]) -> Self {
        Self {
            kid: kid.to_owned(),
            key: EncodingKey::from_ec_der(der),
        }
    }

    #[must_use]
    pub fn kid(&self) -> &str {
        &self.kid
    }
}

/// Signs an access token.
///
/// # Errors
/// Returns [`TokenError::Times`] if the lifetime exceeds [`MAX_LIFETIME_S`], and [`TokenError::Signature`] if
/// the key is unusable.
pub fn sign(claims: &AccessClaims, key: &SigningKey) -> Result<String, TokenError> {
    if claims.exp.saturating_sub(claims.iat) > MAX_LIFETIME_S {
        return Err(TokenError::Times);
    }
    sign_with_type(ACCESS_TOKEN_TYPE, claims, key)
}

/// Signs `claims` with the given `typ` header, so that verifiers of other token types reject the token.
pub(crate) fn sign_with_type(
    typ: &str,
    claims: &impl Serialize,
    key: &SigningKey,
) -> Result<String, TokenError> {
    let mut header = Header::new(Algorithm::ES256);
    header.typ = Some(typ.to_owned());
    header.kid = Some(key.kid.clone());
    jsonwebtoken::encode(&header, claims, &key.key).map_err(|_| TokenError::Signature)
}

/// The only accepted JWT header. Parsing fails on any other member (`jwk`, `jku`, `x5u`, `x5c`, `crit`, ...)
/// and on duplicate members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StrictHeader {
    alg: String,
    typ: String,
    kid: String,
}

/// Verifies an access token at Unix time `now_s` and returns its claims.
///
/// # Errors
/// Returns the first check that fails. Claims are only checked after the signature, so a forged token reveals
/// nothing about them.
pub fn verify(
    token: &str,
    keys: &KeySet,
    expected: Expectation<'_>,
    now_s: u64,
) -> Result<AccessClaims, TokenError> {
    if token.len() > MAX_TOKEN_LENGTH {
        return Err(TokenError::Malformed);
    }
    let claims: AccessClaims = decode_with_type(ACCESS_TOKEN_TYPE, token, keys)?;
    check_claims(&claims, expected, now_s)?;
    Ok(claims)
}

/// Returns the claims of a token that has type `typ` and is signed by one of `keys`. The caller must check
/// the times, issuer and audience.
pub(crate) fn decode_with_type<T: DeserializeOwned>(
    typ: &str,
    token: &str,
    keys: &KeySet,
) -> Result<T, TokenError> {
    // Tokens for OpenID Connect applications also pass through here. They list the user's groups, so this
    // limit is higher than `MAX_TOKEN_LENGTH`, which applies to cluster access tokens.
    if token.len() > crate::assertion::MAX_TOKEN_BYTES {
        return Err(TokenError::Malformed);
    }
    let mut parts = token.split('.');
    let (Some(header), Some(_payload), Some(_signature), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(TokenError::Malformed);
    };
    let header = URL_SAFE_NO_PAD
        .decode(header)
        .map_err(|_| TokenError::Malformed)?;
    let header: StrictHeader = serde_json::from_slice(&header).map_err(|_| TokenError::Malformed)?;
    if header.alg != "ES256" || header.typ != typ {
        return Err(TokenError::Malformed);
    }

    let (_, key) = keys.keys.get(&header.kid).ok_or(TokenError::UnknownKey)?;
    let mut validation = Validation::new(Algorithm::ES256);
    // The library checks only the signature: it cannot use the caller's clock, and its errors are less
    // precise.
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation.required_spec_claims.clear();
    let data = jsonwebtoken::decode::<T>(token, key, &validation).map_err(|error| match error.kind() {
        jsonwebtoken::errors::ErrorKind::InvalidSignature => TokenError::Signature,
        _ => TokenError::Malformed,
    })?;
    Ok(data.claims)
}

fn check_claims(claims: &AccessClaims, expected: Expectation<'_>, now_s: u64) -> Result<(), TokenError> {
    if claims.iss != expected.issuer {
        return Err(TokenError::Issuer);
    }
    if claims.aud != expected.audience {
        return Err(TokenError::Audience);
    }
    if claims.exp <= now_s {
        return Err(TokenError::Expired);
    }
    let lifetime = claims.exp.checked_sub(claims.iat).ok_or(TokenError::Times)?;
    if lifetime > MAX_LIFETIME_S || claims.iat > now_s.saturating_add(MAX_CLOCK_SKEW_S) {
        return Err(TokenError::Times);
    }
    Ok(())
}
