//! Sets of client addresses, written as networks.

use std::collections::HashSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

pub(super) const ALL_IPV4: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0));
/// An address that only a list which admits the public has.
pub(super) const STRANGER: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32));
const ALL_IPV6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0));

/// A union of networks. They keep the order in which they were added, and may overlap.
#[derive(Clone, Debug, Default)]
pub(super) struct Networks(Vec<IpNet>);

/// Appends to `rest` the largest networks in `network` that overlap none of `holes`.
fn add_remainder(network: IpNet, holes: &[IpNet], rest: &mut Vec<IpNet>) {
    if holes.iter().any(|hole| hole.contains(&network)) {
        return;
    }
    let inner_holes = Vec::from_iter(holes.iter().copied().filter(|hole| network.contains(hole)));
    if inner_holes.is_empty() {
        rest.push(network);
        return;
    }
    // The holes are smaller than `network`, so it has two halves.
    for half in network.subnets(network.prefix_len() + 1).into_iter().flatten() {
        add_remainder(half, &inner_holes, rest);
    }
}

impl From<IpNet> for Networks {
    fn from(network: IpNet) -> Self {
        Self(vec![network])
    }
}

impl Networks {
    pub(super) fn everyone() -> Self {
        Self(vec![ALL_IPV4, ALL_IPV6])
    }

    /// Returns the number of networks.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_everyone(&self) -> bool {
        self.contains(&Self::everyone())
    }

    pub(super) fn contains(&self, other: &Self) -> bool {
        other.without(self).is_empty()
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        for &network in &self.0 {
            add_remainder(network, &other.0, &mut rest);
        }
        Self(rest)
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        self.without(&Self::everyone().without(other))
    }

    pub(super) fn distinct(&self) -> Vec<IpNet> {
        let mut seen = HashSet::new();
        self.0
            .iter()
            .copied()
            .filter(|network| seen.insert(*network))
            .collect()
    }

    /// Returns the distinct networks in CIDR form.
    pub(super) fn to_strings(&self) -> Vec<String> {
        self.distinct().iter().map(ToString::to_string).collect()
    }

    /// Returns an address match list that names either these networks or all others, whichever is shorter.
    pub(super) fn to_match_list(&self) -> Vec<String> {
        let others = Self::everyone().without(self).to_strings();
        let mut negated = Vec::from_iter(others.iter().map(|network| format!("!{network}")));
        negated.push("any".to_owned());
        std::cmp::min_by_key(self.to_strings(), negated, Vec::len)
    }
}
