//! Reads the configuration of a Proxmox VE VM (`qm.conf(5)`).
//!
//! An error is a sentence fragment about the file or about a setting. The caller adds the context.

use std::collections::BTreeMap;

use plasmavmc_core::pci::{Chipset, PciAddress};

use super::definition::UNKNOWN_SIZE;
use super::{Bus, Definition, DiskOptions, NicOptions, TPM_STATE, UEFI_VARIABLES, text};
use crate::bytes::printable;
use crate::detect::DiskFormat;

/// Drive key prefixes, in Proxmox's default boot order.
const DRIVE_KINDS: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
const DEFAULT_MEMORY_BYTES: u64 = 512 << 20;
const NIC_MODEL_PREFIXES: [&str; 7] = ["virtio", "e1000", "vmxnet3", "rtl8139", "pcnet", "ne2k_", "i8255"];
/// Drive options that only concern the source host, or request something that every Hearth disk has.
const IGNORED_DRIVE_OPTIONS: &str =
    "aio cache detect_zeroes discard file format iothread media queues replicate volume";
/// Keys that cause no "not kept" warning. They are parsed together with other keys, only concern the source
/// host, or request something that every Hearth VM has.
const IGNORED_KEYS: &str = "agent boot bootdisk cores digest hotplug machine meta onboot ostype parent rng0 scsihw sockets smp vcpus";

pub(super) fn is_configuration(text: &str) -> bool {
    const COMMON_KEYS: [&str; 5] = ["memory", "cores", "ostype", "smbios1", "bootdisk"];
    let is_drive =
        |key: &str| text::split_device_key(key).is_some_and(|(kind, _)| DRIVE_KINDS.contains(&kind));
    let mut keys = text::lines(text)
        .filter_map(|(_, line)| line.split_once(':'))
        .map(|(key, _)| key.trim());
    keys.any(|key| COMMON_KEYS.contains(&key) || is_drive(key))
}

/// Parses a property string of the form `VALUE,KEY=VALUE`. A value without a key is stored under
/// `default_key`.
fn parse_properties<'a>(value: &'a str, default_key: &'a str) -> BTreeMap<&'a str, &'a str> {
    let parts = value.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts
        .map(|part| part.split_once('=').unwrap_or((default_key, part)))
        .map(|(key, value)| (key.trim(), value.trim()))
        .collect()
}

/// Returns the settings of the current configuration, and adds a warning for each snapshot or pending change.
fn parse_settings<'a>(
    definition: &mut Definition,
    text: &'a str,
) -> Result<BTreeMap<&'a str, &'a str>, String> {
    let mut settings = BTreeMap::new();
    // The current configuration ends at the first `[section]`. Sections hold snapshots and pending changes.
    let mut in_current_config = true;
    for (number, line) in text::lines(text) {
        if let Some(section) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            in_current_config = false;
            match section {
                "PENDING" => definition.warn_dropped("pending changes"),
                // Proxmox's own bookkeeping, such as `special:cloudinit`.
                _ if section.starts_with("special:") => {}
                _ => definition.warn_dropped(format!("the snapshot `{section}`")),
            }
        } else if in_current_config {
            let (key, value) = line
                .split_once(':')
                .filter(|(key, _)| is_valid_key(key.trim()))
                .ok_or_else(|| format!("line {number} is not `key: value`"))?;
            check_plain_value(key.trim(), value.trim())
                .map_err(|reason| format!("line {number} {reason}"))?;
            settings.insert(key.trim(), value.trim());
        }
    }
    Ok(settings)
}

/// Proxmox knows no quotation marks, and no comment after a value. Either would become a part of a name or a tag.
fn check_plain_value(key: &str, value: &str) -> Result<(), &'static str> {
    const FREE_TEXT_KEYS: [&str; 2] = ["args", "description"];
    if FREE_TEXT_KEYS.contains(&key) {
        return Ok(());
    }
    if value.split_whitespace().any(|word| word.starts_with('#')) {
        return Err("has a comment after its value; give the comment a line of its own");
    }
    if value.starts_with(['"', '\'']) {
        return Err("has quotation marks around its value; remove them");
    }
    Ok(())
}

