//! The values that describe a network interface (NIC): MAC addresses, address ranges and limits.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::Network;
use crate::address::parse_cidr;
use crate::explain::{Explain, Explanation};

/// Maximum number of NICs of a VM. They are numbered from 0.
pub const MAX_NICS: u8 = 8;
/// Maximum number of volumes and secondary NICs of a VM combined. Each occupies one of the VM's free PCIe
/// ports.
pub const MAX_PLUGGED_DEVICES: usize = 12;
/// Maximum number of allowed addresses across all NICs of a VM.
pub const MAX_ALLOWED_ADDRESSES: usize = 16;
/// Maximum number of secondary ranges of a private network.
pub const MAX_SECONDARY_RANGES: usize = 8;
/// Valid MTUs. IPv6 needs at least 1280.
pub const MTU_RANGE: RangeInclusive<u16> = 1280..=9000;
/// Valid rate limits, in bits per second.
pub const RATE_RANGE: RangeInclusive<u64> = 64_000..=100_000_000_000;

/// An invalid NIC setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum NicValueError {
    /// The text is not six pairs of hexadecimal digits.
    Mac(String),
    /// The MAC address is multicast or all zeros.
    NotUnicast(String),
    /// The text is neither an IPv4 address nor a CIDR range.
    Range(String),
}

impl Explain for NicValueError {
    fn explain(&self) -> Explanation {
        match self {
            Self::Mac(value) => Explanation::new(format!("`{value:.40}` is not a MAC address"))
                .hint("write it like 02:00:00:12:34:56"),
            Self::NotUnicast(value) => Explanation::new(format!("`{value}` is not a unicast MAC address"))
                .hint("use one whose first byte is even, such as 02:00:00:12:34:56"),
            Self::Range(value) => Explanation::new(format!("`{value:.60}` is not an IPv4 address or range"))
                .hint("write it like 10.0.0.100 or 10.244.1.0/24"),
        }
    }
}

/// A unicast Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MacAddress([u8; 6]);

impl MacAddress {
    /// Returns the default MAC address of a NIC: `52:54` (locally administered) followed by its IPv4 address.
    #[must_use]
    pub const fn derived(address: Ipv4Addr) -> Self {
        let [a, b, c, d] = address.octets();
        Self([0x52, 0x54, a, b, c, d])
    }

    /// Returns whether this address is in the range that is reserved for [`Self::derived`]. QEMU's usual
    /// prefix, `52:54:00`, is outside the range.
    #[must_use]
    pub const fn is_reserved(self) -> bool {
        matches!(self.0, [0x52, 0x54, 1..=255, ..])
    }

    /// Returns a MAC address for a NIC on a bridged network: `0a:48` (locally administered) followed by four
    /// random bytes.
    #[must_use]
    pub const fn bridged([a, b, c, d]: [u8; 4]) -> Self {
        Self([0x0a, 0x48, a, b, c, d])
    }

    /// Returns whether [`Self::bridged`] can produce this address.
    #[must_use]
    pub const fn is_bridged(self) -> bool {
        matches!(self.0, [0x0a, 0x48, ..])
    }

    #[must_use]
    pub const fn octets(self) -> [u8; 6] {
        self.0
    }
}

impl FromStr for MacAddress {
    type Err = NicValueError;

