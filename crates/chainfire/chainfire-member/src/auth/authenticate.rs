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
    /// Judges who is asking, by the state of now.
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

    /// Resolves the caller of a change that the state machine does not authorize again. A lagging member may not know yet
    /// that authentication is enabled or a role is revoked, so it catches up first.
    pub async fn current_caller(&self, credential: &Credential) -> Result<Caller, OpError> {
        credential.rights.known()?;
        self.read_barrier().await?;
        self.caller(credential).await
    }

    /// Which user is asking, since when it is that one, and the state that says so.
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
        // A token is newer than this member's state? Then that is what it waits for, auth switched on included.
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
                let held = state.tokens.find(token, Instant::now());
                let held = held.ok_or(OpError::InvalidAuthToken)?;
                let user = auth.user(&held.0).filter(|user| user.since == held.1);
                let user = user.ok_or(OpError::InvalidAuthToken)?;
                (user.name.clone(), auth.revision())
            }
            TokenProvider::Jwt(jwt) => {
                let claims = jwt.verify(token).ok_or(OpError::InvalidAuthToken)?;
                if claims.1 > auth.revision() {
                    self.read_barrier().await?;
                    auth = state.current();
                }
                // From a future that did not come: the cluster was restored from before it.
                if claims.1 > auth.revision() {
                    return Err(OpError::InvalidAuthToken);
                }
                claims
            }
        };
        let since = auth.user(&name).map(|user| user.since);
        Ok((By::User { name, revision }, since, auth))
    }
}
