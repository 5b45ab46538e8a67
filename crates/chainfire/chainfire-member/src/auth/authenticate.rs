//! Authenticates a request: resolves its credential to a [`Caller`].

use std::{sync::Arc, time::Instant};

use chainfire_core::{
    OpError,
    auth::{Auth, Principal},
};

use crate::auth::{
    Caller, Credential,
    tokens::{TokenProvider, token_index},
};
use crate::node::Node;

impl Node {
    /// Resolves a credential against this member's current auth state.
    pub async fn caller(&self, credential: &Credential) -> Result<Caller, OpError> {
        credential.access.check_known_identity()?;
        let (principal, credential_revision, auth) = self.resolve_principal(credential).await?;
        let caller = Caller {
            credential: credential.clone(),
            principal,
            credential_revision,
            auth,
            state: self.shared.auth.clone(),
        };
        caller.admit(&caller.auth)?;
        Ok(caller)
    }

    /// Resolves the caller of a change that the state machine does not authorize again. A lagging member may
    /// not know yet that authentication is enabled or a role is revoked, so it catches up first.
    pub async fn current_caller(&self, credential: &Credential) -> Result<Caller, OpError> {
        credential.access.check_known_identity()?;
        self.read_barrier().await?;
        self.caller(credential).await
    }

    /// Returns the principal, the user's credential revision (token callers only), and the auth state that
    /// both were resolved against.
    async fn resolve_principal(
        &self,
        credential: &Credential,
    ) -> Result<(Principal, Option<u64>, Arc<Auth>), OpError> {
        let state = &self.shared.auth;
        let Some(token) = &credential.token else {
            let auth = state.current();
            // Without a token, the certificate decides. Hearth's own identities are exempt from etcd's users
            // and roles. For any other certificate, the common name is the user.
            let principal = match &credential.common_name {
                _ if credential.access.is_hearth_identity() => Principal::System,
                Some(name) if auth.enabled() => Principal::User {
                    name: name.clone(),
                    revision: auth.revision(),
                },
                _ => Principal::ANONYMOUS,
            };
            return Ok((principal, None, auth));
        };
        // If the token was issued by a log entry that this member has not applied yet, wait for that entry.
        // This comes before the `enabled` check, because the member may also lag behind the entry that
        // enabled auth.
        match (&self.tokens, token_index(token)) {
            (TokenProvider::Simple, Some(index)) if index > *state.applied.borrow() => {
                // After a timeout, the token is checked against the state that the member has.
                state.wait_until_applied(index).await;
            }
            _ => {}
        }
        let mut auth = state.current();
        if !auth.enabled() {
            return Ok((Principal::ANONYMOUS, None, auth));
        }
        let (name, revision) = match &self.tokens {
            TokenProvider::Simple => {
                let owner = state.tokens.lookup_and_refresh(token, Instant::now());
                let (owner, issued_for_revision) = owner.ok_or(OpError::InvalidAuthToken)?;
                // The credential revision changes when the user is recreated or gets a new password. Either
                // invalidates the token.
                let user = auth
                    .user(&owner)
                    .filter(|user| user.credential_revision == issued_for_revision);
                let user = user.ok_or(OpError::InvalidAuthToken)?;
                (user.name.clone(), auth.revision())
            }
            TokenProvider::Jwt(jwt) => {
                let (username, token_revision) = jwt.verify(token).ok_or(OpError::InvalidAuthToken)?;
                if token_revision > auth.revision() {
                    // The issuer had a newer auth state than this member, so catch up.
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
        let credential_revision = auth.user(&name).map(|user| user.credential_revision);
        Ok((Principal::User { name, revision }, credential_revision, auth))
    }
}
