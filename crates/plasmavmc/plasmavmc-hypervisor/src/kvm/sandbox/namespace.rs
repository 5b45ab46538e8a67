//! The mount namespace of a confined process: an empty root with the system's programs and the paths that the
//! process was granted.
//!
//! Every path has the same name inside as on the host. Only short-lived threads enter a namespace, so the
//! agent's other threads stay in the original one.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, SFlag, mknod, umask};
use nix::unistd::{chdir, pivot_root};

use crate::DiskId;

/// System paths that programs need, mounted if they exist. None of them holds secrets: `/etc/ceph`, `/run`
/// and `/var` are left out.
const SYSTEM_PATHS: [&str; 22] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/nix/store",
    "/sys",
    "/dev/null",
    "/dev/zero",
    "/dev/random",
    "/dev/urandom",
    "/etc/alternatives",
    "/etc/gnutls",
    "/etc/group",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/nsswitch.conf",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/ssl/openssl.cnf",
];
/// An omitted argument of `mount`, whose type could not be inferred from a plain `None`.
const NONE: Option<&str> = None;

/// Whether a cloned mount includes the mounts below it.
#[derive(Clone, Copy)]
enum Submounts {
    Include,
    Exclude,
}

/// A bind mount of a host path, created by `open_tree` and not yet attached to a namespace.
struct DetachedMount {
    path: PathBuf,
    mount: File,
}

impl DetachedMount {
    /// Clones the mount at `path`, following symbolic links.
    #[expect(unsafe_code, reason = "`open_tree` has no wrapper in nix")]
    fn open(path: &Path, submounts: Submounts) -> io::Result<Self> {
        let name = c_path(path)?;
        let recursive_flag = match submounts {
            Submounts::Include => libc::AT_RECURSIVE,
            Submounts::Exclude => 0,
        };
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive_flag.cast_unsigned();
        // SAFETY: `name` is a C string that outlives the call.
        let result = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, name.as_ptr(), flags) };
        let descriptor = i32::try_from(Errno::result(result)?).map_err(io::Error::other)?;
        // SAFETY: the call has just returned this descriptor, and nothing else owns it.
        let mount = unsafe { OwnedFd::from_raw_fd(descriptor) };
        Ok(Self {
            path: path.to_owned(),
            mount: mount.into(),
        })
    }

    /// Mounts the file or directory at its original path in the calling thread's namespace, unless that path
    /// already resolves to the same inode.
    #[expect(unsafe_code, reason = "`move_mount` has no wrapper in nix")]
    fn attach(&self) -> io::Result<()> {
        let source = self.mount.metadata()?;
        match fs::metadata(&self.path) {
            Ok(existing) if (existing.dev(), existing.ino()) == (source.dev(), source.ino()) => return Ok(()),
            // Something else is at the path: a stale mount of an earlier file with that name, or a directory
            // that was created for a mount below it.
            Ok(_) => {
                // The error is ignored: a plain directory cannot be unmounted, and need not be.
                let _ = umount2(&self.path, MntFlags::MNT_DETACH);
            }
            // Create the missing mount point.
            Err(_) if source.is_dir() => fs::create_dir_all(&self.path)?,
            Err(_) => {
                fs::create_dir_all(self.path.parent().unwrap_or(&self.path))?;
                File::create(&self.path)?;
            }
        }
        let from = self.mount.as_raw_fd();
        let to = c_path(&self.path)?;
        let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
        // SAFETY: the descriptor is open, and both C strings outlive the call.
        let result = unsafe {
            libc::syscall(
                libc::SYS_move_mount,
                from,
                c"".as_ptr(),
                libc::AT_FDCWD,
                to.as_ptr(),
                flags,
            )
        };
        Errno::result(result)?;
        Ok(())
    }
}

/// Creates a namespace that holds the system paths, `paths`, and nodes for the character `devices`. `user`
/// owns those nodes. The returned file keeps the namespace alive, and a process enters it with `setns`.
pub(super) fn create(paths: &[PathBuf], devices: &BTreeSet<&Path>, user: u32) -> io::Result<File> {
    in_private_namespace(|| {
        let namespace = File::open("/proc/thread-self/ns/mnt")?;

        // Open everything while the host's file system is still visible.
        let mut system_mounts = Vec::new();
        let mut system_links = Vec::new();
        for path in SYSTEM_PATHS.map(Path::new) {
            if !path.exists() {
                continue;
            }
            match fs::read_link(path) {
                // Keep links such as `/lib` -> `usr/lib` as links, because programs find their modules by
                // relative paths.
                Ok(target) if target.starts_with("usr") => system_links.push((target, path)),
                _ => system_mounts.push(open_system_path(path)?),
            }
        }
        let granted_mounts = open_all(paths)?;
        let mut device_numbers = Vec::new();
        for &path in devices {
            device_numbers.push((path, fs::metadata(path)?.rdev()));
        }

        // Switch to the empty root, and populate it.
        replace_root()?;
        for (target, path) in &system_links {
            symlink(target, path)?;
        }
        for detached in system_mounts.iter().chain(&granted_mounts) {
            detached.attach()?;
        }
        for (path, device_number) in device_numbers {
            fs::create_dir_all(path.parent().unwrap_or(path))?;
            // Create a private node, so that the permissions of the host's node do not matter.
            mknod(path, SFlag::S_IFCHR, Mode::S_IRUSR | Mode::S_IWUSR, device_number)?;
            chown(path, Some(user), Some(user))?;
        }
        Ok(namespace)
    })
}

