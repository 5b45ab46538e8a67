//! Reads an OVF descriptor (DMTF DSP0243), with VMware's, VirtualBox's and Hearth's extensions.
//!
//! Hearth's own exports add attributes such as `uuid`, `chipset`, `bus` and `bootIndex`. They take precedence over
//! what the rest of the descriptor says.
//!
//! An error is a sentence fragment in which "it" is the descriptor. The caller adds the context.

use plasmavmc_core::pci::Chipset;
use roxmltree::Node;

use super::definition::UNKNOWN_SIZE;
use super::resource_type::{
    CD_DRIVES, CONTROLLERS, DISKS, ETHERNET, IDE_CONTROLLER, MEMORY, PROCESSOR, SCSI_CONTROLLER,
};
use super::xml::{self, attribute, elements, field};
use super::{Bus, Definition, Description, DiskOptions, NicOptions, UEFI_VARIABLES, text};

const MAX_ITEMS: usize = 256;
/// The children of `<VirtualSystem>` that are read or only describe it. Any other causes a warning.
const KNOWN_SECTIONS: &str = "Info Name AnnotationSection BootOrderSection EulaSection Machine OperatingSystemSection \
    ProductSection VirtualHardwareSection";
/// The beginnings of the keys of VMware's settings that are read, or only concern VMware's own programs.
const KNOWN_VMWARE_KEYS: &str = "bios.hddOrder bootOptions.efiSecureBootEnabled cpuHot firmware flags. memoryHotAdd nvram \
    pciBridge powerOpInfo. svga. tools. uefi.secureBoot. vmware.tools.";
const MAX_SIZE_BYTES: u64 = 1 << 60;

pub(crate) fn is_descriptor(text: &str) -> bool {
    text.trim_start().starts_with('<') && text.contains("Envelope") && text.contains("VirtualSystem")
}

/// Returns the name and size of each file that a descriptor lists. The size is 0 if the descriptor omits it.
pub(crate) fn references(text: &str) -> Vec<(String, u64)> {
    let Ok(document) = xml::parse(text) else {
        return Vec::new();
    };
    let parse_reference = |file| {
        let size = attribute(file, "size").and_then(|size| size.parse().ok());
        Some((attribute(file, "href")?.to_owned(), size.unwrap_or(0)))
    };
    elements(document.root(), "File")
        .filter_map(parse_reference)
        .take(MAX_ITEMS)
        .collect()
}

pub(crate) fn parse(text: &str) -> Result<Definition, String> {
    let document = xml::parse(text)?;
    let root = document.root();
    let systems: Vec<_> = elements(root, "VirtualSystem").collect();
    let [system] = systems[..] else {
        return Err(format!("it describes {} VMs, not one", systems.len()));
    };
    let hardware = elements(system, "VirtualHardwareSection")
        .next()
        .ok_or("it has no VirtualHardwareSection")?;
    let items = default_items(root, hardware);
    if items.len() > MAX_ITEMS {
        return Err(format!("it has more than {MAX_ITEMS} devices"));
    }

    let mut definition = Definition {
        vm: parse_platform(system),
        ..Definition::default()
    };
    let name = xml::child(system, "Name").and_then(|name| name.text());
    definition.vm.name = name
        .or(attribute(system, "id"))
        .unwrap_or_default()
        .trim()
        .to_owned();
    let uuid = attribute(system, "uuid").or_else(|| xml::child_attribute(system, "Machine", "uuid"));
    definition.vm.uuid = uuid.map(text::normalize_uuid).transpose()?;
    if let Some(file) = attribute(system, "uefiVariables") {
        definition.add_file(UEFI_VARIABLES, file, None);
    }

    add_hardware(&mut definition, root, system, &items)?;
    order_disks(&mut definition, root, system, &items);
    if let Some(section) = xml::child(system, "AnnotationSection") {
        definition.set_notes(field(section, "Annotation").unwrap_or_default());
    }
    warn_unused_settings(&mut definition, system, hardware);
    definition.vm.options.chipset = parse_chipset(system, &items)?;
    if definition.vm.options.chipset.is_none() {
        definition.warn("the descriptor names no chipset, so the VM gets q35");
    }
    if elements(system, "ProductSection").any(|section| xml::child(section, "Property").is_some()) {
        definition.warn_dropped("the OVF environment with the appliance's properties");
    }
    Ok(definition)
}

