//! A QEMU command line under construction. Each device module appends its arguments to it.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use serde_json::Value;

use crate::files::utf8;
use crate::kvm::migration::MachineAbi;
use crate::kvm::pci_layout::{self, Location};
use crate::kvm::profile::Profile;
use crate::kvm::sandbox::{Access, Grant};
use crate::{AcceleratorKind, DirectBoot, HypervisorError, MachineSpec};

/// The PCIe root ports of the fixed devices. Volumes and secondary NICs use the ports after them.
pub(super) const BOOT_DISK_PORT: usize = 0;
pub(super) const SEED_PORT: usize = 1;
pub(super) const NIC_PORT: usize = 2;
pub(super) const RNG_PORT: usize = 3;

/// The machine type.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Board<'a> {
    /// q35 or i440fx, with firmware, a display and hot-plug ports. `Some` describes the source of an incoming
    /// migration, which QEMU then waits for.
    Pc(Option<&'a MachineAbi>),
    /// Has no firmware, display or hot-plug ports, and boots a kernel that is stored on the host.
    Microvm(&'a DirectBoot),
}

impl Board<'_> {
    /// Returns the name of the port with the given number.
    pub(super) fn port(self, port: usize) -> String {
        match self {
            Self::Pc(_) => format!("rp{port}"),
            Self::Microvm(_) => "pcie.0".to_owned(),
        }
    }
}

/// A QEMU command line and the host files that it refers to.
///
/// Sockets are named relative to QEMU's working directory, because the path of a Unix socket has at most 107
/// bytes.
#[derive(Debug)]
pub(in crate::kvm) struct Launch<'a> {
    pub(in crate::kvm) spec: &'a MachineSpec,
    pub(in crate::kvm) accelerator: AcceleratorKind,
    pub(in crate::kvm) vm_dir: &'a Path,
    pub(in crate::kvm) board: Board<'a>,
    /// The options that the specification leaves open, such as the CPU model and I/O tuning.
    pub(in crate::kvm) profile: Profile,
    pub(in crate::kvm) args: Vec<String>,
    /// The host files that QEMU's sandbox must expose.
    pub(in crate::kvm) grants: Vec<Grant>,
    /// The open files that QEMU inherits and that the arguments refer to by descriptor number.
    pub(in crate::kvm) inherited: Vec<OwnedFd>,
    /// How much memory QEMU may lock, if PCI passthrough needs that.
    pub(in crate::kvm) locked_bytes: Option<u64>,
}

impl Launch<'_> {
    pub(super) fn add(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(|arg| (*arg).to_owned()));
    }

    pub(super) fn locate(&self, port: &str) -> Location {
        pci_layout::locate(self.profile.guest.chipset(), port)
    }

    /// Returns the location of the port with the given number.
    pub(super) fn locate_number(&self, port: usize) -> Location {
        self.locate(&self.board.port(port))
    }

    /// Returns the bus of the devices that have fixed slots.
    pub(super) fn fixed_bus(&self) -> &'static str {
        pci_layout::fixed_bus(self.profile.guest.chipset())
    }

    /// Adds a device as JSON, like [`Self::device`], but leaves a disk on QEMU's main thread.
    pub(super) fn untuned_device(&mut self, mut device: Value) {
        pci_layout::place(self.profile.guest.chipset(), &mut device);
        self.add(&["-device", &device.to_string()]);
    }

    /// Makes QEMU wait for `cont` before the guest's first instruction.
    pub(in crate::kvm) fn start_paused(&mut self) {
        self.add(&["-S"]);
    }

    pub(in crate::kvm) fn starts_paused(&self) -> bool {
        self.args.iter().any(|arg| arg == "-S")
    }

    /// Gives QEMU access to a host file and returns the name by which QEMU opens it.
    pub(super) fn grant_file(&mut self, path: &Path, access: Access) -> Result<String, HypervisorError> {
        self.grants.push(Grant::new(path, access));
        utf8(path).map(str::to_owned)
    }

    /// Adds a block graph and gives QEMU access to every file in it. The graph is passed as JSON, so that
    /// paths need no escaping.
    pub(super) fn blockdev(&mut self, node: &Value) {
        self.grants.extend(Grant::for_blockdev(node));
        let mut node = node.clone();
        self.profile.tune_blockdev(&mut node);
        self.add(&["-blockdev", &node.to_string()]);
    }

    /// Adds a device as JSON. QEMU creates such devices after all those that are given as option strings.
    pub(super) fn device(&mut self, mut device: Value) {
        self.profile.tune_device(&mut device);
        self.add(&["-device", &device.to_string()]);
    }

    /// Lets QEMU inherit open files and returns their descriptor numbers, separated by colons.
    pub(super) fn inherit(&mut self, files: Vec<File>) -> String {
        let numbers: Vec<String> = files.iter().map(|file| file.as_raw_fd().to_string()).collect();
        self.inherited.extend(files.into_iter().map(OwnedFd::from));
        numbers.join(":")
    }
}

/// Escapes a QEMU option value. Commas separate options, so a literal comma is doubled.
pub(super) fn escape(value: &str) -> String {
    value.replace(',', ",,")
}
