//! The options that are chosen when a QEMU process starts, based on the VM's specification and the host's
//! features.
//!
//! They are stored in the intent record and sent to the target of a migration. The default values describe
//! guests started by builds that predate the profile.
//!
//! The *intent record* is the file that describes a VM's latest start and identifies its process.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use plasmavmc_core::pci::{Chipset, PciAddress};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::host::{cpu_model, features};
use super::sandbox::Cgroup;
use super::{address_space, pci_layout};
use crate::{Firmware, HostInfo, HypervisorError, MachineSpec};

/// Number of volumes that start on the PCIe ports that every guest has. Further volumes use the extra ports.
pub(super) const BASIC_VOLUME_PORTS: usize = 8;

/// The ID of the I/O thread that serves all virtio disks of a guest.
pub(super) const IOTHREAD: &str = "io0";
/// More queue pairs cost memory and interrupts, and gain little.
const MAX_NET_QUEUES: u32 = 8;
/// The largest product of memory and vCPUs for which a guest's memory is padded; see [`needs_padding`].
/// Padding makes QEMU track dirty pages in a slower way, which blocks its monitor in proportion to that
/// product.
const MAX_PADDED_VCPU_MIB: u64 = 4096;

/// The options that are visible to the guest. The target of a migration must reproduce them exactly.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GuestProfile {
    pub(super) machine_type: Option<String>,
    pub(super) cpu_model: Option<String>,
    pub(super) balloon: bool,
    pub(super) watchdog: bool,
    pub(super) pvpanic: bool,
    /// The number of queue pairs of the network card; 0 and 1 both mean no multiqueue.
    pub(super) net_queues: u32,
    /// Whether the kernel (vhost-net) instead of QEMU moves the network packets. The guest can see this,
    /// because QEMU offers virtio features that the kernel may lack.
    pub(super) vhost_net: bool,
    /// Whether the guest's memory is 8 KiB larger than specified; see [`needs_padding`].
    pub(super) padded_memory: bool,
    /// The limit on the guest's physical address bits under KVM. Without a limit, the CPU model named `host`
    /// has as many bits as the host's CPU, and other models have 40.
    pub(super) address_bits: Option<u32>,
    /// Whether the guest was started on a host that gives Windows guests no Hyper-V enlightenments.
    pub(super) no_hyper_v: bool,
    /// Whether the guest has the ports for more than [`BASIC_VOLUME_PORTS`] volumes. They slow the boot down,
    /// so only a guest that starts with so many volumes gets them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) extra_ports: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) generation_id: Option<String>,
    /// The index and address of each NIC that the guest booted with outside the shared ports. On q35, they
    /// determine the numbers of all buses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) nic_addresses: Vec<(u8, PciAddress)>,
}

/// The options that a QEMU process was started with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Profile {
    pub(super) guest: GuestProfile,
    /// Whether virtio disks are served by their own thread.
    pub(super) iothread: bool,
    /// Whether writable disk files bypass the host's page cache.
    pub(super) direct_io: bool,
    /// Whether QEMU runs in a sandbox, as a user of its own.
    pub(super) confined: bool,
    pub(super) cgroup: Option<Cgroup>,
    /// Whether the read-only backing files of the disks were opened with small caches. Older releases did not
    /// do that.
    pub(super) bounded_caches: bool,
    /// The host CPU of each vCPU of a pinned guest.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) host_cpus: Vec<usize>,
}

/// Whether a guest's memory size must be padded for the guest to survive a live migration.
///
/// Before 9.0, an emulating QEMU (TCG) has a bug in its fast path for dirty pages, which it takes if the
/// memory size is a multiple of 256 KiB. It clears the dirty bits without resetting the emulator's TLBs, and
/// so misses later writes to those pages (`cpu_physical_memory_sync_dirty_bitmap`). The guest arrives with
/// some stale pages, and loses a device or crashes. Any other size takes a slower path that is correct.
///
/// Only BIOS guests are padded, because OVMF with Secure Boot crashes with such a size. Huge pages cannot be padded.
fn needs_padding(spec: &MachineSpec, host: &HostInfo) -> bool {
    let is_small = spec.memory_mib.saturating_mul(spec.vcpus.into()) <= MAX_PADDED_VCPU_MIB;
    let is_affected = !host.has_feature(features::KVM) && !features::is_qemu_9_or_later(&host.qemu_version);
    is_affected
        && is_small
        && spec.hardware.firmware == Firmware::Bios
        && spec.hardware.huge_page_bytes.is_none()
}

