//! Opaque secrets such as refresh tokens, API keys, service account secrets, device codes and the bootstrap
//! token. The client holds the plaintext; the server stores only its hash.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// Number of random bytes in a secret, matching the strength of SHA-256.
const SECRET_BYTES: usize = 32;
/// Maximum length of the handle that precedes the random part.
const MAX_HANDLE_BYTES: usize = 64;
/// `{"alg":"HS256","typ":"JWT"}` in base64url. It replaces the prefix in [`Secret::reveal_as_jwt`].
const JWT_HEADER: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9";

/// The purpose of a secret. Each kind has its own prefix, so that secret scanners can find leaked ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretKind {
    /// A refresh token for cluster access tokens.
    Refresh,
    /// The secret of a service account.
    ServiceAccount,
    /// The code that a device polls with during the device flow.
    DeviceCode,
    /// The secret of an OAuth client.
    Client,
    /// An OAuth authorization code, which the browser carries back to the client.
    AuthorizationCode,
    /// A refresh token issued to an OAuth client.
    AppRefresh,
    /// The session cookie of a signed-in browser.
    Browser,
    /// An API key, which every service accepts directly as its owner's credential.
    ApiKey,
    /// The token in an invitation, password reset or email verification link.
    UserLink,
}

impl SecretKind {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Refresh => "hearth-rt",
            Self::ServiceAccount => "hearth-sa",
            Self::DeviceCode => "hearth-dc",
            Self::Client => "hearth-cs",
            Self::AuthorizationCode => "hearth-ac",
            Self::AppRefresh => "hearth-ar",
            Self::Browser => "hearth-bs",
            Self::ApiKey => "hearth-ak",
            Self::UserLink => "hearth-ul",
        }
    }
}

/// A secret of the form `PREFIX.HANDLE.SECRET`, where the handle identifies the stored record. `Debug` omits
/// the random part.
#[derive(Clone)]
pub struct Secret {
    kind: SecretKind,
    handle: String,
    secret: String,
}

/// The input is not a secret of the expected kind. The error deliberately omits the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a secret of this cluster")]
pub struct SecretError;

/// The SHA-256 hash of a secret's random part. Unlike for a password, a fast hash suffices because the input
/// has 256 bits of entropy.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretHash(String);

impl Secret {
    /// Creates a secret from fresh random bytes.
    #[must_use]
    pub fn new(kind: SecretKind, handle: &str, random: &[u8; SECRET_BYTES]) -> Self {
        Self {
            kind,
            handle: handle.to_owned(),
            secret: URL_SAFE_NO_PAD.encode(random),
        }
    }

    /// Parses a secret presented by a client.
    ///
    /// # Errors
    /// Returns [`SecretError`] if `text` is malformed or of another kind.
    pub fn parse(kind: SecretKind, text: &str) -> Result<Self, SecretError> {
        let mut parts = text.split('.');
        let (Some(prefix), Some(middle), Some(secret), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(SecretError);
        };
        // Check the prefix before decoding, because most inputs are other kinds of credential.
        let handle = if prefix == kind.prefix() {
            middle.to_owned()
        } else if prefix == JWT_HEADER && kind == SecretKind::AppRefresh {
            handle_in_jwt(middle).ok_or(SecretError)?
        } else {
            return Err(SecretError);
        };
        let is_handle_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let is_handle_valid =
            (1..=MAX_HANDLE_BYTES).contains(&handle.len()) && handle.chars().all(is_handle_char);
        let decoded = URL_SAFE_NO_PAD.decode(secret).map_err(|_| SecretError)?;
        if !is_handle_valid || decoded.len() != SECRET_BYTES {
            return Err(SecretError);
        }
        Ok(Self {
            kind,
            handle,
            secret: secret.to_owned(),
        })
    }

    /// Returns the handle that identifies the stored record. It is not confidential.
    #[must_use]
    pub fn handle(&self) -> &str {
        &self.handle
    }

    /// Returns the full plaintext, which is given to the client only once.
    #[must_use]
    pub fn reveal(&self) -> String {
        format!("{}.{}.{}", self.kind.prefix(), self.handle, self.secret)
    }

