//! Client authentication with a signed JWT (`private_key_jwt`: RFC 7523 section 2.2, OpenID Connect Core
//! section 9). An OAuth client or service account signs an assertion with its private key, so the server
//! stores no secret.
//!
//! The registered key determines which algorithms are accepted. The assertion's own header never does.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The value of the `client_assertion_type` parameter.
pub const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// Supported signature algorithms for assertions.
pub const ALGORITHMS: [&str; 4] = ["ES256", "RS256", "PS256", "EdDSA"];
/// Maximum remaining lifetime of an assertion, in seconds. Widely used clients issue assertions that last an
/// hour.
pub const MAX_LIFETIME_S: u64 = 3600;
/// Tolerated skew of a client's clock, in seconds.
pub(crate) const MAX_CLOCK_SKEW_S: u64 = 60;
/// Maximum size of an assertion or ID token. Longer input is rejected without parsing.
pub(crate) const MAX_TOKEN_BYTES: usize = 32 << 10;
const MAX_JTI_BYTES: usize = 256;
/// Minimum size of an RSA key in DER: a 2048-bit modulus plus the exponent and encoding overhead.
const MIN_RSA_DER_BYTES: usize = 266;
/// Size of an uncompressed P-256 point.
const P256_KEY_BYTES: usize = 65;
const ED25519_KEY_BYTES: usize = 32;

/// The public key of an OAuth client, a service account or an external issuer.
pub struct ClientKey {
    key: DecodingKey,
    algorithms: &'static [Algorithm],
}

/// The identity of a verified assertion. The caller must record it to prevent replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedAssertion {
    /// The `jti` claim, unique per client.
    pub id: String,
    /// Expiry time, in Unix seconds. The assertion could be replayed until then.
    pub expires_at_s: u64,
}

/// The reason why a key or an assertion is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssertionError {
    /// The input is not a supported public key.
    #[error(
        "this is not a public key (PEM, `BEGIN PUBLIC KEY`) of P-256, Ed25519, or RSA with at least 2048 bits"
    )]
    Key,
    /// The assertion is malformed or not signed with one of the client's keys.
    #[error("the assertion is not signed with a key of this client")]
    Signature,
    /// The issuer, subject or audience is wrong, or `jti` is empty or too long.
    #[error("the assertion has the wrong issuer, subject or audience")]
    Claims,
    /// The assertion has expired, is not valid yet, or expires too far in the future.
    #[error("the assertion has expired, or is valid for more than an hour")]
    Times,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    sub: String,
    /// A string or an array of strings (RFC 7519 section 4.1.3).
    aud: serde_json::Value,
    exp: u64,
    nbf: Option<u64>,
    jti: String,
}

impl ClientKey {
    /// Parses a PEM-encoded SubjectPublicKeyInfo, as written by `openssl pkey -pubout`.
    ///
    /// # Errors
    /// Returns [`AssertionError::Key`] for an unsupported key or a private key.
    pub fn from_pem(pem: &str) -> Result<Self, AssertionError> {
        if !pem.trim_start().starts_with("-----BEGIN PUBLIC KEY-----") {
            return Err(AssertionError::Key);
        }
        let pem = pem.trim().as_bytes();
        let length = |key: &DecodingKey| key.try_get_as_bytes().map_or(0, <[u8]>::len);
        if let Ok(key) = DecodingKey::from_ec_pem(pem) {
            if length(&key) != P256_KEY_BYTES {
                return Err(AssertionError::Key);
            }
            let algorithms = &[Algorithm::ES256];
            return Ok(Self { key, algorithms });
        }
        if let Ok(key) = DecodingKey::from_ed_pem(pem) {
            if length(&key) != ED25519_KEY_BYTES {
                return Err(AssertionError::Key);
            }
            let algorithms = &[Algorithm::EdDSA];
            return Ok(Self { key, algorithms });
        }
        let key = DecodingKey::from_rsa_pem(pem).map_err(|_| AssertionError::Key)?;
        if length(&key) < MIN_RSA_DER_BYTES {
            return Err(AssertionError::Key);
        }
        let algorithms = &[Algorithm::RS256, Algorithm::PS256];
        Ok(Self { key, algorithms })
    }

