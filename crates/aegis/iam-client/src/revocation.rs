//! Checks whether a credential has been revoked since it was accepted.
//!
//! Aegis, the identity service, publishes each ended session for as long as the session's tokens could still
//! be valid. A token must therefore name its source, a session or an API key. The source is appended to the
//! `jti` claim, because older servers would reject a token with a new claim.
//!
//! Each principal also has an *epoch*. Raising it revokes all credentials that were issued before.

use hearth_types::PrincipalId;
use iam_authn::token::MAX_LIFETIME_S;
use iam_authz::Principal;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::VERSION;
use crate::{AuthnError, Snapshot};

/// The key prefix of the [`RevocationList`]s, one for each principal with recently ended sessions. Older
/// builds ignore this prefix.
pub const REVOCATIONS: &str = "/aegis/v1/public/revocations/";
/// How long an ended session is listed: a token's lifetime, plus 50% for clock skew.
const RETENTION_S: u64 = MAX_LIFETIME_S * 3 / 2;
/// Maximum number of sessions in one [`RevocationList`].
const MAX_ENTRIES: usize = 100;

/// What an access token was obtained with. An exchanged token inherits the source of the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenSource {
    /// A user's session. A service account's public key or federated identity also counts as a session,
    /// because its removal is published in the same [`RevocationList`].
    Session(Uuid),
    /// An API key.
    ApiKey(Uuid),
}

impl TokenSource {
    /// Returns the `jti` claim for a token from `source`. `unique` distinguishes the token from all others.
    #[must_use]
    pub fn token_id(source: Option<Self>, unique: Uuid) -> String {
        match source {
            None => unique.to_string(),
            Some(Self::Session(id)) => format!("{unique}.session.{id}"),
            Some(Self::ApiKey(id)) => format!("{unique}.key.{id}"),
        }
    }

    /// Parses the source from a claim that [`Self::token_id`] built.
    pub(crate) fn from_token_id(jti: &str) -> Option<Self> {
        let (_unique, source) = jti.split_once('.')?;
        match source.split_once('.')? {
            ("session", id) => id.parse().ok().map(Self::Session),
            ("key", id) => id.parse().ok().map(Self::ApiKey),
            _ => None,
        }
    }
}

/// Identifies an accepted token or API key without its secret. The default value has no principal and stands
/// for a certificate, which the policy does not revoke.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub(crate) principal: Option<PrincipalId>,
    pub(crate) epoch: u64,
    pub(crate) source: Option<TokenSource>,
    pub(crate) issued_s: u64,
}

impl Credential {
    /// The session or API key that the token came from. Tokens issued by older servers have none.
    #[must_use]
    pub const fn source(&self) -> Option<TokenSource> {
        self.source
    }

    /// The owner's epoch when the credential was issued.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the credential's owner, or an error if the credential is revoked.
    pub(crate) fn owner<'a>(&self, snapshot: &'a Snapshot, now_s: u64) -> Result<&'a Principal, AuthnError> {
        // A certificate has no owner.
        let id = self.principal.ok_or(AuthnError::Peer)?;
        let owner = snapshot.world().principal(id).ok_or(AuthnError::Revoked)?;
        if owner.disabled || self.epoch < owner.epoch {
            return Err(AuthnError::Revoked);
        }
        match self.source {
            None => Ok(owner),
            Some(TokenSource::ApiKey(key_id)) => {
                let key = snapshot.api_key(key_id).ok_or(AuthnError::Key)?;
                snapshot.api_key_owner(key, now_s).ok_or(AuthnError::Key)
            }
            Some(TokenSource::Session(session)) => match snapshot.revocations(id) {
                Some(list) if list.revokes(session, self.issued_s) => Err(AuthnError::Revoked),
                _ => Ok(owner),
            },
        }
    }
}

/// A principal's recently ended sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationList {
    v: u32,
    /// Session IDs with the time at which each ended, oldest first.
    sessions: Vec<(Uuid, u64)>,
    /// A cut-off: the tokens of all the principal's sessions are rejected if they were issued before this
    /// time. When the list overflows, the cut-off is raised to cover the sessions that are dropped.
    not_before_s: u64,
}

impl Default for RevocationList {
    fn default() -> Self {
        Self {
            v: VERSION,
            sessions: Vec::new(),
            not_before_s: 0,
        }
    }
}

impl RevocationList {
    /// The placeholder for a list that cannot be read. It fails closed by revoking every session.
    pub(crate) fn unreadable() -> Self {
        Self {
            not_before_s: u64::MAX,
            ..Self::default()
        }
    }

