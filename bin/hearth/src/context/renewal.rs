//! Replaces an access token that a server has rejected although the session goes on: the signing key was
//! replaced, or the token has expired during a long wait.

use std::sync::Arc;
use std::time::SystemTime;

use futures::future::BoxFuture;
use hearth_service::rest::TokenRenewal;

use super::Context;

/// Returns a token's JWT header, which names the signing key.
fn header(token: &str) -> Option<&str> {
    token.split_once('.').map(|(header, _)| header)
}

impl Context {
    pub(super) fn token_renewal(&self) -> Arc<dyn TokenRenewal> {
        Arc::new(self.clone())
    }

    /// Returns `None` if the session has ended. The server's refusal then tells the user to sign in.
    async fn replace_rejected_token(&self, rejected: &str) -> Option<String> {
        let session = self.settings().ok()?.session?;
        // A session without a refresh token holds an API key, which no rotation ends.
        session.refresh_token.as_ref()?;
        let is_outdated = session.access_token != rejected || session.needs_refresh(SystemTime::now());
        let renewed = self.refresh(Some(rejected)).await.ok()?;
        // Otherwise the 401 had another cause, such as a wrong password, which must not be tried twice.
        let is_key_replaced = header(&renewed) != header(rejected);
        (is_outdated || is_key_replaced).then_some(renewed)
    }
}

impl TokenRenewal for Context {
    fn renew<'a>(&'a self, rejected: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(self.replace_rejected_token(rejected))
    }
}
