//! Forward-auth endpoints, which a reverse proxy calls before it forwards a request to an application. Only a
//! signed-in user with access to the application gets a 2xx response.
//!
//! Traefik and Caddy relay every other response to the browser. nginx's `auth_request` understands only 401
//! and 403, so nginx calls `/check` and sends a rejected request to `/sign-in`.
//!
//! The `{client}` in a route names the OAuth client that is registered for the application. Aegis runs the
//! authorization code flow on the application's behalf, and keeps the session in a cookie on its host.

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use hearth_api::Path;
use hearth_service::error::{ApiError, ErrorKind};

use super::oauth::no_store;
use super::pages::{named_cookie, redirect};
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::openid::forward_auth::{CALLBACK_PATH, ProtectedApplication};
use crate::openid::grant_error::GrantError;

/// A path on the application's host, like `CALLBACK_PATH`. Aegis answers both in place of the application.
const SIGN_OUT_PATH: &str = "/.hearth/sign-out";
/// Headers that identify the user to the application. All of them are always sent, so that the proxy
/// overwrites any that the client supplied.
const IDENTITY_HEADERS: [&str; 6] = [
    "remote-subject",
    "remote-user",
    "remote-name",
    "remote-email",
    "remote-groups",
    "remote-roles",
];
// The two kinds of cookie. `cookie_name` builds the full name.
const SESSION_COOKIE: &str = "app";
const PKCE_VERIFIER_COOKIE: &str = "pkce";

/// Returns the forward-auth routes. They follow the proxies' protocols, so they are not in the OpenAPI
/// document.
pub fn router() -> Router<Aegis> {
    Router::new()
        .route("/forward-auth/{client}", any(serve))
        .route("/forward-auth/{client}/check", any(check))
        .route("/forward-auth/{client}/sign-in", any(sign_in))
}

/// The browser's request to the protected application, as the proxy describes it in headers.
struct ForwardedRequest<'a> {
    application: ProtectedApplication<'a>,
    headers: &'a HeaderMap,
    uri: &'a str,
    path: &'a str,
    query: &'a str,
}

fn text_response(status: StatusCode, text: &'static str) -> Response {
    no_store((status, text).into_response())
}

fn forbidden_header(name: &str) -> ApiError {
    ApiError::new(
        ErrorKind::PermissionDenied,
        format!("the header `{name}` is not allowed"),
    )
}

/// Joins names with commas. Commas and percent signs in a name are percent-encoded, so that one name cannot
/// be read as two.
fn join_names(names: &[String]) -> String {
    let encode = |name: &String| name.replace('%', "%25").replace(',', "%2C");
    let encoded: Vec<String> = names.iter().map(encode).collect();
    encoded.join(",")
}

impl<'a> ForwardedRequest<'a> {
    async fn new(aegis: &'a Aegis, client: &str, headers: &'a HeaderMap) -> Result<Self, ApiError> {
        // Reject alternative spellings of the identity headers. CGI, PHP and WSGI read `Remote_User` as
        // `Remote-User`, but the proxy would not overwrite it.
        let is_identity_alias = |name: &str| {
            name.contains(['_', '.']) && IDENTITY_HEADERS.contains(&name.replace(['_', '.'], "-").as_str())
        };
        if let Some(name) = headers.keys().find(|name| is_identity_alias(name.as_str())) {
            return Err(forbidden_header(name.as_str()));
        }

        let missing_uri_error = || {
            ApiError::new(
                ErrorKind::InvalidArgument,
                "the proxy must send the header X-Forwarded-Uri",
            )
        };
        let uri = headers
            .get("x-forwarded-uri")
            .ok_or_else(missing_uri_error)?
            .to_str()
            .unwrap_or("/");
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        Ok(Self {
            application: aegis.protected_application(client).await?,
            headers,
            uri,
            path,
            query,
        })
    }

    /// Returns the name of a cookie. It includes the OAuth client's name, because applications on different
    /// ports of one host share cookies.
    fn cookie_name(&self, cookie_kind: &str) -> String {
        let prefix = if self.application.is_https() {
            "__Host-"
        } else {
            ""
        };
        format!("{prefix}hearth-{cookie_kind}-{}", self.application.name())
    }

    fn cookie(&self, cookie_kind: &str) -> Option<&str> {
        named_cookie(self.headers, &self.cookie_name(cookie_kind))
    }

    /// Redirects the browser and sets a cookie. An empty `value` deletes the cookie.
    fn redirect_with_cookie(&self, location: &str, cookie_kind: &str, value: &str) -> Response {
        let secure = if self.application.is_https() {
            "; Secure"
        } else {
            ""
        };
        let max_age = if value.is_empty() {
            "; Max-Age=0"
        } else if cookie_kind == PKCE_VERIFIER_COOKIE {
            "; Max-Age=3600"
        } else {
            // The session cookie lasts until the browser closes.
            ""
        };
        let cookie = format!(
            "{}={value}; Path=/; HttpOnly; SameSite=Lax{secure}{max_age}",
            self.cookie_name(cookie_kind)
        );
        ([(header::SET_COOKIE, cookie)], redirect(location)).into_response()
    }

