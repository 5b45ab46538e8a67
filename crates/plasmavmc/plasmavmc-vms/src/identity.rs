//! Restores the identity that was saved with a VM's disks, such as its addresses and disk serial numbers,
//! after a restore or rollback.

use std::net::Ipv4Addr;

use hearth_service::error::ApiError;
use plasmavmc_core::NetworkMode;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_store::identity::{Identity, SavedNic, serial};
use plasmavmc_store::port::Port;
use plasmavmc_store::port_claims::{Claims, claims_of};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, encode, keys, unchanged};

use crate::nic::draft::check_addresses;
use crate::{App, Scope};

/// Applies `identity` to `after`, the next record of an existing VM. Returns the writes that must be
/// committed with that record.
pub async fn restore(
    app: &App,
    scope: &Scope<'_>,
    before: &VmView,
    after: &mut VmRecord,
    identity: &Identity,
) -> Result<WriteSet, ApiError> {
    let old = &before.record.value;
    after.inherit(identity);
    let mut nics = identity.nics.clone();
    // While the VM is active on its node, only secondary NICs can be replaced.
    nics.retain(|nic| nic.index > 0 || before.stays_off());
    restore_nics(app, scope, after, &nics).await?;
    for (old_port, mut port) in old.ports().into_iter().zip(after.ports()) {
        if port != old_port && !before.stays_off() {
            port.options.serial = after.generation;
            after.set_port(port);
            after.nics.retired.push(old_port);
        }
    }
    let claims = scope
        .store
        .claim_updates(old.id, &old.port_claims(), &after.port_claims())
        .await?;
    Ok(claims.and(restore_serials(scope.store, after, identity).await?))
}

/// Restores the saved serial numbers of the VM's volumes, except those that the VM already uses. Returns the
/// updates of the volume records.
pub async fn restore_serials(
    store: &Store,
    vm: &mut VmRecord,
    identity: &Identity,
) -> Result<WriteSet, ApiError> {
    let mut write_set = WriteSet::default();
    let before = vm.clone();
    for volume in &mut vm.volumes {
        let saved = if volume.boot {
            identity.root_serial.as_ref()
        } else {
            identity.serials.get(&volume.name)
        };
        if let Some(saved) = saved.filter(|saved| !before.has_serial(saved))
            && let Some(mut stored) = store.volume(vm.project_id, volume.id).await?
        {
            volume.serial = (*saved != serial(volume.id, None)).then(|| saved.clone());
            stored.value.volume.serial.clone_from(&volume.serial);
            let key = keys::volume(vm.project_id, volume.id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &stored.value)?);
        }
    }
    Ok(write_set)
}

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
        let address = saved
            .address
            .filter(|address| *address != port.address && !port.options.bridged.static_ipv4);
        if let Some(next) = address.and_then(|address| with_address(app, &port, mode, address))
            && is_free(scope, vm, &next).await?
        {
            port = next;
        }
        if port.mac() != saved.mac
            && let Some(next) = with_mac(app, &port, mode, saved.mac)
            && is_free(scope, vm, &next).await?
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

async fn is_free(scope: &Scope<'_>, vm: &VmRecord, port: &Port) -> Result<bool, ApiError> {
    let claims = claims_of(vm.project_id, vm.id, std::slice::from_ref(port));
    Ok(scope
        .store
        .claim_changes(vm.id, &Claims::new(), &claims)
        .await?
        .is_ok())
}
