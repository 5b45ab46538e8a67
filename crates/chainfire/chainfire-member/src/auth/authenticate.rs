//! Authenticates a request: resolves its credential to a [`Caller`].
//!
//! The *auth revision* counts all changes to users and roles. A user's *credential revision* is the auth
//! revision at which the user was created or last changed password.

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
            live_state: self.shared.auth.clone(),
        };
        caller.admitted_access(&caller.auth)?;
        Ok(caller)
    }

    /// Like [`Node::caller`], but first catches up with the log. A lagging member may not know yet that
    /// authentication has been enabled, or that a role has been revoked.
    ///
    /// Use this for a change that the state machine does not authorize again when it applies the change.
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
            let principal = principal_from_certificate(credential, &auth);
            return Ok((principal, None, auth));
        };

        // If the token was issued by a log entry that this member has not applied yet, wait for that entry.
        // This comes before the `enabled` check, because the member may also lag behind the entry that
        // enabled auth.
        if matches!(self.tokens, TokenProvider::Simple)
            && let Some(issuing_index) = token_index(token)
        {
            let applied_index = *state.applied.borrow();
            if issuing_index > applied_index {
                // After a timeout, the token is checked against the state that the member has.
                state.wait_until_applied(issuing_index).await;
            }
        }
        let mut auth = state.current();
        if !auth.enabled() {
            return Ok((Principal::ANONYMOUS, None, auth));
        }

        let (name, revision) = match &self.tokens {
            TokenProvider::Simple => {
                let (user_name, issued_for_revision) = state
                    .tokens
                    .lookup_and_refresh(token, Instant::now())
                    .ok_or(OpError::InvalidAuthToken)?;
                let user = auth.user(&user_name).ok_or(OpError::InvalidAuthToken)?;
                if user.credential_revision != issued_for_revision {
                    // Since the token was issued, the user has been recreated or has got a new password.
                    return Err(OpError::InvalidAuthToken);
                }
                (user.name.clone(), auth.revision())
            }
            TokenProvider::Jwt(jwt) => {
                let (username, token_revision) = jwt.verify(token).ok_or(OpError::InvalidAuthToken)?;
                if token_revision > auth.revision() {
                    // The issuer had a newer auth state than this member, so catch up.
                    self.read_barrier().await?;
                    auth = state.current();
                }
                if token_revision > auth.revision() {
                    // The token is still ahead of this member, although the member has caught up. So the
                    // cluster was restored from a backup that predates the token.
                    return Err(OpError::InvalidAuthToken);
                }
                (username, token_revision)
            }
        };
        let credential_revision = auth.user(&name).map(|user| user.credential_revision);
        Ok((Principal::User { name, revision }, credential_revision, auth))
    }
}

/// Identifies a caller that sent no token. Hearth's own services, nodes and operator are exempt from etcd's
/// users and roles. For any other certificate, the common name is the user.
fn principal_from_certificate(credential: &Credential, auth: &Auth) -> Principal {
    if credential.access.is_hearth_identity() {
        return Principal::System;
    }
    match &credential.common_name {
        Some(name) if auth.enabled() => Principal::User {
            name: name.clone(),
            revision: auth.revision(),
        },
        _ => Principal::ANONYMOUS,
    }
}
