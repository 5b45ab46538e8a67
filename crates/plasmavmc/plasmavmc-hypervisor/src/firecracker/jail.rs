//! Support for Firecracker's jailer (see Firecracker's `docs/jailer.md`). It runs each machine as its own
//! user, in a chroot that holds only that machine's files.
//!
//! The jail is recreated for every process. Once a guest runs, the owner no longer opens anything in the jail
//! by name: the disk and log are hard links, and the socket is moved out first. A compromised process
//! therefore cannot redirect its owner with a symbolic link.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use hearth_disk::durable;

use super::api::SOCKET;
use super::plan::{DISK, LOG};
use crate::folders::{own_user, remove_folder};
use crate::{Boot, HypervisorError, MachineSpec};

/// The chroot base in the machine's directory. The jailer creates `PROGRAM/ID/root` below it.
const BASE: &str = "jail";

/// The jail of one machine.
#[derive(Debug)]
pub(super) struct Jail<'a> {
    program: &'a Path,
    folder: &'a Path,
    root: PathBuf,
}

impl<'a> Jail<'a> {
    /// `program` is the path of Firecracker with symbolic links resolved, because the jailer resolves them
    /// before it uses the file name.
    pub(super) fn of(program: &'a Path, folder: &'a Path) -> Self {
        let mut root = folder.join(BASE);
        root.extend(program.file_name().into_iter().chain(folder.file_name()));
        root.push("root");
        Self {
            program,
            folder,
            root,
        }
    }

    /// Recreates the jail, and rewrites the paths in `spec` and `boot` to their locations inside it.
    pub(super) fn furnish(&self, spec: &mut MachineSpec, boot: &mut Boot) -> Result<(), HypervisorError> {
        remove_folder(&self.folder.join(BASE))?;
        self.fill(spec, boot)
            .map_err(HypervisorError::io("make", &self.root))
    }

    fn fill(&self, spec: &mut MachineSpec, boot: &mut Boot) -> io::Result<()> {
        let user = Some(own_user(self.folder));
        fs::create_dir_all(&self.root)?;
        File::create(self.folder.join(LOG))?;
        for name in [DISK, LOG] {
            fs::hard_link(self.folder.join(name), self.root.join(name))?;
            chown(self.root.join(name), user, user)?;
        }
        // These files are copied rather than linked, because other machines boot from them too.
        let shared = [
            ("kernel", Some(&mut boot.kernel)),
            ("initrd", boot.initrd.as_mut()),
            ("seed", spec.seed.as_mut()),
        ];
        for (name, path) in shared {
            let Some(path) = path else { continue };
            fs::copy(&path, self.root.join(name))?;
            chown(self.root.join(name), user, user)?;
            *path = name.into();
        }
        Ok(())
    }

    /// Returns the jailer's arguments other than `--id`. Firecracker's own arguments must follow.
    pub(super) fn arguments(&self) -> Vec<OsString> {
        let user = own_user(self.folder).to_string();
        let mut all: Vec<OsString> = ["--uid", &user, "--gid", &user].map(Into::into).into();
        all.extend(["--exec-file".into(), self.program.into()]);
        all.extend([
            "--chroot-base-dir".into(),
            self.folder.join(BASE).into(),
            "--".into(),
        ]);
        all
    }

    /// Returns the path at which Firecracker creates its socket.
    pub(super) fn socket(&self) -> PathBuf {
        self.root.join(SOCKET)
    }

    /// Moves the socket out of the jail into the machine's directory, unless it is already there.
    pub(super) fn take_socket(&self) -> Result<(), HypervisorError> {
        let outside = self.folder.join(SOCKET);
        if outside.exists() {
            return Ok(());
        }
        durable::rename_volatile(&self.socket(), &outside).map_err(HypervisorError::io("make", outside))
    }
}
