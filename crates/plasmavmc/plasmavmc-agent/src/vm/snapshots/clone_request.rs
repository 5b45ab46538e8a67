//! The message with which a new VM obtains its disks as linked clones of another VM's disks.

use std::path::PathBuf;

use plasmavmc_hypervisor::DiskId;

use super::storage::Storage;

/// A request from a clone's task to the source VM's task.
#[derive(Debug)]
pub(crate) struct CloneRequest {
    /// The clone's id. If `snapshot` is `None`, it also names a temporary capture of the source's current
    /// state.
    pub(super) id: DiskId,
    pub(super) snapshot: Option<DiskId>,
    /// The source's volumes, in the same order as the entries of `disks` that follow the boot disk.
    pub(super) source_volumes: Vec<String>,
    pub(super) disks: Vec<Storage>,
    pub(super) vm_dir: PathBuf,
}
