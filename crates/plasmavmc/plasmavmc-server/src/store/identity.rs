//! What a guest knows itself and its disks by. It follows from the ids of its VM and volumes, unless a restore has inherited it.

use hearth_types::{VmId, VolumeId};
use plasmavmc_client::agent::VmSpec;
use serde::{Deserialize, Serialize};

/// A disk's serial number has room for the last 20 characters of an id.
const SERIAL_SKIPS: usize = 16;

/// What a restored VM shows its guest of the VM that it replaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inherited {
    /// The SMBIOS UUID, which also begins the instance id.
    pub(crate) uuid: Option<VmId>,
    /// The serial number of the boot disk.
    pub(crate) root_serial: Option<String>,
}

impl Inherited {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<&VmSpec> for Inherited {
    fn from(spec: &VmSpec) -> Self {
        Self {
            uuid: spec.guest_uuid.as_ref().and_then(|uuid| uuid.parse().ok()),
            root_serial: spec.root_serial.clone(),
        }
    }
}

/// The serial number of a volume.
pub(crate) fn serial(id: VolumeId, inherited: Option<&str>) -> String {
    inherited.map_or_else(
        || id.to_string().chars().skip(SERIAL_SKIPS).collect(),
        str::to_owned,
    )
}
