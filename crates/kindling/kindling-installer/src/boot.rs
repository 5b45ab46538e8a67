//! Installs boot loaders. Every boot disk gets its own loader and a copy of the kernel, so that it can boot
//! without the other disks.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_disk::durable;
use kindling_client::manifest::{INITRD, KERNEL};

use crate::host::LocalDisk;
use crate::program::{path_arg, run};
use crate::storage::partition_device;

/// Mount point of the boot partition that is being written.
pub(crate) const MOUNT_POINT: &str = "/run/hearth/boot";
/// The BIOS boot code and the UEFI boot manager in the installer's image.
const BOOT_CODE: &str = "/usr/share/hearth/gptmbr.bin";
const BOOT_MANAGER: &str = "/usr/share/hearth/systemd-bootx64.efi";
/// Space for boot code in the first sector, before the partition table.
const MAX_BOOT_CODE_BYTES: usize = 440;
const BOOT_PARTITION_NUMBER: u32 = 1;
/// The standard input of the programs that this module runs.
const NO_INPUT: &str = "";

/// Formats and populates a disk's boot partition. For UEFI, it installs systemd-boot at the fallback path
/// that every firmware tries. For BIOS, it installs extlinux and writes boot code to the disk's first sector.
///
/// `files_dir` holds the kernel and the initrd of the OS image with the name `image`. Returns the programs'
/// output for the installation's log.
pub(crate) fn install(
    local_disk: &LocalDisk,
    files_dir: &Path,
    image: &str,
    kernel_args: &str,
) -> Result<String> {
    let boot = Path::new(MOUNT_POINT);
    let partition = path_arg(&partition_device(&local_disk.device, BOOT_PARTITION_NUMBER));

    // `-s 1` makes each cluster one sector. With larger clusters, a disk with 4 KiB sectors would have too
    // few for FAT32, and firmware would not read it.
    let mut log = run(
        "mkfs.fat",
        &["-F", "32", "-s", "1", "-n", "HEARTH", &partition],
        NO_INPUT,
    )?;
    fs::create_dir_all(boot)?;
    run("mount", &["-t", "vfat", &partition, MOUNT_POINT], NO_INPUT)?;

    // Install the UEFI boot manager.
    fs::create_dir_all(boot.join("EFI/BOOT"))?;
    fs::create_dir_all(boot.join("loader/entries"))?;
    fs::copy(BOOT_MANAGER, boot.join("EFI/BOOT/BOOTX64.EFI"))
        .with_context(|| format!("cannot copy `{BOOT_MANAGER}`"))?;
    fs::write(boot.join("loader/loader.conf"), "timeout 0\n")?;

    // The script `hearth-os` copies the kernel and the initrd, and writes the entries of both loaders.
    let [kernel, initrd] = [KERNEL, INITRD].map(|name| path_arg(&files_dir.join(name)));
    run(
        "hearth-os",
        &["make-bootable", MOUNT_POINT, image, &kernel, &initrd, kernel_args],
        NO_INPUT,
    )?;

    if local_disk.is_bios_bootable {
        let extlinux_log = run("extlinux", &["--install", MOUNT_POINT], NO_INPUT)?;
        log = format!("{log}\n{extlinux_log}");
        let code = fs::read(BOOT_CODE).with_context(|| format!("cannot read `{BOOT_CODE}`"))?;
        ensure!(code.len() <= MAX_BOOT_CODE_BYTES, "the boot code is too long");
        let mut disk = OpenOptions::new().write(true).open(&local_disk.device)?;
        disk.write_all(&code)?;
        durable::sync_file(&disk)?;
    }
    run("umount", &[MOUNT_POINT], NO_INPUT)?;
    Ok(log)
}

/// Adds UEFI boot entries for `disks`, and returns the output for the installation's log. Most firmware boots
/// a disk without an entry, and some cannot store entries, so a failure only logs a warning.
pub(crate) fn add_entries(disks: &[LocalDisk]) -> String {
    let devices: Vec<String> = disks
        .iter()
        .map(|local_disk| path_arg(&local_disk.device))
        .collect();
    let devices: Vec<&str> = devices.iter().map(String::as_str).collect();
    run("add-boot-entry", &devices, NO_INPUT).unwrap_or_else(|error| format!("warning: {error:#}"))
}
