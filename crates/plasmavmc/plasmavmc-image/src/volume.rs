//! Uploads into a volume. Unlike an image, a volume may hold data of no known kind.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::bytes::{SECTOR, has};
use crate::detect::{self, Content, DiskFormat, VHD_COOKIE};
use crate::job::Job;
use crate::sandbox::qemu_img;
use crate::{ImportError, Options, convert, foreign, qcow2, unpack};

/// A disk whose data can be read from a file without knowing its format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappedDisk {
    /// The file, in the work directory.
    pub path: PathBuf,
    /// The size of the disk.
    pub size_bytes: u64,
    /// Ascending, and beginning at multiples of 64 KiB. The rest of the disk is zero.
    pub extents: Vec<MappedExtent>,
}

/// A range of a disk and its place in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappedExtent {
    /// Its offset in the disk.
    pub start: u64,
    /// Its length.
    pub length: u64,
    /// Its offset in the file.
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

/// The format of unpacked content that may go into a volume.
fn volume_format(content: Content) -> Result<DiskFormat, ImportError> {
    match content {
        Content::Disk(format) => Ok(format),
        Content::Other(_) | Content::Packed(_) => Err(not_a_disk(content)),
        _ if content.description().contains("compressed") => Err(not_a_disk(content)),
        _ => Ok(DiskFormat::Raw),
    }
}

fn not_a_disk(content: Content) -> ImportError {
    ImportError::NotADisk {
        subject: "the upload".to_owned(),
        found: content.description(),
        hint: "upload a raw disk or a format that `hearth image import` takes, or use `--raw` to write the bytes as they are",
    }
}

/// Whether an upload has to go through [`map_disk`], judged by a file with at least its first MiB.
///
/// # Errors
/// [`ImportError::NotADisk`] if it is known to be neither a disk nor a supported packed file.
pub fn needs_conversion(head: &File) -> Result<bool, ImportError> {
    match detect::detect(head)? {
        Content::Packed(_) => Ok(true),
        content => Ok(volume_format(content)? != DiskFormat::Raw),
    }
}

/// Whether an upload with these last bytes is a fixed VHD, which begins like a raw disk.
#[must_use]
pub fn ends_with_vhd_footer(tail: &[u8]) -> bool {
    let at = |footer_bytes| tail.len().checked_sub(footer_bytes);
    [at(512), at(511)]
        .into_iter()
        .flatten()
        .any(|at| has(tail, at, VHD_COOKIE))
}

/// Unpacks and converts an upload that lies in the work directory.
///
/// # Errors
/// As [`crate::prepare`].
pub fn map_disk(upload: &Path, options: &Options<'_>) -> Result<MappedDisk, ImportError> {
    let job = Job::new(options);
    let unpacked = unpack::unpack(&job, upload.to_owned(), 0)?;
    if unpacked
        .appliance
        .as_ref()
        .is_some_and(|appliance| !appliance.data_disks.is_empty())
    {
        return Err(ImportError::Archive(
            "the appliance has several disks, and a volume holds one".to_owned(),
        ));
    }
    map_unpacked(&job, unpacked)
}

pub(crate) fn map_unpacked(job: &Job<'_>, unpacked: unpack::Unpacked) -> Result<MappedDisk, ImportError> {
    let format = volume_format(unpacked.content)?;
    let file = File::open(&unpacked.path)?;
    let size_bytes = match format {
        DiskFormat::Raw => file.metadata()?.len(),
        DiskFormat::Qcow2 => qcow2::check(&file)?,
        _ => foreign::check(&file, format).and_then(|()| convert::check(job, &unpacked.path, format))?,
    };
    job.check_disk_size(size_bytes.next_multiple_of(SECTOR))?;
    if format == DiskFormat::Raw {
        let whole = MappedExtent {
            start: 0,
            length: size_bytes,
            offset: 0,
        };
        return Ok(MappedDisk {
            path: unpacked.path,
            size_bytes,
            extents: vec![whole],
        });
    }
    // Also for qcow2: the copy has no compressed clusters, and has clusters of 64 KiB.
    let path = convert::to_qcow2(job, &unpacked.path, format)?;
    let arguments = ["map", "--output=json", &convert::source(DiskFormat::Qcow2)];
    let map = File::open(qemu_img(job, &path, DiskFormat::Qcow2, &arguments)?)?;
    let unreadable = |error: &dyn std::fmt::Display| ImportError::damaged(format.name(), error);
    let entries: Vec<MapEntry> =
        serde_json::from_reader(BufReader::new(map)).map_err(|error| unreadable(&error))?;
    let extent = |entry: MapEntry| {
        Ok(MappedExtent {
            start: entry.start,
            length: entry.length,
            offset: entry
                .offset
                .ok_or_else(|| unreadable(&"its data cannot be located"))?,
        })
    };
    let extents = entries.into_iter().filter(|entry| !entry.zero).map(extent);
    Ok(MappedDisk {
        extents: extents.collect::<Result<_, ImportError>>()?,
        path,
        size_bytes,
    })
}
