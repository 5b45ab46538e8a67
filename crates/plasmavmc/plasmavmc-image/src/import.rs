//! The steps of an image import: unpack the upload, then check, convert and inspect each disk in it.

use std::fs::File;
use std::path::Path;

use crate::bytes::{self, SECTOR};
use crate::detect::{Content, DiskFormat};
use crate::job::Job;
use crate::unpack::{self, UnpackedFile};
use crate::{
    DataDisk, ImportError, Kind, Options, PreparedImage, Requirements, StoredFormat, appliance, contents,
    convert, foreign, iso, qcow2,
};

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
                job.check_disk_size(size)?;
                DataDisk::Empty(size)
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
    // `layers` lists the compression and archive formats that were removed from around the disk.
    let was_packed = !layers.is_empty();
    let format = disk_format(content, declared, &layers)?;
    let mut kind = Kind::Disk;
    let mut uefi = false;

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
        uefi = match kind {
            Kind::Disk => contents::needs_uefi(&head),
            Kind::Iso | Kind::HybridIso => iso::needs_uefi(&file)?,
        };
    }

    let (path, stored_format) = match format {
        // A qcow2 file is kept, unless unpacking made it longer than the size limit. That happens with a
        // preallocated file, whose holes would be copied along with its data. Conversion removes them.
        DiskFormat::Qcow2 if !was_packed || file.metadata()?.len() <= job.options.limits.max_file_bytes => {
            (path, StoredFormat::Qcow2)
        }
        DiskFormat::Raw if !was_packed => (path, StoredFormat::Raw),
        // An unpacked raw disk is mostly zeros, which would otherwise be copied to every server and node.
        _ => (convert::to_qcow2(job, &path, format)?, StoredFormat::Qcow2),
    };

    // The boot sectors of a disk that was not raw are read through `qemu-img`, from the qcow2 file.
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
    let subject = match layers.last() {
        Some(layer) => format!("the content of the {layer} file"),
        None => "the file".to_owned(),
    };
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
