//! Converts `allow-transfer`, `notify`, `also-notify` and `server` statements to zone options.

use anyhow::{Result, bail};
use flashdns_client::zones::{MAX_LIST_ENTRIES, MAX_PEER_KEYS, ZoneUpdate};
use ipnet::IpNet;

use super::access::Acl;
use super::scope::Zone;
use super::servers::{self, Server};
use super::views::Clients;

/// Sets who may transfer the zone. If that is unknown, a new zone denies all transfers, and an existing zone
/// keeps its transfer options. `is_open_by_default` says what an absent `allow-transfer` means.
pub(super) fn set_access(
    zone: Zone<'_>,
    clients: &Clients<'_>,
    is_open_by_default: bool,
    options: &mut ZoneUpdate,
    notes: &mut Vec<String>,
) {
    let is_absent = zone.setting("allow-transfer").is_none();
    let default = (is_absent && is_open_by_default).then(Acl::everyone);
    let Some(acl) = Acl::of_zone(zone, "allow-transfer", notes).or(default) else {
        let advice = "nobody may transfer it until you list its secondaries with `hearth dns zone update`";
        notes.push(if is_absent {
            format!("{advice}; without allow-transfer, BIND before 9.20 admits everyone, and so does --open-transfers")
        } else {
            advice.to_owned()
        });
        return;
    };

    // FlashDNS itself limits a primary zone to the clients of its view. A secondary zone has no view.
    let networks = if zone.is_primary() {
        acl.networks.clone()
    } else {
        acl.networks.intersection(&clients.networks(None))
    };
    let networks = networks.distinct().into_iter();
    let entries = networks.map(|network| (network, network.to_string())).collect();
    options.allow_transfer = Some(keep_largest(entries, MAX_LIST_ENTRIES, notes));

    let mut keys = Vec::new();
    let mut peer_keys = Vec::new();
    for (key, networks) in clients.admitted_keys(&acl) {
        if networks.is_everyone() {
            keys.push(key);
        } else {
            let networks = networks.distinct().into_iter();
            peer_keys.extend(networks.map(|network| (network, format!("{network}={key}"))));
        }
    }
    options.transfer_keys = Some(keys);
    options.transfer_peer_keys = Some(keep_largest(peer_keys, MAX_PEER_KEYS, notes));
}

/// Returns the texts of at most `limit` entries, and prefers those of large networks. Excluding one IPv6 host from a
/// list takes up to 128 networks, and the smallest of them hold only that host's neighbours.
fn keep_largest(mut entries: Vec<(IpNet, String)>, limit: usize, notes: &mut Vec<String>) -> Vec<String> {
    if entries.len() > limit {
        entries.sort_by_key(|(network, _)| network.prefix_len());
        notes.push(format!(
            "allow-transfer amounts to {} networks, and only the {limit} largest are imported; check that \
             `hearth dns zone show` lists your secondaries",
            entries.len()
        ));
        entries.truncate(limit);
    }
    entries.into_iter().map(|(_, text)| text).collect()
}

/// Which servers get a NOTIFY.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recipients {
    Nobody,
    /// Those in `also-notify`.
    Listed,
    /// Those, and the servers in the zone's NS records.
    ListedAndNameservers,
}

fn recipients(zone: Zone<'_>) -> Result<Recipients> {
    // BIND's default is `yes`.
    let setting = zone.setting("notify").map_or("yes", |notify| notify.word(1));
    Ok(match setting.to_lowercase().as_str() {
        "yes" | "true" | "1" => Recipients::ListedAndNameservers,
        "primary-only" | "master-only" if zone.is_primary() => Recipients::ListedAndNameservers,
        "explicit" => Recipients::Listed,
        "no" | "false" | "0" | "primary-only" | "master-only" => Recipients::Nobody,
        _ => bail!("`notify` has the unknown value `{setting}`"),
    })
}

fn also_notify(zone: Zone<'_>, notes: &mut Vec<String>) -> Vec<Server> {
    let Some(list) = zone.setting("also-notify") else {
        return Vec::new();
    };
    servers::read_list(zone.scope, list, notes).unwrap_or_else(|error| {
        notes.push(format!("not imported: also-notify, because {error}"));
        Vec::new()
    })
}

/// Sets who gets a NOTIFY, and with which key.
pub(super) fn set_notify(zone: Zone<'_>, options: &mut ZoneUpdate, notes: &mut Vec<String>) -> Result<()> {
    let recipients = recipients(zone)?;
    let targets = match recipients {
        Recipients::Nobody => Vec::new(),
        _ => also_notify(zone, notes),
    };
    // The addresses of the name servers may change or lie in other zones, so every peer's key is kept.
    let notifies_nameservers = recipients == Recipients::ListedAndNameservers;
    let mut peers = if notifies_nameservers {
        servers::peer_keys(zone.scope)?
    } else {
        Vec::new()
    };

    let mut addresses = Vec::new();
    for (index, target) in targets.iter().enumerate() {
        let host = target.address.ip();
        let key_so_far = servers::closest(&peers, host).and_then(Option::as_ref);
        if key_so_far != target.key.as_ref() {
            let is_host_repeated = targets[..index].iter().any(|other| other.address.ip() == host);
            if is_host_repeated {
                notes.push(format!(
                    "not imported: {} in also-notify, because its address is already listed with another key",
                    target.address
                ));
                continue;
            }
            peers.retain(|(network, _)| *network != IpNet::from(host));
            peers.push((host.into(), target.key.clone()));
        }
        addresses.push(target.address.to_string());
    }

    let format_peer =
        |(network, key): (IpNet, Option<String>)| format!("{network}={}", key.unwrap_or_default());
    options.notify = Some(addresses);
    options.notify_nameservers = Some(notifies_nameservers);
    options.notify_peer_keys = Some(peers.into_iter().map(format_peer).collect());
    // BIND has no key for all targets of a zone. An empty name removes the one of an existing zone.
    options.notify_key = Some(String::new());
    Ok(())
}
