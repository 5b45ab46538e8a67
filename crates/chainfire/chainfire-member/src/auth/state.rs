//! The auth state that the services read: the latest users and roles, and the issued tokens.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use chainfire_core::auth::{Auth, AuthChange};
use tokio::{sync::watch, time::timeout};

use crate::auth::tokens::Tokens;

/// How long a lagging member waits to apply the log entry that issued a token.
const TOKEN_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A member's auth state.
///
/// The state machine publishes an auth change here before it makes any later entry visible to readers.
#[derive(Debug)]
pub struct AuthState {
    current: watch::Sender<Arc<Auth>>,
    /// Index of the newest log entry whose auth changes are all reflected in `current` and `tokens`.
    pub(super) applied: watch::Sender<u64>,
    pub tokens: Tokens,
}

impl AuthState {
    pub fn new(auth: Auth, applied: u64) -> AuthState {
        AuthState {
            current: watch::Sender::new(Arc::new(auth)),
            applied: watch::Sender::new(applied),
            tokens: Tokens::default(),
        }
    }

    pub fn current(&self) -> Arc<Auth> {
        self.current.borrow().clone()
    }

    /// Subscribes to changes of the auth state.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Auth>> {
        self.current.subscribe()
    }

    /// Updates the token table with the changes of the entry at `index`. Returns the token that the entry
    /// issued, if any.
    pub fn apply_token_changes(&self, index: u64, changes: &[AuthChange]) -> Option<String> {
        let mut issued_token = None;
        for change in changes {
            match change {
                AuthChange::Disabled => self.tokens.clear(),
                AuthChange::Token {
                    user,
                    credential_revision,
                    token,
                } => {
                    // The index tells a lagging member which entry to wait for before it looks up the token.
                    let token = format!("{token}.{index}");
                    self.tokens
                        .insert(token.clone(), user.clone(), *credential_revision, Instant::now());
                    issued_token = Some(token);
                }
                _ => {}
            }
        }
        issued_token
    }

    /// Publishes the auth state as of the entry at `index`.
    pub(crate) fn publish(&self, auth: &Auth, index: u64) {
        self.current.send_replace(Arc::new(auth.clone()));
        self.applied.send_replace(index);
    }

    /// Replaces the whole auth state, as after installing a snapshot. All issued tokens become invalid.
    pub fn replace(&self, auth: &Auth, index: u64) {
        self.tokens.clear();
        self.publish(auth, index);
    }

    /// Waits until the entry at `index` is applied. Returns false on timeout.
    pub(super) async fn wait_until_applied(&self, index: u64) -> bool {
        let mut applied = self.applied.subscribe();
        let result = timeout(TOKEN_WAIT_TIMEOUT, applied.wait_for(|applied| *applied >= index)).await;
        matches!(result, Ok(Ok(_)))
    }
}
