//! Reads disks on the user's own computer, which may consist of several files. Only the CLI uses this module.
//!
//! Raw disks, flat vmdk extents and uncompressed qcow2 chains are read in place. Other disks are converted in
//! the work directory.
//!
//! A *layer* is one image of a backing chain. A vmdk layer may be a text *descriptor* that lists *extent* files,
//! which are either *flat* (raw data) or sparse (allocated in units called *grains*).

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::bytes::{SECTOR, read_at};
use crate::detect::{Content, DiskFormat, VMDK_DESCRIPTOR, detect};
use crate::job::Job;
use crate::vm::stream::Extent;
use crate::vm::text;
use crate::{ImportError, contents, foreign, qcow2};

const MAX_LAYERS: usize = 256;
/// The server's default limit on the size of an upload, which includes holes.
const LARGE_FILE_BYTES: u64 = 64 << 30;

/// Where a disk's files may be.
#[derive(Clone, Copy)]
pub(crate) enum AllowedDirs<'a> {
    /// Not for a downloaded disk, which could then refer to any of the user's files.
    Any,
    Only(&'a [PathBuf]),
}

/// Whether a running VM may be writing to a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Writers {
    #[default]
    Refused,
    /// What is read is then not consistent.
    Allowed,
}

impl Writers {
    /// Fails if a running VM has `path` open for writing, and that is refused.
    pub(crate) fn check(self, path: &Path) -> Result<(), ImportError> {
        if self == Self::Refused && is_being_written(&open_file(path, AllowedDirs::Any)?.0) {
            return Err(ImportError::unusable(
                format!("cannot read `{}`: a running VM is writing to it", path.display()),
                "shut that VM down; only `hearth vm import --sync` reads a running VM",
            ));
        }
        Ok(())
    }

    /// Returns the options with which `qemu-img` opens such a disk.
    const fn qemu_img_options(self) -> &'static [&'static str] {
        match self {
            Self::Refused => &[],
            Self::Allowed => &["--force-share"],
        }
    }
}

/// A disk whose files have been checked.
#[derive(Debug)]
pub(crate) struct LocalDisk {
    pub(crate) format: DiskFormat,
    pub(crate) size_bytes: u64,
    /// The disk's own file, then its backing files.
    pub(crate) layers: Vec<Layer>,
    /// Where the disk's data is, if the disk is raw or has only flat extents. Otherwise `qemu-img` must be
    /// asked.
    flat_extents: Option<Vec<Extent>>,
    /// Whether `qemu-img map` can be trusted for this disk. It cannot for a vmdk that has several files: the
    /// map does not say which extent file has the data, and does not notice a changed parent.
    is_mappable: bool,
    writers: Writers,
}

#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) path: Arc<Path>,
}

/// A layer that has yet to be opened.
struct LayerReference {
    path: PathBuf,
    /// The format that the caller or the layer above declares. `None` means that it is detected.
    format: Option<DiskFormat>,
}

/// What is known about a raw disk or a vmdk descriptor without asking `qemu-img`.
struct Layout {
    size_bytes: u64,
    /// `None` if any extent is sparse.
    flat_extents: Option<Vec<Extent>>,
}

/// What `qemu-img info` reports about a layer.
#[derive(Default)]
struct LayerInfo {
    size_bytes: Option<u64>,
    backing: Option<LayerReference>,
    /// `None` for any format but vmdk.
    vmdk_extents: Option<Vec<Value>>,
}

impl LayerInfo {
    fn query(path: &Path, format: DiskFormat, writers: Writers) -> Result<Self, ImportError> {
        let info: Value = qemu_img_json(&["info"], format, path, writers)?;
        let backing_name = info["full-backing-filename"]
            .as_str()
            .or(info["backing-filename"].as_str());
        let backing_format = info["backing-filename-format"].as_str();
        Ok(Self {
            size_bytes: info["virtual-size"].as_u64(),
            backing: backing_name.map(|name| LayerReference {
                path: PathBuf::from(name),
                format: backing_format.and_then(DiskFormat::from_name),
            }),
            vmdk_extents: info["format-specific"]["data"]["extents"].as_array().cloned(),
        })
    }
}

