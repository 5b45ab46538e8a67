//! Helpers for Aegis's HTML pages: layout, security headers, cookies and form extraction. Only pages that use
//! passkeys run a script.
//!
//! Forms have two defences against cross-site request forgery. [`PageForm`] checks the `Origin` header of
//! every form. A form of a signed-in user also carries a token that is bound to the browser and to the form's
//! content.
//!
//! The `Referrer-Policy` is `same-origin` rather than `no-referrer`. With `no-referrer`, browsers send
//! `Origin: null` for Aegis's own forms (Fetch standard, "append a request Origin header"), which would make
//! them indistinguishable from cross-site forms.

use axum::extract::{FromRequest, FromRequestParts as _, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hearth_api::Form;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use serde::de::DeserializeOwned;

use super::extract::host;
use super::oauth::no_store;
use crate::aegis::Aegis;
use crate::settings::sign_in::Branding;
use crate::trust::issuers::is_same_origin;

const BASE_CSP: &str = "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; \
                      frame-ancestors 'none'; base-uri 'none'";
/// Added to the `<head>` of pages that use passkeys.
const PASSKEY_SCRIPT_TAG: &str = "<script src=\"/passkeys.js\" defer></script>\n";
/// With the `__Host-` prefix, the cookie is sent only over TLS, applies to the whole host, and cannot be set
/// by another host (RFC 6265bis section 4.1.3.2).
const SESSION_COOKIE_NAME: &str = "__Host-hearth";
const STYLE: &str = include_str!("pages.css");

/// Serves the style sheet that all pages share.
pub async fn style() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/css; charset=utf-8"),
        (header::CACHE_CONTROL, "max-age=3600"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, STYLE).into_response()
}

pub fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            other => out.push(other),
        }
    }
    out
}

/// Builds a page. `title` and `body` are HTML, so the caller must escape them.
pub fn page(status: StatusCode, title: &str, body: &str) -> Response {
    let head = if body.contains(" data-passkey=") {
        PASSKEY_SCRIPT_TAG
    } else {
        ""
    };
    page_with_head(status, title, head, body)
}

/// The content of a page, without the organisation's name and logo. It travels in the response's extensions
/// until the `branding` middleware renders it. All fields are HTML.
#[derive(Clone)]
pub(super) struct PageContent {
    title: String,
    head: String,
    body: String,
}

impl PageContent {
    pub(super) fn render(&self, branding: &Branding) -> String {
        let Self { title, head, body } = self;
        let name = escape(&branding.name);
        let logo = branding
            .logo_hash
            .as_ref()
            .map(|hash| format!("<img src=\"/logo?{}\" alt=\"\">", escape(hash)));
        let logo = logo.unwrap_or_default();
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <meta name=\"color-scheme\" content=\"light dark\">\n{head}<title>{title} - {name}</title>\n\
             <link rel=\"stylesheet\" href=\"/pages.css\">\n</head>\n\
             <body>\n<main>\n<p class=\"brand\">{logo}{name}</p>\n<h1>{title}</h1>\n{body}</main>\n</body>\n</html>\n"
        )
    }
}

fn page_with_head(status: StatusCode, title: &str, head: &str, body: &str) -> Response {
    let content = PageContent {
        title: title.to_owned(),
        head: head.to_owned(),
        body: body.to_owned(),
    };
    let scripts = if head == PASSKEY_SCRIPT_TAG {
        "; script-src 'self'"
    } else {
        ""
    };
    let policy = format!("{BASE_CSP}{scripts}");
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, policy.as_str()),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    no_store((status, headers, axum::Extension(content), ()).into_response())
}

/// Shows an error page without redirecting. Internal and data-loss errors get the ordinary API response.
pub fn error_page(error: ApiError) -> Response {
    if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) {
        return error.into_response();
    }
    let body = format!(
        "<p role=\"alert\">{}</p>\n",
        escape(&to_sentence(&error.to_string()))
    );
    page(http_status(error.kind), "Request failed", &body)
}

/// Formats a lower-case error message as a sentence, with a capital letter and a full stop.
pub(super) fn to_sentence(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars
        .next()
        .map(|c| c.to_uppercase().to_string())
        .unwrap_or_default();
    format!("{first}{}.", chars.as_str().trim_end_matches('.'))
}

/// Renders a message above a form that explains why the form is shown again. Empty text renders nothing.
pub fn notice(text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }
    format!(
        "<p class=\"notice\" role=\"alert\">{}</p>\n",
        escape(&to_sentence(text))
    )
}

/// Redirects the browser with a `<meta>` refresh after a form was submitted. An HTTP redirect would not work:
/// browsers apply the CSP's `form-action` to every redirect that follows a form, including those that the
/// application issues next.
pub fn meta_redirect(location: &str) -> Response {
    let location = escape(location);
    let head = format!("<meta http-equiv=\"refresh\" content=\"0;url={location}\">\n");
    let body = format!(
        "<p>Redirecting you to the application. <a class=\"button\" href=\"{location}\">Continue</a></p>\n"
    );
    page_with_head(StatusCode::OK, "Signed in", &head, &body)
}

