//! Validation and matching of OAuth redirect URIs.
//!
//! URIs are compared as exact strings (RFC 9700 section 4.1.3), without decoding or normalization, which
//! rules out parser tricks. One exception is the port of a loopback URI, because a native application is
//! assigned its port when it starts (RFC 8252 section 7.3). The other is a [wildcard](crate::wildcard).

use std::net::IpAddr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Maximum length of a redirect URI, in bytes.
const MAX_LENGTH: usize = 1024;
/// Schemes that a browser interprets itself or that lead off the device, so no native application owns them.
const RESERVED_SCHEMES: [&str; 16] = [
    "about",
    "blob",
    "chrome",
    "content",
    "data",
    "file",
    "filesystem",
    "ftp",
    "intent",
    "jar",
    "javascript",
    "mailto",
    "vbscript",
    "view-source",
    "ws",
    "wss",
];
/// Suffixes of names that do not resolve on the Internet.
const PRIVATE_DOMAINS: [&str; 5] = [".home.arpa", ".internal", ".lan", ".local", ".localhost"];

/// The reason why a redirect URI is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RedirectError {
    /// The URI is empty, too long, or contains characters that must be percent-encoded.
    #[error(
        "invalid URI `{0}`: it has characters that must be percent-encoded, or is longer than {MAX_LENGTH}"
    )]
    Malformed(String),
    /// The scheme is missing or unsafe, or an HTTP(S) URI has no host.
    #[error(
        "`{0}` must begin with https://, http:// or a native application's scheme, such as com.example.app:/"
    )]
    Scheme(String),
    /// Plain HTTP to a host that may be on the Internet.
    #[error("`{0}` uses http:// with a host that is not on a private network; use https://")]
    Insecure(String),
    /// The URI contains parts that different parsers interpret differently.
    #[error("`{0}` must not have a fragment, a user name, a wildcard or dot segments")]
    Ambiguous(String),
    /// A wildcard that could match another host or port, or that is in the query.
    #[error("`{0}` must have its wildcard at the end of a path, as in https://app.example/*")]
    Wildcard(String),
}

/// Returns the host of an HTTP(S) URI, without the port.
fn host(uri: &str) -> Option<&str> {
    let rest = uri
        .strip_prefix("https://")
        .or_else(|| uri.strip_prefix("http://"))?;
    let authority = rest.split(['/', '?']).next()?;
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => Some(host),
        _ => Some(authority),
    }
}

/// Returns whether the host cannot be on the Internet, so that plain HTTP to it is acceptable.
fn is_private(host: &str) -> bool {
    let without_brackets = host.trim_start_matches('[').trim_end_matches(']');
    match without_brackets.parse() {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_private(),
        Ok(IpAddr::V6(address)) => address.is_loopback() || address.is_unique_local(),
        // A name without a dot, such as `nas`, is local. It must start with a letter, because browsers read
        // `134744072` or `0x8080808` as an IP address. It must not contain `%`, which could encode a dot.
        Err(_) if !host.contains('.') => {
            host.starts_with(|c: char| c.is_ascii_alphabetic()) && !host.contains('%')
        }
        Err(_) => PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain)),
    }
}

/// Checks whether `uri` may be registered for an OAuth client.
///
/// # Errors
/// Returns [`RedirectError::Insecure`] only if the URI is otherwise valid.
pub fn check(uri: &str) -> Result<(), RedirectError> {
    let is_uri_byte = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
    if uri.len() > MAX_LENGTH || uri.is_empty() || !uri.bytes().all(is_uri_byte) {
        return Err(RedirectError::Malformed(uri.to_owned()));
    }
    let path = uri.split('?').next().unwrap_or_default();
    let has_dot_segment = path.split('/').any(|segment| segment == "." || segment == "..");
    if uri.contains(['#', '*', '@']) || has_dot_segment {
        return Err(RedirectError::Ambiguous(uri.to_owned()));
    }

    let scheme_error = || RedirectError::Scheme(uri.to_owned());
    let (scheme, rest) = uri.split_once(':').ok_or_else(scheme_error)?;
    if !matches!(scheme, "http" | "https") {
        let is_application_uri = is_application_scheme(scheme) && rest.starts_with('/');
        return if is_application_uri {
            Ok(())
        } else {
            Err(scheme_error())
        };
    }
    let host = host(uri).unwrap_or_default();
    if host.is_empty() {
        return Err(scheme_error());
    }
    if scheme == "http" && !is_private(host) {
        return Err(RedirectError::Insecure(uri.to_owned()));
    }
    Ok(())
}