/// An entry of `qemu-img map`. `depth` is the index of the layer that has the data.
#[derive(Deserialize)]
struct MapEntry {
    start: u64,
    length: u64,
    depth: usize,
    zero: bool,
    /// The position of the data in the layer's file. Absent for holes and compressed data.
    offset: Option<u64>,
}

/// Returns whether a file should be flattened before upload: it is a vmdk descriptor or, if `compact` is set,
/// it is very large and mostly holes.
#[must_use]
pub fn needs_flattening(path: &Path, compact: bool) -> bool {
    if !path.is_file() {
        return false;
    }
    let Ok(file) = File::open(path) else {
        return false;
    };
    match detect(&file) {
        Ok(Content::Disk(format)) => compact && is_large_and_sparse(path, &file, format).unwrap_or(false),
        Ok(content) => content == VMDK_DESCRIPTOR,
        Err(_) => false,
    }
}

/// Returns `None` if the disk cannot be measured.
fn is_large_and_sparse(path: &Path, file: &File, format: DiskFormat) -> Option<bool> {
    let length = file.metadata().ok()?.len();
    if length <= LARGE_FILE_BYTES {
        return Some(false);
    }
    if format != DiskFormat::Raw && qcow2::check(file).is_err() {
        return None;
    }
    let path = path.canonicalize().ok()?;
    let sizes: Value = qemu_img_json(&["measure", "-O", "qcow2"], format, &path, Writers::Refused).ok()?;
    // Compacting pays off if it brings the file below the upload limit, or halves it.
    let compacted_bytes = sizes["required"].as_u64()?;
    Some(compacted_bytes < LARGE_FILE_BYTES || compacted_bytes < length / 2)
}

/// Writes a disk whose files are all in one directory as one qcow2 file.
///
/// # Errors
/// Fails if a part is missing or damaged.
pub fn flatten(path: &Path, target: &Path) -> Result<(), ImportError> {
    let path = path.canonicalize()?;
    let allowed_dirs = Vec::from_iter(path.parent().map(Path::to_owned));
    let declared_format = None;
    let disk = LocalDisk::open(
        &path,
        declared_format,
        AllowedDirs::Only(&allowed_dirs),
        Writers::Refused,
    )?;
    disk.convert("qcow2", target)
}

impl LocalDisk {
    /// Checks the image at `path` and its whole backing chain. Without `format`, the format is detected.
    pub(crate) fn open(
        path: &Path,
        format: Option<DiskFormat>,
        allowed_dirs: AllowedDirs<'_>,
        writers: Writers,
    ) -> Result<Self, ImportError> {
        // The top layer replaces these placeholders.
        let mut disk = Self {
            format: DiskFormat::Raw,
            size_bytes: 0,
            layers: Vec::new(),
            flat_extents: None,
            is_mappable: true,
            writers,
        };
        let mut next = Some(LayerReference {
            path: std::path::absolute(path)?,
            format,
        });
        while let Some(layer) = next {
            next = disk
                .add_layer(&layer.path, layer.format, allowed_dirs)
                .map_err(|error| error.in_file(&layer.path.display()))?;
        }
        Ok(disk)
    }

