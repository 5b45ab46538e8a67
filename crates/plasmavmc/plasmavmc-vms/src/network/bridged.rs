//! Validation and address assignment for ports on bridged networks. A project must never be able to take the
//! address of another host on the LAN.
//!
//! A port is one NIC. A bridged network connects ports to a physical LAN. Its *grants* are the static address
//! ranges and trunk VLANs that an administrator has allowed. Only a *trusted* project may have a trunk, or an
//! *unfiltered* port, which is exempt from filtering. A port's *allowed addresses* are those that the guest
//! may use besides its own.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::bridged_port::Grants;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_store::network::bridge::BRIDGES;
use plasmavmc_store::records::{Port, VmBridge, VmNetwork};
use plasmavmc_store::{WriteSet, unchanged};

use super::lookup;
use crate::Scope;
use crate::error::invalid;

/// Looks up a bridged network that is offered to the project. Also returns a guard that fails if the bridges
/// change.
pub async fn find_offered(scope: &Scope<'_>, name: &str) -> Result<Option<(VmNetwork, WriteSet)>, ApiError> {
    let bridges = scope.store.bridges().await?;
    let mut networks = bridges.value.networks.iter();
    let matching = networks
        .find(|(candidate, bridge)| candidate.as_str() == name && bridge.is_offered_to(scope.project.id));
    let Some((name, bridge)) = matching else {
        return Ok(None);
    };
    let guard = WriteSet::from_guards(vec![unchanged(BRIDGES, bridges.revision)]);
    Ok(Some((bridge.to_vm_network(name), guard)))
}

fn dhcp_assigned_error() -> ApiError {
    invalid("the LAN's DHCP server assigns the addresses of this bridged network")
        .hint("reserve one on that server, or choose single addresses from a static range")
}

/// Returns the error for an address that is in none of the network's static ranges.
fn not_static_error(address: std::net::IpAddr, grants: &Grants, network: &str) -> ApiError {
    let ranges = grants
        .static_ranges
        .iter()
        .filter(|range| range.is_ipv4() == address.is_ipv4());
    let ranges = Vec::from_iter(ranges.map(ToString::to_string)).join(", ");
    // Without any static IPv4 range, the LAN's DHCP server owns all IPv4 addresses.
    let error = if ranges.is_empty() && address.is_ipv4() {
        dhcp_assigned_error()
    } else {
        invalid(format!(
            "{address} is not a static address of bridged network `{network}`"
        ))
    };
    error.hint(if ranges.is_empty() {
        format!("ask an administrator for `hearth bridge update {network} --static-range RANGE`")
    } else {
        format!("choose one from {ranges}; an IPv6 address must not have the form of EUI-64")
    })
}

/// Checks a port's static addresses, trunk VLANs and unfiltered mode against its network's current grants.
/// Returns a guard that fails if the grants change.
///
/// `before` is the port before a change, or `None` for a new port. Only the settings that the change adds are
/// checked, so that a withdrawn grant does not block unrelated changes. The node enforces the grants too.
pub(crate) async fn check_grants(
    scope: &Scope<'_>,
    port: &Port,
    before: Option<&Port>,
) -> Result<WriteSet, ApiError> {
    let requested = &port.options.bridged;
    let previous = before
        .map(|port| port.options.bridged.clone())
        .unwrap_or_default();
    let mut new_addresses = port.static_addresses();
    if let Some(before) = before {
        let old_addresses = before.static_addresses();
        new_addresses.retain(|address| !old_addresses.contains(address));
    }
    let new_vlans = &requested.trunk_vlans - &previous.trunk_vlans;
    let becomes_unfiltered = requested.unfiltered && !previous.unfiltered;
    let needs_trust = becomes_unfiltered || !new_vlans.is_empty();
    if new_addresses.is_empty() && !needs_trust {
        return Ok(WriteSet::default());
    }

    let bridges = scope.store.bridges().await?;
    let bridged_network = match &port.network {
        Some(network) if network.options.bridge.is_some() => {
            bridges.value.networks.get_key_value(&network.name)
        }
        _ => None,
    };
    let Some((name, bridge)) = bridged_network else {
        return Err(invalid(
            "only a bridged NIC can have a chosen IPv6 address or a trunk, or be unfiltered",
        )
        .hint("name a network from `hearth bridge list`"));
    };

    let grants = &bridge.settings.grants;
    let project = &scope.project;
    if !bridge.is_offered_to(project.id) {
        return Err(lookup::network_not_found(name.as_str(), &project.name));
    }
    if let Some(address) = new_addresses
        .into_iter()
        .find(|address| !grants.is_static(*address))
    {
        return Err(not_static_error(address, grants, name.as_str()));
    }
    if needs_trust && !bridge.settings.trusted_projects.contains(&project.id) {
        let message = format!(
            "project `{}` may not have unfiltered or trunk NICs on `{name}`",
            project.name
        );
        return Err(ApiError::new(ErrorKind::PermissionDenied, message).hint(format!(
            "a cluster administrator can allow them with `hearth bridge update {name} --trust-project {}`",
            project.name
        )));
    }
    if let Some(vlan) = new_vlans.difference(&grants.trunk_vlans).next() {
        return Err(invalid(format!(
            "bridged network `{name}` does not offer VLAN {vlan} to trunks"
        ))
        .hint(format!(
            "a cluster administrator can offer it with `hearth bridge update {name} --trunk-vlan IDS`"
        )));
    }
    Ok(WriteSet::from_guards(vec![unchanged(BRIDGES, bridges.revision)]))
}