/// Redirects the browser with a 303.
pub fn redirect(location: &str) -> Response {
    match HeaderValue::from_str(location) {
        Ok(location) => no_store((StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response()),
        Err(_) => error_page(ApiError::new(ErrorKind::InvalidArgument, "invalid redirect URL")),
    }
}

/// Extracts a form that was submitted from one of Aegis's pages. A cross-site form is rejected before its
/// body is read.
pub struct PageForm<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Aegis> for PageForm<T> {
    type Rejection = Response;

    async fn from_request(request: Request, aegis: &Aegis) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let aegis = Aegis::from_request_parts(&mut parts, aegis)
            .await
            .map_err(error_page)?;
        // Accept both the request's host and the issuer: the pages are served at every node's address, and a
        // reverse proxy may have rewritten the host.
        let is_same_host =
            host(&parts).is_some_and(|host| origin_matches(&parts.headers, &format!("https://{host}")));
        if !is_same_host && !origin_matches(&parts.headers, aegis.issuer()) {
            let body = format!(
                "<p role=\"alert\">This form did not come from {}. Open the page there and try again.</p>\n",
                escape(aegis.issuer())
            );
            return Err(page(StatusCode::FORBIDDEN, "Request rejected", &body));
        }
        match Form::from_request(Request::from_parts(parts, body), &aegis).await {
            Ok(Form(form)) => Ok(Self(form)),
            Err(error) => Err(error_page(error)),
        }
    }
}

/// Returns whether the `Origin` header matches `url`. Browsers send it with every form, and only browsers
/// submit these forms, so a missing header is a mismatch.
fn origin_matches(headers: &HeaderMap, url: &str) -> bool {
    let origin = headers
        .get(header::ORIGIN)
        .and_then(|origin| origin.to_str().ok());
    origin.is_some_and(|origin| is_same_origin(origin, url))
}

/// Returns the browser's session cookie, or `None` if it is missing or appears more than once.
pub fn cookie(headers: &HeaderMap) -> Option<&str> {
    named_cookie(headers, SESSION_COOKIE_NAME)
}

/// Returns the cookie with this name, or `None` if it is missing or appears more than once.
pub fn named_cookie<'a>(headers: &'a HeaderMap, cookie_name: &str) -> Option<&'a str> {
    let segments = headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    let pairs = segments
        .filter_map(|pair| str::from_utf8(pair).ok())
        .filter_map(|pair| pair.trim().split_once('='));
    let mut values = pairs
        .filter(|(name, _)| *name == cookie_name)
        .map(|(_, value)| value);
    match (values.next(), values.next()) {
        (Some(value), None) => Some(value),
        _ => None,
    }
}

/// Sets the browser's session cookie. An empty `value` deletes it.
pub fn set_cookie(response: Response, value: &str) -> Response {
    set_named_cookie(response, SESSION_COOKIE_NAME, value)
}

/// Sets the cookie `name`. An empty `value` deletes it.
pub fn set_named_cookie(mut response: Response, name: &str, value: &str) -> Response {
    let max_age = if value.is_empty() { "; Max-Age=0" } else { "" };
    let text = format!("{name}={value}; Path=/; Secure; HttpOnly; SameSite=Lax{max_age}");
    if let Ok(text) = HeaderValue::from_str(&text) {
        response.headers_mut().append(header::SET_COOKIE, text);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "https://aegis.test";

    fn headers(name: header::HeaderName, values: &[&'static str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(&name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn user_input_is_html_escaped() {
        assert_eq!(
            escape("<a href=\"x\">'&"),
            "&lt;a href=&quot;x&quot;&gt;&#39;&amp;"
        );
        assert!(notice("the `<b>` is wrong").contains("The `&lt;b&gt;` is wrong."));
    }

    #[test]
    fn cross_origin_forms_are_rejected() {
        assert!(origin_matches(&headers(header::ORIGIN, &[URL]), URL));
        assert!(
            !origin_matches(&HeaderMap::new(), URL),
            "the Origin header is required"
        );
        for other in [
            "null",
            "https://evil.test",
            "http://aegis.test",
            "https://aegis.test.evil.test",
            "https://aegis.test:1",
        ] {
            assert!(
                !origin_matches(&headers(header::ORIGIN, &[other]), URL),
                "{other}"
            );
        }
    }

    #[test]
    fn duplicate_session_cookie_is_ignored() {
        let session_cookie =
            |values: &[&'static str]| cookie(&headers(header::COOKIE, values)).map(str::to_owned);
        assert_eq!(
            session_cookie(&["a=1; __Host-hearth=x.y; b=2"]).as_deref(),
            Some("x.y")
        );
        assert_eq!(session_cookie(&["a=1", "__Host-hearth=x"]).as_deref(), Some("x"));
        assert_eq!(session_cookie(&["__Host-hearth=x; __Host-hearth=y"]), None);
        assert_eq!(
            session_cookie(&["__host-hearth=x; hearth=y; __Host-hearth"]),
            None
        );
    }

    #[test]
    fn the_cookie_is_hidden_from_scripts_and_other_sites() {
        let response = set_cookie(redirect("/account"), "x");
        assert_eq!(
            response.headers()[header::SET_COOKIE],
            "__Host-hearth=x; Path=/; Secure; HttpOnly; SameSite=Lax"
        );
    }

    #[test]
    fn meta_redirect_target_is_escaped() {
        let response = meta_redirect("/a\"><b>");
        let content = response.extensions().get::<PageContent>().unwrap();
        for html in [&content.head, &content.body] {
            assert!(html.contains("/a&quot;&gt;&lt;b&gt;"), "{html}");
        }
    }
}
