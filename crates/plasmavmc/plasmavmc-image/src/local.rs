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

/// The directories that must contain a disk's files, or `None` for no restriction. Without it, a downloaded
/// disk could refer to any of the user's files.
pub(crate) type AllowedDirs<'a> = Option<&'a [PathBuf]>;

/// A disk whose files have been checked.
#[derive(Debug)]
pub(crate) struct LocalDisk {
    pub(crate) format: DiskFormat,
    pub(crate) size_bytes: u64,
    /// The disk's own file, then its backing files, each with its length.
    pub(crate) layers: Vec<(Arc<Path>, u64)>,
    /// The extents, if they are known without running `qemu-img`.
    flat_extents: Option<Vec<Extent>>,
    /// Whether `qemu-img map` can be trusted for this disk. It does not say which extent file has the data,
    /// and does not notice a changed vmdk parent.
    is_mappable: bool,
}

/// An entry of `qemu-img map`. `depth` is the index of the layer that has the data.
#[derive(Deserialize)]
struct MapEntry {
    start: u64,
    length: u64,
    depth: usize,
    zero: bool,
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
    let sizes: Value = qemu_img_json(&["measure", "-O", "qcow2"], format, &path).ok()?;
    // Compacting pays off if it brings the file below the upload limit, or halves it.
    Some(sizes["required"].as_u64()? < LARGE_FILE_BYTES.max(length / 2))
}

/// Writes a disk whose files are all in one directory as one qcow2 file.
///
/// # Errors
/// Fails if a part is missing or damaged.
pub fn flatten(path: &Path, target: &Path) -> Result<(), ImportError> {
    let path = path.canonicalize()?;
    let allowed_dirs = Vec::from_iter(path.parent().map(Path::to_owned));
    LocalDisk::open(&path, None, Some(&allowed_dirs))?.convert("qcow2", target)
}

impl LocalDisk {
    pub(crate) fn open(
        path: &Path,
        format: Option<DiskFormat>,
        allowed_dirs: AllowedDirs<'_>,
    ) -> Result<Self, ImportError> {
        let mut disk = Self {
            format: DiskFormat::Raw,
            size_bytes: 0,
            layers: Vec::new(),
            flat_extents: None,
            is_mappable: true,
        };
        let mut next = Some((std::path::absolute(path)?, format));
        while let Some((path, format)) = next {
            next = disk
                .add_layer(&path, format, allowed_dirs)
                .map_err(|error| error.in_file(&path.display()))?;
        }
        Ok(disk)
    }

    /// Checks one layer, appends it to `layers`, and returns the path and format of its backing file, if any.
    fn add_layer(
        &mut self,
        path: &Path,
        declared: Option<DiskFormat>,
        allowed_dirs: AllowedDirs<'_>,
    ) -> Result<Option<(PathBuf, Option<DiskFormat>)>, ImportError> {
        let (file, length) = open_file(path, allowed_dirs)?;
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
        let mut size = None;
        let mut flat = None;
        match format {
            DiskFormat::Raw => {
                // Skip the truncation check for a top layer that is declared raw, because the caller may know
                // its size.
                if declared.is_none() || !self.layers.is_empty() {
                    check_raw(path)?;
                }
                size = Some(length);
                flat = Some(vec![Extent::whole(path, length)]);
            }
            DiskFormat::Vmdk if content == VMDK_DESCRIPTOR => {
                let layout = parse_vmdk_descriptor(path, allowed_dirs)?;
                size = Some(layout.size_bytes);
                flat = layout.flat_extents;
                self.is_mappable = false;
            }
            DiskFormat::Qcow2 if path.is_file() => qcow2::check_layer(&file)?,
            // A qcow2 block device and a sparse vmdk are left to `qemu-img` below.
            DiskFormat::Qcow2 | DiskFormat::Vmdk => {}
            _ => foreign::check(&file, format)?,
        }

        // Ask `qemu-img` for the backing file and, for a vmdk, its extent files.
        let info: Value = if flat.is_some() {
            Value::Null
        } else {
            qemu_img_json(&["info"], format, path)?
        };
        let backing = info["full-backing-filename"]
            .as_str()
            .or(info["backing-filename"].as_str());
        if let Some(extents) = info["format-specific"]["data"]["extents"].as_array() {
            // QEMU skips the extents that it does not understand.
            if size.is_some_and(|size| info["virtual-size"] != size) {
                return Err(damaged("it has extents of an unsupported kind"));
            }
            extents
                .iter()
                .try_for_each(|extent| check_vmdk_extent(extent, allowed_dirs))?;
            let is_single_file = extents
                .iter()
                .all(|extent| extent["filename"].as_str() == path.to_str());
            self.is_mappable &= backing.is_none() && is_single_file;
            check_vmdk_tables(path)?;
        }

        // The top layer determines the disk's size and format.
        if self.layers.is_empty() {
            let size = size.or(info["virtual-size"].as_u64()).filter(|size| *size > 0);
            self.size_bytes = size.ok_or_else(|| damaged("it is empty"))?;
            self.format = format;
            self.flat_extents = flat;
        }
        self.layers.push((path.into(), length));
        match backing.map(PathBuf::from) {
            Some(backing) if !backing.is_absolute() => Err(ImportError::NotSelfContained {
                format: format.name(),
                reference: "has a backing file that is not a local file",
            }),
            Some(backing) => {
                let format_name = info["backing-filename-format"].as_str();
                Ok(Some((backing, format_name.and_then(DiskFormat::from_name))))
            }
            None => Ok(None),
        }
    }