/// Whether Hearth has written the descriptor of these items.
fn is_hearths_export(items: &[Node<'_, '_>]) -> bool {
    items.iter().any(|item| attribute(*item, "bus").is_some())
}

fn parse_chipset(system: Node<'_, '_>, items: &[Node<'_, '_>]) -> Result<Option<Chipset>, String> {
    let virtualbox_name = elements(system, "Chipset").find_map(|node| attribute(node, "type"));
    if let Some(name) = attribute(system, "chipset").or(virtualbox_name) {
        return match name.to_ascii_lowercase().as_str() {
            "q35" | "ich9" => Ok(Some(Chipset::Q35)),
            "i440fx" | "piix3" => Ok(Some(Chipset::I440fx)),
            _ => Err(format!("its chipset `{name:.40}` is not supported")),
        };
    }
    if is_hearths_export(items) {
        return Ok(Some(Chipset::Q35));
    }
    // VMware emulates the 440BX, and VirtualBox names its chipset unless that is the 440FX.
    let family = field(system, "VirtualSystemType")
        .unwrap_or_default()
        .to_ascii_lowercase();
    Ok((family.starts_with("vmx-") || family.starts_with("virtualbox")).then_some(Chipset::I440fx))
}

/// Adds the supported hardware items, and warns about the others.
fn add_hardware(
    definition: &mut Definition,
    root: Node<'_, '_>,
    system: Node<'_, '_>,
    items: &[Node<'_, '_>],
) -> Result<(), String> {
    for &item in items {
        let quantity = field(item, "VirtualQuantity").unwrap_or_default();
        let subtype = field(item, "ResourceSubType").unwrap_or_default();
        match field(item, "ResourceType").unwrap_or_default() {
            PROCESSOR => definition.vm.vcpus = Some(text::parse_count(quantity, "a number of CPUs")?),
            MEMORY => {
                let units = field(item, "AllocationUnits").unwrap_or("MegaBytes");
                definition.vm.memory_bytes = Some(parse_size(quantity, units)?);
            }
            ETHERNET => add_nic(definition, system, item)?,
            kind if DISKS.contains(&kind) => add_disk(definition, root, items, item)?,
            kind if CD_DRIVES.contains(&kind) => definition.add_cdrom(field(item, "HostResource")),
            // A controller is read together with its disks. VMCI is VMware's channel to its own host.
            kind if CONTROLLERS.contains(&kind) || subtype == "vmware.vmci" => {}
            _ if subtype == "vmware.vtpm" => definition.vm.tpm = true,
            kind => {
                let label = field(item, "ElementName")
                    .or(field(item, "Caption"))
                    .unwrap_or(kind);
                definition.warn_dropped(format!("the device `{label}`"));
            }
        }
    }
    Ok(())
}

fn warn_unused_settings(definition: &mut Definition, system: Node<'_, '_>, hardware: Node<'_, '_>) {
    for name in system
        .children()
        .filter(Node::is_element)
        .map(|node| node.tag_name().name())
    {
        if !KNOWN_SECTIONS.split(' ').any(|known| known == name) {
            definition.warn_dropped(format!("<{name}>"));
        }
    }
    let is_on = |node: &Node<'_, '_>| {
        attribute(*node, "value").is_some_and(|value| text::parse_bool(value) != Ok(false))
    };
    let is_unknown = |key: &&str| !KNOWN_VMWARE_KEYS.split(' ').any(|known| key.starts_with(known));
    let keys = hardware
        .children()
        .filter(is_on)
        .filter_map(|node| attribute(node, "key"));
    definition.warn_unused(keys.filter(is_unknown));
}

