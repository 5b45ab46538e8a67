//! Removes layers of compression and archives until one file is left.
//!
//! An archive may be an OVA, also called an *appliance* or an *OVF package*: a whole VM, whose OVF descriptor
//! names its root disk and further disks.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use ruzstd::decoding::StreamingDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};

use crate::appliance::{self, Appliance};
use crate::archive::{self, Member};
use crate::bytes::is_zero;
use crate::detect::{CONTAINER_IMAGE, Content, KERNEL_IMAGE, Packing, detect};
use crate::job::Job;
use crate::{ImportError, StoredFormat, container, kernel, lzop, manifest};

/// Maximum memory for a decoder's dictionary. `xz -9` needs 65 MiB and `zstd --long` 128 MiB.
const MAX_WINDOW_KIB: u32 = 256 << 10;
/// A skipped member of at least this size causes a warning, because it may hold data that the uploader wanted
/// to import.
const NOTABLE_MEMBER_BYTES: u64 = 1 << 20;
/// Maximum number of members listed in a message.
const MAX_LISTED_MEMBERS: usize = 5;

/// A file with all compression and archive layers removed.
pub(crate) struct UnpackedFile {
    pub(crate) path: PathBuf,
    pub(crate) content: Content,
    /// The formats that were removed, outermost first.
    pub(crate) layers: Vec<&'static str>,
    pub(crate) warnings: Vec<String>,
    /// If this is the root disk of an OVA, the rest of that OVA.
    pub(crate) appliance: Option<Appliance>,
    /// The files of a container image or a kernel image. `path` is then empty.
    pub(crate) bundle: Vec<Member>,
}

impl UnpackedFile {
    const fn new(path: PathBuf, content: Content, bundle: Vec<Member>) -> Self {
        Self {
            path,
            content,
            layers: Vec::new(),
            warnings: Vec::new(),
            appliance: None,
            bundle,
        }
    }
}

/// Unpacks the file at `path`, and removes it if it was packed and is in the work directory.
/// `depth` is the number of layers that have already been removed.
pub(crate) fn unpack(job: &Job<'_>, path: PathBuf, depth: usize) -> Result<UnpackedFile, ImportError> {
    let content = detect(&File::open(&path)?)?;
    let Content::Packed(packing) = content else {
        return Ok(UnpackedFile::new(path, content, Vec::new()));
    };
    let source = open_and_consume(job, &path)?;
    let mut inner = match packing {
        Packing::Tar => {
            let members = archive::tar(job, source, depth)?;
            if container::is_image(&members) {
                UnpackedFile::new(PathBuf::new(), CONTAINER_IMAGE, members)
            } else if kernel::is_image(&members) {
                UnpackedFile::new(PathBuf::new(), KERNEL_IMAGE, members)
            } else {
                root_disk(job, unpack_package(job, members, depth)?)?
            }
        }
        Packing::Zip => {
            let files = extract_members(job, packing, source, depth)?;
            root_disk(job, files)?
        }
        _ => {
            let decompressed = decompress_to_file(job, packing, source, depth)?;
            unpack(job, decompressed, depth + 1)?
        }
    };
    inner.layers.insert(0, packing.name());
    Ok(inner)
}

/// Opens a file and, if it is in the work directory, unlinks it, so that its space is freed when it is
/// closed.
pub(crate) fn open_and_consume(job: &Job<'_>, path: &Path) -> io::Result<BufReader<File>> {
    let file = File::open(path)?;
    if path.starts_with(job.options.work_dir) {
        fs::remove_file(path)?;
    }
    Ok(BufReader::new(file))
}

/// A callback that consumes one stream of decompressed data to its end.
pub(crate) type Sink<'a> = dyn FnMut(&mut dyn Read) -> Result<(), ImportError> + 'a;

