//! Reads the descriptor of an appliance (DMTF DSP0243), with VMware's and VirtualBox's extensions for firmware.

use roxmltree::{Document, Node, ParsingOptions};

use crate::Requirements;
use crate::bytes::printable;

/// Largest descriptor. They hold licence texts, but no data.
pub(crate) const MAX_BYTES: u64 = 4 << 20;
const MAX_NODES: u32 = 100_000;
/// The parser recurses, so this bounds its stack.
const MAX_DEPTH: usize = 64;
/// The root disk and eight more.
const MAX_DISKS: usize = 9;

/// Values of `ResourceType` in `CIM_ResourceAllocationSettingData`.
const PROCESSOR: &str = "3";
const MEMORY: &str = "4";
const DISKS: [&str; 2] = ["17", "31"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Descriptor {
    pub(crate) requirements: Requirements,
    /// The root disk first.
    pub(crate) disks: Vec<Disk>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Disk {
    /// The name of a member of the archive.
    File(String),
    /// A size in bytes.
    Empty(u64),
}

/// `None` if the file does not describe a VM; an error, as a clause, if it does and cannot be used.
pub(crate) fn parse(bytes: &[u8]) -> Option<Result<Descriptor, String>> {
    let text = decode(bytes);
    let text = text.trim_start_matches('\u{feff}').trim();
    (text.starts_with('<') && text.contains("Envelope") && text.contains("VirtualSystem"))
        .then(|| read(text).map_err(|why| printable(&why)))
}

/// Text outside of ASCII matters only in file names, so other 8-bit encodings need no table.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// An upper bound of how deeply elements are nested: a tag counts as closed only if that is certain.
fn depth(text: &str) -> usize {
    let (mut depth, mut deepest, mut rest) = (0_usize, 0, text);
    while let Some((_, tag)) = rest.split_once('<') {
        let skipped = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")]
            .into_iter()
            .find_map(|(open, close)| Some(tag.strip_prefix(open)?.split_once(close).unwrap_or_default().1));
        rest = skipped.unwrap_or(tag);
        if tag.starts_with('/') {
            depth = depth.saturating_sub(1);
        } else if skipped.is_none() {
            let mut quote = None;
            let end = tag.find(|c| {
                if quote == Some(c) {
                    quote = None;
                } else if quote.is_none() && matches!(c, '"' | '\'') {
                    quote = Some(c);
                }
                c == '<' || (c == '>' && quote.is_none())
            });
            depth += usize::from(
                !end.and_then(|end| tag.get(..end))
                    .is_some_and(|tag| tag.ends_with('/')),
            );
            deepest = deepest.max(depth);
        }
    }
    deepest
}

// Exporters disagree about namespaces, so only local names are compared.
fn elements<'a, 'i>(parent: Node<'a, 'i>, name: &'static str) -> impl Iterator<Item = Node<'a, 'i>> {
    parent
        .descendants()
        .filter(move |node| node.tag_name().name() == name)
}

fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let found = node.attributes().find(|attribute| attribute.name() == name);
    found.map(|attribute| attribute.value().trim())
}

fn field<'a>(item: Node<'a, '_>, name: &'static str) -> Option<&'a str> {
    elements(item, name).next()?.text().map(str::trim)
}

fn read(text: &str) -> Result<Descriptor, String> {
    if depth(text) > MAX_DEPTH {
        return Err(format!("it is nested more than {MAX_DEPTH} elements deep"));
    }
    let options = ParsingOptions {
        nodes_limit: MAX_NODES,
        ..ParsingOptions::default()
    };
    let document = Document::parse_with_options(text, options)
        .map_err(|error| format!("it is not valid XML: {error}"))?;
    let root = document.root();
    let systems: Vec<_> = elements(root, "VirtualSystem").collect();
    let [system] = systems[..] else {
        return Err(format!("it describes {} VMs, not one", systems.len()));
    };
    let hardware = elements(system, "VirtualHardwareSection").next();
    let items = default_items(root, hardware.ok_or("it has no VirtualHardwareSection")?);
    let mut requirements = firmware(system);
    let mut disks = Vec::new();
    for item in items {
        let quantity = field(item, "VirtualQuantity").unwrap_or_default();
        match field(item, "ResourceType").unwrap_or_default() {
            PROCESSOR => {
                let count = quantity.parse().ok().filter(|count| *count > 0);
                requirements.vcpus =
                    Some(count.ok_or_else(|| format!("`{quantity}` is not a number of CPUs"))?);
            }
            MEMORY => {
                let units = field(item, "AllocationUnits").unwrap_or("MegaBytes");
                requirements.memory_bytes = Some(size(quantity, units)?);
            }
            kind if DISKS.contains(&kind) => {
                disks.push(disk(root, field(item, "HostResource").unwrap_or_default())?);
                if disks.len() > MAX_DISKS {
                    return Err(format!("it has more than {MAX_DISKS} disks"));
                }
            }
            _ => requirements.tpm |= field(item, "ResourceSubType") == Some("vmware.vtpm"),
        }
    }
    Ok(Descriptor { requirements, disks })
}

