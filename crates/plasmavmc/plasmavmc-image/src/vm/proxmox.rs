//! Reads the configuration of a Proxmox VE VM (`qm.conf(5)`).

use std::collections::BTreeMap;

use super::{Bus, Definition, TPM_STATE, UEFI_VARIABLES, text};
use crate::detect::DiskFormat;

/// Drive key prefixes, in Proxmox's default boot order.
const DRIVES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
const NIC_MODELS: [&str; 7] = ["virtio", "e1000", "vmxnet3", "rtl8139", "pcnet", "ne2k_", "i8255"];
/// Keys that cause no "not kept" warning. They are parsed together with other keys, only concern the source
/// host, or request something that every Hearth VM has.
const SILENT: &str = "agent balloon boot bootdisk cores digest hotplug meta numa onboot ostype parent rng0 scsihw serial0 smp sockets vcpus vmgenid";

pub(super) fn is_configuration(text: &str) -> bool {
    let mut keys = text::lines(text)
        .filter_map(|(_, line)| line.split_once(':'))
        .map(|(key, _)| key.trim());
    keys.any(|key| {
        ["memory", "cores", "ostype", "smbios1", "bootdisk"].contains(&key)
            || text::numbered(key).is_some_and(|(kind, _)| DRIVES.contains(&kind))
    })
}

/// Parses a property string of the form `VALUE,KEY=VALUE`. A value without a key is stored under the key
/// `default`.
fn properties<'a>(value: &'a str, default: &'a str) -> BTreeMap<&'a str, &'a str> {
    let parts = value.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts
        .map(|part| part.split_once('=').unwrap_or((default, part)))
        .map(|(key, value)| (key.trim(), value.trim()))
        .collect()
}

pub(super) fn parse(text: &str) -> Result<Definition, String> {
    let mut it = Definition::default();
    let mut settings = BTreeMap::new();
    // The current configuration ends at the first `[section]`. Sections hold snapshots and pending changes.
    let mut is_current = true;
    for (number, line) in text::lines(text) {
        if let Some(section) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            is_current = false;
            match section {
                "PENDING" => it.lose("pending changes"),
                _ if section.starts_with("special:") => {}
                _ => it.lose(format!("the snapshot `{section}`")),
            }
        } else if is_current {
            let is_key = |key: &str| {
                key.trim()
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
            };
            let (key, value) = line
                .split_once(':')
                .filter(|(key, _)| is_key(key))
                .ok_or_else(|| format!("line {number} is not `key: value`"))?;
            settings.insert(key.trim(), value.trim());
        }
    }
    let get = |key| settings.get(key).copied();
    if get("rootfs").is_some() {
        return Err("it describes a container, not a VM".to_owned());
    }
    let count = |value: Option<&str>| {
        value
            .map(|value| text::count(value, "a number of CPUs"))
            .transpose()
    };
    let all = count(get("cores"))?
        .unwrap_or(1)
        .saturating_mul(count(get("sockets").or(get("smp")))?.unwrap_or(1));
    it.vm.vcpus = count(get("vcpus"))?.or(Some(all));
    it.vm.memory_bytes = Some(512 << 20);
    it.vm.windows = get("ostype").is_some_and(|kind| kind.starts_with('w'));
    let mut ordered = Vec::from_iter(&settings);
    ordered.sort_by_key(|(key, _)| {
        text::numbered(key)
            .map(|(kind, number)| (DRIVES.iter().position(|drive| *drive == kind), kind, number))
    });
    for (key, value) in ordered {
        apply(&mut it, key, value, get("scsihw").unwrap_or("lsi"))
            .map_err(|why| format!("`{key}`: {why}"))?;
    }
    let order = properties(get("boot").unwrap_or_default(), "legacy")
        .get("order")
        .copied();
    it.boot_from(order.or(get("bootdisk")).unwrap_or_default().split(';'));
    Ok(it)
}

