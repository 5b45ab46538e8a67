//! Helpers for Aegis's HTML pages: layout, security headers, cookies and form extraction. Only pages that use
//! passkeys run a script.
//!
//! All HTML comes from the templates in each crate's `templates/`. They escape every value, unless it is
//! marked `safe`, which is reserved for constants and the output of other templates.
//!
//! Forms have two defences against cross-site request forgery. [`PageForm`] checks the `Origin` header of
//! every form. A form of a signed-in user also carries a token that is bound to the browser and to the form's
//! content.
//!
//! The `Referrer-Policy` is `same-origin` rather than `no-referrer`. With `no-referrer`, browsers send
//! `Origin: null` for Aegis's own forms (Fetch standard, "append a request Origin header"), which would make
//! them indistinguishable from cross-site forms.

use std::fmt;

use askama::Template;
use askama::filters::Escaper;
use axum::extract::{FromRequest, FromRequestParts as _, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hearth_api::Form;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use serde::de::DeserializeOwned;

use super::extract::host;
use super::oauth::no_store;
use crate::aegis::Aegis;
use crate::sessions::browser::Browser;
use crate::settings::sign_in::Branding;
use crate::trust::issuers::is_same_origin;

const BASE_CSP: &str = "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; \
                      frame-ancestors 'none'; base-uri 'none'";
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

/// The escaper of all templates, selected in `askama.toml`. Askama's built-in escaper writes numeric entities
/// such as `&#38;`. Scripts that submit Aegis's forms may decode only named entities, so this writes `&amp;`.
#[derive(Clone, Copy)]
pub struct HtmlEscaper;

impl Escaper for HtmlEscaper {
    fn write_escaped_str<W: fmt::Write>(&self, mut out: W, text: &str) -> fmt::Result {
        for c in text.chars() {
            match c {
                '&' => out.write_str("&amp;")?,
                '<' => out.write_str("&lt;")?,
                '>' => out.write_str("&gt;")?,
                '"' => out.write_str("&quot;")?,
                '\'' => out.write_str("&#39;")?,
                other => out.write_char(other)?,
            }
        }
        Ok(())
    }
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    content: &'a PageContent,
    branding: &'a Branding,
}

/// The elements of `<head>` that only some pages have.
#[derive(Template)]
#[template(path = "head.html")]
struct Head<'a> {
    uses_passkeys: bool,
    /// The target of a `<meta>` refresh. See [`meta_redirect`].
    refresh_url: Option<&'a str>,
}

#[derive(Template)]
#[template(path = "message.html")]
struct MessagePage<'a> {
    text: &'a str,
    is_alert: bool,
}

#[derive(Template)]
#[template(path = "redirect.html")]
struct RedirectPage<'a> {
    location: &'a str,
}

/// The message above a form that reports the result of its last submission.
#[derive(Template)]
#[template(path = "notice.html")]
pub struct Notice {
    /// `None` shows no notice.
    text: Option<String>,
    is_success: bool,
}

impl Notice {
    pub const NONE: Self = Self {
        text: None,
        is_success: false,
    };

    pub fn success(text: &str) -> Self {
        Self {
            text: Some(text.to_owned()),
            is_success: true,
        }
    }

    /// Shows a lower-case error message as a sentence.
    pub fn failure(message: impl fmt::Display) -> Self {
        Self {
            text: Some(to_sentence(&message.to_string())),
            is_success: false,
        }
    }
}

/// The content of a page, without the organisation's name and logo. It travels in the response's extensions
/// until the `branding` middleware renders it. `title` is text; `head` and `body` are rendered templates.
#[derive(Clone)]
pub(super) struct PageContent {
    title: String,
    head: String,
    body: String,
}

impl PageContent {
    pub(super) fn render(&self, branding: &Branding) -> askama::Result<String> {
        let layout = Layout {
            content: self,
            branding,
        };
        layout.render()
    }
}

pub(super) fn render_failure(error: askama::Error) -> Response {
    ApiError::internal("rendering the page", error).into_response()
}

/// Builds a page with the common layout and security headers.
pub fn page(status: StatusCode, title: &str, body: &impl Template) -> Response {
    build_page(status, title, body, None).unwrap_or_else(render_failure)
}

/// Builds a 200 page with one paragraph.
pub fn message_page(title: &str, text: &str) -> Response {
    page(
        StatusCode::OK,
        title,
        &MessagePage {
            text,
            is_alert: false,
        },
    )
}

