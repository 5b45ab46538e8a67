//! Firecracker's jailer (its `docs/jailer.md`): a root folder that holds only the machine's own files, and a user of its own.
//!
//! The jail is made anew for every process. Once a guest runs, nothing in it is opened by name any more: disk and log are hard links,
//! and the socket is moved out first. So a process that was taken over cannot lead its owner elsewhere by a symbolic link.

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

/// In the machine's folder; the jailer makes `PROGRAM/ID/root` below it.
const BASE: &str = "jail";

/// The jail of one machine.
#[derive(Debug)]
pub(super) struct Jail<'a> {
    program: &'a Path,
    folder: &'a Path,
    root: PathBuf,
}

impl<'a> Jail<'a> {
    /// `program` is Firecracker, without symbolic links: the jailer resolves them before it takes the name.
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

    /// Makes it, and changes the paths in `spec` and `boot` to those inside.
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
        // Copies: other machines start from the same files.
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

    /// What the jailer is told beside the id; Firecracker's own arguments follow.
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

    /// Where Firecracker makes its socket.
    pub(super) fn socket(&self) -> PathBuf {
        self.root.join(SOCKET)
    }

    /// Moves the socket into the machine's folder, unless that has been done.
    pub(super) fn take_socket(&self) -> Result<(), HypervisorError> {
        let outside = self.folder.join(SOCKET);
        if outside.exists() {
            return Ok(());
        }
        durable::rename_volatile(&self.socket(), &outside).map_err(HypervisorError::io("make", outside))
    }
}
