//! Turns an uploaded file into a disk image that guests can use. Detects the format from the content, unpacks
//! the file, converts it to qcow2, and rejects files that are truncated or are not disks.
//!
//! This crate knows nothing about projects, image names, checksums, Chainfire or the network. All functions
//! block, so async callers must run them on a separate thread.
//!
//! Entry points:
//! - [`prepare`] imports an image. It takes [`Options`] and returns [`PreparedImage`] or an [`ImportError`].
//! - [`map_disk`] handles an upload into a volume.
//! - [`Qcow2Writer`] writes a disk that arrives as extents.
//! - [`vm`] imports whole VMs.
//! - [`flatten`] merges a multi-file disk for the CLI.
//!
//! ```text
//! upload -> unpack.rs (gzip, xz, zstd, bzip2, lzop; archive.rs: tar, zip; manifest.rs, appliance.rs: OVA) -> disks
//!        -> qcow2.rs, foreign.rs (headers, references) -> convert.rs (qemu-img in sandbox.rs) -> contents.rs, iso.rs
//! ```
//!
//! Invariants:
//! - A file name never decides a format, and names inside archives never become paths.
//! - No file that an image refers to is opened. The exceptions are `local.rs` and `vm/lookup.rs`, which only
//!   the CLI uses.
//! - Files are created only in [`Options::work_dir`].
//! - A self-contained qcow2 or raw upload is kept byte for byte.

mod appliance;
mod archive;
mod bytes;
mod contents;
mod convert;
mod detect;
mod error;
mod foreign;
mod iso;
mod job;
mod local;
mod lzop;
mod manifest;
mod qcow2;
#[cfg(unix)]
mod qcow2_writer;
#[cfg_attr(not(target_os = "linux"), path = "no_sandbox.rs")]
mod sandbox;
mod unpack;
pub mod vm;
mod volume;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::SECTOR;
use detect::{Content, DiskFormat};
pub use error::ImportError;
pub use iso::is_iso_file;
use job::Job;
pub use local::{flatten, needs_flattening};
#[cfg(unix)]
pub use qcow2_writer::Qcow2Writer;
use unpack::UnpackedFile;
pub use volume::{MappedDisk, MappedExtent, ends_with_vhd_footer, map_disk, needs_conversion};

/// Resource limits for one import.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of a file after unpacking or conversion, not counting holes.
    pub max_file_bytes: u64,
    /// Maximum virtual size of the disk.
    pub max_disk_bytes: u64,
    /// Time limit for unpacking and conversion together.
    pub timeout: Duration,
}

/// A format that images are stored in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredFormat {
    /// qcow2, version 2 or 3, without references to other files.
    Qcow2,
    /// A raw disk image.
    Raw,
}

/// How to run one import.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// The format that the uploader declared. `Qcow2` must match the content. `Raw` also accepts data in no
    /// recognised format.
    pub declared: Option<StoredFormat>,
    pub limits: Limits,
    /// A directory that only the current user can access. The caller removes it afterwards.
    pub work_dir: &'a Path,
    /// Set by another thread to stop the import.
    pub cancelled: &'a AtomicBool,
}

/// What an image can be used as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Disk,
    /// A CD or DVD.
    Iso,
    /// A CD or DVD with a boot sector, which also works as a disk.
    HybridIso,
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

/// Turns `upload` into a usable disk image. The upload must be in the work directory, and may be deleted in
/// the process.
///
/// # Errors
/// The [`ImportError`] says why the file is not a usable disk or which limit it exceeds.
pub fn prepare(upload: &Path, options: &Options<'_>) -> Result<PreparedImage, ImportError> {
    let job = Job::new(options);
    let mut root = unpack::unpack(&job, upload.to_owned(), 0)?;
    let appliance = root.appliance.take().unwrap_or_default();
    let mut prepared = prepare_disk(&job, root, options.declared)?;
    prepared.requirements = Requirements {
        uefi: prepared.requirements.uefi || appliance.requirements.uefi,
        ..appliance.requirements
    };
    for disk in appliance.data_disks {
        prepared.data_disks.push(match disk {
            appliance::ApplianceDisk::File(file) => DataDisk::Image(prepare_disk(&job, file, None)?),
            appliance::ApplianceDisk::Empty(size) => {
                job.check_disk_size(size).map(|()| DataDisk::Empty(size))?
            }
        });
    }
    Ok(prepared)
}

