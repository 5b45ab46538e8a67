//! The set of client addresses that an ordered list of rules allows.

use std::{net::IpAddr, sync::Arc};

use ipnet::IpNet;

/// The address of a client that has none that a zone could trust. Only rules for all addresses match it.
pub const UNKNOWN_CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

/// A set of addresses, stored as sorted ranges. Tenants write the rules, so a lookup must not take time in
/// proportion to their number.
#[derive(Clone, Debug)]
pub struct AddressSet {
    /// The first address of each range, and whether the set has the range. IPv4 sorts before IPv6.
    ranges: Arc<[(IpAddr, bool)]>,
}

impl AddressSet {
    /// Each rule is a network and whether it is allowed. The first rule that contains an address decides, and
    /// an address in none of them is denied.
    #[must_use]
    pub fn from_rules(rules: &[(IpNet, bool)]) -> Self {
        // The verdict can change only at the edge of a network, and at the start of IPv6.
        let mut starts = vec![IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED)];
        for (network, _) in rules {
            starts.push(network.network());
            starts.extend(next_address(network.broadcast()));
        }
        starts.sort_unstable();

        let is_allowed = |address: IpAddr| {
            let first_match = rules.iter().find(|(network, _)| network.contains(&address));
            first_match.is_some_and(|(_, is_allowed)| *is_allowed)
        };
        let mut ranges: Vec<_> = starts.iter().map(|&start| (start, is_allowed(start))).collect();
        ranges.dedup_by_key(|(_, is_allowed)| *is_allowed);
        Self {
            ranges: ranges.into(),
        }
    }

    /// An IPv4-mapped IPv6 address counts as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let end = self.ranges.partition_point(|(start, _)| *start <= address);
        self.ranges[..end]
            .last()
            .is_some_and(|(_, is_allowed)| *is_allowed)
    }

    /// Whether the set has every address of `network`.
    #[must_use]
    pub fn contains_network(&self, network: IpNet) -> bool {
        let mut denied_ranges = self.ranges.iter().filter(|(_, is_allowed)| !is_allowed);
        self.contains(network.network()) && !denied_ranges.any(|(start, _)| network.contains(start))
    }
}

fn next_address(address: IpAddr) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(v4) => IpAddr::V4(v4.to_bits().checked_add(1)?.into()),
        IpAddr::V6(v6) => IpAddr::V6(v6.to_bits().checked_add(1)?.into()),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Addresses near both ends of both families, so that networks overlap and touch the limits.
    fn address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            (-20..20_i32).prop_map(|bits| IpAddr::V4(bits.cast_unsigned().into())),
            (-20..20_i128).prop_map(|bits| IpAddr::V6(bits.cast_unsigned().into())),
        ]
    }

    fn network() -> impl Strategy<Value = IpNet> {
        (address(), prop_oneof![4 => 0..6_u8, 1 => Just(u8::MAX)]).prop_map(|(address, host_bits)| {
            let prefix_len = IpNet::from(address).prefix_len().saturating_sub(host_bits);
            IpNet::new(address, prefix_len).unwrap().trunc()
        })
    }

    proptest! {
        #[test]
        fn the_first_matching_rule_decides(
            rules in prop::collection::vec((network(), any::<bool>()), 0..8),
            clients in prop::collection::vec(address(), 40),
        ) {
            let set = AddressSet::from_rules(&rules);
            for client in clients {
                let first_match = rules.iter().find(|(network, _)| network.contains(&client));
                prop_assert_eq!(set.contains(client), first_match.is_some_and(|rule| rule.1), "{}", client);
            }
        }
    }

    #[test]
    fn a_network_with_a_hole_is_not_contained() {
        let network = |text: &str| text.parse::<IpNet>().unwrap();
        let set = AddressSet::from_rules(&[(network("10.1.2.3/32"), false), (network("10.0.0.0/8"), true)]);
        let networks = ["10.2.0.0/16", "10.1.0.0/16", "10.0.0.0/7", "11.0.0.0/8"];
        let verdicts = networks.map(|text| set.contains_network(network(text)));
        assert_eq!(verdicts, [true, false, false, false]);
    }

    #[test]
    fn a_mapped_address_counts_as_ipv4() {
        let rules = [
            ("10.0.0.0/8".parse().unwrap(), false),
            ("::/0".parse().unwrap(), true),
        ];
        assert!(!AddressSet::from_rules(&rules).contains("::ffff:10.0.0.1".parse().unwrap()));
    }
}
