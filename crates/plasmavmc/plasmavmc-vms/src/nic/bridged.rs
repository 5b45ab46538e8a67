//! Ports on bridged networks. A project must not be able to take the address of one of the LAN's own hosts.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::nic::MacAddress;
use plasmavmc_store::bridge::{BRIDGES, VmBridge};
use plasmavmc_store::port::Port;
use plasmavmc_store::records::VmNetwork;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::unchanged;

use crate::Scope;
use crate::vm::invalid;

/// The bridged network of this name, if it is offered to the project, with the guard that it stays as it is.
pub async fn offered(scope: &Scope<'_>, name: &str) -> Result<Option<(VmNetwork, WriteSet)>, ApiError> {
    let bridges = scope.store.bridges().await?;
    let mut networks = bridges.value.networks.iter();
    let found =
        networks.find(|(known, bridge)| known.as_str() == name && bridge.is_offered_to(scope.project.id));
    let guard = WriteSet {
        guards: vec![unchanged(BRIDGES, bridges.revision)],
        writes: Vec::new(),
    };
    Ok(found.map(|(name, bridge)| (bridge.of_vm(name), guard)))
}

/// Checks the addresses that a user has chosen.
pub(super) fn check(port: &Port, bridge: &VmBridge) -> Result<(), ApiError> {
    let options = &port.options;
    let has_custom_mac = options.mac.is_some_and(|mac| !mac.is_bridged())
        || options.allowed.iter().any(|allowed| allowed.mac.is_some());
    if has_custom_mac && !bridge.custom_macs {
        return Err(
            invalid("this bridged network does not allow chosen MAC addresses").hint(
                "a cluster administrator can allow them with `hearth bridge update NAME --custom-macs true`",
            ),
        );
    }
    let allowed = options.allowed.iter().map(|allowed| allowed.range.single());
    let mut chosen = allowed.chain(options.fixed_address.then_some(Some(port.address)));
    match &bridge.addresses {
        None if chosen.next().is_some() => Err(invalid("the LAN's DHCP server assigns the addresses of this bridged network")
            .hint("omit the address and the allowed addresses, and reserve one for the NIC's MAC address on that server")),
        Some(range) if !chosen.all(|address| address.is_some_and(|address| range.contains(address))) => {
            Err(invalid("an address of the NIC is outside the range of its bridged network")
                .hint(format!("choose single addresses from {}", range.range())))
        }
        _ if port.virtual_ips().any(|address| address == port.address) => {
            Err(invalid(format!("{} is the NIC's own address", port.address)).hint("omit it from the allowed addresses"))
        }
        _ => Ok(()),
    }
}

/// Gives a port a MAC address, and an address unless the LAN assigns it.
pub(super) async fn assign(scope: &Scope<'_>, port: &mut Port, bridge: &VmBridge) -> Result<(), ApiError> {
    port.options
        .mac
        .get_or_insert_with(|| MacAddress::bridged(rand::random()));
    if let Some(range) = bridge
        .addresses
        .as_ref()
        .filter(|_| port.address.is_unspecified())
    {
        let mut taken = scope.store.taken_addresses(port.network_number()).await?;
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
