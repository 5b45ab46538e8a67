//! Browser sessions on the REST API. On every request, the proxy asks Aegis, the identity service, to
//! exchange the session cookie for an access token.
//!
//! Nothing is cached, so a session works on every node, survives restarts, and ends at once when it is revoked.

use std::net::IpAddr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::CLIENT_ADDRESS;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};

use crate::backend::Backend;
use crate::forward::unavailable;

/// The service that owns sessions.
pub(crate) const AEGIS: &str = "aegis";
const COOKIE_PREFIX: &str = "__Host-hearth=";
const SESSION_HEADER: &str = "hearth-session";
/// The exchange reads from Chainfire, so the timeout must allow for a busy node or a leader election.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const API_PREFIX: &str = "/v1/";
/// This endpoint returns an access token. Sessions may not use it, because page scripts could read the token.
const TOKENS_PATH: &str = "/v1/whoami/tokens";

/// The session cookie of a request that has no other credentials.
#[derive(Clone)]
pub(crate) struct Session(HeaderValue);

impl Session {
    /// Extracts the session from a request for `path` of a service. Returns `None` if the request is not for
    /// the REST API, has its own `Authorization` header, or has no single session cookie.
    ///
    /// # Errors
    /// Returns 403 for a cross-origin request, or a request for an access token.
    pub(crate) fn from_request(
        request: &Request,
        path: &str,
        public_url: Option<&str>,
    ) -> Result<Option<Self>, ApiError> {
        let headers = request.headers();
        if !path.starts_with(API_PREFIX) || headers.contains_key(header::AUTHORIZATION) {
            return Ok(None);
        }
        let Some(cookie) = session_cookie(headers) else {
            return Ok(None);
        };
        let denied = |message: &str| {
            let error = ApiError::new(ErrorKind::PermissionDenied, message);
            Err(error.hint("use an access token or an API key"))
        };
        if !is_same_origin(request, public_url) {
            return denied("a browser session is accepted only in requests from the cluster's own pages");
        }
        if path == TOKENS_PATH {
            return denied("a browser session cannot be exchanged for an access token");
        }
        Ok(Some(Self(cookie)))
    }

    /// Replaces the request's cookies with an access token for this request to `service`.
    ///
    /// # Errors
    /// Returns 401 if the session has ended, and 503 if Aegis cannot check it.
    pub(crate) async fn authenticate(
        self,
        aegis: &Backend,
        service: &str,
        method: &Method,
        path: &str,
        client: IpAddr,
        headers: &mut HeaderMap,
    ) -> Result<(), ApiError> {
        let mut exchange = Request::new(Body::empty());
        *exchange.method_mut() = Method::POST;
        *exchange.uri_mut() = Uri::from_static(exchange_path(service, method, path));
        exchange.headers_mut().insert(SESSION_HEADER, self.0);
        if let Ok(address) = HeaderValue::try_from(client.to_string()) {
            exchange.headers_mut().insert(CLIENT_ADDRESS, address);
        }

        let (status, body) = aegis
            .call(exchange, EXCHANGE_TIMEOUT)
            .await
            .map_err(|error| unavailable(AEGIS).source(error))?;
        let token = match status {
            StatusCode::OK => body,
            StatusCode::UNAUTHORIZED => {
                return Err(
                    ApiError::new(ErrorKind::Unauthenticated, "your session has ended").hint("sign in again"),
                );
            }
            _ => {
                let message = format!("Aegis cannot check your session ({status})");
                return Err(ApiError::new(ErrorKind::Unavailable, message).hint("retry, or use another node"));
            }
        };

        let mut bearer = HeaderValue::try_from([b"Bearer ".as_slice(), &token].concat())
            .map_err(|error| ApiError::internal("reading a session's token", error))?;
        bearer.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, bearer);
        headers.remove(header::COOKIE);
        Ok(())
    }
}

/// Returns the Aegis endpoint that issues the right token for a request. Requests to Aegis itself and the
/// creation of a TSIG key in FlashDNS need more privileged tokens than everything else.
fn exchange_path(service: &str, method: &Method, path: &str) -> &'static str {
    let creates_tsig_key = service == "flashdns" && method == Method::POST && path == "/v1/keys";
    if service == AEGIS {
        "/session/token?for_aegis=true"
    } else if creates_tsig_key {
        "/session/token?for_dns_keys=true"
    } else {
        "/session/token"
    }
}

/// Adds headers that keep a response out of caches, and prevent user data in it from running as a page of
/// this origin.
pub(crate) fn add_security_headers(response: &mut Response) {
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
}

/// Returns the session cookie, if there is exactly one.
fn session_cookie(headers: &HeaderMap) -> Option<HeaderValue> {
    let values = headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut sessions = values
        .flat_map(|value| value.split(';'))
        .filter_map(|pair| pair.trim().strip_prefix(COOKIE_PREFIX));
    match (sessions.next(), sessions.next()) {
        (Some(value), None) => HeaderValue::from_str(value).ok(),
        _ => None,
    }
}