fn prepare_disk(
    job: &Job<'_>,
    disk: UnpackedFile,
    declared: Option<StoredFormat>,
) -> Result<PreparedImage, ImportError> {
    let UnpackedFile {
        path,
        content,
        mut layers,
        mut warnings,
        ..
    } = disk;
    let format = disk_format(content, declared, &layers)?;
    let mut kind = Kind::Disk;
    let mut uefi = false;
    let file = File::open(&path)?;
    let virtual_size_bytes = match format {
        DiskFormat::Qcow2 => qcow2::check(&file)?,
        DiskFormat::Raw => file.metadata()?.len().next_multiple_of(SECTOR),
        _ => {
            foreign::check(&file, format)?;
            convert::check(job, &path, format)?
        }
    };
    job.check_disk_size(virtual_size_bytes)?;
    if format == DiskFormat::Raw {
        let head = bytes::read_at(&file, 0, contents::HEAD_BYTES)?;
        warnings.extend(contents::check_raw(&head, virtual_size_bytes)?);
        kind = contents::kind(&head);
        uefi = match kind {
            Kind::Disk => contents::needs_uefi(&head),
            Kind::Iso | Kind::HybridIso => iso::needs_uefi(&file)?,
        };
    }
    let (path, stored_format) = match format {
        // An unpacked qcow2 file above the size limit is converted instead. A preallocated file is longer
        // than its data, and images are copied with their holes.
        DiskFormat::Qcow2
            if layers.is_empty() || file.metadata()?.len() <= job.options.limits.max_file_bytes =>
        {
            (path, StoredFormat::Qcow2)
        }
        DiskFormat::Raw if layers.is_empty() => (path, StoredFormat::Raw),
        // An unpacked raw disk is mostly zeros, which would otherwise be copied to every server and node.
        _ => (convert::to_qcow2(job, &path, format)?, StoredFormat::Qcow2),
    };
    if format != DiskFormat::Raw {
        match convert::qcow2_head(job, &path) {
            Ok(head) => {
                warnings.extend(contents::boot_warning(&head, virtual_size_bytes));
                uefi = contents::needs_uefi(&head);
                kind = contents::kind(&head);
            }
            // A server that cannot run qemu-img still accepts qcow2. It only skips the boot checks.
            Err(
                ImportError::MissingProgram { .. } | ImportError::Io(_) | ImportError::FileTooLarge { .. },
            ) => {}
            Err(error) => return Err(error),
        }
    }
    layers.push(format.name());
    Ok(PreparedImage {
        path,
        format: stored_format,
        virtual_size_bytes,
        layers,
        warnings,
        kind,
        requirements: Requirements {
            uefi,
            ..Requirements::default()
        },
        data_disks: Vec::new(),
    })
}

/// Returns the disk format of unpacked content, or an error if the content is not acceptable as a disk.
fn disk_format(
    content: Content,
    declared: Option<StoredFormat>,
    layers: &[&str],
) -> Result<DiskFormat, ImportError> {
    let subject = layers.last().map_or_else(
        || "the file".to_owned(),
        |layer| format!("the content of the {layer} file"),
    );
    let mismatch = |declared, actual| ImportError::FormatMismatch {
        declared,
        detected: actual,
    };
    match (content, declared) {
        (Content::Disk(DiskFormat::Qcow2), Some(StoredFormat::Raw)) if layers.is_empty() => {
            Err(mismatch("raw", "qcow2"))
        }
        (Content::Disk(DiskFormat::Qcow2), _) => Ok(DiskFormat::Qcow2),
        (other, Some(StoredFormat::Qcow2)) => Err(mismatch("qcow2", other.description())),
        // Older clients declare everything but qcow2 as raw, so a recognised format wins over that.
        (Content::Disk(format), _) => Ok(format),
        (Content::Iso, _) => Ok(DiskFormat::Raw),
        (Content::Data(_), Some(StoredFormat::Raw)) => Ok(DiskFormat::Raw),
        (other, _) => Err(ImportError::NotADisk {
            subject,
            detected: other.description(),
            hint: other.hint(),
        }),
    }
}