/// The items of the default deployment option, without those that only state a range.
fn default_items<'a, 'i>(root: Node<'a, 'i>, hardware: Node<'a, 'i>) -> Vec<Node<'a, 'i>> {
    let options: Vec<_> = elements(root, "DeploymentOptionSection")
        .take(1)
        .flat_map(|section| elements(section, "Configuration"))
        .collect();
    let marked = options
        .iter()
        .find(|option| attribute(**option, "default") == Some("true"));
    let chosen = marked
        .or(options.first())
        .and_then(|option| attribute(*option, "id"));
    let applies = |item: &Node<'_, '_>| {
        let listed = |list: &str| list.split_whitespace().any(|id| Some(id) == chosen);
        matches!(item.tag_name().name(), "Item" | "StorageItem")
            && attribute(*item, "configuration").is_none_or(listed)
            && attribute(*item, "bound").is_none_or(|bound| bound == "normal")
    };
    hardware.children().filter(applies).collect()
}

fn firmware(system: Node<'_, '_>) -> Requirements {
    let vmware = |key: &str, value: &str| {
        let is = |node, name, text: &str| {
            attribute(node, name).is_some_and(|found| found.eq_ignore_ascii_case(text))
        };
        system
            .descendants()
            .any(|node| is(node, "key", key) && is(node, "value", value))
    };
    let virtualbox = |name, prefix: &str| {
        elements(system, name)
            .any(|node| attribute(node, "type").is_some_and(|kind| kind.starts_with(prefix)))
    };
    let names = elements(system, "OperatingSystemSection").flat_map(|section| {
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
    let uefi = vmware("firmware", "efi") || virtualbox("Firmware", "EFI");
    let secure_boot =
        vmware("uefi.secureBoot.enabled", "true") || vmware("bootOptions.efiSecureBootEnabled", "true");
    Requirements {
        uefi,
        secure_boot: uefi && secure_boot,
        tpm: virtualbox("TrustedPlatformModule", "v2"),
        windows: names.flatten().any(is_windows),
        ..Requirements::default()
    }
}

/// The disk behind a reference such as `ovf:/disk/vmdisk1` or `ovf:/file/file1`.
fn disk(root: Node<'_, '_>, reference: &str) -> Result<Disk, String> {
    let unknown = || format!("it refers to an unknown disk `{reference}`");
    let find = |name, key, id| elements(root, name).find(|node| attribute(*node, key) == Some(id));
    let (kind, id) = reference.rsplit_once('/').ok_or_else(unknown)?;
    let file = if kind.ends_with("file") {
        id
    } else {
        let disk = find("Disk", "diskId", id).ok_or_else(unknown)?;
        let Some(file) = attribute(disk, "fileRef") else {
            let units = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");
            return size(attribute(disk, "capacity").unwrap_or_default(), units).map(Disk::Empty);
        };
        file
    };
    let name = find("File", "id", file).and_then(|file| attribute(file, "href"));
    Ok(Disk::File(name.ok_or_else(unknown)?.to_owned()))
}

/// A quantity in programmatic units (DSP0004), such as `byte * 2^20`, or in the words of older exporters.
fn size(quantity: &str, units: &str) -> Result<u64, String> {
    let plain = units.replace(' ', "").to_ascii_lowercase();
    let power = |base: u64, exponent: &str| base.checked_pow(exponent.parse().ok()?);
    let factor = match plain.as_str() {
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
