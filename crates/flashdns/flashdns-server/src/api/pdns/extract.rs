//! Error responses, authentication and request extraction for all PowerDNS API handlers.
//!
//! The API key of a request is a TSIG key. It has its owner's permissions, within the key's *limits* (its
//! `scope`): a project, zones, names and types. An `action` is the name of an IAM permission.

use std::time::Instant;

use axum::{
    Json,
    body::Body,
    extract::{FromRequestParts, Query, RawPathParams},
    http::{StatusCode, Uri, request::Parts},
    response::{IntoResponse, Response},
};
use flashdns_client::zones::ZoneDetails;
use flashdns_core::DnsName;
use flashdns_nameserver::store::keys::{self, KnownKey};
use hearth_service::{
    error::{ApiError, ErrorKind},
    server::RequestId,
    tasks::chain,
};
use iam_client::{Denied, OpContext, ResourceRef};
use serde::de::DeserializeOwned;

use super::{names, wire::PowerDnsError};
use crate::api::{
    app::{App, invalid},
    zone_ref::ZoneRef,
};

pub(super) type PdnsResult<T> = Result<T, PdnsError>;

/// An error with the status and body that PowerDNS gives it.
pub(super) struct PdnsError {
    status: StatusCode,
    message: String,
}

impl PdnsError {
    fn new(status: StatusCode, message: String) -> Self {
        Self { status, message }
    }
}

impl From<ApiError> for PdnsError {
    fn from(error: ApiError) -> Self {
        let status = match error.kind {
            ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition | ErrorKind::ResourceExhausted => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::AlreadyExists | ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Unimplemented => StatusCode::METHOD_NOT_ALLOWED,
            ErrorKind::Unavailable | ErrorKind::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        if let Some(source) = &error.source {
            tracing::warn!(message = error.message, error = %chain(&**source), "a request failed");
        }
        match error.hint {
            Some(hint) => Self::new(status, format!("{}; {hint}", error.message)),
            None => Self::new(status, error.message),
        }
    }
}

impl IntoResponse for PdnsError {
    fn into_response(self) -> Response {
        (self.status, Json(PowerDnsError { error: self.message })).into_response()
    }
}

/// Returns a 422 error.
pub(super) fn unprocessable<T>(message: impl Into<String>) -> PdnsResult<T> {
    Err(invalid(message).into())
}

/// Parses the body as JSON, regardless of the content type. Handlers call this after their permission check,
/// because a body can be large. The API router's body limit bounds its size.
pub(super) async fn json<T: DeserializeOwned>(body: Body) -> PdnsResult<T> {
    let bytes = axum::body::to_bytes(body, usize::MAX).await.map_err(|error| {
        let message = format!("cannot read the request body: {error}");
        PdnsError::new(StatusCode::BAD_REQUEST, message)
    })?;
    let Json(value) =
        Json::from_bytes(&bytes).map_err(|error| PdnsError::new(error.status(), error.body_text()))?;
    Ok(value)
}

/// An authenticated request. Its path names `localhost`, the only server ID that this API has, or no server.
pub(super) struct PdnsCall {
    pub(super) app: App,
    pub(super) ctx: OpContext,
    pub(super) key: KnownKey,
    /// The names and values of the path parameters.
    parameters: Vec<(String, String)>,
    uri: Uri,
}

/// The zone that a request names.
pub(super) struct TargetZone {
    pub(super) details: ZoneDetails,
    /// The zone if its records are edited in this cluster, or `None` for a secondary zone.
    pub(super) local: Option<ZoneRef>,
}

impl TargetZone {
    pub(super) fn is_secondary(&self) -> bool {
        self.local.is_none()
    }

