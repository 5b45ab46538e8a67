//! Signed tokens (RFC 7519). Any member with the public key can verify a token, whichever member signed it.
//!
//! A token carries the user name and the auth revision at which it was issued. The auth revision counts the
//! changes to users and roles. This module does not compare it: the permission checks reject a token whose
//! revision is no longer current.

use std::{path::PathBuf, time::Duration};

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use crate::auth::tokens::DEFAULT_TTL_S;

/// An error in the JWT options or keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwtConfigError {
    #[error("unknown option `{0}`; use pub-key, priv-key, sign-method or ttl")]
    Unknown(String),
    #[error("unsupported sign-method `{0}`; use HS, RS or PS with 256, 384 or 512, ES256, ES384 or EdDSA")]
    Method(String),
    #[error("invalid ttl `{0}`; use a duration such as 10m or 90s")]
    Ttl(String),
    #[error("cannot read the key `{path}`: {why}", path = path.display())]
    File { path: PathBuf, why: String },
    #[error("the {which} does not fit the sign-method; it has to be PEM (the private one PKCS#8)")]
    Key {
        /// The option that names the key: `pub-key` or `priv-key`.
        which: &'static str,
    },
    #[error("{0} is needed for this sign-method")]
    Missing(&'static str),
    #[error("pub-key and priv-key do not match")]
    Mismatch,
}

#[derive(Debug, Serialize, Deserialize)]
struct Claims {
    username: String,
    revision: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exp: Option<u64>,
}

/// Signs and verifies tokens.
pub struct Jwt {
    header: Header,
    /// `None` if this member has no private key and can only verify tokens.
    signing_key: Option<EncodingKey>,
    verifying_key: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

impl Jwt {
    /// Parses the options of the `auth_token` setting, and reads the key files that they name.
    pub fn load(options: &[(String, String)]) -> Result<Jwt, JwtConfigError> {
        let mut public = None;
        let mut private = None;
        let mut method = "";
        let mut ttl = Duration::from_secs(DEFAULT_TTL_S);
        for (name, value) in options {
            match name.as_str() {
                "pub-key" => public = read_key_file(value)?,
                "priv-key" => private = read_key_file(value)?,
                "sign-method" => method = value,
                // An empty value keeps the default.
                "ttl" if value.is_empty() => {}
                "ttl" => ttl = parse_go_duration(value).ok_or_else(|| JwtConfigError::Ttl(value.clone()))?,
                other => return Err(JwtConfigError::Unknown(other.to_owned())),
            }
        }
        let algorithm: Algorithm = method
            .parse()
            .map_err(|_| JwtConfigError::Method(method.to_owned()))?;
        Jwt::new(algorithm, public.as_deref(), private.as_deref(), ttl)
    }

    pub fn new(
        algorithm: Algorithm,
        public: Option<&[u8]>,
        private: Option<&[u8]>,
        ttl: Duration,
    ) -> Result<Jwt, JwtConfigError> {
        let (signing_key, verifying_key) = parse_keys(algorithm.family(), public, private)?;
        let mut validation = Validation::new(algorithm);
        validation.leeway = 0;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        // Accept tokens without `exp`, as etcd does. Only a holder of the private key can create one.
        validation.required_spec_claims.clear();
        let jwt = Jwt {
            header: Header::new(algorithm),
            signing_key,
            verifying_key,
            validation,
            ttl,
        };
        // Sign and verify a probe token to detect keys that are not a pair.
        if jwt.signing_key.is_some() {
            let probe = jwt.sign("probe", 1).ok_or(JwtConfigError::Mismatch)?;
            if jwt.verify(&probe).is_none() {
                return Err(JwtConfigError::Mismatch);
            }
        }
        Ok(jwt)
    }

    /// Issues a token for a user at an auth revision. Returns `None` without a private key.
    pub fn sign(&self, username: &str, revision: u64) -> Option<String> {
        let signing_key = self.signing_key.as_ref()?;
        let exp = jsonwebtoken::get_current_timestamp() + self.ttl.as_secs().max(1);
        let claims = Claims {
            username: username.to_owned(),
            revision,
            exp: Some(exp),
        };
        jsonwebtoken::encode(&self.header, &claims, signing_key).ok()
    }

