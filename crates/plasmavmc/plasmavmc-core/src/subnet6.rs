//! The IPv6 subnet of a dual-stack network.
//!
//! A NIC's IPv6 address ends in its IPv4 address, so it is unique in its network without a separate
//! allocation.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::Ipv6Net;

/// A /64 of unique local (`fd00::/8`) or global (`2000::/3`) addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Subnet6(Ipv6Addr);

/// The text is not a valid [`Subnet6`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a unique local or global IPv6 /64 such as fd77:1:2:3::/64")]
pub struct Subnet6Error(String);

impl Subnet6 {
    pub const PREFIX_LENGTH: u8 = 64;

    /// Returns the subnet that contains `address`.
    #[must_use]
    pub const fn of(address: Ipv6Addr) -> Self {
        let prefix = address.to_bits() >> 64;
        Self(Ipv6Addr::from_bits(prefix << 64))
    }

    /// Returns a unique local subnet (RFC 4193) built from 56 bits of `random`.
    #[must_use]
    pub const fn unique_local(random: u64) -> Self {
        let prefix: u64 = (0xfd << 56) | (random >> 8);
        Self(Ipv6Addr::from_bits((prefix as u128) << 64))
    }

    /// Returns the network address.
    #[must_use]
    pub const fn network(self) -> Ipv6Addr {
        self.0
    }

    /// Returns the address of the gateway and DNS resolver.
    #[must_use]
    pub const fn gateway(self) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.0.to_bits() | 1)
    }

    /// Returns the IPv6 address of the NIC that has the IPv4 address `address`.
    #[must_use]
    pub const fn address_for(self, address: Ipv4Addr) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.0.to_bits() | address.to_bits() as u128)
    }

    #[must_use]
    pub fn contains(self, address: Ipv6Addr) -> bool {
        Self::of(address) == self
    }

    /// Returns whether the subnet is in `fd00::/8`, which the internet does not route.
    #[must_use]
    pub const fn is_unique_local(self) -> bool {
        self.0.octets()[0] == 0xfd
    }
}

impl FromStr for Subnet6 {
    type Err = Subnet6Error;

    fn from_str(text: &str) -> Result<Self, Subnet6Error> {
        let invalid = || Subnet6Error(text.to_owned());
        let network: Ipv6Net = text.parse().map_err(|_| invalid())?;
        let has_host_bits = network != network.trunc();
        let is_global_or_unique_local = matches!(network.addr().octets()[0], 0x20..=0x3f | 0xfd);
        if network.prefix_len() != Self::PREFIX_LENGTH || has_host_bits || !is_global_or_unique_local {
            return Err(invalid());
        }
        Ok(Self(network.addr()))
    }
}

impl TryFrom<String> for Subnet6 {
    type Error = Subnet6Error;

    fn try_from(text: String) -> Result<Self, Subnet6Error> {
        text.parse()
    }
}

impl From<Subnet6> for String {
    fn from(subnet: Subnet6) -> Self {
        subnet.to_string()
    }
}

impl From<Subnet6> for Ipv6Net {
    fn from(subnet: Subnet6) -> Self {
        Self::new_assert(subnet.0, Subnet6::PREFIX_LENGTH)
    }
}

impl fmt::Display for Subnet6 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, Self::PREFIX_LENGTH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_end_in_the_ipv4_address() {
        let subnet: Subnet6 = "FD77:1:2:3::/64".parse().unwrap();
        let address = subnet.address_for(Ipv4Addr::new(10, 77, 0, 9));
        assert_eq!(subnet.to_string(), "fd77:1:2:3::/64");
        assert_eq!(address.to_string(), "fd77:1:2:3::a4d:9");
        assert_eq!(subnet.gateway().to_string(), "fd77:1:2:3::1");
        assert!(subnet.contains(address) && !subnet.contains("fd77:1:2:4::1".parse().unwrap()));
    }

    #[test]
    fn generated_subnets_are_unique_local() {
        for random in [0, 0x0123_4567_89ab_cdef, u64::MAX] {
            let subnet = Subnet6::unique_local(random);
            assert!(subnet.is_unique_local());
            assert_eq!(subnet.to_string().parse(), Ok(subnet));
        }
        assert!(!"2001:db8::/64".parse::<Subnet6>().unwrap().is_unique_local());
    }

    #[test]
    fn other_sizes_and_scopes_are_refused() {
        for bad in [
            "",
            "fd00::",
            "fd00::/48",
            "fd00::1/64",
            "fe80::/64",
            "ff02::/64",
            "::/64",
            "10.0.0.0/24",
        ] {
            assert!(bad.parse::<Subnet6>().is_err(), "{bad}");
        }
    }
}
