//! The DNS records of floating IPs and load balancers, as PlasmaVMC publishes them in Chainfire.
//!
//! The key is `/plasmavmc/v1/names/PROJECT/NAME.ip` or `NAME.lb`. It exists as long as the address is allocated.

use std::net::IpAddr;

use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::names::PREFIX;

const VERSION: u32 = 1;

/// The kind of resource that holds an external address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressKind {
    FloatingIp,
    LoadBalancer,
}

impl AddressKind {
    /// Returns the DNS label that goes between the resource name and the project.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::FloatingIp => "ip",
            Self::LoadBalancer => "lb",
        }
    }
}

/// The name of an external address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressName {
    pub project: Name,
    pub kind: AddressKind,
    /// Name of the floating IP or load balancer.
    pub name: Name,
}

#[derive(Serialize, Deserialize)]
struct AddressValue {
    version: u32,
    address: IpAddr,
}

impl AddressName {
    /// Returns the Chainfire key under which the address is published.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{PREFIX}{}/{}.{}", self.project, self.name, self.kind.label())
    }

    /// Parses a Chainfire key. Returns `None` if it is not the key of an external address.
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let (project, rest) = std::str::from_utf8(key)
            .ok()?
            .strip_prefix(PREFIX)?
            .split_once('/')?;
        let (name, label) = rest.split_once('.')?;
        let kinds = [AddressKind::FloatingIp, AddressKind::LoadBalancer];
        Some(Self {
            project: project.parse().ok()?,
            kind: kinds.into_iter().find(|kind| kind.label() == label)?,
            name: name.parse().ok()?,
        })
    }

    /// Returns the full DNS name within the cluster's `domain`.
    #[must_use]
    pub fn dns_name(&self, domain: &str) -> String {
        format!("{}.{}.{}.{domain}", self.name, self.kind.label(), self.project)
    }
}

/// Encodes `address` as a published value.
#[must_use]
pub fn published_value(address: IpAddr) -> Vec<u8> {
    let value = AddressValue {
        version: VERSION,
        address,
    };
    serde_json::to_vec(&value).unwrap_or_default()
}

/// Decodes the address from a published value.
///
/// # Errors
/// Fails if the value is malformed or has a newer format version.
pub fn published_address(value: &[u8]) -> serde_json::Result<IpAddr> {
    crate::names::check_version(value)?;
    Ok(serde_json::from_slice::<AddressValue>(value)?.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_round_trip() {
        let key = "/plasmavmc/v1/names/shop/web.lb";
        let name = AddressName::from_key(key.as_bytes()).unwrap();
        assert_eq!(name.key(), key);
        assert_eq!(name.dns_name("hearth.internal"), "web.lb.shop.hearth.internal");
        assert_eq!(AddressName::from_key(b"/plasmavmc/v1/names/shop/web"), None);
        let address = "192.0.2.7".parse().unwrap();
        assert_eq!(published_address(&published_value(address)).unwrap(), address);
        let error = published_address(br#"{"version":2}"#).unwrap_err();
        assert!(error.to_string().contains("format version 2"), "{error}");
    }
}