    /// Returns the 200 response with the identity headers, or `None` if the request has no valid session.
    /// Requests for the callback and sign-out paths are never admitted.
    async fn admit(&self) -> Result<Option<Response>, ApiError> {
        if self.path == CALLBACK_PATH || self.path == SIGN_OUT_PATH {
            return Ok(None);
        }
        let cookie = self.cookie(SESSION_COOKIE).unwrap_or_default();
        let Some((user, roles)) = self.application.user(cookie).await? else {
            return Ok(None);
        };

        let verified_email = match user.email_verified {
            Some(true) => user.email,
            _ => None,
        };
        // The order is that of `IDENTITY_HEADERS`.
        let values = [
            user.sub.to_string(),
            user.preferred_username.unwrap_or_default(),
            user.name.unwrap_or_default(),
            verified_email.unwrap_or_default(),
            join_names(&user.groups.unwrap_or_default()),
            join_names(&roles),
        ];
        let mut response = no_store(StatusCode::OK.into_response());
        for (name, value) in IDENTITY_HEADERS.into_iter().zip(values) {
            // If a value in this response is empty, some versions of Caddy do not overwrite the header. The
            // application would then trust the value that the browser sent, so such a request is refused.
            if value.is_empty() && self.headers.contains_key(name) {
                return Err(forbidden_header(name));
            }
            let value = HeaderValue::try_from(value)
                .map_err(|error| ApiError::internal("writing an identity header", error))?;
            response.headers_mut().insert(name, value);
        }
        Ok(Some(response))
    }

    /// Completes the authorization code flow: exchanges the code for a session cookie and redirects to the
    /// original path.
    async fn callback(&self, caller: &Caller) -> Result<Response, ApiError> {
        let parameter = |name: &str| {
            url::form_urlencoded::parse(self.query.as_bytes())
                .find(|(key, _)| key == name)
                .map(|(_, value)| value)
        };
        let Some(code) = parameter("code") else {
            return Ok(text_response(
                StatusCode::FORBIDDEN,
                "Your account has no access to this application.\n",
            ));
        };
        let verifier = self.cookie(PKCE_VERIFIER_COOKIE);
        match self.application.finish(&code, verifier, caller).await {
            Ok(session) => {
                // The `state` parameter carries the path that the browser first asked for.
                let original_path = parameter("state").unwrap_or_default();
                let location = self.application.url(&original_path);
                Ok(self.redirect_with_cookie(&location, SESSION_COOKIE, &session))
            }
            Err(GrantError::Api(error)) => Err(error),
            Err(_) => Ok(text_response(
                StatusCode::FORBIDDEN,
                "The sign-in has expired, or began in another browser. Open the application again.\n",
            )),
        }
    }
}

/// Handles nginx's `auth_request`: a request without a valid session gets 401 instead of a redirect.
async fn check(aegis: Aegis, Path(client): Path<String>, headers: HeaderMap) -> Result<Response, ApiError> {
    let request = ForwardedRequest::new(&aegis, &client, &headers).await?;
    match request.admit().await? {
        Some(response) => Ok(response),
        None => Ok(text_response(StatusCode::UNAUTHORIZED, "")),
    }
}

/// Handles Traefik and Caddy: admits the request, or returns the response that the browser should get
/// instead.
async fn serve(
    aegis: Aegis,
    caller: Caller,
    Path(client): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let request = ForwardedRequest::new(&aegis, &client, &headers).await?;
    match request.admit().await? {
        Some(response) => Ok(response),
        None => handle_unadmitted(&request, &caller).await,
    }
}

/// Handles a request that nginx received a 401 for from `/check`.
async fn sign_in(
    aegis: Aegis,
    caller: Caller,
    Path(client): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let request = ForwardedRequest::new(&aegis, &client, &headers).await?;
    handle_unadmitted(&request, &caller).await
}

/// Handles a request that was not admitted: the OAuth callback, a sign-out, or the start of a sign-in.
async fn handle_unadmitted(request: &ForwardedRequest<'_>, caller: &Caller) -> Result<Response, ApiError> {
    let headers = request.headers;
    let is_read = headers
        .get("x-forwarded-method")
        .is_none_or(|method| method == "GET" || method == "HEAD");
    match request.path {
        CALLBACK_PATH => request.callback(caller).await,
        SIGN_OUT_PATH => {
            // Any other site can link to this path. Unless the user started the request, only the
            // application's session ends, and the sign-out page asks for confirmation.
            let is_user_initiated = headers
                .get("sec-fetch-site")
                .is_some_and(|site| site == "same-origin" || site == "none");
            let session = request.cookie(SESSION_COOKIE).unwrap_or_default();
            let location = request
                .application
                .sign_out(session, is_user_initiated, caller)
                .await?;
            // The empty value deletes the cookie.
            Ok(request.redirect_with_cookie(&location, SESSION_COOKIE, ""))
        }
        // Do not redirect a write: the sign-in page's 200 would make it look as if it had succeeded.
        _ if !is_read => Ok(text_response(
            StatusCode::UNAUTHORIZED,
            "You are not signed in. Reload the application.\n",
        )),
        _ => {
            // Start a sign-in. The tabs of a browser share the cookie, so an existing verifier is reused.
            let existing_verifier = request.cookie(PKCE_VERIFIER_COOKIE);
            let (location, verifier) = request.application.begin(request.uri, existing_verifier)?;
            Ok(request.redirect_with_cookie(&location, PKCE_VERIFIER_COOKIE, &verifier))
        }
    }
}
