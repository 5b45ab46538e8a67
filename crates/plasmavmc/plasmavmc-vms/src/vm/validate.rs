//! Validates VM requests.

use hearth_service::error::ApiError;
use plasmavmc_client::hardware::{BootDevice, Firmware, MAX_CDROM_DRIVES};
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_client::update::VmUpdate;
use plasmavmc_core::device::MAX_DEVICES;
use plasmavmc_core::nic::MAX_PLUGGED_DEVICES;
use plasmavmc_core::{Hypervisor, Limits, RawRequest, VmRequest, validate};
use plasmavmc_store::records::VmRecord;

use super::root_disk::RootDisk;
use super::settings::MAX_STOP_TIMEOUT_S;
use crate::App;
use crate::error::{invalid, validation_error};

const MAX_DESCRIPTION_BYTES: usize = 8 << 10;
const MAX_START_ORDER: u32 = 9999;
const MAX_START_DELAY_S: u32 = 3600;
/// OVMF does not start with less memory than this.
const MIN_UEFI_MEMORY_BYTES: u64 = 128 << 20;

/// Together with the address space that QEMU reserves, this fits into QEMU's default of 40 physical address
/// bits.
const MAX_HOTPLUG_MEMORY_BYTES: u64 = 512 << 30;
const MAX_NAME_BYTES: usize = 64;

/// Validates a creation request.
pub(crate) fn creation(app: &App, request: &VmConfig, root: &RootDisk) -> Result<VmRequest, ApiError> {
    let restart = request.restart.unwrap_or_default();
    check_restart_policy(request.ha, restart)?;
    let valid = validate(&raw_request(request, root.min_size_bytes), &app.config().limits())
        .map_err(|error| validation_error(&error))?;
    check_settings(&request.settings, &valid)?;
    Ok(valid)
}

/// Validates `vm` with the changes of `request` by the rules for a new VM. The stored SSH keys and user data
/// are not validated again, because older releases accepted more.
pub(crate) fn update(app: &App, vm: &VmRecord, request: &VmUpdate) -> Result<VmRequest, ApiError> {
    let mut raw = raw_request(&vm.config(), 0);
    raw.name = request.name.clone().unwrap_or(raw.name);
    raw.vcpus = request.vcpus.unwrap_or(raw.vcpus);
    raw.memory_bytes = request.memory_bytes.unwrap_or(raw.memory_bytes);
    raw.ssh_keys = request.ssh_keys.clone().unwrap_or_default();
    raw.user_data = request.user_data.clone().unwrap_or_default();
    raw.features.clear();
    let vm_request = validate(&raw, &app.config().limits()).map_err(|error| validation_error(&error))?;
    check_restart_policy(vm.ha, vm.restart)?;
    check_settings(&vm.settings, &vm_request)?;
    Ok(vm_request)
}

pub(crate) fn check_restart_policy(ha: bool, restart: RestartPolicy) -> Result<(), ApiError> {
    if ha && restart == RestartPolicy::Never {
        return Err(
            invalid("a VM with the restart policy `never` cannot be highly available")
                .hint("omit one of the two options"),
        );
    }
    Ok(())
}

pub(crate) fn raw_request(request: &VmConfig, image_disk_bytes: u64) -> RawRequest {
    RawRequest {
        name: request.name.clone(),
        vcpus: request.vcpus,
        memory_bytes: request.memory_bytes,
        disk_bytes: request.disk_bytes,
        image_disk_bytes,
        ssh_keys: request.ssh_keys.clone(),
        user_data: request.user_data.clone(),
        node_selector: request.node_selector.clone(),
        network_mode: request.network_mode.clone(),
        hypervisor: request.hypervisor.clone(),
        architecture: request.architecture.clone(),
        features: request.features.clone(),
        one_cell: request.one_numa_cell,
        groups: request.groups.clone(),
    }
}

/// Validates the settings, both on their own and against the VM's hypervisor and size.
pub(crate) fn check_settings(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    check_hardware(settings, vm)?;
    check_hotplug_limits(settings, vm)?;
    check_platform_names(settings, &vm.hypervisor)?;
    for (name, value, min, max) in [
        ("start_order", settings.start_order, 0, MAX_START_ORDER),
        ("start_delay_s", settings.start_delay_s, 0, MAX_START_DELAY_S),
        (
            "shutdown_timeout_s",
            settings.shutdown_timeout_s,
            1,
            MAX_STOP_TIMEOUT_S,
        ),
    ] {
        if let Some(value) = value.filter(|value| !(min..=max).contains(value)) {
            return Err(invalid(format!("invalid `{name}` of {value}")).hint(format!("use {min} to {max}")));
        }
    }
    Ok(())
}