    /// Returns the user name and auth revision of a valid, unexpired token.
    pub(crate) fn verify(&self, token: &str) -> Option<(String, u64)> {
        let data = jsonwebtoken::decode::<Claims>(token, &self.verifying_key, &self.validation).ok()?;
        Some((data.claims.username, data.claims.revision))
    }
}

/// Returns `None` for an empty path, which means that the option is unset.
fn read_key_file(path: &str) -> Result<Option<Vec<u8>>, JwtConfigError> {
    if path.is_empty() {
        return Ok(None);
    }
    std::fs::read(path)
        .map(Some)
        .map_err(|error| JwtConfigError::File {
            path: path.into(),
            why: error.to_string(),
        })
}

/// Returns the signing key, if there is a private key, and the verifying key.
fn parse_keys(
    family: AlgorithmFamily,
    public: Option<&[u8]>,
    private: Option<&[u8]>,
) -> Result<(Option<EncodingKey>, DecodingKey), JwtConfigError> {
    if family == AlgorithmFamily::Hmac {
        // HMAC uses the same secret to sign and to verify.
        let secret = private.filter(|key| !key.is_empty());
        let secret = secret.ok_or(JwtConfigError::Missing("priv-key"))?;
        return Ok((
            Some(EncodingKey::from_secret(secret)),
            DecodingKey::from_secret(secret),
        ));
    }
    let public = public.ok_or(JwtConfigError::Missing("pub-key"))?;
    let (signing_key, verifying_key) = match family {
        AlgorithmFamily::Rsa => (
            private.map(EncodingKey::from_rsa_pem),
            DecodingKey::from_rsa_pem(public),
        ),
        AlgorithmFamily::Ec => (
            private.map(EncodingKey::from_ec_pem),
            DecodingKey::from_ec_pem(public),
        ),
        // Only EdDSA is left.
        _ => (
            private.map(EncodingKey::from_ed_pem),
            DecodingKey::from_ed_pem(public),
        ),
    };
    let signing_key = signing_key
        .transpose()
        .map_err(|_| JwtConfigError::Key { which: "priv-key" })?;
    let verifying_key = verifying_key.map_err(|_| JwtConfigError::Key { which: "pub-key" })?;
    Ok((signing_key, verifying_key))
}

/// Parses a non-zero duration in Go's syntax, with whole numbers only: `1h30m`, `90s`, `500ms`.
fn parse_go_duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut sum = Duration::ZERO;
    while !rest.is_empty() {
        let number_len = rest.find(|c: char| !c.is_ascii_digit())?;
        let (number, after_number) = rest.split_at(number_len);
        let unit_len = after_number
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_len);
        let number: u64 = number.parse().ok()?;
        let part = match unit {
            "h" => Duration::from_secs(number.checked_mul(3600)?),
            "m" => Duration::from_secs(number.checked_mul(60)?),
            "s" => Duration::from_secs(number),
            "ms" => Duration::from_millis(number),
            _ => return None,
        };
        sum = sum.checked_add(part)?;
        rest = after_unit;
    }
    if sum.is_zero() { None } else { Some(sum) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hmac(secret: &str, ttl: Duration) -> Jwt {
        Jwt::new(Algorithm::HS256, None, Some(secret.as_bytes()), ttl).unwrap()
    }

    #[test]
    fn token_verifies_only_with_the_same_key_and_algorithm() {
        let jwt = hmac("one", Duration::from_secs(60));
        let token = jwt.sign("alice", 7).unwrap();
        assert_eq!(jwt.verify(&token), Some(("alice".to_owned(), 7)));
        assert_eq!(hmac("two", Duration::from_secs(60)).verify(&token), None);
        let other = Jwt::new(Algorithm::HS384, None, Some(b"one"), Duration::from_secs(60)).unwrap();
        assert_eq!(other.verify(&token), None, "another method with the same key");
        for malformed in ["", "x", "a.b.c", "abc.5"] {
            assert_eq!(jwt.verify(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn expired_token_is_rejected() {
        let jwt = hmac("one", Duration::from_secs(60));
        let now = jsonwebtoken::get_current_timestamp();
        let token_with_expiry = |exp| {
            let claims = Claims {
                username: "alice".into(),
                revision: 7,
                exp,
            };
            jsonwebtoken::encode(&jwt.header, &claims, jwt.signing_key.as_ref().unwrap()).unwrap()
        };
        assert_eq!(jwt.verify(&token_with_expiry(Some(now - 2))), None);
        assert!(jwt.verify(&token_with_expiry(Some(now + 60))).is_some());
        assert!(jwt.verify(&token_with_expiry(None)).is_some());
    }

    #[test]
    fn missing_keys_and_invalid_options_are_rejected() {
        let ttl = Duration::from_secs(60);
        let key_error = |algorithm, public, private| Jwt::new(algorithm, public, private, ttl).err().unwrap();
        assert_eq!(
            key_error(Algorithm::HS256, None, None),
            JwtConfigError::Missing("priv-key")
        );
        assert_eq!(
            key_error(Algorithm::RS256, None, None),
            JwtConfigError::Missing("pub-key")
        );
        assert_eq!(
            key_error(Algorithm::ES256, Some(b"rubbish"), None),
            JwtConfigError::Key { which: "pub-key" }
        );
        let load_error = |options: &[(&str, &str)]| {
            let options: Vec<_> = options
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            Jwt::load(&options).err().unwrap()
        };
        assert_eq!(load_error(&[]), JwtConfigError::Method(String::new()));
        assert_eq!(
            load_error(&[("sign-method", "none")]),
            JwtConfigError::Method("none".into())
        );
        assert_eq!(
            load_error(&[("colour", "red")]),
            JwtConfigError::Unknown("colour".into())
        );
        assert_eq!(load_error(&[("ttl", "soon")]), JwtConfigError::Ttl("soon".into()));
    }

    #[test]
    fn parses_go_durations() {
        let table = [
            ("10m", Some(600_000)),
            ("1h30m", Some(5_400_000)),
            ("90s", Some(90_000)),
            ("250ms", Some(250)),
            ("", None),
            ("10", None),
            ("m", None),
            ("0s", None),
            ("1d", None),
        ];
        for (text, millis) in table {
            assert_eq!(
                parse_go_duration(text),
                millis.map(Duration::from_millis),
                "{text}"
            );
        }
    }
}