pub(crate) fn decompress(
    packing: Packing,
    mut source: BufReader<File>,
    sink: &mut Sink<'_>,
) -> Result<(), ImportError> {
    match packing {
        Packing::Gzip => gzip(source, sink),
        Packing::Xz => xz(source, sink),
        Packing::Zstd => zstd(source, sink),
        Packing::Bzip2 => bzip2(source, sink),
        Packing::Lzop => lzop::decompress(&mut source, sink),
        // An archive is not one compressed stream, so it is passed on unchanged.
        Packing::Tar | Packing::Zip => sink(&mut source),
    }
}

pub(crate) fn decompress_to_file(
    job: &Job<'_>,
    packing: Packing,
    source: BufReader<File>,
    depth: usize,
) -> Result<PathBuf, ImportError> {
    let mut output = job.output(packing.name(), depth)?;
    decompress(packing, source, &mut |data| output.append(data).map(drop))?;
    output.finish()
}

/// Extracts and unpacks the files of a tar or zip archive. Returns each with its name in the archive.
pub(crate) fn extract_members(
    job: &Job<'_>,
    packing: Packing,
    source: BufReader<File>,
    depth: usize,
) -> Result<Vec<(String, UnpackedFile)>, ImportError> {
    let members = if packing == Packing::Zip {
        archive::zip(job, source, depth)?
    } else {
        archive::tar(job, source, depth)?
    };
    unpack_package(job, members, depth)
}

/// Unpacks each member. If the members are an OVF package, first verifies their digests and joins split
/// files.
pub(crate) fn unpack_package(
    job: &Job<'_>,
    members: Vec<Member>,
    depth: usize,
) -> Result<Vec<(String, UnpackedFile)>, ImportError> {
    let mut files = Vec::new();
    for member in manifest::verify_and_join(job, members)? {
        let file = unpack(job, member.path, depth + 1).map_err(|error| error.in_file(&member.name))?;
        files.push((member.name, file));
    }
    Ok(files)
}

fn xz(source: BufReader<File>, sink: &mut Sink<'_>) -> Result<(), ImportError> {
    let allow_multiple_streams = true;
    let mut decoder = lzma_rust2::XzReader::new_mem_limit(source, allow_multiple_streams, MAX_WINDOW_KIB);
    sink(&mut decoder)
}

fn bzip2(source: BufReader<File>, sink: &mut Sink<'_>) -> Result<(), ImportError> {
    sink(&mut bzip2::bufread::MultiBzDecoder::new(source))
}

/// Decompresses any number of gzip members (RFC 1952 section 2.2). Trailing zeros are allowed, because `tar`
/// pads its output when it writes to a pipe.
fn gzip(mut source: BufReader<File>, sink: &mut Sink<'_>) -> Result<(), ImportError> {
    // No member starts with a zero byte, so a zero marks the start of the padding.
    while source.fill_buf()?.first().is_some_and(|byte| *byte != 0) {
        sink(&mut flate2::bufread::GzDecoder::new(&mut source))?;
    }
    loop {
        let padding = source.fill_buf()?;
        if padding.is_empty() {
            return Ok(());
        }
        if !is_zero(padding) {
            return Err(ImportError::damaged(
                "gzip",
                "other data follows the compressed stream",
            ));
        }
        let length = padding.len();
        source.consume(length);
    }
}

/// Decompresses any number of zstd frames, ignoring skippable ones (RFC 8878 section 3.1).
fn zstd(mut source: BufReader<File>, sink: &mut Sink<'_>) -> Result<(), ImportError> {
    let damaged = |detail: &str| ImportError::damaged("zstd", detail);
    while !source.fill_buf()?.is_empty() {
        match StreamingDecoder::new_with_max_window_size(&mut source, u64::from(MAX_WINDOW_KIB) << 10) {
            Ok(mut frame) => {
                sink(&mut frame)?;
                let stored = frame.decoder.get_checksum_from_data();
                if stored.is_some() && stored != frame.decoder.get_calculated_checksum() {
                    return Err(damaged("the checksum of a frame does not match"));
                }
            }
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length, ..
            })) => {
                let length = u64::from(length);
                let skipped = io::copy(&mut (&mut source).take(length), &mut io::sink())?;
                if skipped < length {
                    return Err(damaged("it ends inside a skippable frame"));
                }
            }
            Err(FrameDecoderError::WindowSizeTooBig { .. }) => {
                return Err(ImportError::Archive(format!(
                    "the zstd file needs more than {} MiB of memory to unpack",
                    MAX_WINDOW_KIB >> 10
                )));
            }
            Err(error) => return Err(damaged(&error.to_string())),
        }
    }
    Ok(())
}

