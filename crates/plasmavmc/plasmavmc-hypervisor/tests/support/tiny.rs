//! Provides the tiny guest image, a minimal Linux for tests: from `HEARTH_TINY_IMAGE`, or built once by
//! `images/tiny/build.sh`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::fcntl::{Flock, FlockArg};

/// Returns the image's path, or the reason that the test must be skipped.
pub(crate) fn image() -> Result<PathBuf, String> {
    for (program, package) in [
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("qemu-img", "qemu-utils"),
    ] {
        if Command::new(program).arg("--version").output().is_err() {
            return Err(format!("`{program}` is not installed (package {package})"));
        }
    }
    if let Some(path) = std::env::var_os("HEARTH_TINY_IMAGE") {
        let path = PathBuf::from(path);
        return path
            .canonicalize()
            .map_err(|error| format!("HEARTH_TINY_IMAGE `{}`: {error}", path.display()));
    }

    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images/tiny");
    let image = Path::new(env!("CARGO_TARGET_TMPDIR")).join("hearth-tiny.qcow2");
    // Tests run in parallel, and only one of them may build the image.
    let lock = File::create(image.with_extension("lock")).map_err(|error| error.to_string())?;
    let _lock = Flock::lock(lock, FlockArg::LockExclusive).map_err(|(_, error)| error.to_string())?;
    let sources_modified = latest_mtime(&sources);
    let image_modified = fs::metadata(&image).and_then(|metadata| metadata.modified());
    let is_up_to_date = image_modified.is_ok_and(|modified| Some(modified) > sources_modified);
    if is_up_to_date {
        return Ok(image);
    }
    let built = Command::new(sources.join("build.sh"))
        .arg(&image)
        .output()
        .map_err(|error| error.to_string())?;
    if built.status.success() {
        Ok(image)
    } else {
        Err(format!(
            "the tiny image cannot be built: {}",
            String::from_utf8_lossy(&built.stderr).trim()
        ))
    }
}

fn latest_mtime(path: &Path) -> Option<std::time::SystemTime> {
    if path.is_dir() {
        fs::read_dir(path)
            .ok()?
            .flatten()
            .filter_map(|entry| latest_mtime(&entry.path()))
            .max()
    } else {
        fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
    }
}
