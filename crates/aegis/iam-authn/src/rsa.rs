//! RSA keys for the tokens of OAuth clients.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::encoding::{AsDer as _, PublicKeyX509Der};
use aws_lc_rs::rsa::{KeyPair, PublicKeyComponents};
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::EncodingKey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::assertion::ClientKey;
use crate::token::TokenError;

/// An RSA key for the tokens that clients verify. The cluster's own tokens are never signed with it.
pub struct RsaKey {
    kid: String,
    /// The key is parsed once, because parsing and checking it costs more than a signature.
    pair: KeyPair,
    public: ClientKey,
    /// The public key as an X.509 `SubjectPublicKeyInfo`, in base64.
    public_base64: String,
    jwk: Value,
}

impl std::fmt::Debug for RsaKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RsaKey").field(&self.kid).finish()
    }
}

#[derive(Serialize)]
struct Header<'a> {
    typ: &'a str,
    alg: &'a str,
    kid: &'a str,
}

fn encode_part(part: &impl Serialize) -> Result<String, TokenError> {
    let json = serde_json::to_vec(part).map_err(|_| TokenError::Malformed)?;
    Ok(URL_SAFE_NO_PAD.encode(json))
}

impl RsaKey {
    /// Reads a private key in PEM format.
    #[must_use]
    pub fn from_pem(kid: &str, pem: &[u8]) -> Option<Self> {
        Self::from_der(Some(kid), EncodingKey::from_rsa_pem(pem).ok()?.as_bytes())
    }

    /// Reads a private key of at least 2048 bits in PKCS #1 or PKCS #8 format. Without `kid`, the key's ID is
    /// the hash of its public key, as in Keycloak.
    #[must_use]
    pub fn from_der(kid: Option<&str>, der: &[u8]) -> Option<Self> {
        let pair = KeyPair::from_der(der)
            .or_else(|_| KeyPair::from_pkcs8(der))
            .ok()?;
        let public_der: PublicKeyX509Der<'_> = pair.public_key().as_der().ok()?;
        let kid = match kid {
            Some(kid) => kid.to_owned(),
            None => URL_SAFE_NO_PAD.encode(Sha256::digest(public_der.as_ref())),
        };
        let components = PublicKeyComponents::<Vec<u8>>::from(pair.public_key());
        let jwk = json!({
            "kty": "RSA",
            "alg": "RS256",
            "use": "sig",
            "kid": kid,
            "n": URL_SAFE_NO_PAD.encode(&components.n),
            "e": URL_SAFE_NO_PAD.encode(&components.e),
        });
        Some(Self {
            kid,
            public: ClientKey::from_jwk(&jwk)?,
            public_base64: STANDARD.encode(public_der.as_ref()),
            pair,
            jwk,
        })
    }

    /// The key's ID.
    #[must_use]
    pub fn kid(&self) -> &str {
        &self.kid
    }

    /// The public key as a member of a JWKS document.
    #[must_use]
    pub const fn jwk(&self) -> &Value {
        &self.jwk
    }

    /// The public key as in a PEM file, without the first and last line.
    #[must_use]
    pub fn public_base64(&self) -> &str {
        &self.public_base64
    }

    /// Signs a JWT with RS256. `typ` goes into its header.
    pub(crate) fn sign(&self, typ: &str, claims: &impl Serialize) -> Result<String, TokenError> {
        let header = Header {
            typ,
            alg: "RS256",
            kid: &self.kid,
        };
        let message = format!("{}.{}", encode_part(&header)?, encode_part(claims)?);
        let mut signature = vec![0; self.pair.public_modulus_len()];
        let hash = digest(&SHA256, message.as_bytes());
        self.pair
            .sign_digest(&RSA_PKCS1_SHA256, &hash, &mut signature)
            .map_err(|_| TokenError::Signature)?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the claims of a JWT that this key has signed.
    pub(crate) fn decode<T: DeserializeOwned>(&self, token: &str) -> Option<T> {
        self.public.decode_verified(token)
    }
}