fn apply(it: &mut Definition, key: &str, value: &str, scsi: &str) -> Result<(), String> {
    match (key, text::numbered(key).unwrap_or_default().0) {
        ("name", _) => it.vm.name = value.to_owned(),
        ("memory", _) => {
            let mib = if value.contains('=') {
                properties(value, "current")
                    .get("current")
                    .copied()
                    .unwrap_or(value)
            } else {
                value
            };
            it.vm.memory_bytes = Some(u64::from(text::count(mib, "a size in MiB")?) << 20);
        }
        ("bios", _) if ["ovmf", "seabios"].contains(&value) => it.vm.uefi = value == "ovmf",
        ("arch", _) if value == "x86_64" => {}
        ("bios" | "arch", _) => return Err(format!("`{value}` is not supported")),
        ("smbios1", _) => {
            let mut fields = properties(value, "");
            it.vm.uuid = fields.remove("uuid").map(text::uuid).transpose()?;
            if !fields.is_empty() {
                it.lose("SMBIOS fields other than the UUID");
            }
        }
        ("efidisk0", _) => {
            it.vm.secure_boot = refer(it, UEFI_VARIABLES, value)?
                .get("pre-enrolled-keys")
                .map_or(Ok(false), |on| text::boolean(on))?
        }
        ("tpmstate0", _) if value.contains("version=v2.0") => {
            refer(it, TPM_STATE, value)?;
            it.vm.tpm = true;
        }
        ("cpu", _) if value == "host" => {}
        ("machine", _) if value.contains("q35") && !value.contains(',') => {}
        (_, "net") => add_nic(it, key, value)?,
        (_, "scsi") => add_drive(it, key, value, scsi)?,
        (_, kind) if DRIVES.contains(&kind) => add_drive(it, key, value, kind)?,
        _ if SILENT.split(' ').any(|silent| silent == key) => {}
        // These values may contain secrets, so the warning names only the key.
        ("cipassword" | "sshkeys" | "args" | "description", _) => it.lose(format!("`{key}`")),
        _ => it.lose(format!("`{key}: {value:.100}`")),
    }
    Ok(())
}

/// Records the volume in a drive's property string as the file for `name`, and returns the parsed properties.
fn refer<'a>(it: &mut Definition, name: &str, value: &'a str) -> Result<BTreeMap<&'a str, &'a str>, String> {
    let drive = properties(value, "file");
    let volume = drive
        .get("file")
        .or(drive.get("volume"))
        .ok_or("it names no volume")?;
    let format = match drive.get("format") {
        Some(name) => {
            Some(DiskFormat::named(name).ok_or_else(|| format!("the format `{name}` is not supported"))?)
        }
        None => volume
            .rsplit_once('.')
            .and_then(|(_, ending)| DiskFormat::named(ending)),
    };
    it.refer(name, volume, format.or(Some(DiskFormat::Raw)));
    Ok(drive)
}

fn add_drive(it: &mut Definition, key: &str, value: &str, controller: &str) -> Result<(), String> {
    let drive = properties(value, "file");
    let volume = drive.get("file").copied().unwrap_or_default();
    if volume
        .trim_end_matches(".qcow2")
        .trim_end_matches(".raw")
        .ends_with("cloudinit")
    {
        it.lose(format!("the cloud-init drive {key}"));
        return Ok(());
    }
    if drive.get("media") == Some(&"cdrom") || ["none", "cdrom"].contains(&volume) {
        it.add_cdrom(Some(volume));
        return Ok(());
    }
    refer(it, key, value)?;
    for option in drive.keys().filter(|option| {
        ["mbps", "iops", "bps", "wwn", "ro"]
            .iter()
            .any(|lost| option.starts_with(lost))
    }) {
        it.lose(format!("`{option}` of {key}"));
    }
    // A SCSI disk without a serial number appears in the guest's `/dev/disk/by-id` under QEMU's drive name.
    // Using that name as the serial number preserves the path.
    let serial = drive.get("serial").map(|serial| {
        percent_encoding::percent_decode_str(serial)
            .decode_utf8_lossy()
            .into_owned()
    });
    let serial = serial.or_else(|| key.starts_with("scsi").then(|| format!("drive-{key}")));
    let bus = it.bus(key, controller, Bus::Scsi);
    it.add_disk(
        key,
        bus,
        serial.as_deref(),
        drive.get("size").and_then(|text| size(text)).unwrap_or(0),
    )
}

/// Parses a size such as `32G`. The result is only used to detect a truncated raw file.
fn size(text: &str) -> Option<u64> {
    let unit = ['K', 'M', 'G', 'T']
        .into_iter()
        .zip(1..)
        .find_map(|(unit, power)| Some((text.strip_suffix(unit)?, power)));
    let (number, power) = unit.unwrap_or((text, 0));
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}

fn add_nic(it: &mut Definition, key: &str, value: &str) -> Result<(), String> {
    let mut nic = properties(value, "model");
    // The model is either `model=virtio` or the key of the shorthand `virtio=MAC`.
    let short = nic
        .keys()
        .copied()
        .find(|name| NIC_MODELS.iter().any(|model| name.starts_with(model)));
    let model = nic.remove("model").or(short).ok_or("it names no model")?;
    let mac = nic.remove(model).or(nic.remove("macaddr"));
    let network = Vec::from_iter(
        [nic.remove("bridge").unwrap_or("user")]
            .into_iter()
            .chain(nic.remove("tag")),
    )
    .join(".");
    for (option, value) in nic
        .into_iter()
        .filter(|(option, value)| *option != "queues" && *value != "0")
    {
        it.lose(format!("`{option}={value}` of {key}"));
    }
    it.add_nic(key, model, mac, &network)
}
