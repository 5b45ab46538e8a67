//! The two kinds of storage that support snapshots: layered qcow2 files and Ceph RBD images.

use plasmavmc_client::agent::Volume;
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use plasmavmc_hypervisor::rbd::RbdImage;

#[derive(Debug, Clone)]
pub(super) enum Storage {
    File(LayeredDisk),
    Rbd(RbdImage, Box<Volume>),
}
