//! The OAuth endpoints: discovery (RFC 8414, OpenID Connect Discovery 1.0), keys, device flow (RFC 8628),
//! tokens (RFC 6749) and revocation (RFC 7009).
//!
//! The endpoints serve three kinds of caller:
//!
//! - Registered OAuth clients, which get tokens for their own applications.
//! - The Hearth CLI, which gets a session of the cluster. Its ID is `CLI_CLIENT`; it has no client record.
//! - Service accounts, which send their own ID as the client ID and get an access token of the cluster.

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_api::{Form, Json};
use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_authn::assertion::{ALGORITHMS, ASSERTION_TYPE, claimed_client, unverified_claims};
use iam_authn::redirect::decode;
use iam_authn::{Secret, SecretKind, pkce};
use iam_client::CLI_CLIENT;
use iam_client::wire::{
    ACCESS_TOKEN_TYPE, DEVICE_GRANT, DeviceAuthorization, EXCHANGE_GRANT, JWT_TOKEN_TYPE, OAuthError,
    RevokeRequest, SIGN_IN_TOO_OLD, TokenRequest, TokenResponse,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::openid::clients::{Client, ClientProof};
use crate::openid::device::DeviceError;
use crate::openid::grant_error::GrantError;
use crate::openid::issuance::ClientTokenRequest;
use crate::openid::scopes::SCOPES;
use crate::sessions::exchange::TokenExchangeRequest;
use crate::sessions::tokens::SessionError;

/// An OAuth error response (RFC 6749 section 5.2).
pub(super) struct OAuthErrorResponse {
    status: StatusCode,
    error: &'static str,
    description: String,
}

fn bad_request(error: &'static str, description: impl ToString) -> OAuthErrorResponse {
    OAuthErrorResponse {
        status: StatusCode::BAD_REQUEST,
        error,
        description: description.to_string(),
    }
}

impl IntoResponse for OAuthErrorResponse {
    fn into_response(self) -> Response {
        let body = OAuthError {
            error: self.error.to_owned(),
            error_description: Some(self.description),
        };
        let mut response = no_store((self.status, Json(body)).into_response());
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"Hearth\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

impl From<ApiError> for OAuthErrorResponse {
    fn from(error: ApiError) -> Self {
        let name = match error.kind {
            ErrorKind::InvalidArgument => "invalid_request",
            ErrorKind::Unavailable | ErrorKind::ResourceExhausted => "temporarily_unavailable",
            ErrorKind::Conflict => "invalid_grant",
            _ => "server_error",
        };
        if error.kind == ErrorKind::Internal {
            tracing::error!(error = %hearth_service::tasks::chain(&error), "an OAuth request failed");
        }
        Self {
            status: http_status(error.kind),
            error: name,
            description: error.to_string(),
        }
    }
}

impl From<SessionError> for OAuthErrorResponse {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Ended => bad_request("invalid_grant", error),
            // Failed client authentication is a 401 (RFC 6749 section 5.2).
            SessionError::Client => Self {
                status: StatusCode::UNAUTHORIZED,
                ..bad_request("invalid_client", error)
            },
            SessionError::Subject | SessionError::Unlinked => bad_request("invalid_request", error),
            SessionError::Target => bad_request("invalid_target", error),
            SessionError::TooOld => bad_request(SIGN_IN_TOO_OLD, error),
            SessionError::Scope(error) => bad_request("invalid_scope", error),
            SessionError::Api(error) => error.into(),
        }
    }
}

impl From<GrantError> for OAuthErrorResponse {
    fn from(error: GrantError) -> Self {
        match error {
            GrantError::Invalid | GrantError::OtherClient => bad_request("invalid_grant", error),
            GrantError::Unauthorized => bad_request("unauthorized_client", error),
            GrantError::Scope => bad_request("invalid_scope", error),
            GrantError::Offline => bad_request("not_allowed", error),
            GrantError::Target => bad_request("invalid_target", error),
            GrantError::NotRevocable => bad_request("unsupported_token_type", error),
            GrantError::Client => Self {
                status: StatusCode::UNAUTHORIZED,
                ..bad_request("invalid_client", error)
            },
            GrantError::Api(error) => error.into(),
        }
    }
}

/// The credentials of an OAuth client or a service account. They come from Basic authentication, a secret in
/// the form or a JWT assertion. A request must not combine these methods (RFC 6749 section 2.3).
pub(super) struct Credentials {
    /// The client ID. It is empty if the request names no client.
    id: String,
    secret: Option<String>,
    assertion: Option<String>,
}

/// The form fields that carry client credentials.
pub(super) struct FormCredentials<'a> {
    pub(super) id: Option<&'a str>,
    pub(super) secret: Option<&'a str>,
    pub(super) assertion: Option<&'a str>,
    pub(super) assertion_type: Option<&'a str>,
}