    fn path(&self) -> &Path {
        self.layers.first().map_or(Path::new(""), |(path, _)| path)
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
        let entries: Vec<MapEntry> = qemu_img_json(&["map"], self.format, self.path())
            .map_err(|error| error.in_file(&self.path().display()))?;
        let mut extents = Vec::new();
        // QEMU reports the missing part of a truncated file as zeros, so zero ranges that have an offset must
        // be checked too. The tables of a qcow2 file have already been checked.
        let has_data =
            |entry: &MapEntry| !entry.zero || (entry.offset.is_some() && self.format != DiskFormat::Qcow2);
        for entry in entries.into_iter().filter(has_data) {
            // Compressed data has no offset.
            let Some((offset, (file, end))) = entry.offset.zip(self.layers.get(entry.depth)) else {
                return Ok(None);
            };
            if offset + entry.length > end.next_multiple_of(SECTOR) {
                return Err(
                    ImportError::damaged(self.format.name(), "it refers to data past its end")
                        .in_file(&file.display()),
                );
            }
            extents.push(Extent {
                start: entry.start,
                length: entry.length.min(end.saturating_sub(offset)),
                file: file.clone(),
                offset,
            });
        }
        Ok(Some(extents))
    }

    fn convert(&self, output_format: &str, target: &Path) -> Result<(), ImportError> {
        let target = std::path::absolute(target)?;
        let files = [self.path().as_os_str(), target.as_os_str()];
        let result = qemu_img(
            &["convert", "-O", output_format, "-f", self.format.driver()],
            self.format,
            &files,
        );
        result
            .map(drop)
            .map_err(|error| error.in_file(&self.path().display()))
    }
}

/// Decides the format of a layer. A declared format takes precedence over the detected content.
fn layer_format(
    path: &Path,
    declared: Option<DiskFormat>,
    content: Content,
) -> Result<DiskFormat, ImportError> {
    let format = match (declared, content) {
        (Some(format), _) | (None, Content::Disk(format)) => format,
        (None, VMDK_DESCRIPTOR) => DiskFormat::Vmdk,
        // Trust the file extension, so that a disk with a damaged header is not mistaken for raw data.
        (None, Content::Data(_) | Content::Iso) => format_from_extension(path).unwrap_or(DiskFormat::Raw),
        (None, other) => {
            return Err(ImportError::NotADisk {
                subject: "the file".to_owned(),
                detected: other.description(),
                hint: other.hint(),
            });
        }
    };
    Ok(format)
}

