//! Auth tokens: random ("simple") tokens that every member stores, or signed tokens that need no storage.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rand::RngExt;

use crate::auth::jwt::{Jwt, JwtConfigError};

/// Maximum number of stored tokens. Above it, the token closest to expiry is evicted.
const MAX_TOKENS: usize = 65_536;
/// Length of a random token. 22 letters from an alphabet of 52 give 125 bits.
const TOKEN_LETTERS: usize = 22;
const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Time from a token's last use until it expires, in seconds (etcd's default).
pub(crate) const DEFAULT_TTL_S: u64 = 300;
/// Minimum time between sweeps for expired tokens, unless the table is full.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The parsed `auth_token` setting, which uses etcd's syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenConfig {
    Simple,
    /// The options as name and value pairs.
    Jwt(Vec<(String, String)>),
}

/// An error in the `auth_token` setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenConfigError {
    #[error(
        "[chainfire] auth_token is `{0}`; it is `simple` or `jwt,pub-key=...,priv-key=...,sign-method=...,ttl=...`"
    )]
    Kind(String),
    #[error("[chainfire] auth_token: the option `{0}` is not of the form name=value, or appears twice")]
    Option(String),
    #[error("[chainfire] auth_token: {0}")]
    Jwt(#[from] JwtConfigError),
}

impl TokenConfig {
    pub fn parse(text: &str) -> Result<TokenConfig, TokenConfigError> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options: Vec<(String, String)> = Vec::new();
        for part in parts {
            let invalid_option = || TokenConfigError::Option(part.to_owned());
            let (name, value) = part.split_once('=').ok_or_else(invalid_option)?;
            let is_repeated = options.iter().any(|(seen_name, _)| seen_name == name);
            if is_repeated || value.contains('=') {
                return Err(invalid_option());
            }
            options.push((name.to_owned(), value.to_owned()));
        }
        match kind {
            "simple" => Ok(TokenConfig::Simple),
            "jwt" => Ok(TokenConfig::Jwt(options)),
            other => Err(TokenConfigError::Kind(other.to_owned())),
        }
    }
}

/// The mechanism that issues and verifies tokens.
pub enum TokenProvider {
    /// Random tokens that are replicated through the log; see [`Tokens`].
    Simple,
    Jwt(Box<Jwt>),
}

impl TokenProvider {
    /// Creates the provider, reading any key files that the configuration names.
    pub fn new(config: &TokenConfig) -> Result<TokenProvider, TokenConfigError> {
        Ok(match config {
            TokenConfig::Simple => TokenProvider::Simple,
            TokenConfig::Jwt(options) => TokenProvider::Jwt(Box::new(Jwt::load(options)?)),
        })
    }
}

/// Generates the random part of a new token.
pub fn random_token() -> String {
    let mut random = rand::rng();
    // The index is always in range, so `filter_map` drops nothing.
    (0..TOKEN_LETTERS)
        .filter_map(|_| LETTERS.get(random.random_range(0..LETTERS.len())))
        .map(|letter| char::from(*letter))
        .collect()
}

/// Parses the index of the issuing log entry from a simple token (`<random>.<index>`).
pub(crate) fn token_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    index.parse().ok()
}

/// The simple tokens that this member knows. Each is stored with its user and that user's *credential
/// revision*: the auth revision at which the user was created or last changed password.
///
/// Tokens are issued through the log, so every member learns them. Each member tracks expiry on its own clock
/// and keeps the tokens only in memory. After a restart, clients authenticate again automatically.
#[derive(Debug)]
pub struct Tokens(Mutex<TokenTable>);

#[derive(Debug)]
struct TokenTable {
    tokens: HashMap<String, TokenEntry>,
    ttl: Duration,
    last_sweep: Option<Instant>,
}

#[derive(Debug)]
struct TokenEntry {
    user: String,
    credential_revision: u64,
    expires_at: Instant,
}

impl Default for Tokens {
    fn default() -> Tokens {
        Tokens(Mutex::new(TokenTable {
            tokens: HashMap::new(),
            ttl: Duration::from_secs(DEFAULT_TTL_S),
            last_sweep: None,
        }))
    }
}

impl Tokens {
    fn lock(&self) -> MutexGuard<'_, TokenTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the time from a token's last use until it expires.
    pub(crate) fn set_ttl(&self, ttl: Duration) {
        self.lock().ttl = ttl;
    }

