//! Discovers the host's PCI and USB devices and prepares them for passthrough to a guest.
//!
//! A PCI device stays bound to `vfio-pci` until the node reboots, so that the host does not scan the disks of
//! a stopped guest.

mod discovery;
mod host_use;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use plasmavmc_core::device::{self, Functions, HostDevice};

use crate::{HypervisorError, MachineSpec};

const VFIO: &str = "vfio-pci";
const PCI: &str = "sys/bus/pci/devices";
const USB: &str = "sys/bus/usb/devices";
/// Memory that VFIO pins in addition to guest RAM, such as firmware and video memory.
const LOCKED_OVERHEAD_MIB: u64 = 1 << 10;

/// A device that QEMU can open.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PreparedDevice {
    /// The PCI address and IOMMU group of each function.
    Pci(Vec<(String, u32)>),
    /// The path of the device node.
    Usb(PathBuf),
}

/// Lists the host's devices. Descriptions are looked up only for devices that are not in `known`.
pub(super) async fn discover(known: Vec<HostDevice>) -> Vec<HostDevice> {
    let task = tokio::task::spawn_blocking(move || discovery::devices(Path::new("/"), &known));
    task.await.unwrap_or_default()
}

/// Checks that the host is not currently using the requested devices, and binds the PCI devices to
/// `vfio-pci`.
pub(super) async fn prepare(requested: &[Functions]) -> Result<Vec<PreparedDevice>, HypervisorError> {
    if requested.is_empty() {
        return Ok(Vec::new());
    }
    let requested = requested.to_vec();
    // Run on a blocking thread, because a driver can take seconds to release its device.
    let task = tokio::task::spawn_blocking(move || {
        let devices = check(Path::new("/"), &requested)?;
        for device in &devices {
            if let PreparedDevice::Pci(functions) = device {
                for (address, _) in functions {
                    bind(address)?;
                }
            }
        }
        Ok(devices)
    });
    task.await
        .unwrap_or_else(|error| Err(error.to_string()))
        .map_err(|reason| HypervisorError::Unsupported {
            hypervisor: "this node",
            operation: format!("give the guest its devices: {reason}"),
        })
}

/// Returns how much memory QEMU must be allowed to lock, or `None` if there is no PCI device.
///
/// VFIO pins all guest memory, and counts it once per VFIO container. Each PCI device may have its own
/// container, so the memory is counted once per device.
pub(super) fn locked_bytes(spec: &MachineSpec, devices: &[PreparedDevice]) -> Option<u64> {
    let is_pci = |device: &&PreparedDevice| matches!(device, PreparedDevice::Pci(_));
    let pci_count = devices.iter().filter(is_pci).count() as u64;
    if pci_count == 0 {
        return None;
    }
    let mib_per_device = spec.memory_mib.max(spec.hotplug.max_memory_mib) + LOCKED_OVERHEAD_MIB;
    Some((pci_count * mib_per_device) << 20)
}

/// Verifies each requested device against the sysfs below `root`. A request is either one USB device or the
/// functions of one PCI device.
fn check(root: &Path, requested: &[Functions]) -> Result<Vec<PreparedDevice>, String> {
    let host_devices = discovery::devices(root, &[]);
    let mut prepared = Vec::new();
    for functions in requested {
        device::verify(&host_devices, functions)?;
        let matching: Vec<&HostDevice> = host_devices
            .iter()
            .filter(|device| functions.contains_key(&device.address))
            .collect();
        if let Some(usb) = matching.iter().find(|device| device.is_usb()) {
            prepared.push(PreparedDevice::Usb(usb_device_node(root, usb)));
        } else {
            let addresses_and_groups = matching
                .iter()
                .filter_map(|device| Some((device.address.clone(), device.iommu_group?)));
            prepared.push(PreparedDevice::Pci(addresses_and_groups.collect()));
        }
    }
    Ok(prepared)
}

fn usb_device_node(root: &Path, usb: &HostDevice) -> PathBuf {
    let sysfs_dir = root.join(USB).join(&usb.address);
    let bus = read_text(sysfs_dir.join("busnum"));
    let number = read_text(sysfs_dir.join("devnum"));
    format!("/dev/bus/usb/{bus:0>3}/{number:0>3}").into()
}

/// Binds a PCI function to `vfio-pci`. If the driver does not accept it, returns the function to its default
/// driver.
fn bind(address: &str) -> Result<(), String> {
    let device = Path::new("/").join(PCI).join(address);
    let current_driver = || link_name(device.join("driver"));
    if current_driver().as_deref() == Some(VFIO) {
        return Ok(());
    }
    let is_loaded = || Path::new("/sys/bus/pci/drivers").join(VFIO).exists();
    if !is_loaded() {
        // The result is ignored, because success is checked below. Under systemd the agent may not load
        // modules, so its unit loads them before it starts.
        let _ = Command::new("modprobe")
            .args(["-a", "vfio_iommu_type1", "vfio_pci"])
            .output();
    }
    if !is_loaded() {
        return Err(
            "the kernel module vfio-pci is not loaded; run `modprobe vfio-pci` and restart the agent"
                .to_owned(),
        );
    }

    // Make `vfio-pci` the only driver that may take the function, detach the current driver, and let the
    // kernel attach a driver again.
    let write = |path: PathBuf, text| {
        fs::write(&path, text).map_err(|error| format!("cannot write `{}`: {error}", path.display()))
    };
    let attach_driver = || write("/sys/bus/pci/drivers_probe".into(), address);
    write(device.join("driver_override"), VFIO)?;
    let bind_result = if current_driver().is_some() {
        write(device.join("driver/unbind"), address).and_then(|()| attach_driver())
    } else {
        attach_driver()
    };
    if current_driver().as_deref() == Some(VFIO) {
        return Ok(());
    }

    // Clear the override, so that the default driver takes the function back.
    write(device.join("driver_override"), "\n")?;
    attach_driver()?;
    // Report the failed write if there was one, because it is the more specific error.
    bind_result?;
    Err(format!("vfio-pci does not accept {address}; see `dmesg`"))
}

/// Returns the trimmed contents of a file, or an empty string if it cannot be read.
fn read_text(path: PathBuf) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default())
        .trim()
        .to_owned()
}

/// Returns the last component of a symbolic link's target.
fn link_name(path: PathBuf) -> Option<String> {
    Some(fs::read_link(path).ok()?.file_name()?.to_str()?.to_owned())
}

/// Returns the sorted file names in a directory.
fn list_dir(directory: PathBuf) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.sort();
    names
}
