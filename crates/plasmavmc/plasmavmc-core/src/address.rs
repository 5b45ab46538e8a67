//! The choice of an address from a network.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;

/// An IPv4 network in CIDR form, from /8 to /30. The first host address is its gateway and never given to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    base: u32,
    prefix: u8,
}

/// A text that is no usable network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an IPv4 network from /8 to /30 such as 10.77.0.0/16")]
pub struct NetworkError(String);

/// Parses a network without host bits. Leading zeros are rejected, because other tools read them as octal.
pub(crate) fn parse_cidr(text: &str) -> Option<Ipv4Net> {
    let network: Ipv4Net = text.parse().ok()?;
    text.starts_with(&format!("{}/", network.network()))
        .then_some(network)
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Self, NetworkError> {
        let wrong = || NetworkError(text.to_owned());
        let network = parse_cidr(text).ok_or_else(wrong)?;
        let base = network.addr().to_bits();
        let prefix = network.prefix_len();
        if !(8..=30).contains(&prefix) {
            return Err(wrong());
        }
        Ok(Self { base, prefix })
    }
}

impl TryFrom<String> for Network {
    type Error = NetworkError;

    fn try_from(text: String) -> Result<Self, NetworkError> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", Ipv4Addr::from_bits(self.base), self.prefix)
    }
}

impl Network {
    /// Stands for a subnet that is not known: "this network" (RFC 1122).
    pub const UNKNOWN: Self = Self { base: 0, prefix: 8 };

    /// Number of addresses, the network's own and the broadcast address included.
    const fn size(self) -> u32 {
        1 << (32 - self.prefix)
    }

    /// Length of the prefix in bits.
    #[must_use]
    pub const fn prefix_length(self) -> u8 {
        self.prefix
    }

    /// The first host address.
    #[must_use]
    pub const fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.base + 1)
    }

    /// True when the address lies in the network.
    #[must_use]
    pub const fn contains(self, address: Ipv4Addr) -> bool {
        address.to_bits() & !(self.size() - 1) == self.base
    }

    /// Whether a guest may have the address: it is in the network, and not its first, its gateway's or its last.
    #[must_use]
    pub const fn is_guest_address(self, address: Ipv4Addr) -> bool {
        let offset = address.to_bits() & (self.size() - 1);
        self.contains(address) && offset >= 2 && offset < self.size() - 1
    }

    /// True when an address lies in both.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.contains(Ipv4Addr::from_bits(other.base)) || other.contains(Ipv4Addr::from_bits(self.base))
    }

    /// The first free address at or after the place that `random` points to, going round once. Addresses whose last
    /// byte is 0 or 255 are never given: some guests and tools take them for something else. `None` when all are
    /// taken.
    #[must_use]
    pub fn choose(self, taken: &BTreeSet<Ipv4Addr>, random: u64) -> Option<Ipv4Addr> {
        // Offsets 2 to size - 2: without the network's own, the gateway's and the broadcast address.
        let hosts = self.size() - 3;
        let start = u32::try_from(random % u64::from(hosts)).unwrap_or(0);
        let chosen = (0..hosts)
            .map(|step| Ipv4Addr::from_bits(self.base + 2 + (start + step) % hosts))
            .find(|address| !matches!(address.octets()[3], 0 | 255) && !taken.contains(address));
        assert!(
            chosen.is_none_or(|address| self.contains(address) && address != self.gateway()),
            "the chosen address is not a guest address"
        );
        chosen
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_networks_and_refuses_others() {
        let network: Network = "10.77.0.0/16".parse().unwrap();
        assert_eq!(network.to_string(), "10.77.0.0/16");
        assert_eq!(network.gateway(), Ipv4Addr::new(10, 77, 0, 1));
        for bad in [
            "10.77.0.0",
            "10.77.0.1/16",
            "10.77.0.0/31",
            "x/16",
            "0.0.0.0/0",
            "10.77.0.0/-1",
        ] {
            assert!(bad.parse::<Network>().is_err(), "{bad}");
        }
    }

    #[test]
    fn networks_overlap_when_one_holds_the_other() {
        let overlap = |a: &str, b: &str| {
            let a: Network = a.parse().unwrap();
            let b: Network = b.parse().unwrap();
            assert_eq!(a.overlaps(b), b.overlaps(a));
            a.overlaps(b)
        };
        assert!(overlap("10.0.0.0/8", "10.77.0.0/16") && overlap("10.0.0.0/24", "10.0.0.0/24"));
        assert!(!overlap("10.0.0.0/24", "10.0.1.0/24"));
    }

    #[test]
    fn a_full_network_gives_none() {
        let network: Network = "10.77.1.8/29".parse().unwrap();
        let mut taken = BTreeSet::new();
        while let Some(address) = network.choose(&taken, 7) {
            assert!(taken.insert(address));
        }
        assert_eq!(taken.len(), 5);
    }

    proptest! {
        #[test]
        fn never_gives_an_address_twice(prefix in 20_u8..=30, random in prop::collection::vec(any::<u64>(), 1..200)) {
            let network: Network = format!("10.77.0.0/{prefix}").parse().unwrap();
            let mut taken = BTreeSet::new();
            for random in random {
                let Some(address) = network.choose(&taken, random) else { break };
                prop_assert!(network.contains(address));
                prop_assert!(taken.insert(address));
            }
        }
    }
}
