//! Serves the web console's static files.

use axum::response::{IntoResponse as _, Redirect, Response};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

/// Every page of the console is below this path.
const PREFIX: &str = "/console/";
/// Files in this directory have a hash of their content in their name.
const HASHED_ASSETS_DIR: &str = "assets/";
const INDEX: &str = "index.html";
/// `img-src` allows `data:` URLs because noVNC uses them to draw the guest's cursor and compressed
/// rectangles.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// A file of the web console.
#[derive(Clone, Copy, Debug)]
pub struct Asset {
    /// The path relative to the console's build directory.
    pub path: &'static str,
    /// The uncompressed content.
    pub plain: &'static [u8],
    /// The gzip-compressed content.
    pub gzip: &'static [u8],
}

/// Returns the response to a request for the console, or `None` for any other request.
pub(crate) fn serve(assets: &[Asset], method: &Method, path: &str, headers: &HeaderMap) -> Option<Response> {
    if assets.is_empty() || !matches!(*method, Method::GET | Method::HEAD) {
        return None;
    }
    let is_browser_at_root = path == "/" && accepts(headers, &header::ACCEPT, "text/html");
    if path == "/console" || is_browser_at_root {
        return Some(Redirect::to(PREFIX).into_response());
    }

    let path = path.strip_prefix(PREFIX)?;
    let find = |path: &str| assets.iter().find(|asset| asset.path == path);
    let is_hashed = path.starts_with(HASHED_ASSETS_DIR);
    // An unknown path outside the assets directory is a client-side route, so it gets the index page.
    let fallback = || if is_hashed { None } else { find(INDEX) };
    let Some(asset) = find(path).or_else(fallback) else {
        return Some(StatusCode::NOT_FOUND.into_response());
    };

    let caching = if is_hashed {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    let response_headers = [
        (header::CONTENT_TYPE, content_type(asset.path)),
        (header::CACHE_CONTROL, caching),
        (header::VARY, "accept-encoding"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers would send `Origin: null`.
        (header::REFERRER_POLICY, "same-origin"),
    ];
    if !accepts(headers, &header::ACCEPT_ENCODING, "gzip") {
        return Some((response_headers, asset.plain).into_response());
    }
    let encoding = [(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))];
    Some((response_headers, encoding, asset.gzip).into_response())
}

/// Returns whether the header `name` lists `token` with a weight above zero (RFC 9110 section 12.4.2).
fn accepts(headers: &HeaderMap, name: &header::HeaderName, token: &str) -> bool {
    let values = headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|item| {
        let (value, parameter) = item.split_once(';').unwrap_or((item, ""));
        let weight = parameter.trim().strip_prefix("q=");
        // A zero weight is written with only zeros and a dot, such as `0` or `0.000`.
        let is_zero = weight.is_some_and(|weight| weight.trim_matches(['0', '.']).is_empty());
        value.trim() == token && !is_zero
    })
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("txt") => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn asset(path: &'static str) -> Asset {
        Asset {
            path,
            plain: b"plain",
            gzip: b"gzip",
        }
    }

    fn get(path: &str, fields: &[(header::HeaderName, &'static str)]) -> Option<Response> {
        let headers = fields
            .iter()
            .map(|(name, value)| (name.clone(), HeaderValue::from_static(value)))
            .collect();
        serve(
            &[asset(INDEX), asset("assets/a-1.js")],
            &Method::GET,
            path,
            &headers,
        )
    }

    #[test]
    fn pages_get_the_index_and_missing_scripts_do_not() {
        let page = get("/console/projects/default/dns/example.com", &[]).unwrap();
        assert_eq!(page.headers()[header::CONTENT_TYPE], "text/html; charset=utf-8");
        assert_eq!(page.headers()[header::CACHE_CONTROL], "no-cache");
        let script = get("/console/assets/a-1.js", &[]).unwrap();
        assert!(
            script.headers()[header::CACHE_CONTROL]
                .to_str()
                .unwrap()
                .ends_with("immutable")
        );
        assert_eq!(get("/console/assets/a-0.js", &[]).unwrap().status(), 404);
        assert!(get("/consoles", &[]).is_none());
    }

    #[test]
    fn only_browsers_are_redirected_from_the_root_to_the_console() {
        let browser = get("/", &[(header::ACCEPT, "text/html,*/*;q=0.8")]).unwrap();
        assert_eq!(browser.headers()[header::LOCATION], PREFIX);
        assert!(get("/", &[(header::ACCEPT, "*/*")]).is_none());
    }

    #[test]
    fn compression_follows_accept_encoding() {
        for (accepted, expected) in [
            ("br, gzip", true),
            ("gzip;q=0.5", true),
            ("gzip; q=0.0", false),
            ("br", false),
        ] {
            let response = get(PREFIX, &[(header::ACCEPT_ENCODING, accepted)]).unwrap();
            assert_eq!(
                response.headers().contains_key(header::CONTENT_ENCODING),
                expected,
                "{accepted}"
            );
        }
    }
}
