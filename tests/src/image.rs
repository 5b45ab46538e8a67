//! Builds the images that tests boot, and caches them until their sources change.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{Cmd, programs_dir, root, target_dir};

/// The suite argument for images whose build script does not take a Debian suite.
const NO_SUITE: &str = "";

/// Returns the path of the tiny guest image, building it if necessary.
pub fn tiny_image() -> Result<PathBuf> {
    build_cached("tiny", NO_SUITE, &[])
}

/// Returns a path of the tiny image beside which `hearth up` finds the kernel images. Other tests save the time of
/// importing those.
pub fn tiny_image_with_kernels() -> Result<PathBuf> {
    let tiny = tiny_image()?;
    let _lock = lock(&tiny)?;
    let link = tiny.with_extension("kernels").join("tiny.qcow2");
    if !link.exists() {
        std::fs::hard_link(&tiny, &link)?;
    }
    Ok(link)
}

/// Returns an image without an operating system. Its boot sector starts at once, uses no CPU, and powers off
/// when the ACPI power button is pressed.
pub fn idle_image() -> Result<PathBuf> {
    #[rustfmt::skip]
    const BOOT_CODE: &[u8] = &[
        0xba, 0x02, 0x06, 0xb8, 0x00, 0x01, 0xef, // out PM1_EN, PWRBTN
        0xfb, 0xf4,                               // wait: sti; hlt
        0xba, 0x00, 0x06, 0xed,                   // in PM1_STS
        0xf6, 0xc4, 0x01, 0x74, 0xf5,             // test PWRBTN; jz wait
        0xba, 0x04, 0x06, 0xb8, 0x00, 0x20, 0xef, // out PM1_CNT, SLP_EN
        0xf4,                                     // hlt
    ];
    let file = image_cache_dir()?.join("idle.qcow2");
    let _lock = lock(&file)?;
    if !file.is_file() {
        let raw = file.with_extension("raw");
        let partial = file.with_extension("part");
        let mut disk = BOOT_CODE.to_vec();
        // A boot sector ends with this two-byte signature.
        disk.resize(510, 0);
        disk.extend([0x55, 0xaa]);
        disk.resize(1 << 20, 0);
        std::fs::write(&raw, disk)?;
        let convert = Cmd::new("qemu-img").words("convert -f raw -O qcow2");
        convert.arg(&raw).arg(&partial).ok()?;
        std::fs::rename(partial, &file)?;
    }
    Ok(file)
}

/// Returns the image for tests that never look inside a guest. It is [`idle_image`], which avoids booting
/// Linux under emulation, except that `--full` uses [`tiny_image`].
pub fn light_image() -> Result<PathBuf> {
    if test_env::is_full() {
        tiny_image()
    } else {
        idle_image()
    }
}

/// Returns the directory in which images are cached between runs.
pub(crate) fn image_cache_dir() -> Result<PathBuf> {
    let profile_dir = target_dir()?;
    let target = profile_dir.parent().context("the target folder has no parent")?;
    Ok(target.join("test-images"))
}

/// Returns the path of a cloud image of the given Debian suite. Building it requires root and takes a few
/// minutes.
pub fn cloud_image(suite: &str) -> Result<PathBuf> {
    cloud_image_with(suite, &[])
}

/// Like [`cloud_image`], with further Debian packages.
pub fn cloud_image_with(suite: &str, packages: &[&str]) -> Result<PathBuf> {
    build_cached("cloud", suite, packages)
}

/// Returns the path of an ISO that installs a small system under UEFI.
pub fn installer_image() -> Result<PathBuf> {
    build_cached("installer", NO_SUITE, &[])
}

/// Returns the image that `images/NAME/build.sh` produces, building it if necessary. It is cached in the
/// target directory under a hash of its sources, including its package list.
fn build_cached(name: &str, suite: &str, packages: &[&str]) -> Result<PathBuf> {
    // Hash every source file, and then the sorted list of those hashes.
    let packages = packages.join(" ");
    let sources_hash = Cmd::new("sh")
        .words("-c")
        .arg(format!(
            "{{ find images/{name} images/debian.sh -type f | LC_ALL=C sort | xargs sha256sum; printf '{packages}'; }} \
             | sha256sum | cut -c1-16"
        ))
        .dir(&root())
        .ok()?;
    let dir = image_cache_dir()?;
    let extension = if name == "installer" { "iso" } else { "qcow2" };
    let file = dir.join(format!(
        "{name}{suite}-{}.{extension}",
        sources_hash.stdout.trim()
    ));
    let _lock = lock(&file)?;
    if !file.is_file() {
        // The script writes to a temporary name and then renames, so a killed build leaves no partial image.
        let mut build = Cmd::new(root().join(format!("images/{name}/build.sh")))
            .arg(&file)
            .words(&packages);
        if name == "tiny" {
            build = build.arg("--kernel-images").arg(file.with_extension("kernels"));
        }
        build.env("HEARTH_DEBIAN_SUITE", suite).timeout_s(900).ok()?;
    }
    Ok(file)
}