    /// Parses one key of a JWKS document (RFC 7517). Returns `None` for symmetric keys, unsupported key types
    /// and keys that are not for signing.
    #[must_use]
    pub fn from_jwk(jwk: &serde_json::Value) -> Option<Self> {
        let member = |name: &str| jwk.get(name).and_then(serde_json::Value::as_str);
        if member("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let (key, algorithms): (_, &[Algorithm]) = match (member("kty")?, member("crv")) {
            ("EC", Some("P-256")) => (
                DecodingKey::from_ec_components(member("x")?, member("y")?),
                &[Algorithm::ES256],
            ),
            ("OKP", Some("Ed25519")) => (DecodingKey::from_ed_components(member("x")?), &[Algorithm::EdDSA]),
            ("RSA", _) => (
                DecodingKey::from_rsa_components(member("n")?, member("e")?),
                &[Algorithm::RS256, Algorithm::PS256],
            ),
            _ => return None,
        };
        Some(Self {
            key: key.ok()?,
            algorithms,
        })
    }

    /// Returns the token's claims if this key signed it. The claims are not validated.
    pub(crate) fn decode_verified<T: DeserializeOwned>(&self, assertion: &str) -> Option<T> {
        if assertion.len() > MAX_TOKEN_BYTES {
            return None;
        }
        // `Validation::new` takes a single algorithm, which the full list then replaces.
        let mut validation = Validation::new(*self.algorithms.first()?);
        validation.algorithms = self.algorithms.to_vec();
        // The library checks only the signature, because it cannot use the caller's clock.
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let data = jsonwebtoken::decode(assertion, &self.key, &validation);
        data.ok().map(|data| data.claims)
    }
}

impl fmt::Debug for ClientKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientKey").field(&self.algorithms).finish()
    }
}

/// Returns the assertion's `sub` claim without verifying the signature.
#[must_use]
pub fn claimed_client(assertion: &str) -> Option<String> {
    unverified_claim(assertion, "sub")
}

/// Returns a string claim without verifying the token's signature.
pub(crate) fn unverified_claim(token: &str, name: &str) -> Option<String> {
    let claims = unverified_claims(token)?;
    let claim = claims.get(name)?.as_str()?;
    Some(claim.to_owned())
}

