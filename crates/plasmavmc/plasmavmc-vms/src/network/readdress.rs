//! Gives an existing NIC another network, IP address or MAC address.
//!
//! A NIC keeps its MAC address unless the request names another, because a guest finds the configuration of
//! a NIC by that address.

use std::net::Ipv4Addr;

use hearth_service::error::ApiError;
use plasmavmc_client::nics::NicUpdate;
use plasmavmc_core::NetworkMode;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::{Port, VmRecord};

use super::{draft, lookup};
use crate::error::precondition;
use crate::{App, Scope};

/// Returns `old` with the network and addresses of `request`, and a guard that fails if a new network changes.
/// The caller must check and claim the addresses.
pub(crate) async fn apply(
    app: &App,
    scope: &Scope<'_>,
    vm: &VmRecord,
    old: &Port,
    request: &NicUpdate,
) -> Result<(Port, WriteSet), ApiError> {
    let mut port = old.clone();
    let network_guard = match &request.network {
        Some(name) => join_network(scope, &mut port, name).await?,
        None => WriteSet::default(),
    };
    if let Some(address) = request.address {
        port.address = address;
        port.options.fixed_address = true;
        port.options.bridged.static_ipv4 = port.uses_lan_dhcp();
    }
    // The IPv6 address of a routed NIC follows from its IPv4 address, and may be repeated in the request.
    if request.ipv6_address.is_some() && request.ipv6_address != old.options.ipv6 {
        port.options.bridged.static_ipv6 = request.ipv6_address;
    }
    let mut keeps_mac = true;
    if let Some(text) = &request.mac
        && !text.eq_ignore_ascii_case(&old.mac().to_string())
    {
        keeps_mac = false;
        let chosen = Some(text.as_str()).filter(|text| !text.is_empty());
        port.options.mac = chosen.map(draft::parse_chosen_mac).transpose()?;
    }
    if port.has_same_addresses(old) {
        return Ok((port, network_guard));
    }

    let mode = vm.placement.network_mode;
    if mode == NetworkMode::User {
        let message = format!(
            "VM `{}` uses user-mode networking, which assigns its addresses",
            vm.name
        );
        return Err(precondition(message).hint("run the agents with `network = \"routed\"`"));
    }
    // The LAN's DHCP server has leased the address to the old MAC address.
    if !keeps_mac && port.uses_lan_dhcp() && !port.options.bridged.static_ipv4 {
        port.address = Ipv4Addr::UNSPECIFIED;
    }
    // An address that looks free may be in use on a node that has not reported its VMs yet.
    scope.store.check_all_reported().await?;
    let mut siblings = vm.desired_ports();
    siblings.retain(|sibling| sibling.index != port.index);
    draft::assign_addresses(app, scope, &mut port, &siblings, mode).await?;
    if keeps_mac && port.bridge().is_none() {
        keep_mac(scope, vm, &mut port, old.mac()).await?;
    }
    Ok((port, network_guard))
}

/// Moves a port into the network `name`, where it has no address yet. An empty name is the shared network.
async fn join_network(scope: &Scope<'_>, port: &mut Port, name: &str) -> Result<WriteSet, ApiError> {
    let current_name = port.network.as_ref().map_or("", |network| network.name.as_str());
    if name == current_name {
        return Ok(WriteSet::default());
    }
    let named = Some(name).filter(|name| !name.is_empty());
    let (network, guard) = lookup::network(scope, named).await?.unzip();
    port.network = network;
    port.address = Ipv4Addr::UNSPECIFIED;
    port.options.fixed_address = false;
    // The grants of a bridged network do not carry over to another network.
    port.options.bridged = Default::default();
    // Bridged NICs share a LAN, on which a MAC address that was derived from an IP address is not unique.
    if port.bridge().is_some() {
        port.options.mac.take_if(|mac| mac.is_reserved());
    }
    Ok(guard.unwrap_or_default())
}

/// Gives a routed port the MAC address `mac`, unless another VM has claimed that. The default would follow the
/// new IP address.
async fn keep_mac(
    scope: &Scope<'_>,
    vm: &VmRecord,
    port: &mut Port,
    mac: MacAddress,
) -> Result<(), ApiError> {
    port.options.mac = Some(mac).filter(|mac| *mac != MacAddress::derived(port.address));
    if mac.is_reserved() && !scope.store.can_claim_port(vm, port).await? {
        port.options.mac = None;
    }
    Ok(())
}
