//! OAuth scopes, which select the claims and tokens that a client gets.

use std::fmt;

/// The scopes that clients can request.
pub const SCOPES: [&str; 5] = ["openid", "profile", "email", "groups", "offline_access"];

/// A subset of [`SCOPES`]. Unknown scopes are ignored, as OpenID Connect Core section 3.1.2.1 specifies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scopes(u8);

impl Scopes {
    /// Parses a space-separated list of scopes.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        // Bit `n` stands for `SCOPES[n]`.
        let mut bits = 0;
        for (index, scope) in SCOPES.iter().enumerate() {
            if text.split(' ').any(|word| word == *scope) {
                bits |= 1 << index;
            }
        }
        Self(bits)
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
