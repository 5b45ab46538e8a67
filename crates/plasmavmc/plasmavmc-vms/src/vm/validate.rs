//! Validates a VM's configuration. Each kind of request has one entry point:
//!
//! | request | function |
//! |---|---|
//! | create, import, restore as a new VM, and their dry runs and placement explanations | [`creation`] |
//! | clone | [`clone`] |
//! | update | [`update`] |
//! | rollback, in-place restore, a CD that needs another drive | [`changed_record`] |
//!
//! The SSH keys and user data that a VM already has are never validated again, because older releases
//! accepted more.
//!
//! The checks of NICs, CDs and volumes depend on records that can change, such as free names and addresses.
//! They are part of planning, which is repeated after every conflict.

use std::ops::RangeInclusive;

use hearth_service::error::ApiError;
use hearth_types::Labels;
use plasmavmc_client::hardware::{BootDevice, Firmware, MAX_CDROM_DRIVES};
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_client::update::VmUpdate;
use plasmavmc_core::device::MAX_DEVICES;
use plasmavmc_core::{Hypervisor, Limits, MAX_VOLUMES_OF_VM, RawRequest, VmRequest};
use plasmavmc_store::records::VmRecord;

use super::root_disk::RootDisk;
use super::settings::MAX_STOP_TIMEOUT_S;
use super::{dedicated, disk_list, pci_devices};
use crate::error::{invalid, validation_error};
use crate::placement::platform;
use crate::{App, Scope};

const MIB: u64 = 1 << 20;

const MAX_DESCRIPTION_BYTES: usize = 8 << 10;
pub(super) const MAX_START_ORDER: u32 = 9999;
pub(super) const MAX_START_DELAY_S: u32 = 3600;
/// OVMF does not start with less memory than this.
const MIN_UEFI_MEMORY_BYTES: u64 = 128 << 20;

/// This much memory and the address space that QEMU reserves fit together into QEMU's default of 40 physical
/// address bits.
const MAX_HOTPLUG_MEMORY_BYTES: u64 = 512 << 30;
/// One for each volume, and one for all further volumes.
const MAX_VOLUME_BUSES: usize = MAX_VOLUMES_OF_VM + 1;
const MAX_PLATFORM_NAME_BYTES: usize = 64;

/// A creation request that has passed validation.
pub(super) struct ValidCreation {
    /// The request, with the default CPU model filled in and its aliases resolved.
    pub(super) config: VmConfig,
    /// The parsed name, size and node requirements.
    pub(super) valid: VmRequest,
    pub(super) root: RootDisk,
}

/// Validates a request for a new VM. Its [`description`] is checked separately, because a placement
/// explanation ignores it.
pub(super) async fn creation(
    app: &App,
    scope: &Scope<'_>,
    request: &VmConfig,
) -> Result<ValidCreation, ApiError> {
    let mut config = platform::resolve_request(app, scope.store, request).await?;
    config.disks =
        disk_list::resolve(scope, &request.hypervisor, &request.disks, &mut config.settings).await?;
    pci_devices::take_from_nics(&mut config)?;
    pci_devices::require_support(scope, &config.settings).await?;
    let root = RootDisk::from_request(scope, &config).await?;
    check_restart_policy(config.ha, config.restart.unwrap_or_default())?;
    let raw = RawRequest {
        image_disk_bytes: root.min_size_bytes,
        ssh_keys: config.ssh_keys.clone(),
        user_data: config.user_data.clone(),
        ..raw_request(&config)
    };
    let valid = parse(app, &raw)?;
    check_settings(&config.settings, &valid)?;
    dedicated::admit(app, scope, &config.settings).await?;
    Ok(ValidCreation { config, valid, root })
}

/// Validates the configuration of a clone. Its settings were checked when the source VM got them.
pub(super) fn clone(app: &App, config: &VmConfig) -> Result<VmRequest, ApiError> {
    parse(app, &raw_request(config))
}

/// Validates `vm` with the name, size, placement, guest data and description of `request`. The caller has already
/// applied the request's settings, restart policy and HA flag to `vm`.
pub(super) fn update(app: &App, vm: &VmRecord, request: &VmUpdate) -> Result<VmRequest, ApiError> {
    let mut raw = raw_request(&vm.config());
    raw.name = request.name.clone().unwrap_or(raw.name);
    raw.vcpus = request.vcpus.unwrap_or(raw.vcpus);
    raw.memory_bytes = request.memory_bytes.unwrap_or(raw.memory_bytes);
    raw.groups = request.groups.clone().unwrap_or(raw.groups);
    if let Some(selector) = &request.node_selector {
        raw.node_selector = Labels::try_from(selector.clone())
            .map_err(|error| invalid(format!("invalid `node_selector`: {error}")))?;
    }
    // If the request has no SSH keys or user data, validate empty ones instead of those of the record.
    raw.ssh_keys = request.ssh_keys.clone().unwrap_or_default();
    raw.user_data = request.user_data.clone().unwrap_or_default();
    // The record also lists features that the server has added, so it may exceed the limit for users.
    raw.features.clear();

    if !raw.user_data.is_empty() {
        super::container::check_not_container(vm, "have user data")?;
    }

    let valid = parse(app, &raw)?;
    check_restart_policy(vm.ha, vm.restart)?;
    check_settings(&vm.settings, &valid)?;
    if let Some(text) = &request.description {
        description(text)?;
    }
    Ok(valid)
}

/// Validates a record to which all changes have been applied.
pub(super) fn changed_record(app: &App, vm: &VmRecord) -> Result<(), ApiError> {
    update(app, vm, &VmUpdate::default())?;
    Ok(())
}

