//! Loads the kernel's modules, and makes the image with its writable layer the root file system.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, chroot, symlink};

use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};
use nix::mount::{MsFlags, mount, umount};
use plasmavmc_init::accounts::{self, Account};
use plasmavmc_init::{IMAGE_DISK, InitConfig, InitMount, LAYER_DISK};

use crate::{cannot, disks};

/// Files in the initrd that list module files in loading order: those that the command needs, and the others.
const EARLY_MODULES: &str = "/lib/modules/order";
const LATE_MODULES: &str = "/lib/modules/order.late";

pub(crate) fn mount_at(
    path: &str,
    source: &str,
    kind: &str,
    flags: MsFlags,
    options: &str,
) -> io::Result<()> {
    fs::create_dir_all(path).map_err(cannot(format!("create `{path}`")))?;
    let result = mount(Some(source), path, Some(kind), flags, Some(options));
    result.map_err(cannot(format!("mount {source} at `{path}`")))
}

/// Makes the disks appear. Returns the modules that can be loaded once the command runs.
pub(crate) fn start_kernel() -> io::Result<Vec<File>> {
    mount_at("/dev", "dev", "devtmpfs", MsFlags::empty(), "")?;
    load_modules(open_modules(EARLY_MODULES)?)?;
    open_modules(LATE_MODULES)
}

/// A kernel with built-in drivers has no list.
fn open_modules(list: &str) -> io::Result<Vec<File>> {
    let list = fs::read_to_string(list).unwrap_or_default();
    let open = |name| {
        File::open(format!("/lib/modules/{name}")).map_err(cannot(format!("open the module `{name}`")))
    };
    list.lines().map(open).collect()
}

pub(crate) fn load_modules(modules: Vec<File>) -> io::Result<()> {
    for module in modules {
        match finit_module(&module, c"", ModuleInitFlags::empty()) {
            // The list has the drivers for all hypervisors.
            Ok(()) | Err(Errno::EEXIST | Errno::ENODEV) => {}
            Err(error) => return Err(cannot("load a module")(error)),
        }
    }
    Ok(())
}

/// Mounts everything, and enters the new root. Returns the account that the command runs as.
pub(crate) fn enter(config: &InitConfig) -> io::Result<Account> {
    // `mke2fs` is in the initrd, which is out of reach afterwards.
    disks::format_if_blank(LAYER_DISK)?;
    for volume in config.mounts.iter().filter(|volume| !volume.read_only) {
        disks::format_if_blank(&volume.device())?;
    }
    mount_overlay()?;
    // This frees the initrd's memory.
    for directory in ["/lib", "/lib64", "/sbin"] {
        let _ = fs::remove_dir_all(directory);
    }
    std::env::set_current_dir("/hearth/root")?;
    mount(Some("."), "/", None::<&str>, MsFlags::MS_MOVE, None::<&str>).map_err(cannot("move the root"))?;
    chroot(".")?;
    std::env::set_current_dir("/")?;
    mount_kernel_file_systems()?;

    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let account = accounts::resolve(&config.user, &read("/etc/passwd"), &read("/etc/group"));
    let account = account.map_err(io::Error::other)?;
    let mut volumes: Vec<_> = config.mounts.iter().collect();
    // A parent directory is mounted before its children.
    volumes.sort_by_key(|volume| volume.path.len());
    for volume in volumes {
        disks::mount(&volume.device(), &volume.path, volume.read_only)?;
        if !volume.read_only {
            hand_over_if_unused(&volume.path, &account)?;
        }
    }
    if !config.working_dir.is_empty() {
        let created = fs::create_dir_all(&config.working_dir);
        created.map_err(cannot(format!(
            "create the working directory `{}`",
            config.working_dir
        )))?;
    }
    Ok(account)
}

/// Gives a file system that is as `mke2fs` has left it to the command's user. An earlier boot may have formatted it.
fn hand_over_if_unused(path: &str, account: &Account) -> io::Result<()> {
    const LOST_AND_FOUND: &str = "lost+found";
    let entries = fs::read_dir(path)?.flatten().take(2);
    if entries.map(|entry| entry.file_name()).eq([LOST_AND_FOUND]) {
        chown(path, Some(account.uid), Some(account.gid))?;
        // Databases refuse a data directory that is not empty. The directory stays if it holds recovered files.
        let _ = fs::remove_dir(format!("{path}/{LOST_AND_FOUND}"));
    }
    Ok(())
}

fn mount_overlay() -> io::Result<()> {
    const UPPER: &str = "/hearth/layer/upper";
    mount_at("/hearth/image", IMAGE_DISK, "squashfs", MsFlags::MS_RDONLY, "")?;
    let read_only = false;
    disks::mount(LAYER_DISK, "/hearth/layer", read_only)?;
    if !fs::exists(UPPER)? {
        // The overlay's root has the attributes of the upper directory.
        let image_root = fs::metadata("/hearth/image")?;
        fs::create_dir(UPPER)?;
        chown(UPPER, Some(image_root.uid()), Some(image_root.gid()))?;
        fs::set_permissions(UPPER, image_root.permissions())?;
    }
    fs::create_dir_all("/hearth/layer/work")?;
    let options =
        format!("lowerdir=/hearth/image,upperdir={UPPER},workdir=/hearth/layer/work,redirect_dir=on");
    mount_at("/hearth/root", "overlay", "overlay", MsFlags::empty(), &options)
}

fn mount_kernel_file_systems() -> io::Result<()> {
    for (path, kind, options) in [
        ("/proc", "proc", ""),
        ("/sys", "sysfs", ""),
        ("/dev", "devtmpfs", ""),
        ("/dev/pts", "devpts", "mode=620,ptmxmode=666"),
        ("/dev/shm", "tmpfs", "mode=1777"),
    ] {
        mount_at(path, kind, kind, MsFlags::MS_NOSUID, options)?;
    }
    for (name, target) in [("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")] {
        symlink(format!("/proc/self/fd{target}"), format!("/dev/{name}"))?;
    }
    Ok(())
}

/// Writes all changes to the disks. The root cannot be unmounted, so its journal is replayed at the next start.
pub(crate) fn unmount(volumes: &[InitMount]) {
    nix::unistd::sync();
    let mut paths: Vec<&str> = volumes.iter().map(|volume| volume.path.as_str()).collect();
    paths.sort_by_key(|path| std::cmp::Reverse(path.len()));
    for path in paths {
        let _ = umount(path);
    }
}
