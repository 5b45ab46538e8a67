//! Keycloak's token format, for applications that were written against it.
//!
//! Both kinds of token have the header type `JWT`; the claim `typ` tells them apart. An access token has no
//! claim that Keycloak's lacks. Its chain, the sign-in that it comes from, is part of its `jti`.

use hearth_types::PrincipalId;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::openid::{ID_TYPE, ResourceClaims, Signer, VerificationKeys};
use crate::token::TokenError;

const BEARER_KIND: &str = "Bearer";
const ID_KIND: &str = "ID";
/// Separates the chain from the unique part of a `jti`.
const CHAIN_SEPARATOR: char = '.';

/// Returns the `jti` of an access token.
#[must_use]
pub fn token_id(chain: &str, unique_id: &str) -> String {
    format!("{chain}{CHAIN_SEPARATOR}{unique_id}")
}

/// Signs an access token. `session` is the browser session's ID; a client's own token has none.
///
/// # Errors
/// [`TokenError::Signature`] when the key is not usable.
pub fn sign_access(
    claims: &ResourceClaims,
    session: Option<&str>,
    signer: Signer<'_>,
) -> Result<String, TokenError> {
    let mut token = common_claims(claims, session);
    token.insert("jti".to_owned(), token_id(&claims.chain, &claims.jti).into());
    token.insert("typ".to_owned(), BEARER_KIND.into());
    token.insert("scope".to_owned(), claims.scope.as_str().into());
    signer.sign(ID_TYPE, &token)
}

/// What an ID token has besides the claims that it shares with an access token.
#[derive(Debug)]
pub struct IdTokenFields<'a> {
    /// The browser session's ID; a client's own token has none.
    pub session: Option<&'a str>,
    /// The nonce of the authorization request.
    pub nonce: Option<&'a str>,
    /// Hash of the access token that was issued with this ID token.
    pub at_hash: String,
}

/// Signs an ID token. The chain and the scope in `claims` are not used.
///
/// # Errors
/// [`TokenError::Signature`] when the key is not usable.
pub fn sign_id(
    claims: &ResourceClaims,
    fields: IdTokenFields<'_>,
    signer: Signer<'_>,
) -> Result<String, TokenError> {
    let mut token = common_claims(claims, fields.session);
    token.insert("jti".to_owned(), claims.jti.as_str().into());
    token.insert("typ".to_owned(), ID_KIND.into());
    token.insert("at_hash".to_owned(), fields.at_hash.into());
    if let Some(nonce) = fields.nonce {
        token.insert("nonce".to_owned(), nonce.into());
    }
    signer.sign(ID_TYPE, &token)
}

fn common_claims(claims: &ResourceClaims, session: Option<&str>) -> Map<String, Value> {
    let mut token = claims.subject.clone();
    token.insert("iss".to_owned(), claims.iss.as_str().into());
    token.insert("sub".to_owned(), claims.sub.to_string().into());
    token.insert("azp".to_owned(), claims.azp.as_str().into());
    token.insert("iat".to_owned(), claims.iat.into());
    token.insert("exp".to_owned(), claims.exp.into());
    if let Some(session) = session {
        token.insert("sid".to_owned(), session.into());
    }
    let audience = match claims.aud.as_slice() {
        [] => None,
        [only] => Some(only.as_str().into()),
        several => Some(several.into()),
    };
    token.extend(audience.map(|audience| ("aud".to_owned(), audience)));
    token
}

#[derive(Deserialize)]
struct AccessToken {
    iss: String,
    sub: PrincipalId,
    #[serde(default)]
    aud: Value,
    exp: u64,
    iat: u64,
    jti: String,
    azp: String,
    scope: String,
    #[serde(flatten)]
    subject: Map<String, Value>,
}

/// Returns the claims of an access token that one of `keys` has signed for `issuer`, unless it has expired.
#[must_use]
pub fn verify_access(
    text: &str,
    keys: VerificationKeys<'_>,
    issuer: &str,
    now_s: u64,
) -> Option<ResourceClaims> {
    let token: AccessToken = keys.decode(ID_TYPE, text).ok()?;
    let is_access_token = token.subject.get("typ").is_some_and(|kind| kind == BEARER_KIND);
    if !is_access_token || token.iss != issuer || token.exp <= now_s {
        return None;
    }
    let (chain, jti) = token.jti.split_once(CHAIN_SEPARATOR)?;
    let aud = match token.aud {
        Value::Null => Vec::new(),
        Value::String(only) => vec![only],
        several => serde_json::from_value(several).ok()?,
    };
    Some(ResourceClaims {
        iss: token.iss,
        sub: token.sub,
        aud,
        exp: token.exp,
        iat: token.iat,
        jti: jti.to_owned(),
        client_id: token.azp.clone(),
        azp: token.azp,
        scope: token.scope,
        chain: chain.to_owned(),
        subject: token.subject,
    })
}
