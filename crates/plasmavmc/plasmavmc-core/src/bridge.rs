//! Validated settings of a bridged network, which connects VMs directly to a LAN of their hosts: the host
//! interface, the VLAN and the addresses that Hearth assigns.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Network;
use crate::explain::{Explain, Explanation};

/// Valid VLAN IDs (IEEE 802.1Q).
pub const VLAN_RANGE: RangeInclusive<u16> = 1..=4094;
/// Maximum number of DNS servers of a network. glibc ignores any more.
pub const MAX_DNS_SERVERS: usize = 3;
/// Maximum number of addresses in a range.
const MAX_RANGE_SIZE: u32 = 1 << 16;
/// Linux's limit on the length of a network interface name.
const MAX_INTERFACE_NAME_BYTES: usize = 15;

/// An invalid setting of a bridged network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum BridgeValueError {
    /// The interface name is invalid or contains unusual characters.
    Interface(String),
    /// The text is not an IPv4 subnet.
    Subnet(String),
    /// The text is not a unicast IPv4 address.
    Address(String),
    /// The range is malformed, reversed or too large.
    Range(String),
    /// The address is not a host address of the subnet.
    Outside(Ipv4Addr, Network),
    /// The range contains the gateway.
    Gateway(Ipv4Addr),
    /// There are more than [`MAX_DNS_SERVERS`] DNS servers.
    DnsServers,
}

impl Explain for BridgeValueError {
    fn explain(&self) -> Explanation {
        match self {
            Self::Interface(value) => {
                Explanation::new(format!("`{value:.40}` is not a valid interface name"))
                    .hint("use at most 15 letters, digits, dots, hyphens and underscores, as in vmbr0")
            }
            Self::Subnet(value) => {
                Explanation::new(format!("`{value:.40}` is not an IPv4 subnet from /8 to /30"))
                    .hint("write it like 192.0.2.0/24")
            }
            Self::Address(value) => Explanation::new(format!("`{value:.40}` is not a unicast IPv4 address"))
                .hint("write it like 192.0.2.1"),
            Self::Range(value) => {
                Explanation::new(format!("`{value:.40}` is not a range of at most 65536 addresses"))
                    .hint("write it like 192.0.2.100-192.0.2.199")
            }
            Self::Outside(address, subnet) => {
                Explanation::new(format!("{address} is not a host address of {subnet}"))
                    .hint("choose one inside the subnet")
            }
            Self::Gateway(value) => Explanation::new(format!("the range contains the gateway {value}"))
                .hint("choose a range without it"),
            Self::DnsServers => {
                Explanation::new(format!("a network has at most {MAX_DNS_SERVERS} DNS servers"))
                    .hint("remove some")
            }
        }
    }
}

/// The name of a host's network interface. Validation makes it safe to use as a command argument.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceName(String);

impl FromStr for InterfaceName {
    type Err = BridgeValueError;

