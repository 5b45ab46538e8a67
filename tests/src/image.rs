//! Images, built once for each state of their sources.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{Cmd, program, programs, root, target_dir};

/// The tiny guest image's file.
///
/// # Errors
/// When it cannot be built; the error has the builder's own words.
pub fn tiny_image() -> Result<PathBuf> {
    built("tiny", "")
}

/// The file of a cloud image of this Debian suite. To build it takes root and a few minutes.
///
/// # Errors
/// When it cannot be built; the error has the builder's own words.
pub fn cloud_image(suite: &str) -> Result<PathBuf> {
    built("cloud", suite)
}

/// The file of a CD that installs a small system under UEFI.
///
/// # Errors
/// When it cannot be built; the error has the builder's own words.
pub fn installer_image() -> Result<PathBuf> {
    built("installer", "")
}

/// The image that `images/NAME/build.sh` makes. It is kept under the target folder by the hash of what it is made from, the list
/// of its packages with it.
fn built(name: &str, suite: &str) -> Result<PathBuf> {
    let sources = Cmd::new("sh")
        .words("-c")
        .arg(format!(
            "find images/{name} images/debian.sh -type f | LC_ALL=C sort | xargs sha256sum | sha256sum | cut -c1-16"
        ))
        .dir(&root())
        .ok()?;
    let profile_dir = target_dir()?;
    let target = profile_dir.parent().context("the target folder has no parent")?;
    let folder = target.join("test-images");
    let extension = if name == "installer" { "iso" } else { "qcow2" };
    let file = folder.join(format!("{name}{suite}-{}.{extension}", sources.stdout.trim()));
    let _lock = lock(&file)?;
    if !file.is_file() {
        // The builder writes to a second name and renames: a killed build leaves no half image here.
        Cmd::new(root().join(format!("images/{name}/build.sh")))
            .env("HEARTH_DEBIAN_SUITE", suite)
            .arg(&file)
            .limit_s(900)
            .ok()?;
    }
    Ok(file)
}

/// The folder with what machines are installed from: a small system without guests, with the programs as they are built.
///
/// # Errors
/// When it cannot be built; the error has the builder's own words.
pub fn metal_image() -> Result<PathBuf> {
    metal("metal-image", "--kernel cloud --no-guests", &[])
}

/// Like [`metal_image`], with Debian's full kernel, firmware, microcode and `hearth.iso`; and root's private SSH key.
///
/// # Errors
/// When it cannot be built.
pub fn metal_image_for_servers() -> Result<(PathBuf, PathBuf)> {
    let key = metal_key()?;
    let public = key.with_extension("pub");
    let options = [
        "--ssh-keys".as_ref(),
        public.as_os_str(),
        "--iso-kernel-args".as_ref(),
        crate::metal::KERNEL_ARGS.as_ref(),
    ];
    Ok((
        metal("metal-image-for-servers", "--no-guests --iso", &options)?,
        key,
    ))
}

fn metal_key() -> Result<PathBuf> {
    let key = programs()?.join("metal-key");
    let _lock = lock(&key)?;
    if !key.exists() {
        Cmd::new("ssh-keygen")
            .words("-q -t ed25519 -N")
            .arg("")
            .arg("-f")
            .arg(&key)
            .ok()?;
    }
    Ok(key)
}

/// Like [`metal_image`], with what guests need; and root's private SSH key.
///
/// # Errors
/// As [`metal_image`].
pub fn metal_image_with_guests() -> Result<(PathBuf, PathBuf)> {
    let key = metal_key()?;
    let (public, tiny) = (key.with_extension("pub"), tiny_image()?);
    let options = [
        "--ssh-keys".as_ref(),
        public.as_os_str(),
        "--tiny-image".as_ref(),
        tiny.as_os_str(),
    ];
    Ok((metal("metal-image-with-guests", "--kernel cloud", &options)?, key))
}

fn metal(name: &str, flags: &str, options: &[&OsStr]) -> Result<PathBuf> {
    let folder = programs()?.join(name);
    let _lock = lock(&folder)?;
    let made = folder.join("system.tar.gz");
    let mut newer = Cmd::new("find")
        .words("images/metal images/debian.sh")
        .dir(&root());
    for name in ["hearth", "hearthd", "kindling-installer"] {
        newer = newer.arg(program(name)?);
    }
    if !made.is_file() || !newer.words("-newer").arg(&made).ok()?.stdout.is_empty() {
        let build = Cmd::new(root().join("images/metal/build.sh"))
            .words(flags)
            .arg("--fast");
        options
            .iter()
            .fold(build, Cmd::arg)
            .arg(programs()?)
            .arg(&folder)
            .limit_s(600)
            .ok()?;
    }
    Ok(folder)
}

/// Tests run side by side: the first one builds `path`, and the others wait for it.
fn lock(path: &Path) -> Result<File> {
    std::fs::create_dir_all(path.parent().context("the image has no directory")?)?;
    let file = File::create(path.with_extension("lock"))?;
    file.lock()?;
    Ok(file)
}