/// Returns the base64 part of an `Authorization` header, or `None` if its scheme is not `Basic`.
fn basic_payload(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, encoded) = authorization.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("basic").then_some(encoded)
}

/// Decodes the client ID and secret of HTTP Basic authentication.
fn decode_basic(encoded: &str) -> Option<(String, String)> {
    let bytes = STANDARD.decode(encoded.trim()).ok()?;
    let text = String::from_utf8(bytes).ok()?;
    let (id, secret) = text.split_once(':')?;
    // RFC 6749 section 2.3.1: the ID and the secret are each form-encoded before they are joined.
    Some((decode(id)?, decode(secret)?))
}

impl Credentials {
    /// Reads the credentials from the request. It does not verify them.
    pub(super) fn read(headers: &HeaderMap, form: &FormCredentials<'_>) -> Result<Self, OAuthErrorResponse> {
        let multiple_methods_error =
            || bad_request("invalid_request", "use only one client authentication method");
        // RFC 6749 section 3.2: a parameter without a value counts as omitted.
        let id = form.id.filter(|text| !text.is_empty());
        let secret = form.secret.filter(|text| !text.is_empty());
        let assertion = form.assertion.filter(|text| !text.is_empty());

        // A JWT assertion names the client itself.
        if let Some(assertion) = assertion {
            if form.assertion_type != Some(ASSERTION_TYPE) {
                let message = format!("the client_assertion_type must be {ASSERTION_TYPE}");
                return Err(bad_request("invalid_request", message));
            }

            let claimed_id = claimed_client(assertion).ok_or(GrantError::Client)?;
            if secret.is_some()
                || headers.contains_key(header::AUTHORIZATION)
                || id.is_some_and(|id| id != claimed_id)
            {
                return Err(multiple_methods_error());
            }
            return Ok(Self {
                id: claimed_id,
                secret: None,
                assertion: Some(assertion.to_owned()),
            });
        }

        // Without Basic authentication, the form has the ID and, for a confidential client, the secret.
        let mut authorization_headers = headers.get_all(header::AUTHORIZATION).iter();
        let Some(encoded) = authorization_headers.next().and_then(basic_payload) else {
            return Ok(Self {
                id: id.unwrap_or_default().to_owned(),
                secret: secret.map(str::to_owned),
                assertion: None,
            });
        };

        // Some libraries repeat the Basic credentials in the form. That is accepted if the values are equal.
        let (user, password) = decode_basic(encoded).ok_or(GrantError::Client)?;
        let form_differs = secret.is_some_and(|secret| secret != password) || id.is_some_and(|id| id != user);
        let has_second_header = authorization_headers.next().is_some();
        if form_differs || has_second_header {
            return Err(multiple_methods_error());
        }
        Ok(Self {
            id: user,
            secret: Some(password),
            assertion: None,
        })
    }

    /// Authenticates the OAuth client, which may be public.
    pub(super) async fn authenticate(&self, aegis: &Aegis) -> Result<Client, GrantError> {
        aegis.authenticate_client(&self.id, self.proof()).await
    }

    /// Returns whether the request has a secret or an assertion and does not name a service account. The form
    /// of the ID does not tell the two apart, because an OAuth client's ID may be a UUID like an account's.
    /// The ID is therefore looked up among the principals.
    fn is_confidential_client(&self, aegis: &Aegis) -> bool {
        let is_account = self
            .id
            .parse()
            .is_ok_and(|id| aegis.authorizer().snapshot().world().principal(id).is_some());
        !is_account && (self.secret.is_some() || self.assertion.is_some())
    }

