//! Reads the `.vmx` file of VMware ESXi, Workstation and Fusion.
//!
//! An error is a sentence fragment in which "it" is the VM. The caller adds the context.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::pci::Chipset;

use super::definition::UNKNOWN_SIZE;
use super::{Bus, Definition, DiskOptions, NicOptions, text};

/// Kinds of disk controller, in the order in which their disks are added.
const CONTROLLERS: [&str; 4] = ["scsi", "nvme", "sata", "ide"];
/// Device kinds that VMware gives every VM, or that Hearth has in another form. Any other causes a warning.
const STANDARD_DEVICES: [&str; 8] = [
    "pcibridge",
    "hpet",
    "vmci",
    "svga",
    "vtpm",
    "usb",
    "usb_xhci",
    "ehci",
];
/// The beginnings of keys that only concern VMware's own programs and its host.
const HOST_KEY_PREFIXES: &str = ".encoding checkpoint. cleanshutdown config. displayname encryption. extendedconfigfile \
    gui. guestinfo. guestos. hpet0. isolation. log. mem.hotadd migrate. mks. monitor. numa.autosize. nvram pcibridge \
    policy. powertype. replay. sched.swap. snapshot. softpoweroff svga. tools. toolscripts. toolsinstallmanager. unity. \
    uuid. vc. vcpu.hotadd virtualhw. vmci vmotion. vmware. vmxstats. workingdir";
/// The ends of a device's keys that only concern VMware's own programs and its host.
const HOST_KEY_SUFFIXES: &str = ".pcislotnumber .redo .saswwid .generatedaddress .generatedaddressoffset .addresstype \
    .wakeonpcktrcv .uptcompatibility .autodetect .clientdevice .startconnected .ctkenabled .connectiontype .vnet";
/// From this hardware version on, the VM has SMBIOS 2.7, in which guests read the first three fields of the
/// UUID as little-endian.
const LITTLE_ENDIAN_UUID_MIN_VERSION: u32 = 13;

pub(super) fn is_configuration(text: &str) -> bool {
    let mut keys = text::lines(text)
        .filter_map(|(_, line)| line.split_once('='))
        .map(|(key, _)| key.trim().to_ascii_lowercase());
    keys.any(|key| {
        [
            "config.version",
            "virtualhw.version",
            "memsize",
            "encryption.keysafe",
        ]
        .contains(&key.as_str())
    })
}

/// The settings of a VMX file, with the keys in lower case.
struct Settings {
    values: BTreeMap<String, String>,
    /// The keys that have been read.
    used: RefCell<BTreeSet<String>>,
}

impl Settings {
    fn parse(text: &str) -> Result<Self, String> {
        let mut settings = BTreeMap::new();
        for (number, line) in text::lines(text) {
            let invalid = || format!("line {number} is not `key = \"value\"`");
            let (key, value) = line.split_once('=').ok_or_else(invalid)?;
            // A quoted value ends at its closing quotation mark, and a bare value at a comment.
            let value = match value.trim().strip_prefix('"') {
                Some(quoted) => quoted.split_once('"').ok_or_else(invalid)?.0,
                None => value.split('#').next().unwrap_or_default(),
            };
            // VMX escapes a byte as `|XX` in hex (`|22` is a quotation mark). Rewrite that as
            // percent-encoding, and decode it.
            let escaped = value.trim().replace('%', "%25").replace('|', "%");
            settings.insert(
                key.trim().to_ascii_lowercase(),
                percent_encoding::percent_decode_str(&escaped)
                    .decode_utf8_lossy()
                    .into_owned(),
            );
        }
        Ok(Self {
            values: settings,
            used: RefCell::default(),
        })
    }