    /// Checks one layer, appends it to `layers`, and returns its backing file, if it has one.
    fn add_layer(
        &mut self,
        path: &Path,
        declared: Option<DiskFormat>,
        allowed_dirs: AllowedDirs<'_>,
    ) -> Result<Option<LayerReference>, ImportError> {
        let is_top_layer = self.layers.is_empty();
        let (file, length) = open_file(path, allowed_dirs)?;
        self.writers.check(path)?;
        let content = if path.is_file() {
            detect(&file)?
        } else {
            // A block device is raw unless its format is declared.
            Content::Disk(DiskFormat::Raw)
        };
        let format = layer_format(path, declared, content)?;
        let damaged = |reason| ImportError::damaged(format.name(), reason);
        if self.layers.len() == MAX_LAYERS {
            return Err(damaged("its backing files form a loop"));
        }

        // Run the checks that do not need `qemu-img`.
        let is_vmdk_descriptor = format == DiskFormat::Vmdk && content == VMDK_DESCRIPTOR;
        let layout = if format == DiskFormat::Raw {
            // A caller that declares the disk raw may know its size, and checks for truncation itself.
            let is_checked_by_caller = is_top_layer && declared.is_some();
            if !is_checked_by_caller {
                check_raw(path)?;
            }
            Some(Layout {
                size_bytes: length,
                flat_extents: Some(vec![Extent::whole(path, length)]),
            })
        } else if is_vmdk_descriptor {
            self.is_mappable = false;
            Some(parse_vmdk_descriptor(path, allowed_dirs, self.writers)?)
        } else {
            check_image_structure(path, &file, format)?;
            None
        };
        let known_size = layout.as_ref().map(|layout| layout.size_bytes);
        let flat_extents = layout.and_then(|layout| layout.flat_extents);

        // Ask `qemu-img` about the layer, unless the location of all its data is already known.
        let info = if flat_extents.is_some() {
            LayerInfo::default()
        } else {
            LayerInfo::query(path, format, self.writers)?
        };
        if let Some(vmdk_extents) = &info.vmdk_extents {
            // QEMU skips the extents that it does not understand, and then reports a smaller disk.
            if known_size.is_some() && info.size_bytes != known_size {
                return Err(damaged("it has extents of an unsupported kind"));
            }
            for extent in vmdk_extents {
                check_vmdk_extent(extent, allowed_dirs)?;
            }
            let is_single_file = vmdk_extents
                .iter()
                .all(|extent| extent["filename"].as_str() == path.to_str());
            if info.backing.is_some() || !is_single_file {
                self.is_mappable = false;
            }
            // The tables of a running VM may be in the middle of an update.
            if self.writers == Writers::Refused {
                check_vmdk_tables(path)?;
            }
        }

        // The top layer determines the disk's size and format.
        if is_top_layer {
            let size = known_size.or(info.size_bytes).unwrap_or(0);
            if size == 0 {
                return Err(damaged("it is empty"));
            }
            self.size_bytes = size;
            self.format = format;
            self.flat_extents = flat_extents;
        }
        self.layers.push(Layer { path: path.into() });

        // QEMU reports the full path of a local backing file. Anything else is a URL or a `json:` name.
        if let Some(backing) = &info.backing
            && !backing.path.is_absolute()
        {
            return Err(ImportError::NotSelfContained {
                format: format.name(),
                reference: "has a backing file that is not a local file",
            });
        }
        Ok(info.backing)
    }

    /// Returns the path of the top layer.
    fn path(&self) -> &Path {
        self.layers.first().map_or(Path::new(""), |layer| &*layer.path)
    }

    /// Returns where the disk's data is, after converting the disk if it cannot be read in place.
    pub(crate) fn extents(&self, job: &Job<'_>) -> Result<Vec<Extent>, ImportError> {
        if let Some(extents) = &self.flat_extents {
            return Ok(extents.clone());
        }
        if let Some(extents) = self.map()? {
            return Ok(extents);
        }
        let (target, _) = job.scratch_file()?;
        self.convert("raw", &target)?;
        Ok(vec![Extent::whole(&target, self.size_bytes)])
    }

    /// Locates the disk's data in its files with `qemu-img map`. Returns `None` if some data cannot be read
    /// in place.
    fn map(&self) -> Result<Option<Vec<Extent>>, ImportError> {
        if !self.is_mappable {
            return Ok(None);
        }
        let entries: Vec<MapEntry> = qemu_img_json(&["map"], self.format, self.path(), self.writers)
            .map_err(|error| error.in_file(&self.path().display()))?;
        // The lengths are read after the map, because the file of a running VM grows.
        let mut file_lengths = Vec::new();
        for layer in &self.layers {
            file_lengths.push(open_file(&layer.path, AllowedDirs::Any)?.1);
        }
        let mut extents = Vec::new();
        for entry in entries {
            // Ranges of zeros are normally left out. But QEMU also reports the missing part of a truncated
            // file as zeros, with an offset, and that must fail the check below. A qcow2 file is exempt,
            // because `add_layer` has already checked its tables.
            let may_be_truncated = entry.offset.is_some() && self.format != DiskFormat::Qcow2;
            if entry.zero && !may_be_truncated {
                continue;
            }
            // Compressed data has no offset.
            let Some(offset) = entry.offset else {
                return Ok(None);
            };
            let Some((layer, file_bytes)) = self.layers.get(entry.depth).zip(file_lengths.get(entry.depth))
            else {
                return Ok(None);
            };
            if offset + entry.length > file_bytes.next_multiple_of(SECTOR) {
                let error = ImportError::damaged(self.format.name(), "it refers to data past its end");
                return Err(error.in_file(&layer.path.display()));
            }
            extents.push(Extent {
                start: entry.start,
                length: entry.length.min(file_bytes.saturating_sub(offset)),
                file: layer.path.clone(),
                offset,
            });
        }
        Ok(Some(extents))
    }