/// Sorts the disks by their addresses, as the source's firmware does, and applies an explicit boot order. A
/// descriptor may list its disks in any order.
fn order_disks(
    definition: &mut Definition,
    root: Node<'_, '_>,
    system: Node<'_, '_>,
    items: &[Node<'_, '_>],
) {
    let is_disk =
        |item: &Node<'_, '_>| field(*item, "ResourceType").is_some_and(|kind| DISKS.contains(&kind));
    let disk_items = Vec::from_iter(items.iter().copied().filter(is_disk));
    let controller_kind = |item: Node<'_, '_>| field(parent_item(items, item)?, "ResourceType");
    let number = |item: Node<'_, '_>, name| field(item, name).and_then(|text| text.parse::<u32>().ok());

    // `add_hardware` has added one disk for each of these items.
    let mut disks = Vec::from_iter(
        disk_items
            .iter()
            .copied()
            .zip(std::mem::take(&mut definition.vm.disks)),
    );
    disks.sort_by_cached_key(|(item, _)| {
        let is_same_kind = |other: &Node<'_, '_>| controller_kind(*other) == controller_kind(*item);
        let controller_number = parent_item(items, *item).and_then(|parent| number(parent, "Address"));
        (
            disk_items.iter().position(is_same_kind),
            controller_number,
            number(*item, "AddressOnParent"),
        )
    });

    // VMware names the boot disk by its item or by its address, and oVirt marks its `<Disk>`.
    let boot_ids =
        Vec::from_iter(elements(system, "BootOrderSection").filter_map(|node| attribute(node, "instanceId")));
    let hdd_order = system
        .descendants()
        .find(|node| attribute(*node, "key") == Some("bios.hddOrder"));
    let boot_addresses = hdd_order
        .and_then(|node| attribute(node, "value"))
        .unwrap_or_default();
    let boot_rank = |item: Node<'_, '_>| {
        let by_id = boot_ids
            .iter()
            .position(|id| Some(*id) == field(item, "InstanceID"));
        let address = vmware_address(items, item);
        let by_address = boot_addresses
            .split(',')
            .position(|listed| Some(listed.trim()) == address.as_deref());
        let disk_id = field(item, "HostResource").and_then(|reference| reference.rsplit('/').next());
        let is_marked = elements(root, "Disk")
            .any(|disk| attribute(disk, "diskId") == disk_id && attribute(disk, "boot") == Some("true"));
        by_id.or(by_address).or(is_marked.then_some(0))
    };
    let mut boot_order = Vec::from_iter(
        disks
            .iter()
            .filter_map(|(item, disk)| Some((boot_rank(*item)?, disk.name.clone()))),
    );
    boot_order.sort_by_key(|(rank, _)| *rank);

    definition.vm.disks = disks.into_iter().map(|(_, disk)| disk).collect();
    // Hearth's disks are in their order, and have their boot indexes already.
    if !is_hearths_export(items) {
        definition.boot_first(boot_order.iter().map(|(_, name)| name.as_str()));
    }
}

/// Returns a disk's name in a VMX file, such as `scsi0:1`.
fn vmware_address(items: &[Node<'_, '_>], item: Node<'_, '_>) -> Option<String> {
    let controller = parent_item(items, item)?;
    let kind = match field(controller, "ResourceType")? {
        IDE_CONTROLLER => "ide",
        SCSI_CONTROLLER => "scsi",
        _ if field(controller, "ResourceSubType")?.contains("nvme") => "nvme",
        _ => "sata",
    };
    Some(format!(
        "{kind}{}:{}",
        field(controller, "Address")?,
        field(item, "AddressOnParent")?
    ))
}

/// Returns the hardware items of the default deployment option.
///
/// A descriptor may offer several options, such as a small and a large VM. If none is marked as the default,
/// the first is used.
fn default_items<'a, 'i>(root: Node<'a, 'i>, hardware: Node<'a, 'i>) -> Vec<Node<'a, 'i>> {
    let options: Vec<_> = elements(root, "DeploymentOptionSection")
        .take(1)
        .flat_map(|section| elements(section, "Configuration"))
        .collect();
    let marked_default = options
        .iter()
        .find(|option| attribute(**option, "default") == Some("true"));
    let default_id = marked_default
        .or(options.first())
        .and_then(|option| attribute(*option, "id"));
    let applies = |item: &Node<'_, '_>| {
        let is_hardware_item = matches!(
            item.tag_name().name(),
            "Item" | "StorageItem" | "EthernetPortItem"
        );
        // An item that lists no options belongs to all of them.
        let is_in_default_option = attribute(*item, "configuration")
            .is_none_or(|option_ids| option_ids.split_whitespace().any(|id| Some(id) == default_id));
        // An item with another bound only states a minimum or a maximum.
        let is_actual_value = attribute(*item, "bound").is_none_or(|bound| bound == "normal");
        is_hardware_item && is_in_default_option && is_actual_value
    };
    hardware.children().filter(applies).collect()
}

