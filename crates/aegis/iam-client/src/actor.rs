//! Who asks.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::token::TokenError;
use iam_authn::{WorkloadKind, WorkloadPath};
use iam_authz::{AuthenticatedBy, Cap, Context, Subject};
use uuid::Uuid;

use crate::Credential;

/// An authenticated caller. Only [`crate::Authorizer`] makes one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actor {
    pub(crate) subject: Subject,
    pub(crate) name: Arc<str>,
    pub(crate) authenticated_by: AuthenticatedBy,
    pub(crate) workload: Option<WorkloadPath>,
    /// What its token is narrowed to.
    pub(crate) cap: Option<Cap>,
    /// The API key that it came with.
    pub(crate) api_key: Option<Uuid>,
    /// Its token is one for making credentials.
    pub(crate) for_credentials: bool,
    /// When it showed a second factor, in seconds since 1970.
    pub(crate) mfa_at: Option<u64>,
    /// When its token expires, in seconds since 1970.
    pub(crate) expires_s: Option<u64>,
    /// Where its connection comes from.
    pub(crate) source: Option<IpAddr>,
    pub(crate) credential: Credential,
}

impl Actor {
    /// The principal.
    #[must_use]
    pub const fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Its name for people: `ada`, `service/flashdns`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// What [`crate::Authorizer::check_credential`] needs to find out later whether it was revoked.
    #[must_use]
    pub const fn credential(&self) -> Credential {
        self.credential
    }

    /// Token or certificate.
    #[must_use]
    pub const fn authenticated_by(&self) -> AuthenticatedBy {
        self.authenticated_by
    }

    /// The process or machine, when it came with a certificate.
    #[must_use]
    pub const fn workload(&self) -> Option<&WorkloadPath> {
        self.workload.as_ref()
    }

    /// Whether it is the server of that name, known by its certificate.
    #[must_use]
    pub fn is_service(&self, name: &str) -> bool {
        self.workload
            .as_ref()
            .is_some_and(|path| path.kind == WorkloadKind::Service && path.name.as_str() == name)
    }

    /// The node whose agent this is, known by its certificate.
    #[must_use]
    pub fn node(&self) -> Option<&hearth_types::Name> {
        self.workload
            .as_ref()
            .filter(|path| path.kind == WorkloadKind::Node)
            .map(|path| &path.name)
    }

    /// The same caller, whose connection comes from this address: for conditions on networks. The server knows it from
    /// the connection, never from a header.
    #[must_use]
    pub const fn from_address(mut self, source: IpAddr) -> Self {
        self.source = Some(source);
        self
    }

    /// What its token is narrowed to, if it is.
    #[must_use]
    pub const fn cap(&self) -> Option<Cap> {
        self.cap
    }

    /// When its token expires, in seconds since 1970; `None` without a token.
    #[must_use]
    pub const fn expires_s(&self) -> Option<u64> {
        self.expires_s
    }

    /// The API key that it came with, if it did.
    #[must_use]
    pub const fn api_key(&self) -> Option<Uuid> {
        self.api_key
    }

    /// Whether it may make credentials that outlive its token: it came with a token that no other server sees, with an API
    /// key, which is lasting itself, or with a certificate.
    #[must_use]
    pub const fn can_make_credentials(&self) -> bool {
        self.for_credentials || self.api_key.is_some() || self.workload.is_some()
    }

    /// Where its connection comes from.
    #[must_use]
    pub const fn source(&self) -> Option<IpAddr> {
        self.source
    }

    /// When it showed a second factor, in seconds since 1970.
    #[must_use]
    pub const fn mfa_at(&self) -> Option<u64> {
        self.mfa_at
    }

    /// What is known of the caller at this moment, for decisions.
    #[must_use]
    pub fn context(&self) -> Context {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let time_s = now.ok().map(|now| now.as_secs());
        // A time in the future says nothing about an age.
        let mfa_age_s = self
            .mfa_at
            .zip(time_s)
            .and_then(|(then, now)| now.checked_sub(then));
        Context {
            authenticated_by: self.authenticated_by,
            time_s,
            source: self.source,
            mfa_age_s,
            cap: self.cap,
        }
    }
}

/// Why a caller is not known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthnError {
    /// Neither token nor certificate.
    #[error("authentication is required")]
    Missing,
    /// The `Authorization` header is not exactly one `Bearer` token.
    #[error("the Authorization header must contain exactly one bearer token")]
    Malformed,
    /// The token is not accepted.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The principal is gone or disabled, or its session has ended. One answer for all three.
    #[error("the account is disabled or its sessions were revoked")]
    Revoked,
    /// An API key that was revoked, has expired, or never was. One answer for all three.
    #[error("the API key is invalid, expired or revoked")]
    Key,
    /// A certificate of another trust domain, or whose identity is none that is known here.
    #[error("the certificate's identity is not one of this cluster's services, nodes or operators")]
    Peer,
    /// The snapshot is missing or too old to say.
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