/// Returns the root disk of an appliance or, without a usable OVF descriptor, the only disk among an
/// archive's members.
fn root_disk(job: &Job<'_>, mut files: Vec<(String, UnpackedFile)>) -> Result<UnpackedFile, ImportError> {
    let mut disk = match appliance::find_descriptor(&files)? {
        Some(parsed) => {
            let assembled = parsed.and_then(|definition| appliance::assemble(definition, &mut files));
            match assembled {
                Ok(disk) => disk,
                Err(reason) => fall_back_to_only_disk(job, &mut files, &reason)?,
            }
        }
        None => take_only_disk(job, &mut files)?,
    };

    // The members that remain in `files` are not imported.
    let mut notable = Vec::new();
    for (name, file) in files {
        if fs::metadata(&file.path)?.len() >= NOTABLE_MEMBER_BYTES {
            notable.push((name, file));
        }
    }
    if !notable.is_empty() {
        disk.warnings
            .push(format!("not imported from the archive: {}", describe(&notable)));
    }
    Ok(disk)
}

/// Like [`take_only_disk`], but also tells the uploader the `reason` why the OVF descriptor was not used.
fn fall_back_to_only_disk(
    job: &Job<'_>,
    files: &mut Vec<(String, UnpackedFile)>,
    reason: &str,
) -> Result<UnpackedFile, ImportError> {
    let problem = format!("the OVF descriptor cannot be used, because {reason}");
    let disk = take_only_disk(job, files);
    let mut disk = disk.map_err(|error| ImportError::Archive(format!("{problem}; {error}")))?;
    disk.warnings
        .push(format!("{problem}; only the disk was imported"));
    Ok(disk)
}

/// Removes the only disk from `files` and returns it. Other files, such as manifests, stay in `files`.
fn take_only_disk(
    job: &Job<'_>,
    files: &mut Vec<(String, UnpackedFile)>,
) -> Result<UnpackedFile, ImportError> {
    let has_disk = files
        .iter()
        .any(|(_, file)| matches!(file.content, Content::Disk(_)));
    let is_single_file = files.len() == 1;
    let declared_raw = job.options.declared == Some(StoredFormat::Raw);
    let counts_as_disk = |file: &UnpackedFile| match file.content {
        Content::Disk(_) => true,
        // An appliance may carry a CD image beside its disk. The CD counts only if there is no such disk.
        Content::Iso => !has_disk,
        Content::Data(_) => is_single_file && declared_raw,
        Content::Packed(_) | Content::Other(_) => false,
    };
    let (mut disks, skipped): (Vec<_>, Vec<_>) = files.drain(..).partition(|(_, file)| counts_as_disk(file));
    if disks.len() > 1 {
        let message = format!("the archive holds {} disks: {}", disks.len(), describe(&disks));
        return Err(ImportError::Archive(message));
    }
    let Some((_, disk)) = disks.pop() else {
        return Err(ImportError::Archive(if skipped.is_empty() {
            "the archive holds no files".to_owned()
        } else {
            format!("the archive holds no disk image, only {}", describe(&skipped))
        }));
    };
    *files = skipped;
    Ok(disk)
}

fn describe(files: &[(String, UnpackedFile)]) -> String {
    let describe_file =
        |(name, file): &(String, UnpackedFile)| format!("`{name}` ({})", file.content.description());
    let mut names: Vec<_> = files.iter().take(MAX_LISTED_MEMBERS).map(describe_file).collect();
    if files.len() > MAX_LISTED_MEMBERS {
        names.push(format!("and {} more", files.len() - MAX_LISTED_MEMBERS));
    }
    names.join(", ")
}
