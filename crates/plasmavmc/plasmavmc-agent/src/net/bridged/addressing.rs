//! Reads an interface's addresses and routes from the JSON output of `ip`, and generates the `ip` commands
//! that move them to another interface.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::net::error::NetError;
use crate::net::ip;

/// The arguments of `ip address` and `ip route`, without the device.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Addressing {
    pub(super) addresses: Vec<String>,
    /// Routes without a gateway come first, because they make the gateways of the other routes reachable.
    pub(super) routes: Vec<String>,
    pub(super) gateways: BTreeSet<IpAddr>,
}

/// Formats a JSON value as a command argument, without quotes.
fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Formats some fields of `object` as command options. Each pair in `keys` is a JSON key, and the name of
/// the `ip` option that sets it. Absent fields are skipped, and each option starts with a space.
fn options(object: &Value, keys: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (key, name) in keys {
        if let Some(value) = object.get(key) {
            text += &format!(" {name} {}", unquoted(value));
        }
    }
    text
}

/// What to do with one address or route when the interface's configuration is moved.
#[derive(Debug, PartialEq, Eq)]
enum Move {
    /// Add it to the other interface with these arguments.
    Recreate(String),
    /// Do nothing, because the kernel or the API proxy creates it by itself.
    LeaveToKernel,
    /// It cannot be moved, for this reason.
    Impossible(String),
}

fn plan_address_move(info: &Value) -> Move {
    let local = unquoted(&info["local"]);
    let is_v6 = info["family"] == "inet6";
    let is_dynamic = info["dynamic"] == true;
    // A dynamic /128 comes from DHCPv6. Other dynamic IPv6 addresses come from SLAAC.
    let is_slaac = is_v6 && is_dynamic && info["prefixlen"] != 128;
    let is_v6_link_local = is_v6 && info["scope"] == "link";
    // The API proxy's floating address is never preferred, and follows the node's own address.
    let is_floating = is_dynamic && info["preferred_life_time"] == 0;
    if is_slaac || is_v6_link_local || is_floating {
        return Move::LeaveToKernel;
    }
    if is_dynamic {
        return Move::Impossible(format!(
            "its address {local} comes from a DHCP client, which would stop renewing it"
        ));
    }
    // On a point-to-point link, the key `address` holds the other end.
    let peer = options(info, &[("address", "peer")]);
    let prefix_length = unquoted(&info["prefixlen"]);
    let mut text = format!("{local}{peer}/{prefix_length}");
    text += &options(
        info,
        &[
            ("broadcast", "broadcast"),
            ("scope", "scope"),
            ("metric", "metric"),
        ],
    );
    if info["noprefixroute"] == true {
        text += " noprefixroute";
    }
    if is_v6 {
        // Skip duplicate address detection, so that the address is usable at once.
        text += " nodad";
    }
    Move::Recreate(text)
}

/// `default_prefix` is the destination of a default route in the route's address family.
fn plan_route_move(route: &Value, default_prefix: &str) -> Move {
    const ROUTE_OPTIONS: [(&str, &str); 8] = [
        ("from", "from"),
        ("gateway", "via"),
        ("table", "table"),
        ("protocol", "proto"),
        ("scope", "scope"),
        ("prefsrc", "src"),
        ("metric", "metric"),
        ("pref", "pref"),
    ];
    // The kernel creates these routes by itself, from addresses and from router advertisements.
    if route["protocol"] == "kernel" || route["protocol"] == "ra" {
        return Move::LeaveToKernel;
    }
    let mut text = unquoted(&route["dst"]).replace("default", default_prefix);

    // An attribute that this function does not know would be lost in the move.
    let is_known = |key: &str| {
        ["dst", "dev", "flags", "metrics"].contains(&key)
            || ROUTE_OPTIONS.iter().any(|(known, _)| *known == key)
    };
    let mut keys = route.as_object().into_iter().flat_map(|route| route.keys());
    if let Some(key) = keys.find(|key| !is_known(key)) {
        return Move::Impossible(format!(
            "its route to {text} has the attribute `{key}`, which cannot be moved"
        ));
    }

    text += &options(route, &ROUTE_OPTIONS);
    // `metrics` is a list of objects, such as `[{"mtu": 1400}]`.
    for metrics in array_items(&route["metrics"]).filter_map(Value::as_object) {
        for (name, value) in metrics {
            text += &format!(" {name} {}", unquoted(value));
        }
    }
    if array_items(&route["flags"]).any(|flag| flag == "onlink") {
        text += " onlink";
    }
    Move::Recreate(text)
}

