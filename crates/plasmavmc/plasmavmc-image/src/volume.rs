//! Prepares an upload for writing into a volume. Unlike an image, a volume may hold data of an unrecognised
//! type.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::bytes::{SECTOR, has_magic};
use crate::detect::{self, Content, DiskFormat, VHD_COOKIE};
use crate::job::Job;
use crate::sandbox::qemu_img;
use crate::{ImportError, Options, convert, foreign, qcow2, unpack};

/// A disk described as extents of one file, so that its data can be read without parsing the disk format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappedDisk {
    /// The file that holds the data. It is in the work directory.
    pub path: PathBuf,
    /// The virtual size of the disk.
    pub size_bytes: u64,
    /// The extents in ascending order. Each starts at a multiple of 64 KiB. The rest of the disk reads as
    /// zeros.
    pub extents: Vec<MappedExtent>,
}

/// A byte range of a disk and its location in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappedExtent {
    /// Offset in the disk.
    pub start: u64,
    pub length: u64,
    /// Offset in the file.
    pub offset: u64,
}

/// An entry of `qemu-img map`.
#[derive(Deserialize)]
struct MapEntry {
    start: u64,
    length: u64,
    zero: bool,
    offset: Option<u64>,
}

/// Returns the disk format of unpacked content, or an error if a volume cannot hold it. Unrecognised data is
/// treated as raw.
fn volume_format(content: Content) -> Result<DiskFormat, ImportError> {
    match content {
        Content::Disk(format) => Ok(format),
        // LZMA data is only a guess from a short magic number, but it is still refused rather than written
        // raw.
        Content::Other(_) | Content::Packed(_) | detect::LZMA_DATA => Err(not_a_disk(content)),
        _ => Ok(DiskFormat::Raw),
    }
}

fn not_a_disk(content: Content) -> ImportError {
    ImportError::NotADisk {
        subject: "the upload".to_owned(),
        detected: content.description(),
        hint: "upload a raw disk or a format that `hearth image import` takes, or use `--raw` to write the bytes as they are",
    }
}

/// Returns whether an upload must go through [`map_disk`]. `head` must hold at least the first MiB of the
/// upload.
///
/// # Errors
/// [`ImportError::NotADisk`] if the upload is a known file type that is neither a disk nor a supported
/// archive or compressed file.
pub fn needs_conversion(head: &File) -> Result<bool, ImportError> {
    match detect::detect(head)? {
        Content::Packed(_) => Ok(true),
        content => Ok(volume_format(content)? != DiskFormat::Raw),
    }
}

/// Returns whether `tail`, the last bytes of an upload, is a VHD footer. A fixed VHD starts like a raw disk,
/// so only the footer identifies it.
#[must_use]
pub fn ends_with_vhd_footer(tail: &[u8]) -> bool {
    // Virtual PC before 2004 wrote a footer of 511 bytes instead of 512.
    [512, 511]
        .into_iter()
        .filter_map(|footer_bytes| tail.len().checked_sub(footer_bytes))
        .any(|footer_start| has_magic(tail, footer_start, VHD_COOKIE))
}

/// Unpacks and converts an upload that is stored in the work directory.
///
/// # Errors
/// The same as [`crate::prepare`].
pub fn map_disk(upload: &Path, options: &Options<'_>) -> Result<MappedDisk, ImportError> {
    let job = Job::new(options);
    let nesting_depth = 0;
    let unpacked = unpack::unpack(&job, upload.to_owned(), nesting_depth)?;
    if let Some(appliance) = &unpacked.appliance
        && !appliance.data_disks.is_empty()
    {
        return Err(ImportError::Archive(
            "the appliance has several disks, and a volume holds one".to_owned(),
        ));
    }
    map_unpacked(&job, unpacked)
}

/// Validates an unpacked disk and returns its extents. A raw disk is used in place; any other format is
/// converted to qcow2 first.
pub(crate) fn map_unpacked(job: &Job<'_>, unpacked: unpack::UnpackedFile) -> Result<MappedDisk, ImportError> {
    let format = volume_format(unpacked.content)?;
    let file = File::open(&unpacked.path)?;
    let size_bytes = match format {
        DiskFormat::Raw => file.metadata()?.len(),
        DiskFormat::Qcow2 => qcow2::check(&file)?,
        _ => {
            foreign::check(&file, format)?;
            convert::check(job, &unpacked.path, format)?
        }
    };
    job.check_disk_size(size_bytes.next_multiple_of(SECTOR))?;
    if format == DiskFormat::Raw {
        let whole_disk = MappedExtent {
            start: 0,
            length: size_bytes,
            offset: 0,
        };
        return Ok(MappedDisk {
            path: unpacked.path,
            size_bytes,
            extents: vec![whole_disk],
        });
    }

    // A qcow2 upload is converted too, so that the result has 64 KiB clusters and none of them is compressed.
    let path = convert::to_qcow2(job, &unpacked.path, format)?;
    let arguments = ["map", "--output=json", &convert::source(DiskFormat::Qcow2)];
    let map = File::open(qemu_img(job, &path, DiskFormat::Qcow2, &arguments)?)?;
    let damaged_error = |error: &dyn std::fmt::Display| ImportError::damaged(format.name(), error);
    let entries: Vec<MapEntry> =
        serde_json::from_reader(BufReader::new(map)).map_err(|error| damaged_error(&error))?;
    let mut extents = Vec::new();
    for entry in entries.into_iter().filter(|entry| !entry.zero) {
        let Some(offset) = entry.offset else {
            return Err(damaged_error(&"its data cannot be located"));
        };
        extents.push(MappedExtent {
            start: entry.start,
            length: entry.length,
            offset,
        });
    }
    Ok(MappedDisk {
        extents,
        path,
        size_bytes,
    })
}
