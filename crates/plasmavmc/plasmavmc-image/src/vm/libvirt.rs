//! Reads a libvirt domain, as `virsh dumpxml` prints it.
//!
//! Of the XML helpers, `child` and `child_attribute` look at direct children, while `elements` and `field`
//! (an element's text) search all descendants.

use roxmltree::Node;

use super::definition::UNKNOWN_SIZE;
use super::xml::{self, attribute, child, child_attribute, elements, field};
use super::{Bus, Definition, DiskOptions, NicOptions, TPM_STATE, UEFI_VARIABLES, libvirt_pci, text};
use crate::bytes::printable;
use crate::detect::DiskFormat;

/// Elements that cause no "not kept" warning. They are parsed elsewhere, only concern the source host, or
/// request something that every Hearth VM has.
const IGNORED_ELEMENTS: &str = "name uuid hwuuid genid title description metadata memory currentMemory vcpu cpu os features clock devices pm resource \
    seclabel on_poweroff on_reboot on_crash emulator controller console input graphics video audio memballoon rng watchdog panic";
/// For each element, its children that are read, only concern the source host, or request something that every
/// Hearth VM has. Any other child causes a warning.
const KNOWN_CHILDREN: [(&str, &str); 9] = [
    (
        "os",
        "type loader nvram firmware boot bootmenu kernel initrd cmdline",
    ),
    ("features", "acpi apic pae vmport smm hyperv"),
    ("memoryBacking", "hugepages"),
    ("cputune", "vcpupin"),
    ("cpu", "model vendor topology"),
    (
        "disk",
        "driver source target address alias backingStore boot serial iotune encryption auth",
    ),
    ("iotune", "total_bytes_sec total_iops_sec group_name"),
    (
        "interface",
        "mac source target model driver address alias rom vlan bandwidth mtu boot",
    ),
    ("bandwidth", "inbound outbound"),
];
const MAX_DEVICES: usize = 1024;

pub(super) fn parse(text: &str) -> Result<Definition, String> {
    let document = xml::parse(text)?;
    let domain = document.root_element();
    let mut definition = Definition::default();
    if !domain.has_tag_name("domain") {
        return Err(format!(
            "its root element is <{}>, not <domain>",
            domain.tag_name().name()
        ));
    }

    let child_text = |name| child(domain, name).and_then(|node| node.text()).map(str::trim);
    definition.vm.name = child_text("name").unwrap_or_default().to_owned();
    let domain_uuid = child_text("uuid").map(text::normalize_uuid).transpose()?;
    let hardware_uuid = child_text("hwuuid").map(text::normalize_uuid).transpose()?;
    // The guest sees `hwuuid` if there is one. `uuid` still names the directory of the TPM's state.
    definition.vm.uuid = hardware_uuid.or(domain_uuid.clone());

    // The text of `<vcpu>` is the maximum. The attribute `current` says how many of those are in use.
    let current_vcpus = child_attribute(domain, "vcpu", "current");
    let vcpus = current_vcpus.or(child_text("vcpu")).unwrap_or("1");
    definition.vm.vcpus = Some(text::parse_count(vcpus, "a number of CPUs")?);
    let memory = child(domain, "memory").or(child(domain, "currentMemory"));
    definition.vm.memory_bytes = memory.map(parse_memory_bytes).transpose()?;
    definition.vm.windows = is_windows(domain);

    // An inactive domain has no id, or the id -1.
    let was_running = attribute(domain, "id").is_some_and(|id| id != "-1");
    if was_running {
        definition.warn("the domain was running when it was dumped; if it still is, the copy of its disks is inconsistent");
    }

    let os = child(domain, "os").ok_or("it has no <os>")?;
    parse_firmware(&mut definition, os)?;
    let machine = child_attribute(os, "type", "machine").unwrap_or("pc");
    definition.vm.options.chipset = Some(text::parse_chipset(machine)?);
    // An empty `<genid/>` asks libvirt for a new ID.
    let generation_id = child_text("genid").filter(|id| !id.is_empty());
    definition.vm.options.generation_id = generation_id.map(text::normalize_uuid).transpose()?;
    let notes = Vec::from_iter(["title", "description"].into_iter().filter_map(child_text));
    definition.set_notes(&notes.join("\n\n"));
    if let Some(cpu) = child(domain, "cpu") {
        parse_cpu(&mut definition, cpu);
    }
    for section in ["os", "features"]
        .into_iter()
        .filter_map(|name| child(domain, name))
    {
        warn_unknown_children(
            &mut definition,
            section,
            &format!("<{}>", section.tag_name().name()),
        );
    }
    add_devices(&mut definition, domain, domain_uuid.as_deref())?;
    Ok(definition)
}

