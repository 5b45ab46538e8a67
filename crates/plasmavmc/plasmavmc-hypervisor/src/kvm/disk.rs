//! Creates overlays and inspects base images with `qemu-img`.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_core::MAX_DISK_BYTES;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::timeout;

use crate::error::timed_out;
use crate::files::rename_into_place;
use crate::{DiskSpec, HypervisorError, ImageFormat, qemu_errors};

/// The timeout for the `qemu-img` runs in this module, which only read or write headers.
const QEMU_IMG_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `qemu-img` and returns its standard output.
pub(crate) async fn qemu_img(args: &[&OsStr], limit: Duration) -> Result<Vec<u8>, HypervisorError> {
    qemu_img_until(args, limit, std::future::pending()).await
}

/// Like [`qemu_img`], but fails with the error that `interrupt` yields as soon as it completes. The process
/// has exited when this returns, so that the image locks are free.
pub(crate) async fn qemu_img_until(
    args: &[&OsStr],
    limit: Duration,
    interrupt: impl Future<Output = HypervisorError>,
) -> Result<Vec<u8>, HypervisorError> {
    let program_error = |message: String| HypervisorError::Program {
        program: "qemu-img",
        message,
    };
    let mut child = Command::new("qemu-img")
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| {
            program_error(format!(
                "cannot start it ({e}); is the package qemu-utils installed?"
            ))
        })?;
    let stdout = read_all(child.stdout.take());
    let stderr = read_all(child.stderr.take());
    // If the process exits, this returns its result. In all other cases the process must still be killed.
    let error = tokio::select! {
        result = futures::future::try_join3(child.wait(), stdout, stderr) => match result {
            Ok((status, stdout, _)) if status.success() => return Ok(stdout),
            Ok((_, _, stderr)) => return Err(qemu_img_error(&stderr)),
            Err(error) => program_error(error.to_string()),
        },
        () = tokio::time::sleep(limit) => timed_out("qemu-img", limit),
        error = interrupt => error,
    };
    // A killed process stays alive only if the storage hangs. Waiting is then given up, which is safe because
    // the process's lock keeps others from opening the image.
    let _ = timeout(QEMU_IMG_TIMEOUT, child.kill()).await;
    Err(error)
}

fn qemu_img_error(stderr: &[u8]) -> HypervisorError {
    let message = String::from_utf8_lossy(stderr).trim().to_owned();
    if qemu_errors::is_image_locked(&message) {
        HypervisorError::ImageLocked { message }
    } else {
        HypervisorError::Program {
            program: "qemu-img",
            message,
        }
    }
}

