//! The files that microVMs boot from, unpacked once for all of a backend's machines.
//!
//! An entry is a directory with a kernel image's members, and with the files that are derived from them on demand.
//! A hypervisor reads these only while it starts. The cache is therefore not durable, and each agent begins with an
//! empty one.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use hearth_disk::durable;
use plasmavmc_image::kernel::{self, CMDLINE, INITRD, KERNEL};

use super::initrd::{self, INIT_NAME};
use crate::{DirectBoot, HypervisorError, MachineSpec};

const ELF_KERNEL: &str = "vmlinux";
const CONTAINER_INITRD: &str = "initrd-with-init";
/// A link to the file that an entry was made from. The entry is removed once that file is gone.
const SOURCE_LINK: &str = "source";
/// The console's log shows how a guest has ended, and a panic must end it.
const REQUIRED_ARGS: &str = "console=ttyS0 panic=1";

/// The kernels that a hypervisor can load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KernelFormat {
    Any,
    Elf,
}

#[derive(Debug)]
pub(crate) struct KernelCache {
    dir: PathBuf,
    hypervisor: &'static str,
    format: KernelFormat,
    /// The arguments that suit the hypervisor's devices. Those of a kernel image follow, and override them.
    hypervisor_args: &'static str,
    /// The kernel for VMs that have no kernel image.
    node_kernel: Option<DirectBoot>,
    /// Set once the entries of the previous agent are gone.
    cleared: OnceLock<()>,
    /// Held while a file is written. A start whose files exist does not wait for it.
    write_lock: Mutex<()>,
}

impl KernelCache {
    /// `machines_dir` is the backend's directory, beside which the cache is kept.
    pub(crate) fn new(
        machines_dir: &Path,
        hypervisor: &'static str,
        format: KernelFormat,
        hypervisor_args: &'static str,
        node_kernel: Option<DirectBoot>,
    ) -> Result<Arc<Self>, HypervisorError> {
        if let Some(boot) = &node_kernel {
            boot.check(hypervisor)?;
        }
        Ok(Arc::new(Self {
            dir: machines_dir.with_extension("kernels"),
            hypervisor,
            format,
            hypervisor_args,
            node_kernel,
            cleared: OnceLock::new(),
            write_lock: Mutex::default(),
        }))
    }

    pub(crate) const fn has_node_kernel(&self) -> bool {
        self.node_kernel.is_some()
    }

    /// Returns the kernel, initrd and arguments with which `spec` boots.
    pub(crate) async fn boot_for(
        self: &Arc<Self>,
        spec: &MachineSpec,
    ) -> Result<DirectBoot, HypervisorError> {
        let unsupported = |operation: &str| HypervisorError::Unsupported {
            hypervisor: self.hypervisor,
            operation: operation.to_owned(),
        };
        let is_container = spec.microvm.container.is_some();
        if is_container && !initrd::has_init() {
            return Err(unsupported(
                "run containers, because this build has no `hearth-init`",
            ));
        }
        let cache = self.clone();
        let (source, task) = match (spec.microvm.kernel_image.clone(), self.node_kernel.clone()) {
            (Some(image), _) => (
                image.clone(),
                tokio::task::spawn_blocking(move || cache.unpack_image(&image, is_container)),
            ),
            (None, Some(boot)) if !is_container => (
                boot.kernel.clone(),
                tokio::task::spawn_blocking(move || cache.unpack_node_kernel(boot)),
            ),
            (None, _) => {
                return Err(unsupported(
                    "boot without a kernel; create the VM with `--kernel`",
                ));
            }
        };
        let result = task.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        result.map_err(HypervisorError::io("unpack the kernel", source))
    }

    fn unpack_image(&self, image: &Path, is_container: bool) -> io::Result<DirectBoot> {
        let entry = self.entry(image, image.file_name().unwrap_or_default(), |dir| {
            kernel::extract(image, dir)
        })?;
        let mut boot = DirectBoot {
            kernel: self.loadable_kernel(&entry.join(KERNEL), &entry)?,
            initrd: Some(entry.join(INITRD)).filter(|initrd| initrd.exists()),
            args: format!("{REQUIRED_ARGS} {}", self.hypervisor_args),
        };
        if is_container {
            let with_init = entry.join(CONTAINER_INITRD);
            self.write_once(&with_init, |part| {
                let mut bytes = boot
                    .initrd
                    .as_ref()
                    .map(fs::read)
                    .transpose()?
                    .unwrap_or_default();
                initrd::append_init(&mut bytes);
                fs::write(part, bytes)
            })?;
            boot.initrd = Some(with_init);
            boot.args += &format!(" rdinit=/{INIT_NAME}");
        }
        boot.args += &format!(" {}", fs::read_to_string(entry.join(CMDLINE))?.trim());
        Ok(boot)
    }

    fn unpack_node_kernel(&self, mut boot: DirectBoot) -> io::Result<DirectBoot> {
        if self.needs_unpacking(&boot.kernel)? {
            // The operator may replace the file while the agent runs.
            let file = boot.kernel.metadata()?;
            let name = format!("node-{}-{}-{}", file.ino(), file.mtime(), file.len());
            let entry = self.entry(&boot.kernel, name.as_ref(), |_| Ok(()))?;
            boot.kernel = self.loadable_kernel(&boot.kernel, &entry)?;
        }
        Ok(boot)
    }

    fn needs_unpacking(&self, kernel: &Path) -> io::Result<bool> {
        Ok(self.format == KernelFormat::Elf && kernel::is_bzimage(kernel)?)
    }

    fn loadable_kernel(&self, kernel: &Path, entry: &Path) -> io::Result<PathBuf> {
        if !self.needs_unpacking(kernel)? {
            return Ok(kernel.to_owned());
        }
        let elf = entry.join(ELF_KERNEL);
        self.write_once(&elf, |part| fs::write(part, kernel::unpack_bzimage(kernel)?))?;
        Ok(elf)
    }

    /// Returns the directory `name`, which `fill` has filled from `source`.
    fn entry(
        &self,
        source: &Path,
        name: &std::ffi::OsStr,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        self.cleared.get_or_init(|| drop(fs::remove_dir_all(&self.dir)));
        let entry = self.dir.join(name);
        self.write_once(&entry, |part| {
            durable::create_dir_all(&self.dir, durable::PRIVATE_DIR_MODE)?;
            for other in fs::read_dir(&self.dir)?.flatten() {
                if !other.path().join(SOURCE_LINK).exists() {
                    fs::remove_dir_all(other.path())?;
                }
            }
            fs::create_dir(part)?;
            symlink(source, part.join(SOURCE_LINK))?;
            fill(part)
        })?;
        Ok(entry)
    }

    /// Unless `path` exists, lets `write` create it under another name.
    fn write_once(&self, path: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        if path.exists() {
            return Ok(());
        }
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        if path.exists() {
            return Ok(());
        }
        let part = path.with_extension("part");
        let result = write(&part).and_then(|()| durable::rename_volatile(&part, path));
        if result.is_err() {
            let _ = fs::remove_file(&part).or_else(|_| fs::remove_dir_all(&part));
        }
        result
    }
}
