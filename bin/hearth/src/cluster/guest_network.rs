//! Rejects a guest address range that overlaps a network which this host already has a route to.

use std::net::Ipv4Addr;

use anyhow::Result;
use hearth_node::NodeSpec;
use hearth_types::ErrorKind;
use ipnet::Ipv4Net;

use crate::failure::fail;

/// The host's end of each guest interface has a name with this prefix.
const GUEST_INTERFACE_PREFIX: &str = "hv";
/// A network wider than this is taken for a default route, never for a subnet.
const MIN_SUBNET_PREFIX_LEN: u8 = 8;

#[derive(Debug)]
struct Route<'a> {
    interface: &'a str,
    network: Ipv4Net,
    has_gateway: bool,
}

/// Checks the guest range of a node that is being created.
pub(crate) fn check(spec: &NodeSpec) -> Result<()> {
    // Only an agent that runs as root adds routes.
    if !spec.runs("agent") || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let table = std::fs::read_to_string("/proc/self/net/route").unwrap_or_default();
    let host_routes = parse_routes(&table);
    let guest_range = spec.networks.routed;
    let Some(route) = find_conflict(&host_routes, guest_range, is_attached_subnet) else {
        return Ok(());
    };
    let hint = if spec.joined {
        "the range is the same on all nodes; give this machine's network other addresses".to_owned()
    } else {
        let free = find_free_range(&host_routes);
        let free = free.map_or_else(|| "CIDR".to_owned(), |free| free.to_string());
        format!("choose another with `hearth up --guest-network {free}`")
    };
    let message = format!(
        "the guests' range {guest_range} overlaps {} on `{}`",
        route.network, route.interface
    );
    Err(fail(ErrorKind::FailedPrecondition, message, hint))
}

/// Returns a private /16 that conflicts with no route, to suggest in place of the default 10.77.0.0/16.
fn find_free_range(routes: &[Route<'_>]) -> Option<Ipv4Net> {
    let in_10 = (78..=99).map(|octet| Ipv4Addr::new(10, octet, 0, 0));
    let in_172 = (20..=31).map(|octet| Ipv4Addr::new(172, octet, 0, 0));
    in_10
        .chain(in_172)
        .map(|address| Ipv4Net::new_assert(address, 16))
        .find(|range| find_conflict(routes, *range, is_attached_subnet).is_none())
}

/// Returns whether the route's interface has an address in the route's network.
fn is_attached_subnet(route: &Route<'_>) -> bool {
    let mut addresses = nix::ifaddrs::getifaddrs().into_iter().flatten();
    addresses.any(|entry| {
        let address = entry
            .address
            .and_then(|address| Some(address.as_sockaddr_in()?.ip()));
        entry.interface_name == route.interface
            && address.is_some_and(|address| route.network.contains(&address))
    })
}

/// Parses the contents of `/proc/net/route`.
fn parse_routes(table: &str) -> Vec<Route<'_>> {
    // The kernel prints an address's four bytes as one native-endian integer.
    let address = |hex| Some(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?.to_ne_bytes()));
    let routes = table.lines().filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [interface, destination, gateway, _, _, _, _, mask, ..] = columns[..] else {
            return None;
        };
        Some(Route {
            interface,
            network: Ipv4Net::with_netmask(address(destination)?, address(mask)?).ok()?,
            has_gateway: !address(gateway)?.is_unspecified(),
        })
    });
    routes.collect()
}

/// Returns the first route that conflicts with the guest range.
fn find_conflict<'a>(
    routes: &'a [Route<'a>],
    guest_range: Ipv4Net,
    is_attached: impl Fn(&Route<'_>) -> bool,
) -> Option<&'a Route<'a>> {
    routes.iter().find(|route| {
        let routes_range_elsewhere = route.network == guest_range && route.has_gateway;
        if route.interface.starts_with(GUEST_INTERFACE_PREFIX) {
            // The route leads to a guest of another cluster on this host.
            false
        } else if route.network.contains(&guest_range) && !routes_range_elsewhere {
            // A route that covers the whole range is usually a default route, a summary route or one that an
            // earlier version of Hearth left behind. It conflicts only if it is a directly attached subnet.
            route.network.prefix_len() >= MIN_SUBNET_PREFIX_LEN && is_attached(route)
        } else {
            guest_range.contains(&route.network)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_and_specific_routes_conflict_and_summary_routes_do_not() {
        let guests = "10.77.0.0/16".parse().unwrap();
        for (interface, network, has_gateway, attached, expected) in [
            // Attached subnets inside, equal to and around the range conflict.
            ("eth0", "10.77.0.0/24", false, true, true),
            ("eth0", "10.77.0.0/16", false, true, true),
            ("eth0", "10.0.0.0/8", false, true, true),
            // So do routes that send a part of the range, or exactly the range, to a gateway.
            ("eth0", "10.77.9.0/24", true, false, true),
            ("eth0", "10.77.0.0/16", true, false, true),
            // A route that Hearth left behind.
            ("eth0", "10.77.0.0/16", false, false, false),
            // A subnet beside the range.
            ("eth0", "10.78.0.0/16", false, true, false),
            // A default route and a summary route.
            ("eth0", "0.0.0.0/0", true, true, false),
            ("tun0", "10.0.0.0/8", true, false, false),
            // Another cluster's guest.
            ("hv0123", "10.77.0.2/32", false, false, false),
        ] {
            let routes = [Route {
                interface,
                network: network.parse().unwrap(),
                has_gateway,
            }];
            assert_eq!(
                find_conflict(&routes, guests, |_| attached).is_some(),
                expected,
                "{routes:?}"
            );
        }
    }
}
