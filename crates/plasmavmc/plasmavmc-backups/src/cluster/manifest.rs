//! The metadata of a cluster backup, and the names of the files that hold its disks and images.

use hearth_backup::Manifest;
use hearth_service::error::ApiError;
use hearth_types::{VmId, VolumeId};
use plasmavmc_client::backups::cluster::format::Metadata;
use plasmavmc_hub::transfer::Item;
use plasmavmc_store::records::VmRecord;
use plasmavmc_vms::error::precondition;

pub(crate) fn parse_metadata(backup: &Manifest) -> Result<Metadata, ApiError> {
    Metadata::parse(&backup.id, &backup.metadata).map_err(|error| precondition(error.to_string()))
}

pub(super) fn image_file(sha256: &str) -> String {
    format!("image/{sha256}")
}

pub(super) fn volume_file(volume: VolumeId) -> String {
    format!("volume/{volume}")
}

/// The prefix of a VM's state files, such as its UEFI variables and TPM state.
pub(super) fn state_prefix(vm: VmId) -> String {
    format!("vm/{vm}/state/")
}

/// The file of one of a VM's disks or state files. A root disk that is a volume is stored as that volume.
pub(super) fn item_file(vm: &VmRecord, item: &Item) -> String {
    match (item, vm.boot_volume()) {
        (Item::Root, None) => format!("vm/{}/root", vm.id),
        (Item::Root, Some(volume)) => volume_file(volume.id),
        (Item::Volume(id), _) => volume_file(*id),
        (Item::State(name), _) => format!("{}{name}", state_prefix(vm.id)),
    }
}
