//! Networks and server addresses, as written in the configuration and in the API.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use ipnet::IpNet;

/// Default port of a name server.
pub(crate) const DNS_PORT: u16 = 53;

/// A network in CIDR notation (`192.0.2.0/24`, `2001:db8::/32`), or a single address. IPv4-mapped IPv6 addresses count as IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

/// A string that is not a network, or has host bits set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a network such as 192.0.2.0/24 or 2001:db8::/32")]
pub struct NetworkTextError(String);

impl FromStr for Network {
    type Err = NetworkTextError;

    fn from_str(text: &str) -> Result<Self, NetworkTextError> {
        let invalid = || NetworkTextError(text.to_owned());
        // The address is parsed separately, because `IpNet`'s parser accepts leading zeros in octets, which
        // other programs read as octal.
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        let address = address.parse::<IpAddr>().map_err(|_| invalid())?.to_canonical();
        let network = match prefix {
            Some(prefix) => {
                let prefix_len: u8 = prefix.parse().map_err(|_| invalid())?;
                IpNet::new(address, prefix_len).map_err(|_| invalid())?
            }
            None => IpNet::from(address),
        };
        let has_host_bits = network.trunc() != network;
        if has_host_bits {
            return Err(invalid());
        }
        Ok(Self(network))
    }
}

impl TryFrom<String> for Network {
    type Error = NetworkTextError;

    fn try_from(text: String) -> Result<Self, NetworkTextError> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

impl From<Network> for IpNet {
    fn from(network: Network) -> Self {
        network.0
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Network {
    pub(crate) fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

/// Reads `192.0.2.1`, `192.0.2.1:53`, `2001:db8::1` or `[2001:db8::1]:53`.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    match text.parse::<IpAddr>() {
        Ok(address) => Some(SocketAddr::new(address, DNS_PORT)),
        Err(_) => text.parse().ok(),
    }
}

/// Whether a listener on `wildcard` also receives what is sent to `specific`.
pub(crate) fn covers(wildcard: SocketAddr, specific: SocketAddr) -> bool {
    wildcard.ip().is_unspecified()
        && !specific.ip().is_unspecified()
        && wildcard.port() != 0
        && wildcard.port() == specific.port()
        && wildcard.is_ipv4() == specific.is_ipv4()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_parse_and_match_addresses() {
        for (network, inside, outside) in [
            ("192.0.2.0/24", "192.0.2.255", "192.0.3.0"),
            ("192.0.2.1", "192.0.2.1", "192.0.2.2"),
            ("0.0.0.0/0", "203.0.113.9", "2001:db8::1"),
            ("2001:db8::/32", "2001:db8:ffff::", "2001:db9::"),
            ("::/0", "2001:db8::", "192.0.2.1"),
            ("127.0.0.0/8", "::ffff:127.0.0.1", "::1"),
        ] {
            let network: Network = network.parse().unwrap();
            assert!(network.contains(inside.parse().unwrap()), "{network} {inside}");
            assert!(!network.contains(outside.parse().unwrap()), "{network} {outside}");
            assert_eq!(network.to_string().parse::<Network>().unwrap(), network);
        }
        for text in ["", "192.0.2.1/24", "192.0.2.0/33", "x", "::1/129", "1.2.3.4/-1"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