/// Returns the claims of a JWT without verifying its signature.
#[must_use]
pub fn unverified_claims(token: &str) -> Option<serde_json::Map<String, serde_json::Value>> {
    // A JWT is `HEADER.PAYLOAD.SIGNATURE`.
    let payload = token.split('.').nth(1)?;
    let json = URL_SAFE_NO_PAD.decode(payload).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Verifies an assertion of `client` at Unix time `now_s`. It must be addressed to one of `audiences`.
pub fn verify(
    assertion: &str,
    keys: &[ClientKey],
    client: &str,
    audiences: &[&str],
    now_s: u64,
) -> Result<VerifiedAssertion, AssertionError> {
    let claims = keys.iter().find_map(|key| key.decode_verified(assertion));
    let claims: Claims = claims.ok_or(AssertionError::Signature)?;

    let is_accepted =
        |audience: &serde_json::Value| audience.as_str().is_some_and(|name| audiences.contains(&name));
    let audience_matches = match &claims.aud {
        serde_json::Value::Array(list) => list.iter().any(is_accepted),
        single => is_accepted(single),
    };
    let has_id = (1..=MAX_JTI_BYTES).contains(&claims.jti.len());
    if claims.iss != client || claims.sub != client || !audience_matches || !has_id {
        return Err(AssertionError::Claims);
    }

    let max_expiry = now_s.saturating_add(MAX_LIFETIME_S + MAX_CLOCK_SKEW_S);
    let has_begun = claims
        .nbf
        .is_none_or(|not_before| not_before <= now_s.saturating_add(MAX_CLOCK_SKEW_S));
    if claims.exp <= now_s || claims.exp > max_expiry || !has_begun {
        return Err(AssertionError::Times);
    }
    Ok(VerifiedAssertion {
        id: claims.jti,
        expires_at_s: claims.exp,
    })
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{EncodingKey, Header};
    use serde_json::json;

    use super::*;

    const URL: &str = "https://aegis.test";

    fn sign_assertion(pair: &rcgen::KeyPair, claims: &serde_json::Value) -> String {
        let key = EncodingKey::from_ec_der(&pair.serialize_der());
        jsonwebtoken::encode(&Header::new(Algorithm::ES256), claims, &key).unwrap()
    }

    #[test]
    fn accepts_only_valid_assertions_signed_by_the_client() {
        let pair = rcgen::KeyPair::generate().unwrap();
        let other = rcgen::KeyPair::generate().unwrap();
        let keys = [ClientKey::from_pem(&pair.public_key_pem()).unwrap()];
        let valid_claims = json!({"iss": "wiki", "sub": "wiki", "aud": URL, "exp": 200, "jti": "1"});
        let with_claim = |name: &str, value: serde_json::Value| {
            let mut claims = valid_claims.clone();
            claims[name] = value;
            claims
        };
        let now_s = 100;
        let check = |text: &str| verify(text, &keys, "wiki", &[URL], now_s);
        let expected = VerifiedAssertion {
            id: "1".to_owned(),
            expires_at_s: 200,
        };

        // Valid assertions, with one audience and with a list of audiences.
        let text = sign_assertion(&pair, &valid_claims);
        assert_eq!(claimed_client(&text).as_deref(), Some("wiki"));
        assert_eq!(check(&text), Ok(expected.clone()));
        assert_eq!(
            check(&sign_assertion(&pair, &with_claim("aud", json!(["x", URL])))),
            Ok(expected)
        );

        // A foreign key, and then one wrong claim at a time.
        assert_eq!(
            check(&sign_assertion(&other, &valid_claims)),
            Err(AssertionError::Signature)
        );
        for (name, value, error) in [
            ("iss", json!("app"), AssertionError::Claims),
            ("sub", json!("app"), AssertionError::Claims),
            ("aud", json!("https://evil.test"), AssertionError::Claims),
            ("aud", json!([]), AssertionError::Claims),
            ("jti", json!(""), AssertionError::Claims),
            // Expired, valid for too long, and not valid yet even with clock skew.
            ("exp", json!(100), AssertionError::Times),
            ("exp", json!(100_000), AssertionError::Times),
            ("nbf", json!(180), AssertionError::Times),
            // A claim of the wrong type fails the decoding.
            ("exp", json!("200"), AssertionError::Signature),
        ] {
            assert_eq!(
                check(&sign_assertion(&pair, &with_claim(name, value.clone()))),
                Err(error),
                "{name} {value}"
            );
        }

        // Algorithm confusion attacks: HMAC with the public key as its secret, then a missing signature.
        let secret = EncodingKey::from_secret(pair.public_key_pem().as_bytes());
        let hmac = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &valid_claims, &secret).unwrap();
        assert_eq!(check(&hmac), Err(AssertionError::Signature));
        let (header, rest) = text.split_once('.').unwrap();
        let none_header = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
        let payload = rest.split_once('.').unwrap().0;
        for text in [
            format!("{none_header}.{payload}."),
            format!("{header}.{payload}."),
            String::new(),
        ] {
            assert_eq!(check(&text), Err(AssertionError::Signature), "{text}");
        }
    }

    #[test]
    fn private_and_unsupported_keys_are_rejected() {
        let pair = rcgen::KeyPair::generate().unwrap();
        let p384 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let ed25519 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        assert!(ClientKey::from_pem(&ed25519.public_key_pem()).is_ok());
        for pem in [
            pair.serialize_pem(),
            p384.public_key_pem(),
            "x".to_owned(),
            String::new(),
        ] {
            assert!(ClientKey::from_pem(&pem).is_err(), "{pem}");
        }
    }
}
