//! Support for Firecracker's jailer (see Firecracker's `docs/jailer.md`). It runs each machine as its own
//! user, in a chroot that holds only that machine's files.
//!
//! The jail is recreated for every process. Once a guest runs, the owner no longer opens anything in the jail
//! by name: the disk and log are hard links, and the sockets are moved out first. A compromised process
//! therefore cannot redirect its owner with a symbolic link.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use hearth_disk::durable;

use super::plan::{DISK, LOG};
use crate::files::remove_dir_tree;
use crate::machine_user::machine_user_id;
use crate::microvm::EXCHANGE_FILE;
use crate::{DirectBoot, HypervisorError, MachineSpec, NetBackend, tap};

/// The chroot base in the machine's directory. The jailer creates `PROGRAM/ID/root` below it.
const CHROOT_BASE_DIR: &str = "jail";
const READ_ONLY_FOR_ALL: u32 = 0o444;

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
        self.remove()?;
        self.populate(spec, boot)
            .map_err(HypervisorError::io("make", &self.root))?;
        // Firecracker opens the tap by its name, after it has lost its privileges.
        if let Some(NetBackend::Tap { ifname }) = spec.nic.as_ref().map(|nic| &nic.backend) {
            let result = tap::set_owner(ifname, machine_user_id(self.machine_dir));
            result.map_err(HypervisorError::io("set the owner of the tap", ifname))?;
        }
        Ok(())
    }

    pub(super) fn remove(&self) -> Result<(), HypervisorError> {
        remove_dir_tree(&self.machine_dir.join(CHROOT_BASE_DIR))
    }

    fn populate(&self, spec: &mut MachineSpec, boot: &mut DirectBoot) -> io::Result<()> {
        // The same number serves as the user ID and the group ID.
        let user = Some(machine_user_id(self.machine_dir));
        fs::create_dir_all(&self.root)?;
        File::create(self.machine_dir.join(LOG))?;
        let exchange = spec.microvm.container.as_ref().map(|_| EXCHANGE_FILE);
        for name in [DISK, LOG].into_iter().chain(exchange) {
            fs::hard_link(self.machine_dir.join(name), self.root.join(name))?;
            chown(self.root.join(name), user, user)?;
        }
        if let Some(seed) = &mut spec.seed {
            self.copy_in(seed, "seed")?;
        }
        let shared_files = [
            ("kernel", Some(&mut boot.kernel)),
            ("initrd", boot.initrd.as_mut()),
            (
                "image",
                spec.microvm
                    .container
                    .as_mut()
                    .map(|container| &mut container.image),
            ),
        ];
        for (name, path) in shared_files {
            if let Some(path) = path {
                self.share(path, name)?;
            }
        }
        Ok(())
    }

    /// Gives the machine its own copy of a file, and changes `path` to the copy's.
    fn copy_in(&self, path: &mut PathBuf, name: &str) -> io::Result<()> {
        let user = Some(machine_user_id(self.machine_dir));
        fs::copy(&path, self.root.join(name))?;
        chown(self.root.join(name), user, user)?;
        *path = name.into();
        Ok(())
    }

    /// Links a file that other machines use too, so that the machine can read but not change it.
    fn share(&self, path: &mut PathBuf, name: &str) -> io::Result<()> {
        let source = path.canonicalize()?;
        // The agent's own files lie in its private data directory. An operator's kernel keeps its permissions.
        let data_dir = self.machine_dir.ancestors().nth(2);
        if data_dir.is_some_and(|data_dir| source.starts_with(data_dir)) {
            fs::set_permissions(&source, Permissions::from_mode(READ_ONLY_FOR_ALL))?;
        }
        let can_only_read = source.metadata()?.mode() & 0o006 == 0o004;
        // A link fails across file systems.
        if !can_only_read || fs::hard_link(&source, self.root.join(name)).is_err() {
            return self.copy_in(path, name);
        }
        *path = name.into();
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

    /// Returns Firecracker's working directory.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Moves a socket out of the jail into the machine's directory, unless it is already there.
    pub(super) fn move_socket_out(&self, name: &str) -> Result<(), HypervisorError> {
        let destination = self.machine_dir.join(name);
        if destination.exists() {
            return Ok(());
        }
        durable::rename_volatile(&self.root.join(name), &destination)
            .map_err(HypervisorError::io("make", destination))
    }
}
