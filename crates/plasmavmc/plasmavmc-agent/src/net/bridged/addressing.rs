//! Reads an interface's addresses and routes, and generates the `ip` commands that move them to another
//! interface.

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
fn argument(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns ` NAME VALUE` for each `(JSON key, NAME)` pair whose key is present in the object.
fn options(object: &Value, keys: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (key, name) in keys {
        if let Some(value) = object.get(key) {
            text += &format!(" {name} {}", argument(value));
        }
    }
    text
}

/// Converts an address from the JSON output of `ip` to command arguments. Returns `None` if the kernel
/// creates the address by itself, and an error with the reason if it cannot be moved.
fn address_arguments(info: &Value) -> Result<Option<String>, String> {
    let local = argument(&info["local"]);
    let is_v6 = info["family"] == "inet6";
    // A dynamic /128 comes from DHCPv6. Other dynamic IPv6 addresses come from SLAAC.
    let is_autoconfigured = is_v6 && info["dynamic"] == true && info["prefixlen"] != 128;
    if is_autoconfigured || (is_v6 && info["scope"] == "link") {
        return Ok(None);
    }
    if info["dynamic"] == true {
        return Err(format!(
            "its address {local} comes from a DHCP client, which would stop renewing it"
        ));
    }
    let peer = options(info, &[("address", "peer")]);
    let prefix_length = argument(&info["prefixlen"]);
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
    Ok(Some(text))
}

/// Like [`address_arguments`], but for a route. `default_prefix` is the prefix of the family's default route.
fn route_arguments(route: &Value, default_prefix: &str) -> Result<Option<String>, String> {
    const OPTIONS: [(&str, &str); 8] = [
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
        return Ok(None);
    }
    let mut text = argument(&route["dst"]).replace("default", default_prefix);

    // An attribute that this function does not know would be lost in the move.
    let is_known = |key: &str| {
        ["dst", "dev", "flags", "metrics"].contains(&key) || OPTIONS.iter().any(|(known, _)| *known == key)
    };
    let mut keys = route.as_object().into_iter().flat_map(|route| route.keys());
    if let Some(key) = keys.find(|key| !is_known(key)) {
        return Err(format!(
            "its route to {text} has the attribute `{key}`, which cannot be moved"
        ));
    }

    text += &options(route, &OPTIONS);
    for (name, value) in items(&route["metrics"]).filter_map(Value::as_object).flatten() {
        text += &format!(" {name} {}", argument(value));
    }
    if items(&route["flags"]).any(|flag| flag == "onlink") {
        text += " onlink";
    }
    Ok(Some(text))
}

impl Addressing {
    /// Reads a device's addresses and routes. If any of them cannot be moved, the second value gives the
    /// reason.
    pub(super) async fn of(device: &str) -> Result<(Self, Option<String>), NetError> {
        let mut addressing = Self::default();
        let mut unmovable_reason = None;
        for link in ip::list(&format!("ip -j address show dev {device}")).await? {
            for info in items(&link["addr_info"]) {
                match address_arguments(info) {
                    Ok(Some(address)) => addressing.addresses.push(address),
                    Ok(None) => {}
                    Err(reason) => unmovable_reason = Some(reason),
                }
            }
        }

        for (family, default_prefix) in [("-4", "0.0.0.0/0"), ("-6", "::/0")] {
            let all_routes = ip::list(&format!("ip -j {family} route show table all")).await?;
            let uses_device = |entry: &&Value| {
                entry["dev"] == device || items(&entry["nexthops"]).any(|hop| hop["dev"] == device)
            };
            for entry in all_routes.iter().filter(uses_device) {
                match route_arguments(entry, default_prefix) {
                    Ok(Some(route)) => addressing.routes.push(route),
                    Ok(None) => {}
                    Err(reason) => unmovable_reason = Some(reason),
                }
                if let Ok(gateway) = argument(&entry["gateway"]).parse::<IpAddr>() {
                    addressing.gateways.insert(gateway);
                }
            }
        }
        addressing.routes.sort_by_key(|route| route.contains(" via "));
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

    #[test]
    fn dhcp_addresses_and_multipath_routes_cannot_be_moved() {
        let leased = json!({"family": "inet", "local": "192.0.2.5", "prefixlen": 24, "dynamic": true});
        assert!(address_arguments(&leased).unwrap_err().contains("DHCP client"));
        let slaac = json!({"family": "inet6", "local": "2001:db8::5", "prefixlen": 64, "dynamic": true});
        assert_eq!(address_arguments(&slaac), Ok(None));
        let multipath = json!({"dst": "default", "nexthops": []});
        assert!(
            route_arguments(&multipath, "::/0")
                .unwrap_err()
                .contains("::/0 has the attribute `nexthops`")
        );
    }
}
