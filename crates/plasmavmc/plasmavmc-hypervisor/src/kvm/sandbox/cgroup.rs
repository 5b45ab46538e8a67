//! One cgroup v2 per guest, with CPU, memory, I/O and task limits.
//!
//! The guests' cgroups form a separate tree instead of being nested in the agent's cgroup. Guests outlive the
//! agent, and systemd cannot restart a service whose cgroup has controllers enabled for children that are
//! still populated.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::stat::{major, minor};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

use crate::HypervisorError;
use crate::kvm::host::features::CGROUP;
use crate::kvm::layers::DISK_CACHES_MIB;
use crate::kvm::settings::Settings;
use crate::machine_user::stable_hash;

const CONTROLLERS: [&str; 4] = ["cpu", "memory", "io", "pids"];
const CPU_PERIOD_US: u64 = 100_000;
/// Fixed memory allowance for QEMU itself, its translation cache and helper processes.
const OVERHEAD_MIB: u64 = 512;
/// The allowance for page tables and bitmaps is the guest's memory size divided by this number.
const OVERHEAD_DIVISOR: u64 = 32;
/// Threads allowed in addition to the vCPU threads, for QEMU's worker pools and those of librbd for each
/// volume.
const EXTRA_TASKS: u32 = 2048;
const REMOVE_ATTEMPTS: u32 = 50;
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The parent of the guests' cgroups.
#[derive(Debug)]
pub(crate) struct Cgroups<'a> {
    settings: &'a Settings,
}

impl<'a> Cgroups<'a> {
    pub(crate) const fn new(settings: &'a Settings) -> Self {
        Self { settings }
    }

    /// Returns whether guests get cgroups, which are then ready for use.
    pub(crate) fn try_enable(&self, vms_dir: &Path) -> bool {
        let is_disabled = self.settings.disable.iter().any(|name| name == CGROUP);
        !is_disabled && self.enable(vms_dir).is_ok()
    }

    /// Creates the parent cgroup and enables its controllers. The error explains why that is impossible.
    ///
    /// `vms_dir` holds the VMs' directories. It is only used to warn if the disk limits cannot take effect.
    pub(crate) fn enable(&self, vms_dir: &Path) -> Result<(), String> {
        let parent = &self.settings.cgroup;
        let grandparent = parent.parent().unwrap_or(parent);
        if !statfs(grandparent).is_ok_and(|stat| stat.filesystem_type() == CGROUP2_SUPER_MAGIC) {
            return Err(format!(
                "`{}` is not a cgroup v2 directory",
                grandparent.display()
            ));
        }
        let available = fs::read_to_string(grandparent.join("cgroup.controllers")).unwrap_or_default();
        let is_available = |name: &str| available.split_whitespace().any(|controller| controller == name);
        if let Some(name) = CONTROLLERS.into_iter().find(|name| !is_available(name)) {
            return Err(format!(
                "`{}` does not have the controller `{name}`",
                grandparent.display()
            ));
        }

        // A cgroup has only the controllers that its parent enables for its children, so enable them on both
        // levels above the guests.
        let controllers = CONTROLLERS.map(|name| format!("+{name}")).join(" ");
        let enable_for_children =
            |group: &Path| fs::write(group.join("cgroup.subtree_control"), &controllers);
        let result = enable_for_children(grandparent)
            .and_then(|()| fs::create_dir_all(parent))
            .and_then(|()| enable_for_children(parent));
        result.map_err(|error| format!("cannot set up `{}`: {error}", parent.display()))?;
        if self.io_limits().is_some() && disk_of(vms_dir).is_none() {
            tracing::warn!("the disk limits have no effect: the data directory is not on a block device");
        }
        Ok(())
    }

    /// Returns the cgroup of the VM in `vm_dir`. The name includes a hash of the path, so that agents on the
    /// same host do not collide.
    pub(crate) fn for_vm(&self, vm_dir: &Path) -> Cgroup {
        let id = vm_dir.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{id}-{:08x}", stable_hash(vm_dir.as_os_str()));
        Cgroup(self.settings.cgroup.join(name))
    }

    /// Creates the cgroup of the VM in `vm_dir`.
    pub(crate) fn create(
        &self,
        vm_dir: &Path,
        vcpus: u32,
        memory_mib: u64,
        disks: usize,
    ) -> Result<Cgroup, HypervisorError> {
        let group = self.for_vm(vm_dir);
        fs::create_dir_all(&group.0).map_err(HypervisorError::io("make", &group.0))?;
        group.set_limits(vcpus, memory_mib, disks)?;
        if let (Some(limits), Some(disk)) = (self.io_limits(), disk_of(vm_dir)) {
            group.write("io.max", &format!("{disk} {limits}"))?;
        }
        Ok(group)
    }

    /// Returns the configured disk limits in the syntax of `io.max`, or `None` if there are none.
    fn io_limits(&self) -> Option<String> {
        let mut limits = Vec::new();
        if let Some(limit) = self.settings.disk_bytes_per_second {
            limits.push(format!("rbps={limit} wbps={limit}"));
        }
        if let Some(limit) = self.settings.disk_iops {
            limits.push(format!("riops={limit} wiops={limit}"));
        }
        if limits.is_empty() {
            None
        } else {
            Some(limits.join(" "))
        }
    }
}

