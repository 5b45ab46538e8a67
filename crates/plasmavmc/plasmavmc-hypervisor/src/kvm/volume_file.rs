//! Creates, inspects, copies and resizes the qcow2 file of a volume with `qemu-img`.
//!
//! These operations are for volumes that are not in use. While a QEMU process has the file open, its image
//! lock makes `qemu-img` fail.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::time::Duration;

use plasmavmc_core::MAX_DISK_BYTES;
use serde_json::Value;

use super::disk::{inspect, qemu_img, qemu_img_until};
use crate::files::remove_file;
pub use crate::files::rename_into_place;
use crate::space::Reserve;
use crate::{HypervisorError, ImageFormat};

/// Timeout for operations that touch only the qcow2 header.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for copying an image.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Joins options and paths into an argument list for `qemu-img`.
fn args<'a>(options: &[&'a str], paths: &[&'a Path]) -> Vec<&'a OsStr> {
    let options = options.iter().map(|option| OsStr::new(*option));
    options.chain(paths.iter().map(|path| path.as_os_str())).collect()
}

/// Returns the virtual size of the disk in bytes, or `None` if the file does not exist.
///
/// # Errors
/// Fails if the file cannot be read or another process has it open.
pub async fn size(file: &Path) -> Result<Option<u64>, HypervisorError> {
    if !file.exists() {
        return Ok(None);
    }
    let output = qemu_img(
        &args(&["info", "--output=json", "-f", "qcow2", "--"], &[file]),
        HEADER_TIMEOUT,
    )
    .await?;
    let info: Value = serde_json::from_slice(&output).unwrap_or_default();
    let size = info.get("virtual-size").and_then(Value::as_u64);
    size.map(Some).ok_or_else(|| HypervisorError::BadImage {
        path: file.to_owned(),
        reason: "qemu-img reports no size".to_owned(),
    })
}

/// Returns the space that a volume needs for the data of `image`, which may be compressed or sparse.
///
/// # Errors
/// Fails if the image is unusable.
pub async fn measure(image: &Path, format: ImageFormat) -> Result<u64, HypervisorError> {
    inspect(image, format).await?;
    let options = [
        "measure",
        "--output=json",
        "-f",
        format.as_str(),
        "-O",
        "qcow2",
        "--",
    ];
    let output = qemu_img(&args(&options, &[image]), COPY_TIMEOUT).await?;
    let info: Value = serde_json::from_slice(&output).unwrap_or_default();
    let required_bytes = info.get("required").and_then(Value::as_u64);
    required_bytes.ok_or_else(|| HypervisorError::BadImage {
        path: image.to_owned(),
        reason: "qemu-img cannot measure it".to_owned(),
    })
}

/// Creates the volume file unless it exists, either empty or as a copy of `image`.
///
/// The file is written under a temporary name and then renamed, so a crash never leaves a partial volume at
/// `file`.
///
/// # Errors
/// Fails if the image is unusable or the file cannot be created.
pub async fn create(
    file: &Path,
    size_bytes: u64,
    image: Option<(&Path, ImageFormat)>,
) -> Result<(), HypervisorError> {
    if file.exists() {
        return Ok(());
    }
    if size_bytes > MAX_DISK_BYTES {
        return Err(HypervisorError::Invalid(format!(
            "size {size_bytes} is above 16 TiB"
        )));
    }
    let part = file.with_extension("part");
    let result = write_volume(&part, size_bytes, image)
        .await
        .and_then(|()| rename_into_place(&part, file));
    if result.is_err() {
        // Remove the partial file, which matters most when the failure was a full disk.
        let _ = fs::remove_file(&part);
    }
    result
}

/// Creates an empty volume file, overwriting any existing file.
pub async fn create_empty(file: &Path, size_bytes: u64) -> Result<(), HypervisorError> {
    write_volume(file, size_bytes, None).await
}

/// Copies the volume at `from`, with all its backing files, into the single file `to`, overwriting any
/// existing file.
///
/// # Errors
/// Fails if another process has the volume open or the copy cannot be written.
pub async fn copy(from: &Path, to: &Path) -> Result<(), HypervisorError> {
    remove_file(to)?;
    // Fail early if the free space would not even hold the largest file of the source.
    let largest_file_bytes = super::layers::largest_layer_bytes(from)?;
    Reserve::new(to).check(largest_file_bytes)?;
    // Open the source as an explicit block graph, because that limits the cache size of each backing file.
    let no_base_image = None;
    let mut source = super::layers::blockdev("source", from, no_base_image)?;
    source["read-only"] = true.into();
    convert(Path::new(&format!("json:{source}")), ImageFormat::Qcow2, to).await
}

/// Converts `from` to a qcow2 file. Aborts when the free space falls to the minimum that the host keeps, and
/// removes the partial copy on failure.
async fn convert(from: &Path, format: ImageFormat, to: &Path) -> Result<(), HypervisorError> {
    let options = ["convert", "-q", "-f", format.as_str(), "-O", "qcow2", "--"];
    let result = qemu_img_until(
        &args(&options, &[from, to]),
        COPY_TIMEOUT,
        Reserve::new(to).wait_until_exhausted(),
    )
    .await;
    if result.is_err() {
        // Ignore a cleanup failure so that the original error is reported.
        let _ = fs::remove_file(to);
    }
    result.map(drop)
}

/// Writes a new volume to `part`: empty, or a copy of `image` that is grown to `size_bytes`.
async fn write_volume(
    part: &Path,
    size_bytes: u64,
    image: Option<(&Path, ImageFormat)>,
) -> Result<(), HypervisorError> {
    // `qemu-img` overwrites any file that an earlier attempt left behind.
    let size = size_bytes.to_string();
    match image {
        None => {
            let mut create_args = args(&["create", "-q", "-f", "qcow2", "--"], &[part]);
            create_args.push(OsStr::new(&size));
            qemu_img(&create_args, HEADER_TIMEOUT).await.map(drop)
        }
        Some((image, format)) => {
            let image_bytes = inspect(image, format).await?;
            convert(image, format, part).await?;
            if image_bytes < size_bytes {
                grow(part, size_bytes).await?;
            }
            Ok(())
        }
    }
}

/// Grows the virtual size of the volume to `size_bytes`.
///
/// # Errors
/// Fails if another process has the file open or the file cannot be written.
pub async fn grow(file: &Path, size_bytes: u64) -> Result<(), HypervisorError> {
    let size = size_bytes.to_string();
    let mut resize_args = args(&["resize", "-q", "-f", "qcow2", "--"], &[file]);
    resize_args.push(OsStr::new(&size));
    qemu_img(&resize_args, HEADER_TIMEOUT).await.map(drop)
}
