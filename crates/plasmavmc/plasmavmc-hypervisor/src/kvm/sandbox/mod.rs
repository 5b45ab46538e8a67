//! Starts the processes of a VM and gives them access to host files.

mod grant;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;

use crate::HypervisorError;
pub(crate) use grant::{Access, Grant};

/// Where the processes of one VM run.
#[derive(Debug)]
pub(crate) struct Sandbox {
    folder: PathBuf,
}

impl Sandbox {
    /// Prepares the directory of a VM that has no process.
    pub(crate) fn prepare(folder: &Path) -> Result<Self, HypervisorError> {
        let folder = folder
            .canonicalize()
            .map_err(HypervisorError::io("resolve", folder))?;
        Ok(Self { folder })
    }

    /// A command that runs `program` as the VM's user, detached, in the VM's socket directory. Its standard error goes to `log`.
    pub(crate) fn command(
        &self,
        program: &str,
        args: &[String],
        grants: &[Grant],
        log: &Path,
    ) -> Result<Command, HypervisorError> {
        create_missing(grants)?;
        let stderr = File::create(log).map_err(HypervisorError::io("make", log))?;
        let mut command = Command::new("setsid");
        command.arg(program).args(args).current_dir(&self.folder);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
        Ok(command)
    }
}

pub(super) fn create_missing(grants: &[Grant]) -> Result<(), HypervisorError> {
    for Grant { path, access } in grants {
        let created: io::Result<()> = match access {
            Access::Read | Access::Write => Ok(()),
            Access::Create => File::options().create(true).append(true).open(path).map(drop),
            Access::Directory => fs::create_dir_all(path),
        };
        created.map_err(HypervisorError::io("make", path))?;
    }
    Ok(())
}

impl super::machine::KvmMachine {
    /// Gives the running QEMU access to a host file and returns the name by which QEMU opens it. The files of `blockdev-add`
    /// need no call.
    pub(super) fn grant(&self, path: &Path, access: Access) -> Result<String, HypervisorError> {
        create_missing(&[Grant::new(&self.folder().join(path), access)])?;
        super::command::utf8(path).map(str::to_owned)
    }
}
