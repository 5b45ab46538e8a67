//! Gives a restored VM the IP and MAC addresses that were saved with its disks.

use std::net::Ipv4Addr;

use hearth_service::error::ApiError;
use plasmavmc_core::NetworkMode;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_store::records::{Port, VmRecord};
use plasmavmc_store::vm::identity::SavedNic;

use super::draft::check_addresses;
use crate::{App, Scope};

/// Assigns the saved IP and MAC addresses to the VM's ports where they are still free. The caller must claim
/// them.
pub async fn restore_nics(
    app: &App,
    scope: &Scope<'_>,
    vm: &mut VmRecord,
    saved: &[SavedNic],
) -> Result<(), ApiError> {
    let mode = vm.placement.network_mode;
    for mut port in vm.ports() {
        let Some(saved) = saved.iter().find(|saved| saved.matches(&port)) else {
            continue;
        };
        // A port with a static address on a bridged network keeps that address.
        if let Some(address) = saved.address
            && address != port.address
            && !port.options.bridged.static_ipv4
            && !vm.addresses_beside(&port).contains(&address)
            && let Some(candidate) = with_address(app, &port, mode, address)
            && scope.store.can_claim_port(vm, &candidate).await?
        {
            port = candidate;
        }
        if port.mac() != saved.mac
            && let Some(candidate) = with_mac(app, &port, mode, saved.mac)
            && scope.store.can_claim_port(vm, &candidate).await?
        {
            port = candidate;
        }
        vm.set_port(port);
    }
    Ok(())
}

/// Returns a copy of `port` with `address`, or `None` if the port cannot have that address.
fn with_address(app: &App, port: &Port, mode: NetworkMode, address: Ipv4Addr) -> Option<Port> {
    let mut candidate = Port {
        address,
        ..port.clone()
    };
    if mode == NetworkMode::User {
        let is_valid = app.config().user_network.is_guest_address(address);
        return is_valid.then_some(candidate);
    }

    // `check_addresses` validates only an address that the user has chosen, so set that flag for the check.
    candidate.options.fixed_address = true;
    check_addresses(app, &candidate).ok()?;
    candidate.options.fixed_address = port.options.fixed_address;
    if port.options.ipv6.is_some() {
        candidate.derive_ipv6(app.config().routed_network6);
    }
    Some(candidate)
}

/// Returns a copy of `port` with `mac`, or `None` if the port cannot have that MAC address.
///
/// A port's default MAC address is derived from its IP address. The saved MAC address is restored even if the
/// saved IP address is not, because a guest identifies its NIC by it. Another VM may then have the same MAC
/// address. That causes no conflict, because each routed NIC is alone on its link.
fn with_mac(app: &App, port: &Port, mode: NetworkMode, mac: MacAddress) -> Option<Port> {
    // Bridged ports share a LAN, so they must not have an address from the range of the derived ones.
    let is_derived_on_bridge = port.bridge().is_some() && mac.is_reserved();
    if mode != NetworkMode::Routed || is_derived_on_bridge {
        return None;
    }

    let mut candidate = port.clone();
    let is_default = mac == MacAddress::derived(port.address);
    candidate.options.mac = if is_default { None } else { Some(mac) };
    check_addresses(app, &candidate).ok()?;
    Some(candidate)
}