pub(crate) fn description(text: &str) -> Result<(), ApiError> {
    if text.len() > MAX_DESCRIPTION_BYTES || text.contains(|c: char| c.is_control() && !"\t\r\n".contains(c))
    {
        return Err(invalid("invalid description")
            .hint("use at most 8 KiB of text, without control characters other than tabs and line breaks"));
    }
    Ok(())
}

/// Checks that the hardware settings are consistent and that the VM's hypervisor supports them.
pub(crate) fn check_hardware(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    if settings.has_custom_hardware() && vm.hypervisor != Hypervisor::KVM {
        let message = format!(
            "a VM on {} cannot have UEFI, a TPM, CD-ROM drives, a boot order, Windows, devices other than virtio, or cloud-init turned off",
            vm.hypervisor.as_str()
        );
        return Err(invalid(message).hint("use the hypervisor `kvm`, or omit those settings"));
    }
    if settings.has_secure_boot() && settings.firmware == Some(Firmware::Bios) {
        return Err(invalid("Secure Boot needs the firmware `uefi`, not `bios`")
            .hint("give `--firmware uefi` or `--secure-boot=false`"));
    }
    if settings.has_uefi() && vm.resources.memory_bytes < MIN_UEFI_MEMORY_BYTES {
        let message = format!(
            "a VM with UEFI needs at least {} MiB of memory",
            MIN_UEFI_MEMORY_BYTES >> 20
        );
        return Err(invalid(message).hint("give it more with `--memory`"));
    }
    if settings.volume_buses.len() > MAX_PLUGGED_DEVICES || settings.devices.len() > MAX_DEVICES {
        return Err(invalid(format!(
            "a VM has at most {MAX_PLUGGED_DEVICES} volume buses and {MAX_DEVICES} passthrough devices"
        )));
    }
    let drives = settings.cdrom_drives.unwrap_or(0);
    if drives > MAX_CDROM_DRIVES {
        return Err(invalid(format!(
            "a VM has at most {MAX_CDROM_DRIVES} CD-ROM drives, not {drives}"
        )));
    }
    match settings.boot_order[..] {
        [BootDevice::Cdrom] if drives == 0 => Err(invalid(
            "the boot order is `cdrom`, but the VM has no CD-ROM drive",
        )
        .hint("add `disk` to the boot order, or give the VM a CD")),
        [] | [_] => Ok(()),
        [first, second] if first != second => Ok(()),
        _ => Err(invalid("the boot order names a device twice").hint("give for example `disk,cdrom`")),
    }
}

/// Validates the hot-plug limits. A limit below the VM's current size is valid and allows no growth.
pub(crate) fn check_hotplug_limits(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    let vcpus = settings.max_vcpus;
    let memory = settings.max_memory_bytes;
    if (vcpus.is_some() || memory.is_some()) && vm.hypervisor != Hypervisor::KVM {
        let message = format!("{} cannot hot-plug CPUs or memory", vm.hypervisor.as_str());
        return Err(invalid(message).hint("omit the limits, or use the hypervisor `kvm`"));
    }
    let upper_bound = Limits::default().max_vcpus;
    if let Some(vcpus) = vcpus.filter(|vcpus| !(1..=upper_bound).contains(vcpus)) {
        return Err(invalid(format!("invalid hot-plug limit of {vcpus} CPUs"))
            .hint(format!("use 1 to {upper_bound}")));
    }
    if let Some(bytes) =
        memory.filter(|bytes| *bytes > MAX_HOTPLUG_MEMORY_BYTES || !bytes.is_multiple_of(1 << 20))
    {
        return Err(
            invalid(format!("invalid hot-plug limit of {bytes} bytes of memory"))
                .hint("use a whole number of MiB, at most 512 GiB"),
        );
    }
    Ok(())
}

/// Checks the syntax of the CPU model and machine type. The scheduler checks whether a node supports them.
pub(crate) fn check_platform_names(settings: &VmSettings, hypervisor: &Hypervisor) -> Result<(), ApiError> {
    let kind = hypervisor.as_str();
    let names = [
        (
            "CPU model",
            &settings.cpu_model,
            matches!(kind, "kvm" | "microvm"),
        ),
        ("machine type", &settings.machine_type, kind == "kvm"),
    ];
    for (label, name, supported) in names {
        let Some(name) = name else { continue };
        let has_valid_chars = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !has_valid_chars || !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            let message = format!(
                "invalid {label}: a name has 1 to {MAX_NAME_BYTES} letters, digits, `-`, `_` and `.`"
            );
            return Err(invalid(message).hint("`hearth node show` lists the names that a node has"));
        }
        if !supported {
            return Err(
                invalid(format!("the hypervisor `{kind}` has no choice of {label}"))
                    .hint("use the hypervisor `kvm`"),
            );
        }
    }
    Ok(())
}
