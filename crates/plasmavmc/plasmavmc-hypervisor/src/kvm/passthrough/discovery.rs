//! Lists PCI and USB devices from sysfs.

use std::cell::LazyCell;
use std::path::Path;

use plasmavmc_core::device::HostDevice;

use super::host_use::HostUse;
use super::{PCI, USB, VFIO, link_name, list_dir, read_text};

const PCI_IDS: [&str; 2] = ["usr/share/misc/pci.ids", "usr/share/hwdata/pci.ids"];
/// The class of PCI-to-PCI bridges. VFIO allows them to stay with the host, whatever their IOMMU group.
const PCI_BRIDGE: &str = "0x0604";
/// Class prefixes of chipset devices: bridges, system peripherals and performance counters. A server has
/// hundreds, so they are listed only if they share an IOMMU group with another device.
const PLATFORM_CLASSES: [&str; 7] = ["0x06", "0x0800", "0x0806", "0x0807", "0x0880", "0x1101", "0x13"];
const NETWORK_CLASS: &str = "0x02";
const CLASSES: [(&str, &str); 6] = [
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
    let mut platform = Vec::new();
    for address in list_dir(root.join(PCI)) {
        let path = root.join(PCI).join(&address);
        let class = read_text(path.join("class"));
        let [vendor, product] = ["vendor", "device"].map(|name| read_text(path.join(name)).replace("0x", ""));
        let mut device = HostDevice {
            address,
            id: format!("{vendor}:{product}"),
            driver: link_name(path.join("driver")).unwrap_or_default(),
            iommu_group: link_name(path.join("iommu_group")).and_then(|group| group.parse().ok()),
            ..HostDevice::default()
        };
        if PLATFORM_CLASSES.iter().any(|prefix| class.starts_with(prefix)) {
            device.unavailable = Some("it is a part of the host's chipset".to_owned());
            if !class.starts_with(PCI_BRIDGE) {
                platform.push(device);
            }
            continue;
        }
        let kind = CLASSES
            .iter()
            .find(|(prefix, _)| class.starts_with(prefix))
            .map_or("PCI device", |(_, name)| name);
        device.description = match known.iter().find(|known| known.id == device.id) {
            Some(known) => known.description.clone(),
            None => pci_name(&pci_ids, &vendor, &product).unwrap_or_else(|| kind.to_owned()),
        };
        device.unavailable = host_use
            .in_use_reason(&path)
            .or_else(|| passthrough_blocker(&device, &path, &class, &host_use).map(str::to_owned));
        devices.push(device);
    }

    // Keep the chipset devices that share an IOMMU group with a listed device.
    platform.retain(|chipset_device| {
        chipset_device.iommu_group.is_some()
            && devices
                .iter()
                .any(|device| device.iommu_group == chipset_device.iommu_group)
    });
    devices.extend(platform);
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
    // `vfio-pci` and `pci-stub` only reserve a device.
    let has_driver = !["", VFIO, "pci-stub"].contains(&device.driver.as_str());
    if device.iommu_group.is_none() || read_text(path.join("iommu_group/name")) == "vfio-noiommu" {
        Some("the IOMMU is off (enable VT-d or AMD-Vi, and boot with intel_iommu=on)")
    } else if !["", "0"].contains(&read_text(path.join("sriov_numvfs")).as_str()) {
        Some("it has virtual functions, which can be passed through instead")
    } else if class.starts_with(NETWORK_CLASS) && has_driver && !host_use.has_interface(path) {
        Some("its interfaces are in another network namespace")
    } else {
        None
    }
}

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
        // USB drivers bind to interfaces. Report that of the first one.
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
    let vendor = lines.next()?;
    let prefix = format!("\t{product}  ");
    let mut products = lines.take_while(|line| line.starts_with(['\t', '#']));
    Some(format!(
        "{vendor} {}",
        products.find_map(|line| line.strip_prefix(&prefix))?
    ))
}
