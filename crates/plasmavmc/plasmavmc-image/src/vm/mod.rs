//! Import and export of whole VMs in the formats of other hypervisors.
//!
//! ```text
//! proxmox.rs, libvirt.rs, vmx.rs, ovf.rs -> Definition -> source.rs (lookup.rs, vma.rs, firmware.rs) -> Stream -> a node
//! a node -> stream -> OvaWriter
//! ```

mod definition;
mod firmware;
mod libvirt;
mod libvirt_pci;
mod lookup;
mod ova_descriptor;
mod ova_writer;
pub(crate) mod ovf;
mod proxmox;
mod resource_type;
mod source;
pub(crate) mod stream;
pub(crate) mod text;
pub(crate) mod vagrant;
mod vma;
mod vmdk_writer;
mod vmx;
mod xml;

use plasmavmc_core::pci::{Chipset, PciAddress};
use serde::{Deserialize, Serialize};

pub(crate) use definition::Definition;
pub use lookup::Lookup;
pub use ova_writer::OvaWriter;
pub use source::Source;
pub use stream::{Part, Stream};

/// Pseudo disk names for the firmware state files. They share a namespace with the names of the VM's disks.
const UEFI_VARIABLES: &str = "efivars";
const TPM_STATE: &str = "tpm";

/// A VM's configuration, expressed with the devices that Hearth supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Description {
    /// The VM's name on the source system. It may be any text.
    pub name: String,
    pub vcpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub uefi: bool,
    pub secure_boot: bool,
    pub tpm: bool,
    pub windows: bool,
    /// The SMBIOS UUID, in the byte order that the guest displays.
    pub uuid: Option<String>,
    /// The number of CD-ROM drives.
    pub cdrom_drives: u8,
    /// The disks, starting with the boot disk.
    pub disks: Vec<Disk>,
    pub nics: Vec<Nic>,
    /// The size of OVMF's variable store; 0 if there is none.
    pub uefi_variables_bytes: u64,
    /// The size of swtpm's state; 0 if there is none.
    pub tpm_state_bytes: u64,
    /// Messages about settings and devices that the import drops or changes.
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub options: VmOptions,
}

/// Released builds refuse a description with fields that they do not know, so unset options are left out.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The settings of a VM that only some formats have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VmOptions {
    /// `None` if the source does not say.
    pub chipset: Option<Chipset>,
    /// One of QEMU's CPU models, an x86-64 level, or `host`.
    pub cpu_model: Option<String>,
    /// The VM generation ID, in the byte order of QEMU's `vmgenid`.
    pub generation_id: Option<String>,
    pub deletion_protection: bool,
    pub start_order: Option<u32>,
    pub start_delay_s: Option<u32>,
    pub shutdown_timeout_s: Option<u32>,
    pub tags: Vec<String>,
    pub notes: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskOptions {
    /// The disk's place in the boot order, from 1. The firmware does not see a further disk that has none.
    pub boot_index: Option<u8>,
    pub max_iops: Option<u32>,
    pub max_bytes_per_second: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NicOptions {
    pub mtu: Option<u16>,
    /// The limit on traffic to the guest.
    pub ingress_bits_per_second: Option<u64>,
    pub egress_bits_per_second: Option<u64>,
    /// The address that gives the interface the same name in Linux as on the source.
    pub pci_address: Option<PciAddress>,
    /// The NIC's place in the boot order that it shares with the disks.
    pub boot_index: Option<u8>,
}

/// A disk of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The disk's name on the source system, such as `scsi0`.
    pub name: String,
    pub bus: Bus,
    /// The serial number that the guest sees.
    pub serial: Option<String>,
    pub size_bytes: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: DiskOptions,
}

/// A network card of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// The NIC's name on the source system, such as `net0`.
    pub name: String,
    pub model: Model,
    pub mac: Option<String>,
    /// The bridge or network on the source system, followed by `.VLAN` if the NIC is tagged.
    pub network: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: NicOptions,
}

/// The bus of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bus {
    /// virtio-blk.
    Virtio,
    /// AHCI.
    Sata,
    /// virtio-scsi.
    Scsi,
    /// VMware's paravirtual SCSI.
    Pvscsi,
}

/// The model of a network card.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Model {
    /// virtio-net.
    Virtio,
    /// Intel 82540EM.
    E1000,
    /// Intel 82574L.
    E1000e,
    /// VMware's paravirtual card.
    Vmxnet3,
}

impl Description {
    /// Removes the options, with a warning, for a server of an earlier release.
    pub fn drop_options(&mut self) {
        self.options = VmOptions::default();
        for disk in &mut self.disks {
            disk.options = DiskOptions::default();
        }
        for nic in &mut self.nics {
            nic.options = NicOptions::default();
        }
        let warning = "not kept: chipset, PCI addresses, boot order, limits, CPU model, notes and similar options, which need a newer server";
        self.warnings.push(warning.to_owned());
    }
}

impl Bus {
    const fn name(self) -> &'static str {
        match self {
            Self::Virtio => "virtio",
            Self::Sata => "sata",
            Self::Scsi => "virtio-scsi",
            Self::Pvscsi => "pvscsi",
        }
    }
}
