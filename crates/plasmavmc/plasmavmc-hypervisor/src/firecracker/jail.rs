//! Support for Firecracker's jailer (see Firecracker's `docs/jailer.md`). It runs each machine as its own
//! user, in a chroot that holds only that machine's files.
//!
//! The jail is recreated for every process. Once a guest runs, the owner no longer opens anything in the jail
//! by name: the disk and log are hard links, and the socket is moved out first. A compromised process
//! therefore cannot redirect its owner with a symbolic link.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use hearth_disk::durable;

use super::api::SOCKET;
use super::plan::{DISK, LOG};
use crate::files::remove_dir_tree;
use crate::machine_user::machine_user_id;
use crate::{DirectBoot, HypervisorError, MachineSpec};

/// The chroot base in the machine's directory. The jailer creates `PROGRAM/ID/root` below it.
const CHROOT_BASE_DIR: &str = "jail";

/// The jail of one machine.
#[derive(Debug)]
pub(super) struct Jail<'a> {
    program: &'a Path,
    machine_dir: &'a Path,
    root: PathBuf,
}

impl<'a> Jail<'a> {
    /// `program` is the path of Firecracker with symbolic links resolved, because the jailer resolves them
    /// before it uses the file name.
    pub(super) fn new(program: &'a Path, machine_dir: &'a Path) -> Self {
        let mut root = machine_dir.join(CHROOT_BASE_DIR);
        // A machine's directory is named after its ID.
        root.extend(program.file_name());
        root.extend(machine_dir.file_name());
        root.push("root");
        Self {
            program,
            machine_dir,
            root,
        }
    }

    /// Recreates the jail, and rewrites the paths in `spec` and `boot` to their locations inside it.
    pub(super) fn prepare(
        &self,
        spec: &mut MachineSpec,
        boot: &mut DirectBoot,
    ) -> Result<(), HypervisorError> {
        remove_dir_tree(&self.machine_dir.join(CHROOT_BASE_DIR))?;
        self.populate(spec, boot)
            .map_err(HypervisorError::io("make", &self.root))
    }

    fn populate(&self, spec: &mut MachineSpec, boot: &mut DirectBoot) -> io::Result<()> {
        // The same number serves as the user ID and the group ID.
        let user = Some(machine_user_id(self.machine_dir));
        fs::create_dir_all(&self.root)?;
        File::create(self.machine_dir.join(LOG))?;
        for name in [DISK, LOG] {
            fs::hard_link(self.machine_dir.join(name), self.root.join(name))?;
            chown(self.root.join(name), user, user)?;
        }
        // The boot files are copied rather than linked, because other machines boot from them too.
        let boot_files = [
            ("kernel", Some(&mut boot.kernel)),
            ("initrd", boot.initrd.as_mut()),
            ("seed", spec.seed.as_mut()),
        ];
        for (name, path) in boot_files {
            let Some(path) = path else { continue };
            fs::copy(&path, self.root.join(name))?;
            chown(self.root.join(name), user, user)?;
            *path = name.into();
        }
        Ok(())
    }

    /// Returns the jailer's arguments other than `--id`. Firecracker's own arguments must follow.
    pub(super) fn arguments(&self) -> Vec<OsString> {
        let user = machine_user_id(self.machine_dir).to_string();
        let mut args: Vec<OsString> = ["--uid", &user, "--gid", &user].map(Into::into).into();
        args.extend(["--exec-file".into(), self.program.into()]);
        args.extend([
            "--chroot-base-dir".into(),
            self.machine_dir.join(CHROOT_BASE_DIR).into(),
            "--".into(),
        ]);
        args
    }

    /// Returns the path at which Firecracker creates its socket.
    pub(super) fn socket(&self) -> PathBuf {
        self.root.join(SOCKET)
    }

    /// Moves the socket out of the jail into the machine's directory, unless it is already there.
    pub(super) fn move_socket_out(&self) -> Result<(), HypervisorError> {
        let destination = self.machine_dir.join(SOCKET);
        if destination.exists() {
            return Ok(());
        }
        durable::rename_volatile(&self.socket(), &destination)
            .map_err(HypervisorError::io("make", destination))
    }
}