/// Returns the guest's address bits under KVM, or `None` under emulation. A guest cannot migrate to a host
/// with fewer bits. So a guest gets no more bits than it needs, unless it uses the CPU model `host`.
fn address_bits(spec: &MachineSpec, host: &HostInfo) -> Option<u32> {
    let host_bits = kvm_address_bits(host)?;
    let model = spec.platform.cpu_model.as_deref().unwrap_or(cpu_model::HOST);
    if model == cpu_model::HOST {
        return Some(host_bits);
    }
    let needed_bits = address_space::fewest_bits(spec);
    Some(needed_bits.unwrap_or(host_bits).min(host_bits))
}

fn kvm_address_bits(host: &HostInfo) -> Option<u32> {
    if host.has_feature(features::KVM) {
        host.address_bits
    } else {
        None
    }
}

impl GuestProfile {
    /// Returns the profile for booting a guest with firmware.
    ///
    /// The machine type is the one in `spec`, or else that of the guest's last start on this host, or else
    /// the newest that the host has. A type of another chipset is passed over.
    pub(super) fn for_boot(
        spec: &MachineSpec,
        last_machine_type: Option<String>,
        host: &HostInfo,
    ) -> Result<Self, HypervisorError> {
        let chipset = spec.platform.chipset;
        let mut candidates = spec
            .platform
            .machine_type
            .iter()
            .chain(&last_machine_type)
            .chain(host.machine_types.iter().rev());
        let machine_type = candidates.find(|name| chipset.has_machine_type(name)).cloned();
        if machine_type.is_none() && chipset != Chipset::Q35 {
            return Err(HypervisorError::Unsupported {
                hypervisor: "this node",
                operation: format!(
                    "emulate the chipset {} with QEMU {}; use `hearth vm update --chipset q35`",
                    chipset.name(),
                    host.qemu_version
                ),
            });
        }
        let queues = if host.has_feature(features::MULTIQUEUE) {
            spec.vcpus
        } else {
            1
        };
        Ok(Self {
            machine_type,
            cpu_model: spec.platform.cpu_model.clone(),
            // A huge page that the guest reported as free would return to the pool, where another guest could take it.
            balloon: host.has_feature(features::BALLOON) && spec.hardware.huge_page_bytes.is_none(),
            watchdog: host.has_feature(features::WATCHDOG),
            pvpanic: host.has_feature(features::PVPANIC),
            net_queues: queues.min(MAX_NET_QUEUES),
            // `Profile::new` turns this off if the host lacks it.
            vhost_net: true,
            padded_memory: needs_padding(spec, host),
            address_bits: address_bits(spec, host),
            no_hyper_v: !host.has_feature(features::HYPER_V),
            extra_ports: spec.volumes.len() > BASIC_VOLUME_PORTS,
            generation_id: spec.hardware.generation_id.clone(),
            nic_addresses: pci_layout::nic_addresses(chipset, &spec.hardware),
        })
    }

    pub(super) fn chipset(&self) -> Chipset {
        self.machine_type
            .as_deref()
            .map(Chipset::of_machine_type)
            .unwrap_or_default()
    }

    pub(super) fn address_of_nic(&self, index: u8) -> Option<PciAddress> {
        let entry = self.nic_addresses.iter().find(|(listed, _)| *listed == index);
        entry.map(|(_, address)| *address)
    }

    pub(super) fn for_microvm(spec: &MachineSpec, host: &HostInfo) -> Self {
        Self {
            cpu_model: spec.platform.cpu_model.clone(),
            pvpanic: host.has_feature(features::PVPANIC),
            vhost_net: true,
            address_bits: kvm_address_bits(host),
            ..Self::default()
        }
    }

    /// Checks that the host can run this profile. This also ensures that only names listed by QEMU itself
    /// reach the command line.
    fn check(&self, host: &HostInfo) -> Result<(), HypervisorError> {
        let unsupported = |operation| {
            Err(HypervisorError::Unsupported {
                hypervisor: "this node",
                operation,
            })
        };
        if let Some(name) = &self.machine_type
            && !host.machine_types.contains(name)
        {
            return unsupported(format!(
                "run the machine type `{name}` with QEMU {}; choose another with `hearth vm update --machine-type`",
                host.qemu_version
            ));
        }
        if let Some(name) = &self.cpu_model
            && name != cpu_model::HOST
            && !host.cpu_models.contains(name)
        {
            return unsupported(format!(
                "run the CPU model `{name}`; `hearth node show` lists its models"
            ));
        }
        if self.net_queues > MAX_NET_QUEUES {
            return unsupported(format!("give a guest {} network queues", self.net_queues));
        }
        Ok(())
    }
}

impl Profile {
    /// Combines `guest` with the host-side options. Fails if the host cannot run the guest.
    pub(super) fn new(mut guest: GuestProfile, host: &HostInfo) -> Result<Self, HypervisorError> {
        guest.check(host)?;
        guest.vhost_net &= host.has_feature(features::VHOST_NET);
        Ok(Self {
            guest,
            iothread: host.has_feature(features::IOTHREAD),
            direct_io: host.has_feature(features::DIRECT_IO),
            confined: host.has_feature(features::CONFINEMENT),
            cgroup: None,
            host_cpus: Vec::new(),
            bounded_caches: true,
        })
    }