    fn from_str(text: &str) -> Result<Self, NicValueError> {
        let parse_byte = |pair: &str| {
            let is_hex = pair.len() == 2 && pair.bytes().all(|digit| digit.is_ascii_hexdigit());
            if !is_hex {
                return None;
            }
            u8::from_str_radix(pair, 16).ok()
        };
        // A seventh part is enough to reject text that is too long.
        let bytes: Option<Vec<u8>> = text.splitn(7, [':', '-']).map(parse_byte).collect();
        let invalid = || NicValueError::Mac(text.to_owned());
        let bytes = bytes.ok_or_else(invalid)?;
        let bytes = <[u8; 6]>::try_from(bytes).map_err(|_| invalid())?;
        let is_multicast = bytes[0] & 1 == 1;
        if is_multicast || bytes == [0; 6] {
            return Err(NicValueError::NotUnicast(text.to_owned()));
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

impl TryFrom<String> for MacAddress {
    type Error = NicValueError;

    fn try_from(text: String) -> Result<Self, NicValueError> {
        text.parse()
    }
}

impl From<MacAddress> for String {
    fn from(mac: MacAddress) -> Self {
        mac.to_string()
    }
}

/// One IPv4 address, or a range in CIDR form without host bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange(Ipv4Net);

impl AddressRange {
    #[must_use]
    pub const fn net(self) -> Ipv4Net {
        self.0
    }

    /// Returns the address if the range contains exactly one.
    #[must_use]
    pub fn single(self) -> Option<Ipv4Addr> {
        (self.0.prefix_len() == 32).then(|| self.0.addr())
    }

    /// Returns whether `network` contains the whole range.
    #[must_use]
    pub fn is_within(self, network: Network) -> bool {
        network.contains(self.0.network()) && network.contains(self.0.broadcast())
    }

    /// Returns whether the two ranges share an address.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }
}

impl From<Ipv4Addr> for AddressRange {
    fn from(address: Ipv4Addr) -> Self {
        Self(address.into())
    }
}

impl FromStr for AddressRange {
    type Err = NicValueError;

    fn from_str(text: &str) -> Result<Self, NicValueError> {
        let network = match text.parse::<Ipv4Addr>() {
            Ok(address) => Ipv4Net::from(address),
            Err(_) => parse_cidr(text).ok_or_else(|| NicValueError::Range(text.to_owned()))?,
        };
        Ok(Self(network))
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.single() {
            Some(address) => write!(f, "{address}"),
            None => write!(f, "{}", self.0),
        }
    }
}

impl TryFrom<String> for AddressRange {
    type Error = NicValueError;

    fn try_from(text: String) -> Result<Self, NicValueError> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}

/// Addresses that a NIC may use besides its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AllowedAddress {
    /// A virtual IP, which several NICs may share, or a range that is routed to this NIC alone.
    pub range: AddressRange,
    /// An additional source MAC address, such as the virtual MAC address of VRRP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddress>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_addresses_are_unicast_and_normalized() {
        let mac: MacAddress = "BC-24-11-0A-0b-0c".parse().unwrap();
        assert_eq!(mac.to_string(), "bc:24:11:0a:0b:0c");
        for bad in [
            "",
            "02:00:00:00:00",
            "02:00:00:00:00:01:02",
            "02:00:00:00:00:+1",
            "02:00:00:00:00:01; drop",
            "01:00:5e:00:00:12",
            "ff:ff:ff:ff:ff:ff",
            "00:00:00:00:00:00",
        ] {
            assert!(bad.parse::<MacAddress>().is_err(), "{bad}");
        }
        assert!(MacAddress::derived(Ipv4Addr::new(10, 77, 0, 9)).is_reserved());
        assert!(!"52:54:00:12:34:56".parse::<MacAddress>().unwrap().is_reserved());
    }

    #[test]
    fn ranges_reject_host_bits_and_detect_containment_and_overlap() {
        let range = |text: &str| text.parse::<AddressRange>().unwrap();
        assert_eq!(range("10.0.0.7/32").to_string(), "10.0.0.7");
        for bad in ["10.0.0.1/24", "010.0.0.1", "10.0.0.0/33", "fd00::1", "any"] {
            assert!(bad.parse::<AddressRange>().is_err(), "{bad}");
        }
        let pods: Network = "10.244.0.0/16".parse().unwrap();
        assert!(range("10.244.1.0/24").is_within(pods));
        assert!(!range("10.244.0.0/15").is_within(pods) && !range("0.0.0.0/0").is_within(pods));
        assert!(range("10.244.1.0/24").overlaps(range("10.244.1.9")));
        assert!(!range("10.244.1.0/24").overlaps(range("10.244.2.0/24")));
    }
}
