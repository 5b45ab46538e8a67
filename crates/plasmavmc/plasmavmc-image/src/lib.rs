//! Turns an uploaded file into a disk image that guests can use: recognises it by its content, unpacks it, converts
//! it to qcow2, and rejects what is truncated or not a disk.
//!
//! It does not know projects, image names, checksums, the store or the network. All of it blocks; async callers run it
//! on a thread of its own.
//!
//! Entry points: [`prepare`], with [`Options`], giving [`Prepared`] or an [`ImportError`].
//!
//! ```text
//! upload -> unpack.rs (gzip, xz, zstd, bzip2; archive.rs: tar, OVA, zip) -> one disk
//!        -> qcow2.rs, foreign.rs (headers, references) -> convert.rs (qemu-img in sandbox.rs) -> contents.rs
//! ```
//!
//! Invariants: a file name never decides a format, and names inside archives never become paths; no file that an image
//! refers to is opened; files are created only in [`Options::work_dir`]; a self-contained qcow2 or raw upload is kept
//! byte for byte.

mod archive;
mod bytes;
mod contents;
mod convert;
mod detect;
mod error;
mod foreign;
mod job;
mod qcow2;
mod sandbox;
mod unpack;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::SECTOR;
use detect::{Content, DiskFormat};
pub use error::ImportError;
use job::Job;
use unpack::Unpacked;

/// What an import may consume.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Largest file after unpacking or conversion, holes included.
    pub max_file_bytes: u64,
    /// Largest disk that a guest would see.
    pub max_disk_bytes: u64,
    /// Longest time for unpacking and conversion together.
    pub timeout: Duration,
}

/// A format that images are stored in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredFormat {
    /// qcow2, version 2 or 3, without references to other files.
    Qcow2,
    /// The disk's bytes.
    Raw,
}

/// How to run one import.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// What the uploader says the disk is. `Qcow2` must be true; `Raw` also admits data of no known kind.
    pub declared: Option<StoredFormat>,
    /// Size and time limits.
    pub limits: Limits,
    /// A directory that only this user can enter. The caller removes it afterwards.
    pub work_dir: &'a Path,
    /// Set by another thread to stop the import.
    pub cancelled: &'a AtomicBool,
}

/// A usable disk image. Its file is not synced yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The upload itself, or a new file in the work directory.
    pub path: PathBuf,
    /// Format of that file.
    pub format: StoredFormat,
    /// Size of the disk that a guest sees.
    pub virtual_size_bytes: u64,
    /// What the upload was, outermost first, such as `["xz", "tar", "raw"]`.
    pub layers: Vec<&'static str>,
    /// What the uploader should know, such as that the disk boots only with UEFI.
    pub warnings: Vec<String>,
}

/// Makes a usable disk image of `upload`, which must lie in the work directory and may be removed on the way.
///
/// # Errors
/// [`ImportError`] says what the file is instead, or which limit it exceeds.
pub fn prepare(upload: &Path, options: &Options<'_>) -> Result<Prepared, ImportError> {
    let job = Job::new(options);
    let Unpacked {
        path,
        content,
        mut layers,
        mut warnings,
    } = unpack::unpack(&job, upload.to_owned(), 0)?;
    let format = disk_format(content, options.declared, &layers)?;
    let file = File::open(&path)?;
    let virtual_size_bytes = match format {
        DiskFormat::Qcow2 => qcow2::check(&file)?,
        DiskFormat::Raw => file.metadata()?.len().next_multiple_of(SECTOR),
        _ => {
            foreign::check(&file, format)?;
            convert::check(&job, &path, format)?
        }
    };
    job.check_disk_size(virtual_size_bytes)?;
    if format == DiskFormat::Raw {
        let head = bytes::read_at(&file, 0, contents::HEAD_BYTES)?;
        warnings.extend(contents::check_raw(&head, virtual_size_bytes)?);
    }
    let (path, stored) = match format {
        DiskFormat::Qcow2 => (path, StoredFormat::Qcow2),
        DiskFormat::Raw if layers.is_empty() => (path, StoredFormat::Raw),
        // An unpacked raw disk is mostly zeros, which would otherwise travel to every server and node.
        _ => (convert::to_qcow2(&job, &path, format)?, StoredFormat::Qcow2),
    };
    if format != DiskFormat::Raw {
        match convert::qcow2_head(&job, &path) {
            Ok(head) => warnings.extend(contents::warning(&head, virtual_size_bytes)),
            // A server that cannot run qemu-img still takes qcow2; only the advice about booting is missing.
            Err(
                ImportError::MissingProgram { .. } | ImportError::Io(_) | ImportError::FileTooLarge { .. },
            ) => {}
            Err(error) => return Err(error),
        }
    }
    layers.push(format.name());
    Ok(Prepared {
        path,
        format: stored,
        virtual_size_bytes,
        layers,
        warnings,
    })
}

/// Decides whether unpacked content is taken as a disk, and as which format.
fn disk_format(
    content: Content,
    declared: Option<StoredFormat>,
    layers: &[&str],
) -> Result<DiskFormat, ImportError> {
    let subject = layers.last().map_or_else(
        || "the file".to_owned(),
        |layer| format!("the content of the {layer} file"),
    );
    let mismatch = |declared, found| ImportError::FormatMismatch { declared, found };
    match (content, declared) {
        (Content::Disk(DiskFormat::Qcow2), Some(StoredFormat::Raw)) if layers.is_empty() => {
            Err(mismatch("raw", "qcow2"))
        }
        (Content::Disk(DiskFormat::Qcow2), _) => Ok(DiskFormat::Qcow2),
        (other, Some(StoredFormat::Qcow2)) => Err(mismatch("qcow2", other.description())),
        // Older clients declare everything but qcow2 as raw, so a recognised format wins over that.
        (Content::Disk(format), _) => Ok(format),
        (Content::HybridIso, _) => Ok(DiskFormat::Raw),
        (Content::Data(_), Some(StoredFormat::Raw)) => Ok(DiskFormat::Raw),
        (other, _) => Err(ImportError::NotADisk {
            subject,
            found: other.description(),
            hint: other.hint(),
        }),
    }
}
