//! Options of a NIC on a bridged network (static addresses, IPv6, VLAN trunks, no filtering), and the grants
//! that limit them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};

use crate::edge::PoolRange;
use crate::nic::MacAddress;

/// Maximum number of static ranges of a network, and also of its IPv6 prefixes.
pub const MAX_RANGES: usize = 16;
/// Maximum number of VLANs on a trunk.
pub const MAX_TRUNK_VLANS: usize = 256;

/// The options that a NIC requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BridgedOptions {
    /// The NIC's IPv4 address is static, although the LAN has a DHCP server.
    pub static_ipv4: bool,
    /// An IPv6 address in addition to the SLAAC addresses.
    pub static_ipv6: Option<Ipv6Addr>,
    /// The VLANs whose tagged frames pass without filtering.
    pub trunk_vlans: BTreeSet<u16>,
    /// Neither anti-spoofing nor security groups apply to the NIC's untagged frames.
    pub unfiltered: bool,
}

impl BridgedOptions {
    /// Returns whether no option is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// What an administrator has granted on a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// The addresses that projects may choose.
    pub static_ranges: BTreeSet<PoolRange>,
    /// The prefixes of SLAAC addresses. Without any, filtered NICs carry no IPv6.
    pub ipv6_prefixes: BTreeSet<Ipv6Prefix>,
    /// The VLANs that trunks may carry.
    pub trunk_vlans: BTreeSet<u16>,
}

impl Grants {
    /// Returns whether a project may choose `address` as a static address.
    #[must_use]
    pub fn is_static(&self, address: IpAddr) -> bool {
        // An address in EUI-64 form, with `ff:fe` in the middle of its last 64 bits, is derived from a MAC
        // address. It is reserved for the NIC that has this MAC address.
        let is_eui64 = match address {
            IpAddr::V4(_) => false,
            IpAddr::V6(address) => matches!(address.octets(), [.., 0xff, 0xfe, _, _, _]),
        };
        !is_eui64 && self.static_ranges.iter().any(|range| range.contains(address))
    }
}

/// Returns the modified EUI-64 interface identifier of a MAC address (RFC 4291, appendix A).
#[must_use]
pub const fn interface_id(mac: MacAddress) -> u64 {
    let [a, b, c, d, e, f] = mac.octets();
    let universal_local_bit = 0b10;
    u64::from_be_bytes([a ^ universal_local_bit, b, c, 0xff, 0xfe, d, e, f])
}

/// The text is not a valid [`Ipv6Prefix`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0:.60}` is not a global or unique local IPv6 prefix of at most 64 bits")]
pub struct Ipv6PrefixError(String);

/// A global or unique local prefix of at most 64 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ipv6Prefix(Ipv6Net);

impl Ipv6Prefix {
    #[must_use]
    pub const fn net(self) -> Ipv6Net {
        self.0
    }
}

impl FromStr for Ipv6Prefix {
    type Err = Ipv6PrefixError;

    fn from_str(text: &str) -> Result<Self, Ipv6PrefixError> {
        let invalid = || Ipv6PrefixError(text.to_owned());
        let net: Ipv6Net = text.parse().map_err(|_| invalid())?;
        let has_host_bits = net != net.trunc();
        // A short prefix can start inside an allowed range and end outside it, so check both of its ends.
        let is_in_allowed_range =
            is_global_or_unique_local(net.network()) && is_global_or_unique_local(net.broadcast());
        if has_host_bits || net.prefix_len() > 64 || !is_in_allowed_range {
            return Err(invalid());
        }
        Ok(Self(net))
    }
}

/// Returns whether `address` is global (`2000::/3`) or unique local (`fc00::/7`).
fn is_global_or_unique_local(address: Ipv6Addr) -> bool {
    matches!(address.octets(), [0x20..=0x3f | 0xfc | 0xfd, ..])
}

impl fmt::Display for Ipv6Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TryFrom<String> for Ipv6Prefix {
    type Error = Ipv6PrefixError;

    fn try_from(text: String) -> Result<Self, Ipv6PrefixError> {
        text.parse()
    }
}

impl From<Ipv6Prefix> for String {
    fn from(prefix: Ipv6Prefix) -> Self {
        prefix.to_string()
    }
}
