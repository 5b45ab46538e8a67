//! The authenticated caller of a request, and authentication errors.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::token::TokenError;
use iam_authn::{WorkloadKind, WorkloadPath};
use iam_authz::{AuthenticatedBy, Cap, Context, Subject};
use uuid::Uuid;

use crate::Credential;

/// An authenticated caller. Only [`crate::Authorizer`] can construct one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actor {
    pub(crate) subject: Subject,
    pub(crate) name: Arc<str>,
    pub(crate) authenticated_by: AuthenticatedBy,
    pub(crate) workload: Option<WorkloadPath>,
    /// The role and scope to which the caller's token or API key is limited, if it is limited.
    pub(crate) cap: Option<Cap>,
    /// The API key that the caller authenticated with.
    pub(crate) api_key: Option<Uuid>,
    /// Whether the token was issued for one of the audiences that may create long-lived credentials.
    pub(crate) has_credentials_audience: bool,
    /// When the caller presented a second factor, in Unix seconds.
    pub(crate) mfa_at: Option<u64>,
    /// When the token expires, in Unix seconds.
    pub(crate) expires_s: Option<u64>,
    /// The peer address of the connection.
    pub(crate) source_address: Option<IpAddr>,
    pub(crate) credential: Credential,
}

impl Actor {
    /// The principal.
    #[must_use]
    pub const fn subject(&self) -> &Subject {
        &self.subject
    }

    /// The display name, such as `ada` or `service/flashdns`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Identifies the credential, so that [`crate::Authorizer::check_credential`] can check it for revocation
    /// later.
    #[must_use]
    pub const fn credential(&self) -> Credential {
        self.credential
    }

    /// Whether the caller authenticated with a token or a certificate.
    #[must_use]
    pub const fn authenticated_by(&self) -> AuthenticatedBy {
        self.authenticated_by
    }

    /// The identity of a service, node or operator, if the caller authenticated with a certificate.
    #[must_use]
    pub const fn workload(&self) -> Option<&WorkloadPath> {
        self.workload.as_ref()
    }

    /// Returns whether the caller's certificate identifies it as the service `name`.
    #[must_use]
    pub fn is_service(&self, name: &str) -> bool {
        self.workload
            .as_ref()
            .is_some_and(|path| path.kind == WorkloadKind::Service && path.name.as_str() == name)
    }

    /// Returns the node's name, if the caller's certificate identifies it as a node agent.
    #[must_use]
    pub fn node(&self) -> Option<&hearth_types::Name> {
        self.workload
            .as_ref()
            .filter(|path| path.kind == WorkloadKind::Node)
            .map(|path| &path.name)
    }

    /// Sets the source address, which network conditions are evaluated against. It must come from the
    /// connection, never from a header.
    #[must_use]
    pub const fn with_source_address(mut self, source: IpAddr) -> Self {
        self.source_address = Some(source);
        self
    }

    /// The role and scope to which the caller's token or API key is limited, if it is limited.
    #[must_use]
    pub const fn cap(&self) -> Option<Cap> {
        self.cap
    }

    /// When the token expires, in Unix seconds; `None` without a token.
    #[must_use]
    pub const fn expires_s(&self) -> Option<u64> {
        self.expires_s
    }

    /// The API key that the caller authenticated with, if any.
    #[must_use]
    pub const fn api_key(&self) -> Option<Uuid> {
        self.api_key
    }

    /// Returns whether the caller may create long-lived credentials.
    ///
    /// An ordinary token may not, because every server that receives it could turn it into lasting access.
    /// The caller needs a token that was issued for this purpose, or a credential that is itself long-lived:
    /// an API key or a certificate.
    #[must_use]
    pub const fn can_create_credentials(&self) -> bool {
        self.has_credentials_audience || self.api_key.is_some() || self.workload.is_some()
    }

    /// The peer address of the connection.
    #[must_use]
    pub const fn source(&self) -> Option<IpAddr> {
        self.source_address
    }

    /// When the caller presented a second factor, in Unix seconds.
    #[must_use]
    pub const fn mfa_at(&self) -> Option<u64> {
        self.mfa_at
    }

    /// Returns the caller's current attributes for evaluating policy conditions.
    #[must_use]
    pub fn context(&self) -> Context {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let time_s = now.ok().map(|now| now.as_secs());
        // A timestamp in the future gives no age, so it cannot satisfy an MFA condition.
        let mfa_age_s = self
            .mfa_at
            .zip(time_s)
            .and_then(|(mfa_at, now)| now.checked_sub(mfa_at));
        Context {
            authenticated_by: self.authenticated_by,
            time_s,
            source: self.source_address,
            mfa_age_s,
            cap: self.cap,
        }
    }
}

/// An authentication failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthnError {
    /// The request has neither a token nor a certificate.
    #[error("authentication is required")]
    Missing,
    /// The `Authorization` header is not exactly one `Bearer` token.
    #[error("the Authorization header must contain exactly one bearer token")]
    Malformed,
    /// The token failed verification.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The principal is deleted or disabled, or its session has ended. The cases are deliberately
    /// indistinguishable.
    #[error("the account is disabled or its sessions were revoked")]
    Revoked,
    /// The API key is revoked, expired or unknown. The cases are deliberately indistinguishable.
    #[error("the API key is invalid, expired or revoked")]
    Key,
    /// The certificate belongs to another trust domain, or its identity is not a known kind of workload.
    #[error("the certificate's identity is not one of this cluster's services, nodes or operators")]
    Peer,
    /// The policy snapshot is missing or too old.
    #[error("cannot authenticate the request (authz-stale): the policy snapshot is too old")]
    Stale,
}

impl From<AuthnError> for ApiError {
    fn from(error: AuthnError) -> Self {
        match error {
            AuthnError::Stale => Self::new(ErrorKind::Unavailable, error.to_string())
                .hint("retry in a moment; `hearth status` shows whether Chainfire is available"),
            AuthnError::Peer => Self::new(ErrorKind::Unauthenticated, error.to_string()),
            AuthnError::Key => Self::new(ErrorKind::Unauthenticated, error.to_string())
                .hint("create a new one with `hearth iam key create`"),
            other => {
                Self::new(ErrorKind::Unauthenticated, other.to_string()).hint("sign in with `hearth login`")
            }
        }
    }
}
