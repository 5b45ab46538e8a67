//! Address match lists as in BIND, which select the clients of a view or those that may query a zone.

use std::{fmt, str::FromStr};

use flashdns_core::address_set::AddressSet;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::network::Network;

/// An entry of an address match list: a network, `any` or `none`. A leading `!` denies the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MatchRule {
    /// `None` stands for all addresses of both families.
    network: Option<Network>,
    is_allowed: bool,
}

/// A string that is not an entry of an address match list.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0:.100}` is not `any`, `none` or a network such as 192.0.2.0/24, 2001:db8::/32 or !192.0.2.7")]
pub struct MatchRuleError(String);

impl FromStr for MatchRule {
    type Err = MatchRuleError;

    fn from_str(text: &str) -> Result<Self, MatchRuleError> {
        let rule = if text == "none" { "!any" } else { text };
        let network = match rule.strip_prefix('!').unwrap_or(rule) {
            "any" => None,
            network => Some(network.parse().map_err(|_| MatchRuleError(text.to_owned()))?),
        };
        Ok(Self {
            network,
            is_allowed: !rule.starts_with('!'),
        })
    }
}

impl TryFrom<String> for MatchRule {
    type Error = MatchRuleError;

    fn try_from(text: String) -> Result<Self, MatchRuleError> {
        text.parse()
    }
}

impl From<MatchRule> for String {
    fn from(rule: MatchRule) -> Self {
        rule.to_string()
    }
}

impl fmt::Display for MatchRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.network, self.is_allowed) {
            (None, true) => f.write_str("any"),
            (None, false) => f.write_str("none"),
            (Some(network), true) => network.fmt(f),
            (Some(network), false) => write!(f, "!{network}"),
        }
    }
}

/// Returns the addresses that a list allows. The first matching rule decides, and no match denies.
pub(crate) fn allowed_addresses(list: &[MatchRule]) -> AddressSet {
    let mut rules = Vec::new();
    for rule in list {
        match rule.network {
            Some(network) => rules.push((network.into(), rule.is_allowed)),
            None => {
                let everything = [IpNet::V4(Default::default()), IpNet::V6(Default::default())];
                rules.extend(everything.map(|network| (network, rule.is_allowed)));
            }
        }
    }
    AddressSet::from_rules(&rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_match_in_order() {
        for (list, client, expected) in [
            ("any", "2001:db8::1", true),
            ("none any", "192.0.2.1", false),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("!192.0.2.1/32", "192.0.2.2", false),
            ("!192.0.2.1/32 any", "192.0.2.1", false),
            ("!192.0.2.1/32 any", "192.0.2.2", true),
            ("192.0.2.0/24 !192.0.2.1/32", "192.0.2.1", true),
        ] {
            let rules: Vec<MatchRule> = list.split(' ').map(|rule| rule.parse().unwrap()).collect();
            let is_allowed = allowed_addresses(&rules).contains(client.parse().unwrap());
            assert_eq!(is_allowed, expected, "{list}: {client}");
            assert!(rules.iter().map(ToString::to_string).eq(list.split(' ')));
        }
        for text in ["", "!", "!!any", "!none", "localhost", "192.0.2.1/24", "key k"] {
            assert!(text.parse::<MatchRule>().is_err(), "{text}");
        }
    }
}