    /// Whether the zone exists by configuration: the cluster's domain, a reverse zone or `PROJECT.DOMAIN`.
    pub(super) fn is_builtin(&self) -> bool {
        matches!(self.local, Some(ZoneRef::Cluster(_) | ZoneRef::Project(_)))
    }
}

/// Returns the TSIG key that the header `X-API-Key: NAME:SECRET` names, if the secret is right.
fn authenticate(parts: &Parts, app: &App) -> Option<KnownKey> {
    let api_key = parts.headers.get("x-api-key")?.to_str().ok()?;
    let (name, secret) = api_key.split_once(':')?;
    let name: DnsName = name.parse().ok()?;
    app.keys
        .load()
        .get(&name)
        .filter(|key| key.matches_secret(secret))
        .cloned()
}

impl FromRequestParts<App> for PdnsCall {
    type Rejection = PdnsError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> PdnsResult<Self> {
        let key = authenticate(parts, app).ok_or_else(|| {
            ApiError::new(ErrorKind::Unauthenticated, "invalid API key")
                .hint("send `X-API-Key: NAME:SECRET` with a key from `hearth dns key create`")
        })?;
        let actor = key.actor(&app.authorizer).map_err(|error| {
            ApiError::new(ErrorKind::Unauthenticated, error.to_string()).hint("ask an administrator")
        })?;

        let parameters = RawPathParams::from_request_parts(parts, app).await;
        let parameters = parameters.map_err(|error| PdnsError::new(error.status(), error.body_text()))?;
        let unknown_server = parameters
            .iter()
            .find(|(name, value)| *name == "server" && *value != "localhost");
        if let Some((_, server)) = unknown_server {
            let error = ApiError::new(ErrorKind::NotFound, format!("there is no server `{server}`"));
            return Err(error.hint("the only one is `localhost`").into());
        }

        let request_id = parts.extensions.get::<RequestId>().map_or("", |id| &id.0);
        let deadline = Instant::now() + keys::CALL_DEADLINE;
        let ctx = OpContext::new(actor, request_id, deadline, app.authorizer.clone());
        // Refuse the request if too many of the caller's audit records are still undelivered.
        hearth_api::audit::admit().await?;
        Ok(Self {
            app: app.clone(),
            ctx,
            key,
            parameters: parameters
                .iter()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            uri: parts.uri.clone(),
        })
    }
}

fn key_scope_error() -> PdnsError {
    let error = ApiError::new(ErrorKind::PermissionDenied, "the key's limits do not allow this");
    error.hint("`hearth dns key list` shows them").into()
}

impl PdnsCall {
    /// Returns a path parameter, or an empty string if the route has no such parameter.
    pub(super) fn parameter(&self, name: &str) -> &str {
        self.parameters
            .iter()
            .find(|(parameter_name, _)| parameter_name == name)
            .map_or("", |(_, value)| value)
    }

    pub(super) fn query<T: DeserializeOwned>(&self) -> PdnsResult<T> {
        let Query(query) = Query::try_from_uri(&self.uri).map_err(|error| invalid(error.body_text()))?;
        Ok(query)
    }

    /// Rejects a key that is limited to certain zones, names or types. Such a key may only read and change
    /// those records.
    pub(super) fn require_zone_management(&self) -> PdnsResult<()> {
        if self.key.scope.limits_records() {
            Err(key_scope_error())
        } else {
            Ok(())
        }
    }

    /// Rejects a key that has any limit, even only a project. Used for operations that could bypass the
    /// limit.
    pub(super) fn require_unlimited_key(&self) -> PdnsResult<()> {
        if self.key.scope.is_unlimited() {
            Ok(())
        } else {
            Err(key_scope_error())
        }
    }

    /// Returns the zone that the path names, if the caller may perform `action` on it.
    pub(super) fn zone_in_path(&self, action: &'static str) -> Result<TargetZone, ApiError> {
        self.open_zone(action, &names::from_id(self.parameter("zone")))
    }

    /// Like [`Self::zone_in_path`], but also rejects a key that is limited to certain zones, names or types.
    pub(super) fn zone_to_manage(&self, action: &'static str) -> PdnsResult<TargetZone> {
        self.require_zone_management()?;
        Ok(self.zone_in_path(action)?)
    }

    /// Returns the zone that `reference` selects, if both the caller's permissions and the key's limits allow
    /// `action`.
    pub(super) fn open_zone(&self, action: &'static str, reference: &str) -> Result<TargetZone, ApiError> {
        match self.app.open_zone(&self.ctx, action, reference) {
            Ok(zone) => {
                if !self.app.key_allows_zone(&self.key, &zone) {
                    return Err(Denied::Invisible.into());
                }
                Ok(TargetZone {
                    details: self.app.details(&zone),
                    local: Some(zone),
                })
            }
            // `App::open_zone` reports a secondary zone as `FailedPrecondition`, once the permission check
            // has passed. Only a key without limits may see a secondary zone.
            Err(error) if error.kind == ErrorKind::FailedPrecondition => {
                if !self.key.scope.is_unlimited() {
                    return Err(Denied::Invisible.into());
                }
                Ok(TargetZone {
                    details: self.app.get_zone(&self.ctx, reference)?,
                    local: None,
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns all zones on which the caller may perform `action`.
    pub(super) fn permitted_zones(&self, action: &'static str) -> Result<Vec<TargetZone>, ApiError> {
        let mut permitted = Vec::new();
        for details in self.app.list_zones(&self.ctx)? {
            let is_secondary = details.copy.is_some();
            if is_secondary {
                // Check a secondary zone directly, because `open_zone` would also compute the zone's
                // warnings. Secondary zones belong to the cluster, so the permission is needed at the root.
                if self.key.scope.is_unlimited() && self.ctx.check(action, &ResourceRef::Root).is_ok() {
                    permitted.push(TargetZone { details, local: None });
                }
            } else if let Ok(target) = self.open_zone(action, &details.id) {
                permitted.push(target);
            }
        }
        Ok(permitted)
    }
}