fn parse_cpu(definition: &mut Definition, cpu: Node<'_, '_>) {
    // The modes `host-passthrough`, `host-model` and `maximum` ask for as much of the host's CPU as possible.
    let model = match attribute(cpu, "mode").unwrap_or("custom") {
        "custom" => field(cpu, "model"),
        _ => None,
    };
    definition.vm.options.cpu_model = model.map(printable);
    if let Some(sockets) = child_attribute(cpu, "topology", "sockets").filter(|sockets| *sockets != "1") {
        definition.warn_dropped(format!("the {sockets:.10} sockets; all CPUs become cores of one"));
    }
    warn_unknown_children(definition, cpu, "<cpu>");
}

/// Recognises Windows by its Hyper-V enlightenments, or by the `<libosinfo:os>` element in the metadata.
fn is_windows(domain: Node<'_, '_>) -> bool {
    let has_enlightenments = elements(domain, "hyperv").next().is_some();
    let mut os_ids = elements(domain, "os").filter_map(|os| attribute(os, "id"));
    has_enlightenments || os_ids.any(|id| id.contains("microsoft.com/win"))
}

/// Adds the supported devices, and warns about other devices and settings.
fn add_devices(definition: &mut Definition, domain: Node<'_, '_>, uuid: Option<&str>) -> Result<(), String> {
    let devices = child(domain, "devices").ok_or("it has no <devices>")?;
    // The domain's own children are its settings. They are examined together with the devices.
    let nodes: Vec<_> = domain
        .children()
        .chain(devices.children())
        .filter(Node::is_element)
        .collect();
    if nodes.len() > MAX_DEVICES {
        return Err(format!("it has more than {MAX_DEVICES} devices"));
    }

    let mut disks = Vec::new();
    let mut boot_order = Vec::new();
    for node in nodes {
        match node.tag_name().name() {
            // Disks are added last, because they must be sorted first.
            "disk" => {
                let target = child_attribute(node, "target", "dev").ok_or("a <disk> has no <target dev>")?;
                disks.push((target, node));
            }
            "interface" if attribute(node, "type") != Some("hostdev") => {
                let name = format!("net{}", definition.vm.nics.len());
                add_nic(definition, devices, &name, node)?;
                boot_order.extend(parse_boot_order(node)?.map(|order| (order, name)));
            }
            "tpm" if is_emulated_tpm2(node) => add_tpm(definition, node, uuid),
            "clock" if !definition.vm.windows && has_offset_from_utc(node) => {
                definition.warn_dropped("the clock's offset from UTC");
            }
            name @ ("memoryBacking" | "cputune") => {
                if child(node, "hugepages").is_some() {
                    definition.warn_huge_pages();
                }
                if child(node, "vcpupin").is_some() {
                    definition.warn_pinned_cpus();
                }
                warn_unknown_children(definition, node, &format!("<{name}>"));
            }
            "vcpu" if attribute(node, "cpuset").is_some() => definition.warn_pinned_cpus(),
            _ if needs_no_warning(node) => {}
            name => match attribute(node, "type") {
                Some(kind) => definition.warn_dropped(format!("<{name} type='{kind}'>")),
                None => definition.warn_dropped(format!("<{name}>")),
            },
        }
    }
    add_drives(definition, devices, disks, &mut boot_order)?;

    // Without an order for each device, `<os>` lists kinds of devices.
    let os_children = child(domain, "os").into_iter().flat_map(|os| os.children());
    let kinds = os_children
        .filter(|node| node.has_tag_name("boot"))
        .filter_map(|node| attribute(node, "dev"));
    if kinds
        .take_while(|kind| *kind != "hd")
        .any(|kind| kind == "network")
    {
        boot_order.push((0, "net0".to_owned()));
    }
    boot_order.sort_unstable();
    definition.apply_boot_order(boot_order.iter().map(|(_, name)| name.as_str()));
    Ok(())
}

