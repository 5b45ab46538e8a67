//! Passes PCI and USB devices of the host through to the guest.

use std::path::Path;

use super::builder::Launch;
use crate::HypervisorError;
use crate::kvm::passthrough::{PreparedDevice, locked_bytes};
use crate::kvm::sandbox::Access;

/// Chassis number of the first passthrough root port, chosen to be above those of the hot-plug ports.
const FIRST_CHASSIS: usize = 32;

impl Launch<'_> {
    pub(in crate::kvm) fn add_passthrough(
        &mut self,
        devices: &[PreparedDevice],
    ) -> Result<(), HypervisorError> {
        self.locked_bytes = locked_bytes(self.spec, devices);
        let mut next_port = 0;
        let mut has_usb_controller = false;
        for device in devices {
            match device {
                PreparedDevice::Pci(functions) => {
                    self.add_pci(next_port, functions)?;
                    next_port += 1;
                }
                PreparedDevice::Usb(node) => {
                    // All USB devices share one controller, with 15 USB 2 ports and 15 USB 3 ports.
                    if !has_usb_controller {
                        has_usb_controller = true;
                        self.add(&[
                            "-device",
                            "qemu-xhci,id=host-usb,bus=pcie.0,addr=0x17,p2=15,p3=15",
                        ]);
                    }
                    let node = self.grant_file(node, Access::Device)?;
                    self.add(&["-device", &format!("usb-host,bus=host-usb.0,hostdevice={node}")]);
                }
            }
        }
        Ok(())
    }

    /// Adds the functions of one PCI device, each given as its host address and IOMMU group. They share a
    /// slot behind a root port, as GPU drivers expect.
    fn add_pci(&mut self, port: usize, functions: &[(String, u32)]) -> Result<(), HypervisorError> {
        let chassis = FIRST_CHASSIS + port;
        let root_port = format!(
            "pcie-root-port,id=host{port},bus=pcie.0,addr=0x1b.{port},multifunction=on,hotplug=off,\
             chassis={chassis}"
        );
        self.add(&["-device", &root_port]);
        self.grant_file(Path::new("/dev/vfio/vfio"), Access::Device)?;
        for (number, (address, group)) in functions.iter().enumerate() {
            self.grant_file(Path::new(&format!("/dev/vfio/{group}")), Access::Device)?;
            let multifunction = if functions.len() > 1 { "on" } else { "off" };
            self.add(&[
                "-device",
                &format!(
                    "vfio-pci,host={address},bus=host{port},addr=0.{number},multifunction={multifunction}"
                ),
            ]);
        }
        Ok(())
    }
}