    /// Returns whether the request names the Hearth CLI, which a realm does not know.
    fn is_cli(&self, aegis: &Aegis) -> bool {
        self.id == CLI_CLIENT && aegis.realm_name().is_none()
    }

    fn proof(&self) -> ClientProof<'_> {
        let secret = self.secret.as_deref().filter(|secret| !secret.is_empty());
        match (&self.assertion, secret) {
            (Some(assertion), _) => ClientProof::Assertion(assertion),
            (None, Some(secret)) => ClientProof::Secret(secret),
            (None, None) => ClientProof::Nothing,
        }
    }

    /// Authenticates a confidential OAuth client. Fails if the request has neither a secret nor an assertion.
    pub(super) async fn authenticate_confidential(&self, aegis: &Aegis) -> Result<Client, GrantError> {
        match self.proof() {
            ClientProof::Nothing => Err(GrantError::Client),
            proof => aegis.authenticate_client(&self.id, proof).await,
        }
    }
}

impl From<DeviceError> for OAuthErrorResponse {
    fn from(error: DeviceError) -> Self {
        match error {
            DeviceError::Pending => bad_request("authorization_pending", error),
            DeviceError::SlowDown => bad_request("slow_down", error),
            DeviceError::Denied => bad_request("access_denied", error),
            DeviceError::Expired => bad_request("expired_token", error),
            DeviceError::Disabled => bad_request("unauthorized_client", error),
            DeviceError::Api(error) => error.into(),
        }
    }
}

/// Adds `Cache-Control: no-store`. Responses with tokens or codes must not be cached (RFC 6749 section 5.1).
pub fn no_store(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns the metadata that both discovery documents contain.
pub fn server_metadata(issuer: &str) -> serde_json::Value {
    let confidential_methods = ["client_secret_basic", "client_secret_post", "private_key_jwt"];
    let mut all_methods = vec!["none"];
    all_methods.extend(confidential_methods);
    serde_json::json!({
        "issuer": issuer,
        "authorization_endpoint": format!("{issuer}/oauth2/authorize"),
        "token_endpoint": format!("{issuer}/oauth2/token"),
        "userinfo_endpoint": format!("{issuer}/oauth2/userinfo"),
        "jwks_uri": format!("{issuer}/jwks.json"),
        "device_authorization_endpoint": format!("{issuer}/oauth2/device_authorization"),
        "revocation_endpoint": format!("{issuer}/oauth2/revoke"),
        "introspection_endpoint": format!("{issuer}/oauth2/introspect"),
        "end_session_endpoint": format!("{issuer}/oauth2/logout"),
        "check_session_iframe": format!("{issuer}/oauth2/check-session"),
        "grant_types_supported": [
            "authorization_code", "refresh_token", "client_credentials", DEVICE_GRANT, EXCHANGE_GRANT
        ],
        "response_types_supported": ["code"],
        "response_modes_supported": ["query", "fragment", "form_post"],
        // The number of authentication factors.
        "acr_values_supported": ["1", "2"],
        "backchannel_logout_supported": true,
        "backchannel_logout_session_supported": true,
        "code_challenge_methods_supported": [pkce::METHOD],
        "authorization_response_iss_parameter_supported": true,
        "scopes_supported": SCOPES,
        "claims_supported": ["iss", "sub", "aud", "exp", "iat", "auth_time", "nonce", "acr", "amr", "sid",
            "at_hash", "preferred_username", "name", "given_name", "family_name", "email", "email_verified", "groups"],
        "prompt_values_supported": ["none", "login", "consent", "select_account"],
        "claims_parameter_supported": false,
        "request_parameter_supported": false,
        "request_uri_parameter_supported": false,
        "token_endpoint_auth_methods_supported": all_methods,
        "revocation_endpoint_auth_methods_supported": all_methods,
        "introspection_endpoint_auth_methods_supported": confidential_methods,
        "token_endpoint_auth_signing_alg_values_supported": ALGORITHMS,
        "revocation_endpoint_auth_signing_alg_values_supported": ALGORITHMS,
        "introspection_endpoint_auth_signing_alg_values_supported": ALGORITHMS,
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["RS256", "ES256"],
    })
}

/// Returns the discovery document of the cluster, or of the realm that the request came to.
async fn discovery_document(aegis: &Aegis) -> Result<Json<serde_json::Value>, ApiError> {
    if let Some(realm) = aegis.current_realm().await? {
        return super::realms::metadata(aegis, &realm).await.map(Json);
    }
    // The endpoints may be at a node's own address (`base_url`), but `issuer` must be the one in tokens.
    Ok(Json(aegis.with_issuer(server_metadata(aegis.base_url()))))
}

/// Get OpenID Connect metadata
///
/// The discovery document (OpenID Connect Discovery 1.0).
#[utoipa::path(get, path = "/.well-known/openid-configuration", tag = "oauth",
    responses((status = 200, description = "The metadata", body = serde_json::Value)))]