fn parse_boot_order(device: Node<'_, '_>) -> Result<Option<u32>, String> {
    let order = child_attribute(device, "boot", "order");
    order
        .map(|text| text::parse_count(text, "a boot order"))
        .transpose()
}

fn has_offset_from_utc(clock: Node<'_, '_>) -> bool {
    attribute(clock, "offset").is_some_and(|offset| offset != "utc")
}

/// Whether an element asks only for what a Hearth VM has by default, or is one of [`IGNORED_ELEMENTS`].
fn needs_no_warning(node: Node<'_, '_>) -> bool {
    match node.tag_name().name() {
        "serial" => attribute(node, "type") == Some("pty"),
        "channel" => child_attribute(node, "target", "name") == Some("org.qemu.guest_agent.0"),
        name => IGNORED_ELEMENTS.split(' ').any(|ignored| ignored == name),
    }
}

/// Gives the VM a TPM. Its state is imported only if it is not encrypted and the domain's `uuid` locates it.
fn add_tpm(definition: &mut Definition, node: Node<'_, '_>, uuid: Option<&str>) {
    definition.vm.tpm = true;
    let is_encrypted = elements(node, "encryption").next().is_some();
    if !is_encrypted && let Some(uuid) = uuid {
        definition.add_file(
            TPM_STATE,
            &format!("/var/lib/libvirt/swtpm/{uuid}/tpm2/tpm2-00.permall"),
            Some(DiskFormat::Raw),
        );
    }
}

fn is_emulated_tpm2(tpm: Node<'_, '_>) -> bool {
    child_attribute(tpm, "backend", "type") == Some("emulator")
        && child_attribute(tpm, "backend", "version") != Some("1.2")
}

/// Adds the `<disk>` elements, each given with its target name, and lists those that have a place in `boot_order`.
fn add_drives(
    definition: &mut Definition,
    devices: Node<'_, '_>,
    mut disks: Vec<(&str, Node<'_, '_>)>,
    boot_order: &mut Vec<(u32, String)>,
) -> Result<(), String> {
    // Sort the disks as libvirt does: the buses in the order of their first appearance, and the disks of a
    // bus by their target names.
    let buses: Vec<_> = disks
        .iter()
        .map(|(_, disk)| child_attribute(*disk, "target", "bus"))
        .collect();
    disks.sort_by_key(|(name, disk)| {
        let bus = child_attribute(*disk, "target", "bus");
        let bus_rank = buses.iter().position(|other| *other == bus);
        // Shorter names come first, so that `vdz` precedes `vdaa`.
        (bus_rank, name.len(), *name)
    });

    for (name, disk) in disks {
        match attribute(disk, "device") {
            Some("cdrom") => definition.add_cdrom(source_location(disk)),
            Some("floppy") => definition.warn_dropped(format!("the floppy drive {name}")),
            _ => add_disk(definition, devices, name, disk)?,
        }
        boot_order.extend(parse_boot_order(disk)?.map(|order| (order, name.to_owned())));
    }
    Ok(())
}

