//! Keeps browser sign-in working on every node of a cluster that has no public name.
//!
//! The issuer of such a cluster is the first node's address, which may be gone. It remains the issuer, but the URLs that a
//! client is sent to are those of the node that it has reached.

use std::net::{IpAddr, SocketAddr};

use url::{Host, Url};

use super::Aegis;

fn address_in(url: &Url) -> Option<IpAddr> {
    match url.host()? {
        Host::Ipv4(address) => Some(address.into()),
        Host::Ipv6(address) => Some(address.into()),
        Host::Domain(_) => None,
    }
}

/// This node's URL for a request to `host`, if the issuer is another address.
pub(super) fn node_url(issuer: &str, own: Option<IpAddr>, host: &str) -> Option<String> {
    let own = own?;
    let requested = host.parse::<SocketAddr>().ok()?;
    let issuer = address_in(&Url::parse(issuer).ok()?)?;
    (issuer != own && (requested.ip() == own || requested.ip().is_loopback()))
        .then(|| format!("https://{}", SocketAddr::new(own, requested.port())))
}

impl Aegis {
    /// This server on the node that other machines reach at `address`.
    #[must_use]
    pub fn at(self, address: Option<IpAddr>) -> Self {
        Self { address, ..self }
    }

    /// The base URL of the endpoints and pages that this request's client should use.
    pub(crate) fn base_url(&self) -> &str {
        self.node_url.as_deref().unwrap_or_else(|| self.issuer())
    }

    /// A discovery document for [`Self::base_url`], with the issuer that tokens name.
    pub(crate) fn with_issuer(&self, mut document: serde_json::Value) -> serde_json::Value {
        document["issuer"] = self.issuer().into();
        document
    }
}

#[cfg(test)]
mod tests {
    use super::node_url;

    #[test]
    fn only_a_node_that_is_not_the_issuer_names_itself() {
        let first = "https://10.0.0.1:8443";
        let own = "10.0.0.2".parse().ok();
        let expected = Some("https://10.0.0.2:8440".to_owned());
        assert_eq!(node_url(first, own, "10.0.0.2:8440"), expected);
        assert_eq!(node_url(first, own, "127.0.0.1:8440"), expected);
        assert_eq!(node_url(first, own, "10.0.0.9:8440"), None);
        assert_eq!(node_url("https://10.0.0.2:8443", own, "10.0.0.2:8440"), None);
        assert_eq!(
            node_url("https://cloud.example.com:8440", own, "10.0.0.2:8440"),
            None
        );
    }
}
