//! Logic for external addresses: the address ranges of IP pools, and the health of load balancer backends.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Addresses that cannot be external: unspecified, loopback, link-local, IPv4-mapped, multicast and broadcast.
const RESERVED: [&str; 7] = [
    "0.0.0.0-0.255.255.255",
    "127.0.0.0-127.255.255.255",
    "169.254.0.0-169.254.255.255",
    "224.0.0.0-255.255.255.255",
    "::-::ffff:ffff:ffff",
    "fe80::-febf:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
    "ff00::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
];

/// An error from parsing a [`PoolRange`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolRangeError {
    /// The text is not an address, a CIDR block, or two addresses of the same IP version.
    #[error("`{0:.100}` is not an address range")]
    Syntax(String),
    /// The first address is above the last.
    #[error("the range `{0}` ends before it starts")]
    Reversed(String),
    /// The CIDR block has host bits set.
    #[error("`{0}` is not the first address of its block, which is {1}")]
    HostBits(String, IpNet),
}

/// An inclusive range of addresses of one IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PoolRange {
    first: IpAddr,
    last: IpAddr,
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Converts `bits` to an address of the same IP version as `template`.
fn with_bits(template: IpAddr, bits: u128) -> IpAddr {
    match (template, u32::try_from(bits)) {
        (IpAddr::V4(_), Ok(bits)) => Ipv4Addr::from_bits(bits).into(),
        _ => Ipv6Addr::from_bits(bits).into(),
    }
}

impl PoolRange {
    /// Returns the host addresses of a CIDR block. This excludes the network and broadcast addresses in IPv4,
    /// and the subnet-router address in IPv6.
    fn from_block(block: IpNet) -> Self {
        let mut first = block.network();
        let mut last = block.broadcast();
        // A block of one or two addresses has no reserved ones.
        let host_bits = block.max_prefix_len() - block.prefix_len();
        if host_bits >= 2 {
            first = with_bits(first, bits(first) + 1);
            if last.is_ipv4() {
                last = with_bits(last, bits(last) - 1);
            }
        }
        Self { first, last }
    }

    #[must_use]
    pub const fn is_ipv4(self) -> bool {
        self.first.is_ipv4()
    }

    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Returns whether the two ranges share an address.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns whether the range contains an address that no host can use on a link.
    #[must_use]
    pub fn is_reserved(self) -> bool {
        let mut reserved = RESERVED.iter().filter_map(|text| text.parse().ok());
        reserved.any(|range| self.overlaps(range))
    }

    /// Returns the number of addresses, capped at `u32::MAX`.
    #[must_use]
    pub fn size(self) -> u32 {
        u32::try_from(bits(self.last) - bits(self.first)).map_or(u32::MAX, |span| span.saturating_add(1))
    }

    /// Returns the lowest address that is not in `taken`.
    #[must_use]
    pub fn first_free(self, taken: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        (bits(self.first)..=bits(self.last))
            .map(|bits| with_bits(self.first, bits))
            .find(|address| !taken.contains(address))
    }
}

impl FromStr for PoolRange {
    type Err = PoolRangeError;

    fn from_str(text: &str) -> Result<Self, PoolRangeError> {
        let syntax = || PoolRangeError::Syntax(text.to_owned());
        if text.contains('/') {
            let block: IpNet = text.parse().map_err(|_| syntax())?;
            if block != block.trunc() {
                return Err(PoolRangeError::HostBits(text.to_owned(), block.trunc()));
            }
            return Ok(Self::from_block(block));
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let address = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| syntax());
        let first = address(first)?;
        let last = address(last)?;
        if first.is_ipv4() != last.is_ipv4() {
            return Err(syntax());
        }
        if first > last {
            return Err(PoolRangeError::Reversed(text.to_owned()));
        }
        Ok(Self { first, last })
    }
}

impl fmt::Display for PoolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            return write!(f, "{}", self.first);
        }
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl TryFrom<String> for PoolRange {
    type Error = PoolRangeError;

    fn try_from(text: String) -> Result<Self, PoolRangeError> {
        text.parse()
    }
}

impl From<PoolRange> for String {
    fn from(range: PoolRange) -> Self {
        range.to_string()
    }
}

