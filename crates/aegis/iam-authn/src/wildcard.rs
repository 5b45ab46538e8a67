//! Redirect URIs that end in `*`. They let a browser application return to the page that the user was on.
//!
//! The part before the `*` fixes the scheme, the host and the port, and includes the first slash of the path.
//! No parser can therefore read another origin from a URI that matches.

use percent_encoding::percent_decode_str;

use crate::redirect::{self, RedirectError};

/// Maximum length of a requested URI, in bytes.
const MAX_REQUESTED_LENGTH: usize = 4096;
/// Servers and proxies may each decode a path once. A path that is encoded more often is refused.
const MAX_DECODINGS: usize = 5;
/// The parameters of an authorization response. An application would read those of the URI instead.
const RESPONSE_PARAMETERS: [&str; 8] = [
    "code",
    "state",
    "iss",
    "session_state",
    "error",
    "error_description",
    "id_token",
    "access_token",
];
/// Hosts whose port a native application or a development server chooses when it starts.
const LOOPBACK_ORIGINS: [&str; 3] = ["http://127.0.0.1", "http://[::1]", "http://localhost"];

/// Returns the part before the `*`, or `None` if `uri` does not end in one.
#[must_use]
pub fn prefix(uri: &str) -> Option<&str> {
    uri.strip_suffix('*')
}

/// Returns whether the URI's path has begun, so that its authority is complete.
fn has_path(uri: &str) -> bool {
    match uri.split_once("://") {
        Some((_, authority_and_path)) => authority_and_path.contains('/'),
        // A native application's URI may lack the authority, unless a second slash follows.
        None => uri.contains(":/") && !uri.starts_with("http"),
    }
}

/// Checks whether a URI may be registered that consists of `prefix` and a `*`.
///
/// # Errors
/// Returns [`RedirectError::Insecure`] only if the URI is otherwise valid.
pub fn check_prefix(prefix: &str) -> Result<(), RedirectError> {
    if !has_path(prefix) || prefix.contains('?') {
        return Err(RedirectError::Wildcard(format!("{prefix}*")));
    }
    redirect::check(prefix)
}

/// Returns whether a browser or a server could resolve the path to one outside its prefix.
fn can_traverse(path: &str) -> bool {
    let mut path = path.to_owned();
    for _ in 0..MAX_DECODINGS {
        // Some servers ignore what follows a `;` in a segment, and browsers read a backslash as a slash.
        let is_dot_segment = |segment: &str| matches!(segment.split(';').next(), Some("." | ".."));
        if path.contains(|c: char| c == '\\' || c.is_ascii_control()) || path.split('/').any(is_dot_segment) {
            return true;
        }
        let decoded = percent_decode_str(&path).decode_utf8_lossy().into_owned();
        if decoded == path {
            return false;
        }
        path = decoded;
    }
    true
}

fn has_response_parameter(parameters: &str) -> bool {
    parameters.split('&').any(|parameter| {
        let name = parameter.split('=').next().and_then(redirect::decode);
        name.is_some_and(|name| RESPONSE_PARAMETERS.contains(&name.to_lowercase().as_str()))
    })
}

/// Removes the port from `location` if `prefix` has a loopback host and no port, because any port matches then.
fn without_loopback_port(prefix: &str, location: &str) -> String {
    for origin in LOOPBACK_ORIGINS {
        if prefix
            .strip_prefix(origin)
            .is_some_and(|path| path.starts_with('/'))
            && let Some(rest) = location
                .strip_prefix(origin)
                .and_then(|rest| rest.strip_prefix(':'))
        {
            let path = rest.trim_start_matches(|c: char| c.is_ascii_digit());
            if path.is_empty() || path.starts_with('/') {
                return format!("{origin}{path}");
            }
        }
    }
    location.to_owned()
}

/// Returns whether `requested` matches the registered URI that consists of `prefix` and a `*`.
pub(crate) fn matches(prefix: &str, requested: &str) -> bool {
    let is_uri_byte = |byte: u8| byte.is_ascii_graphic() && !b"\"<>".contains(&byte);
    if requested.len() > MAX_REQUESTED_LENGTH || !requested.bytes().all(is_uri_byte) {
        return false;
    }
    let (without_fragment, fragment) = requested.split_once('#').unwrap_or((requested, ""));
    let (location, query) = without_fragment.split_once('?').unwrap_or((without_fragment, ""));
    let location = &without_loopback_port(prefix, location);
    // `https://app/shop/*` also matches `https://app/shop`.
    let is_below_prefix = location.starts_with(prefix) || prefix.strip_suffix('/') == Some(location.as_str());
    is_below_prefix
        && !can_traverse(location)
        && !has_response_parameter(query)
        && !has_response_parameter(fragment)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_only_at_the_end_of_a_path() {
        for good in [
            "https://app.example/",
            "https://app.example:8443/shop",
            "com.example.app:/",
        ] {
            assert_eq!(check_prefix(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "https://",
            "https:/",
            "https://app.example",
            "https://app.example:",
            "https://*.example/",
            "https://app.example/*/",
            "https://app.example/?page=",
            "https://app.example/../",
            "javascript:/",
        ] {
            assert!(check_prefix(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_a_loopback_host_matches_any_port() {
        assert!(matches("http://localhost/", "http://localhost:3000/app"));
        assert!(!matches("http://localhost:3000/", "http://localhost:4000/app"));
        assert!(!matches(
            "http://localhost/",
            "http://localhost:3000@other.example/"
        ));
        assert!(!matches("https://app.example/", "https://app.example:8443/"));
    }

    #[test]
    fn a_match_stays_below_the_prefix() {
        let prefix = "https://app.example/shop/";
        for good in [
            "https://app.example/shop",
            "https://app.example/shop?page=2",
            "https://app.example/shop/",
            "https://app.example/shop/users/@me?filter={a|b}&next=../x#/tab/2",
            "https://app.example/shop/100%25",
        ] {
            assert!(matches(prefix, good), "{good}");
        }
        for bad in [
            "https://app.example/",
            "https://app.example/shopping",
            "https://app.example.test/shop/",
            "http://app.example/shop/",
            "https://app.example/shop/../admin",
            "https://app.example/shop/%2e%2E/admin",
            "https://app.example/shop/%252e%252e/admin",
            "https://app.example/shop/..;/admin",
            "https://app.example/shop/..%2fadmin",
            "https://app.example/shop/..\\admin",
            "https://app.example/shop/%25252525252541",
            "https://app.example/shop/.\t./admin",
            "https://app.example/shop/..%09/admin",
            "https://app.example/shop/?Code=planted",
            "https://app.example/shop/?a=1&%73tate=planted",
            "https://app.example/shop/#code=planted",
        ] {
            assert!(!matches(prefix, bad), "{bad}");
        }
        assert!(!matches(
            prefix,
            &format!("{prefix}{}", "a".repeat(MAX_REQUESTED_LENGTH))
        ));
        assert!(!matches(
            "https://app.example/",
            "https://app.example@other.example/"
        ));
    }
}