pub(super) async fn discovery(aegis: Aegis) -> Result<Json<serde_json::Value>, ApiError> {
    discovery_document(&aegis).await
}

/// Get OAuth server metadata
///
/// The discovery document at the location of RFC 8414.
#[utoipa::path(get, path = "/.well-known/oauth-authorization-server", tag = "oauth",
    responses((status = 200, description = "The metadata", body = serde_json::Value)))]
pub(super) async fn metadata(aegis: Aegis) -> Result<Json<serde_json::Value>, ApiError> {
    discovery_document(&aegis).await
}

/// Get token signing keys
///
/// The public keys that verify tokens, as a JWK set (RFC 7517).
#[utoipa::path(get, path = "/jwks.json", tag = "oauth",
    responses((status = 200, description = "The key set", body = serde_json::Value)))]
pub(super) async fn jwks(aegis: Aegis) -> Result<Json<serde_json::Value>, ApiError> {
    Ok(Json(match aegis.current_realm().await? {
        Some(realm) => aegis.realm_jwks(&realm).await?,
        None => aegis.jwks().await,
    }))
}

/// A device authorization request (RFC 8628 section 3.1).
#[derive(Deserialize, ToSchema)]
#[schema(as = DeviceRequest)]
pub(super) struct DeviceForm {
    /// An OAuth client's name, or `hearth-cli` for a session of the cluster.
    #[serde(default)]
    client_id: String,
    /// Space-separated scopes, as in an authorization request. Ignored for `hearth-cli`.
    scope: Option<String>,
    /// Maximum seconds since the approving user last signed in.
    max_age: Option<u64>,
    /// A confidential client's secret. HTTP Basic authentication is accepted instead.
    client_secret: Option<String>,
    /// A signed JWT that authenticates the client instead of a secret, as at the token endpoint.
    client_assertion: Option<String>,
    /// The type of `client_assertion`, as at the token endpoint.
    client_assertion_type: Option<String>,
}

/// Start device flow
///
/// Returns a device code and a user code (RFC 8628).
#[utoipa::path(post, path = "/oauth2/device_authorization", tag = "oauth",
    request_body(content = DeviceForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The codes", body = DeviceAuthorization),
        (status = 400, description = "Invalid request", body = OAuthError),
        (status = 401, description = "Client authentication failed", body = OAuthError),
    ))]
pub(super) async fn device_authorization(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    form: Result<Form<DeviceForm>, ApiError>,
) -> Result<Response, OAuthErrorResponse> {
    let Form(form) = form?;
    let form_credentials = FormCredentials {
        id: Some(&form.client_id),
        secret: form.client_secret.as_deref(),
        assertion: form.client_assertion.as_deref(),
        assertion_type: form.client_assertion_type.as_deref(),
    };
    let credentials = Credentials::read(&headers, &form_credentials)?;
    let authorization = if credentials.is_cli(&aegis) {
        aegis.device_begin(form.max_age, caller.origin).await?
    } else {
        let client = credentials.authenticate(&aegis).await?;
        let scope = form.scope.unwrap_or_default();
        aegis
            .client_device_begin(&client, &scope, form.max_age, caller.origin)
            .await?
    };
    Ok(no_store(Json(authorization).into_response()))
}

