//! Refresh-token rotation with reuse detection (RFC 9700, section 4.14.2), for sessions and OAuth clients
//! alike.
//!
//! A *family* is the series of refresh tokens that descend from one sign-in. Each refresh replaces the
//! current token with a successor.
//!
//! | token presented | result |
//! |---|---|
//! | the current one | a new successor |
//! | the previous one, within 10 s | the same successor: a parallel request, or an immediate retry |
//! | the previous one, within 5 min, at most twice | a new successor, which supersedes the one that was lost |
//! | any other | reuse: the family is revoked |
//!
//! Suppose that a thief has copied a token. If the thief and the owner use it more than 10 s apart, they get
//! different successors, and only the later successor is valid. Whoever holds the earlier one revokes the
//! family with their next refresh or sign-out.

use std::time::Duration;

use aws_lc_rs::hmac;
use iam_authn::{Secret, SecretHash, SecretKind};

use crate::store::records::Rotation;
use crate::time::duration_ms;

/// Time after its first use in which a token yields the same successor again.
const PARALLEL_GRACE: Duration = Duration::from_secs(10);
/// Time in which a token may be retried, counted from its first use.
const RETRY_GRACE: Duration = Duration::from_secs(5 * 60);
const MAX_LATE_RETRIES: u32 = 2;

/// The stored state of a family of refresh tokens.
pub(crate) struct TokenFamily<'a> {
    pub(crate) kind: SecretKind,
    pub(crate) current: &'a SecretHash,
    /// The most recent rotation; `None` until the first refresh.
    pub(crate) rotation: Option<&'a Rotation>,
}

/// The result of an accepted refresh.
pub(crate) struct RefreshOutcome {
    pub(crate) next: Secret,
    /// The rotation to store along with the hash of `next`; `None` if both are already stored.
    pub(crate) rotation: Option<Rotation>,
}

impl TokenFamily<'_> {
    /// Returns the successor of the presented token, or `None` if the token is being reused. `salt` must be
    /// random.
    pub(crate) fn refresh(&self, presented: &Secret, now_ms: u64, salt: [u8; 16]) -> Option<RefreshOutcome> {
        let mut rotation = Rotation {
            previous: presented.hash(),
            salt,
            until_ms: now_ms + duration_ms(PARALLEL_GRACE),
            retry_until_ms: now_ms + duration_ms(RETRY_GRACE),
            late_retries: 0,
        };
        let is_current = self.current.matches(&presented.hash());
        if !is_current {
            let last = self.retryable_rotation(presented, now_ms)?;
            let is_parallel_request = now_ms < last.until_ms;
            if is_parallel_request {
                // The stored salt yields the same successor as the first time.
                let next = self.successor(presented, &last.salt);
                return Some(RefreshOutcome { next, rotation: None });
            }
            // This is a late retry. It gets a new successor, but does not extend the time for retries.
            rotation.retry_until_ms = last.retry_until_ms;
            rotation.late_retries = last.late_retries + 1;
            tracing::warn!(
                family = presented.handle(),
                "a used refresh token was accepted as a retry"
            );
        }
        Some(RefreshOutcome {
            next: self.successor(presented, &salt),
            rotation: Some(rotation),
        })
    }

    /// Returns the rotation that replaced the presented token, if that token may still be retried.
    fn retryable_rotation(&self, presented: &Secret, now_ms: u64) -> Option<&Rotation> {
        let last = self.rotation?;
        let may_retry = now_ms < last.retry_until_ms && last.late_retries < MAX_LATE_RETRIES;
        let is_parallel_request = now_ms < last.until_ms;
        let is_in_grace = is_parallel_request || may_retry;
        let is_previous = last.previous.matches(&presented.hash());
        if is_previous && is_in_grace {
            Some(last)
        } else {
            None
        }
    }

    /// Derives the next token. This requires both the previous token and the stored salt, so neither is
    /// sufficient alone.
    fn successor(&self, previous: &Secret, salt: &[u8]) -> Secret {
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, salt),
            previous.reveal().as_bytes(),
        );
        let mut bytes = [0; 32];
        bytes.copy_from_slice(tag.as_ref());
        Secret::new(self.kind, previous.handle(), &bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_previous_token_is_accepted_again_and_only_within_the_grace() {
        let token = |byte: u8| Secret::new(SecretKind::Refresh, "family", &[byte; 32]);
        let previous = token(1);
        let other = token(2);
        let current = token(3).hash();
        for (presented, now_ms, late_retries, is_accepted) in [
            // Another token is refused in both grace periods.
            (&other, 0, 0, false),
            (&other, 10, 0, false),
            // With the late retries used up, only the grace for parallel requests remains. It ends at 10.
            (&previous, 9, MAX_LATE_RETRIES, true),
            (&previous, 10, MAX_LATE_RETRIES, false),
            // The grace for late retries ends at 300.
            (&previous, 299, MAX_LATE_RETRIES - 1, true),
            (&previous, 300, 0, false),
        ] {
            let rotation = Rotation {
                previous: previous.hash(),
                salt: [0; 16],
                until_ms: 10,
                retry_until_ms: 300,
                late_retries,
            };
            let family = TokenFamily {
                kind: SecretKind::Refresh,
                current: &current,
                rotation: Some(&rotation),
            };
            let refreshed = family.refresh(presented, now_ms, [1; 16]);
            assert_eq!(
                refreshed.is_some(),
                is_accepted,
                "at {now_ms} after {late_retries} retries"
            );
        }
    }
}
