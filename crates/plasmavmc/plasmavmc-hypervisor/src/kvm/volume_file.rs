//! The file of a volume, while nobody has it open: made, measured, made larger. By `qemu-img`, which is refused by the
//! image's lock where a QEMU has it open.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::time::Duration;

use hearth_disk::durable;
use serde_json::Value;

use super::disk::{MAX_VIRTUAL_BYTES, inspect, qemu_img, qemu_img_until};
use crate::space::Reserve;
use crate::{HypervisorError, ImageFormat};

/// Longest time for what touches headers only.
const LIMIT: Duration = Duration::from_secs(30);
/// Longest time for a copy of an image.
const COPY_LIMIT: Duration = Duration::from_secs(3600);

fn args<'a>(words: &[&'a str], paths: &[&'a Path]) -> Vec<&'a OsStr> {
    let words = words.iter().map(|word| OsStr::new(*word));
    words.chain(paths.iter().map(|path| path.as_os_str())).collect()
}

/// The size of the disk in the file; `None` when there is no file.
///
/// # Errors
/// When it cannot be read, or somebody has it open.
pub async fn size(file: &Path) -> Result<Option<u64>, HypervisorError> {
    if !file.exists() {
        return Ok(None);
    }
    let told = qemu_img(
        &args(&["info", "--output=json", "-f", "qcow2", "--"], &[file]),
        LIMIT,
    )
    .await?;
    let info: Value = serde_json::from_slice(&told).unwrap_or_default();
    let size = info.get("virtual-size").and_then(Value::as_u64);
    size.map(Some).ok_or_else(|| HypervisorError::BadImage {
        path: file.to_owned(),
        reason: "qemu-img reports no size".to_owned(),
    })
}

/// Makes the file unless it is there: empty, or a copy of an image. Whole or not at all.
///
/// # Errors
/// When the image cannot be used, or the file cannot be made.
pub async fn make(
    file: &Path,
    size_bytes: u64,
    image: Option<(&Path, ImageFormat)>,
) -> Result<(), HypervisorError> {
    if file.exists() {
        return Ok(());
    }
    if size_bytes > MAX_VIRTUAL_BYTES {
        return Err(HypervisorError::Invalid(format!(
            "size {size_bytes} is above 16 TiB"
        )));
    }
    let part = file.with_extension("part");
    let made = fill(&part, size_bytes, image)
        .await
        .and_then(|()| put(&part, file));
    if made.is_err() {
        // Nothing half-made may stay behind, least of all on a full disk.
        let _ = fs::remove_file(&part);
    }
    made
}

/// Makes an empty one, in the place of whatever is there.
///
/// # Errors
/// When the file cannot be written.
pub async fn empty(file: &Path, size_bytes: u64) -> Result<(), HypervisorError> {
    fill(file, size_bytes, None).await
}

/// Makes `to` a copy of a volume that nobody has open, in the place of whatever is there.
///
/// # Errors
/// When somebody has it open, or the copy cannot be made.
pub async fn copy(from: &Path, to: &Path) -> Result<(), HypervisorError> {
    crate::folders::remove_file(to)?;
    Reserve::new(to).check(super::layers::largest_layer_bytes(from)?)?;
    // The block graph bounds the layers' caches.
    let mut source = super::layers::blockdev("source", from, None)?;
    source["read-only"] = true.into();
    convert(Path::new(&format!("json:{source}")), ImageFormat::Qcow2, to).await
}

/// Stops at the reserve of free space, and leaves no partial copy.
async fn convert(from: &Path, format: ImageFormat, to: &Path) -> Result<(), HypervisorError> {
    let words = ["convert", "-q", "-f", format.as_str(), "-O", "qcow2", "--"];
    let copied = qemu_img_until(&args(&words, &[from, to]), COPY_LIMIT, Reserve::new(to).reached()).await;
    if copied.is_err() {
        // The first error is the one that matters.
        let _ = fs::remove_file(to);
    }
    copied.map(drop)
}

/// Puts a whole file in its place.
///
/// # Errors
/// When it cannot be synced or moved.
pub fn put(part: &Path, file: &Path) -> Result<(), HypervisorError> {
    durable::rename(part, file).map_err(HypervisorError::io("make", file))
}

async fn fill(
    part: &Path,
    size_bytes: u64,
    image: Option<(&Path, ImageFormat)>,
) -> Result<(), HypervisorError> {
    // What an earlier attempt has left is overwritten.
    let size = size_bytes.to_string();
    match image {
        None => {
            let mut create = args(&["create", "-q", "-f", "qcow2", "--"], &[part]);
            create.push(OsStr::new(&size));
            qemu_img(&create, LIMIT).await.map(drop)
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

/// Makes it larger.
///
/// # Errors
/// When somebody has it open, or the file cannot be changed.
pub async fn grow(file: &Path, size_bytes: u64) -> Result<(), HypervisorError> {
    let size = size_bytes.to_string();
    let mut resize = args(&["resize", "-q", "-f", "qcow2", "--"], &[file]);
    resize.push(OsStr::new(&size));
    qemu_img(&resize, LIMIT).await.map(drop)
}