/// Whether a native application may own `scheme`. RFC 8252 section 7.1 recommends a reversed domain name, but
/// many applications use one word.
fn is_application_scheme(scheme: &str) -> bool {
    let is_scheme_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "+-.".contains(c);
    scheme.starts_with(|c: char| c.is_ascii_lowercase())
        && scheme.chars().all(is_scheme_char)
        && !RESERVED_SCHEMES.contains(&scheme)
}

/// Splits a URI with a loopback IP literal into the parts before and after its optional port. Returns `None`
/// for other hosts or an invalid port.
fn split_loopback_uri(uri: &str) -> Option<(&str, &str)> {
    let scheme_and_host = ["http://127.0.0.1", "http://[::1]"]
        .into_iter()
        .find(|start| uri.starts_with(start))?;
    let mut rest = uri.strip_prefix(scheme_and_host)?;
    if let Some(after_colon) = rest.strip_prefix(':') {
        let digit_count = after_colon.bytes().take_while(u8::is_ascii_digit).count();
        let (port, after_port) = after_colon.split_at_checked(digit_count)?;
        let port: u16 = port.parse().ok()?;
        if port == 0 {
            return None;
        }
        rest = after_port;
    }
    // Any other character would continue the authority, as in `127.0.0.1.evil.example`.
    let authority_ends = rest.is_empty() || rest.starts_with(['/', '?']);
    if !authority_ends {
        return None;
    }
    Some((scheme_and_host, rest))
}

/// Returns whether the redirect URI of a request matches a registered one.
#[must_use]
pub fn matches(registered: &str, requested: &str) -> bool {
    if let Some(prefix) = crate::wildcard::prefix(registered) {
        return crate::wildcard::matches(prefix, requested);
    }
    if registered == requested {
        return true;
    }
    // The only other match is a loopback URI with another port, which must itself be valid for registration.
    let Some(registered_without_port) = split_loopback_uri(registered) else {
        return false;
    };
    check(requested).is_ok() && split_loopback_uri(requested) == Some(registered_without_port)
}

/// Percent-encodes a URI component (RFC 3986 section 2.1).
#[must_use]
pub fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Decodes one `application/x-www-form-urlencoded` value. `None` if the result is not UTF-8.
#[must_use]
pub fn decode(text: &str) -> Option<String> {
    let text = text.replace('+', " ");
    Some(percent_decode_str(&text).decode_utf8().ok()?.into_owned())
}

/// Returns `uri` with `parameters` appended to its query string.
#[must_use]
pub fn with_parameters(uri: &str, parameters: &[(&str, &str)]) -> String {
    match uri.split_once('#') {
        Some((location, fragment)) => format!("{}#{fragment}", append(location, '?', parameters)),
        None => append(uri, '?', parameters),
    }
}

/// Returns `uri` with `parameters` appended to its fragment.
#[must_use]
pub fn with_fragment(uri: &str, parameters: &[(&str, &str)]) -> String {
    append(uri, '#', parameters)
}