/// The cgroup of one guest, identified by its directory.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    /// Sets the CPU, memory and task limits. The CPU quota is one CPU more than the guest has, for I/O and
    /// emulation. Under contention, guests share CPU time in proportion to their vCPUs.
    pub(crate) fn set_limits(
        &self,
        vcpus: u32,
        memory_mib: u64,
        disks: usize,
    ) -> Result<(), HypervisorError> {
        let quota_us = (u64::from(vcpus) + 1) * CPU_PERIOD_US;
        self.write("cpu.max", &format!("{quota_us} {CPU_PERIOD_US}"))?;
        // The kernel's default weight is 100, and its range is 1 to 10 000.
        self.write("cpu.weight", &(vcpus * 100).clamp(1, 10_000).to_string())?;
        let limit_mib =
            memory_mib + memory_mib / OVERHEAD_DIVISOR + OVERHEAD_MIB + disks as u64 * DISK_CACHES_MIB;
        self.write("memory.max", &(limit_mib << 20).to_string())?;
        self.write("pids.max", &(vcpus + EXTRA_TASKS).to_string())
    }

    fn write(&self, name: &str, value: &str) -> Result<(), HypervisorError> {
        let path = self.0.join(name);
        fs::write(&path, value).map_err(HypervisorError::io("write", path))
    }

    /// Opens `cgroup.procs`. A process joins the cgroup by writing `0` to this file.
    pub(super) fn open_procs(&self) -> io::Result<File> {
        File::options().write(true).open(self.0.join("cgroup.procs"))
    }

    /// Kills any remaining helper processes of the guest and removes the cgroup, if it exists.
    pub(crate) async fn remove(&self) {
        if !self.0.exists() {
            return;
        }
        // Linux before 5.14 has no such file.
        let _ = fs::write(self.0.join("cgroup.kill"), "1");
        for _ in 0..REMOVE_ATTEMPTS {
            if fs::remove_dir(&self.0).is_ok() {
                return;
            }
            tokio::time::sleep(REMOVE_RETRY_INTERVAL).await;
        }
        tracing::warn!(cgroup = %self.0.display(), "cannot remove the cgroup of a guest");
    }
}

/// Returns `MAJOR:MINOR` of the whole disk that holds `path`, because `io.max` does not accept partitions.
fn disk_of(path: &Path) -> Option<String> {
    let number = fs::metadata(path).ok()?.dev();
    let device = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
    let file = if device.join("partition").exists() {
        // In sysfs, a partition's directory is inside that of its disk.
        "../dev"
    } else {
        "dev"
    };
    Some(fs::read_to_string(device.join(file)).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    #[test]
    fn a_plain_directory_is_rejected_as_a_cgroup() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings {
            cgroup: dir.path().join("hearth"),
            ..Settings::default()
        };
        let reason = Cgroups::new(&settings).enable(dir.path()).unwrap_err();
        assert!(reason.contains("is not a cgroup v2 directory"), "{reason}");
        assert!(!settings.cgroup.exists());
    }

    #[tokio::test]
    async fn the_kernel_accepts_the_limits_and_the_cgroup_is_removed_with_its_processes() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings {
            cgroup: format!("/sys/fs/cgroup/hearth-test-{}", std::process::id()).into(),
            disk_bytes_per_second: NonZeroU64::new(1 << 20),
            disk_iops: NonZeroU64::new(50),
            ..Settings::default()
        };
        let cgroups = Cgroups::new(&settings);
        if let Err(reason) = cgroups.enable(dir.path()) {
            // Without access to cgroups on this host, rerun the test inside a VM.
            assert!(!test_env::is_in_guest(), "{reason}");
            let test = "kvm::sandbox::cgroup::tests::the_kernel_accepts_the_limits_and_the_cgroup_is_removed_with_its_processes";
            if let Some(console) = test_env::run_in_guest(test) {
                // The first text comes from the `println!` below, and shows that a disk limit was in effect.
                assert!(
                    console.contains("riops=50") && console.contains("ok. 1 passed"),
                    "{console}"
                );
            }
            return;
        }

        // Start a process in a new cgroup.
        let vcpus = 2;
        let memory_mib = 1024;
        let disks = 2;
        let group = cgroups.create(dir.path(), vcpus, memory_mib, disks).unwrap();
        let mut command = tokio::process::Command::new("sleep");
        command.arg("600").kill_on_drop(true);
        super::super::pre_exec::PreExecHook::new(Some(&group))
            .unwrap()
            .install(&mut command);
        let mut child = command.spawn().unwrap();

        // Read the cgroup's files and clean up before asserting, so that a failure leaves no cgroup behind.
        let read = |name: &str| fs::read_to_string(group.0.join(name)).unwrap().trim().to_owned();
        let actual = ["cgroup.procs", "cpu.max", "memory.max", "io.max"].map(read);
        let pid = child.id().unwrap();
        group.remove().await;
        fs::remove_dir(&settings.cgroup).unwrap();

        // There is no I/O limit unless the directory is on a block device.
        let io_max =
            disk_of(dir.path()).map(|disk| format!("{disk} rbps=1048576 wbps=1048576 riops=50 wiops=50"));
        println!("{actual:?}");
        assert_eq!(
            actual,
            [
                pid.to_string(),
                // Three CPUs: one more than the guest has.
                "300000 100000".into(),
                // In MiB: 1024 for the guest, 32 + 512 of overhead, and 340 for each disk's caches.
                (2248_u64 << 20).to_string(),
                io_max.unwrap_or_default()
            ]
        );
        // Removing the cgroup has killed the process.
        assert!(!child.wait().await.unwrap().success());
    }
}
