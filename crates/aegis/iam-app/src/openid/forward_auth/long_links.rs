//! Carries the requested path through a sign-in, in the OAuth `state`.
//!
//! A short path is its own state. A long one would overflow nginx's default buffers, in a URL as well as in a
//! cookie. It is stored instead, and its state is `link:ID:FALLBACK`. The fallback, the path without its query,
//! is used if the record is gone.
//!
//! Anonymous requests cause these writes. They are rate-limited, and go to a fixed number of slots, in which a
//! newer link replaces an older one.

use std::time::Instant;

use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use iam_authn::redirect;

use super::ProtectedApplication;
use crate::caller::Caller;
use crate::crypto::digest;
use crate::store::Commit;
use crate::store::openid_records::{LONG_LINKS, LongLinkRecord};
use crate::store::records::VERSION;

/// Maximum length of a percent-encoded state. It keeps the redirect within nginx's default buffer of 4 KiB.
const MAX_ENCODED_STATE_BYTES: usize = 2048;
const MAX_LINK_BYTES: usize = 10 * 1024;
const SLOTS: u128 = 4096;
/// As long as the cookie with the PKCE verifier lasts.
const LINK_LIFETIME_MS: u64 = 3_600_000;
const STATE_PREFIX: &str = "link:";

fn fits_in_state(text: &str) -> bool {
    redirect::encode(text).len() <= MAX_ENCODED_STATE_BYTES
}

fn slot_key(link_id: u128) -> String {
    format!("{LONG_LINKS}{}", link_id % SLOTS)
}

/// Returns the ID and the fallback in the state of a stored link.
fn parse_state(state: &str) -> Option<(u128, &str)> {
    let (id, fallback) = state.strip_prefix(STATE_PREFIX)?.split_once(':')?;
    Some((u128::from_str_radix(id, 16).ok()?, fallback))
}

impl ProtectedApplication<'_> {
    /// The ID depends on the application, so that one application's link cannot be read through another.
    fn link_id(&self, path: &str) -> u128 {
        digest(&(self.client.record.id, path))
    }

    /// Returns the state that leads back to `path`. A link that cannot be stored does not stop the sign-in.
    pub(super) async fn state_for_path(&self, path: &str, caller: &Caller) -> String {
        if fits_in_state(path) {
            return path.to_owned();
        }
        if path.len() <= MAX_LINK_BYTES
            && let Err(error) = self.store_link(path, caller).await
        {
            tracing::info!(%error, "a long link will lose its query during the sign-in");
        }
        let id = self.link_id(path);
        let without_query = path.split('?').next().unwrap_or(path);
        let state = format!("{STATE_PREFIX}{id:x}:{without_query}");
        if fits_in_state(&state) {
            state
        } else {
            format!("{STATE_PREFIX}{id:x}:/")
        }
    }

    async fn store_link(&self, path: &str, caller: &Caller) -> Result<(), ApiError> {
        let limiter = &self.aegis.inner.anonymous_writes.long_links;
        limiter.admit(caller.origin.address, Instant::now())?;
        let record = LongLinkRecord {
            v: VERSION,
            path: path.to_owned(),
            end_ms: now_ms() + LINK_LIFETIME_MS,
        };
        let commit = Commit::default().put(slot_key(self.link_id(path)), &record);
        self.aegis.store().commit(commit).await?;
        Ok(())
    }

    /// Reverses [`Self::state_for_path`]. The state comes from the browser, so the caller must check the result.
    pub(super) async fn path_of_state(&self, state: &str) -> String {
        let Some((id, fallback)) = parse_state(state) else {
            return state.to_owned();
        };
        // The authorization code is already used up, so a failed read must not fail the request.
        let record = self.read_link(id).await.unwrap_or_else(|error| {
            tracing::info!(%error, "a long link has lost its query during the sign-in");
            None
        });
        match record {
            Some(record) if self.link_id(&record.path) == id && now_ms() < record.end_ms => record.path,
            _ => fallback.to_owned(),
        }
    }

    async fn read_link(&self, id: u128) -> Result<Option<LongLinkRecord>, ApiError> {
        let stored = self.aegis.store().get(&slot_key(id)).await?;
        Ok(stored.map(|stored| stored.read()).transpose()?)
    }
}
