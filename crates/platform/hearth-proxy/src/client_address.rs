//! The address of the client behind any trusted reverse proxies.

use std::net::{IpAddr, SocketAddr};

use hearth_service::error::{ApiError, ErrorKind};
use http::HeaderMap;

use crate::config::TrustedProxy;

pub(crate) const FORWARDED_FOR: &str = "x-forwarded-for";

/// Returns the nearest hop that is not a trusted proxy. Each proxy appends its peer's address to
/// `X-Forwarded-For`, so entries further to the left come from the client and cannot be trusted.
pub(crate) fn resolve(
    peer: IpAddr,
    headers: &HeaderMap,
    trusted: &[TrustedProxy],
) -> Result<IpAddr, ApiError> {
    // The hops from right to left, which is from the nearest to the farthest.
    let values = headers.get_all(FORWARDED_FOR).iter().rev();
    let mut hops = values
        .flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|hop| !hop.is_empty());
    let mut client = peer.to_canonical();
    while trusted.iter().any(|proxy| proxy.0.contains(&client)) {
        let Some(hop) = hops.next() else { break };
        // Fail on a malformed entry. Falling back to the proxy's own address could wrongly satisfy a policy's
        // address condition.
        client = parse(&String::from_utf8_lossy(hop))?.to_canonical();
    }
    Ok(client)
}

/// Parses an `X-Forwarded-For` entry, to which some load balancers add a port.
fn parse(hop: &str) -> Result<IpAddr, ApiError> {
    if let Ok(ip) = hop.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(ip);
    }
    if let Ok(address) = hop.parse::<SocketAddr>() {
        return Ok(address.ip());
    }
    let message = format!("`{hop:.60}` in the X-Forwarded-For header is not an IP address");
    Err(ApiError::new(ErrorKind::InvalidArgument, message)
        .hint("configure the reverse proxy to append the client's address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the client's address, or the error message, for a request from `peer` with these
    /// `X-Forwarded-For` values.
    fn client_of(peer: &str, values: &[&str]) -> String {
        let trusted = ["10.0.0.0/24", "192.0.2.7"].map(|text| text.to_owned().try_into().unwrap());
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(FORWARDED_FOR, value.parse().unwrap());
        }
        resolve(peer.parse().unwrap(), &headers, &trusted)
            .map_or_else(|error| error.message, |ip| ip.to_string())
    }

    #[test]
    fn forwarded_addresses_are_accepted_only_from_trusted_proxies() {
        assert_eq!(client_of("198.51.100.1", &["10.0.0.9"]), "198.51.100.1");
        assert_eq!(client_of("198.51.100.1", &["junk"]), "198.51.100.1");
        assert_eq!(client_of("10.0.0.1", &[]), "10.0.0.1");
        assert_eq!(client_of("::ffff:10.0.0.1", &["198.51.100.1"]), "198.51.100.1");
        assert_eq!(
            client_of("10.0.0.1", &["junk, 198.51.100.1, 192.0.2.7"]),
            "198.51.100.1"
        );
        assert_eq!(
            client_of("10.0.0.1", &["203.0.113.5", "198.51.100.1:4711,"]),
            "198.51.100.1"
        );
        assert_eq!(client_of("10.0.0.1", &["[2001:db8::1]:443"]), "2001:db8::1");
        assert!(client_of("10.0.0.1", &["unknown"]).contains("not an IP address"));
    }

    #[test]
    fn a_host_name_is_not_a_trusted_proxy() {
        let error = TrustedProxy::try_from("proxy.example".to_owned()).unwrap_err();
        assert!(error.contains("CIDR"), "{error}");
    }
}
