//! Provides the tiny guest image. The example VM that `hearth up` creates boots it, and agents (the processes
//! that run VMs) boot its kernel to test KVM.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use hearth_disk::durable;

use super::host_programs;
use super::layout::Layout;
use crate::output::note;

/// The image's build script and its input files, as pairs of a path under `images/` and the contents.
const SOURCES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/tiny_sources.rs"));

/// Returns the path of the image, or `None` if there is no image. Also ensures that the agents have a copy in
/// the data directory, because the original may be in a source checkout that is later deleted.
///
/// If no path is specified and no image is installed with the binaries (as after `cargo install`), the image
/// is built from Debian packages, except on NixOS. The cluster also works without the image, so a failed build is only a
/// warning.
pub(crate) fn ensure_image(layout: &Layout, explicit_path: Option<&Path>) -> Result<Option<PathBuf>> {
    let agents_copy = layout.probe_image();
    let source = explicit_path.map(Path::to_path_buf).or_else(installed_image_path);
    if let Some(source) = source.filter(|path| path.exists()) {
        if !agents_copy.exists() {
            let temp_path = agents_copy.with_extension("new");
            fs::copy(&source, &temp_path)
                .and_then(|_| durable::rename(&temp_path, &agents_copy))
                .with_context(|| format!("cannot copy the tiny image to `{}`", agents_copy.display()))?;
        }
        return Ok(Some(source));
    }
    // The build needs Debian's package manager.
    if !agents_copy.exists() && explicit_path.is_none() && !host_programs::is_nixos() {
        note("building the tiny guest image from Debian packages (under a minute)");
        if let Err(error) = build(&agents_copy) {
            note(format!("warning: cannot build the tiny image: {error:#}"));
            note(
                "Without it there is no first VM, and on a host that is itself a VM, guests are emulated. Fix this, then run `hearth down` and `hearth up`.",
            );
        }
    }
    Ok(agents_copy.exists().then_some(agents_copy))
}

/// Returns the path at which `./hearth` and the Debian package install the image.
fn installed_image_path() -> Option<PathBuf> {
    let executable = std::env::current_exe().ok()?;
    Some(executable.parent()?.parent()?.join("images/tiny.qcow2"))
}

fn build(image: &Path) -> Result<()> {
    let sources = image.with_extension("sources");
    // Remove the sources that an interrupted build may have left.
    let _ = fs::remove_dir_all(&sources);
    let result = unpack(&sources).and_then(|()| run_build_script(&sources, image));
    let _ = fs::remove_dir_all(&sources);
    result
}

fn run_build_script(sources: &Path, image: &Path) -> Result<()> {
    let output = Command::new("bash")
        .arg(sources.join("tiny/build.sh"))
        .arg(image)
        .arg("--kernel-images")
        .arg(image.parent().unwrap_or(Path::new(".")))
        .stdin(Stdio::null())
        .output()
        .context("cannot run bash")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}",
        stderr.trim().trim_start_matches("build.sh: ")
    );
    Ok(())
}

fn unpack(directory: &Path) -> Result<()> {
    fs::DirBuilder::new()
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("cannot create `{}`", directory.display()))?;
    for (name, content) in SOURCES {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap_or(directory))
            .and_then(|()| fs::write(&path, content))
            .with_context(|| format!("cannot write `{}`", path.display()))?;
    }
    Ok(())
}