/// Appends `parameters` to the last part of `uri`, which begins with `delimiter` if it exists.
fn append(uri: &str, delimiter: char, parameters: &[(&str, &str)]) -> String {
    let mut out = uri.to_owned();
    let mut separator = if uri.contains(delimiter) { '&' } else { delimiter };
    for (name, value) in parameters {
        out.push(separator);
        out.push_str(name);
        out.push('=');
        out.push_str(&encode(value));
        separator = '&';
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_safe_uris_can_be_registered() {
        for good in [
            "https://app.example/cb",
            "https://app.example:8443/cb?x=1",
            "http://127.0.0.1/cb",
            "http://127.0.0.1:3000/",
            "http://[::1]:1/cb",
            "http://localhost:8080/cb",
            "com.example.app:/cb",
            "oc://android.owncloud.com",
            "bitwarden://sso-callback",
            "app.immich:///oauth-callback",
            "http://192.168.1.10:3000/cb",
            "http://[fd00::1]/cb",
            "http://nas:8096/cb",
            "http://wiki.home.arpa/cb",
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "app.example/cb",
            "//app.example/cb",
            "https://",
            "https:///cb",
            "http://app.example/cb",
            "http://127.0.0.1.evil.example/cb",
            "http://localhost.evil.example/",
            "http://127.0.0.1@evil.example/",
            "https://app.example/cb#x",
            "https://*.example/cb",
            "https://app.example/a/../b",
            "https://app.example\\@evil.example/",
            "https://app.example/c b",
            "https://app.example/\u{e4}",
            "HTTPS://app.example/",
            "javascript:alert(1)",
            "data:text/html,x",
            "javascript.x:alert(1)",
            "file:///etc/passwd",
            "javascript://x/%0Aalert(1)",
            "JavaScript://x/",
            "https:/cb",
            "http://192.0.2.1/cb",
            "http://3221225985/cb",
            "http://evil%2Eexample/cb",
            "http://10.0.0.1.evil.example/cb",
            "http://wiki.lan.evil.example/cb",
        ] {
            assert!(check(bad).is_err(), "{bad}");
        }
        assert!(check(&format!("https://a.example/{}", "x".repeat(MAX_LENGTH))).is_err());
    }

    #[test]
    fn matching_is_exact_except_for_loopback_ports() {
        let registered = "https://app.example/cb";
        assert!(matches(registered, registered));
        for other in [
            "https://app.example/cb/",
            "https://app.example/cb?x=1",
            "https://app.example/CB",
            "https://APP.example/cb",
            "https://app.example:443/cb",
            "https://app.example/c%62",
            "https://app.example/x/../cb",
            "https://app.example/cb#",
            "https://app.example.evil.example/cb",
            "https://app.example@evil.example/cb",
            "https://evil.example/https://app.example/cb",
            "http://app.example/cb",
            " https://app.example/cb",
            "",
        ] {
            assert!(!matches(registered, other), "{other}");
        }

        // A loopback URI may differ in its port, and in nothing else.
        let local = "http://127.0.0.1/cb";
        assert!(matches(local, "http://127.0.0.1:51004/cb"));
        assert!(matches("http://127.0.0.1:1/cb", "http://127.0.0.1:2/cb"));
        assert!(matches("http://[::1]/cb", "http://[::1]:9/cb"));
        for other in [
            "http://127.0.0.1:51004/other",
            "http://127.0.0.1:0/cb",
            "http://127.0.0.1:99999/cb",
            "http://127.0.0.1:80@evil.example/cb",
            "http://127.0.0.1:80.evil.example/cb",
            "http://127.0.0.1.evil.example/cb",
            "http://127.0.0.2/cb",
            "https://127.0.0.1:51004/cb",
            "http://[::1]:51004/cb",
        ] {
            assert!(!matches(local, other), "{other}");
        }
        assert!(
            !matches("http://localhost/cb", "http://localhost:1/cb"),
            "only IP literals may vary the port"
        );
    }

    #[test]
    fn parameters_are_encoded_and_added() {
        let uri = with_parameters(
            "https://a.example/cb?x=1",
            &[("state", "a b&c=d#\u{e4}"), ("iss", "https://i")],
        );
        assert_eq!(
            uri,
            "https://a.example/cb?x=1&state=a%20b%26c%3Dd%23%C3%A4&iss=https%3A%2F%2Fi"
        );
        assert_eq!(
            with_parameters("https://a.example/", &[("a", "b")]),
            "https://a.example/?a=b"
        );
    }
}
