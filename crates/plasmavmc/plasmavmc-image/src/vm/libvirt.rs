//! Reads a libvirt domain, as `virsh dumpxml` prints it.

use roxmltree::Node;

use super::xml::{self, attribute, child, elements, field, property};
use super::{Bus, Definition, TPM_STATE, UEFI_VARIABLES, text};
use crate::detect::DiskFormat;

/// Elements that cause no "not kept" warning. They are parsed elsewhere, only concern the source host, or
/// request something that every Hearth VM has.
const SILENT: &str = "name uuid hwuuid genid title description metadata memory currentMemory vcpu os features clock devices pm resource \
    seclabel on_poweroff on_reboot on_crash emulator controller console input graphics video audio memballoon rng watchdog panic";
const MAX_DEVICES: usize = 1024;

pub(super) fn parse(text: &str) -> Result<Definition, String> {
    let document = xml::parse(text)?;
    let domain = document.root_element();
    let mut it = Definition::default();
    if !domain.has_tag_name("domain") {
        return Err(format!(
            "its root element is <{}>, not <domain>",
            domain.tag_name().name()
        ));
    }
    let value = |name| child(domain, name).and_then(|node| node.text()).map(str::trim);
    it.vm.name = value("name").unwrap_or_default().to_owned();
    let uuid = value("uuid").map(text::uuid).transpose()?;
    it.vm.uuid = value("hwuuid").map(text::uuid).transpose()?.or(uuid.clone());
    it.vm.vcpus = Some(text::count(
        property(domain, "vcpu", "current")
            .or(value("vcpu"))
            .unwrap_or("1"),
        "a number of CPUs",
    )?);
    it.vm.memory_bytes = child(domain, "memory")
        .or(child(domain, "currentMemory"))
        .map(memory)
        .transpose()?;
    it.vm.windows = elements(domain, "hyperv").next().is_some()
        || elements(domain, "os")
            .any(|os| attribute(os, "id").is_some_and(|id| id.contains("microsoft.com/win")));
    if attribute(domain, "id").is_some_and(|id| id != "-1") {
        it.warn("the domain was running when it was dumped; if it still is, the copy of its disks is inconsistent");
    }
    firmware(&mut it, child(domain, "os").ok_or("it has no <os>")?)?;
    let devices = child(domain, "devices").ok_or("it has no <devices>")?;
    let nodes: Vec<_> = domain
        .children()
        .chain(devices.children())
        .filter(Node::is_element)
        .collect();
    if nodes.len() > MAX_DEVICES {
        return Err(format!("it has more than {MAX_DEVICES} devices"));
    }
    let mut disks = Vec::new();
    for node in nodes {
        match node.tag_name().name() {
            "disk" => disks.push((
                property(node, "target", "dev").ok_or("a <disk> has no <target dev>")?,
                node,
            )),
            "interface" if attribute(node, "type") != Some("hostdev") => add_nic(&mut it, node)?,
            "tpm"
                if property(node, "backend", "type") == Some("emulator")
                    && property(node, "backend", "version") != Some("1.2") =>
            {
                it.vm.tpm = true;
                if let Some(uuid) = uuid
                    .as_ref()
                    .filter(|_| elements(node, "encryption").next().is_none())
                {
                    it.refer(
                        TPM_STATE,
                        &format!("/var/lib/libvirt/swtpm/{uuid}/tpm2/tpm2-00.permall"),
                        Some(DiskFormat::Raw),
                    );
                }
            }
            "cpu" if attribute(node, "mode").is_some_and(|mode| mode.starts_with("host-")) => {}
            "clock" if !it.vm.windows && attribute(node, "offset").is_some_and(|offset| offset != "utc") => {
                it.lose("the clock's offset from UTC")
            }
            "serial" if attribute(node, "type") == Some("pty") => {}
            "channel" if property(node, "target", "name") == Some("org.qemu.guest_agent.0") => {}
            name if SILENT.split(' ').any(|silent| silent == name) => {}
            name => it.lose(
                attribute(node, "type")
                    .map_or_else(|| format!("<{name}>"), |kind| format!("<{name} type='{kind}'>")),
            ),
        }
    }
    // libvirt sorts the disks of a bus by their targets, and keeps the order of the buses.
    let buses: Vec<_> = disks
        .iter()
        .map(|(_, disk)| property(*disk, "target", "bus"))
        .collect();
    disks.sort_by_key(|(name, disk)| {
        (
            buses
                .iter()
                .position(|bus| *bus == property(*disk, "target", "bus")),
            name.len(),
            *name,
        )
    });
    let mut order = Vec::new();
    for (name, disk) in disks {
        add_disk(&mut it, devices, name, disk)?;
        if let Some(place) = property(disk, "boot", "order") {
            order.push((text::count(place, "a boot order")?, name));
        }
    }
    order.sort_unstable();
    it.boot_from(order.into_iter().map(|(_, name)| name));
    Ok(it)
}

/// Parses a memory size element into bytes. `KB` is 1000 bytes; `k` and `KiB` are 1024.
fn memory(node: Node<'_, '_>) -> Result<u64, String> {
    let number = node.text().unwrap_or_default().trim();
    let unit = attribute(node, "unit").unwrap_or("KiB");
    let lower = unit.to_ascii_lowercase();
    let factor = match ['k', 'm', 'g', 't']
        .into_iter()
        .zip(1..)
        .find_map(|(prefix, power)| Some((lower.strip_prefix(prefix)?, power)))
    {
        Some(("" | "ib", power)) => Some(1024_u64.pow(power)),
        Some(("b", power)) => Some(1000_u64.pow(power)),
        _ => ["b", "byte", "bytes"].contains(&lower.as_str()).then_some(1),
    };
    factor
        .and_then(|factor| number.parse::<u64>().ok()?.checked_mul(factor))
        .ok_or_else(|| format!("`{number}` in `{unit}` is not a memory size"))
}

