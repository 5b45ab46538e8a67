//! Arguments of `hearth vm import` and `hearth vm export`.

use std::path::PathBuf;

use clap::Args;
use plasmavmc_client::hardware::{DiskBus, NicModel};

use super::hardware::{disk_bus, nic_model};
use crate::cli::values::{key_value_pair, size};

#[derive(Args)]
pub(crate) struct VmImport {
    /// A vzdump backup (.vma, also .zst, .gz or .lzo), a Proxmox .conf, a libvirt domain's XML, a .vmx, an .ovf or an .ova
    pub(crate) file: PathBuf,
    /// Name of the VM (default: that of the source)
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Network for a NIC or network of the source, such as vmbr0=lan, or for all others; also `shared`, or `none` to drop the NIC (repeatable)
    #[arg(long, value_name = "[SOURCE=]NETWORK")]
    pub(crate) network: Vec<String>,
    /// Show what would be created and what cannot be kept
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Copy the disks while the source runs. Repeat it to send only what differs. The VM cannot start before the cutover
    #[arg(long)]
    pub(crate) sync: bool,
    /// Send the remaining changes from the stopped source, verify every disk, and start the VM
    #[arg(long, conflicts_with = "sync")]
    pub(crate) cutover: bool,
    /// Leave the VM stopped after the cutover
    #[arg(long, requires = "cutover")]
    pub(crate) no_start: bool,
    /// Further directory with the VM's files (repeatable)
    #[arg(long, value_name = "DIR")]
    pub(crate) search_dir: Vec<PathBuf>,
    /// File or block device of a disk, such as scsi0=/dev/pve/vm-100-disk-0; also for `efivars` and `tpm` (repeatable)
    #[arg(long, value_name = "NAME=FILE", value_parser = key_value_pair)]
    pub(crate) disk: Vec<(String, String)>,
    /// Leave out a disk, `efivars` or `tpm` (repeatable)
    #[arg(long, value_name = "NAME")]
    pub(crate) skip_disk: Vec<String>,
    /// Storage class of all disks: local (default), shared or rbd
    #[arg(long)]
    pub(crate) volume_class: Option<String>,
    /// Storage pool of local disks
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Virtual CPUs (default: those of the source)
    #[arg(long)]
    pub(crate) cpus: Option<u32>,
    /// Memory (default: that of the source)
    #[arg(long, value_parser = size)]
    pub(crate) memory: Option<u64>,
    /// Bus of all disks (default: those of the source)
    #[arg(long, ignore_case = true, value_parser = disk_bus())]
    pub(crate) disk_bus: Option<DiskBus>,
    /// Model of all NICs (default: that of the source)
    #[arg(long, ignore_case = true, value_parser = nic_model())]
    pub(crate) nic_model: Option<NicModel>,
    /// Generate a new UUID and new MAC addresses, for a copy that runs beside its original
    #[arg(long)]
    pub(crate) new_identity: bool,
    /// Where archives are unpacked and disks converted (default: TMPDIR, else /var/tmp)
    #[arg(long, value_name = "DIR")]
    pub(crate) work_dir: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct VmExport {
    pub(crate) name: String,
    /// The file to write (default: NAME.ova)
    pub(crate) file: Option<PathBuf>,
    /// Replace an existing file
    #[arg(long)]
    pub(crate) force: bool,
}