/// Checks the name, size, guest data and node requirements against the cluster's limits.
fn parse(app: &App, raw: &RawRequest) -> Result<VmRequest, ApiError> {
    plasmavmc_core::validate(raw, &app.config().limits()).map_err(|error| validation_error(&error))
}

fn check_restart_policy(ha: bool, restart: RestartPolicy) -> Result<(), ApiError> {
    if ha && restart == RestartPolicy::Never {
        return Err(
            invalid("a VM with the restart policy `never` cannot be highly available")
                .hint("omit one of the two options"),
        );
    }
    Ok(())
}

/// Returns the input of [`parse`], without a minimum disk size, SSH keys or user data.
fn raw_request(request: &VmConfig) -> RawRequest {
    RawRequest {
        name: request.name.clone(),
        vcpus: request.vcpus,
        memory_bytes: request.memory_bytes,
        disk_bytes: request.disk_bytes,
        image_disk_bytes: 0,
        ssh_keys: Vec::new(),
        user_data: String::new(),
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
fn check_settings(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    check_hardware(settings, vm)?;
    check_hotplug_limits(settings, vm)?;
    check_platform_names(settings, &vm.hypervisor)?;
    dedicated::check(settings, vm)?;
    pci_devices::check(settings, &vm.hypervisor)?;
    check_range("start_order", settings.start_order, 0..=MAX_START_ORDER)?;
    check_range("start_delay_s", settings.start_delay_s, 0..=MAX_START_DELAY_S)?;
    check_range(
        "shutdown_timeout_s",
        settings.shutdown_timeout_s,
        1..=MAX_STOP_TIMEOUT_S,
    )
}

fn check_range(name: &str, value: Option<u32>, allowed: RangeInclusive<u32>) -> Result<(), ApiError> {
    if let Some(value) = value
        && !allowed.contains(&value)
    {
        let (min, max) = allowed.into_inner();
        return Err(invalid(format!("invalid `{name}` of {value}")).hint(format!("use {min} to {max}")));
    }
    Ok(())
}

pub(super) fn description(text: &str) -> Result<(), ApiError> {
    let is_forbidden = |c: char| c.is_control() && !"\t\r\n".contains(c);
    if text.len() > MAX_DESCRIPTION_BYTES || text.contains(is_forbidden) {
        return Err(invalid("invalid description")
            .hint("use at most 8 KiB of text, without control characters other than tabs and line breaks"));
    }
    Ok(())
}

/// Checks that the hardware settings are consistent and that the VM's hypervisor supports them.
fn check_hardware(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    if settings.has_custom_hardware() && vm.hypervisor != Hypervisor::KVM {
        let message = format!(
            "a VM on {} cannot have UEFI, a TPM, CD-ROM drives, a boot order, Windows, \
             devices other than virtio, or cloud-init turned off",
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
            MIN_UEFI_MEMORY_BYTES / MIB
        );
        return Err(invalid(message).hint("give it more with `--memory`"));
    }
    if settings.volume_buses.len() > MAX_VOLUME_BUSES || settings.devices.len() > MAX_DEVICES {
        return Err(invalid(format!(
            "a VM has at most {MAX_VOLUME_BUSES} volume buses and {MAX_DEVICES} passthrough devices"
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
        // There are only two boot devices, so a longer list also repeats one.
        _ => Err(invalid("the boot order names a device twice").hint("give for example `disk,cdrom`")),
    }
}

/// Validates the hot-plug limits. A limit below the VM's current size is valid and allows no growth.
fn check_hotplug_limits(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    let vcpus = settings.max_vcpus;
    let memory = settings.max_memory_bytes;
    if (vcpus.is_some() || memory.is_some()) && vm.hypervisor != Hypervisor::KVM {
        let message = format!("{} cannot hot-plug CPUs or memory", vm.hypervisor.as_str());
        return Err(invalid(message).hint("omit the limits, or use the hypervisor `kvm`"));
    }
    let upper_bound = Limits::default().max_vcpus;
    if let Some(vcpus) = vcpus
        && !(1..=upper_bound).contains(&vcpus)
    {
        return Err(invalid(format!("invalid hot-plug limit of {vcpus} CPUs"))
            .hint(format!("use 1 to {upper_bound}")));
    }
    if let Some(bytes) = memory
        && (bytes > MAX_HOTPLUG_MEMORY_BYTES || !bytes.is_multiple_of(MIB))
    {
        return Err(
            invalid(format!("invalid hot-plug limit of {bytes} bytes of memory"))
                .hint("use a whole number of MiB, at most 512 GiB"),
        );
    }
    Ok(())
}

/// Checks the syntax of the CPU model and machine type. The scheduler checks whether a node supports them.
fn check_platform_names(settings: &VmSettings, hypervisor: &Hypervisor) -> Result<(), ApiError> {
    let kind = hypervisor.as_str();
    let supports_cpu_model = matches!(kind, "kvm" | "microvm");
    let supports_machine_type = kind == "kvm";
    let names = [
        ("CPU model", &settings.cpu_model, supports_cpu_model),
        ("machine type", &settings.machine_type, supports_machine_type),
    ];
    for (label, name, supported) in names {
        let Some(name) = name else { continue };
        let has_valid_chars = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !has_valid_chars || !(1..=MAX_PLATFORM_NAME_BYTES).contains(&name.len()) {
            let message = format!(
                "invalid {label}: a name has 1 to {MAX_PLATFORM_NAME_BYTES} letters, digits, `-`, `_` and `.`"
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
