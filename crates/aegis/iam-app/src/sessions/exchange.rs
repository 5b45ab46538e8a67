//! Token exchange (RFC 8693): trades an access token or API key for a short-lived access token.
//!
//! The new token has the same subject and expires no later than the original. Its permissions can be
//! narrower, but never wider.

use std::time::{Instant, SystemTime};

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::wire::{ACCESS_TOKEN_TYPE, AccessLimit, TokenResponse};
use iam_client::{AuthnError, DEFAULT_AUDIENCE, OpContext};

use super::tokens::SessionError;
use crate::aegis::Aegis;
use crate::caller::Caller;

/// A token exchange request.
#[derive(Clone, Copy)]
pub struct TokenExchangeRequest<'a> {
    /// An access token of the cluster, or an API key.
    pub subject_token: &'a str,
    /// The audience of the new token; defaults to the cluster.
    pub audience: Option<&'a str>,
    /// A restriction of the form `ROLE@SCOPE`; by default the new token has the original's permissions.
    pub scope: Option<&'a str>,
}

impl std::fmt::Debug for TokenExchangeRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exchange")
            .field("scope", &self.scope)
            .finish_non_exhaustive()
    }
}

/// Parses a scope of the form `ROLE@SCOPE`.
fn parse_access_limit(scope: &str) -> Result<AccessLimit, SessionError> {
    let Some((role, on)) = scope.split_once('@') else {
        let message = "the scope must be one `ROLE@SCOPE`, for example viewer@project/web";
        return Err(SessionError::Scope(ApiError::new(
            ErrorKind::InvalidArgument,
            message,
        )));
    };
    Ok(AccessLimit {
        role: role.to_owned(),
        on: on.to_owned(),
    })
}

impl Aegis {
    /// Exchanges a token.
    ///
    /// # Errors
    /// [`SessionError::Subject`] for an invalid subject token; [`SessionError::Target`] or
    /// [`SessionError::Scope`] if the requested audience or scope cannot be granted.
    pub fn exchange(
        &self,
        request: &TokenExchangeRequest<'_>,
        caller: &Caller,
    ) -> Result<TokenResponse, SessionError> {
        if request
            .audience
            .is_some_and(|audience| audience != DEFAULT_AUDIENCE)
        {
            return Err(SessionError::Target);
        }

        let actor = self
            .authorizer()
            .authenticate(request.subject_token, SystemTime::now());
        let actor = actor.map_err(|error| match error {
            // This replica's view of the policy is too old to tell whether the token is valid.
            AuthnError::Stale => SessionError::Api(error.into()),
            _ => SessionError::Subject,
        })?;
        let actor = actor.with_source_address(caller.origin.address);

        let limit = match request.scope {
            None | Some("") => None,
            Some(scope) => Some(parse_access_limit(scope)?),
        };
        let context = OpContext::new(
            actor,
            &caller.request_id.0,
            Instant::now(),
            self.authorizer().clone(),
        );
        let tokens = self
            .restricted_token(&context, limit.as_ref())
            .map_err(|error| match error.kind {
                ErrorKind::InvalidArgument | ErrorKind::NotFound | ErrorKind::PermissionDenied => {
                    SessionError::Scope(error)
                }
                _ => SessionError::Api(error),
            })?;
        Ok(TokenResponse {
            issued_token_type: Some(ACCESS_TOKEN_TYPE.to_owned()),
            scope: limit.map(|limit| format!("{}@{}", limit.role, limit.on)),
            ..tokens
        })
    }
}
