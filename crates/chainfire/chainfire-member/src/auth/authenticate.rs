//! Authenticates a request: resolves its credential to a [`Caller`].

use std::{sync::Arc, time::Instant};

use chainfire_core::{
    OpError,
    auth::{Auth, By},
};

use crate::auth::{
    Caller, Credential,
    tokens::{TokenProvider, token_index},
};
use crate::node::Node;

impl Node {
    /// Resolves a credential against this member's current auth state.
    pub async fn caller(&self, credential: &Credential) -> Result<Caller, OpError> {
        credential.rights.known()?;
        let (by, since, auth) = self.subject(credential).await?;
        let caller = Caller {
            credential: credential.clone(),
            by,
            since,
            auth,
            state: self.shared.auth.clone(),
        };
        caller.enter(&caller.auth)?;
        Ok(caller)
    }

    /// Resolves the caller of a change that the state machine does not authorize again. A lagging member may
    /// not know yet that authentication is enabled or a role is revoked, so it catches up first.
    pub async fn current_caller(&self, credential: &Credential) -> Result<Caller, OpError> {
        credential.rights.known()?;
        self.read_barrier().await?;
        self.caller(credential).await
    }

    /// Returns the principal, the user's `since` revision (token callers only), and the auth state that both
    /// were resolved against.
    async fn subject(&self, credential: &Credential) -> Result<(By, Option<u64>, Arc<Auth>), OpError> {
        let state = &self.shared.auth;
        let Some(token) = &credential.token else {
            let auth = state.current();
            let by = match &credential.common_name {
                _ if credential.rights.is_house() => By::System,
                Some(name) if auth.enabled() => By::User {
                    name: name.clone(),
                    revision: auth.revision(),
                },
                _ => By::NOBODY,
            };
            return Ok((by, None, auth));
        };
        // If the token was issued by a log entry that this member has not applied yet, wait for that entry.
        // This comes before the `enabled` check, because the member may also lag behind the entry that
        // enabled auth.
        match (&self.tokens, token_index(token)) {
            (TokenProvider::Simple, Some(index)) if index > *state.applied.borrow() => {
                state.reached(index).await;
            }
            _ => {}
        }
        let mut auth = state.current();
        if !auth.enabled() {
            return Ok((By::NOBODY, None, auth));
        }
        let (name, revision) = match &self.tokens {
            TokenProvider::Simple => {
                let owner = state.tokens.find(token, Instant::now());
                let (owner, owner_since) = owner.ok_or(OpError::InvalidAuthToken)?;
                let user = auth.user(&owner).filter(|user| user.since == owner_since);
                let user = user.ok_or(OpError::InvalidAuthToken)?;
                (user.name.clone(), auth.revision())
            }
            TokenProvider::Jwt(jwt) => {
                let (username, token_revision) = jwt.verify(token).ok_or(OpError::InvalidAuthToken)?;
                if token_revision > auth.revision() {
                    self.read_barrier().await?;
                    auth = state.current();
                }
                // Still ahead after the barrier: the cluster was restored from a backup that predates the token.
                if token_revision > auth.revision() {
                    return Err(OpError::InvalidAuthToken);
                }
                (username, token_revision)
            }
        };
        let since = auth.user(&name).map(|user| user.since);
        Ok((By::User { name, revision }, since, auth))
    }
}