/// Request token
///
/// The OAuth token endpoint (RFC 6749), including the device grant and token exchange.
#[utoipa::path(post, path = "/oauth2/token", tag = "oauth",
    request_body(content = TokenRequest, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The tokens", body = TokenResponse),
        (status = 400, description = "Invalid request or grant", body = OAuthError),
        (status = 401, description = "Client authentication failed", body = OAuthError),
    ))]
pub(super) async fn token(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    form: Result<Form<TokenRequest>, ApiError>,
) -> Result<Response, OAuthErrorResponse> {
    let Form(form) = form?;
    let form_credentials = FormCredentials {
        id: form.client_id.as_deref(),
        secret: form.client_secret.as_deref(),
        assertion: form.client_assertion.as_deref(),
        assertion_type: form.client_assertion_type.as_deref(),
    };
    let credentials = Credentials::read(&headers, &form_credentials)?;
    let audience = form.audience.as_deref();
    let missing_field =
        |field: &str| bad_request("invalid_request", format!("this grant type requires `{field}`"));
    // A realm issues no tokens for the cluster.
    let is_realm = aegis.realm_name().is_some();
    let tokens = match form.grant_type.as_str() {
        "authorization_code" => {
            let client = credentials.authenticate(&aegis).await?;
            let code = form.code.as_deref().ok_or_else(|| missing_field("code"))?;
            let uri = form
                .redirect_uri
                .as_deref()
                .ok_or_else(|| missing_field("redirect_uri"))?;
            let verifier = form.code_verifier.as_deref();
            aegis.redeem_code(&client, code, uri, verifier, &caller).await?
        }
        DEVICE_GRANT => {
            let code = form
                .device_code
                .as_deref()
                .ok_or_else(|| missing_field("device_code"))?;
            if credentials.is_cli(&aegis) {
                aegis.device_poll(code, &credentials.id, &caller).await?
            } else {
                let client = credentials.authenticate(&aegis).await?;
                aegis.client_device_poll(&client, code, &caller).await?
            }
        }
        "refresh_token" => {
            let token = form
                .refresh_token
                .as_deref()
                .ok_or_else(|| missing_field("refresh_token"))?;
            // A session of the cluster itself, such as the CLI's, has no client to authenticate.
            let is_oauth_client_token = Secret::parse(SecretKind::AppRefresh, token).is_ok();
            if is_oauth_client_token || is_realm {
                let client = credentials.authenticate(&aegis).await?;
                aegis
                    .refresh_client_tokens(&client, token, form.scope.as_deref(), &caller)
                    .await?
            } else {
                aegis.refresh(token, audience, &caller).await?
            }
        }
        "client_credentials" if is_realm || credentials.is_confidential_client(&aegis) => {
            let client = credentials.authenticate_confidential(&aegis).await?;
            // An OAuth client may name the target with `audience` or with `resource` (RFC 8707).
            let request = ClientTokenRequest {
                audience: audience.or(form.resource.as_deref()),
                scope: form.scope.as_deref().unwrap_or_default(),
            };
            aegis.client_token(&client, request, &caller).await?
        }
        // Otherwise, the client ID names a service account.
        "client_credentials" => {
            let account_id = &credentials.id;
            if let Some(assertion) = &credentials.assertion {
                aegis.client_assertion(account_id, assertion, audience).await?
            } else if let Some(secret) = &credentials.secret {
                aegis.client_credentials(account_id, secret, audience).await?
            } else {
                return Err(missing_field("client_secret"));
            }
        }
        EXCHANGE_GRANT if !is_realm => exchange(&aegis, &form, &caller).await?,
        _ => {
            return Err(bad_request(
                "unsupported_grant_type",
                "see /.well-known/openid-configuration",
            ));
        }
    };
    if is_realm {
        return Ok(no_store(Json(RealmTokenResponse::new(tokens)).into_response()));
    }
    Ok(no_store(Json(tokens).into_response()))
}

