//! The expiry of browser sessions.
//!
//! A session's record has one deadline, `end_ms`. Each use computes the deadline again from the current
//! settings. That renews the idle timeout, and applies changed lifetimes to existing sessions. A session whose
//! stored deadline has passed is never renewed.

use hearth_service::clock::now_ms;
use hearth_service::tasks::chain;

use super::browser::Browser;
use crate::aegis::Aegis;
use crate::store::openid_records::BrowserRecord;
use crate::store::{Commit, StoreError, StoredEntry};

/// A deadline is stored only when it moves by this much, so that a busy session causes few writes.
const MIN_DEADLINE_CHANGE_MS: u64 = 60_000;

impl Aegis {
    /// Counts a use of the session in `stored`, and returns it with its new deadline. Returns `None` if the
    /// session has expired.
    pub(crate) async fn renew_browser_session(
        &self,
        stored: &StoredEntry,
        mut record: BrowserRecord,
    ) -> Option<BrowserRecord> {
        let now = now_ms();
        let end_ms = self
            .session_lifetimes()
            .browser_end_ms(record.proof.at_s, record.remembered, now);
        if now >= record.end_ms {
            return None;
        }
        if end_ms.abs_diff(record.end_ms) >= MIN_DEADLINE_CHANGE_MS {
            record.end_ms = end_ms;
            // The guard keeps a concurrent sign-out or sign-in from being undone.
            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .put(&stored.key, &record);
            match self.store().commit(commit).await {
                Ok(_) | Err(StoreError::Conflict) => {}
                // The stored deadline has not passed, so the request can go on. The next use tries again.
                Err(error) => tracing::warn!(error = %chain(&error), "cannot renew a browser session"),
            }
        }
        (now < end_ms).then_some(record)
    }

    /// Returns when the session ends unless it is used. A lifetime may have been shortened since its last use.
    pub(crate) fn current_end_ms(&self, record: &BrowserRecord) -> u64 {
        let lifetimes = self.session_lifetimes();
        let latest_end_ms = lifetimes.browser_end_ms(record.proof.at_s, record.remembered, now_ms());
        record.end_ms.min(latest_end_ms)
    }

    /// Returns how long the browser should keep the session's cookie, in seconds. `None` means until it closes.
    pub(crate) fn cookie_lifetime_s(&self, browser: &Browser) -> Option<u64> {
        browser.remembered.then(|| self.session_lifetimes().remembered_s)
    }
}