async fn read_all(pipe: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

/// Checks that an image is safe to use as a base image, and returns its virtual size in bytes.
///
/// An image can name another file on the host as its backing or data file, which would expose that file's
/// contents to the guest. Such an image is rejected.
///
/// # Errors
/// Returns [`HypervisorError::BadImage`], or an error if `qemu-img` fails.
pub async fn inspect(image: &Path, format: ImageFormat) -> Result<u64, HypervisorError> {
    let bad_image = |reason: &str| HypervisorError::BadImage {
        path: image.to_owned(),
        reason: reason.to_owned(),
    };
    let options = ["info", "--output=json", "-f", format.as_str(), "--"];
    let mut args = options.map(OsStr::new).to_vec();
    args.push(image.as_os_str());
    let output = qemu_img(&args, QEMU_IMG_TIMEOUT).await?;
    let info: Value =
        serde_json::from_slice(&output).map_err(|_| bad_image("qemu-img cannot describe it"))?;

    if info.get("backing-filename").is_some() {
        return Err(bad_image("it names a backing file"));
    }
    if info.pointer("/format-specific/data/data-file").is_some() {
        return Err(bad_image("it uses an external data file"));
    }
    if info.get("encrypted").and_then(Value::as_bool) == Some(true) {
        return Err(bad_image("it is encrypted"));
    }
    let size = info
        .get("virtual-size")
        .and_then(Value::as_u64)
        .ok_or_else(|| bad_image("it has no size"))?;
    if size == 0 || size > MAX_DISK_BYTES {
        return Err(bad_image("its virtual size is zero or above 16 TiB"));
    }
    Ok(size)
}

/// Returns the size of a new disk: the requested size, but at least that of its base image.
pub(crate) async fn initial_size(disk: &DiskSpec) -> Result<u64, HypervisorError> {
    let Some(image) = disk.base() else {
        return Ok(disk.size_bytes);
    };
    let image_bytes = inspect(image, disk.format).await?;
    Ok(disk.size_bytes.max(image_bytes))
}

/// Atomically creates `target` as a qcow2 overlay of the base image, or as an empty disk if there is none.
/// Does nothing if `target` exists.
pub(crate) async fn ensure_overlay(disk: &DiskSpec, target: &Path) -> Result<(), HypervisorError> {
    if target.exists() {
        return Ok(());
    }
    let size = initial_size(disk).await?;
    if size > MAX_DISK_BYTES {
        return Err(HypervisorError::Invalid(format!(
            "disk size {size} is above 16 TiB"
        )));
    }
    let temp_path = target.with_extension("part");
    let size = size.to_string();
    let options = ["create", "-q", "-f", "qcow2"];
    let mut args = options.map(OsStr::new).to_vec();
    if let Some(image) = disk.base() {
        args.extend(super::layers::overlay_options().iter().map(OsStr::new));
        args.extend(["-F", disk.format.as_str(), "-b"].map(OsStr::new));
        args.push(image.as_os_str());
    }
    args.extend([temp_path.as_os_str(), size.as_ref()]);
    let result = match qemu_img(&args, QEMU_IMG_TIMEOUT).await {
        Ok(_) => rename_into_place(&temp_path, target),
        Err(error) => Err(error),
    };
    if result.is_err() {
        // Do not leave a partial file behind, especially if the disk is full.
        let _ = std::fs::remove_file(&temp_path);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn should_skip() -> bool {
        let missing = qemu_img(&["--version".as_ref()], QEMU_IMG_TIMEOUT).await.is_err();
        if missing {
            println!("SKIPPED: qemu-img is not installed");
        }
        missing
    }

    #[tokio::test]
    async fn an_image_that_names_another_file_is_refused() {
        if should_skip().await {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        let image = dir.path().join("evil.qcow2");
        std::fs::write(&secret, vec![7; 65536]).unwrap();
        // Create an image whose backing file is the secret.
        let options = ["create", "-q", "-f", "qcow2", "-F", "raw", "-b"];
        let mut args = options.map(OsStr::new).to_vec();
        args.extend([secret.as_os_str(), image.as_os_str()]);
        qemu_img(&args, QEMU_IMG_TIMEOUT).await.unwrap();
        let error = inspect(&image, ImageFormat::Qcow2).await.unwrap_err();
        assert!(error.to_string().contains("names a backing file"), "{error}");
        let disk = DiskSpec {
            image,
            format: ImageFormat::Qcow2,
            size_bytes: 0,
        };
        let target = dir.path().join("disk.qcow2");
        assert!(ensure_overlay(&disk, &target).await.is_err());
        assert!(!target.exists() && !target.with_extension("part").exists());
    }

    #[tokio::test]
    async fn overlay_gets_the_larger_size_and_is_created_only_once() {
        if should_skip().await {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("base.raw");
        std::fs::write(&image, vec![1; 1 << 20]).unwrap();
        let target = dir.path().join("disk.qcow2");
        let disk = DiskSpec {
            image,
            format: ImageFormat::Raw,
            size_bytes: 8 << 20,
        };
        ensure_overlay(&disk, &target).await.unwrap();
        let args = [
            OsStr::new("info"),
            OsStr::new("--output=json"),
            target.as_os_str(),
        ];
        let output = qemu_img(&args, QEMU_IMG_TIMEOUT).await.unwrap();
        let info: Value = serde_json::from_slice(&output).unwrap();
        assert_eq!(info["virtual-size"], 8 << 20);
        let before = std::fs::metadata(&target).unwrap().modified().unwrap();
        ensure_overlay(&disk, &target).await.unwrap();
        assert_eq!(before, std::fs::metadata(&target).unwrap().modified().unwrap());
    }
}
