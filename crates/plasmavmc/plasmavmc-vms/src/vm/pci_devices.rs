//! Validates a VM's chipset and the cards of its NICs.

use std::collections::BTreeSet;

use feature_tables::tables::plasmavmc::CHIPSETS_AND_NIC_DEVICES;
use hearth_service::error::ApiError;
use plasmavmc_client::nic_device::NicDevice;
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_core::Hypervisor;
use plasmavmc_core::nic::MAX_NICS;
use plasmavmc_core::pci::{Chipset, I440FX_FIRST_NIC_SLOT, PciAddress};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::config::chipset;

use crate::Scope;
use crate::error::invalid;
use crate::network::draft::indexed_nics;

/// Copies the models, PCI addresses and boot indexes of a new VM's NICs into its settings, where they are stored.
pub(super) fn take_from_nics(config: &mut VmConfig) -> Result<(), ApiError> {
    for (index, request) in indexed_nics(config)? {
        let device = request.applied_to(config.settings.nic_device(index));
        if device != config.settings.nic_device(index) {
            config.settings.set_nic_device(device);
        }
    }
    Ok(())
}

fn is_used(settings: &VmSettings) -> bool {
    settings.chipset.is_some() || !settings.nic_devices.is_empty()
}

/// Fails if the settings need a feature level that the cluster has not reached.
pub(super) async fn require_support(scope: &Scope<'_>, settings: &VmSettings) -> Result<(), ApiError> {
    if is_used(settings) {
        scope.require(&CHIPSETS_AND_NIC_DEVICES).await?;
    }
    Ok(())
}

pub(super) fn check(settings: &VmSettings, hypervisor: &Hypervisor) -> Result<(), ApiError> {
    if is_used(settings) && *hypervisor != Hypervisor::KVM {
        let message = format!(
            "a VM on {} has no choice of chipset, or of a NIC's model, PCI address or boot index",
            hypervisor.as_str()
        );
        return Err(invalid(message).hint("use the hypervisor `kvm`, or omit those settings"));
    }
    check_chipset(settings)?;
    check_nic_devices(chipset(settings), &settings.nic_devices)
}

/// Fails if the NIC `index` gets an address that another NIC has by default, which would be moved and renamed.
pub(super) fn check_displaces_no_nic(old: &VmRecord, new: &VmRecord, index: u8) -> Result<(), ApiError> {
    let address_in = |vm: &VmRecord, index| {
        vm.settings
            .nic_device(index)
            .pci_address?
            .parse::<PciAddress>()
            .ok()
    };
    let new_address = address_in(new, index).filter(|address| Some(*address) != address_in(old, index));
    let Some(address) = new_address.filter(|_| new.settings.is_i440fx()) else {
        return Ok(());
    };
    let has_it_by_default =
        |other: &u8| address.slot == I440FX_FIRST_NIC_SLOT + other && address_in(new, *other).is_none();
    let mut indexes = new.ports().into_iter().map(|port| port.index);
    match indexes.find(has_it_by_default) {
        Some(other) => Err(invalid(format!("NIC {other} is at {address} by default"))
            .hint(format!("choose another address, or give NIC {other} one first"))),
        None => Ok(()),
    }
}

fn check_chipset(settings: &VmSettings) -> Result<(), ApiError> {
    let chipset = chipset(settings);
    if let Some(name) = &settings.machine_type
        && !chipset.has_machine_type(name)
    {
        let message = format!(
            "the machine type `{name}` does not have the VM's chipset {}",
            chipset.name()
        );
        return Err(
            invalid(message).hint("give both `--chipset` and `--machine-type`, which may be `latest`")
        );
    }
    if settings.is_i440fx() && settings.has_secure_boot() {
        return Err(invalid("Secure Boot needs the chipset `q35`, not `i440fx`")
            .hint("give `--chipset q35` or `--secure-boot=false`"));
    }
    if settings.is_i440fx() && !settings.devices.is_empty() {
        return Err(
            invalid("passthrough devices need the chipset `q35`, not `i440fx`")
                .hint("give `--chipset q35`, or no devices"),
        );
    }
    Ok(())
}

fn check_nic_devices(chipset: Chipset, devices: &[NicDevice]) -> Result<(), ApiError> {
    let mut indexes = BTreeSet::new();
    let mut addresses = Vec::new();
    for device in devices {
        let index = device.index;
        if index >= MAX_NICS || !indexes.insert(index) {
            return Err(
                invalid(format!("`nic_devices` has an invalid or repeated index {index}")).hint(format!(
                    "give at most one entry for each of 0 to {}",
                    MAX_NICS - 1
                )),
            );
        }
        if device.boot_index == Some(0) {
            return Err(invalid(format!("invalid boot index 0 of NIC {index}")).hint("use 1 to 255"));
        }
        let Some(text) = &device.pci_address else { continue };
        let checked = text.parse::<PciAddress>().and_then(|address| {
            chipset.check_nic_address(address, &addresses)?;
            Ok(address)
        });
        addresses.push(checked.map_err(|error| {
            invalid(format!("invalid PCI address of NIC {index}: {error}")).hint(format!(
                "choose another, or remove it with `hearth vm nic update VM {index} --pci-address ''`"
            ))
        })?);
    }
    Ok(())
}