/// Rejects a raw file that is shorter than its partitions. Block devices are not checked, because they cannot
/// be truncated.
pub(crate) fn check_raw(path: &Path) -> Result<(), ImportError> {
    if path.is_file() {
        let (file, length) = open_file(path, None)?;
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
    if let Some(allowed_dirs) = allowed_dirs
        && !allowed_dirs.iter().any(contains_file)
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
    #[cfg(target_os = "linux")]
    if is_being_written(&file) {
        return Err(read_error(
            &"a running VM is writing to it",
            "shut that VM down, or import a backup of it",
        ));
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

/// What a vmdk descriptor says about its disk.
struct VmdkLayout {
    size_bytes: u64,
    /// `None` if any extent is sparse.
    flat_extents: Option<Vec<Extent>>,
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

/// Extent lines have the form `ACCESS SECTORS TYPE "FILE" OFFSET` (see "Virtual Disk Format 5.0").
fn parse_vmdk_descriptor(
    descriptor: &Path,
    allowed_dirs: AllowedDirs<'_>,
) -> Result<VmdkLayout, ImportError> {
    let text = read_descriptor_text(descriptor)?;

    let mut size = 0_u64;
    let mut flat = Vec::new();
    let mut is_flat = true;
    for (number, line) in text::lines(&text) {
        let invalid = || ImportError::damaged("vmdk", format!("line {number} is not a valid extent"));
        let sectors_to_bytes = |sectors: &str| {
            sectors
                .parse::<u64>()
                .ok()
                .filter(|count| *count < 1 << 40)
                .map(|count| count * SECTOR)
                .ok_or_else(invalid)
        };
        let mut parts = line.split('"');
        let head = parts.next().unwrap_or_default();
        if head.trim_start().starts_with("encryption.keySafe") {
            return Err(ImportError::Encrypted("vmdk"));
        }
        let (length, kind) = match Vec::from_iter(head.split_whitespace())[..] {
            ["RW" | "RDONLY", sectors, kind] => (sectors_to_bytes(sectors)?, kind),
            // A `key=value` setting.
            _ if head.contains('=') => continue,
            _ => return Err(invalid()),
        };
        if kind != "ZERO" {
            let path = descriptor.with_file_name(parts.next().ok_or_else(invalid)?);
            let offset = match parts.next().map(str::trim) {
                None | Some("") => 0,
                Some(sectors) => sectors_to_bytes(sectors)?,
            };
            let (_, available) = open_file(&path, allowed_dirs)?;
            match kind {
                "FLAT" | "VMFS" if available < offset + length => {
                    return Err(ImportError::damaged(
                        "vmdk",
                        format!("it has {available} of {} bytes", offset + length),
                    )
                    .in_file(&path.display()));
                }
                "FLAT" | "VMFS" => flat.push(Extent {
                    start: size,
                    length,
                    file: path.into(),
                    offset,
                }),
                _ => is_flat = false,
            }
        }
        size = size.checked_add(length).ok_or_else(invalid)?;
    }
    Ok(VmdkLayout {
        size_bytes: size,
        flat_extents: is_flat.then_some(flat),
    })
}

/// Rejects a sparse extent file that ends inside a grain. QEMU would read zeros past the end, and its own
/// check only looks at where a grain begins.
fn check_vmdk_extent(extent: &Value, allowed_dirs: AllowedDirs<'_>) -> Result<(), ImportError> {
    let path = Path::new(extent["filename"].as_str().unwrap_or_default());
    let (file, length) = open_file(path, allowed_dirs)?;
    let head = read_at(&file, 0, SECTOR)?;
    // The header of a sparse extent gives its sizes in sectors.
    let field = |offset| {
        crate::bytes::le64(&head, offset)
            .unwrap_or(0)
            .saturating_mul(SECTOR)
    };
    let capacity = field(12);
    let grain = field(20);
    let overhead = field(64);
    // Uncompressed grains all have the same size. They are aligned either to the start of the file or to the end
    // of its metadata (`overhead`).
    let has_whole_grains = extent["cluster-size"].is_u64()
        && head.starts_with(b"KDMV")
        && extent["compressed"] != true
        && capacity.is_multiple_of(grain);
    if has_whole_grains
        && !length.is_multiple_of(grain)
        && !length.saturating_sub(overhead).is_multiple_of(grain)
    {
        return Err(ImportError::damaged("vmdk", "it ends inside a grain").in_file(&path.display()));
    }
    Ok(())
}

/// Runs `qemu-img check` with the backing file disabled, because the parent has not been checked yet.
fn check_vmdk_tables(path: &Path) -> Result<(), ImportError> {
    let image = serde_json::json!({ "driver": "vmdk", "backing": null, "file": { "driver": "file", "filename": path.to_string_lossy() } });
    qemu_img(&["check", &format!("json:{image}")], DiskFormat::Vmdk, &[]).map(drop)
}

fn qemu_img_json<T: DeserializeOwned>(
    command: &[&str],
    format: DiskFormat,
    path: &Path,
) -> Result<T, ImportError> {
    let output = qemu_img(
        &[command, &["--output=json", "-f", format.driver()]].concat(),
        format,
        &[path.as_os_str()],
    )?;
    serde_json::from_slice(&output).map_err(|error| ImportError::damaged(format.name(), error))
}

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
