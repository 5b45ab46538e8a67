//! The record of a volume, and its entry in the record of the VM that it is attached to.

use hearth_types::{Labels, Name, ProjectId, VolumeId};
use plasmavmc_core::storage::Location;
use plasmavmc_core::{StorageClass, Volume};
use serde::{Deserialize, Serialize};

use super::image::ImageReference;
use super::operation::OperationRef;
use crate::db::codec::{Record, base_version, is_false, newest_version};

/// A volume attached to a VM, with the data that the VM's node needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmVolume {
    pub id: VolumeId,
    pub name: Name,
    /// See [`Volume::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The volume's epoch, which rises whenever another node may open the volume.
    pub epoch: u64,
    /// The VM's generation in which the volume's attachment or detachment was last requested.
    #[serde(rename = "since")]
    pub since_generation: u64,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    pub size_bytes: u64,
    /// The image to create the volume from. Set only until the volume's file exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageReference>,
    /// The volume to copy. Set only until the volume's file exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceVolumeRef>,
    /// The volume has been created. A node that cannot find it must not create it again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub exists: bool,
    /// Set if the volume's data is to be restored from the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<plasmavmc_core::TrashSource>>,
    /// The volume is being detached.
    #[serde(default, skip_serializing_if = "is_false")]
    #[serde(rename = "leaving")]
    pub detaching: bool,
    /// The VM boots from this volume.
    #[serde(default, skip_serializing_if = "is_false")]
    pub boot: bool,
    /// The volume is deleted with the VM. Despite the name, this is set for every disk that was created with
    /// the VM, including data disks.
    #[serde(default, skip_serializing_if = "is_false")]
    #[serde(rename = "own")]
    pub is_root_disk: bool,
}

/// The stored record of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub id: VolumeId,
    pub project_id: ProjectId,
    pub project: Name,
    pub name: Name,
    pub volume: Volume,
    /// The image that the volume was created from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageReference>,
    /// The volume that this one was copied from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceVolumeRef>,
    pub created_at_ms: i64,
    /// The volume's latest operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// A reference to the source of a volume copy, with the source's metadata at the time of the copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceVolumeRef {
    pub id: VolumeId,
    pub name: Name,
    pub class: StorageClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

impl VolumeRecord {
    /// Returns the node that has a local volume, and `None` for a shared one.
    pub fn local_node(&self) -> Option<&str> {
        let node = self.volume.node.as_deref();
        node.filter(|_| !self.volume.class.is_shared())
    }

    /// Returns the entry that attaches this volume to a VM in the VM's `generation`.
    pub fn new_attachment(&self, generation: u64) -> VmVolume {
        let detaching = false;
        self.to_vm_volume(generation, detaching)
    }

    /// Returns the entry for this volume in a VM's record.
    pub fn to_vm_volume(&self, since_generation: u64, detaching: bool) -> VmVolume {
        // The origin of the contents is needed only until the volume's file exists.
        let (image, source) = if self.volume.provisioned {
            (None, None)
        } else {
            (self.image.clone(), self.source.clone())
        };
        VmVolume {
            id: self.id,
            name: self.name.clone(),
            serial: self.volume.serial.clone(),
            epoch: self.volume.epoch,
            since_generation,
            class: self.volume.class,
            pool: self.volume.pool.clone(),
            size_bytes: self.volume.size_bytes,
            image,
            source,
            exists: self.volume.provisioned,
            restore: self.volume.restore.clone(),
            detaching,
            boot: false,
            is_root_disk: false,
        }
    }
}

impl Record for VolumeRecord {}

/// Marks that a node has pending work on a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeWorkRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub epoch: u64,
    pub generation: u64,
}

impl Record for VolumeWorkRecord {}

/// One copy of a volume's data. A volume has several while it is moved or its VM migrates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub volume: VolumeId,
    #[serde(rename = "at")]
    pub location: Location,
    pub epoch: u64,
    pub size_bytes: u64,
}
