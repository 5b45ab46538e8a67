//! Removes layers of compression and archives until one file is left.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;

use ruzstd::decoding::StreamingDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};

use crate::appliance::{self, Appliance};
use crate::archive::{self, Member};
use crate::bytes::is_zero;
use crate::detect::{Content, Packing, detect};
use crate::job::{Job, Output};
use crate::{ImportError, StoredFormat};

/// Memory for a decoder's dictionary. `xz -9` needs 65 MiB and `zstd --long` 128 MiB.
const MAX_WINDOW_KIB: u32 = 256 << 10;
/// A skipped member of this size could have been data that the uploader wanted.
const NOTABLE_MEMBER_BYTES: u64 = 1 << 20;
/// Most members that a message names.
const MAX_NAMED: usize = 5;

/// A file that is not packed.
pub(crate) struct Unpacked {
    pub(crate) path: PathBuf,
    pub(crate) content: Content,
    /// What was removed, outermost first.
    pub(crate) layers: Vec<&'static str>,
    pub(crate) warnings: Vec<String>,
    /// The rest of the OVA that it is the root disk of.
    pub(crate) appliance: Option<Appliance>,
}

/// Unpacks the file at `path`, and removes it if it was packed.
pub(crate) fn unpack(job: &Job<'_>, path: PathBuf, depth: usize) -> Result<Unpacked, ImportError> {
    let file = File::open(&path)?;
    let content = detect(&file)?;
    let Content::Packed(packing) = content else {
        return Ok(Unpacked {
            path,
            content,
            layers: Vec::new(),
            warnings: Vec::new(),
            appliance: None,
        });
    };
    // Its space is free again as soon as it has been read and closed.
    fs::remove_file(&path)?;
    io::Seek::rewind(&mut &file)?;
    let source = BufReader::new(file);
    let stream = |decode: fn(BufReader<File>, &mut Output<'_>) -> Result<(), ImportError>, source| {
        let mut output = job.output(packing.name(), depth)?;
        decode(source, &mut output)?;
        unpack(job, output.finish()?, depth + 1)
    };
    let mut inner = match packing {
        Packing::Gzip => stream(gzip, source),
        Packing::Xz => stream(xz, source),
        Packing::Zstd => stream(zstd, source),
        Packing::Bzip2 => stream(bzip2, source),
        Packing::Tar => root_disk(job, archive::tar(job, source, depth)?, depth),
        Packing::Zip => root_disk(job, archive::zip(job, source, depth)?, depth),
    }?;
    inner.layers.insert(0, packing.name());
    Ok(inner)
}

fn xz(source: BufReader<File>, output: &mut Output<'_>) -> Result<(), ImportError> {
    let mut decoder = lzma_rust2::XzReader::new_mem_limit(source, true, MAX_WINDOW_KIB);
    output.append(&mut decoder).map(drop)
}

fn bzip2(source: BufReader<File>, output: &mut Output<'_>) -> Result<(), ImportError> {
    output
        .append(&mut bzip2::bufread::MultiBzDecoder::new(source))
        .map(drop)
}

/// Any number of members (RFC 1952 section 2.2), then zeros, as `tar` pads its output on a pipe.
fn gzip(mut source: BufReader<File>, output: &mut Output<'_>) -> Result<(), ImportError> {
    while source.fill_buf()?.first().is_some_and(|byte| *byte != 0) {
        output.append(&mut flate2::bufread::GzDecoder::new(&mut source))?;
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

/// Any number of frames, some of them skippable (RFC 8878 section 3.1).
fn zstd(mut source: BufReader<File>, output: &mut Output<'_>) -> Result<(), ImportError> {
    let damaged = |detail: &str| ImportError::damaged("zstd", detail);
    while !source.fill_buf()?.is_empty() {
        match StreamingDecoder::new_with_max_window_size(&mut source, u64::from(MAX_WINDOW_KIB) << 10) {
            Ok(mut frame) => {
                output.append(&mut frame)?;
                let stored = frame.decoder.get_checksum_from_data();
                if stored.is_some() && stored != frame.decoder.get_calculated_checksum() {
                    return Err(damaged("the checksum of a frame does not match"));
                }
            }
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length, ..
            })) => {
                let length = u64::from(length);
                if io::copy(&mut (&mut source).take(length), &mut io::sink())? < length {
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

/// The root disk of an appliance, or else the one disk among an archive's members.
fn root_disk(job: &Job<'_>, members: Vec<Member>, depth: usize) -> Result<Unpacked, ImportError> {
    let mut files = Vec::new();
    for member in members {
        files.push((member.name, unpack(job, member.path, depth + 1)?));
    }
    let described = appliance::descriptor(&files)?;
    let mut disk = match described.map(|descriptor| appliance::assemble(descriptor?, &mut files)) {
        Some(Ok(disk)) => disk,
        None => only_disk(job, &mut files)?,
        Some(Err(why)) => {
            let problem = format!("the OVF descriptor cannot be used, because {why}");
            let disk = only_disk(job, &mut files);
            let mut disk = disk.map_err(|error| ImportError::Archive(format!("{problem}; {error}")))?;
            disk.warnings
                .push(format!("{problem}; only the disk was imported"));
            disk
        }
    };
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

/// Takes the one disk out of `files`. Manifests and the like stay.
fn only_disk(job: &Job<'_>, files: &mut Vec<(String, Unpacked)>) -> Result<Unpacked, ImportError> {
    let is_disk = |file: &Unpacked| matches!(file.content, Content::Disk(_));
    let has_disk = files.iter().any(|(_, file)| is_disk(file));
    let (alone, declared_raw) = (files.len() == 1, job.options.declared == Some(StoredFormat::Raw));
    let (mut disks, skipped): (Vec<_>, Vec<_>) = files.drain(..).partition(|(_, file)| match file.content {
        // An appliance may carry a CD image beside its disk.
        Content::Iso => !has_disk,
        Content::Data(_) => alone && declared_raw,
        _ => is_disk(file),
    });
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

fn describe(files: &[(String, Unpacked)]) -> String {
    let one = |(name, file): &(String, Unpacked)| format!("`{name}` ({})", file.content.description());
    let mut names: Vec<_> = files.iter().take(MAX_NAMED).map(one).collect();
    if files.len() > MAX_NAMED {
        names.push(format!("and {} more", files.len() - MAX_NAMED));
    }
    names.join(", ")
}
