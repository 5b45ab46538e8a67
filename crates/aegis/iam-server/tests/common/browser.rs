//! A minimal browser for testing the HTML pages. It stores cookies, submits forms with an `Origin` header,
//! and checks the security headers of every response.

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request, StatusCode};
use tower::ServiceExt as _;

use super::{PASSWORD, Server, TestResponse};

#[derive(Clone, Debug, Default)]
pub(crate) struct Browser {
    /// The session cookie.
    pub(crate) cookie: Option<String>,
    /// The cookie that holds the state of a sign-in at an external identity provider.
    pub(crate) federation_cookie: Option<String>,
}

/// Percent-encodes a form or query value.
pub(crate) fn encode(text: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let encode_byte = |byte: u8| {
        if is_unreserved(byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(encode_byte).collect()
}

pub(crate) fn form(fields: &[(&str, &str)]) -> String {
    let pairs = fields
        .iter()
        .map(|(name, value)| format!("{name}={}", encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

pub(crate) fn unescape(text: &str) -> String {
    let text = text
        .replace("&lt;", "<")
        .replace("&gt;", ">")
        .replace("&quot;", "\"");
    text.replace("&#39;", "'").replace("&amp;", "&")
}

/// Returns the value of the form field `name` in `page`.
pub(crate) fn field(page: &str, name: &str) -> Option<String> {
    let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\""))?;
    Some(unescape(rest.split_once('"')?.0))
}

/// Whether `page` prompts for a sign-in. Such a form has the field `then`, the path to return to afterwards.
pub(crate) fn has_sign_in_form(page: &TestResponse) -> bool {
    field(&page.text, "then").is_some()
}

/// Returns the target of a `Location` header or of a meta refresh.
pub(crate) fn redirect_target(response: &TestResponse) -> Option<String> {
    if let Some(location) = response.headers.get("location") {
        return Some(location.to_str().unwrap().to_owned());
    }
    let (_, rest) = response.text.split_once("content=\"0;url=")?;
    Some(unescape(rest.split_once('"')?.0))
}

/// Returns the percent-decoded query parameter `name` of `uri`.
pub(crate) fn parameter(uri: &str, name: &str) -> Option<String> {
    let (_, query) = uri.split_once('?')?;
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(&format!("{name}=")))?;
    let mut bytes = Vec::new();
    let mut rest = value.bytes();
    while let Some(byte) = rest.next() {
        if byte == b'%' {
            let hex = [rest.next().unwrap(), rest.next().unwrap()];
            bytes.push(u8::from_str_radix(std::str::from_utf8(&hex).unwrap(), 16).unwrap());
        } else {
            bytes.push(byte);
        }
    }
    Some(String::from_utf8(bytes).unwrap())
}

/// Asserts that an HTML page cannot be cached or framed, and that its content security policy allows only
/// the scripts that the page has.
fn assert_security_headers(headers: &HeaderMap, page: &str) {
    let policy = headers["content-security-policy"].to_str().unwrap();
    assert!(policy.contains("default-src 'none'"));
    assert!(policy.contains("frame-ancestors 'none'"));
    assert_eq!(headers["cache-control"], "no-store");

    let external_scripts = page
        .matches("<script src=\"/passkeys.js\" defer></script>")
        .count();
    let mut expected_scripts = external_scripts;
    // The page for OAuth's `form_post` response mode has one inline script, which the policy names by hash.
    if policy.contains("script-src 'sha256-") {
        expected_scripts += 1;
    }
    assert_eq!(page.matches("<script").count(), expected_scripts, "{page}");
    assert_eq!(
        policy.contains("script-src 'self'"),
        external_scripts == 1,
        "{policy}"
    );
}

impl Browser {
    /// Sends a request with the stored cookies and stores those that the response sets. Asserts the cookie
    /// attributes and, for HTML, the content security policy.
    pub(crate) async fn send(
        &mut self,
        server: &Server,
        method: &str,
        path: &str,
        origin: Option<&str>,
        body: String,
    ) -> TestResponse {
        let mut request = Request::builder().method(method).uri(path);
        if method == "POST" {
            request = request.header("content-type", "application/x-www-form-urlencoded");
        }
        if let Some(origin) = origin {
            request = request.header("origin", origin);
        }
        if let Some(cookie) = &self.cookie {
            // The server must find its cookie among unrelated cookies such as `theme`.
            request = request.header("cookie", format!("theme=dark; __Host-hearth={cookie}"));
        }
        if let Some(cookie) = &self.federation_cookie {
            request = request.header("cookie", format!("__Host-hearth-away={cookie}"));
        }

        let response = server
            .router
            .clone()
            .oneshot(request.body(Body::from(body)).unwrap())
            .await
            .unwrap();
        let status = response.status();
        let headers = response.headers().clone();
        self.store_cookies(&headers);

        let text = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        let text = String::from_utf8(text.to_vec()).unwrap();
        let is_html = headers
            .get("content-type")
            .is_some_and(|kind| kind.to_str().unwrap().starts_with("text/html"));
        if is_html {
            assert_security_headers(&headers, &text);
        }
        TestResponse {
            status,
            headers,
            text,
        }
    }

    fn store_cookies(&mut self, headers: &HeaderMap) {
        for set_cookie in headers.get_all("set-cookie") {
            let text = set_cookie.to_str().unwrap();
            for part in ["; Path=/", "; Secure", "; HttpOnly", "; SameSite=Lax"] {
                assert!(text.contains(part), "{text}");
            }
            let (name, value) = text.split(';').next().unwrap().split_once('=').unwrap();
            let slot = match name {
                "__Host-hearth" => &mut self.cookie,
                "__Host-hearth-away" => &mut self.federation_cookie,
                other => panic!("unexpected cookie {other}"),
            };
            // An empty value deletes the cookie.
            *slot = if value.is_empty() {
                None
            } else {
                Some(value.to_owned())
            };
        }
    }

    pub(crate) async fn get(&mut self, server: &Server, path: &str) -> TestResponse {
        self.send(server, "GET", path, None, String::new()).await
    }

    /// Submits a form with Aegis's own origin.
    pub(crate) async fn submit(
        &mut self,
        server: &Server,
        path: &str,
        fields: &[(&str, &str)],
    ) -> TestResponse {
        let origin = server.aegis.settings().public_url.clone();
        self.send(server, "POST", path, Some(&origin), form(fields)).await
    }

    /// Submits the sign-in form of `page` as the user `name`, with `PASSWORD`.
    pub(crate) async fn sign_in(&mut self, server: &Server, page: &TestResponse, name: &str) -> TestResponse {
        let return_path =
            field(&page.text, "then").unwrap_or_else(|| panic!("no sign-in form in {}", page.text));
        let fields = [
            ("then", return_path.as_str()),
            ("username", name),
            ("password", PASSWORD),
        ];
        self.submit(server, "/sign-in", &fields).await
    }

    /// Submits the consent form on `page` with `decision`.
    pub(crate) async fn consent(
        &mut self,
        server: &Server,
        page: &TestResponse,
        decision: &str,
    ) -> TestResponse {
        let request = field(&page.text, "request");
        let csrf_token = field(&page.text, "token");
        let request = request.unwrap_or_else(|| panic!("no consent form in {}", page.text));
        let fields = [
            ("request", request.as_str()),
            ("token", &csrf_token.unwrap()),
            ("decision", decision),
        ];
        self.submit(server, "/consent", &fields).await
    }

    /// Submits `decision` for the user code `code` on the device page, first signing in as `root` if
    /// necessary.
    pub(crate) async fn submit_device_decision(
        &mut self,
        server: &Server,
        code: &str,
        decision: &str,
    ) -> TestResponse {
        let mut page = self.get(server, "/device").await;
        if has_sign_in_form(&page) {
            let signed_in = self.sign_in(server, &page, "root").await;
            assert_eq!(signed_in.status, StatusCode::SEE_OTHER, "{}", signed_in.text);
            page = self.get(server, &redirect_target(&signed_in).unwrap()).await;
        }
        let csrf_token = field(&page.text, "token").unwrap();
        let fields = [
            ("user_code", code),
            ("token", &csrf_token),
            ("decision", decision),
        ];
        self.submit(server, "/device", &fields).await
    }
}
