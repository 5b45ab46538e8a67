//! A VM's list of disks: first the disk that it boots from, then its other volumes in the order of attachment.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agent;

/// The bus of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiskBus {
    /// virtio-blk.
    Virtio,
    /// AHCI, for guests without virtio drivers.
    Sata,
    /// virtio-scsi.
    Scsi,
    /// VMware's paravirtual SCSI controller.
    Pvscsi,
}

/// How a guest sees and may use one of its disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiskOptions {
    /// The disk's bus. This sets `disk_bus` or `volume_buses` in `settings`. Default: taken from there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
    /// The firmware sees the disks that have a boot index, and tries them in ascending order. A change takes
    /// effect at the next start. Default: 0 for the first disk, and none for the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 255)]
    pub boot_index: Option<u8>,
    /// Limit on the guest's reads and writes per second. Default: unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 10)]
    pub max_iops: Option<u32>,
    /// Limit on the bytes that the guest reads and writes per second. Default: unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1_048_576, maximum = 1_099_511_627_776_u64)]
    pub max_bytes_per_second: Option<u64>,
}

/// A disk of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmDisk {
    /// Name of the volume; omitted for a root disk that is not a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The disk's bus.
    pub bus: DiskBus,
    /// The disk's place in the boot order. Without one, the firmware sees only the first disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_index: Option<u8>,
    /// Limit on the guest's reads and writes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_iops: Option<u32>,
    /// Limit on the bytes that the guest reads and writes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
}

impl VmDisk {
    #[must_use]
    pub const fn new(volume: Option<String>, size_bytes: u64, bus: DiskBus, options: DiskOptions) -> Self {
        Self {
            volume,
            size_bytes,
            bus,
            boot_index: options.boot_index,
            max_iops: options.max_iops,
            max_bytes_per_second: options.max_bytes_per_second,
        }
    }

    /// Returns the entry of a request that leaves this disk as it is.
    #[must_use]
    pub const fn options(&self) -> DiskOptions {
        DiskOptions {
            bus: None,
            boot_index: self.boot_index,
            max_iops: self.max_iops,
            max_bytes_per_second: self.max_bytes_per_second,
        }
    }
}

impl agent::VmSpec {
    /// Returns the boot indexes of the disks that have one, by volume ID. The first disk has an empty ID.
    #[must_use]
    pub fn boot_indexes(&self) -> BTreeMap<String, u32> {
        let first_disk = self.root_options.iter().map(|options| (String::new(), options));
        let volumes = self
            .volume_options
            .iter()
            .map(|(id, options)| (id.clone(), options));
        let indexes = first_disk
            .chain(volumes)
            .map(|(id, options)| (id, options.boot_index));
        indexes.filter(|(_, boot_index)| *boot_index > 0).collect()
    }
}

impl From<DiskOptions> for agent::DiskOptions {
    fn from(options: DiskOptions) -> Self {
        Self {
            boot_index: options.boot_index.map_or(0, u32::from),
            max_iops: options.max_iops.unwrap_or(0),
            max_bytes_per_second: options.max_bytes_per_second.unwrap_or(0),
        }
    }
}

impl From<agent::DiskOptions> for DiskOptions {
    fn from(options: agent::DiskOptions) -> Self {
        Self {
            bus: None,
            boot_index: u8::try_from(options.boot_index).ok().filter(|index| *index > 0),
            max_iops: Some(options.max_iops).filter(|limit| *limit > 0),
            max_bytes_per_second: Some(options.max_bytes_per_second).filter(|limit| *limit > 0),
        }
    }
}