fn is_valid_key(key: &str) -> bool {
    key.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

pub(super) fn parse(text: &str) -> Result<Definition, String> {
    let mut definition = Definition::default();
    let settings = parse_settings(&mut definition, text)?;
    let get = |key| settings.get(key).copied();
    if get("rootfs").is_some() {
        return Err("it describes a container, not a VM".to_owned());
    }

    let parse_cpu_count = |value: Option<&str>| {
        value
            .map(|value| text::parse_count(value, "a number of CPUs"))
            .transpose()
    };
    let cores = parse_cpu_count(get("cores"))?.unwrap_or(1);
    let sockets = parse_cpu_count(get("sockets").or(get("smp")))?.unwrap_or(1);
    let vcpus = parse_cpu_count(get("vcpus"))?.unwrap_or(cores.saturating_mul(sockets));
    definition.vm.vcpus = Some(vcpus);
    definition.vm.memory_bytes = Some(DEFAULT_MEMORY_BYTES);
    // Only the Windows types start with `w`: `wxp`, `w2k8`, `win11` and so on.
    definition.vm.windows = get("ostype").is_some_and(|kind| kind.starts_with(['w', 'W']));

    if sockets > 1 {
        definition.warn_dropped(format!("the {sockets} sockets; all CPUs become cores of one"));
    }
    set_chipset(&mut definition, get("machine").unwrap_or("pc"))?;
    definition.set_notes(&parse_notes(text));

    // Disks keep the order in which they are added, so apply the drives in their default boot order.
    let mut sorted_settings = Vec::from_iter(&settings);
    sorted_settings.sort_by_key(|(key, _)| setting_order(key));
    let scsi_controller = get("scsihw").unwrap_or("lsi");
    for (key, value) in sorted_settings {
        apply_setting(&mut definition, key, value, scsi_controller)
            .map_err(|reason| format!("`{key}`: {reason}"))?;
    }

    // Newer configurations have `boot: order=scsi0;net0`. Older ones name the disk in `bootdisk`.
    let boot = parse_properties(get("boot").unwrap_or_default(), "legacy");
    match boot.get("order") {
        Some(order) => definition.apply_boot_order(order.split(';')),
        None => {
            // Here `n` stands for the network, and `c` for the disk.
            let mut before_disk = boot
                .get("legacy")
                .into_iter()
                .flat_map(|kinds| kinds.chars())
                .take_while(|kind| *kind != 'c');
            let first_nic = definition.vm.nics.first().map(|nic| nic.name.clone());
            let boot_nic = first_nic.filter(|_| before_disk.any(|kind| kind == 'n'));
            definition.boot_first(boot_nic.as_deref().into_iter().chain(get("bootdisk")));
        }
    }
    Ok(definition)
}

/// Returns the VM's notes, which are the comments of the current configuration.
fn parse_notes(text: &str) -> String {
    let current_lines = text
        .lines()
        .take_while(|line| !line.trim_start().starts_with('['));
    let comments = current_lines.filter_map(|line| line.strip_prefix('#'));
    // `vzdump` adds comments of its own to the configuration in a backup.
    let notes = comments.filter(|line| !line.starts_with("qmdump#") && !line.starts_with("vzdump#"));
    percent_decode(&Vec::from_iter(notes).join("\n"))
}

fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text)
        .decode_utf8_lossy()
        .into_owned()
}

fn set_chipset(definition: &mut Definition, value: &str) -> Result<(), String> {
    let mut options = parse_properties(value, "type");
    let name = options.remove("type").unwrap_or("pc");
    definition.vm.options.chipset =
        Some(text::parse_chipset(name).map_err(|reason| format!("`machine`: {reason}"))?);
    warn_unused_options(definition, "machine", options);
    Ok(())
}

