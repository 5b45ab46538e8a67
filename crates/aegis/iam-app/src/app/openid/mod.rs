//! The OpenID Connect provider (OpenID Connect Core 1.0, with the authorization code flow of OAuth 2.1).
//!
//! ```text
//!  client ──browser──> authorize ──not signed in──> sign-in page ──> consent page
//!                          │ <───────────────────────────────────────────┘
//!                          └──browser, with a code──> client ──code, verifier, secret──> token chain
//! ```
//!
//! Authorization codes and refresh tokens are single-use, which one guarded store transaction enforces. A
//! second use shows that the code or token has leaked, and revokes the whole token chain. Only concurrent
//! refreshes get a grace period of a few seconds.

mod authorize;
mod backchannel;
mod browser;
mod claims;
mod client_settings;
mod clients;
mod custom_claims;
mod device;
mod forward_auth;
mod introspection;
mod logout;
mod origins;
mod resource_tokens;
mod rsa_keys;
mod tokens;

use std::fmt;

pub use authorize::{AuthorizationOutcome, AuthorizationRequest, AuthorizationStage};
pub(super) use browser::AuthenticatedUser;
pub use browser::{Browser, BrowserSignIn};
pub use claims::UserInfo;
pub(super) use client_settings::{MAX_URIS, check_uri};
pub use clients::{Client, ClientProof};
pub(super) use clients::{MAX_CLIENTS, imported_secret};
pub(super) use custom_claims::{MAX_CLAIMS, ROLE_PREFIXES, check_claim, is_role, refuse_reserved_name};
pub use forward_auth::{CALLBACK_PATH, ProtectedApplication};
pub use introspection::Introspection;
pub use logout::{LogoutRequest, ValidatedLogout};
pub use tokens::GrantError;

/// The scopes that clients can request.
pub const SCOPES: [&str; 5] = ["openid", "profile", "email", "groups", "offline_access"];

/// The OpenID Connect provider's in-memory state on one server.
#[derive(Default)]
pub(super) struct State {
    rsa_keys: rsa_keys::Cache,
    origins: origins::Cache,
    /// Wakes the task that sends logout tokens.
    session_ended: tokio::sync::Notify,
}

/// A subset of [`SCOPES`]. Unknown scopes are ignored, as OpenID Connect Core section 3.1.2.1 specifies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scopes(u8);

impl Scopes {
    /// Parses a space-separated list of scopes.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let bits = SCOPES.iter().enumerate().map(|(index, scope)| {
            let is_requested = text.split(' ').any(|word| word == *scope);
            u8::from(is_requested) << index
        });
        Self(bits.fold(0, |mask, bit| mask | bit))
    }

    #[must_use]
    pub fn has(self, scope: &str) -> bool {
        self.iter().any(|name| name == scope)
    }

    /// Returns whether this set is a superset of `other`.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn iter(self) -> impl Iterator<Item = &'static str> {
        let scopes = SCOPES.iter().enumerate();
        scopes
            .filter(move |(index, _)| self.0 & (1 << index) != 0)
            .map(|(_, scope)| *scope)
    }
}

impl fmt::Display for Scopes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, scope) in self.iter().enumerate() {
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{scope}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_scopes_are_ignored() {
        let scopes = Scopes::parse("openid  phone groups");
        assert_eq!(scopes.to_string(), "openid groups");
        assert!(scopes.has("groups") && !scopes.has("phone") && !scopes.has("profile"));
        assert!(scopes.covers(Scopes::parse("groups")) && !scopes.covers(Scopes::parse("profile")));
        assert_eq!(Scopes::parse("").to_string(), "");
    }
}
