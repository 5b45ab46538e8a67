//! Reads the descriptor of an appliance (DMTF DSP0243), with VMware's, VirtualBox's and Hearth's extensions.

use roxmltree::Node;

use super::definition::UNKNOWN_SIZE;
use super::resource_type::{CD_DRIVES, CONTROLLERS, DISKS, ETHERNET, IDE_CONTROLLER, MEMORY, PROCESSOR};
use super::xml::{self, attribute, elements, field};
use super::{Bus, Definition, Description, UEFI_VARIABLES, text};

const MAX_ITEMS: usize = 256;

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
    let hardware = elements(system, "VirtualHardwareSection").next();
    let items = default_items(root, hardware.ok_or("it has no VirtualHardwareSection")?);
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
    if elements(system, "ProductSection").any(|section| xml::child(section, "Property").is_some()) {
        definition.warn_dropped("the OVF environment with the appliance's properties");
    }
    Ok(definition)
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
                definition.vm.memory_bytes = Some(parse_size(
                    quantity,
                    field(item, "AllocationUnits").unwrap_or("MegaBytes"),
                )?)
            }
            ETHERNET => add_nic(definition, system, item)?,
            kind if DISKS.contains(&kind) => add_disk(definition, root, items, item)?,
            kind if CD_DRIVES.contains(&kind) => definition.add_cdrom(field(item, "HostResource")),
            // A controller is read together with its disks. VMCI is VMware's channel to its own host.
            kind if CONTROLLERS.contains(&kind) || subtype == "vmware.vmci" => {}
            _ if subtype == "vmware.vtpm" => definition.vm.tpm = true,
            kind => definition.warn_dropped(format!(
                "the device `{}`",
                field(item, "ElementName")
                    .or(field(item, "Caption"))
                    .unwrap_or(kind)
            )),
        }
    }
    Ok(())
}

/// Returns the hardware items of the default deployment option, excluding items that only give a minimum or
/// maximum.
fn default_items<'a, 'i>(root: Node<'a, 'i>, hardware: Node<'a, 'i>) -> Vec<Node<'a, 'i>> {
    let options: Vec<_> = elements(root, "DeploymentOptionSection")
        .take(1)
        .flat_map(|section| elements(section, "Configuration"))
        .collect();
    let marked_default = options
        .iter()
        .find(|option| attribute(**option, "default") == Some("true"));
    let option_id = marked_default
        .or(options.first())
        .and_then(|option| attribute(*option, "id"));
    let applies = |item: &Node<'_, '_>| {
        let lists_option = |list: &str| list.split_whitespace().any(|id| Some(id) == option_id);
        matches!(
            item.tag_name().name(),
            "Item" | "StorageItem" | "EthernetPortItem"
        ) && attribute(*item, "configuration").is_none_or(lists_option)
            && attribute(*item, "bound").is_none_or(|bound| bound == "normal")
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
    // VirtualBox records the MAC address and the real NIC model only in its vendor section.
    let adapter = elements(system, "Adapter")
        .filter(|adapter| attribute(*adapter, "enabled") == Some("true"))
        .nth(index);
    let virtualbox_attribute = |name| attribute(adapter?, name);
    let model = attribute(item, "model")
        .or(virtualbox_attribute("type").filter(|kind| *kind == "virtio"))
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
    let find = |name, key, id| elements(root, name).find(|node| attribute(*node, key) == Some(id));
    let (kind, id) = reference.rsplit_once('/').ok_or_else(unknown_disk_error)?;

    // A reference names either a file, or a `<Disk>` element that may name one.
    let mut file = Some(id);
    let mut size_bytes = UNKNOWN_SIZE;
    if !kind.ends_with("file") {
        let disk = find("Disk", "diskId", id).ok_or_else(unknown_disk_error)?;
        if attribute(disk, "parentRef").is_some_and(|parent| !parent.is_empty()) {
            return Err(format!("its disk `{id}` has only the changes to another disk"));
        }
        file = attribute(disk, "fileRef");
        let capacity = attribute(disk, "capacity").unwrap_or_default();
        // The capacity may be a `${key}` reference to a product property.
        let key = capacity.strip_prefix("${").and_then(|key| key.strip_suffix('}'));
        let property = key.and_then(|key| attribute(find("Property", "key", key)?, "value"));
        let declared_bytes = parse_size(
            property.unwrap_or(capacity),
            attribute(disk, "capacityAllocationUnits").unwrap_or("byte"),
        );
        // The declared capacity matters only for a blank disk. Otherwise the size comes from the disk's file.
        size_bytes = if file.is_some() {
            UNKNOWN_SIZE
        } else {
            declared_bytes?
        };
    }
    if let Some(file) = file {
        let href = find("File", "id", file).and_then(|element| attribute(element, "href"));
        definition.add_file(&name, href.ok_or_else(unknown_disk_error)?, None);
    }

    let controller = parent_controller(items, item);
    let bus = definition.map_bus(
        &name,
        attribute(item, "bus").or(controller).unwrap_or("sata"),
        Bus::Sata,
    );
    definition.add_disk(&name, bus, attribute(item, "serial"), size_bytes)
}

/// Returns the kind of a disk's controller, which is the parent of the disk's `item`.
fn parent_controller<'a>(items: &[Node<'a, '_>], item: Node<'_, '_>) -> Option<&'a str> {
    let parent_id = field(item, "Parent")?;
    let parent = *items
        .iter()
        .find(|other| field(**other, "InstanceID") == Some(parent_id))?;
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
    let factor = match normalized_units.as_str() {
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
    let bytes = factor.and_then(|factor| quantity.parse::<u64>().ok()?.checked_mul(factor));
    bytes
        .filter(|bytes| (1..=1 << 60).contains(bytes))
        .ok_or_else(|| format!("`{quantity}` in `{units}` is not a size"))
}