/// Parses a memory size element into bytes. `KB` is 1000 bytes; `k` and `KiB` are 1024.
fn parse_memory_bytes(node: Node<'_, '_>) -> Result<u64, String> {
    let number = node.text().unwrap_or_default().trim();
    let unit = attribute(node, "unit").unwrap_or("KiB");
    let factor = match unit.to_ascii_lowercase().as_str() {
        "b" | "byte" | "bytes" => Some(1),
        "k" | "kib" => Some(1 << 10),
        "m" | "mib" => Some(1 << 20),
        "g" | "gib" => Some(1 << 30),
        "t" | "tib" => Some(1 << 40),
        "kb" => Some(1_000),
        "mb" => Some(1_000_000),
        "gb" => Some(1_000_000_000),
        "tb" => Some(1_000_000_000_000),
        _ => None,
    };
    factor
        .and_then(|factor| number.parse::<u64>().ok()?.checked_mul(factor))
        .ok_or_else(|| format!("`{number}` in `{unit}` is not a memory size"))
}

fn parse_firmware(definition: &mut Definition, os: Node<'_, '_>) -> Result<(), String> {
    let kind = field(os, "type").unwrap_or("hvm");
    let architecture = child_attribute(os, "type", "arch").unwrap_or("x86_64");
    if kind != "hvm" || !["x86_64", "i686"].contains(&architecture) {
        return Err(format!(
            "it is a `{kind}` guest for {architecture}, and only `hvm` on x86 is supported"
        ));
    }
    if child(os, "kernel").is_some() {
        definition.warn_dropped("direct kernel boot; the disk needs a boot loader");
    }
    definition.vm.uefi = attribute(os, "firmware") == Some("efi")
        || child_attribute(os, "loader", "type") == Some("pflash")
        || field(os, "loader").is_some_and(|path| path.contains("OVMF"));
    // Debian's templates with enrolled keys have `.ms.` in their name, and Fedora's have `.secboot.`.
    let template_has_keys = child_attribute(os, "nvram", "template")
        .is_some_and(|path| path.contains(".ms.") || path.contains(".secboot."));
    let requests_enrolled_keys = elements(os, "feature").any(|node| {
        attribute(node, "name") == Some("enrolled-keys") && attribute(node, "enabled") == Some("yes")
    });
    definition.vm.secure_boot = template_has_keys || requests_enrolled_keys;

    // The file with the UEFI variables is named in a `<source>` child of `<nvram>`, or in its text.
    if let Some(nvram) = child(os, "nvram")
        && let Some(path) = source_location(nvram).or(field(os, "nvram"))
        && !path.is_empty()
    {
        definition.add_file(
            UEFI_VARIABLES,
            path,
            DiskFormat::from_name(attribute(nvram, "format").unwrap_or("raw")),
        );
    }
    Ok(())
}

/// Returns the path or volume name in the node's `<source>` element.
fn source_location<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    ["file", "dev", "volume", "name", "dir"]
        .into_iter()
        .find_map(|name| child_attribute(node, "source", name))
}

fn add_disk(
    definition: &mut Definition,
    devices: Node<'_, '_>,
    name: &str,
    disk: Node<'_, '_>,
) -> Result<(), String> {
    let format = match declared_format(disk) {
        Ok(format) => format,
        Err(reason) => {
            definition.unreadable_disks.insert(name.to_owned(), reason);
            None
        }
    };
    definition.add_file(name, source_location(disk).unwrap_or(name), format);
    warn_unknown_children(definition, disk, name);
    let mut options = DiskOptions::default();
    if let Some(limits) = child(disk, "iotune") {
        options.max_iops = text::parse_limit(field(limits, "total_iops_sec"))?;
        options.max_bytes_per_second = text::parse_limit(field(limits, "total_bytes_sec"))?;
        warn_unknown_children(definition, limits, name);
    }

    // Without an explicit bus, the prefix of the target name decides.
    let mut controller = match child_attribute(disk, "target", "bus") {
        Some(bus) => bus,
        None if name.starts_with("vd") => "virtio",
        None if name.starts_with("sd") => "scsi",
        None => "ide",
    };
    let mut serial = field(disk, "serial").map(str::to_owned);
    if controller == "scsi" {
        let address = ["controller", "bus", "target", "unit"]
            .map(|part| child_attribute(disk, "address", part).unwrap_or("0"));
        let [controller_index, ..] = address;
        controller = scsi_controller_model(devices, controller_index);
        // A disk without a serial number appears in the guest's `/dev/disk/by-id` under QEMU's drive
        // name. Using that name as the serial number preserves the path.
        if serial.is_none() && child(disk, "address").is_some() {
            serial = Some(format!("drive-scsi{}", address.join("-")));
        }
    }
    let bus = definition.map_bus(name, controller, Bus::Scsi);
    definition.add_disk(name, bus, serial.as_deref(), UNKNOWN_SIZE, options)
}