/// Warns about the options that the reader has left in a property string, unless they are off.
fn warn_unused_options(definition: &mut Definition, key: &str, options: BTreeMap<&str, &str>) {
    for (option, value) in options {
        // A disk that Proxmox leaves out of its backups is part of Hearth's.
        let is_default = if option == "backup" {
            value == "1"
        } else {
            value == "0"
        };
        if !is_default {
            definition.warn_dropped(format!("`{option}={value}` of {key}"));
        }
    }
}

fn set_cpu(definition: &mut Definition, value: &str) {
    let mut options = parse_properties(value, "cputype");
    definition.vm.options.cpu_model = options.remove("cputype").map(printable);
    warn_unused_options(definition, "cpu", options);
}

fn set_startup(definition: &mut Definition, value: &str) -> Result<(), String> {
    let mut options = parse_properties(value, "order");
    let mut take = |name| {
        let number = options
            .remove(name)
            .map(|text| text::parse_number(text, "a number"));
        number.transpose()
    };
    let vm = &mut definition.vm.options;
    vm.start_order = take("order")?;
    vm.start_delay_s = take("up")?;
    vm.shutdown_timeout_s = take("down")?;
    warn_unused_options(definition, "startup", options);
    Ok(())
}

/// Parses a rate in MiB per second, which may have decimals, into bytes per second. 0 means no limit.
fn parse_rate(text: Option<&str>) -> Result<Option<u64>, String> {
    /// Far above any limit, and small enough to be converted to bits.
    const MAX_MIB: f64 = 1e9;
    let Some(text) = text else { return Ok(None) };
    let mib: f64 = text::parse_number(text, "a rate")?;
    if !(0.0..=MAX_MIB).contains(&mib) {
        return Err(format!("`{text:.40}` is not a rate"));
    }
    let bytes = (mib * f64::from(1 << 20)) as u64;
    Ok((bytes > 0).then_some(bytes))
}

/// The order in which settings are applied: by variant, and then by the variant's fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SettingOrder<'a> {
    General,
    OtherDevice { kind: &'a str, number: u32 },
    Drive { boot_rank: usize, number: u32 },
}

fn setting_order(key: &str) -> SettingOrder<'_> {
    let Some((kind, number)) = text::split_device_key(key) else {
        return SettingOrder::General;
    };
    match DRIVE_KINDS.iter().position(|drive| *drive == kind) {
        Some(boot_rank) => SettingOrder::Drive { boot_rank, number },
        None => SettingOrder::OtherDevice { kind, number },
    }
}

/// Parses a number of MiB, given plainly or in a property string such as `current=2048`.
fn parse_memory_bytes(value: &str) -> Result<u64, String> {
    let properties = parse_properties(value, "current");
    let is_property_string = value.contains('=');
    let mib = match properties.get("current") {
        Some(current) if is_property_string => *current,
        _ => value,
    };
    Ok(u64::from(text::parse_count(mib, "a size in MiB")?) << 20)
}

