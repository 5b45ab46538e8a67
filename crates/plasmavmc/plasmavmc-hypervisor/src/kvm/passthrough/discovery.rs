//! Lists PCI and USB devices from sysfs.

use std::cell::LazyCell;
use std::path::Path;

use plasmavmc_core::device::HostDevice;

use super::host_use::HostUse;
use super::{PCI, USB, VFIO, link_name, list_dir, read_text};

/// The places where distributions keep the database of PCI vendor and product names.
const PCI_IDS: [&str; 2] = ["usr/share/misc/pci.ids", "usr/share/hwdata/pci.ids"];
/// The class of PCI-to-PCI bridges. VFIO allows them to stay with the host, whatever their IOMMU group.
const PCI_BRIDGE: &str = "0x0604";
/// Class prefixes of chipset devices: bridges, system peripherals and performance counters. A server has
/// hundreds, so they are listed only if they share an IOMMU group with another device.
const CHIPSET_CLASSES: [&str; 7] = ["0x06", "0x0800", "0x0806", "0x0807", "0x0880", "0x1101", "0x13"];
const NETWORK_CLASS: &str = "0x02";
/// Descriptions by class prefix, for devices that the database does not know.
const CLASS_NAMES: [(&str, &str); 6] = [
    ("0x01", "storage controller"),
    (NETWORK_CLASS, "network controller"),
    ("0x03", "display controller"),
    ("0x04", "multimedia controller"),
    ("0x0c03", "USB controller"),
    ("0x12", "accelerator"),
];
const USB_HUB: &str = "09";

/// Lists the PCI and USB devices in the sysfs below `root`. PCI descriptions are reused from `known` where
/// possible.
pub(super) fn devices(root: &Path, known: &[HostDevice]) -> Vec<HostDevice> {
    let host_use = HostUse::read(root);
    let pci_ids = LazyCell::new(|| PCI_IDS.map(|path| read_text(root.join(path))).concat());
    let mut devices = Vec::new();
    let mut chipset_devices = Vec::new();
    for address in list_dir(root.join(PCI)) {
        let path = root.join(PCI).join(&address);
        let class = read_text(path.join("class"));
        let read_id = |name: &str| read_text(path.join(name)).replace("0x", "");
        let vendor = read_id("vendor");
        let product = read_id("device");
        let mut device = HostDevice {
            address,
            id: format!("{vendor}:{product}"),
            driver: link_name(path.join("driver")).unwrap_or_default(),
            iommu_group: link_name(path.join("iommu_group")).and_then(|group| group.parse().ok()),
            ..HostDevice::default()
        };
        if CHIPSET_CLASSES.iter().any(|prefix| class.starts_with(prefix)) {
            device.unavailable = Some("it is a part of the host's chipset".to_owned());
            if !class.starts_with(PCI_BRIDGE) {
                chipset_devices.push(device);
            }
            continue;
        }
        let class_name = CLASS_NAMES
            .iter()
            .find(|(prefix, _)| class.starts_with(prefix))
            .map_or("PCI device", |(_, name)| name);
        device.description = match known.iter().find(|known| known.id == device.id) {
            Some(known) => known.description.clone(),
            None => pci_name(&pci_ids, &vendor, &product).unwrap_or_else(|| class_name.to_owned()),
        };
        device.unavailable = host_use
            .in_use_reason(&path)
            .or_else(|| passthrough_blocker(&device, &path, &class, &host_use).map(str::to_owned));
        devices.push(device);
    }

    // Keep the chipset devices that share an IOMMU group with a listed device.
    chipset_devices.retain(|chipset_device| {
        chipset_device.iommu_group.is_some()
            && devices
                .iter()
                .any(|device| device.iommu_group == chipset_device.iommu_group)
    });
    devices.extend(chipset_devices);
    devices.sort_by(|a, b| a.address.cmp(&b.address));
    devices.extend(
        list_dir(root.join(USB))
            .into_iter()
            .filter_map(|port| usb_device(root, port, &host_use)),
    );
    devices
}

/// Returns the reason that a PCI device cannot be passed through even if the host does not use it.
fn passthrough_blocker(
    device: &HostDevice,
    path: &Path,
    class: &str,
    host_use: &HostUse,
) -> Option<&'static str> {
    // Without the IOMMU, VFIO's no-IOMMU mode may still put the device into a fake group.
    let lacks_iommu =
        device.iommu_group.is_none() || read_text(path.join("iommu_group/name")) == "vfio-noiommu";
    if lacks_iommu {
        return Some("the IOMMU is off (enable VT-d or AMD-Vi, and boot with intel_iommu=on)");
    }

    // The text is empty for a device without SR-IOV.
    let virtual_function_count = read_text(path.join("sriov_numvfs"));
    if !virtual_function_count.is_empty() && virtual_function_count != "0" {
        return Some("it has virtual functions, which can be passed through instead");
    }

    // `vfio-pci` and `pci-stub` only reserve a device.
    let is_reserved = device.driver == VFIO || device.driver == "pci-stub";
    let has_host_driver = !device.driver.is_empty() && !is_reserved;
    // A network driver creates interfaces. If none is visible here, it is unknown whether they are in use.
    if class.starts_with(NETWORK_CLASS) && has_host_driver && !host_use.has_interface(path) {
        return Some("its interfaces are in another network namespace");
    }
    None
}

/// Describes an entry of the USB directory in sysfs. Returns `None` for hubs, and for the interfaces of a
/// device.
fn usb_device(root: &Path, port: String, host_use: &HostUse) -> Option<HostDevice> {
    let path = root.join(USB).join(&port);
    let field = |name| read_text(path.join(name));
    // Names with a colon are interfaces.
    if port.contains(':') || field("bDeviceClass") == USB_HUB {
        return None;
    }
    Some(HostDevice {
        id: format!("{}:{}", field("idVendor"), field("idProduct")),
        description: format!("{} {}", field("manufacturer"), field("product"))
            .trim()
            .to_owned(),
        // USB drivers bind to interfaces, not to devices. Report the driver of the first interface.
        driver: link_name(path.join(format!("{port}:1.0/driver"))).unwrap_or_default(),
        iommu_group: None,
        controller: usb_controller(root, &path),
        unavailable: host_use.in_use_reason(&path),
        address: port,
    })
}

/// Returns the PCI address of a USB device's controller, which is its nearest PCI ancestor in sysfs.
fn usb_controller(root: &Path, device: &Path) -> Option<String> {
    let path = device.canonicalize().ok()?;
    let address = path
        .iter()
        .rfind(|name| root.join(PCI).join(name).join("class").exists())?;
    address.to_str().map(str::to_owned)
}

/// Looks up the vendor and product names in the text of a `pci.ids` database.
fn pci_name(database: &str, vendor: &str, product: &str) -> Option<String> {
    // A vendor's line is `ID  NAME`. Its products follow in the same form, indented by a tab.
    let (_, vendor_section) = database.split_once(&format!("\n{vendor}  "))?;
    let mut lines = vendor_section.lines();
    let vendor_name = lines.next()?;
    let prefix = format!("\t{product}  ");
    let mut product_lines = lines.take_while(|line| line.starts_with(['\t', '#']));
    let product_name = product_lines.find_map(|line| line.strip_prefix(&prefix))?;
    Some(format!("{vendor_name} {product_name}"))
}