impl Addressing {
    /// Reads a device's addresses and routes. If any of them cannot be moved, the second value gives the
    /// reason.
    pub(super) async fn of(device: &str) -> Result<(Self, Option<String>), NetError> {
        let mut addressing = Self::default();
        let mut unmovable_reason = None;
        for link in ip::list(&format!("ip -j address show dev {device}")).await? {
            for info in array_items(&link["addr_info"]) {
                match plan_address_move(info) {
                    Move::Recreate(arguments) => addressing.addresses.push(arguments),
                    Move::LeaveToKernel => {}
                    Move::Impossible(reason) => unmovable_reason = Some(reason),
                }
            }
        }

        for (family, default_prefix) in [("-4", "0.0.0.0/0"), ("-6", "::/0")] {
            let all_routes = ip::list(&format!("ip -j {family} route show table all")).await?;
            let uses_device = |entry: &&Value| {
                entry["dev"] == device || array_items(&entry["nexthops"]).any(|hop| hop["dev"] == device)
            };
            for entry in all_routes.iter().filter(uses_device) {
                match plan_route_move(entry, default_prefix) {
                    Move::Recreate(arguments) => addressing.routes.push(arguments),
                    Move::LeaveToKernel => {}
                    Move::Impossible(reason) => unmovable_reason = Some(reason),
                }
                if let Ok(gateway) = unquoted(&entry["gateway"]).parse::<IpAddr>() {
                    addressing.gateways.insert(gateway);
                }
            }
        }
        let has_gateway = |route: &String| route.contains(" via ");
        addressing.routes.sort_by_key(has_gateway);
        Ok((addressing, unmovable_reason))
    }

    /// Returns the commands that add the addresses to a device.
    pub(super) fn add_addresses(&self, device: &str) -> String {
        self.addresses
            .iter()
            .map(|entry| format!("address replace {entry} dev {device}\n"))
            .collect()
    }

    /// Returns the commands that add the routes to a device.
    pub(super) fn add_routes(&self, device: &str) -> String {
        // `append` does not replace another device's route to the same destination.
        self.routes
            .iter()
            .map(|entry| format!("route append {entry} dev {device}\n"))
            .collect()
    }

    /// Returns the commands that remove the routes and addresses from a device.
    pub(super) fn remove(&self, device: &str) -> String {
        let routes = self
            .routes
            .iter()
            .rev()
            .map(|entry| format!("route delete {entry} dev {device}\n"));
        let addresses = self
            .addresses
            .iter()
            .rev()
            .map(|entry| format!("address delete {entry} dev {device}\n"));
        routes.chain(addresses).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn refusal(plan: Move) -> String {
        match plan {
            Move::Impossible(reason) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn dhcp_addresses_and_multipath_routes_cannot_be_moved() {
        let leased = json!({"family": "inet", "local": "192.0.2.5", "prefixlen": 24, "dynamic": true});
        assert!(refusal(plan_address_move(&leased)).contains("DHCP client"));
        let slaac = json!({"family": "inet6", "local": "2001:db8::5", "prefixlen": 64, "dynamic": true});
        assert_eq!(plan_address_move(&slaac), Move::LeaveToKernel);
        let floating = json!({"family": "inet", "prefixlen": 32, "dynamic": true, "preferred_life_time": 0});
        assert_eq!(plan_address_move(&floating), Move::LeaveToKernel);
        let multipath = json!({"dst": "default", "nexthops": []});
        let reason = refusal(plan_route_move(&multipath, "::/0"));
        assert!(reason.contains("::/0 has the attribute `nexthops`"));
    }
}
