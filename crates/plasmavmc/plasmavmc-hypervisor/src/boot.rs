//! Direct kernel boot, for machines without a firmware that could find a kernel on the disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{HypervisorError, MachineSpec};

/// The kernel of all guests of a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Boot {
    /// The kernel: an ELF `vmlinux`, or a bzImage where the hypervisor takes one.
    pub kernel: PathBuf,
    /// Its initial file system, if it needs one.
    #[serde(default)]
    pub initrd: Option<PathBuf>,
    /// Its command line. Must name the root file system and the console `ttyS0`.
    #[serde(rename = "boot_args", default = "default_args")]
    pub args: String,
}

fn default_args() -> String {
    "console=ttyS0 panic=1 root=/dev/vda rw".to_owned()
}

impl Boot {
    pub(crate) fn check(&self, hypervisor: &str) -> Result<(), HypervisorError> {
        let mut files = std::iter::once(&self.kernel).chain(&self.initrd);
        files.try_for_each(|file| check_file(file, hypervisor))
    }

    pub(crate) fn command_line(&self, spec: &MachineSpec) -> String {
        match spec.seed_source() {
            Some(source) => format!("{} {source}", self.args),
            None => self.args.clone(),
        }
    }
}

/// A file of the settings must be there now: a node that cannot start a guest says so at its own start.
pub(crate) fn check_file(file: &Path, hypervisor: &str) -> Result<(), HypervisorError> {
    if !file.is_absolute() {
        return Err(HypervisorError::Invalid(format!(
            "path `{}` of hypervisor `{hypervisor}` is not absolute",
            file.display()
        )));
    }
    File::open(file)
        .map(drop)
        .map_err(HypervisorError::io("open", file))
}
