//! Requests that the cluster's API proxy forwards on behalf of a client.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName};

use super::Peer;

/// The identity of the API proxy.
pub const PROXY_IDENTITY: &str = "service/api";
/// The header in which the proxy passes the client's IP address. It is ignored if any other peer sends it.
pub const CLIENT_ADDRESS: HeaderName = HeaderName::from_static("x-hearth-client-address");

pub(super) fn is_proxy(peer: &Peer) -> bool {
    matches!(peer, Peer::Certificate(identity, _) if identity.path == PROXY_IDENTITY)
}

/// Returns the address and identity of the client that a request comes from.
///
/// The proxy's certificate authenticates only the address header. A request that has the header is treated as
/// anonymous, so that a client without a token can never act with the proxy's service identity.
pub(super) fn resolve_client(headers: &HeaderMap, remote: SocketAddr, peer: Peer) -> (SocketAddr, Peer) {
    if !is_proxy(&peer) {
        return (remote, peer);
    }
    let Some(header) = headers.get(CLIENT_ADDRESS) else {
        // Without the header, the request is the proxy's own, such as the renewal of its certificate.
        return (remote, peer);
    };
    let client_ip = header.to_str().ok().and_then(|text| text.parse::<IpAddr>().ok());
    match client_ip {
        // The client's port is unknown.
        Some(ip) => (SocketAddr::new(ip, 0), Peer::Anonymous),
        None => (remote, Peer::Anonymous),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machines::PeerNames;
    use crate::tls::PeerIdentity;

    /// Returns the resolved client IP address and whether the request is treated as anonymous.
    fn resolve(path: &str, header: Option<&'static str>) -> (String, bool) {
        let identity = PeerIdentity {
            trust_domain: "hearth.internal".into(),
            path: path.into(),
        };
        let mut headers = HeaderMap::new();
        if let Some(value) = header {
            headers.insert(CLIENT_ADDRESS, http::HeaderValue::from_static(value));
        }
        let peer = Peer::Certificate(identity, PeerNames::default());
        let (remote, peer) = resolve_client(&headers, ([127, 0, 0, 1], 1).into(), peer);
        (remote.ip().to_string(), matches!(peer, Peer::Anonymous))
    }

    #[test]
    fn only_the_proxy_sets_the_client_address_and_forwarded_requests_are_anonymous() {
        assert_eq!(
            resolve("service/api", Some("192.0.2.7")),
            ("192.0.2.7".into(), true)
        );
        assert_eq!(
            resolve("service/api", Some("nonsense")),
            ("127.0.0.1".into(), true)
        );
        assert_eq!(resolve("service/api", None), ("127.0.0.1".into(), false));
        assert_eq!(
            resolve("node/api", Some("192.0.2.7")),
            ("127.0.0.1".into(), false)
        );
    }
}