    /// Adds a session that ends at `now_s`.
    pub fn add(&mut self, session: Uuid, now_s: u64) {
        self.sessions.retain(|(_, ended_s)| now_s < ended_s + RETENTION_S);
        self.sessions.push((session, now_s));
        // Drop the oldest entries. The cut-off keeps their tokens revoked.
        let excess = self.sessions.len().saturating_sub(MAX_ENTRIES);
        for (_, ended_s) in self.sessions.drain(..excess) {
            self.not_before_s = self.not_before_s.max(ended_s + 1);
        }
    }

    /// Lifts the revocation of `session`. This is needed when a removed public key or federated identity is
    /// added again, because it then has the same ID as before.
    pub fn remove(&mut self, session: Uuid) {
        self.sessions.retain(|(id, _)| *id != session);
    }

    /// Returns whether all tokens that the list revokes have expired.
    #[must_use]
    pub fn is_expired(&self, now_s: u64) -> bool {
        self.sessions
            .iter()
            .all(|(_, ended_s)| now_s >= ended_s + RETENTION_S)
    }

    fn revokes(&self, session: Uuid, issued_s: u64) -> bool {
        issued_s < self.not_before_s || self.sessions.iter().any(|(id, _)| *id == session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_stays_bounded_and_loses_no_revocation() {
        let mut list = RevocationList::default();
        let session = |number: u64| Uuid::from_u64_pair(0, number);
        // End one session per second, three times as many as the list holds. Session 0 never ends.
        for second in 1..=300 {
            list.add(session(second), second);
        }
        assert_eq!(list.sessions.len(), MAX_ENTRIES);
        assert!((1..=300).all(|second| list.revokes(session(second), second)));
        assert!(!list.revokes(session(0), 300));
        assert!(!list.is_expired(300 + MAX_LIFETIME_S) && list.is_expired(300 + RETENTION_S));
    }

    #[test]
    fn an_overflowed_list_refuses_tokens_up_to_the_end_of_the_dropped_session() {
        let dropped = Uuid::from_u128(1);
        let unlisted = Uuid::from_u128(2);

        // Fill the list. Its oldest entry ends at 1000 s.
        let mut list = RevocationList::default();
        list.add(dropped, 1000);
        for _ in 1..MAX_ENTRIES {
            list.add(Uuid::now_v7(), 1010);
        }
        assert!(
            !list.revokes(unlisted, 0),
            "the list is full, and has dropped nothing"
        );

        // One more entry pushes out the oldest. All tokens issued up to 1000 s are now refused.
        list.add(Uuid::now_v7(), 1010);
        for (issued_s, is_revoked) in [(0, true), (999, true), (1000, true), (1001, false)] {
            assert_eq!(list.revokes(dropped, issued_s), is_revoked, "{issued_s}");
            assert_eq!(list.revokes(unlisted, issued_s), is_revoked, "{issued_s}");
        }
    }

    #[test]
    fn a_clock_that_is_behind_does_not_lower_the_cut_off() {
        let mut list = RevocationList::default();
        list.add(Uuid::nil(), 1000);
        // This drops the entry from 1000 s, and then one entry from 900 s.
        for _ in 0..=MAX_ENTRIES {
            list.add(Uuid::now_v7(), 900);
        }
        assert!(list.revokes(Uuid::nil(), 1000));
        assert!(!list.revokes(Uuid::nil(), 1001));
    }

    #[test]
    fn an_unreadable_list_revokes_every_session_even_after_a_change() {
        let mut list = RevocationList::unreadable();
        for issued_s in [0, 1_800_000_000, u64::MAX - 1] {
            assert!(list.revokes(Uuid::nil(), issued_s), "{issued_s}");
            assert!(!RevocationList::default().revokes(Uuid::nil(), issued_s));
        }
        list.add(Uuid::now_v7(), 1000);
        list.remove(Uuid::nil());
        assert!(list.revokes(Uuid::nil(), 1_800_000_000));
    }

    #[test]
    fn an_entry_lasts_for_the_retention_period_unless_removed() {
        let first = Uuid::from_u128(1);
        let second = Uuid::from_u128(2);
        let last_listed_s = 1000 + RETENTION_S - 1;
        let mut list = RevocationList::default();
        list.add(first, 1000);
        assert!(!list.is_expired(last_listed_s));
        list.add(second, last_listed_s);
        assert!(list.revokes(first, 1000));
        assert!(list.revokes(first, 2000), "the issuer's clock may be ahead");
        assert!(
            !list.is_expired(last_listed_s + 1),
            "only the first entry has expired"
        );

        list.remove(first);
        assert!(!list.revokes(first, 1000));
        assert!(list.revokes(second, 1000));
    }
}