/// Applies one setting to the definition, or warns that the setting is dropped.
fn apply_setting(
    definition: &mut Definition,
    key: &str,
    value: &str,
    scsi_controller: &str,
) -> Result<(), String> {
    // The kind is `scsi` for the key `scsi0`, and empty for a key without a number.
    let (device_kind, _) = text::split_device_key(key).unwrap_or_default();
    match key {
        "name" => definition.vm.name = value.to_owned(),
        "memory" => definition.vm.memory_bytes = Some(parse_memory_bytes(value)?),
        "bios" => match value {
            "ovmf" => definition.vm.uefi = true,
            "seabios" => definition.vm.uefi = false,
            _ => return Err(format!("`{value}` is not supported")),
        },
        "arch" if value == "x86_64" => {}
        "arch" => return Err(format!("`{value}` is not supported")),
        "smbios1" => {
            let mut fields = parse_properties(value, "");
            definition.vm.uuid = fields.remove("uuid").map(text::normalize_uuid).transpose()?;
            if !fields.is_empty() {
                definition.warn_dropped("SMBIOS fields other than the UUID");
            }
        }
        "efidisk0" => {
            let drive = record_volume_file(definition, UEFI_VARIABLES, value)?;
            definition.vm.secure_boot = match drive.get("pre-enrolled-keys") {
                Some(flag) => text::parse_bool(flag)?,
                None => false,
            };
        }
        "tpmstate0" if value.contains("version=v2.0") => {
            record_volume_file(definition, TPM_STATE, value)?;
            definition.vm.tpm = true;
        }
        "cpu" => set_cpu(definition, value),
        "protection" => definition.vm.options.deletion_protection = text::parse_bool(value)?,
        "startup" => set_startup(definition, value)?,
        "tags" => {
            for tag in value.split([';', ',', ' ']).filter(|tag| !tag.is_empty()) {
                definition.add_tag(tag);
            }
        }
        "description" => definition.set_notes(&percent_decode(value)),
        // 0 turns the ID off, and 1 asks Proxmox for a new one.
        "vmgenid" if ["0", "1"].contains(&value) => {}
        "vmgenid" => definition.vm.options.generation_id = Some(text::normalize_uuid(value)?),
        "balloon" | "numa" if value == "0" => {}
        "hugepages" => definition.warn_huge_pages(),
        "affinity" => definition.warn_pinned_cpus(),
        "serial0" if value == "socket" => {}
        _ if device_kind == "net" => {
            check_no_decimal_comma(value)?;
            add_nic(definition, key, value)?;
        }
        _ if DRIVE_KINDS.contains(&device_kind) => {
            check_no_decimal_comma(value)?;
            let controller = if device_kind == "scsi" {
                scsi_controller
            } else {
                device_kind
            };
            add_drive(definition, key, value, controller)?;
        }
        _ if IGNORED_KEYS.split(' ').any(|ignored| ignored == key) => {}
        // These values may contain secrets, so the warning names only the key.
        "cipassword" | "sshkeys" | "args" => definition.warn_dropped(format!("`{key}`")),
        _ => definition.warn_dropped(format!("`{key}: {value:.100}`")),
    }
    Ok(())
}

/// The decimals after a comma would be read as the device's model or volume.
fn check_no_decimal_comma(value: &str) -> Result<(), String> {
    match value
        .split(',')
        .skip(1)
        .find(|part| part.trim().parse::<u64>().is_ok())
    {
        Some(digits) => Err(format!("`{digits:.40}` has no key; write decimals with a point")),
        None => Ok(()),
    }
}

/// Records the volume in a drive's property string as the file for `name`, and returns the parsed properties.
fn record_volume_file<'a>(
    definition: &mut Definition,
    name: &str,
    value: &'a str,
) -> Result<BTreeMap<&'a str, &'a str>, String> {
    let drive = parse_properties(value, "file");
    let volume = drive
        .get("file")
        .or(drive.get("volume"))
        .ok_or("it names no volume")?;
    let format = match drive.get("format") {
        Some(name) => {
            Some(DiskFormat::from_name(name).ok_or_else(|| format!("the format `{name}` is not supported"))?)
        }
        None => volume
            .rsplit_once('.')
            .and_then(|(_, extension)| DiskFormat::from_name(extension)),
    };
    // Always declare a format, so that it is never probed from data that the guest controls.
    let format = format.unwrap_or(DiskFormat::Raw);
    definition.add_file(name, volume, Some(format));
    Ok(drive)
}

