//! Tokens issued to OAuth clients (OpenID Connect Core 1.0). There are four kinds:
//!
//! - An *ID token* ([`IdClaims`]) identifies the user to the client.
//! - An *app token* ([`AppClaims`]) is an access token for this issuer's own endpoints, such as userinfo.
//! - A *resource token* ([`ResourceClaims`]) is an access token for the application's APIs.
//! - A *logout token* ([`LogoutClaims`]) tells the client that a browser session has ended.
//!
//! None of these is valid as a *cluster token*, the access token for Hearth's own APIs, which has different
//! claims and a different audience. A client that users sign in to therefore cannot act on the cluster in
//! their name.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_types::PrincipalId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub use crate::rsa::RsaKey;
use crate::token::{KeySet, MAX_LIFETIME_S, SigningKey, TokenError, decode_with_type, sign_with_type};

/// The `typ` header of ID tokens, which must differ from that of access tokens.
pub(crate) const ID_TYPE: &str = "JWT";
/// The `typ` header of access tokens (RFC 9068).
const ACCESS_TYPE: &str = "at+jwt";
/// The `typ` header of logout tokens (OpenID Connect Back-Channel Logout section 2.4).
const LOGOUT_TYPE: &str = "logout+jwt";

/// The claims of an ID token (OpenID Connect Core section 2).
#[derive(Clone, Debug, Serialize)]
pub struct IdClaims<'a, U> {
    /// The issuer.
    pub iss: &'a str,
    /// The client's ID.
    pub aud: &'a str,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// When the user last authenticated, in Unix seconds.
    pub auth_time: u64,
    /// Authentication context class: `1` for single-factor and `2` for two-factor authentication.
    pub acr: &'a str,
    /// The authentication methods (RFC 8176).
    pub amr: &'a [String],
    /// The browser session's ID.
    pub sid: &'a str,
    /// The nonce of the authorization request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<&'a str>,
    /// Hash of the access token that was issued with this ID token; see [`at_hash`].
    pub at_hash: String,
    /// `sub`, and the claims about the user that the scopes release.
    #[serde(flatten)]
    pub user: U,
}

/// The session that a verified `id_token_hint` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdTokenHint {
    /// The user.
    pub sub: PrincipalId,
    /// The client's ID.
    pub aud: String,
    /// The browser session's ID.
    pub sid: String,
}

#[derive(Deserialize)]
struct HintClaims {
    iss: String,
    sub: PrincipalId,
    aud: serde_json::Value,
    /// Names the client if the token has several audiences.
    azp: Option<String>,
    sid: String,
    at_hash: Option<String>,
    auth_time: Option<u64>,
}

impl HintClaims {
    /// Logout tokens and access tokens have the other claims too, but never `at_hash`. Of the two, only an
    /// access token can have `auth_time`, and it always has `azp`.
    const fn is_id_token(&self) -> bool {
        self.at_hash.is_some() || (self.auth_time.is_some() && self.azp.is_none())
    }
}

/// The claims of a logout token, without the fixed `events`.
#[derive(Clone, Debug, Serialize)]
pub struct LogoutClaims<'a> {
    /// The issuer.
    pub iss: &'a str,
    /// The user.
    pub sub: PrincipalId,
    /// The client's ID.
    pub aud: &'a str,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// The token's ID.
    pub jti: String,
    /// The browser session that has ended.
    pub sid: &'a str,
}

/// The key that signs one client's ID tokens and logout tokens.
#[derive(Clone, Copy, Debug)]
pub enum Signer<'a> {
    /// The cluster's signing key.
    Es256(&'a SigningKey),
    /// The RSA key that accompanies the cluster's signing key.
    Rs256(&'a RsaKey),
}

impl Signer<'_> {
    pub(crate) fn sign(self, typ: &str, claims: &impl Serialize) -> Result<String, TokenError> {
        match self {
            Self::Es256(key) => sign_with_type(typ, claims, key),
            Self::Rs256(key) => key.sign(typ, claims),
        }
    }
}

/// The keys that may have signed a client's token.
#[derive(Clone, Copy, Debug)]
pub struct VerificationKeys<'a> {
    /// The cluster's signing keys.
    pub cluster: &'a KeySet,
    /// The RSA keys.
    pub rsa: &'a [&'a RsaKey],
}

impl VerificationKeys<'_> {
    /// Returns the claims of a token that one of the keys has signed. `typ` is the expected header type.
    pub(crate) fn decode<T: DeserializeOwned>(self, typ: &str, token: &str) -> Result<T, TokenError> {
        match self.rsa.iter().find_map(|key| key.decode(token)) {
            Some(claims) => Ok(claims),
            None => decode_with_type(typ, token, self.cluster),
        }
    }
}

/// The claims of an app token: an access token that an OAuth client uses at this issuer, as for userinfo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppClaims {
    /// The issuer.
    pub iss: String,
    /// The user.
    pub sub: PrincipalId,
    /// Always the issuer itself, so that no other service accepts the token.
    pub aud: String,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// The token's ID.
    pub jti: String,
    /// The client's ID.
    pub client_id: String,
    /// The scopes that the user granted to the client.
    pub scope: String,
    /// The user's revocation counter when the token was issued. Raising the counter revokes the token.
    pub epoch: u64,
    /// The family of refresh tokens that this token was issued with. Revoking the family revokes this token.
    pub chain: String,
}

