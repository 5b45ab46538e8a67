//! The options for a VM's firmware and devices, and the arguments of `hearth vm cdrom`.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use plasmavmc_client::hardware::{
    BootDevice, Chipset, DiskBus, Firmware, GuestOs, MAX_CDROM_DRIVES, NicModel,
};
use plasmavmc_client::settings::VmSettings;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cli::wait::Wait;

#[derive(Args)]
pub(crate) struct HardwareArgs {
    /// Guest operating system. A new VM with `windows` defaults to UEFI, Secure Boot, a TPM, SATA, e1000, 2 CPUs and 4GiB
    #[arg(long, ignore_case = true, value_parser = one_of::<GuestOs>(&["linux", "windows", "other"]))]
    os: Option<GuestOs>,
    /// Chipset (default: q35)
    #[arg(long, ignore_case = true, value_parser = one_of::<Chipset>(&["q35", "i440fx"]))]
    chipset: Option<Chipset>,
    /// Firmware (default: what the image needs, else bios)
    #[arg(long, ignore_case = true, value_parser = one_of::<Firmware>(&["bios", "uefi"]))]
    firmware: Option<Firmware>,
    /// UEFI Secure Boot, with Microsoft's and the host distribution's keys
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    secure_boot: Option<bool>,
    /// Emulated TPM 2.0
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    tpm: Option<bool>,
    /// Bus of the root disk (default: virtio)
    #[arg(long, ignore_case = true, value_parser = disk_bus())]
    disk_bus: Option<DiskBus>,
    /// Model of the NICs that have none of their own (default: virtio)
    #[arg(long, ignore_case = true, value_parser = nic_model())]
    nic_model: Option<NicModel>,
    /// Buses of the volumes, in the order of attachment; the last applies to all further ones (default: virtio)
    #[arg(long, value_name = "BUSES", value_delimiter = ',', ignore_case = true, value_parser = disk_bus())]
    volume_bus: Vec<DiskBus>,
    /// Give the guest a cloud-init drive (default: true, but false for an imported VM)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    cloud_init: Option<bool>,
    /// Pass through a device from `hearth node device list` (repeatable; in an update, they replace the VM's devices)
    #[arg(long, value_name = "NAME")]
    device: Vec<String>,
    /// Remove all passthrough devices
    #[arg(long, conflicts_with = "device")]
    no_devices: bool,
    /// Devices to boot from, in order (default: disk,cdrom)
    #[arg(long, value_name = "DEVICES", value_delimiter = ',', ignore_case = true, value_parser = one_of::<BootDevice>(&["disk", "cdrom"]))]
    boot_order: Vec<BootDevice>,
    /// Number of CD-ROM drives (default: 2 with a CD or Windows, else 0)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=i64::from(MAX_CDROM_DRIVES)))]
    cdrom_drives: Option<u8>,
}

/// Returns a parser that accepts one of `words` and deserializes it into an API enum.
fn one_of<T: DeserializeOwned + Clone + Send + Sync + 'static>(
    words: &[&'static str],
) -> impl TypedValueParser<Value = T> + use<T> {
    PossibleValuesParser::new(words.iter().copied())
        .try_map(|word| serde_json::from_value(word.to_lowercase().into()))
}

pub(super) fn disk_bus() -> impl TypedValueParser<Value = DiskBus> {
    one_of(&["virtio", "sata", "scsi", "pvscsi"])
}

pub(super) fn nic_model() -> impl TypedValueParser<Value = NicModel> {
    one_of(&["virtio", "e1000", "e1000e", "vmxnet3"])
}

impl HardwareArgs {
    /// Returns the names of the settings that these options reset to their defaults. The caller sets them to
    /// `null` in its JSON merge patch.
    pub(super) fn settings_to_reset(&self) -> Vec<&'static str> {
        let mut names = vec![];
        if self.volume_bus == [DiskBus::Virtio] {
            names.push("volume_buses");
        }
        if self.cloud_init == Some(true) {
            names.push("no_cloud_init");
        }
        if self.no_devices {
            names.push("devices");
        }
        names
    }

    /// Applies the specified options to `settings`, leaving the other settings unchanged.
    pub(crate) fn apply(&self, settings: &mut VmSettings) {
        // Secure Boot requires UEFI. If only one of the two options is specified, adjust the other to match.
        match (self.firmware, self.secure_boot) {
            (None, Some(true)) => settings.firmware = Some(Firmware::Uefi),
            (Some(Firmware::Bios), None) => settings.secure_boot = Some(false),
            _ => {}
        }
        settings.os = self.os.or(settings.os);
        settings.chipset = self.chipset.or(settings.chipset);
        settings.firmware = self.firmware.or(settings.firmware);
        settings.secure_boot = self.secure_boot.or(settings.secure_boot);
        settings.tpm = self.tpm.or(settings.tpm);
        settings.disk_bus = self.disk_bus.or(settings.disk_bus);
        settings.nic_model = self.nic_model.or(settings.nic_model);
        settings.cdrom_drives = self.cdrom_drives.or(settings.cdrom_drives);
        if let Some(enabled) = self.cloud_init {
            settings.no_cloud_init = !enabled;
        }
        if !self.volume_bus.is_empty() {
            settings.volume_buses.clone_from(&self.volume_bus);
        }
        if !self.device.is_empty() {
            settings.devices.clone_from(&self.device);
        }
        if !self.boot_order.is_empty() {
            settings.boot_order.clone_from(&self.boot_order);
        }
    }
}

/// Formats a setting for display, or returns an empty string if it is unset.
pub(crate) fn format_setting(value: &impl Serialize) -> String {
    match serde_json::to_value(value).unwrap_or_default() {
        Value::Null => String::new(),
        Value::String(word) => word,
        Value::Bool(on) => if on { "on" } else { "off" }.to_owned(),
        other => other.to_string(),
    }
}

/// Returns the hardware rows for `hearth vm show` and `hearth image show`. A setting that is unset has an
/// empty value.
pub(crate) fn rows(settings: &VmSettings) -> [(&'static str, String); 12] {
    let boot_order: Vec<_> = settings.boot_order.iter().map(format_setting).collect();
    let volume_buses: Vec<_> = settings.volume_buses.iter().map(format_setting).collect();
    let cloud_init = if settings.no_cloud_init { "off" } else { "" };
    [
        ("os", format_setting(&settings.os)),
        ("chipset", format_setting(&settings.chipset)),
        ("firmware", format_setting(&settings.firmware)),
        ("secure boot", format_setting(&settings.secure_boot)),
        ("tpm", format_setting(&settings.tpm)),
        ("disk bus", format_setting(&settings.disk_bus)),
        ("volume buses", volume_buses.join(",")),
        ("cloud-init", cloud_init.to_owned()),
        ("devices", settings.devices.join(", ")),
        ("nic model", format_setting(&settings.nic_model)),
        ("boot order", boot_order.join(",")),
        ("cdrom drives", format_setting(&settings.cdrom_drives)),
    ]
}

#[derive(Subcommand)]
pub(crate) enum Cdrom {
    /// Insert an ISO image in place of what the drive holds
    Insert {
        name: String,
        /// ISO image, from `hearth image list`
        image: String,
        #[command(flatten)]
        drive: Drive,
    },
    /// Empty a drive, even if the guest has locked it
    Eject {
        name: String,
        #[command(flatten)]
        drive: Drive,
    },
}

#[derive(Args)]
pub(crate) struct Drive {
    /// Number of the drive
    #[arg(long = "drive", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_CDROM_DRIVES)))]
    pub(crate) number: u8,
    #[command(flatten)]
    pub(crate) wait: Wait,
}
