//! The `qemu-img` commands that inspect and convert uploads. The format is always given explicitly, and
//! backing files are disabled.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::detect::DiskFormat;
use crate::job::Job;
use crate::sandbox::{INPUT, OUTPUT, qemu_img};
use crate::{ImportError, contents};

/// The output of `qemu-img info`.
#[derive(Deserialize)]
struct Info {
    #[serde(rename = "virtual-size")]
    virtual_size: u64,
    #[serde(rename = "backing-filename")]
    backing_filename: Option<String>,
}

/// A line of `qemu-img map`.
#[derive(Deserialize)]
struct Extent {
    length: u64,
    /// The offset of the data in the file. Absent for holes and compressed data.
    offset: Option<u64>,
}

/// Returns the file name by which the sandboxed `qemu-img` opens its input, without any backing file.
pub(crate) fn source(format: DiskFormat) -> String {
    let file = serde_json::json!({ "driver": "file", "filename": INPUT, "locking": "off" });
    let options = serde_json::json!({ "driver": format.driver(), "backing": null, "file": file });
    format!("json:{options}")
}

/// Checks that an image is complete, and returns the size of its disk.
pub(crate) fn check(job: &Job<'_>, image: &Path, format: DiskFormat) -> Result<u64, ImportError> {
    let unreadable = |error| ImportError::damaged(format.name(), error);
    // Runs a `qemu-img` command, and opens the file that holds its JSON output.
    let report = |command| -> Result<_, ImportError> {
        let output = qemu_img(job, image, format, &[command, "--output=json", &source(format)])?;
        Ok(BufReader::new(File::open(output)?))
    };
    let info: Info = serde_json::from_reader(report("info")?).map_err(unreadable)?;
    if info.backing_filename.is_some() {
        return Err(ImportError::NotSelfContained {
            format: format.name(),
            reference: "names a backing file",
        });
    }
    if info.virtual_size == 0 {
        return Err(ImportError::damaged(format.name(), "its disk has a size of zero"));
    }
    job.check_disk_size(info.virtual_size)?;

    // QEMU reads zeros past the end of a file, so a conversion alone would hide that data is missing.
    let file_bytes = fs::metadata(image)?.len();
    for line in report("map")?.lines() {
        let line = line?;
        // The map is a JSON array with one element per line. Parsing it by line bounds the memory used.
        let extent: Extent = serde_json::from_str(line.trim_matches(['[', ']', ','])).map_err(unreadable)?;
        if let Some(offset) = extent.offset
            && offset.saturating_add(extent.length) > file_bytes
        {
            let detail = format!("it refers to data past its end at byte {file_bytes}");
            return Err(ImportError::damaged(format.name(), detail));
        }
    }
    Ok(info.virtual_size)
}

pub(crate) fn to_qcow2(job: &Job<'_>, image: &Path, format: DiskFormat) -> Result<PathBuf, ImportError> {
    let converted = qemu_img(
        job,
        image,
        format,
        &["convert", "-O", "qcow2", &source(format), OUTPUT],
    )?;
    // The converter ran on untrusted input, so its output is checked like an upload.
    crate::qcow2::check(&File::open(&converted)?)?;
    Ok(converted)
}

/// Reads the first bytes of the virtual disk in a qcow2 file. The file must already have been checked.
pub(crate) fn qcow2_head(job: &Job<'_>, image: &Path) -> Result<Vec<u8>, ImportError> {
    let input = format!("if={}", source(DiskFormat::Qcow2));
    let output = format!("of={OUTPUT}");
    let block = format!("bs={}", contents::HEAD_BYTES);
    let arguments = ["dd", "-O", "raw", &block, "count=1", &input, &output];
    let head = qemu_img(job, image, DiskFormat::Qcow2, &arguments)?;
    Ok(crate::bytes::read_at(
        &File::open(head)?,
        0,
        contents::HEAD_BYTES,
    )?)
}