/// Reads the firmware, TPM and guest OS settings from the VMware and VirtualBox extensions.
fn parse_platform(system: Node<'_, '_>) -> Description {
    let has_vmware_setting = |key: &str, value: &str| {
        let attribute_equals = |node, name, text: &str| {
            attribute(node, name).is_some_and(|actual| actual.eq_ignore_ascii_case(text))
        };
        system
            .descendants()
            .any(|node| attribute_equals(node, "key", key) && attribute_equals(node, "value", value))
    };
    let has_virtualbox_type = |name, prefix: &str| {
        elements(system, name)
            .any(|node| attribute(node, "type").is_some_and(|kind| kind.starts_with(prefix)))
    };
    let os_names = elements(system, "OperatingSystemSection").flat_map(|section| {
        [
            attribute(section, "osType"),
            field(section, "OSType"),
            field(section, "Description"),
        ]
    });
    let is_windows = |name: &str| {
        let name = name.to_ascii_lowercase();
        name.starts_with("win") || name.starts_with("microsoft windows")
    };
    let uefi = has_vmware_setting("firmware", "efi") || has_virtualbox_type("Firmware", "EFI");
    let secure_boot = has_vmware_setting("uefi.secureBoot.enabled", "true")
        || has_vmware_setting("bootOptions.efiSecureBootEnabled", "true");
    Description {
        uefi,
        secure_boot: uefi && secure_boot,
        tpm: has_virtualbox_type("TrustedPlatformModule", "v2"),
        windows: os_names.flatten().any(is_windows),
        ..Description::default()
    }
}

fn add_nic(definition: &mut Definition, system: Node<'_, '_>, item: Node<'_, '_>) -> Result<(), String> {
    let index = definition.vm.nics.len();
    // VirtualBox records the MAC address and the use of virtio only in its vendor section. The enabled
    // adapters there are in the same order as the NIC items.
    let adapter = elements(system, "Adapter")
        .filter(|adapter| attribute(*adapter, "enabled") == Some("true"))
        .nth(index);
    let virtualbox_attribute = |name| adapter.and_then(|adapter| attribute(adapter, name));
    let virtualbox_virtio = virtualbox_attribute("type").filter(|kind| *kind == "virtio");
    let model = attribute(item, "model")
        .or(virtualbox_virtio)
        .or(field(item, "ResourceSubType"));
    let mac = field(item, "Address").or(virtualbox_attribute("MACAddress"));
    if field(item, "AutomaticAllocation") == Some("false") {
        definition.warn_dropped(format!("that nic{} is disconnected", index + 1));
    }
    definition.add_nic(
        &format!("nic{}", index + 1),
        model.unwrap_or("e1000"),
        mac,
        field(item, "Connection").unwrap_or_default(),
        NicOptions {
            mtu: text::parse_limit(attribute(item, "mtu"))?,
            ingress_bits_per_second: text::parse_limit(attribute(item, "ingressBitsPerSecond"))?,
            egress_bits_per_second: text::parse_limit(attribute(item, "egressBitsPerSecond"))?,
            pci_address: attribute(item, "pciAddress")
                .map(|text| text::parse_number(text, "a PCI address"))
                .transpose()?,
            boot_index: text::parse_limit(attribute(item, "bootIndex"))?,
        },
    )
}