/// Returns the model of the SCSI controller with this index.
fn scsi_controller_model<'a>(devices: Node<'a, '_>, index: &str) -> &'a str {
    let controller = elements(devices, "controller").find(|node| {
        attribute(*node, "type") == Some("scsi") && attribute(*node, "index").unwrap_or("0") == index
    });
    controller
        .and_then(|node| attribute(node, "model"))
        .unwrap_or("lsilogic")
}

/// Warns about each child of `node` that is not in [`KNOWN_CHILDREN`]. `owner` names the node in the warning.
fn warn_unknown_children(definition: &mut Definition, node: Node<'_, '_>, owner: &str) {
    let entry = KNOWN_CHILDREN
        .iter()
        .find(|(parent, _)| *parent == node.tag_name().name());
    let known = entry.map_or("", |(_, children)| children);
    for name in node
        .children()
        .filter(Node::is_element)
        .map(|node| node.tag_name().name())
    {
        if !known.split(' ').any(|known| known == name) {
            definition.warn_dropped(format!("<{name}> of {owner}"));
        }
    }
}

/// Returns the format that a disk declares, if any. The error names what makes the disk unreadable.
fn declared_format(disk: Node<'_, '_>) -> Result<Option<DiskFormat>, String> {
    // Encrypted and sliced disks cannot be read directly, whatever their format.
    for layer in ["encryption", "slices"] {
        if elements(disk, layer).next().is_some() {
            return Err(format!("<{layer}>"));
        }
    }
    let Some(kind) = child_attribute(disk, "driver", "type") else {
        return Ok(None);
    };
    match DiskFormat::from_name(kind) {
        Some(format) => Ok(Some(format)),
        None => Err(format!("the unsupported format `{kind}`")),
    }
}

fn add_nic(
    definition: &mut Definition,
    devices: Node<'_, '_>,
    name: &str,
    nic: Node<'_, '_>,
) -> Result<(), String> {
    let source = ["network", "bridge", "dev"]
        .into_iter()
        .find_map(|kind| child_attribute(nic, "source", kind));
    // The network is named after its source and its VLAN tags, such as `br0.10`. A NIC without a source is
    // named after its type instead.
    let mut network_parts = Vec::new();
    if let Some(base) = source.or(attribute(nic, "type")) {
        network_parts.push(base);
    }
    network_parts.extend(elements(nic, "tag").filter_map(|tag| attribute(tag, "id")));
    let network = network_parts.join(".");

    warn_unknown_children(definition, nic, name);
    let mut options = NicOptions {
        mtu: text::parse_limit(child_attribute(nic, "mtu", "size"))?,
        pci_address: libvirt_pci::guest_address(devices, nic)?,
        ..NicOptions::default()
    };
    if let Some(bandwidth) = child(nic, "bandwidth") {
        let bits_per_second = |direction| -> Result<Option<u64>, String> {
            let kib_per_second: Option<u32> =
                text::parse_limit(child_attribute(bandwidth, direction, "average"))?;
            Ok(kib_per_second.map(|kib| u64::from(kib) * 1024 * 8))
        };
        options.ingress_bits_per_second = bits_per_second("inbound")?;
        options.egress_bits_per_second = bits_per_second("outbound")?;
        warn_unknown_children(definition, bandwidth, name);
    }
    let model = child_attribute(nic, "model", "type").unwrap_or("rtl8139");
    let mac = child_attribute(nic, "mac", "address");
    definition.add_nic(name, model, mac, &network, options)
}
