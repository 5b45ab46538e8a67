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
        if let Some(address) = saved.address
            && address != port.address
            && !port.options.bridged.static_ipv4
            && let Some(next) = with_address(app, &port, mode, address)
            && scope.store.can_claim_port(vm, &next).await?
        {
            port = next;
        }
        if port.mac() != saved.mac
            && let Some(next) = with_mac(app, &port, mode, saved.mac)
            && scope.store.can_claim_port(vm, &next).await?
        {
            port = next;
        }
        vm.set_port(port);
    }
    Ok(())
}

/// Returns a copy of `port` with `address`, or `None` if the port cannot have that address.
fn with_address(app: &App, port: &Port, mode: NetworkMode, address: Ipv4Addr) -> Option<Port> {
    let mut next = Port {
        address,
        ..port.clone()
    };
    if mode == NetworkMode::User {
        return app
            .config()
            .user_network
            .is_guest_address(address)
            .then_some(next);
    }
    // Validate the address as if the user had requested it explicitly.
    next.options.fixed_address = true;
    check_addresses(app, &next).ok()?;
    next.options.fixed_address = port.options.fixed_address;
    if port.options.ipv6.is_some() {
        next.derive_ipv6(app.config().routed_network6);
    }
    Some(next)
}

/// Returns a copy of `port` with `mac`, or `None` if the port cannot have that MAC address.
///
/// A guest identifies its NIC by the MAC address, so the MAC address is restored even if the IP address that
/// it was derived from is not. This causes no conflict, because each routed NIC is alone on its link.
fn with_mac(app: &App, port: &Port, mode: NetworkMode, mac: MacAddress) -> Option<Port> {
    let mut next = port.clone();
    next.options.mac = Some(mac).filter(|mac| *mac != MacAddress::derived(port.address));
    let is_allowed = mode == NetworkMode::Routed && (port.bridge().is_none() || !mac.is_reserved());
    (is_allowed && check_addresses(app, &next).is_ok()).then_some(next)
}