/// Returns the directory of a bare-metal installation image: a small system with the current binaries and
/// without support for guests.
pub fn metal_image() -> Result<PathBuf> {
    build_metal_image("metal-image", "--kernel cloud --no-guests", &[])
}

/// Like [`metal_image`], but with Debian's full kernel, firmware, microcode and `hearth.iso`. Also returns
/// the path of root's private SSH key.
pub fn metal_image_for_servers() -> Result<(PathBuf, PathBuf)> {
    let key = metal_key()?;
    let public_key = key.with_extension("pub");
    let extra_args = [
        "--ssh-keys".as_ref(),
        public_key.as_os_str(),
        "--iso-kernel-args".as_ref(),
        crate::metal::KERNEL_ARGS.as_ref(),
    ];
    let image = build_metal_image("metal-image-for-servers", "--no-guests --iso", &extra_args)?;
    Ok((image, key))
}

/// Returns the path of root's private SSH key for bare-metal images, creating the key pair if necessary.
fn metal_key() -> Result<PathBuf> {
    let key = programs_dir()?.join("metal-key");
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

/// Like [`metal_image`], but able to run guests. Also returns the path of root's private SSH key.
pub fn metal_image_with_guests() -> Result<(PathBuf, PathBuf)> {
    let key = metal_key()?;
    let public_key = key.with_extension("pub");
    let tiny = tiny_image()?;
    let extra_args = [
        "--ssh-keys".as_ref(),
        public_key.as_os_str(),
        "--tiny-image".as_ref(),
        tiny.as_os_str(),
    ];
    let programs = release_programs()?;
    let image = build_metal_image_from(
        &programs,
        "metal-image-with-guests",
        "--kernel cloud --no-extras",
        &extra_args,
    )?;
    Ok((image, key))
}

/// Like [`metal_image_with_guests`], but without the tiny image. A node probes KVM by booting that image,
/// which would take minutes at each boot.
pub fn metal_image_for_updates() -> Result<(PathBuf, PathBuf)> {
    let key = metal_key()?;
    let public_key = key.with_extension("pub");
    let extra_args = ["--ssh-keys".as_ref(), public_key.as_os_str()];
    let programs = release_programs()?;
    let image = build_metal_image_from(
        &programs,
        "metal-image-for-updates",
        "--kernel cloud --no-extras",
        &extra_args,
    )?;
    Ok((image, key))
}

/// Returns the directory of the optimised binaries if one is configured, or else that of the binaries under
/// test.
fn release_programs() -> Result<PathBuf> {
    match std::env::var_os("HEARTH_RELEASE_PROGRAMS") {
        Some(dir) => Ok(root().join(dir)),
        None => programs_dir(),
    }
}

fn build_metal_image(name: &str, flags: &str, extra_args: &[&OsStr]) -> Result<PathBuf> {
    build_metal_image_from(&programs_dir()?, name, flags, extra_args)
}

/// Builds a bare-metal image from the binaries in `programs`, unless the existing image is newer than all its
/// inputs. `flags` is split at spaces for the build script, and each of `extra_args` is passed as it is.
fn build_metal_image_from(
    programs: &Path,
    name: &str,
    flags: &str,
    extra_args: &[&OsStr],
) -> Result<PathBuf> {
    let dir = programs.join(name);
    let _lock = lock(&dir)?;
    let archive = dir.join("system.tar.gz");
    let mut find_newer_inputs = Cmd::new("find")
        .words("images/metal images/debian.sh packaging/host-programs")
        .dir(&root());
    for program in ["hearth", "hearthd", "kindling-installer"] {
        find_newer_inputs = find_newer_inputs.arg(programs.join(program));
    }
    let find_newer_inputs = find_newer_inputs.arg("-newer").arg(&archive);
    let is_current = archive.is_file() && find_newer_inputs.ok()?.stdout.is_empty();
    if !is_current {
        let mut build = Cmd::new(root().join("images/metal/build.sh"))
            .words(flags)
            .arg("--fast");
        for argument in extra_args {
            build = build.arg(argument);
        }
        build.arg(programs).arg(&dir).timeout_s(600).ok()?;
    }
    Ok(dir)
}

/// Takes an exclusive lock for building `path`. Tests run in parallel, so the first one builds it while the
/// others wait.
fn lock(path: &Path) -> Result<File> {
    std::fs::create_dir_all(path.parent().context("the image has no directory")?)?;
    let file = File::create(path.with_extension("lock"))?;
    file.lock()?;
    Ok(file)
}
