//! What the services see of auth: the newest state, and the tokens that were given out.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use chainfire_core::auth::{Auth, AuthChange};
use tokio::{sync::watch, time::timeout};

use crate::auth::tokens::Tokens;

/// How long a token waits for the log entry that made it valid, on a member that lags.
const TOKEN_PATIENCE: Duration = Duration::from_secs(5);

/// The auth state of a member. The state machine writes it, before it shows anything that was applied after.
#[derive(Debug)]
pub struct AuthState {
    current: watch::Sender<Arc<Auth>>,
    /// The newest log entry whose changes of auth are all in `current` and `tokens`.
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

    /// The state of now.
    pub fn current(&self) -> Arc<Auth> {
        self.current.borrow().clone()
    }

    /// To be told of changes.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Auth>> {
        self.current.subscribe()
    }

    /// Takes over what the entry at `index` changed; the token that it gave out, if it did.
    pub fn take(&self, index: u64, changes: &[AuthChange]) -> Option<String> {
        let mut given = None;
        for change in changes {
            match change {
                AuthChange::Disabled => self.tokens.clear(),
                AuthChange::Token { user, since, token } => {
                    // The index tells a member that lags how long to wait before it knows the token.
                    let token = format!("{token}.{index}");
                    self.tokens
                        .give(token.clone(), user.clone(), *since, Instant::now());
                    given = Some(token);
                }
                _ => {}
            }
        }
        given
    }

    /// Shows the state after the entry at `index`.
    pub(crate) fn publish(&self, auth: &Auth, index: u64) {
        self.current.send_replace(Arc::new(auth.clone()));
        self.applied.send_replace(index);
    }

    /// Another state took the place of everything: tokens of the old one are void.
    pub fn replace(&self, auth: &Auth, index: u64) {
        self.tokens.clear();
        self.publish(auth, index);
    }

    /// Waits until the entry at `index` is applied; whether it is.
    pub(super) async fn reached(&self, index: u64) -> bool {
        let mut applied = self.applied.subscribe();
        let waited = timeout(TOKEN_PATIENCE, applied.wait_for(|applied| *applied >= index)).await;
        matches!(waited, Ok(Ok(_)))
    }
}