    fn convert(&self, output_format: &str, target: &Path) -> Result<(), ImportError> {
        let target = std::path::absolute(target)?;
        let files = [self.path().as_os_str(), target.as_os_str()];
        let arguments = ["convert", "-O", output_format, "-f", self.format.driver()];
        let arguments = [&arguments, self.writers.qemu_img_options()].concat();
        qemu_img(&arguments, self.format, &files).map_err(|error| error.in_file(&self.path().display()))?;
        Ok(())
    }
}

/// Decides the format of a layer. A declared format takes precedence over the detected content.
fn layer_format(
    path: &Path,
    declared: Option<DiskFormat>,
    content: Content,
) -> Result<DiskFormat, ImportError> {
    if let Some(format) = declared {
        return Ok(format);
    }
    match content {
        Content::Disk(format) => Ok(format),
        VMDK_DESCRIPTOR => Ok(DiskFormat::Vmdk),
        // Trust the file extension, so that a disk with a damaged header is not mistaken for raw data.
        Content::Data(_) | Content::Iso => Ok(format_from_extension(path).unwrap_or(DiskFormat::Raw)),
        other => Err(ImportError::NotADisk {
            subject: "the file".to_owned(),
            detected: other.description(),
            hint: other.hint(),
        }),
    }
}

/// Checks a layer that is neither raw nor a vmdk descriptor, as far as that is possible without `qemu-img`.
fn check_image_structure(path: &Path, file: &File, format: DiskFormat) -> Result<(), ImportError> {
    match format {
        DiskFormat::Qcow2 if path.is_file() => qcow2::check_layer(file),
        // A qcow2 block device and a sparse vmdk are left to `qemu-img`.
        DiskFormat::Qcow2 | DiskFormat::Vmdk => Ok(()),
        _ => foreign::check(file, format),
    }
}

/// Rejects a raw file that is shorter than its partitions. Block devices are not checked, because they cannot
/// be truncated.
pub(crate) fn check_raw(path: &Path) -> Result<(), ImportError> {
    if path.is_file() {
        let (file, length) = open_file(path, AllowedDirs::Any)?;
        contents::check_raw(&read_at(&file, 0, contents::HEAD_BYTES)?, length)?;
    }
    Ok(())
}

pub(crate) fn format_from_extension(path: &Path) -> Option<DiskFormat> {
    DiskFormat::from_name(path.extension()?.to_str()?)
}