/// Builds a page with one paragraph that explains a failure.
pub fn alert_page(status: StatusCode, title: &str, text: &str) -> Response {
    page(status, title, &MessagePage { text, is_alert: true })
}

fn build_page(
    status: StatusCode,
    title: &str,
    body: &impl Template,
    refresh_url: Option<&str>,
) -> askama::Result<Response> {
    let body = body.render()?;
    // Templates mark passkey forms with this attribute. Only those pages may load a script.
    let uses_passkeys = body.contains(" data-passkey=");
    let head = Head {
        uses_passkeys,
        refresh_url,
    };
    let content = PageContent {
        title: title.to_owned(),
        head: head.render()?,
        body,
    };

    let scripts = if uses_passkeys { "; script-src 'self'" } else { "" };
    let policy = format!("{BASE_CSP}{scripts}");
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, policy.as_str()),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    // The body stays empty until the `branding` middleware renders `content` into it.
    let response = (status, headers, axum::Extension(content), ()).into_response();
    Ok(no_store(response))
}

/// Shows an error page without redirecting. Internal and data-loss errors get the ordinary API response.
pub fn error_page(error: ApiError) -> Response {
    if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) {
        return error.into_response();
    }
    let text = to_sentence(&error.to_string());
    alert_page(http_status(error.kind), "Request failed", &text)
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

/// Redirects the browser with a `<meta>` refresh after a form was submitted. An HTTP redirect would not work:
/// browsers apply the CSP's `form-action` to every redirect that follows a form, including those that the
/// application issues next.
pub fn meta_redirect(location: &str) -> Response {
    let body = RedirectPage { location };
    build_page(StatusCode::OK, "Signed in", &body, Some(location)).unwrap_or_else(render_failure)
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
            let text = format!(
                "This form did not come from {}. Open the page there and try again.",
                aegis.issuer()
            );
            return Err(alert_page(StatusCode::FORBIDDEN, "Request rejected", &text));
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
    let mut found = None;
    for cookie_header in headers.get_all(header::COOKIE) {
        // Split the bytes before decoding them, so that a cookie that is not UTF-8 does not hide the others.
        for pair in cookie_header.as_bytes().split(|byte| *byte == b';') {
            let Ok(pair) = str::from_utf8(pair) else {
                continue;
            };
            if let Some((name, value)) = pair.trim().split_once('=')
                && name == cookie_name
            {
                if found.is_some() {
                    return None;
                }
                found = Some(value);
            }
        }
    }
    found
}

/// Sets the browser's session cookie. An empty `value` deletes it.
pub fn set_cookie(response: Response, value: &str) -> Response {
    set_named_cookie(response, SESSION_COOKIE_NAME, value)
}

/// Sets the cookie of a session. The cookie outlasts the browser's process only if the session is remembered.
pub fn set_session_cookie(response: Response, aegis: &Aegis, browser: &Browser) -> Response {
    let lifetime_s = aegis.cookie_lifetime_s(browser);
    append_cookie(response, SESSION_COOKIE_NAME, &browser.cookie(), lifetime_s)
}

/// Sets the cookie `name`. An empty `value` deletes it.
pub fn set_named_cookie(response: Response, name: &str, value: &str) -> Response {
    let lifetime_s = value.is_empty().then_some(0);
    append_cookie(response, name, value, lifetime_s)
}

fn append_cookie(mut response: Response, name: &str, value: &str, lifetime_s: Option<u64>) -> Response {
    let max_age = lifetime_s
        .map(|seconds| format!("; Max-Age={seconds}"))
        .unwrap_or_default();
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

    /// Returns `text` as a template writes it by default.
    fn escape(text: &str) -> String {
        #[derive(Template)]
        #[template(source = "{{ text }}", ext = "html")]
        struct Text<'a> {
            text: &'a str,
        }
        Text { text }.render().unwrap()
    }

    #[test]
    fn user_input_is_html_escaped() {
        assert_eq!(
            escape("<a href=\"x\">'&"),
            "&lt;a href=&quot;x&quot;&gt;&#39;&amp;"
        );
        let notice = Notice::failure("the `<b>` is wrong").render().unwrap();
        assert!(notice.contains("The `&lt;b&gt;` is wrong."));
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
