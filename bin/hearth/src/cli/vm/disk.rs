//! Arguments of `hearth vm disk`.

use clap::{Args, Subcommand};
use plasmavmc_client::hardware::DiskBus;

use super::hardware::disk_bus;
use crate::cli::values::size;
use crate::cli::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum VmDisk {
    /// List a VM's disks, with their buses, boot order and limits
    List {
        /// Name of the VM
        #[arg(value_name = "VM")]
        name: String,
    },
    /// Change a disk's bus, boot index or limits. Limits apply at once, and the rest at the next start
    Update(VmDiskUpdate),
}

#[derive(Args)]
pub(crate) struct VmDiskUpdate {
    /// Name of the VM
    #[arg(value_name = "VM")]
    pub(crate) name: String,
    /// Number of the disk in `hearth vm disk list`, or the name of its volume
    pub(crate) disk: String,
    /// Bus of the disk
    #[arg(long, ignore_case = true, value_parser = disk_bus())]
    pub(crate) bus: Option<DiskBus>,
    /// The firmware sees the disks that have a boot index, and tries them in ascending order; 0 removes it
    #[arg(long, value_name = "NUMBER")]
    pub(crate) boot_index: Option<u8>,
    /// Limit on reads and writes per second; 0 removes it
    #[arg(long, value_name = "NUMBER")]
    pub(crate) max_iops: Option<u32>,
    /// Limit on the data read and written per second, such as 100MiB; 0 removes it
    #[arg(long, value_name = "SIZE", value_parser = size_or_zero)]
    pub(crate) max_bandwidth: Option<u64>,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

fn size_or_zero(text: &str) -> Result<u64, String> {
    if text == "0" { Ok(0) } else { size(text) }
}
