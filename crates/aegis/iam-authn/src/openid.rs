//! Tokens for programs that sign people in here (OpenID Connect Core 1.0): the ID token, which tells the program who it
//! is, and the access token, which is for the userinfo endpoint or for the application's own APIs.
//!
//! None of them is an access token of the cluster: those have other claims and another audience, so that a program
//! which people sign in to cannot act in their name.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_types::PrincipalId;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::assertion::ClientKey;
use crate::token::{KeySet, MAX_LIFETIME_S, SigningKey, TokenError, open_as, sign_as};

/// An ID token is no `at+jwt`.
const ID_TYPE: &str = "JWT";
/// RFC 9068.
const ACCESS_TYPE: &str = "at+jwt";
/// OpenID Connect Back-Channel Logout section 2.4.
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
    /// `1`: one factor, `2`: two.
    pub acr: &'a str,
    /// The authentication methods (RFC 8176).
    pub amr: &'a [String],
    /// The browser session's ID.
    pub sid: &'a str,
    /// The nonce of the authorization request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<&'a str>,
    /// Ties the access token to it.
    pub at_hash: String,
    /// `sub`, and the claims about the user that the scopes release.
    #[serde(flatten)]
    pub user: U,
}

/// The session that a verified `id_token_hint` names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct IdTokenHint {
    iss: String,
    /// The user.
    pub sub: PrincipalId,
    /// The client's ID.
    pub aud: String,
    /// The browser session's ID.
    pub sid: String,
    /// Logout tokens have the other claims too, but not this one.
    auth_time: u64,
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

/// An RSA key for the tokens that clients verify. The cluster's own tokens are never signed with it.
pub struct RsaKey {
    kid: String,
    private: EncodingKey,
    public: ClientKey,
    jwk: serde_json::Value,
}

impl std::fmt::Debug for RsaKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RsaKey").field(&self.kid).finish()
    }
}

impl RsaKey {
    /// Reads a private key in PEM format.
    #[must_use]
    pub fn from_pem(kid: &str, pem: &[u8]) -> Option<Self> {
        let private = EncodingKey::from_rsa_pem(pem).ok()?;
        let mut jwk = serde_json::to_value(Jwk::from_encoding_key(&private, Algorithm::RS256).ok()?).ok()?;
        let members = jwk.as_object_mut()?;
        members.insert("kid".to_owned(), kid.into());
        members.insert("use".to_owned(), "sig".into());
        Some(Self {
            kid: kid.to_owned(),
            private,
            public: ClientKey::from_jwk(&jwk)?,
            jwk,
        })
    }

    /// The public key as a member of a JWKS document.
    #[must_use]
    pub const fn jwk(&self) -> &serde_json::Value {
        &self.jwk
    }
}

/// The key that signs one client's ID tokens and logout tokens.
#[derive(Clone, Copy, Debug)]
pub enum Signer<'a> {
    /// The cluster's signing key.
    Es256(&'a SigningKey),
    /// Its RSA companion.
    Rs256(&'a RsaKey),
}

impl Signer<'_> {
    fn sign(self, typ: &str, claims: &impl Serialize) -> Result<String, TokenError> {
        match self {
            Self::Es256(key) => sign_as(typ, claims, key),
            Self::Rs256(key) => {
                let mut header = Header::new(Algorithm::RS256);
                header.typ = Some(typ.to_owned());
                header.kid = Some(key.kid.clone());
                jsonwebtoken::encode(&header, claims, &key.private).map_err(|_| TokenError::Signature)
            }
        }
    }
}

/// What a program's access token says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppClaims {
    /// Who issued it.
    pub iss: String,
    /// Whom it is about.
    pub sub: PrincipalId,
    /// The issuer itself: nobody else takes it.
    pub aud: String,
    /// End of its life, in seconds since 1970.
    pub exp: u64,
    /// When it was issued, in seconds since 1970.
    pub iat: u64,
    /// Its own id.
    pub jti: String,
    /// The program.
    pub client_id: String,
    /// What the person let it know.
    pub scope: String,
    /// The person's epoch at that time.
    pub epoch: u64,
    /// The program's chain of tokens: when that has ended, so has this.
    pub chain: String,
}

/// An access token for an application's own APIs (RFC 9068). Whatever its audience, no build accepts it as a token of the
/// cluster, which has neither `azp` nor `chain` and allows no unknown claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceClaims {
    /// The issuer.
    pub iss: String,
    /// The user, or the client itself.
    pub sub: PrincipalId,
    /// The APIs that may accept it.
    pub aud: Vec<String>,
    /// Expiry time, in Unix seconds.
    pub exp: u64,
    /// Issue time, in Unix seconds.
    pub iat: u64,
    /// The token's ID.
    pub jti: String,
    /// The client's ID.
    pub client_id: String,
    /// The same, under its name in OpenID Connect.
    pub azp: String,
    /// The granted scopes.
    pub scope: String,
    /// The refresh-token family, or the client, that it ends with.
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

    /// Whether a token says that it is of this kind. That proves nothing.
    #[must_use]
    pub fn is_claimed_by(text: &str) -> bool {
        crate::assertion::unverified_claims(text).is_some_and(|claims| claims.contains_key("azp"))
    }

    /// The claims of a token that this issuer has signed and that has not expired. No other kind of token has `azp`.
    #[must_use]
    pub fn verify(text: &str, keys: &KeySet, rsa_keys: &[&RsaKey], issuer: &str, now_s: u64) -> Option<Self> {
        let by_rsa = rsa_keys.iter().find_map(|key| key.public.open(text));
        let claims: Self = by_rsa.or_else(|| open_as(ACCESS_TYPE, text, keys).ok())?;
        (claims.iss == issuer && now_s < claims.exp).then_some(claims)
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

/// Signs a program's access token.
///
/// # Errors
/// As [`crate::token::sign`].
pub fn sign_access(claims: &AppClaims, key: &SigningKey) -> Result<String, TokenError> {
    if claims.exp.saturating_sub(claims.iat) > MAX_LIFETIME_S {
        return Err(TokenError::Times);
    }
    sign_as(ACCESS_TYPE, claims, key)
}

/// Reads an ID token that a program shows again at the end of a sign-in. It may have expired long ago (OpenID Connect
/// RP-Initiated Logout section 2): it proves who was signed in to what, and opens nothing.
///
/// # Errors
/// [`TokenError`] for anything that this issuer did not sign as an ID token.
pub fn verify_hint(
    token: &str,
    keys: &KeySet,
    rsa_keys: &[&RsaKey],
    issuer: &str,
) -> Result<IdTokenHint, TokenError> {
    let claims: IdTokenHint = match rsa_keys.iter().find_map(|key| key.public.open(token)) {
        Some(claims) => claims,
        None => open_as(ID_TYPE, token, keys)?,
    };
    if claims.iss != issuer {
        return Err(TokenError::Issuer);
    }
    Ok(claims)
}

/// Checks a program's access token at `now_s` seconds since 1970.
///
/// # Errors
/// [`TokenError`].
pub fn verify_access(token: &str, keys: &KeySet, issuer: &str, now_s: u64) -> Result<AppClaims, TokenError> {
    let claims: AppClaims = open_as(ACCESS_TYPE, token, keys)?;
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

/// `at_hash` of an access token for ES256 and RS256 (OpenID Connect Core section 3.1.3.6).
#[must_use]
pub fn at_hash(access_token: &str) -> String {
    let digest = Sha256::digest(access_token.as_bytes());
    let half = digest.len() / 2;
    URL_SAFE_NO_PAD.encode(digest.get(..half).unwrap_or_default())
}
