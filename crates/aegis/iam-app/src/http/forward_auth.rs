//! Forward-auth endpoints, which a reverse proxy calls before it forwards a request to an application. A 2xx
//! response needs a session or a bearer token with access to the application. The one exception is a CORS
//! preflight from an origin that the application's client allows.
//!
//! Traefik and Caddy relay every other response to the browser. nginx's `auth_request` understands only 401
//! and 403, so nginx calls `/check` and sends a rejected request to `/sign-in`.
//!
//! The `{client}` in a route names the OAuth client that is registered for the application. Aegis runs the
//! authorization code flow on the application's behalf, and keeps the session in a cookie on its host.

use askama::Template;
use axum::Router;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use hearth_api::Path;
use hearth_service::error::{ApiError, ErrorKind};

use super::oauth::no_store;
use super::pages::{named_cookie, redirect, render_failure};
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::openid::forward_auth::{BearerDecision, CALLBACK_PATH, Identity, ProtectedApplication};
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
/// With a longer `Location`, a response's headers would exceed nginx's default buffer of 4 KiB.
const MAX_LOCATION_BYTES: usize = 3072;

#[derive(Template)]
#[template(path = "long_redirect.html")]
struct LongRedirectPage<'a> {
    location: &'a str,
}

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
    method: &'a str,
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

/// Returns the values of [`IDENTITY_HEADERS`], in their order.
fn identity_values(identity: Identity) -> [String; 6] {
    [
        identity.subject.to_string(),
        identity.username,
        identity.display_name,
        identity.verified_email.unwrap_or_default(),
        join_names(&identity.groups),
        join_names(&identity.roles),
    ]
}

/// Sends the browser to `location`, with a page if the URL is too long for a header.
fn redirect_to_any_length(location: &str) -> Response {
    if location.len() <= MAX_LOCATION_BYTES {
        return redirect(location);
    }
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'"),
        // The page's own URL has the authorization code.
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    // A proxy takes any 2xx status for an admission. Browsers show the body of a 300 without `Location`.
    match (LongRedirectPage { location }).render() {
        Ok(page) => no_store((StatusCode::MULTIPLE_CHOICES, headers, page).into_response()),
        Err(error) => render_failure(error),
    }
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
        let method = headers
            .get("x-forwarded-method")
            .map_or("GET", |method| method.to_str().unwrap_or_default());
        Ok(Self {
            method,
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

    fn header(&self, name: &str) -> Option<&'a str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn bearer_token(&self) -> Option<&'a str> {
        let (scheme, token) = self.header("authorization")?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    }

    /// Returns the request's `Origin`, if its scripts may call the application.
    fn allowed_origin(&self) -> Option<&'a str> {
        self.header("origin")
            .filter(|origin| self.application.allows_origin(origin))
    }

    /// Returns whether this is a CORS preflight from an allowed origin. Browsers send no credentials with it.
    fn is_allowed_preflight(&self) -> bool {
        let has_credentials =
            self.headers.contains_key(header::COOKIE) || self.headers.contains_key(header::AUTHORIZATION);
        self.method == "OPTIONS"
            && self.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
            && self.allowed_origin().is_some()
            && !has_credentials
    }

    /// Returns whether a browser is loading a page, and can therefore follow a redirect to the sign-in.
    fn is_navigation(&self) -> bool {
        // A write is never redirected: the sign-in page's 200 would make it look as if it had succeeded.
        if !matches!(self.method, "GET" | "HEAD") {
            return false;
        }
        let accepts_html = self
            .header("accept")
            .is_some_and(|accept| accept.contains("text/html"));
        match self.header("sec-fetch-mode") {
            Some("navigate") => true,
            // A navigation that a service worker passes on can have the mode `same-origin`. Over HTTP, browsers
            // send no mode.
            Some("same-origin") | None => {
                accepts_html && self.header("x-requested-with") != Some("XMLHttpRequest")
            }
            Some(_) => false,
        }
    }

    /// Builds a refusal that a script of an allowed origin can read.
    fn refusal(&self, status: StatusCode, text: &'static str) -> Response {
        let response = text_response(status, text);
        let Some(origin) = self.allowed_origin() else {
            return response;
        };
        let cors_headers = [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        ];
        (cors_headers, response).into_response()
    }

    /// Builds the 401 response for a request that cannot be sent to the sign-in page (RFC 6750 section 3).
    fn unauthorized(&self) -> Response {
        let mut challenge = "Bearer";
        let mut text = "You are not signed in. Reload the application, or send an access token.\n";
        if self.bearer_token().is_some() {
            challenge = "Bearer error=\"invalid_token\"";
            text = "The token is invalid, has expired or is not meant for this application. Send an OAuth \
                    client's access token; API keys and tokens for the cluster are not accepted.\n";
        }
        let response = self.refusal(StatusCode::UNAUTHORIZED, text);
        ([(header::WWW_AUTHENTICATE, challenge)], response).into_response()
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
        ([(header::SET_COOKIE, cookie)], redirect_to_any_length(location)).into_response()
    }

    /// Returns the 200 response that admits the request, or 403 for a valid token without access. Returns `None`
    /// if the request has no valid credential. Requests for the callback and sign-out paths are never admitted.
    async fn decide(&self) -> Result<Option<Response>, ApiError> {
        if self.path == CALLBACK_PATH || self.path == SIGN_OUT_PATH {
            return Ok(None);
        }
        if self.is_allowed_preflight() {
            let no_identity = Default::default();
            return self.admit(no_identity).map(Some);
        }
        // The session comes first, because an application's pages may send bearer tokens of its own.
        let cookie = self.cookie(SESSION_COOKIE).unwrap_or_default();
        if let Some(user) = self.application.user(cookie).await? {
            return self.admit(identity_values(user)).map(Some);
        }
        let Some(token) = self.bearer_token() else {
            return Ok(None);
        };
        match self.application.check_bearer(token).await? {
            BearerDecision::Admitted(identity) => self.admit(identity_values(identity)).map(Some),
            BearerDecision::InvalidToken => Ok(None),
            BearerDecision::Forbidden => Ok(Some(self.refusal(
                StatusCode::FORBIDDEN,
                "The token's owner lacks a group or a second factor that this application requires.\n",
            ))),
        }
    }

    /// Returns the 200 response with `values` in the identity headers.
    fn admit(&self, values: [String; 6]) -> Result<Response, ApiError> {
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
        Ok(response)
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
                let state = parameter("state").unwrap_or_default();
                let location = self.application.return_url(&state).await;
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
async fn check(
    aegis: Aegis,
    method: Method,
    Path(client): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let mut request = ForwardedRequest::new(&aegis, &client, &headers).await?;
    // By default nginx passes the caller's headers on, so a GET could pose as a preflight with
    // `X-Forwarded-Method`. Only nginx's configuration decides the method of this request.
    request.method = method.as_str();
    match request.decide().await? {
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
    match request.decide().await? {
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
        _ if request.bearer_token().is_some() || !request.is_navigation() => Ok(request.unauthorized()),
        _ => {
            // Start a sign-in. The tabs of a browser share the cookie, so an existing verifier is reused.
            let existing_verifier = request.cookie(PKCE_VERIFIER_COOKIE);
            let (location, verifier) = request
                .application
                .begin(request.uri, existing_verifier, caller)
                .await?;
            Ok(request.redirect_with_cookie(&location, PKCE_VERIFIER_COOKIE, &verifier))
        }
    }
}