/// Adds the disk that `item` refers to with a reference such as `ovf:/disk/vmdisk1` or `ovf:/file/file1`.
fn add_disk(
    definition: &mut Definition,
    root: Node<'_, '_>,
    items: &[Node<'_, '_>],
    item: Node<'_, '_>,
) -> Result<(), String> {
    let name = format!("disk{}", definition.vm.disks.len() + 1);
    let reference = field(item, "HostResource").unwrap_or_default();
    let unknown_disk_error = || format!("it refers to an unknown disk `{reference}`");
    let (kind, id) = reference.rsplit_once('/').ok_or_else(unknown_disk_error)?;

    // A reference names either a `<File>`, or a `<Disk>`. A `<Disk>` names a `<File>` unless it is blank.
    let mut file_id = Some(id);
    let mut size_bytes = UNKNOWN_SIZE;
    if !kind.ends_with("file") {
        let disk = elements(root, "Disk")
            .find(|disk| attribute(*disk, "diskId") == Some(id))
            .ok_or_else(unknown_disk_error)?;
        if attribute(disk, "parentRef").is_some_and(|parent| !parent.is_empty()) {
            return Err(format!("its disk `{id}` has only the changes to another disk"));
        }
        file_id = attribute(disk, "fileRef");
        // The declared capacity matters only for a blank disk. Otherwise the size comes from the disk's file.
        if file_id.is_none() {
            size_bytes = declared_capacity(root, disk)?;
        }
    }
    if file_id.is_some() {
        let href = elements(root, "File")
            .find(|file| attribute(*file, "id") == file_id)
            .and_then(|file| attribute(file, "href"))
            .ok_or_else(unknown_disk_error)?;
        definition.add_file(&name, href, None);
    }

    let controller = attribute(item, "bus")
        .or(parent_controller(items, item))
        .unwrap_or("sata");
    let fallback_bus = Bus::Sata;
    let bus = definition.map_bus(&name, controller, fallback_bus);
    definition.add_disk(
        &name,
        bus,
        attribute(item, "serial"),
        size_bytes,
        DiskOptions {
            boot_index: text::parse_limit(attribute(item, "bootIndex"))?,
            max_iops: text::parse_limit(attribute(item, "maxIops"))?,
            max_bytes_per_second: text::parse_limit(attribute(item, "maxBytesPerSecond"))?,
        },
    )
}

/// Returns the capacity that a `<Disk>` element declares, in bytes.
fn declared_capacity(root: Node<'_, '_>, disk: Node<'_, '_>) -> Result<u64, String> {
    let capacity = attribute(disk, "capacity").unwrap_or_default();
    let units = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");

    // The capacity may be a `${key}` reference to a product property.
    if let Some(key) = capacity
        .strip_prefix("${")
        .and_then(|rest| rest.strip_suffix('}'))
        && let Some(property) = elements(root, "Property").find(|node| attribute(*node, "key") == Some(key))
        && let Some(value) = attribute(property, "value")
    {
        return parse_size(value, units);
    }
    parse_size(capacity, units)
}

/// Returns the item of a disk's controller.
fn parent_item<'a, 'i>(items: &[Node<'a, 'i>], item: Node<'_, '_>) -> Option<Node<'a, 'i>> {
    let parent_id = field(item, "Parent")?;
    let is_parent = |other: &Node<'_, '_>| field(*other, "InstanceID") == Some(parent_id);
    items.iter().copied().find(is_parent)
}

/// Returns the kind of a disk's controller.
fn parent_controller<'a>(items: &[Node<'a, '_>], item: Node<'_, '_>) -> Option<&'a str> {
    let parent = parent_item(items, item)?;
    match field(parent, "ResourceType") {
        Some(IDE_CONTROLLER) => Some("ide"),
        _ => field(parent, "ResourceSubType"),
    }
}

/// Converts a quantity to bytes. `units` is a programmatic unit (DSP0004) such as `byte * 2^20`, or a word
/// such as `MegaBytes` from older exporters.
fn parse_size(quantity: &str, units: &str) -> Result<u64, String> {
    let normalized_units = units.replace(' ', "").to_ascii_lowercase();
    let power = |base: u64, exponent: &str| base.checked_pow(exponent.parse().ok()?);
    let unit_bytes = match normalized_units.as_str() {
        "byte" | "bytes" => Some(1),
        "kilobytes" | "kb" => Some(1 << 10),
        "megabytes" | "mb" => Some(1 << 20),
        "gigabytes" | "gb" => Some(1 << 30),
        other => match other.split_once('^') {
            Some(("byte*2", exponent)) => power(2, exponent),
            Some(("byte*10", exponent)) => power(10, exponent),
            _ => None,
        },
    };
    let size_error = || format!("`{quantity}` in `{units}` is not a size");
    let unit_bytes = unit_bytes.ok_or_else(size_error)?;
    let count: u64 = quantity.parse().map_err(|_| size_error())?;
    count
        .checked_mul(unit_bytes)
        .filter(|bytes| (1..=MAX_SIZE_BYTES).contains(bytes))
        .ok_or_else(size_error)
}
