//! Origin and host checks for the gateway. They are needed because any web page can make a browser send
//! requests to a local port.

use hearth_service::server::ExternalClient;
use http::{HeaderMap, HeaderValue, header, request::Parts, uri::Authority};
use tonic::Status;

/// etcd's `--enable-grpc-gateway`, `--cors` and `--host-whitelist`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub enabled: bool,
    /// The browser origins that may call the gateway.
    pub origins: Vec<String>,
    /// The `Host` names accepted on plain-text connections. This prevents DNS rebinding.
    pub plaintext_hosts: Vec<String>,
}

impl Policy {
    /// Matches every origin or host.
    pub const ANY: &str = "*";

    /// The policy of Hearth's own members: programs may call the gateway under any host name, and browsers
    /// may not call it at all.
    pub fn no_browsers() -> Policy {
        Policy {
            enabled: true,
            origins: Vec::new(),
            plaintext_hosts: vec![Policy::ANY.to_owned()],
        }
    }

    /// Checks the request's `Host` and `Origin`, and returns the CORS headers for the response. A request
    /// without an `Origin` does not come from a web page, and gets no CORS headers.
    pub(super) fn check(&self, request: &Parts) -> Result<HeaderMap, Status> {
        // Only a member that runs outside Hearth marks its connections with `ExternalClient`. Every other
        // connection is checked as if it were plain text.
        let client = request.extensions.get::<ExternalClient>();
        let is_encrypted = client.is_some_and(|client| client.encrypted);
        if !is_encrypted && !is_listed(&self.plaintext_hosts, requested_host(request).as_bytes()) {
            return Err(Status::permission_denied(
                "the request's Host is not in --host-whitelist",
            ));
        }

        let Some(origin) = request.headers.get(header::ORIGIN) else {
            return Ok(HeaderMap::new());
        };
        if self.origins.is_empty() {
            return Err(Status::permission_denied(
                "Chainfire does not accept requests from browsers; call it from a program",
            ));
        }
        if !is_listed(&self.origins, origin.as_bytes()) {
            return Err(Status::permission_denied("the request's Origin is not in --cors"));
        }

        let allows_any_origin = self.origins.iter().any(|item| item == Policy::ANY);
        let allowed_origin = if allows_any_origin {
            HeaderValue::from_static(Policy::ANY)
        } else {
            origin.clone()
        };
        Ok(HeaderMap::from_iter([
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin),
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                HeaderValue::from_static("POST, GET, OPTIONS"),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                HeaderValue::from_static("accept, content-type, authorization"),
            ),
            (header::VARY, HeaderValue::from_static("origin")),
        ]))
    }
}

/// Whether `list` has `value`, in any letter case, or the wildcard.
fn is_listed(list: &[String], value: &[u8]) -> bool {
    list.iter()
        .any(|item| item == Policy::ANY || item.as_bytes().eq_ignore_ascii_case(value))
}

/// Returns the host from the `Host` header, or else from the URI, without a port or IPv6 brackets. It is
/// empty if the request names no valid host.
fn requested_host(request: &Parts) -> String {
    let host_header = request
        .headers
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let Some(authority) = host_header.as_ref().or(request.uri.authority()) else {
        return String::new();
    };
    authority.host().trim_matches(['[', ']']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(host: Option<&str>, origin: Option<&str>) -> Parts {
        let mut builder = http::Request::builder();
        if let Some(host) = host {
            builder = builder.header(header::HOST, host);
        }
        if let Some(origin) = origin {
            builder = builder.header(header::ORIGIN, origin);
        }
        builder.body(()).unwrap().into_parts().0
    }

    fn strict() -> Policy {
        Policy {
            enabled: true,
            origins: vec!["https://app.test".to_owned()],
            plaintext_hosts: vec!["db.test".to_owned()],
        }
    }

    #[test]
    fn plain_text_needs_a_listed_host() {
        for (host, is_allowed) in [
            (Some("db.test"), true),
            (Some("DB.test:2379"), true),
            (Some("db.test.other.test"), false),
            (Some("other-db.test"), false),
            (Some("not a host"), false),
            (None, false),
        ] {
            let mut parts = request(host, None);
            assert_eq!(strict().check(&parts).is_ok(), is_allowed, "{host:?}");
            parts.extensions.insert(ExternalClient { encrypted: false });
            assert_eq!(strict().check(&parts).is_ok(), is_allowed, "{host:?}");
            parts.extensions.insert(ExternalClient { encrypted: true });
            assert!(strict().check(&parts).is_ok(), "{host:?}");
        }
    }

    #[test]
    fn a_browser_needs_a_listed_origin_even_with_tls() {
        for (origin, is_allowed) in [
            ("https://app.test", true),
            ("http://app.test", false),
            ("https://app.test.other.test", false),
            ("null", false),
            (Policy::ANY, false),
        ] {
            let mut parts = request(Some("db.test"), Some(origin));
            parts.extensions.insert(ExternalClient { encrypted: true });
            let outcome = strict().check(&parts);
            assert_eq!(outcome.is_ok(), is_allowed, "{origin}");
            if let Ok(headers) = outcome {
                assert_eq!(headers[header::ACCESS_CONTROL_ALLOW_ORIGIN], origin);
            }
            assert!(Policy::no_browsers().check(&parts).is_err(), "{origin}");
        }
        assert!(
            Policy::no_browsers()
                .check(&request(Some("db.test"), None))
                .is_ok()
        );
    }
}