fn firmware(it: &mut Definition, os: Node<'_, '_>) -> Result<(), String> {
    let kind = field(os, "type").unwrap_or("hvm");
    let architecture = property(os, "type", "arch").unwrap_or("x86_64");
    if kind != "hvm" || !["x86_64", "i686"].contains(&architecture) {
        return Err(format!(
            "it is a `{kind}` guest for {architecture}, and only `hvm` on x86 is supported"
        ));
    }
    if child(os, "kernel").is_some() {
        it.lose("direct kernel boot; the disk needs a boot loader");
    }
    it.vm.uefi = attribute(os, "firmware") == Some("efi")
        || property(os, "loader", "type") == Some("pflash")
        || field(os, "loader").is_some_and(|path| path.contains("OVMF"));
    it.vm.secure_boot = property(os, "nvram", "template")
        .is_some_and(|path| path.contains(".ms.") || path.contains(".secboot."))
        || elements(os, "feature").any(|node| {
            (attribute(node, "name"), attribute(node, "enabled")) == (Some("enrolled-keys"), Some("yes"))
        });
    if let Some(nvram) = child(os, "nvram")
        && let Some(path) = location(nvram)
            .or(field(os, "nvram"))
            .filter(|path| !path.is_empty())
    {
        it.refer(
            UEFI_VARIABLES,
            path,
            DiskFormat::named(attribute(nvram, "format").unwrap_or("raw")),
        );
    }
    Ok(())
}

/// Returns the path or volume name in the node's `<source>` element.
fn location<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    ["file", "dev", "volume", "name", "dir"]
        .into_iter()
        .find_map(|name| property(node, "source", name))
}

fn add_disk(
    it: &mut Definition,
    devices: Node<'_, '_>,
    name: &str,
    disk: Node<'_, '_>,
) -> Result<(), String> {
    match attribute(disk, "device").unwrap_or("disk") {
        "cdrom" => it.add_cdrom(location(disk)),
        "floppy" => it.lose(format!("the floppy drive {name}")),
        _ => {
            // Encrypted and sliced disks cannot be read directly, whatever their format.
            let layer = ["encryption", "slices"]
                .into_iter()
                .find(|layer| elements(disk, layer).next().is_some());
            let kind = property(disk, "driver", "type");
            let format = kind.and_then(DiskFormat::named).filter(|_| layer.is_none());
            let unknown = kind
                .filter(|_| format.is_none())
                .map(|kind| format!("the unsupported format `{kind}`"));
            let why = layer.map(|layer| format!("<{layer}>")).or(unknown);
            it.unreadable.extend(why.map(|why| (name.to_owned(), why)));
            it.refer(name, location(disk).unwrap_or(name), format);
            for option in ["readonly", "shareable", "iotune", "wwn", "blockio"]
                .into_iter()
                .filter(|option| child(disk, option).is_some())
            {
                it.lose(format!("<{option}> of {name}"));
            }
            let implied = [("vd", "virtio"), ("sd", "scsi")]
                .into_iter()
                .find(|(prefix, _)| name.starts_with(prefix));
            let mut controller =
                property(disk, "target", "bus").unwrap_or(implied.map_or("ide", |(_, bus)| bus));
            let mut serial = field(disk, "serial").map(str::to_owned);
            if controller == "scsi" {
                let address = ["controller", "bus", "target", "unit"]
                    .map(|part| property(disk, "address", part).unwrap_or("0"));
                let is_its = |node: &Node<'_, '_>| {
                    attribute(*node, "type") == Some("scsi")
                        && attribute(*node, "index").unwrap_or("0") == address[0]
                };
                controller = elements(devices, "controller")
                    .find(is_its)
                    .and_then(|node| attribute(node, "model"))
                    .unwrap_or("lsilogic");
                // A disk without a serial number appears in the guest's `/dev/disk/by-id` under QEMU's drive
                // name. Using that name as the serial number preserves the path.
                serial = serial
                    .or_else(|| child(disk, "address").map(|_| format!("drive-scsi{}", address.join("-"))));
            }
            let bus = it.bus(name, controller, Bus::Scsi);
            it.add_disk(name, bus, serial.as_deref(), 0)?;
        }
    }
    Ok(())
}

fn add_nic(it: &mut Definition, nic: Node<'_, '_>) -> Result<(), String> {
    let name = format!("net{}", it.vm.nics.len());
    let source = ["network", "bridge", "dev"]
        .into_iter()
        .find_map(|kind| property(nic, "source", kind));
    let tags = elements(nic, "tag").filter_map(|tag| attribute(tag, "id"));
    let network = Vec::from_iter(source.or(attribute(nic, "type")).into_iter().chain(tags)).join(".");
    for option in ["bandwidth", "filterref", "mtu", "link"]
        .into_iter()
        .filter(|option| child(nic, option).is_some())
    {
        it.lose(format!("<{option}> of {name}"));
    }
    it.add_nic(
        &name,
        property(nic, "model", "type").unwrap_or("rtl8139"),
        property(nic, "mac", "address"),
        &network,
    )
}