/// Checks the port's user-specified IP and MAC addresses against the bridge.
pub(crate) fn check_addresses(port: &Port, bridge: &VmBridge) -> Result<(), ApiError> {
    let options = &port.options;
    // `is_bridged` recognizes the MAC addresses that Hearth generates for bridged ports.
    let has_custom_mac = options.mac.is_some_and(|mac| !mac.is_bridged())
        || options.allowed.iter().any(|allowed| allowed.mac.is_some());
    if has_custom_mac && !bridge.custom_macs {
        return Err(
            invalid("this bridged network does not allow chosen MAC addresses").hint(
                "a cluster administrator can allow them with `hearth bridge update NAME --custom-macs true`",
            ),
        );
    }

    // Virtual IPs are the allowed addresses that are not ranges.
    let has_allowed_range = port.virtual_ips().count() < options.allowed.len();
    if let Some(range) = &bridge.addresses {
        // Hearth assigns the addresses of this network, from `range`.
        let is_outside = has_allowed_range
            || port.virtual_ips().any(|address| !range.contains(address))
            || (options.fixed_address && !range.contains(port.address));
        if is_outside {
            return Err(
                invalid("an address of the NIC is outside the range of its bridged network")
                    .hint(format!("choose single addresses from {}", range.range())),
            );
        }
    } else {
        // The LAN's DHCP server assigns them, so a user may choose only a static address.
        let claims_dhcp_address = options.fixed_address && !options.bridged.static_ipv4;
        if has_allowed_range || claims_dhcp_address {
            return Err(dhcp_assigned_error());
        }
    }

    if port.virtual_ips().any(|address| address == port.address) {
        return Err(invalid(format!("{} is the NIC's own address", port.address))
            .hint("omit it from the allowed addresses"));
    }
    Ok(())
}

/// Assigns a MAC address to a port that has none, and an IP address unless the LAN's DHCP server assigns it.
/// `taken` are addresses to avoid besides the claimed ones.
pub(crate) async fn assign(
    scope: &Scope<'_>,
    port: &mut Port,
    bridge: &VmBridge,
    mut taken: std::collections::BTreeSet<std::net::Ipv4Addr>,
) -> Result<(), ApiError> {
    port.options
        .mac
        .get_or_insert_with(|| MacAddress::bridged(rand::random()));
    if port.address.is_unspecified()
        && let Some(range) = &bridge.addresses
    {
        taken.extend(scope.store.taken_addresses(port.network_number()).await?);
        taken.extend(port.virtual_ips());
        port.address = range.choose(&taken, rand::random()).ok_or_else(|| {
            ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("no free address is left in {}", range.range()),
            )
            .hint("delete unused VMs, or ask a cluster administrator to extend the range")
        })?;
    }
    Ok(())
}
