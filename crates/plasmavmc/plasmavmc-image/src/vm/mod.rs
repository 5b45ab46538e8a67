//! Whole VMs of other systems.
//!
//! ```text
//! proxmox.rs, libvirt.rs, vmx.rs, ovf.rs -> Definition -> source.rs (lookup.rs, vma.rs, firmware.rs) -> Stream -> a node
//! a node -> stream -> OvaWriter
//! ```

mod definition;
mod firmware;
mod libvirt;
mod lookup;
mod ova_descriptor;
mod ova_writer;
pub(crate) mod ovf;
mod proxmox;
mod source;
pub(crate) mod stream;
pub(crate) mod text;
mod vma;
mod vmdk_writer;
mod vmx;
mod xml;

use serde::{Deserialize, Serialize};

pub(crate) use definition::Definition;
pub use lookup::Lookup;
pub use ova_writer::OvaWriter;
pub use source::Source;
pub use stream::{Part, Stream};

/// The names of the firmware's files, beside those of the disks.
const UEFI_VARIABLES: &str = "efivars";
const TPM_STATE: &str = "tpm";

/// A VM in the terms of the devices that Hearth has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Description {
    /// Its name in the source; any text.
    pub name: String,
    /// Virtual CPUs.
    pub vcpus: Option<u32>,
    /// Memory.
    pub memory_bytes: Option<u64>,
    /// UEFI firmware.
    pub uefi: bool,
    /// Secure Boot.
    pub secure_boot: bool,
    /// A TPM.
    pub tpm: bool,
    /// The guest is Windows.
    pub windows: bool,
    /// The SMBIOS UUID, as the guest prints it.
    pub uuid: Option<String>,
    /// The number of CD-ROM drives.
    pub cdrom_drives: u8,
    /// The boot disk first.
    pub disks: Vec<Disk>,
    /// Its network cards.
    pub nics: Vec<Nic>,
    /// The size of OVMF's variable store; 0 if there is none.
    pub uefi_variables_bytes: u64,
    /// The size of swtpm's state; 0 if there is none.
    pub tpm_state_bytes: u64,
    /// What is not kept.
    pub warnings: Vec<String>,
}

/// A disk of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Its name in the source, such as `scsi0`.
    pub name: String,
    /// Its bus.
    pub bus: Bus,
    /// The serial number that the guest sees.
    pub serial: Option<String>,
    /// Its size.
    pub size_bytes: u64,
}

/// A network card of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// Its name in the source, such as `net0`.
    pub name: String,
    /// Its model.
    pub model: Model,
    /// Its MAC address.
    pub mac: Option<String>,
    /// Its bridge or network in the source, followed by `.VLAN` if it is tagged.
    pub network: String,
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
