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
    // Only the agent, which runs the guests, adds routes, and only when it runs as root.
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
        let suggestion = match find_free_range(&host_routes) {
            Some(range) => range.to_string(),
            None => "CIDR".to_owned(),
        };
        format!("choose another with `hearth up --guest-network {suggestion}`")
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
    let Ok(mut entries) = nix::ifaddrs::getifaddrs() else {
        return false;
    };
    entries.any(|entry| {
        let ipv4 = entry
            .address
            .as_ref()
            .and_then(|address| address.as_sockaddr_in());
        entry.interface_name == route.interface
            && ipv4.is_some_and(|address| route.network.contains(&address.ip()))
    })
}

/// Parses the contents of `/proc/net/route`.
fn parse_routes(table: &str) -> Vec<Route<'_>> {
    table.lines().filter_map(parse_route).collect()
}

/// Parses one line of the table. Returns `None` for the heading, or for a line that is malformed.
fn parse_route(line: &str) -> Option<Route<'_>> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [
        interface,
        destination,
        gateway,
        _flags,
        _references,
        _uses,
        _metric,
        mask,
        ..,
    ] = columns[..]
    else {
        return None;
    };
    let destination = parse_hex_address(destination)?;
    let mask = parse_hex_address(mask)?;
    let gateway = parse_hex_address(gateway)?;
    Some(Route {
        interface,
        network: Ipv4Net::with_netmask(destination, mask).ok()?,
        has_gateway: !gateway.is_unspecified(),
    })
}

fn parse_hex_address(hex: &str) -> Option<Ipv4Addr> {
    // The kernel prints an address's four bytes as one native-endian integer.
    let integer = u32::from_str_radix(hex, 16).ok()?;
    Some(Ipv4Addr::from(integer.to_ne_bytes()))
}

/// Returns the first route that conflicts with the guest range. `is_attached` is [`is_attached_subnet`],
/// except in tests.
fn find_conflict<'a>(
    routes: &'a [Route<'a>],
    guest_range: Ipv4Net,
    is_attached: impl Fn(&Route<'_>) -> bool,
) -> Option<&'a Route<'a>> {
    routes.iter().find(|route| {
        if route.interface.starts_with(GUEST_INTERFACE_PREFIX) {
            // The route leads to a guest of another cluster on this host.
            return false;
        }
        if route.network == guest_range && route.has_gateway {
            // Exactly this range is in use behind a router.
            return true;
        }
        if route.network.contains(&guest_range) {
            // A route that covers the whole range is usually a default route, a summary route or one that an
            // earlier version of Hearth left behind. It conflicts only if it is a directly attached subnet.
            return route.network.prefix_len() >= MIN_SUBNET_PREFIX_LEN && is_attached(route);
        }
        // A route to a part of the range always conflicts.
        guest_range.contains(&route.network)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How the host reaches a route's network.
    #[derive(Clone, Copy)]
    struct Reach {
        has_gateway: bool,
        /// Whether the route's interface has an address in the network.
        is_attached: bool,
    }

    const ATTACHED: Reach = Reach {
        has_gateway: false,
        is_attached: true,
    };
    const VIA_GATEWAY: Reach = Reach {
        has_gateway: true,
        is_attached: false,
    };
    const ATTACHED_WITH_GATEWAY: Reach = Reach {
        has_gateway: true,
        is_attached: true,
    };
    const INTERFACE_ONLY: Reach = Reach {
        has_gateway: false,
        is_attached: false,
    };

    /// Returns whether such a route conflicts with the guest range 10.77.0.0/16.
    fn conflicts(interface: &str, network: &str, reach: Reach) -> bool {
        let guest_range = "10.77.0.0/16".parse().unwrap();
        let routes = [Route {
            interface,
            network: network.parse().unwrap(),
            has_gateway: reach.has_gateway,
        }];
        find_conflict(&routes, guest_range, |_| reach.is_attached).is_some()
    }

    #[test]
    fn subnets_and_specific_routes_conflict_and_summary_routes_do_not() {
        // Attached subnets inside, equal to and around the range conflict.
        assert!(conflicts("eth0", "10.77.0.0/24", ATTACHED));
        assert!(conflicts("eth0", "10.77.0.0/16", ATTACHED));
        assert!(conflicts("eth0", "10.0.0.0/8", ATTACHED));
        // So do routes that send a part of the range, or exactly the range, to a gateway.
        assert!(conflicts("eth0", "10.77.9.0/24", VIA_GATEWAY));
        assert!(conflicts("eth0", "10.77.0.0/16", VIA_GATEWAY));

        // A route that Hearth left behind.
        assert!(!conflicts("eth0", "10.77.0.0/16", INTERFACE_ONLY));
        // A subnet beside the range.
        assert!(!conflicts("eth0", "10.78.0.0/16", ATTACHED));
        // A default route and a summary route.
        assert!(!conflicts("eth0", "0.0.0.0/0", ATTACHED_WITH_GATEWAY));
        assert!(!conflicts("tun0", "10.0.0.0/8", VIA_GATEWAY));
        // Another cluster's guest.
        assert!(!conflicts("hv0123", "10.77.0.2/32", INTERFACE_ONLY));
    }
}