/// Opens a file or block device, and returns its length.
pub(crate) fn open_file(path: &Path, allowed_dirs: AllowedDirs<'_>) -> Result<(File, u64), ImportError> {
    let read_error = |reason: &dyn std::fmt::Display, hint| {
        ImportError::unusable(format!("cannot read `{}`: {reason}", path.display()), hint)
    };
    let unreadable = |error: std::io::Error| {
        read_error(
            &error,
            "check that all of the VM's files are there, and that you may read them",
        )
    };
    let canonical = path.canonicalize().map_err(unreadable)?;
    let contains_file = |dir: &PathBuf| dir.canonicalize().is_ok_and(|dir| canonical.starts_with(dir));
    if let AllowedDirs::Only(dirs) = allowed_dirs
        && !dirs.iter().any(contains_file)
    {
        return Err(read_error(
            &"it is outside the source's directory",
            "if it belongs to the VM, move it there, or give `vm import` its directory with --search-dir",
        ));
    }

    let kind = canonical.metadata().map_err(unreadable)?.file_type();
    #[cfg(unix)]
    let is_device = std::os::unix::fs::FileTypeExt::is_block_device(&kind);
    #[cfg(not(unix))]
    let is_device = false;
    if !kind.is_file() && !is_device {
        return Err(read_error(
            &"it is neither a regular file nor a block device",
            "name a file",
        ));
    }
    let mut file = File::open(canonical).map_err(unreadable)?;
    // A guest may have written to the device by another path, such as librbd, since an earlier sync read it.
    #[cfg(target_os = "linux")]
    if is_device {
        use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
        let whole_device = 0;
        posix_fadvise(&file, 0, whole_device, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
            .map_err(|errno| unreadable(errno.into()))?;
    }
    let length = file.seek(SeekFrom::End(0)).map_err(unreadable)?;
    Ok((file, length))
}

/// QEMU locks byte 101 of a file that it may write to (`RAW_LOCK_PERM_BASE` in `block/file-posix.c`).
#[cfg(target_os = "linux")]
fn is_being_written(file: &File) -> bool {
    use nix::fcntl::{FcntlArg, fcntl};
    use nix::libc::{F_UNLCK, F_WRLCK, flock};
    let mut lock = flock {
        l_type: F_WRLCK as i16,
        l_whence: 0,
        l_start: 101,
        l_len: 1,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && lock.l_type != F_UNLCK as i16
}

#[cfg(not(target_os = "linux"))]
const fn is_being_written(_: &File) -> bool {
    false
}

/// Reads a descriptor's text. QEMU rewrites that text in place. If its random content ID gets shorter, a few
/// old bytes remain after the terminating NUL, and are dropped here.
fn read_descriptor_text(descriptor: &Path) -> Result<String, ImportError> {
    const MAX_LEFTOVER_BYTES: usize = 16;
    let mut text = text::read(descriptor)?.unwrap_or_default();
    if let Some(end) = text.find('\0')
        && text[end..].trim_end_matches('\0').len() <= MAX_LEFTOVER_BYTES
    {
        text.truncate(end);
    }
    Ok(text)
}

/// Converts a number of sectors to bytes. The upper bound keeps products and sums from overflowing.
fn parse_sectors_as_bytes(sectors: &str) -> Option<u64> {
    const MAX_SECTORS: u64 = (1 << 40) - 1;
    let count: u64 = sectors.parse().ok()?;
    if count > MAX_SECTORS {
        return None;
    }
    Some(count * SECTOR)
}

/// Extent lines have the form `ACCESS SECTORS TYPE "FILE" OFFSET` (see "Virtual Disk Format 5.0").
fn parse_vmdk_descriptor(
    descriptor: &Path,
    allowed_dirs: AllowedDirs<'_>,
    writers: Writers,
) -> Result<Layout, ImportError> {
    let text = read_descriptor_text(descriptor)?;

    let mut size_bytes = 0_u64;
    let mut flat_extents = Vec::new();
    let mut has_sparse_extent = false;
    for (number, line) in text::lines(&text) {
        let invalid = || ImportError::damaged("vmdk", format!("line {number} is not a valid extent"));
        // The quotes split an extent line into `ACCESS SECTORS TYPE`, `FILE` and `OFFSET`.
        let mut parts = line.split('"');
        let before_quotes = parts.next().unwrap_or_default();
        if before_quotes.trim_start().starts_with("encryption.keySafe") {
            return Err(ImportError::Encrypted("vmdk"));
        }
        let words: Vec<&str> = before_quotes.split_whitespace().collect();
        let (sectors, kind) = match words[..] {
            ["RW" | "RDONLY", sectors, kind] => (sectors, kind),
            // A `key=value` setting.
            _ if before_quotes.contains('=') => continue,
            _ => return Err(invalid()),
        };
        let length = parse_sectors_as_bytes(sectors).ok_or_else(invalid)?;

        // A `ZERO` extent has no file.
        if kind != "ZERO" {
            let file_name = parts.next().ok_or_else(invalid)?;
            let path = descriptor.with_file_name(file_name);
            let offset = match parts.next().map(str::trim) {
                None | Some("") => 0,
                Some(sectors) => parse_sectors_as_bytes(sectors).ok_or_else(invalid)?,
            };
            let (_, available) = open_file(&path, allowed_dirs)?;
            writers.check(&path)?;
            let is_flat = matches!(kind, "FLAT" | "VMFS");
            if is_flat {
                let needed = offset + length;
                if available < needed {
                    let error = ImportError::damaged("vmdk", format!("it has {available} of {needed} bytes"));
                    return Err(error.in_file(&path.display()));
                }
                flat_extents.push(Extent {
                    start: size_bytes,
                    length,
                    file: path.into(),
                    offset,
                });
            } else {
                has_sparse_extent = true;
            }
        }
        size_bytes = size_bytes.checked_add(length).ok_or_else(invalid)?;
    }
    Ok(Layout {
        size_bytes,
        flat_extents: if has_sparse_extent {
            None
        } else {
            Some(flat_extents)
        },
    })
}

/// Rejects a sparse extent file that ends inside a grain. QEMU would read zeros past the end, and its own
/// check only looks at where a grain begins.
fn check_vmdk_extent(extent: &Value, allowed_dirs: AllowedDirs<'_>) -> Result<(), ImportError> {
    // The byte offsets of fields in the header of a sparse extent. Each field is a number of sectors.
    const CAPACITY_AT: usize = 12;
    const GRAIN_SIZE_AT: usize = 20;
    const METADATA_SIZE_AT: usize = 64;
    let path = Path::new(extent["filename"].as_str().unwrap_or_default());
    let (file, length) = open_file(path, allowed_dirs)?;
    let head = read_at(&file, 0, SECTOR)?;
    let size_in_bytes = |offset| {
        crate::bytes::le64(&head, offset)
            .unwrap_or(0)
            .saturating_mul(SECTOR)
    };
    let capacity_bytes = size_in_bytes(CAPACITY_AT);
    let grain_bytes = size_in_bytes(GRAIN_SIZE_AT);
    let metadata_bytes = size_in_bytes(METADATA_SIZE_AT);

    // The file's length can be judged only if all grains have the same size.
    let is_sparse = extent["cluster-size"].is_u64() && head.starts_with(b"KDMV");
    let is_compressed = extent["compressed"] == true;
    let has_whole_grains = is_sparse && !is_compressed && capacity_bytes.is_multiple_of(grain_bytes);
    // Grains are aligned either to the start of the file or to the end of its metadata.
    let ends_at_grain_boundary = length.is_multiple_of(grain_bytes)
        || length.saturating_sub(metadata_bytes).is_multiple_of(grain_bytes);
    if has_whole_grains && !ends_at_grain_boundary {
        return Err(ImportError::damaged("vmdk", "it ends inside a grain").in_file(&path.display()));
    }
    Ok(())
}

/// Runs `qemu-img check` with the backing file disabled, because the parent has not been checked yet.
fn check_vmdk_tables(path: &Path) -> Result<(), ImportError> {
    let file = serde_json::json!({ "driver": "file", "filename": path.to_string_lossy() });
    let image = serde_json::json!({ "driver": "vmdk", "backing": null, "file": file });
    qemu_img(&["check", &format!("json:{image}")], DiskFormat::Vmdk, &[]).map(drop)
}

fn qemu_img_json<T: DeserializeOwned>(
    command: &[&str],
    format: DiskFormat,
    path: &Path,
    writers: Writers,
) -> Result<T, ImportError> {
    let output = qemu_img(
        &[
            command,
            writers.qemu_img_options(),
            &["--output=json", "-f", format.driver()],
        ]
        .concat(),
        format,
        &[path.as_os_str()],
    )?;
    serde_json::from_slice(&output).map_err(|error| ImportError::damaged(format.name(), error))
}

/// Runs `qemu-img` and returns its output. A failure is reported as damage to an image of `format`, unless
/// `qemu-img` could not be started or could not write its result.
fn qemu_img(arguments: &[&str], format: DiskFormat, files: &[&OsStr]) -> Result<Vec<u8>, ImportError> {
    let output = Command::new("qemu-img")
        .args(arguments)
        .args(files)
        .output()
        .map_err(|error| {
            ImportError::unusable(
                format!("cannot run `qemu-img` to read a {} disk: {error}", format.name()),
                "install QEMU's tools (qemu-utils) on this computer",
            )
        })?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().next().unwrap_or_default();
    if output.status.success() {
        return Ok(output.stdout);
    }
    if stderr.contains("error while writing") {
        return Err(std::io::Error::other(message).into());
    }
    // The reason follows the quoted file name.
    let reason = message.rsplit_once("': ").map_or(message, |(_, reason)| reason);
    Err(ImportError::damaged(format.name(), reason))
}
