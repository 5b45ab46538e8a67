//! IPv4 networks, and the allocation of guest addresses from them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;

/// The offset in a network of the first guest address. The network address and the gateway come before it.
const FIRST_GUEST_OFFSET: u32 = 2;

/// An IPv4 network in CIDR form, from /8 to /30. The first host address is the gateway and is never assigned
/// to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    /// The network address.
    base: u32,
    prefix: u8,
}

/// The text is not a valid [`Network`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an IPv4 network from /8 to /30 such as 10.77.0.0/16")]
pub struct NetworkError(String);

/// Parses a network without host bits. Leading zeros are rejected, because other tools read them as octal.
pub(crate) fn parse_cidr(text: &str) -> Option<Ipv4Net> {
    let network: Ipv4Net = text.parse().ok()?;
    // The text must start with the canonical form of the network address, which rules out both.
    let canonical_start = format!("{}/", network.network());
    if !text.starts_with(&canonical_start) {
        return None;
    }
    Some(network)
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Self, NetworkError> {
        let invalid = || NetworkError(text.to_owned());
        let network = parse_cidr(text).ok_or_else(invalid)?;
        let base = network.addr().to_bits();
        let prefix = network.prefix_len();
        if !(8..=30).contains(&prefix) {
            return Err(invalid());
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
    /// Placeholder for an unknown subnet: `0.0.0.0/8`, "this network" in RFC 1122.
    pub const UNKNOWN: Self = Self { base: 0, prefix: 8 };

    /// Returns the number of addresses, including the network and broadcast addresses.
    const fn size(self) -> u32 {
        1 << (32 - self.prefix)
    }

    #[must_use]
    pub const fn prefix_length(self) -> u8 {
        self.prefix
    }

    /// Returns the gateway, which is the first host address.
    #[must_use]
    pub const fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.base + 1)
    }

    #[must_use]
    pub const fn contains(self, address: Ipv4Addr) -> bool {
        let host_mask = self.size() - 1;
        address.to_bits() & !host_mask == self.base
    }

    /// Returns whether a guest may have `address`: it is in the network and is not the network, gateway or
    /// broadcast address.
    #[must_use]
    pub const fn is_guest_address(self, address: Ipv4Addr) -> bool {
        let offset = address.to_bits() % self.size();
        let broadcast_offset = self.size() - 1;
        self.contains(address) && offset >= FIRST_GUEST_OFFSET && offset < broadcast_offset
    }

    /// Returns whether every address of `other` is in this network.
    #[must_use]
    pub const fn includes(self, other: Self) -> bool {
        self.prefix <= other.prefix && self.overlaps(other)
    }

    /// Returns whether the two networks share an address.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.contains(Ipv4Addr::from_bits(other.base)) || other.contains(Ipv4Addr::from_bits(self.base))
    }

    /// Returns the first free address at or after a position derived from `random`, wrapping around once.
    /// Returns `None` if all are taken.
    ///
    /// Addresses that end in 0 or 255 are skipped, because some guests and tools treat them as special.
    #[must_use]
    pub fn choose(self, taken: &BTreeSet<Ipv4Addr>, random: u64) -> Option<Ipv4Addr> {
        // All addresses except the network, gateway and broadcast addresses.
        let guest_count = self.size() - 3;
        let first_guest = self.base + FIRST_GUEST_OFFSET;
        let start = u32::try_from(random % u64::from(guest_count)).unwrap_or(0);
        let is_special = |address: &Ipv4Addr| matches!(address.octets(), [.., 0 | 255]);
        let chosen = (0..guest_count)
            .map(|step| Ipv4Addr::from_bits(first_guest + (start + step) % guest_count))
            .find(|address| !is_special(address) && !taken.contains(address));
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
    fn parses_valid_networks_and_rejects_invalid_ones() {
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
    fn networks_overlap_when_one_contains_the_other() {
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
    fn a_full_network_has_no_free_address() {
        let network: Network = "10.77.1.8/29".parse().unwrap();
        let mut taken = BTreeSet::new();
        while let Some(address) = network.choose(&taken, 7) {
            assert!(taken.insert(address));
        }
        // A /29 has 8 addresses, of which 3 are not for guests.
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