/// Returns whether a request comes from the cluster's own pages.
///
/// `SameSite` is not enough, because other ports of this host and sibling host names, where guests may serve
/// pages, count as the same site. Browsers send `Origin` with every state-changing request and every
/// WebSocket handshake, and send `Sec-Fetch-Site` with reads too.
fn is_same_origin(request: &Request, public_url: Option<&str>) -> bool {
    let headers = request.headers();
    let Some(origin) = headers.get(header::ORIGIN) else {
        let is_read =
            matches!(*request.method(), Method::GET | Method::HEAD) && !headers.contains_key(header::UPGRADE);
        let site = headers.get("sec-fetch-site");
        // `none` means that the user started the request, for example from the address bar.
        return is_read && site.is_none_or(|site| site == "same-origin" || site == "none");
    };
    let Some(origin_host) = origin
        .to_str()
        .ok()
        .and_then(|origin| origin.strip_prefix("https://"))
    else {
        return false;
    };

    // The origin must be the host that the request was sent to, or the cluster's public URL. HTTP/2 has the
    // request's host in the URI, and HTTP/1 in a header.
    let request_host = match request.uri().authority() {
        Some(authority) => Some(authority.as_str()),
        None => headers.get(header::HOST).and_then(|host| host.to_str().ok()),
    };
    let public_host = public_url.and_then(|url| url.trim_end_matches('/').strip_prefix("https://"));
    // Browsers omit the default port from `Origin`.
    let is_origin = |host: &str| host.trim_end_matches(":443").eq_ignore_ascii_case(origin_host);
    request_host.is_some_and(is_origin) || public_host.is_some_and(is_origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAME_ORIGIN: (&str, &str) = ("origin", "https://cloud.test:8440");

    /// What the proxy does with a request's session cookie.
    #[derive(Debug, PartialEq)]
    enum Outcome {
        Used,
        Ignored,
        Refused,
    }

    fn outcome(method: &str, path: &str, extra_headers: &[(&str, &str)]) -> Outcome {
        let mut request = http::Request::builder().method(method).uri(path);
        let common_headers = [
            ("host", "cloud.test:8440"),
            ("cookie", "a=1; __Host-hearth=secret"),
        ];
        for (name, value) in common_headers.iter().chain(extra_headers) {
            request = request.header(*name, *value);
        }
        let session = Session::from_request(
            &request.body(Body::empty()).unwrap(),
            path,
            Some("https://public.test/"),
        );
        match session {
            Ok(Some(_)) => Outcome::Used,
            Ok(None) => Outcome::Ignored,
            Err(_) => Outcome::Refused,
        }
    }

    #[test]
    fn writes_and_websockets_require_the_same_origin() {
        let websocket = ("upgrade", "websocket");
        assert_eq!(outcome("POST", "/v1/x", &[SAME_ORIGIN]), Outcome::Used);
        assert_eq!(
            outcome("POST", "/v1/x", &[("origin", "https://public.test")]),
            Outcome::Used
        );
        assert_eq!(outcome("GET", "/v1/x", &[SAME_ORIGIN, websocket]), Outcome::Used);
        assert_eq!(outcome("DELETE", "/v1/x", &[]), Outcome::Refused);
        assert_eq!(outcome("GET", "/v1/x", &[websocket]), Outcome::Refused);
        for other in [
            "null",
            "https://cloud.test",
            "http://cloud.test:8440",
            "https://vm.cloud.test:8440",
        ] {
            assert_eq!(
                outcome("POST", "/v1/x", &[("origin", other)]),
                Outcome::Refused,
                "{other}"
            );
            assert_eq!(
                outcome("GET", "/v1/x", &[("origin", other), websocket]),
                Outcome::Refused,
                "{other}"
            );
        }
    }

    #[test]
    fn reads_from_other_sites_are_refused() {
        for (site, expected) in [
            ("same-origin", Outcome::Used),
            ("none", Outcome::Used),
            ("same-site", Outcome::Refused),
            ("cross-site", Outcome::Refused),
        ] {
            assert_eq!(
                outcome("GET", "/v1/x", &[("sec-fetch-site", site)]),
                expected,
                "{site}"
            );
        }
    }

    #[test]
    fn the_session_is_only_for_api_requests_without_other_credentials() {
        assert_eq!(
            outcome("POST", "/v1/x", &[("authorization", "Bearer x")]),
            Outcome::Ignored
        );
        assert_eq!(outcome("POST", "/oauth2/token", &[SAME_ORIGIN]), Outcome::Ignored);
        assert_eq!(
            outcome("GET", "/v1/x", &[("cookie", "__Host-hearth=second")]),
            Outcome::Ignored
        );
        assert_eq!(outcome("POST", TOKENS_PATH, &[SAME_ORIGIN]), Outcome::Refused);
    }
}