    /// Puts a device at the location of its port, and moves a virtio disk to the I/O thread.
    pub(super) fn tune_device(&self, device: &mut Value) {
        pci_layout::place(self.guest.chipset(), device);
        if self.iothread && device["driver"] == "virtio-blk-pci" {
            device["iothread"] = IOTHREAD.into();
        }
    }

    /// Makes a writable qcow2 file bypass the host's page cache, where its file system allows it. Backing
    /// files stay cached, because guests share them.
    pub(super) fn tune_blockdev(&self, node: &mut Value) {
        let is_writable_qcow2 = node["driver"] == "qcow2" && node["read-only"] != true;
        let path = node["file"]["filename"].as_str().map(Path::new);
        if self.direct_io && is_writable_qcow2 && path.is_some_and(supports_direct_io) {
            node["file"]["cache"] = json!({ "direct": true });
            node["file"]["aio"] = "native".into();
        }
    }
}

fn supports_direct_io(path: &Path) -> bool {
    File::options()
        .read(true)
        .custom_flags(nix::libc::O_DIRECT)
        .open(path)
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_model_host_gets_more_address_bits_than_it_needs() {
        // The host has 46 bits, which is also the most that a guest gets.
        for (model, memory_gib, expected) in [
            ("host", 4, 46),
            ("x86-64-v2", 4, 36),
            ("EPYC", 64, 39),
            ("EPYC", 1024, 46),
        ] {
            let host = HostInfo {
                address_bits: Some(46),
                features: vec![crate::HostFeature {
                    name: features::KVM,
                    missing: None,
                }],
                ..HostInfo::default()
            };
            let spec = json!({
                "id": "a", "epoch": 1, "generation": 1, "name": "a", "vcpus": 1, "memory_mib": memory_gib << 10,
                "disk": { "image": "/i", "format": "raw", "size_bytes": 0 }, "platform": { "cpu_model": model },
            });
            let profile =
                GuestProfile::for_boot(&serde_json::from_value(spec).unwrap(), None, &host).unwrap();
            assert_eq!(profile.address_bits, Some(expected), "{model} {memory_gib}");
        }
    }

    #[test]
    fn only_small_guests_of_an_old_emulator_are_padded() {
        for (version, has_kvm, vcpus, memory_mib, expected) in [
            ("7.2.22", false, 2, 2048, true),
            ("8.2.0", false, 1, 96, true),
            ("7.2.22", false, 4, 2048, false), // too large
            ("7.2.22", true, 1, 96, false),    // not emulated
            ("10.0.0", false, 1, 96, false),   // this QEMU has the fix
        ] {
            let host = HostInfo {
                qemu_version: version.to_owned(),
                features: vec![crate::HostFeature {
                    name: features::KVM,
                    // `missing` holds the reason why the host lacks a feature.
                    missing: if has_kvm { None } else { Some(String::new()) },
                }],
                ..HostInfo::default()
            };
            let spec = json!({
                "id": "a", "epoch": 1, "generation": 1, "name": "a", "vcpus": vcpus, "memory_mib": memory_mib,
                "disk": { "image": "/i", "format": "raw", "size_bytes": 0 },
            });
            let profile =
                GuestProfile::for_boot(&serde_json::from_value(spec.clone()).unwrap(), None, &host).unwrap();
            assert_eq!(profile.padded_memory, expected, "{version} {has_kvm} {spec}");
        }
    }

    #[test]
    fn host_rejects_options_that_its_qemu_does_not_support() {
        let host = HostInfo {
            qemu_version: "7.2.0".to_owned(),
            machine_types: vec!["pc-q35-7.2".to_owned()],
            cpu_models: vec!["Nehalem".to_owned()],
            ..HostInfo::default()
        };
        let profile = |guest: Value| Profile::new(serde_json::from_value(guest).unwrap(), &host);
        let default_profile = Profile {
            bounded_caches: true,
            ..Profile::default()
        };
        assert_eq!(profile(json!({})).unwrap(), default_profile);

        // The host lacks vhost-net, which is turned off instead of causing an error.
        let supported =
            profile(json!({ "machine_type": "pc-q35-7.2", "cpu_model": "Nehalem", "vhost_net": true }));
        assert!(!supported.unwrap().guest.vhost_net);

        for (guest, expected) in [
            (
                json!({ "machine_type": "pc-q35-10.0" }),
                "machine type `pc-q35-10.0` with QEMU 7.2.0",
            ),
            (json!({ "cpu_model": "Nehalem,+vmx" }), "CPU model `Nehalem,+vmx`"),
            (json!({ "net_queues": 9999 }), "9999 network queues"),
        ] {
            let error = profile(guest).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
