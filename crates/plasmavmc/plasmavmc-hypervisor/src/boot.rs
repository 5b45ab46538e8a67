//! Direct kernel boot, for machines that have no firmware to load a kernel from the disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{HypervisorError, MachineSpec};

/// The kernel that all guests of a backend boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DirectBoot {
    /// The kernel image: an ELF `vmlinux`, or a bzImage if the hypervisor supports it.
    pub kernel: PathBuf,
    /// The initial RAM disk, if the kernel needs one.
    #[serde(default)]
    pub initrd: Option<PathBuf>,
    /// The kernel command line. It must name the root file system and the console `ttyS0`.
    #[serde(rename = "boot_args", default = "default_args")]
    pub args: String,
}

fn default_args() -> String {
    "console=ttyS0 panic=1 root=/dev/vda rw".to_owned()
}

impl DirectBoot {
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

/// Checks that a configured file has an absolute path and can be opened, so that a misconfigured node fails
/// at startup rather than when it first starts a guest.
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
