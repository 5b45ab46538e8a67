//! The default size, firmware and devices of a new VM.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::hardware::{DiskBus, Firmware, GuestOs, ImageDefaults, MAX_CDROM_DRIVES, NicModel};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::Hypervisor;

use super::microvm;
use crate::lookup::find_volume;
use crate::{App, image};

/// Default memory of a VM that is created with a CD. It is enough for the installers of the common Linux
/// distributions.
const INSTALLER_MEMORY_BYTES: u64 = 2 << 30;

/// Returns the hardware that Windows 11 requires, with devices for which its installer has drivers.
fn windows_preset() -> ImageDefaults {
    let mut preset = ImageDefaults::default();
    preset.vcpus = Some(2);
    preset.memory_bytes = Some(4 << 30);
    preset.settings.firmware = Some(Firmware::Uefi);
    preset.settings.secure_boot = Some(true);
    preset.settings.tpm = Some(true);
    preset.settings.disk_bus = Some(DiskBus::Sata);
    preset.settings.nic_model = Some(NicModel::E1000);
    preset
}

/// Fills in the unset fields of a user's request, first from the image's defaults and then from the preset of
/// the operating system.
///
/// This is not called for clones and restored VMs, which keep the hardware that their operating system was
/// installed on.
pub async fn with_defaults(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: VmConfig,
) -> Result<VmConfig, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.create", project)?;

    // A missing volume or image is not an error here, because the VM's creation reports it.
    let mut image_defaults = ImageDefaults::default();
    if let Some(name) = &request.boot_volume {
        let volume = match find_volume(&scope, name).await {
            Ok(volume) => Some(volume),
            Err(error) if error.kind == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        // A boot volume gets the hardware settings of its image, unless another image has taken that name.
        if let Some(origin) = volume.and_then(|volume| volume.value.image)
            && let Some(image) = image::resolve(&scope, origin.name.as_str()).await?
            && image.value.id == origin.id
        {
            image_defaults.settings = image.value.defaults.settings;
        }
    }
    if let Some(name) = boot_image(&request)
        && let Some(image) = image::resolve(&scope, name).await?
    {
        image_defaults = image.value.defaults;
    }

    let mut request = request;
    microvm::apply_defaults(&mut request, &image_defaults)?;
    let request = apply_defaults(request, &image_defaults);
    let mut mounts = request.container.iter().flat_map(|container| &container.mounts);
    if mounts.any(|mount| mount.volume.is_some()) {
        app.authorize_in_project(ctx, "vmc.volume.attach", project)?;
    }
    if request.data_disks.is_some() {
        // Data disks are volumes that can be detached and outlive the VM, so they need the permission to
        // create volumes.
        app.authorize_in_project(ctx, "vmc.volume.create", project)?;
    }
    Ok(request)
}

/// Returns the name of the image that the VM first boots: its disk's image or, for an empty disk, its first
/// CD.
fn boot_image(request: &VmConfig) -> Option<&str> {
    if !request.image.is_empty() {
        return Some(request.image.as_str());
    }
    if let Some(container) = &request.container {
        return Some(container.image.as_str());
    }
    if request.boot_volume.is_some() {
        return None;
    }
    request.cdroms.first().map(String::as_str)
}

/// Fills in the unset fields of `request`. Each step sets only the fields that are still unset.
fn apply_defaults(mut request: VmConfig, image_defaults: &ImageDefaults) -> VmConfig {
    // Only KVM, which is also meant by an empty name, runs firmware. The other hypervisors boot a kernel
    // directly, regardless of the firmware that the image expects.
    let has_firmware = ["", Hypervisor::KVM.as_str()].contains(&request.hypervisor.as_str());
    if has_firmware {
        request.settings.inherit_hardware(&image_defaults.settings);
        request
            .data_disks
            .get_or_insert_with(|| image_defaults.data_disks.clone());
    }
    if request.data_disks.as_ref().is_some_and(Vec::is_empty) {
        request.data_disks = None;
    }

    let is_windows = request.settings.os == Some(GuestOs::Windows);
    let mut preset = ImageDefaults::default();
    if is_windows {
        preset = windows_preset();
    } else if !request.cdroms.is_empty() {
        preset.memory_bytes = Some(INSTALLER_MEMORY_BYTES);
    }
    request.settings.inherit_hardware(&preset.settings);
    if is_windows || !request.cdroms.is_empty() {
        // Drives cannot be hot-plugged, and an installer may ask for a CD with drivers.
        request.settings.cdrom_drives.get_or_insert(MAX_CDROM_DRIVES);
    }

    // The flags `default_vcpus` and `default_memory` mark the sizes that the user left out.
    if request.default_vcpus {
        request.default_vcpus = false;
        request.vcpus = image_defaults.vcpus.or(preset.vcpus).unwrap_or(request.vcpus);
    }
    if request.default_memory {
        request.default_memory = false;
        let memory_bytes = image_defaults.memory_bytes.or(preset.memory_bytes);
        request.memory_bytes = memory_bytes.unwrap_or(request.memory_bytes);
    }
    request
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns `[vCPUs, memory in MiB, settings]` for a request and the defaults of its image.
    fn resolved_hardware(mut request: Value, image: Value) -> Value {
        request["name"] = "a".into();
        let mut config: VmConfig = serde_json::from_value(request.clone()).unwrap();
        config.default_vcpus = request.get("vcpus").is_none();
        config.default_memory = request.get("memory_bytes").is_none();
        let config = apply_defaults(config, &serde_json::from_value(image).unwrap());
        json!([config.vcpus, config.memory_bytes >> 20, config.settings])
    }

    #[test]
    fn request_overrides_image_defaults_which_override_the_preset() {
        // Without any defaults, a VM has 1 vCPU and 256 MiB.
        assert_eq!(resolved_hardware(json!({}), json!({})), json!([1, 256, {}]));

        let appliance = json!({ "vcpus": 4, "memory_bytes": 1 << 30, "settings": { "firmware": "uefi", "secure_boot": true } });
        // The request's vCPUs win, and the rest comes from the image.
        assert_eq!(
            resolved_hardware(json!({ "vcpus": 1 }), appliance.clone()),
            json!([1, 1024, { "firmware": "uefi", "secure_boot": true }])
        );
        // A request for BIOS also drops the image's Secure Boot.
        assert_eq!(
            resolved_hardware(json!({ "settings": { "firmware": "bios" } }), appliance.clone()),
            json!([4, 1024, { "firmware": "bios" }])
        );
        // Firecracker runs no firmware, so only the sizes come from the image.
        assert_eq!(
            resolved_hardware(json!({ "hypervisor": "firecracker" }), appliance),
            json!([4, 1024, {}])
        );

        // Windows gets the preset, except for the firmware settings that its image specifies.
        let expected_windows = |mut settings: Value| {
            for (name, value) in [("os", "windows"), ("disk_bus", "sata"), ("nic_model", "e1000")] {
                settings[name] = value.into();
            }
            settings["cdrom_drives"] = 2.into();
            json!([2, 4096, settings])
        };
        assert_eq!(
            resolved_hardware(json!({ "settings": { "os": "windows" } }), json!({})),
            expected_windows(json!({ "firmware": "uefi", "secure_boot": true, "tpm": true }))
        );
        assert_eq!(
            resolved_hardware(
                json!({}),
                json!({ "settings": { "os": "windows", "firmware": "bios", "tpm": false } })
            ),
            expected_windows(json!({ "firmware": "bios", "tpm": false }))
        );
    }
}
