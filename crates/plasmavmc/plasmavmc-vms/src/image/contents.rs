//! Fills in an image's record from the inspection of its file: the image kind, the default VM settings and an
//! appliance's data disks.
//!
//! An appliance is an image that was imported with several disks, such as an OVA.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{ImageId, Labels};
use plasmavmc_client::container::ContainerImage;
use plasmavmc_client::hardware::{DataDisk, Firmware, GuestOs, ImageDefaults, ImageKind};
use plasmavmc_client::images::ImageName;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_hub::images::{InspectedDisk, InspectedImage};
use plasmavmc_image::{ContainerConfig, Kind, Requirements};
use plasmavmc_store::Store;
use plasmavmc_store::records::ImageRecord;

use crate::error::invalid;
use crate::vm::create::microvm::MAX_CONTAINER_BYTES;

const MIB: u64 = 1 << 20;

fn defaults_from_requirements(requirements: &Requirements) -> ImageDefaults {
    let mut defaults = ImageDefaults::default();
    defaults.vcpus = requirements.vcpus;
    defaults.memory_bytes = requirements.memory_bytes.map(|bytes| bytes.next_multiple_of(MIB));

    let settings = &mut defaults.settings;
    // For Windows, record disabled features explicitly. An installed system must keep the hardware it was
    // installed on, and must not inherit the preset for new Windows VMs.
    if requirements.windows {
        settings.os = Some(GuestOs::Windows);
        settings.firmware = Some(Firmware::Bios);
        settings.secure_boot = Some(false);
        settings.tpm = Some(false);
    }
    if requirements.uefi {
        settings.firmware = Some(Firmware::Uefi);
    }
    if requirements.secure_boot {
        settings.secure_boot = Some(true);
    }
    if requirements.tpm {
        settings.tpm = Some(true);
    }
    defaults
}

/// Returns the defaults for an image of a VM's root disk: the firmware and devices that its operating system
/// was installed on.
pub(crate) fn defaults_of_vm(settings: &VmSettings) -> ImageDefaults {
    let mut image_defaults = defaults_from_requirements(&Requirements {
        uefi: settings.has_uefi(),
        secure_boot: settings.has_secure_boot(),
        tpm: settings.tpm == Some(true),
        windows: settings.os == Some(GuestOs::Windows),
        ..Requirements::default()
    });
    image_defaults.settings.inherit_hardware(settings);
    image_defaults
}

fn container_image(config: &ContainerConfig) -> Result<ContainerImage, ApiError> {
    let mut image = ContainerImage::default();
    image.entrypoint.clone_from(&config.entrypoint);
    image.command.clone_from(&config.command);
    let variables = config.env.iter().filter_map(|entry| entry.split_once('='));
    image.env = variables
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    image.user.clone_from(&config.user);
    image.working_dir.clone_from(&config.working_dir);
    image.stop_signal.clone_from(&config.stop_signal);
    image.reference.clone_from(&config.reference);
    if serde_json::json!(image).to_string().len() > MAX_CONTAINER_BYTES {
        let message = format!(
            "the image's command and environment exceed {} KiB",
            MAX_CONTAINER_BYTES >> 10
        );
        return Err(invalid(message).hint("build the image with that data in files"));
    }
    Ok(image)
}

/// Completes the record of a new image. Returns the records of its data disks, which are separate images.
pub fn complete_record(
    record: &mut ImageRecord,
    inspected: &InspectedImage,
) -> Result<Vec<ImageRecord>, ApiError> {
    let mut image_defaults = defaults_from_requirements(&inspected.requirements);
    match &inspected.kind {
        Kind::Disk => record.kind = ImageKind::Disk,
        Kind::Iso => record.kind = ImageKind::Iso,
        Kind::HybridIso => record.kind = ImageKind::HybridIso,
        Kind::Container(config) => image_defaults.container = Some(container_image(config)?),
        Kind::Kernel { boot_args } => image_defaults
            .kernel_image
            .get_or_insert_default()
            .boot_args
            .clone_from(boot_args),
    }

    // `dotted_name` is the name as the user wrote it, if it has dots. `name` has hyphens in their place.
    let appliance_name = record
        .dotted_name
        .clone()
        .unwrap_or_else(|| record.name.clone().into());
    let mut disk_records = Vec::new();
    for (index, InspectedDisk { file, size_bytes }) in inspected.data_disks.iter().enumerate() {
        let Some(file) = file else {
            // An empty disk has no file and needs no image.
            image_defaults.data_disks.push(DataDisk::new(None, *size_bytes));
            continue;
        };
        let name = data_disk_name(appliance_name.as_str(), index);
        image_defaults
            .data_disks
            .push(DataDisk::new(Some(name.clone()), *size_bytes));
        let name: ImageName = name.parse().map_err(|_| {
            invalid(format!(
                "the appliance's data disk would be named `{name}`, which is too long"
            ))
            .hint("choose a shorter name with --name")
        })?;
        disk_records.push(ImageRecord {
            id: ImageId::from_uuid(uuid::Uuid::now_v7()),
            name: name.label().clone(),
            format: file.format,
            sha256: file.sha256.clone(),
            size_bytes: file.size_bytes,
            virtual_size_bytes: *size_bytes,
            dotted_name: name.as_str().contains('.').then_some(name),
            warnings: Vec::new(),
            kind: ImageKind::Disk,
            labels: Labels::default(),
            ..record.clone()
        });
    }

    // The record of an image that was made from a VM already has the defaults of that VM.
    if record.defaults.is_empty() {
        record.defaults = image_defaults;
    }
    Ok(disk_records)
}

/// Returns an error if an existing image has the name of one of the data disks.
pub(crate) async fn name_conflict(
    store: &Store,
    data_disks: &[ImageRecord],
) -> Result<Option<ApiError>, ApiError> {
    for disk in data_disks {
        if store.image_by_name(disk.project, &disk.name).await?.is_some() {
            let message = format!(
                "the appliance's data disk needs the name `{}`, but an image has it",
                disk.name
            );
            let hint = "choose another name, or delete that image first";
            return Ok(Some(ApiError::new(ErrorKind::AlreadyExists, message).hint(hint)));
        }
    }
    Ok(None)
}

/// Returns an error if the image is a data disk of an appliance. The appliance must be deleted first.
pub(crate) async fn appliance_conflict(
    store: &Store,
    image: &ImageRecord,
) -> Result<Option<ApiError>, ApiError> {
    // An appliance names its disks with dots, but the `name` of an image has hyphens in their place.
    let refers_to_image = |disk: &DataDisk| {
        disk.image
            .as_ref()
            .is_some_and(|name| name.replace('.', "-") == image.name.as_str())
    };
    let images = store.images().await?;
    let mut siblings = images
        .iter()
        .map(|other| &other.value)
        .filter(|other| other.project == image.project);
    let Some(appliance) = siblings.find(|other| other.defaults.data_disks.iter().any(refers_to_image)) else {
        return Ok(None);
    };
    let message = format!(
        "image `{}` is a data disk of image `{}`",
        image.name, appliance.name
    );
    let hint = "delete that image first";
    Ok(Some(
        ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint),
    ))
}

/// Returns the name of a data disk's volume or image. Numbering starts at 2, because the root disk is disk 1.
pub(crate) fn data_disk_name(owner: &str, index: usize) -> String {
    format!("{owner}-disk{}", index + 2)
}
