//! Validates and applies the options in a VM's list of disks, and checks the number of its volumes.

use std::ops::RangeInclusive;

use feature_tables::tables::plasmavmc::DISK_LISTS;
use hearth_service::error::ApiError;
use plasmavmc_client::disks::DiskOptions;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::{BASIC_VOLUMES_OF_VM, Hypervisor, MAX_VOLUMES_OF_VM, VolumeRequestError};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::disk_list::stored_options;
use plasmavmc_store::vm::identity::new_generation_id;
use uuid::Uuid;

use crate::Scope;
use crate::error::{invalid, precondition, volume_error};

/// Below these limits, a guest's requests time out, and QEMU's monitor waits for them.
pub(super) const MIN_IOPS: u32 = 10;
pub(super) const BYTES_PER_SECOND_RANGE: RangeInclusive<u64> = 1 << 20..=1 << 40;

/// Validates `requested`, and moves their buses into `settings`. Returns the options to store.
pub(super) async fn resolve(
    scope: &Scope<'_>,
    hypervisor_name: &str,
    requested: &[DiskOptions],
    settings: &mut VmSettings,
) -> Result<Vec<DiskOptions>, ApiError> {
    if requested.len() > 1 + MAX_VOLUMES_OF_VM {
        return Err(
            invalid(format!("a VM has at most {} disks", 1 + MAX_VOLUMES_OF_VM))
                .hint("give `disks` one entry for each disk"),
        );
    }
    for (position, options) in requested.iter().enumerate() {
        check_options(options).map_err(|reason| invalid(format!("invalid `disks[{position}]`: {reason}")))?;
        if let Some(bus) = options.bus {
            settings.set_bus_of_disk(position, bus);
        }
    }
    let options = stored_options(requested.iter().copied());
    if !options.is_empty() {
        require_support(scope, hypervisor_name, "a boot index or limits for a disk").await?;
    }
    Ok(options)
}

fn check_options(options: &DiskOptions) -> Result<(), String> {
    if options.boot_index == Some(0) {
        return Err("use a boot index from 1 to 255".to_owned());
    }
    if options.max_iops.is_some_and(|iops| iops < MIN_IOPS) {
        return Err(format!("allow at least {MIN_IOPS} operations per second"));
    }
    let bytes_per_second = options.max_bytes_per_second;
    if bytes_per_second.is_some_and(|bytes| !BYTES_PER_SECOND_RANGE.contains(&bytes)) {
        return Err("allow 1 MiB to 1 TiB per second".to_owned());
    }
    Ok(())
}

fn is_kvm(hypervisor_name: &str) -> bool {
    ["", Hypervisor::KVM.as_str()].contains(&hypervisor_name)
}

/// Fails unless the hypervisor and all nodes support the feature described by `wanted`.
pub(super) async fn require_support(
    scope: &Scope<'_>,
    hypervisor_name: &str,
    wanted: &str,
) -> Result<(), ApiError> {
    if !is_kvm(hypervisor_name) {
        let message = format!("a VM on {hypervisor_name:.40} cannot have {wanted}");
        return Err(precondition(message).hint("use the hypervisor `kvm`"));
    }
    scope.require(&DISK_LISTS).await
}

/// Fails unless a VM may have `count` volumes besides its boot volume.
pub async fn check_volume_count(
    scope: &Scope<'_>,
    hypervisor_name: &str,
    count: usize,
) -> Result<(), ApiError> {
    if count > MAX_VOLUMES_OF_VM {
        return Err(volume_error(&VolumeRequestError::TooMany));
    }
    if count > BASIC_VOLUMES_OF_VM {
        let wanted = format!("more than {BASIC_VOLUMES_OF_VM} volumes");
        require_support(scope, hypervisor_name, &wanted).await?;
    }
    Ok(())
}

/// Returns the generation ID for a new VM, if it can have one.
pub(super) async fn first_generation_id(
    scope: &Scope<'_>,
    hypervisor: &Hypervisor,
) -> Result<Option<Uuid>, ApiError> {
    let is_supported = *hypervisor == Hypervisor::KVM && scope.allows(&DISK_LISTS).await?;
    Ok(is_supported.then(new_generation_id))
}

/// Fails if the VM has options for a disk that it lacks. They would apply to the next volume that is attached.
pub(super) fn check_no_surplus_options(vm: &VmRecord) -> Result<(), ApiError> {
    let disk_count = 1 + vm.further_disks().count();
    if vm.disk_options.len() > disk_count {
        let message = format!(
            "`disks` has {} entries, but the VM has {disk_count}",
            vm.disk_options.len()
        );
        return Err(
            invalid(message).hint("give one entry for each disk, in the order of `hearth vm disk list`")
        );
    }
    Ok(())
}