/// The claims of a resource token: an access token for an application's own APIs (RFC 9068).
///
/// Whatever its audience, it is never accepted as a cluster token. The parser of cluster tokens rejects
/// unknown claims in every release of Hearth, and it knows neither `azp` nor `chain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceClaims {
    /// The issuer.
    pub iss: String,
    /// The user, or the client itself.
    pub sub: PrincipalId,
    /// The APIs that may accept the token.
    pub aud: Vec<String>,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// The token's ID.
    pub jti: String,
    /// The client's ID.
    pub client_id: String,
    /// The client's ID again, under its OpenID Connect claim name.
    pub azp: String,
    /// The granted scopes.
    pub scope: String,
    /// The family of refresh tokens, or the client, whose revocation also revokes this token.
    pub chain: String,
    /// Claims about the subject.
    #[serde(flatten)]
    pub subject: serde_json::Map<String, serde_json::Value>,
}

impl From<AppClaims> for ResourceClaims {
    fn from(claims: AppClaims) -> Self {
        Self {
            iss: claims.iss,
            sub: claims.sub,
            aud: vec![claims.aud],
            exp: claims.exp,
            iat: claims.iat,
            jti: claims.jti,
            azp: claims.client_id.clone(),
            client_id: claims.client_id,
            scope: claims.scope,
            chain: claims.chain,
            subject: serde_json::Map::new(),
        }
    }
}

impl ResourceClaims {
    /// Signs the token.
    ///
    /// # Errors
    /// [`TokenError::Signature`] when the key is not usable.
    pub fn sign(&self, signer: Signer<'_>) -> Result<String, TokenError> {
        signer.sign(ACCESS_TYPE, self)
    }

    /// Returns whether the token has `azp` and `chain`, as only resource tokens do. The signature is not verified.
    #[must_use]
    pub fn looks_like_resource_token(text: &str) -> bool {
        crate::assertion::unverified_claims(text)
            .is_some_and(|claims| claims.contains_key("azp") && claims.contains_key("chain"))
    }

    /// Returns the claims if this issuer signed the token and it has not expired. Other kinds of token fail
    /// to parse because they lack `azp`.
    #[must_use]
    pub fn verify(text: &str, keys: &KeySet, rsa_keys: &[&RsaKey], issuer: &str, now_s: u64) -> Option<Self> {
        let keys = VerificationKeys {
            cluster: keys,
            rsa: rsa_keys,
        };
        let claims: Self = keys.decode(ACCESS_TYPE, text).ok()?;
        if claims.iss != issuer || claims.exp <= now_s {
            return None;
        }
        Some(claims)
    }
}

/// Signs an ID token.
///
/// # Errors
/// [`TokenError::Signature`] when the key is not usable.
pub fn sign_id(claims: &IdClaims<'_, impl Serialize>, signer: Signer<'_>) -> Result<String, TokenError> {
    signer.sign(ID_TYPE, claims)
}

/// Signs a logout token.
///
/// # Errors
/// [`TokenError::Signature`] when the key is not usable.
pub fn sign_logout(claims: &LogoutClaims<'_>, signer: Signer<'_>) -> Result<String, TokenError> {
    let mut claims = serde_json::to_value(claims).map_err(|_| TokenError::Malformed)?;
    claims["events"] = serde_json::json!({"http://schemas.openid.net/event/backchannel-logout": {}});
    signer.sign(LOGOUT_TYPE, &claims)
}

/// Signs an app token.
///
/// # Errors
/// Fails in the same cases as [`crate::token::sign`].
pub fn sign_access(claims: &AppClaims, key: &SigningKey) -> Result<String, TokenError> {
    if claims.exp.saturating_sub(claims.iat) > MAX_LIFETIME_S {
        return Err(TokenError::Times);
    }
    sign_with_type(ACCESS_TYPE, claims, key)
}

/// Verifies the `id_token_hint` that a client sends with a logout request. Expired tokens are accepted
/// (OpenID Connect RP-Initiated Logout section 2), because the hint only identifies the user and client and
/// grants no access.
///
/// # Errors
/// Fails for anything that this issuer did not sign as an ID token.
pub fn verify_hint(
    token: &str,
    keys: &KeySet,
    rsa_keys: &[&RsaKey],
    issuer: &str,
) -> Result<IdTokenHint, TokenError> {
    let keys = VerificationKeys {
        cluster: keys,
        rsa: rsa_keys,
    };
    let claims: HintClaims = keys.decode(ID_TYPE, token)?;
    if !claims.is_id_token() {
        return Err(TokenError::Malformed);
    }
    if claims.iss != issuer {
        return Err(TokenError::Issuer);
    }
    let only_audience = claims.aud.as_str().map(str::to_owned);
    Ok(IdTokenHint {
        sub: claims.sub,
        aud: claims.azp.or(only_audience).ok_or(TokenError::Audience)?,
        sid: claims.sid,
    })
}

/// Verifies an app token at Unix time `now_s`.
pub fn verify_access(token: &str, keys: &KeySet, issuer: &str, now_s: u64) -> Result<AppClaims, TokenError> {
    let claims: AppClaims = decode_with_type(ACCESS_TYPE, token, keys)?;
    if claims.iss != issuer {
        return Err(TokenError::Issuer);
    }
    if claims.aud != issuer {
        return Err(TokenError::Audience);
    }
    if claims.exp <= now_s {
        return Err(TokenError::Expired);
    }
    Ok(claims)
}

/// Computes the `at_hash` claim of an access token for ES256 and RS256 (OpenID Connect Core section 3.1.3.6).
#[must_use]
pub fn at_hash(access_token: &str) -> String {
    let digest = Sha256::digest(access_token.as_bytes());
    let half = digest.len() / 2;
    URL_SAFE_NO_PAD.encode(digest.get(..half).unwrap_or_default())
}
