//! The addresses from which a zone accepts dynamic updates.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::model::ZoneOptions;
use crate::network::{Network, NetworkTextError};

/// The kind of zone metadata that lists them. Without it, a key works from anywhere.
pub const UPDATE_SOURCES: &str = "ALLOW-DNSUPDATE-FROM";

/// Reads a value as PowerDNS does: host bits are ignored, and `!` excludes. Returns the network and whether it is allowed.
pub fn parse(value: &str) -> Result<(Network, bool), NetworkTextError> {
    let value = value.trim();
    let (text, is_allowed) = value
        .strip_prefix('!')
        .map_or((value, true), |rest| (rest, false));
    let text = text
        .parse::<IpNet>()
        .map_or_else(|_| text.to_owned(), |network| network.trunc().to_string());
    Ok((text.parse()?, is_allowed))
}

/// The longest match decides. An invalid value, which older releases stored unchecked, matches nothing.
pub fn admits(options: &ZoneOptions, client: IpAddr) -> bool {
    options.metadata.get(UPDATE_SOURCES).is_none_or(|values| {
        let matches = values
            .iter()
            .filter_map(|value| parse(value).ok())
            .filter(|(network, _)| network.contains(client));
        matches
            .max_by_key(|(network, is_allowed)| (network.prefix_len(), !is_allowed))
            .is_some_and(|(_, is_allowed)| is_allowed)
    })
}