/// Returns whether `text` is valid as an interface name, both in the kernel and in firewall rules.
#[must_use]
pub fn is_interface_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=15).contains(&text.len()) && text.bytes().all(is_plain)
}

/// Returns whether `text` is valid as the path of an HTTP health check.
#[must_use]
pub fn is_check_path(text: &str) -> bool {
    text.starts_with('/') && text.len() <= 256 && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Derives a backend's health from its check results. The first result sets the state immediately; later
/// changes need several consecutive results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthTracker {
    /// `None` before the first result.
    healthy: Option<bool>,
    /// Consecutive results that contradict `healthy`.
    streak: u32,
}

impl HealthTracker {
    /// Records a check result, and returns whether the backend is now healthy.
    pub fn record(&mut self, passed: bool, healthy_threshold: u32, unhealthy_threshold: u32) -> bool {
        let healthy = self.healthy.get_or_insert(passed);
        self.streak = if passed == *healthy { 0 } else { self.streak + 1 };
        let threshold = if passed {
            healthy_threshold
        } else {
            unhealthy_threshold
        };
        if self.streak >= threshold {
            *healthy = passed;
            self.streak = 0;
        }
        *healthy
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn range(text: &str) -> PoolRange {
        text.parse().unwrap()
    }

    #[test]
    fn ranges_are_parsed() {
        let inputs = [
            "192.0.2.7",
            "192.0.2.10 - 192.0.2.20",
            "192.0.2.0/29",
            "192.0.2.4/31",
            "2001:db8::/64",
            "192.0.2.1/24",
            "192.0.2.9-192.0.2.8",
            "192.0.2.1-2001:db8::1",
            "192.0.2.1-9",
        ];
        let lines = inputs.map(|text| match text.parse::<PoolRange>() {
            Ok(range) => format!("{range}: {}\n", range.size()),
            Err(error) => format!("{error}\n"),
        });
        expect![[r"
            192.0.2.7: 1
            192.0.2.10-192.0.2.20: 11
            192.0.2.1-192.0.2.6: 6
            192.0.2.4-192.0.2.5: 2
            2001:db8::1-2001:db8::ffff:ffff:ffff:ffff: 4294967295
            `192.0.2.1/24` is not the first address of its block, which is 192.0.2.0/24
            the range `192.0.2.9-192.0.2.8` ends before it starts
            `192.0.2.1-2001:db8::1` is not an address range
            `192.0.2.1-9` is not an address range
        "]]
        .assert_eq(&lines.concat());
    }

    #[test]
    fn reserved_addresses_are_recognized() {
        for text in [
            "127.0.0.1",
            "0.0.0.0/0",
            "223.0.0.1-224.0.0.1",
            "::1",
            "fe80::1",
            "ff02::1",
        ] {
            assert!(range(text).is_reserved(), "{text}");
        }
        for text in ["192.0.2.0/24", "10.0.0.0/8", "2001:db8::/32", "fd00::/8"] {
            assert!(!range(text).is_reserved(), "{text}");
        }
    }

    #[test]
    fn the_lowest_free_address_is_allocated_until_none_is_left() {
        let range = range("192.0.2.255-192.0.3.1");
        let mut taken = BTreeSet::new();
        for expected in ["192.0.2.255", "192.0.3.0", "192.0.3.1"] {
            let address = range.first_free(&taken).unwrap();
            assert_eq!(address.to_string(), expected);
            taken.insert(address);
        }
        assert_eq!(range.first_free(&taken), None);
    }

    #[test]
    fn health_changes_after_consecutive_results() {
        // Maps check results to the state after each. `+` is passed or healthy; `-` is failed or unhealthy.
        // It takes two passes to become healthy, and three failures to become unhealthy.
        let trace = |results: &str| -> String {
            let mut tracker = HealthTracker::default();
            let states = results.chars().map(|result| tracker.record(result == '+', 2, 3));
            states.map(|healthy| if healthy { '+' } else { '-' }).collect()
        };
        assert_eq!(trace("+--+---+-++"), "++++++----+");
        assert_eq!(trace("-++"), "--+");
    }
}
