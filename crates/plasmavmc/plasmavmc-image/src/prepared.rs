//! The result of an import: a usable image, and what a VM needs to run it.

use std::path::PathBuf;

use crate::{ContainerConfig, StoredFormat};

/// What an image can be used as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Disk,
    /// A CD or DVD.
    Iso,
    /// A CD or DVD with a boot sector, which also works as a disk.
    HybridIso,
    /// The root file system of a container image.
    Container(Box<ContainerConfig>),
    /// A [kernel image](crate::kernel).
    Kernel {
        boot_args: String,
    },
}

/// What a VM needs to run an image, derived from the image's contents or its OVF descriptor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requirements {
    pub vcpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub uefi: bool,
    pub secure_boot: bool,
    pub tpm: bool,
    /// The guest is Windows.
    pub windows: bool,
}

/// An additional disk of an appliance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDisk {
    /// A disk with contents.
    Image(PreparedImage),
    /// An empty disk with this size in bytes.
    Empty(u64),
}

/// A checked and usable disk image. Its file has not been synced yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedImage {
    /// The upload itself, or a new file in the work directory.
    pub path: PathBuf,
    pub format: StoredFormat,
    /// Size of the disk that a guest sees.
    pub virtual_size_bytes: u64,
    /// The formats of the upload, outermost first, such as `["xz", "tar", "raw"]`.
    pub layers: Vec<&'static str>,
    /// Warnings for the uploader, such as that the disk cannot boot.
    pub warnings: Vec<String>,
    pub kind: Kind,
    pub requirements: Requirements,
    /// The additional disks of an appliance.
    pub data_disks: Vec<DataDisk>,
}

impl PreparedImage {
    /// Describes a file that guests use as it is.
    pub(crate) fn raw(path: PathBuf, kind: Kind, format: &'static str) -> std::io::Result<Self> {
        Ok(Self {
            virtual_size_bytes: path.metadata()?.len(),
            path,
            format: StoredFormat::Raw,
            layers: vec![format],
            warnings: Vec::new(),
            kind,
            requirements: Requirements::default(),
            data_disks: Vec::new(),
        })
    }
}