    /// Returns the plaintext of an OAuth client's refresh token in the shape of a JWT, because keycloak-js
    /// fails on a refresh token that it cannot decode. The random part takes the place of the signature. The
    /// payload is therefore not authenticated, and has nothing to trust but the handle.
    #[must_use]
    pub fn reveal_as_jwt(&self) -> String {
        let payload = json!({"jti": self.handle, "typ": "Refresh"});
        let payload = URL_SAFE_NO_PAD.encode(payload.to_string());
        format!("{JWT_HEADER}.{payload}.{}", self.secret)
    }

    /// Returns the hash to store.
    #[must_use]
    pub fn hash(&self) -> SecretHash {
        SecretHash::of(&self.secret)
    }
}

fn handle_in_jwt(payload: &str) -> Option<String> {
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?;
    claims["jti"].as_str().map(str::to_owned)
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret")
            .field("kind", &self.kind)
            .field("handle", &self.handle)
            .finish_non_exhaustive()
    }
}

impl SecretHash {
    /// Hashes a high-entropy string, such as the bootstrap token.
    #[must_use]
    pub fn of(text: &str) -> Self {
        Self(URL_SAFE_NO_PAD.encode(Sha256::digest(text.as_bytes())))
    }

    /// Returns whether this is the hash of `text`, comparing in constant time.
    #[must_use]
    pub fn matches_plaintext(&self, text: &str) -> bool {
        self.0.as_bytes().ct_eq(Self::of(text).0.as_bytes()).into()
    }

    /// Returns whether two hashes are equal, comparing in constant time.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        self.0.as_bytes().ct_eq(other.0.as_bytes()).into()
    }

    /// Returns the hash as text, for use in lookup keys.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(..)")
    }
}

impl FromStr for SecretHash {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let decoded = URL_SAFE_NO_PAD.decode(text).map_err(|_| SecretError)?;
        if decoded.len() == <Sha256 as Digest>::output_size() {
            Ok(Self(text.to_owned()))
        } else {
            Err(SecretError)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_round_trips_and_debug_hides_the_secret() {
        let secret = Secret::new(SecretKind::Refresh, "0199-a", &[3; SECRET_BYTES]);
        let text = secret.reveal();
        assert!(text.starts_with("hearth-rt.0199-a."));
        let parsed = Secret::parse(SecretKind::Refresh, &text).unwrap();
        assert_eq!(parsed.handle(), "0199-a");
        assert_eq!(parsed.hash().as_str(), secret.hash().as_str());
        assert!(parsed.hash().matches(&secret.hash()));
        assert!(!text.contains(secret.hash().as_str()));
        assert!(!format!("{secret:?}").contains(&secret.secret));
    }

    #[test]
    fn only_a_clients_refresh_token_may_have_the_shape_of_a_jwt() {
        let secret = Secret::new(SecretKind::AppRefresh, "0199-a", &[3; SECRET_BYTES]);
        let text = secret.reveal_as_jwt();
        let parsed = Secret::parse(SecretKind::AppRefresh, &text).unwrap();
        assert_eq!(parsed.reveal(), secret.reveal());
        assert!(Secret::parse(SecretKind::Refresh, &text).is_err());

        for payload in [r#"{"jti": "../x"}"#, r#"{"jti": 1}"#, "[]", "0199-a"] {
            let text = format!(
                "{JWT_HEADER}.{}.{}",
                URL_SAFE_NO_PAD.encode(payload),
                secret.secret
            );
            assert!(Secret::parse(SecretKind::AppRefresh, &text).is_err(), "{payload}");
        }
    }

    #[test]
    fn rejects_other_kinds_and_malformed_input() {
        let text = Secret::new(SecretKind::Refresh, "h", &[3; SECRET_BYTES]).reveal();
        assert!(Secret::parse(SecretKind::ServiceAccount, &text).is_err());
        for bad in [
            "",
            "a.b.c",
            "hearth-rt.h.",
            "hearth-rt..x",
            "hearth-rt.../x.AAAA",
            &format!("{text}.x"),
            &text[..40],
        ] {
            assert!(Secret::parse(SecretKind::Refresh, bad).is_err(), "`{bad}`");
        }
    }
}