/// A token response with the further members that Keycloak's libraries read.
#[derive(Serialize)]
struct RealmTokenResponse {
    #[serde(flatten)]
    tokens: TokenResponse,
    /// 0 says that the refresh token's expiry is not known.
    refresh_expires_in: u64,
    #[serde(rename = "not-before-policy")]
    not_before_policy: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_state: Option<serde_json::Value>,
}

impl RealmTokenResponse {
    fn new(tokens: TokenResponse) -> Self {
        let has_session = tokens.refresh_token.is_some();
        let claims = has_session
            .then(|| unverified_claims(&tokens.access_token))
            .flatten();
        Self {
            session_state: claims.and_then(|mut claims| claims.remove("sid")),
            tokens,
            refresh_expires_in: 0,
            not_before_policy: 0,
        }
    }
}

/// Handles token exchange (RFC 8693). The subject token is either an access token of this cluster, or a JWT
/// that identifies a workload such as a CI job or a VM.
async fn exchange(
    aegis: &Aegis,
    form: &TokenRequest,
    caller: &Caller,
) -> Result<TokenResponse, OAuthErrorResponse> {
    // Reject the parts of RFC 8693 that Aegis does not implement.
    let is_access_token = |kind: &Option<String>| kind.as_deref() == Some(ACCESS_TOKEN_TYPE);
    let is_external_jwt = form.subject_token_type.as_deref() == Some(JWT_TOKEN_TYPE);
    let is_supported_type = is_external_jwt || is_access_token(&form.subject_token_type);
    let subject_token = match &form.subject_token {
        Some(token) if is_supported_type => token,
        _ => {
            let message = format!(
                "token exchange requires a subject_token of type {ACCESS_TOKEN_TYPE} or {JWT_TOKEN_TYPE}"
            );
            return Err(bad_request("invalid_request", message));
        }
    };
    let requests_other_type =
        form.requested_token_type.is_some() && !is_access_token(&form.requested_token_type);
    if form.actor_token.is_some() || requests_other_type {
        let message = "token exchange does not support actor_token and issues only access tokens";
        return Err(bad_request("invalid_request", message));
    }
    // The target can be selected only with `audience`.
    if form.resource.is_some() {
        return Err(SessionError::Target.into());
    }

    if is_external_jwt {
        if form.scope.is_some() || form.audience.is_some() {
            return Err(bad_request(
                "invalid_request",
                "exchanging a JWT does not support scope or audience; exchange the resulting token to restrict it",
            ));
        }

        // Here `client_id` is the path of the service account that the workload wants to act as.
        let account = form.client_id.as_deref().unwrap_or_default();
        return Ok(aegis.exchange_workload_token(subject_token, account).await?);
    }

    let request = TokenExchangeRequest {
        subject_token,
        audience: form.audience.as_deref(),
        scope: form.scope.as_deref(),
    };
    Ok(aegis.exchange(&request, caller)?)
}

/// Revoke token
///
/// Ends the token's session (RFC 7009).
#[utoipa::path(post, path = "/oauth2/revoke", tag = "oauth",
    request_body(content = RevokeRequest, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "Revoked, or the token was not valid"),
        (status = 400, description = "The token stays valid: it is another client's, or of a type that cannot be revoked", body = OAuthError),
    ))]
pub(super) async fn revoke(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    form: Result<Form<RevokeRequest>, ApiError>,
) -> Result<StatusCode, OAuthErrorResponse> {
    let Form(form) = form?;
    let form_credentials = FormCredentials {
        id: form.client_id.as_deref(),
        secret: form.client_secret.as_deref(),
        assertion: form.client_assertion.as_deref(),
        assertion_type: form.client_assertion_type.as_deref(),
    };
    let credentials = Credentials::read(&headers, &form_credentials)?;
    // The Hearth CLI sends its own client ID or none, and has no client record to authenticate against.
    let client = match credentials.id.as_str() {
        "" | CLI_CLIENT => None,
        _ => Some(credentials.authenticate(&aegis).await?),
    };
    aegis.revoke_token(client.as_ref(), &form.token, &caller).await?;
    Ok(StatusCode::OK)
}
