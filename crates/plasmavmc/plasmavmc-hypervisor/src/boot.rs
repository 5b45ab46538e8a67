//! Direct kernel boot, for machines that have no firmware to load a kernel from the disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{HypervisorError, MachineSpec};

/// A kernel that a machine boots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectBoot {
    /// An ELF `vmlinux` or a bzImage.
    pub kernel: PathBuf,
    /// The initial RAM disk, if the kernel needs one.
    pub initrd: Option<PathBuf>,
    /// The kernel command line. It must name the root file system and the console `ttyS0`.
    pub args: String,
}

/// The table `[agent.hypervisors.microvm]`: the kernel for VMs that have no kernel image.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MicrovmSettings {
    kernel: Option<PathBuf>,
    initrd: Option<PathBuf>,
    #[serde(default = "default_args")]
    boot_args: String,
}

impl MicrovmSettings {
    pub(crate) fn node_kernel(self) -> Result<Option<DirectBoot>, HypervisorError> {
        DirectBoot::from_settings(self.kernel, self.initrd, self.boot_args)
    }
}

fn default_args() -> String {
    "console=ttyS0 panic=1 root=/dev/vda rw".to_owned()
}

impl DirectBoot {
    pub(crate) fn from_settings(
        kernel: Option<PathBuf>,
        initrd: Option<PathBuf>,
        args: String,
    ) -> Result<Option<Self>, HypervisorError> {
        if kernel.is_none() && initrd.is_some() {
            return Err(HypervisorError::Invalid(
                "the setting `initrd` needs `kernel`".to_owned(),
            ));
        }
        Ok(kernel.map(|kernel| Self { kernel, initrd, args }))
    }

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