    /// Stores a token, evicting expired ones and, if the table is full, the one closest to expiry.
    pub(crate) fn insert(&self, token: String, user: String, credential_revision: u64, now: Instant) {
        let mut table = self.lock();
        let sweep_due = table
            .last_sweep
            .is_none_or(|last_sweep| now.duration_since(last_sweep) > SWEEP_INTERVAL);
        if sweep_due || table.tokens.len() >= MAX_TOKENS {
            table.tokens.retain(|_, entry| entry.expires_at > now);
            table.last_sweep = Some(now);
        }
        if table.tokens.len() >= MAX_TOKENS {
            let next_to_expire = table.tokens.iter().min_by_key(|(_, entry)| entry.expires_at);
            if let Some((evicted, _)) = next_to_expire {
                let evicted = evicted.clone();
                table.tokens.remove(&evicted);
            }
        }
        let expires_at = now + table.ttl;
        table.tokens.insert(
            token,
            TokenEntry {
                user,
                credential_revision,
                expires_at,
            },
        );
    }

    /// Returns the user and credential revision of an unexpired token, and restarts its TTL.
    pub fn lookup_and_refresh(&self, token: &str, now: Instant) -> Option<(String, u64)> {
        let mut table = self.lock();
        let ttl = table.ttl;
        let entry = table.tokens.get_mut(token)?;
        if entry.expires_at <= now {
            return None;
        }
        entry.expires_at = now + ttl;
        Some((entry.user.clone(), entry.credential_revision))
    }

    /// Invalidates all tokens.
    pub fn clear(&self) {
        self.lock().tokens.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_etcd_auth_token_syntax() {
        assert_eq!(TokenConfig::parse("simple"), Ok(TokenConfig::Simple));
        let options = vec![
            ("pub-key".to_owned(), "a.pem".to_owned()),
            ("ttl".to_owned(), "10m".to_owned()),
        ];
        assert_eq!(
            TokenConfig::parse("jwt,pub-key=a.pem,ttl=10m"),
            Ok(TokenConfig::Jwt(options))
        );
        for invalid in ["", "Simple", "jwt,a", "jwt,a=b=c", "jwt,a=b,a=c", "other,a=b"] {
            assert!(TokenConfig::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn token_expires_one_ttl_after_its_last_use() {
        let tokens = Tokens::default();
        let mut now = Instant::now();
        tokens.insert("t.1".into(), "alice".into(), 3, now);
        tokens.insert("u.2".into(), "bob".into(), 4, now);
        // Alice uses her token just before each expiry. Bob never uses his.
        let step = Duration::from_secs(DEFAULT_TTL_S - 1);
        for _ in 0..2 {
            now += step;
            assert_eq!(tokens.lookup_and_refresh("t.1", now), Some(("alice".into(), 3)));
        }
        assert_eq!(tokens.lookup_and_refresh("u.2", now), None);
        tokens.insert("v.3".into(), "bob".into(), 4, now);
        assert_eq!(tokens.lock().tokens.len(), 2, "an insert evicts expired tokens");
        tokens.clear();
        assert_eq!(tokens.lookup_and_refresh("t.1", now), None);
    }

    #[test]
    fn full_table_evicts_the_token_closest_to_expiry() {
        let tokens = Tokens::default();
        let start = Instant::now();
        for n in 0..u64::try_from(MAX_TOKENS).unwrap() {
            tokens.insert(
                format!("t.{n}"),
                "alice".into(),
                1,
                start + Duration::from_micros(n),
            );
        }
        // Refreshing `t.0` leaves `t.1` as the token that is closest to expiry.
        let refresh_time = start + Duration::from_secs(1);
        assert!(tokens.lookup_and_refresh("t.0", refresh_time).is_some());
        tokens.insert("new".into(), "bob".into(), 1, refresh_time);
        assert_eq!(tokens.lock().tokens.len(), MAX_TOKENS);

        let check_time = start + Duration::from_secs(2);
        assert!(tokens.lookup_and_refresh("t.0", check_time).is_some());
        assert!(tokens.lookup_and_refresh("t.1", check_time).is_none());
    }

    #[test]
    fn random_tokens_are_unique_and_carry_a_log_index() {
        let token = random_token();
        assert_eq!(token.len(), TOKEN_LETTERS);
        assert_ne!(token, random_token());
        assert_eq!(token_index(&format!("{token}.77")), Some(77));
        for malformed in ["", "a", "a.", "a.b", "a.1.2", "a.-1"] {
            assert_eq!(token_index(malformed), None, "{malformed}");
        }
    }
}