    /// An empty value counts as unset.
    fn get(&self, key: &str) -> Option<&str> {
        self.used.borrow_mut().insert(key.to_owned());
        self.values
            .get(key)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the keys that have not been read, and that switch something on for the guest.
    fn unused_keys(&self) -> Vec<&str> {
        let used = self.used.borrow();
        let is_unused = |key: &str, value: &str| {
            let is_off = value.is_empty() || text::parse_bool(value) == Ok(false);
            let concerns_host = HOST_KEY_PREFIXES.split(' ').any(|prefix| key.starts_with(prefix))
                || HOST_KEY_SUFFIXES.split(' ').any(|suffix| key.ends_with(suffix));
            !used.contains(key) && !is_off && !concerns_host
        };
        let unused = self.values.iter().filter(|(key, value)| is_unused(key, value));
        unused.map(|(key, _)| key.as_str()).collect()
    }

    /// Marks all keys of a device as read.
    fn skip_device(&self, device: &str) {
        let prefix = format!("{device}.");
        let from_prefix = self.values.range(prefix.clone()..).map(|(key, _)| key);
        let keys = from_prefix.take_while(|key| key.starts_with(&prefix));
        self.used.borrow_mut().extend(keys.cloned());
    }

    fn device_setting(&self, device: &str, key: &str) -> Option<&str> {
        self.get(&format!("{device}.{key}"))
    }

    fn flag(&self, key: &str) -> Result<Option<bool>, String> {
        self.get(key)
            .map(text::parse_bool)
            .transpose()
            .map_err(|reason| format!("`{key}`: {reason}"))
    }

    fn count(&self, key: &str) -> Result<Option<u32>, String> {
        self.get(key)
            .map(|value| text::parse_count(value, &format!("a number for `{key}`")))
            .transpose()
    }
}

pub(super) fn parse(text: &str) -> Result<Definition, String> {
    let vmx = Settings::parse(text)?;
    let mut definition = Definition::default();
    let guest_os = vmx.get("guestos").unwrap_or_default().to_ascii_lowercase();
    // A VM can have an encryption key while its settings are in plain text. The settings are known to be
    // encrypted only if `memsize` is missing too.
    if vmx.get("encryption.keysafe").is_some() && vmx.get("memsize").is_none() {
        return Err("it is encrypted".to_owned());
    }
    if guest_os.starts_with("arm-") {
        return Err("it is an Arm guest, and only x86 is supported".to_owned());
    }

    definition.vm.name = vmx.get("displayname").unwrap_or_default().to_owned();
    definition.vm.vcpus = Some(vmx.count("numvcpus")?.unwrap_or(1));
    definition.vm.memory_bytes = vmx.count("memsize")?.map(|mib| u64::from(mib) << 20);
    definition.vm.windows = guest_os.starts_with("win") || guest_os.starts_with("longhorn");
    let firmware = vmx.get("firmware").unwrap_or("bios").to_ascii_lowercase();
    definition.vm.uefi = match firmware.as_str() {
        "efi" => true,
        "bios" => false,
        other => return Err(format!("the firmware `{other}` is not supported")),
    };
    definition.vm.secure_boot = vmx.flag("uefi.secureboot.enabled")? == Some(true);
    definition.vm.tpm = vmx.flag("vtpm.present")? == Some(true);

    if let Some(uuid) = vmx.get("uuid.bios") {
        let mut bytes: [u8; 16] = text::parse_hex_bytes(uuid, "a UUID")?;
        // Keep the UUID as the guest saw it.
        let hardware_version = vmx.count("virtualhw.version")?.unwrap_or(0);
        if hardware_version >= LITTLE_ENDIAN_UUID_MIN_VERSION {
            for field in [0..4, 4..6, 6..8] {
                bytes[field].reverse();
            }
        }
        definition.vm.uuid = Some(text::normalize_uuid(&hex::encode(bytes))?);
    }
    if vmx.get("checkpoint.vmstate").is_some() {
        definition.warn_dropped("the memory of the suspended guest");
    }
    add_devices(&mut definition, &vmx)?;
    definition.boot_first(vmx.get("bios.hddorder").unwrap_or_default().split(','));
    definition.set_notes(vmx.get("annotation").unwrap_or_default());
    // VMware emulates the 440BX, which is the successor of the 440FX.
    definition.vm.options.chipset = Some(Chipset::I440fx);
    definition.warn_unused(vmx.unused_keys());
    Ok(definition)
}

/// A device such as `scsi0:1`. Devices are added in the order of these fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Device<'a> {
    /// The position of `kind` in [`CONTROLLERS`], or `None` for a device that is not related to disks.
    controller_rank: Option<usize>,
    kind: &'a str,
    number: u32,
    /// The number after the colon. A drive has one, and its controller has none.
    unit: Option<u32>,
    /// The name without the unit, such as `scsi0`.
    parent: &'a str,
    name: &'a str,
}

