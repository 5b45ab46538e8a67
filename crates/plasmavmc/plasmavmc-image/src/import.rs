//! The steps of an image import: unpack the upload, then check, convert and inspect each disk in it.

use std::fs::File;
use std::path::Path;

use crate::bytes::{self, SECTOR};
use crate::detect::{CONTAINER_IMAGE, Content, DiskFormat};
use crate::job::Job;
use crate::unpack::{self, UnpackedFile};
use crate::{
    DataDisk, ImportError, Kind, Options, PreparedImage, Requirements, StoredFormat, appliance, container,
    contents, convert, foreign, iso, kernel, qcow2,
};

/// Turns `upload` into a usable disk image. The upload must be in the work directory, and may be deleted in
/// the process.
///
/// # Errors
/// The [`ImportError`] says why the file is not a usable disk or which limit it exceeds.
pub fn prepare(upload: &Path, options: &Options<'_>) -> Result<PreparedImage, ImportError> {
    let job = Job::new(options);
    let depth = 0;
    let mut root = unpack::unpack(&job, upload.to_owned(), depth)?;
    if !root.bundle.is_empty() {
        let mut prepared = if root.content == CONTAINER_IMAGE {
            container::prepare(&job, &root.bundle, root.layers.len())?
        } else {
            kernel::prepare(&job, &root.bundle)?
        };
        prepared.layers.splice(..0, root.layers);
        return Ok(prepared);
    }
    // An OVA (an *appliance*) also has hardware requirements and data disks. Other uploads have neither.
    let appliance = root.appliance.take().unwrap_or_default();
    let mut prepared = prepare_disk(&job, root, options.declared)?;
    prepared.requirements = Requirements {
        uefi: prepared.requirements.uefi || appliance.requirements.uefi,
        ..appliance.requirements
    };
    for disk in appliance.data_disks {
        let data_disk = match disk {
            appliance::ApplianceDisk::File(file) => {
                // The uploader's declared format applies only to the root disk.
                let declared = None;
                DataDisk::Image(prepare_disk(&job, file, declared)?)
            }
            appliance::ApplianceDisk::Empty(size) => {
                job.check_disk_size(size)?;
                DataDisk::Empty(size)
            }
        };
        prepared.data_disks.push(data_disk);
    }
    Ok(prepared)
}

/// Checks one unpacked disk, converts it if necessary, and finds out how it boots.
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
    // `layers` lists the compression and archive formats that were removed from around the disk.
    let was_packed = !layers.is_empty();
    let format = disk_format(content, declared, &layers)?;
    let mut kind = Kind::Disk;
    let mut needs_uefi = false;

    // Check that the disk is complete and self-contained.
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

    // A raw disk's boot sectors can be read directly.
    if format == DiskFormat::Raw {
        let head = bytes::read_at(&file, 0, contents::HEAD_BYTES)?;
        warnings.extend(contents::check_raw(&head, virtual_size_bytes)?);
        kind = contents::kind(&head);
        needs_uefi = if kind == Kind::Disk {
            contents::needs_uefi(&head)
        } else {
            iso::needs_uefi(&file)?
        };
    }

    let (path, stored_format) = match format {
        // A raw or qcow2 file that was not packed is stored as it is.
        DiskFormat::Raw if !was_packed => (path, StoredFormat::Raw),
        DiskFormat::Qcow2 if !was_packed => (path, StoredFormat::Qcow2),
        // A qcow2 file from an archive is kept if its length, including holes, is within the size limit.
        DiskFormat::Qcow2 if file.metadata()?.len() <= job.options.limits.max_file_bytes => {
            (path, StoredFormat::Qcow2)
        }
        // Everything else is converted. This includes a preallocated qcow2 file and a raw disk that were
        // packed: both are mostly zeros, which would otherwise be copied to every server and node.
        _ => (convert::to_qcow2(job, &path, format)?, StoredFormat::Qcow2),
    };

    // The boot sectors of a disk that was not raw are read through `qemu-img`, from the qcow2 file.
    if format != DiskFormat::Raw {
        match convert::qcow2_head(job, &path) {
            Ok(head) => {
                warnings.extend(contents::boot_warning(&head, virtual_size_bytes));
                needs_uefi = contents::needs_uefi(&head);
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
            uefi: needs_uefi,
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
    // Older clients declare everything but qcow2 as raw. A declaration as raw is therefore wrong only for a
    // qcow2 file that was not packed. In all other cases the detected format wins over it.
    let is_qcow2 = content == Content::Disk(DiskFormat::Qcow2);
    let is_declared_raw = declared == Some(StoredFormat::Raw);
    if is_declared_raw && is_qcow2 && layers.is_empty() {
        return Err(ImportError::FormatMismatch {
            declared: "raw",
            detected: "qcow2",
        });
    }
    if declared == Some(StoredFormat::Qcow2) && !is_qcow2 {
        return Err(ImportError::FormatMismatch {
            declared: "qcow2",
            detected: content.description(),
        });
    }

    match content {
        Content::Disk(format) => Ok(format),
        Content::Iso => Ok(DiskFormat::Raw),
        Content::Data(_) if is_declared_raw => Ok(DiskFormat::Raw),
        _ => {
            let subject = match layers.last() {
                Some(layer) => format!("the content of the {layer} file"),
                None => "the file".to_owned(),
            };
            Err(ImportError::NotADisk {
                subject,
                detected: content.description(),
                hint: content.hint(),
            })
        }
    }
}
