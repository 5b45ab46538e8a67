//! OAuth scopes, which select the claims and tokens that a client gets.
//!
//! A scope is either built in or a *client scope*, which an administrator or an import defines. The clients
//! of a realm have only client scopes, apart from `openid`.

use std::collections::BTreeSet;
use std::fmt;

use crate::state::clients::Client;

/// The built-in scopes.
pub const SCOPES: [&str; 5] = ["openid", "profile", "email", "groups", "offline_access"];

/// A set of scope names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scopes(BTreeSet<String>);

impl Scopes {
    /// Parses a space-separated list of scopes.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        text.split(' ').filter(|name| !name.is_empty()).collect()
    }

    #[must_use]
    pub fn has(&self, scope: &str) -> bool {
        self.0.contains(scope)
    }

    /// Returns whether this set is a superset of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.0.is_superset(&other.0)
    }

    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect()
    }

    /// Returns the built-in scopes in their usual order, and then the others.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let built_in = SCOPES.into_iter().filter(|name| self.has(name));
        built_in.chain(self.custom())
    }

    /// Returns the scopes that are not built in.
    pub fn custom(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .map(String::as_str)
            .filter(|name| !SCOPES.contains(name))
    }
}

impl<'a> FromIterator<&'a str> for Scopes {
    fn from_iter<I: IntoIterator<Item = &'a str>>(names: I) -> Self {
        Self(names.into_iter().map(str::to_owned).collect())
    }
}

impl fmt::Display for Scopes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter()).join(" "))
    }
}

impl Client {
    /// Returns whether `name` is a built-in scope for this client.
    pub(super) fn has_built_in_scope(&self, name: &str) -> bool {
        let is_in_realm = self.tokens.protocol.realm.is_some();
        name == "openid" || (!is_in_realm && SCOPES.contains(&name))
    }

    /// Returns whether the client may request the scope.
    fn has_scope(&self, name: &str) -> bool {
        self.has_built_in_scope(name) || self.client_scopes.iter().any(|scope| scope.name == name)
    }

    /// Returns whether the client may request every scope of a space-separated list.
    pub(super) fn has_all_scopes(&self, requested: &str) -> bool {
        Scopes::parse(requested).iter().all(|name| self.has_scope(name))
    }

    /// Returns the names of the scopes that every request gets.
    pub(super) fn default_scopes(&self) -> impl Iterator<Item = &str> {
        let built_in = self.options.default_scopes.split_whitespace();
        built_in.chain(self.tokens.protocol.default_scopes.iter().map(String::as_str))
    }

    /// Returns the scopes to grant for a user's request. Unknown scopes are ignored (OpenID Connect Core
    /// section 3.1.2.1). Outside a realm, a request without a known scope gets `profile email` (RFC 6749
    /// section 3.3).
    pub(super) fn scopes(&self, requested: &str) -> Scopes {
        let mut known = Vec::from_iter(requested.split(' ').filter(|name| self.has_scope(name)));
        if known.is_empty() && self.has_built_in_scope("profile") {
            known = vec!["profile", "email"];
        }
        known.into_iter().chain(self.default_scopes()).collect()
    }

    /// Returns the scopes to grant when the client requests a token for itself. The built-in ones describe a
    /// user, so they do not apply; only a realm's client gets an ID token, as in Keycloak.
    pub(super) fn service_scopes(&self, requested: &str) -> Scopes {
        let is_in_realm = self.tokens.protocol.realm.is_some();
        let scopes = self.scopes(requested);
        scopes
            .iter()
            .filter(|name| is_in_realm || !self.has_built_in_scope(name))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_scopes_are_ignored() {
        let client = Client::new("wiki", false).unwrap();
        let scopes = client.scopes("groups  phone openid");
        assert_eq!(scopes.to_string(), "openid groups");
        assert!(scopes.has("groups") && !scopes.has("phone") && !scopes.has("profile"));
        assert!(scopes.covers(&Scopes::parse("groups")) && !scopes.covers(&Scopes::parse("profile")));
        assert_eq!(client.scopes("phone").to_string(), "profile email");
        assert_eq!(Scopes::parse("").to_string(), "");
    }
}
