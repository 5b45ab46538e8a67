//! The errors of an OAuth client's token requests.

use hearth_service::error::ApiError;

use crate::store::StoreError;

/// Why a token request or a revocation was rejected.
#[derive(Debug, thiserror::Error)]
pub enum GrantError {
    /// Client authentication failed.
    #[error("unknown client or invalid client credentials")]
    Client,
    /// The code or token is unknown, already used, expired, or another client's. These cases are deliberately
    /// indistinguishable.
    #[error("the code or token is invalid or expired; the user must sign in again")]
    Invalid,
    /// The grant type is not enabled for the client.
    #[error("this client may not use client_credentials; see `hearth iam client update --help`")]
    Unauthorized,
    /// The audience is not one of the client's.
    #[error("this client gets no tokens for that audience")]
    Target,
    /// A realm's client has requested a scope that it does not have.
    #[error("the client does not have one of these scopes; `hearth iam client show` lists its scopes")]
    Scope,
    /// The user lacks the role that the scope `offline_access` requires.
    #[error("offline access requires a role that the user does not have")]
    Offline,
    /// The token to revoke belongs to another client.
    #[error("the token was issued to another client, and was not revoked")]
    OtherClient,
    /// The token to revoke is of a kind that this endpoint cannot revoke.
    #[error(
        "only refresh tokens and OAuth clients' access tokens can be revoked here; for an API key, use `hearth iam key revoke`"
    )]
    NotRevocable,
    /// Any other failure.
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<StoreError> for GrantError {
    fn from(error: StoreError) -> Self {
        Self::Api(error.into())
    }
}