    fn from_str(text: &str) -> Result<Self, BridgeValueError> {
        let is_valid = text.len() <= MAX_INTERFACE_NAME_BYTES
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        if !is_valid {
            return Err(BridgeValueError::Interface(text.to_owned()));
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for InterfaceName {
    type Error = BridgeValueError;

    fn try_from(text: String) -> Result<Self, BridgeValueError> {
        text.parse()
    }
}

impl From<InterfaceName> for String {
    fn from(name: InterfaceName) -> Self {
        name.0
    }
}

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The addresses of a LAN that Hearth assigns to VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LanAddresses {
    pub subnet: Network,
    /// The first address of the range for VMs.
    pub first: Ipv4Addr,
    /// The last address of the range, inclusive.
    pub last: Ipv4Addr,
    /// The LAN's router.
    pub gateway: Option<Ipv4Addr>,
    /// The guests' DNS servers.
    pub dns_servers: Vec<Ipv4Addr>,
}

/// Parses an address that is not in `0.0.0.0/8`, loopback, multicast or reserved.
fn parse_unicast(text: &str) -> Result<Ipv4Addr, BridgeValueError> {
    let invalid = || BridgeValueError::Address(text.to_owned());
    let address: Ipv4Addr = text.parse().map_err(|_| invalid())?;
    let [first_octet, ..] = address.octets();
    if matches!(first_octet, 0 | 127 | 224..) {
        return Err(invalid());
    }
    Ok(address)
}

/// Parses an address in `subnet` other than its network and broadcast addresses.
fn parse_host_address(text: &str, subnet: Network) -> Result<Ipv4Addr, BridgeValueError> {
    let address = parse_unicast(text)?;
    let is_inside = |bits: u32| subnet.contains(Ipv4Addr::from_bits(bits));
    // A host address is not at either end of the subnet, so both of its neighbours are inside.
    let is_host = is_inside(address.to_bits() - 1) && is_inside(address.to_bits() + 1);
    if !is_host {
        return Err(BridgeValueError::Outside(address, subnet));
    }
    Ok(address)
}

impl LanAddresses {
    /// Parses and validates user input. The error describes the first invalid value.
    pub fn parse(
        subnet: &str,
        range: &str,
        gateway: Option<&str>,
        dns_servers: &[String],
    ) -> Result<Self, BridgeValueError> {
        let subnet: Network = subnet
            .parse()
            .map_err(|_| BridgeValueError::Subnet(subnet.to_owned()))?;
        let parse_host = |text: &str| parse_host_address(text, subnet);

        let invalid_range = || BridgeValueError::Range(range.to_owned());
        let (first, last) = range.split_once('-').ok_or_else(invalid_range)?;
        let first = parse_host(first)?;
        let last = parse_host(last)?;
        if first > last || last.to_bits() - first.to_bits() >= MAX_RANGE_SIZE {
            return Err(invalid_range());
        }

        let gateway = gateway.map(parse_host).transpose()?;
        if let Some(gateway) = gateway
            && (first..=last).contains(&gateway)
        {
            return Err(BridgeValueError::Gateway(gateway));
        }
        if dns_servers.len() > MAX_DNS_SERVERS {
            return Err(BridgeValueError::DnsServers);
        }
        Ok(Self {
            subnet,
            first,
            last,
            gateway,
            dns_servers: dns_servers
                .iter()
                .map(|server| parse_unicast(server))
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns whether `address` is in the range.
    #[must_use]
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Formats the range as `FIRST-LAST`.
    #[must_use]
    pub fn range(&self) -> String {
        format!("{}-{}", self.first, self.last)
    }

    /// Returns the first free address at or after a position derived from `random`, wrapping around once.
    #[must_use]
    pub fn choose(&self, taken: &BTreeSet<Ipv4Addr>, random: u64) -> Option<Ipv4Addr> {
        let first = self.first.to_bits();
        let size = self.last.to_bits().checked_sub(first)? + 1;
        let start = u32::try_from(random % u64::from(size)).ok()?;
        let mut candidates = (0..size).map(|step| Ipv4Addr::from_bits(first + (start + step) % size));
        candidates.find(|address| !taken.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_reject_unsafe_characters() {
        for valid in ["vmbr0", "enp3s0f1.100", "br-lan_2"] {
            assert_eq!(valid.parse::<InterfaceName>().unwrap().to_string(), valid);
        }
        for invalid in [
            "",
            "-a",
            "..",
            "a b",
            "a\"",
            "eth0\nlink",
            "a/b",
            "sixteen-letters1",
        ] {
            assert!(invalid.parse::<InterfaceName>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn a_range_contains_only_host_addresses_of_its_subnet() {
        for (range, gateway, error) in [
            ("192.0.2.9", None, "is not a range"),
            ("192.0.2.9-192.0.2.8", None, "is not a range"),
            ("192.0.2.0-192.0.2.8", None, "192.0.2.0 is not a host address"),
            ("192.0.2.9-192.0.2.255", None, "192.0.2.255 is not a host address"),
            (
                "192.0.2.8-192.0.2.9",
                Some("192.0.3.1"),
                "192.0.3.1 is not a host address",
            ),
            ("192.0.2.8-192.0.2.9", Some("192.0.2.9"), "contains the gateway"),
            ("0.0.0.0-255.255.255.255", None, "is not a unicast"),
        ] {
            let actual = LanAddresses::parse("192.0.2.0/24", range, gateway, &[]).unwrap_err();
            assert!(actual.to_string().contains(error), "{range}: {actual}");
        }
    }

    #[test]
    fn every_address_of_a_range_is_chosen_once() {
        let addresses = LanAddresses::parse("192.0.2.0/24", "192.0.2.1-192.0.2.5", None, &[]).unwrap();
        let mut taken = BTreeSet::new();
        while let Some(address) = addresses.choose(&taken, u64::MAX - 1) {
            assert!(addresses.contains(address) && taken.insert(address));
        }
        assert_eq!(taken.len(), 5);
    }
}
