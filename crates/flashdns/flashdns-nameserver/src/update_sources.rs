//! The addresses from which a zone accepts dynamic updates.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::model::ZoneOptions;
use crate::network::{Network, NetworkTextError};

/// The zone metadata kind that lists the allowed source networks. Without it, signed updates are accepted
/// from any address.
pub const UPDATE_SOURCES: &str = "ALLOW-DNSUPDATE-FROM";

/// Parses a metadata value as PowerDNS does: host bits are ignored, and a leading `!` denies the network.
/// Returns the network and whether it is allowed.
pub fn parse(value: &str) -> Result<(Network, bool), NetworkTextError> {
    let value = value.trim();
    let is_allowed = !value.starts_with('!');
    let text = value.strip_prefix('!').unwrap_or(value);
    let network = match text.parse::<IpNet>() {
        Ok(with_host_bits) => with_host_bits.trunc().to_string().parse()?,
        Err(_) => text.parse()?,
    };
    Ok((network, is_allowed))
}

/// Returns whether the zone accepts updates from `client`. The longest matching prefix decides, and a denial
/// wins a tie. Invalid values, which older releases stored unchecked, match nothing.
pub fn allows_source(options: &ZoneOptions, client: IpAddr) -> bool {
    let Some(values) = options.metadata.get(UPDATE_SOURCES) else {
        return true;
    };
    let matches = values
        .iter()
        .filter_map(|value| parse(value).ok())
        .filter(|(network, _)| network.contains(client));
    matches
        .max_by_key(|(network, is_allowed)| (network.prefix_len(), !is_allowed))
        .is_some_and(|(_, is_allowed)| is_allowed)
}

#[cfg(test)]
mod guard_tests {
    use super::*;

    #[test]
    fn only_a_zone_without_a_list_admits_every_address() {
        let client: IpAddr = "192.0.2.1".parse().unwrap();
        assert!(allows_source(&ZoneOptions::default(), client));
        for (values, expected) in [
            // An empty list or an invalid value admits nobody, but does not hide a valid value.
            (vec![], false),
            (vec!["the office"], false),
            (vec!["the office", "192.0.2.1"], true),
            (vec!["192.0.2.2"], false),
            (vec!["::/0"], false),
            // Spaces and host bits are ignored.
            (vec![" 192.0.2.9/24 "], true),
            // Denying one network does not allow the others.
            (vec!["!198.51.100.0/24"], false),
            // The longest prefix wins, in any order.
            (vec!["192.0.2.0/24", "!192.0.2.1"], false),
            (vec!["!192.0.2.1", "192.0.2.0/24"], false),
            (vec!["192.0.2.1", "!192.0.2.0/24"], true),
            // A denial wins a tie.
            (vec!["192.0.2.1", "!192.0.2.1"], false),
            (vec!["!192.0.2.1", "192.0.2.1"], false),
        ] {
            let mut options = ZoneOptions::default();
            let stored = values.iter().map(|value| (*value).to_owned()).collect();
            options.metadata.insert(UPDATE_SOURCES.to_owned(), stored);
            assert_eq!(allows_source(&options, client), expected, "{values:?}");
        }
    }
}
