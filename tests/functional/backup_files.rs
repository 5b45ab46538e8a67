//! Extracts single files from a backup, using Debian's libguestfs.
//!
//! Covers: plasmavmc-backups, hearth::backup

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, backup_target, root};

/// A guestfish script that creates an ext4 root, an NTFS partition, and XFS on LVM on a second disk, which
/// the root's fstab mounts.
const MAKE_DISKS: &str = r#"
sparse root.raw 128M
sparse data.raw 400M
run
part-init /dev/sda gpt
part-add /dev/sda p 2048 200000
part-add /dev/sda p 200704 -2048
pvcreate /dev/sdb
vgcreate vg /dev/sdb
lvcreate srv vg 380
mkfs ext4 /dev/sda1
mkfs ntfs /dev/sda2
mkfs xfs /dev/vg/srv
mount /dev/sda2 /
write "/My : file" windows
umount /
mount /dev/sda1 /
mkdir /etc
mkdir /bin
mkdir /srv
write /etc/fstab "/dev/sda1 / ext4 defaults 0 0\n/dev/vg/srv /srv xfs defaults 0 0\n"
mount /dev/vg/srv /srv
upload noise /srv/noise
chown 33 44 /srv/noise
"#;

#[test]
fn files_are_extracted_from_ext4_xfs_on_lvm_and_ntfs() -> Result<()> {
    if test_env::requires_full("reading single files from a backup") {
        return Ok(());
    }
    // libguestfs needs a kernel, and the host may have none in /boot. Without a command, the script only
    // downloads one.
    let downloads = tempfile::tempdir()?;
    Cmd::new(root().join("images/run-in-guest.sh"))
        .env("HEARTH_GUEST_KERNEL", downloads.path())
        .timeout_s(900)
        .ok()?;
    let kernel = downloads.path().join("pkg");
    // The only directory in `lib/modules` is named after the kernel's version.
    let mut module_dirs = fs::read_dir(kernel.join("lib/modules"))?;
    let module_dir = module_dirs.next().context("no modules")??;
    let version = module_dir.file_name().to_string_lossy().into_owned();
    Platform::light_scenario(&[Requirement::Program("guestfish", "guestfish")], |platform| {
        // libguestfs builds its appliance with supermin, which needs the modules in /lib and their index. The
        // overlay mount adds them, and is private to the sandbox.
        Cmd::new("/sbin/depmod")
            .arg("-b")
            .arg(&kernel)
            .arg(&version)
            .ok()?;
        Cmd::new("mount")
            .words("-t overlay modules /usr/lib -o")
            .arg(format!("lowerdir={}/lib:/usr/lib", kernel.display()))
            .ok()?;
        let work_dir = platform.sandbox().path();
        let with_libguestfs_env = |command: Cmd| {
            command
                .env("SUPERMIN_KERNEL", kernel.join(format!("boot/vmlinuz-{version}")))
                .env("SUPERMIN_MODULES", format!("/lib/modules/{version}"))
                .env("LIBGUESTFS_CACHEDIR", work_dir)
                .env("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg")
                .dir(work_dir)
                .timeout_s(900)
        };
        let hearth = |args: &str| with_libguestfs_env(platform.hearth(args));

        // Build the disks, and back up a VM that has them.
        Cmd::new("dd")
            .words("if=/dev/urandom of=noise bs=1000000 count=30")
            .dir(work_dir)
            .ok()?;
        with_libguestfs_env(Cmd::new("guestfish"))
            .stdin(MAKE_DISKS)
            .ok()?;
        platform.up("--no-first-vm --nodes 1")?;
        backup_target::directory(platform, "nas")?;
        for args in [
            "image import root.raw --name system",
            "vm create web --image system --wait",
            "vm stop web --force --wait",
            "volume create data --size 400MiB --wait",
            "volume upload data data.raw --raw",
            "volume attach data web --wait",
        ] {
            hearth(args).ok()?;
        }
        let backup = platform.json("backup create web --wait")?;
        let id = backup["id"].as_str().context("no id")?;

        // List the file systems and a directory.
        hearth(&format!("backup files {id}"))
            .ok()?
            .expect_text(&["/dev/vg/srv", "xfs", "ntfs"])?;
        hearth(&format!("backup files {id} /srv"))
            .ok()?
            .expect_text(&["30000000", "noise"])?;

        // A directory is downloaded as an archive. It keeps the owner 33:44 that `MAKE_DISKS` has set.
        hearth(&format!("backup download {id} srv.tar --path /srv"))
            .expect_failure()?
            .expect_text(&["--tar"])?;
        hearth(&format!("backup download {id} srv.tar --path /srv --tar")).ok()?;
        Cmd::new("sh")
            .arg("-c")
            .arg("tar -xOf srv.tar ./noise | cmp - noise && tar -tvf srv.tar")
            .dir(work_dir)
            .ok()?
            .expect_text(&["33/44"])?;

        // Download a file from the NTFS partition, which the fstab does not mount.
        hearth(&format!(
            "backup download {id} note --filesystem /dev/sda2 --path"
        ))
        .arg("/My : file")
        .ok()?;
        ensure!(fs::read(work_dir.join("note"))? == b"windows");
        Ok(())
    })
}