fn add_devices(definition: &mut Definition, vmx: &Settings) -> Result<(), String> {
    let mut devices = Vec::new();
    for device in vmx.values.keys().filter_map(|key| key.strip_suffix(".present")) {
        let (parent, unit) = device.split_once(':').unwrap_or((device, ""));
        let (kind, number) = text::split_device_key(parent).unwrap_or((parent, 0));
        let is_present = vmx.flag(&format!("{device}.present"))? == Some(true);
        // The device's controller need not be listed, but must not be marked as absent.
        if is_present && vmx.flag(&format!("{parent}.present"))? != Some(false) {
            devices.push(Device {
                controller_rank: CONTROLLERS.iter().position(|known| *known == kind),
                kind,
                number,
                unit: unit.parse().ok(),
                parent,
                name: device,
            });
        } else {
            vmx.skip_device(device);
        }
    }
    devices.sort_unstable();

    for device in devices {
        let is_drive = device.controller_rank.is_some() && device.unit.is_some();
        if device.kind == "ethernet" {
            add_nic(definition, vmx, device.name)?;
        } else if is_drive {
            add_drive(definition, vmx, &device)?;
        } else if device.controller_rank.is_some() {
            // A controller's model is read with its disks, and it may have none.
            vmx.device_setting(device.name, "virtualdev");
        } else {
            vmx.skip_device(device.name);
            if !STANDARD_DEVICES.contains(&device.kind) {
                definition.warn_dropped(format!("the device {}", device.name));
            }
        }
    }
    Ok(())
}

fn add_nic(definition: &mut Definition, vmx: &Settings, device: &str) -> Result<(), String> {
    let setting = |key| vmx.device_setting(device, key);
    let is_static = setting("addresstype").is_none_or(|kind| kind.eq_ignore_ascii_case("static"));
    let mac = match setting("address") {
        Some(address) if is_static => Some(address),
        _ => setting("generatedaddress"),
    };
    let network = ["networkname", "dvs.portgroupid", "vnet", "connectiontype"]
        .into_iter()
        .find_map(setting);
    if setting("startconnected").is_some_and(|flag| flag.eq_ignore_ascii_case("false")) {
        definition.warn_dropped(format!("that {device} is disconnected"));
    }
    let model = setting("virtualdev").unwrap_or("vlance");
    definition.add_nic(
        device,
        model,
        mac,
        network.unwrap_or("bridged"),
        NicOptions::default(),
    )
}

fn add_drive(definition: &mut Definition, vmx: &Settings, device: &Device<'_>) -> Result<(), String> {
    let name = device.name;
    let file = vmx.device_setting(name, "filename");
    let device_type = vmx.device_setting(name, "devicetype").unwrap_or_default();
    match device_type.to_ascii_lowercase().as_str() {
        "cdrom-image" => definition.add_cdrom(file),
        // The host's own drive, which has no image file.
        "cdrom-raw" | "atapi-cdrom" => definition.add_cdrom(None),
        "scsi-passthru" => definition.warn_dropped(format!("the device {name}")),
        _ => {
            let file = file.ok_or_else(|| format!("`{name}.fileName` is missing"))?;
            definition.add_file(name, file, None);
            let controller = if device.kind == "scsi" {
                vmx.device_setting(device.parent, "virtualdev")
                    .unwrap_or("buslogic")
            } else {
                device.kind
            };
            let fallback_bus = Bus::Sata;
            let bus = definition.map_bus(name, controller, fallback_bus);
            let serial = None;
            definition.add_disk(name, bus, serial, UNKNOWN_SIZE, DiskOptions::default())?;
        }
    }
    Ok(())
}