/// Clones the mount of a system path, without its submounts if possible. In a user namespace, a mount cannot
/// be cloned without them.
fn open_system_path(path: &Path) -> io::Result<DetachedMount> {
    DetachedMount::open(path, Submounts::Exclude).or_else(|_| DetachedMount::open(path, Submounts::Include))
}

/// Adds `paths` to the namespace of a process.
pub(super) fn extend(namespace: &File, paths: &[PathBuf]) -> io::Result<()> {
    in_private_namespace(|| {
        let mounts = open_all(paths)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        mounts.iter().try_for_each(DetachedMount::attach)
    })
}

/// Unmounts files that were deleted on the host, because the mounts would keep their blocks allocated. System
/// files stay mounted: an outdated `resolv.conf` is better than none.
pub(crate) fn release_deleted(pid: u32) -> io::Result<()> {
    unmount(pid, &|source, mount_point| {
        // The kernel appends this suffix to the source of a mount whose file has been deleted.
        source.ends_with("//deleted") && !SYSTEM_PATHS.contains(&mount_point)
    })
}

/// Unmounts the directory of a volume that was detached. The directory is named after the volume's ID.
pub(crate) fn release_volume(pid: u32, id: &DiskId) -> io::Result<()> {
    unmount(pid, &|_, mount_point| {
        Path::new(mount_point).ends_with(id.as_str())
    })
}

/// Unmounts every mount in the namespace of `pid` for which `predicate(source, mount_point)` returns true.
fn unmount(pid: u32, predicate: &dyn Fn(&str, &str) -> bool) -> io::Result<()> {
    let table = fs::read_to_string(format!("/proc/{pid}/mountinfo"))?;
    let mounts = table.lines().filter_map(parse_mountinfo_line);
    let mounts: Vec<_> = mounts
        .filter(|(source, mount_point)| predicate(source, mount_point))
        .collect();
    if mounts.is_empty() {
        return Ok(());
    }
    let namespace = of_process(pid)?;
    in_private_namespace(|| {
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
        for (_, mount_point) in &mounts {
            umount2(mount_point.as_str(), flags)?;
        }
        Ok(())
    })
}

pub(super) fn of_process(pid: u32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/mnt"))
}

/// Parses a line of `proc_pid_mountinfo(5)`. Returns the source, which is the mounted path within its file
/// system, and the mount point.
fn parse_mountinfo_line(line: &str) -> Option<(&str, String)> {
    let mut fields = line.split(' ').skip(3);
    let source = fields.next()?;
    let mount_point = fields.next()?;
    // The kernel escapes these characters in octal.
    let mount_point = mount_point
        .replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\");
    Some((source, mount_point))
}

fn open_all(paths: &[PathBuf]) -> io::Result<Vec<DetachedMount>> {
    paths
        .iter()
        .map(|path| DetachedMount::open(path, Submounts::Include))
        .collect()
}

/// Switches to an empty root that has only `/proc`.
fn replace_root() -> io::Result<()> {
    // The new root is built here. Any directory that exists will do, since only this namespace sees the
    // mount.
    const STAGING_DIR: &str = "/sys";
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount(
        Some("tmpfs"),
        STAGING_DIR,
        Some("tmpfs"),
        flags,
        Some("mode=755,size=1m"),
    )?;
    chdir(STAGING_DIR)?;
    fs::create_dir("proc")?;
    // Mount a procfs that hides the processes of other users. That fails before Linux 5.8 and in most
    // containers; the host's `/proc` is then bind-mounted instead.
    let private_proc = mount(
        Some("proc"),
        "proc",
        Some("proc"),
        flags,
        Some("hidepid=invisible"),
    );
    if private_proc.is_err() {
        let bind_flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some("/proc"), "proc", NONE, bind_flags, NONE)?;
    }
    // This stacks the old root on top of the new one, from where it is unmounted; see `pivot_root(2)`.
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

/// Runs `work` in a thread with a private copy of the mounts, so that nothing propagates to the host.
fn in_private_namespace<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let enter = || {
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
        umask(Mode::S_IWGRP | Mode::S_IWOTH);
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, enter)?;
        thread
            .join()
            .map_err(|_| io::Error::other("the thread panicked"))?
    })
}

pub(super) fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}
