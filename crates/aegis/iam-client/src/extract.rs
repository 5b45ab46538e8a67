//! Extractors that authenticate the caller of an axum handler. They also report the caller to the `access`
//! module, which collects what the request's audit record needs.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use axum::extract::{ConnectInfo, FromRef, FromRequestParts};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use hearth_service::error::ApiError;
use hearth_service::server::RequestId;
use hearth_service::tls::PeerIdentity;

use crate::{Actor, Allowed, Attributes, AuthnError, Authorizer, Denied, ResourceRef, access};

/// Maximum number of passed checks recorded per request.
const MAX_RECORDED_CHECKS: usize = 32;
/// The time limit of a request, unless its handler sets another.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The caller, from the `Authorization` header or else from the client certificate. Rejects with 401 (or 503).
#[derive(Clone, Debug)]
pub struct Authenticated(pub Actor);

/// The context of an authenticated request: its caller, request ID and deadline. Handlers pass it down, so a
/// function that takes an `OpContext` cannot be reached by an unauthenticated request.
#[derive(Clone, Debug)]
pub struct OpContext {
    actor: Actor,
    request_id: String,
    deadline: Instant,
    authorizer: Authorizer,
    passed: Arc<Mutex<Vec<Allowed>>>,
}

impl OpContext {
    /// Creates a context for a caller that was authenticated without the extractor, for example over gRPC.
    #[must_use]
    pub fn new(actor: Actor, request_id: &str, deadline: Instant, authorizer: Authorizer) -> Self {
        access::record_caller(&actor, &authorizer);
        Self {
            actor,
            request_id: request_id.to_owned(),
            deadline,
            authorizer,
            passed: Arc::default(),
        }
    }

    /// The authenticated caller.
    #[must_use]
    pub const fn actor(&self) -> &Actor {
        &self.actor
    }

    /// The request ID that appears in the log.
    #[must_use]
    pub fn request_id(&self) -> &str {
        &self.request_id
    }

    /// When the caller stops waiting.
    #[must_use]
    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    #[must_use]
    pub const fn authorizer(&self) -> &Authorizer {
        &self.authorizer
    }

    /// [`Authorizer::check_with`] for this caller.
    pub fn check_with(
        &self,
        action: &'static str,
        resource: &ResourceRef,
        attributes: Attributes<'_>,
    ) -> Result<Allowed, Denied> {
        let allowed = self
            .authorizer
            .check_with(&self.actor, action, resource, attributes)?;
        self.record_passed_check(&allowed);
        Ok(allowed)
    }

    /// [`Authorizer::check`] for this caller.
    pub fn check(&self, action: &'static str, resource: &ResourceRef) -> Result<Allowed, Denied> {
        self.check_with(action, resource, Attributes::default())
    }

    /// Records a passed check for [`Self::passed_checks`]. Checks made through this context are recorded
    /// automatically.
    pub fn record_passed_check(&self, allowed: &Allowed) {
        let mut passed = self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        if passed.len() < MAX_RECORDED_CHECKS && !passed.contains(allowed) {
            passed.push(allowed.clone());
        }
    }

    /// Returns the checks that the caller has passed in this request, so that the audit log can show what
    /// allowed it.
    #[must_use]
    pub fn passed_checks(&self) -> Vec<Allowed> {
        self.passed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Authorizer {
    /// Authenticates a request and returns a stable identifier of its caller, which scopes idempotency keys.
    ///
    /// A repeated idempotency key replays the stored response, but only to a caller with the same identifier.
    /// The identifier includes the API key and the token's restriction, so that a restricted credential
    /// cannot read a response that was sent to its unrestricted owner.
    ///
    /// # Errors
    /// 401 if authentication fails, or 503 while the policy is stale.
    pub fn caller_scope(&self, parts: &Parts) -> Result<String, ApiError> {
        let actor = authenticate(parts, self)?;
        // A response may contain a new credential. A token that lacks the audience for creating credentials,
        // or the second factor, must not be able to replay it.
        let strength = (actor.has_credentials_audience, actor.mfa_at().is_some());
        let scope = (actor.subject(), actor.api_key(), actor.cap(), strength);
        serde_json::to_string(&scope).map_err(|error| ApiError::internal("identifying the caller", error))
    }
}

/// Returns the request's caller with its source address, and reports the outcome to the `access` module.
fn authenticate(parts: &Parts, authorizer: &Authorizer) -> Result<Actor, AuthnError> {
    // The middleware may have authenticated this request a moment ago.
    if let Some(actor) = access::recently_authenticated_actor() {
        return Ok(actor);
    }
    let actor = verify_credential(parts, authorizer)
        .inspect_err(|error| access::record_rejection(error, authorizer))?;
    // Use the connection's peer address. Forwarding headers are not trusted.
    let actor = match parts.extensions.get::<ConnectInfo<SocketAddr>>() {
        Some(peer) => actor.with_source_address(peer.0.ip()),
        None => actor,
    };
    access::record_caller(&actor, authorizer);
    Ok(actor)
}

/// Verifies the bearer token or, if there is none, the client certificate. A token wins over a certificate,
/// so that a service that forwards a user's request acts as that user.
fn verify_credential(parts: &Parts, authorizer: &Authorizer) -> Result<Actor, AuthnError> {
    let mut headers = parts.headers.get_all(AUTHORIZATION).iter();
    let Some(header) = headers.next() else {
        let peer = parts
            .extensions
            .get::<PeerIdentity>()
            .ok_or(AuthnError::Missing)?;
        return authorizer.authenticate_peer(peer);
    };
    let has_second_header = headers.next().is_some();
    if has_second_header {
        return Err(AuthnError::Malformed);
    }

    let text = header.to_str().map_err(|_| AuthnError::Malformed)?;
    let (scheme, token) = text.split_once(' ').ok_or(AuthnError::Malformed)?;
    let is_well_formed = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    if !scheme.eq_ignore_ascii_case("bearer") || !is_well_formed {
        return Err(AuthnError::Malformed);
    }
    authorizer.authenticate(token, SystemTime::now())
}

impl<S> FromRequestParts<S> for Authenticated
where
    S: Send + Sync,
    Authorizer: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        Ok(Self(authenticate(parts, &Authorizer::from_ref(state))?))
    }
}

impl<S> FromRequestParts<S> for OpContext
where
    S: Send + Sync,
    Authorizer: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let authorizer = Authorizer::from_ref(state);
        let actor = authenticate(parts, &authorizer)?;
        let request_id = parts
            .extensions
            .get::<RequestId>()
            .map(|id| id.0.clone())
            .unwrap_or_default();
        Ok(Self {
            actor,
            request_id,
            deadline: Instant::now() + REQUEST_TIMEOUT,
            authorizer,
            passed: Arc::default(),
        })
    }
}