fn add_drive(definition: &mut Definition, key: &str, value: &str, controller: &str) -> Result<(), String> {
    let drive = parse_properties(value, "file");
    let volume = drive.get("file").copied().unwrap_or_default();
    let volume_stem = volume.trim_end_matches(".qcow2").trim_end_matches(".raw");
    if volume_stem.ends_with("cloudinit") {
        definition.warn_dropped(format!("the cloud-init drive {key}"));
        return Ok(());
    }
    if drive.get("media") == Some(&"cdrom") || ["none", "cdrom"].contains(&volume) {
        definition.add_cdrom(Some(volume));
        return Ok(());
    }

    // Each option is removed as it is read, so that only the unsupported ones remain.
    let mut drive = record_volume_file(definition, key, value)?;
    drive.retain(|option, _| !IGNORED_DRIVE_OPTIONS.split(' ').any(|ignored| ignored == *option));
    let options = DiskOptions {
        boot_index: None,
        max_iops: text::parse_limit(drive.remove("iops"))?,
        max_bytes_per_second: parse_rate(drive.remove("mbps"))?,
    };

    // A SCSI disk without a serial number appears in the guest's `/dev/disk/by-id` under QEMU's drive name.
    // Using that name as the serial number preserves the path.
    let serial = match drive.remove("serial") {
        Some(encoded) => Some(percent_decode(encoded)),
        None if key.starts_with("scsi") => Some(format!("drive-{key}")),
        None => None,
    };
    let fallback_bus = Bus::Scsi;
    let bus = definition.map_bus(key, controller, fallback_bus);
    let size_bytes = drive.remove("size").and_then(parse_size).unwrap_or(UNKNOWN_SIZE);
    warn_unused_options(definition, key, drive);
    definition.add_disk(key, bus, serial.as_deref(), size_bytes, options)
}

/// Parses a size such as `32G`. The result is only used to detect a truncated raw file.
fn parse_size(text: &str) -> Option<u64> {
    for (suffix, shift) in [('K', 10), ('M', 20), ('G', 30), ('T', 40)] {
        if let Some(number) = text.strip_suffix(suffix) {
            return number.parse::<u64>().ok()?.checked_mul(1 << shift);
        }
    }
    text.parse().ok()
}

/// Returns the address that Proxmox gives the NIC `key`. Those from `net6` on are behind a further bridge, which
/// Hearth lacks.
fn nic_address(chipset: Chipset, key: &str) -> Option<PciAddress> {
    const SLOTS: [u8; 6] = [18, 19, 20, 21, 22, 23];
    let (_, number) = text::split_device_key(key)?;
    let bus = match chipset {
        Chipset::I440fx => 0,
        Chipset::Q35 => 6,
    };
    let slot = *SLOTS.get(number as usize)?;
    Some(PciAddress { bus, slot })
}

fn add_nic(definition: &mut Definition, key: &str, value: &str) -> Result<(), String> {
    let mut nic = parse_properties(value, "model");
    // A NIC is written as `model=virtio,macaddr=MAC`, or in the shorthand `virtio=MAC`. Each option is
    // removed as it is read, so that only the unsupported ones remain.
    let shorthand_model = nic
        .keys()
        .copied()
        .find(|name| NIC_MODEL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
    let model = nic
        .remove("model")
        .or(shorthand_model)
        .ok_or("it names no model")?;
    let shorthand_mac = nic.remove(model);
    let explicit_mac = nic.remove("macaddr");
    let mac = shorthand_mac.or(explicit_mac);
    // Without a bridge, Proxmox gives the NIC QEMU's user-mode network.
    let bridge = nic.remove("bridge").unwrap_or("user");
    let network = match nic.remove("tag") {
        Some(vlan) => format!("{bridge}.{vlan}"),
        None => bridge.to_owned(),
    };
    let bits_per_second = parse_rate(nic.remove("rate"))?.map(|bytes| bytes * 8);
    let options = NicOptions {
        // 1 stands for the MTU of the bridge.
        mtu: text::parse_limit(nic.remove("mtu"))?.filter(|mtu| *mtu != 1),
        ingress_bits_per_second: bits_per_second,
        egress_bits_per_second: bits_per_second,
        pci_address: nic_address(definition.vm.options.chipset.unwrap_or_default(), key),
        boot_index: None,
    };
    // Hearth chooses the queues itself.
    nic.remove("queues");
    warn_unused_options(definition, key, nic);
    definition.add_nic(key, model, mac, &network, options)
}
