//! Keeps browser sign-in working on every node of a cluster that has no public name.
//!
//! The token issuer of such a cluster is a URL with the IP address of the first node, which may no longer
//! exist. Tokens keep that issuer, but clients are directed to the endpoints of the node that they have
//! reached.

use std::net::{IpAddr, SocketAddr};

use url::{Host, Url};

use crate::aegis::Aegis;

fn address_in(url: &Url) -> Option<IpAddr> {
    match url.host()? {
        Host::Ipv4(address) => Some(address.into()),
        Host::Ipv6(address) => Some(address.into()),
        Host::Domain(_) => None,
    }
}

/// Returns this node's URL if the request's `host` is this node and the issuer is another IP address. Returns
/// `None` if the client should use the issuer's URL.
pub(crate) fn node_url(issuer: &str, own_address: Option<IpAddr>, host: &str) -> Option<String> {
    let own_address = own_address?;
    let requested = host.parse::<SocketAddr>().ok()?;
    let issuer_url = Url::parse(issuer).ok()?;
    let issuer_address = address_in(&issuer_url)?;
    let is_this_node = requested.ip() == own_address || requested.ip().is_loopback();
    if issuer_address == own_address || !is_this_node {
        return None;
    }
    Some(format!(
        "https://{}",
        SocketAddr::new(own_address, requested.port())
    ))
}

impl Aegis {
    /// Sets the address at which other nodes reach this node.
    #[must_use]
    pub fn with_address(self, address: Option<IpAddr>) -> Self {
        Self { address, ..self }
    }

    /// The base URL of the endpoints and pages that this request's client should use.
    pub(crate) fn base_url(&self) -> &str {
        self.node_url.as_deref().unwrap_or_else(|| self.issuer())
    }

    /// Corrects the `issuer` of a discovery document. The document was built from [`Self::base_url`], but
    /// must name the issuer that tokens carry.
    pub(crate) fn with_issuer(&self, mut document: serde_json::Value) -> serde_json::Value {
        document["issuer"] = self.issuer().into();
        document
    }
}

#[cfg(test)]
mod tests {
    use super::node_url;

    #[test]
    fn node_url_is_used_only_if_the_issuer_is_another_address() {
        let first_node = "https://10.0.0.1:8443";
        let own_address = "10.0.0.2".parse().ok();
        let expected = Some("https://10.0.0.2:8440".to_owned());
        assert_eq!(node_url(first_node, own_address, "10.0.0.2:8440"), expected);
        assert_eq!(node_url(first_node, own_address, "127.0.0.1:8440"), expected);
        assert_eq!(node_url(first_node, own_address, "10.0.0.9:8440"), None);
        assert_eq!(
            node_url("https://10.0.0.2:8443", own_address, "10.0.0.2:8440"),
            None
        );
        assert_eq!(
            node_url("https://cloud.example.com:8440", own_address, "10.0.0.2:8440"),
            None
        );
    }
}
