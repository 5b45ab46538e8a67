//! The OpenID Connect UserInfo endpoint and OAuth token introspection.

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use hearth_api::{Form, Json};
use hearth_service::error::{ApiError, ErrorKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::oauth::{Credentials, FormCredentials, OAuthErrorResponse, no_store};
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::openid::claims::UserInfo;
use crate::openid::grant_error::GrantError;
use crate::openid::introspection::Introspection;

/// Builds the error response for an invalid bearer token (RFC 6750 section 3).
fn bearer_error_response(error: GrantError) -> Response {
    match error {
        GrantError::Api(error) => error.into_response(),
        _ => {
            let error = ApiError::new(
                ErrorKind::Unauthenticated,
                "the access token is not valid for this endpoint",
            );
            let mut response = error.into_response();
            let challenge = header::HeaderValue::from_static("Bearer error=\"invalid_token\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
            response
        }
    }
}

/// Returns the token of an `Authorization` header, or `None` if its scheme is not `Bearer`.
fn bearer_token(authorization: &header::HeaderValue) -> Option<&str> {
    let (scheme, token) = authorization.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token)
}

/// Responds with the claims of the token's user. The token must be in the header or in the form, but not in
/// both (RFC 6750 section 2).
async fn user_info_response(
    aegis: &Aegis,
    caller: &Caller,
    headers: &HeaderMap,
    form_token: Option<&str>,
) -> Response {
    let mut authorization_headers = headers.get_all(header::AUTHORIZATION).iter();
    let first_header = authorization_headers.next();
    let has_second_header = authorization_headers.next().is_some();
    let token = match first_header {
        // A request that carries more than one credential is invalid.
        Some(_) if has_second_header || form_token.is_some() => None,
        Some(authorization) => bearer_token(authorization),
        None => form_token,
    };
    let Some(token) = token else {
        return bearer_error_response(GrantError::Invalid);
    };
    match aegis.user_info(token, caller).await {
        Ok(user_info) => no_store(Json(user_info).into_response()),
        Err(error) => bearer_error_response(error),
    }
}

/// Get user info
///
/// Takes an OAuth client's access token, not one of the cluster's.
#[utoipa::path(get, path = "/oauth2/userinfo", tag = "openid", security(("bearer" = [])),
    responses(
        (status = 200, description = "The user's claims", body = UserInfo),
        (status = 401, description = "The token is not a valid access token of an OAuth client"),
    ))]
pub(super) async fn user_info(aegis: Aegis, caller: Caller, headers: HeaderMap) -> Response {
    user_info_response(&aegis, &caller, &headers, None).await
}

/// An access token in a form.
#[derive(Deserialize, ToSchema)]
pub(super) struct UserInfoForm {
    /// The access token, as an alternative to the `Authorization` header.
    access_token: String,
}

/// Get user info by POST
///
/// The same as the GET endpoint. The token may be sent as the form field `access_token` instead.
#[utoipa::path(post, path = "/oauth2/userinfo", tag = "openid", security(("bearer" = [])),
    request_body(content = Option<UserInfoForm>, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The user's claims", body = UserInfo),
        (status = 401, description = "The token is not a valid access token of an OAuth client"),
    ))]
pub(super) async fn user_info_form(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    form: Result<Form<UserInfoForm>, ApiError>,
) -> Response {
    let form_token = form.ok().map(|form| form.0.access_token);
    user_info_response(&aegis, &caller, &headers, form_token.as_deref()).await
}

/// A token introspection request (RFC 7662 section 2.1).
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct IntrospectForm {
    token: String,
    /// The calling OAuth client.
    client_id: Option<String>,
    /// The client's secret. HTTP Basic authentication is accepted instead.
    client_secret: Option<String>,
    /// A signed JWT that authenticates the client instead of a secret, as at the token endpoint.
    client_assertion: Option<String>,
    /// The type of `client_assertion`, as at the token endpoint.
    client_assertion_type: Option<String>,
}

/// Introspect token
///
/// Token introspection (RFC 7662). Only confidential clients may call this.
#[utoipa::path(post, path = "/oauth2/introspect", tag = "openid",
    request_body(content = IntrospectForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The token's state", body = Introspection),
        (status = 401, description = "Client authentication failed"),
    ))]
pub(super) async fn introspect(
    aegis: Aegis,
    headers: HeaderMap,
    form: Result<Form<IntrospectForm>, ApiError>,
) -> Result<Response, OAuthErrorResponse> {
    let Form(form) = form?;
    let form_credentials = FormCredentials {
        id: form.client_id.as_deref(),
        secret: form.client_secret.as_deref(),
        assertion: form.client_assertion.as_deref(),
        assertion_type: form.client_assertion_type.as_deref(),
    };
    let credentials = Credentials::read(&headers, &form_credentials)?;
    // Anyone can claim to be a public client, so only confidential clients may introspect (RFC 7662 section
    // 2.1).
    let client = credentials.authenticate_confidential(&aegis).await?;
    let introspection = aegis.introspect(&client, &form.token).await?.into_json();
    Ok(no_store(Json(introspection).into_response()))
}
