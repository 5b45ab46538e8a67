//! Sets up a QEMU process's profile, cgroup and file access, at startup and while it runs. The *profile* is
//! the set of options that were chosen for the process, such as its CPU model and optional devices.
//!
//! The *intent record* is the file that describes a VM's latest start, and how that run has ended.

use std::path::Path;

use hearth_disk::durable;
use serde_json::{Value, json};

use super::command::Board;
use super::host::{cpu_model, features, query};
use super::machine::KvmMachine;
use super::names::STDERR_FILE;
use super::profile::{GuestProfile, Profile};
use super::sandbox::{self, Access, Cgroups, Grant};
use super::{KvmBackend, address_space};
use crate::files::utf8;
use crate::intent::Intent;
use crate::{
    AcceleratorKind, DiskId, ExitReason, Hypervisor, HypervisorError, Machine, MachineSpec, RunningPlatform,
};

/// The file that keeps QEMU's stderr from its last crash.
const CRASH_LOG: &str = "qemu-crash.log";

/// How many disks each disk counts as in the memory limit, if QEMU was started without small caches for its
/// snapshot layers. Each of up to 48 layers can then have a 32 MiB cache, which QEMU cannot shrink while it
/// runs.
const UNBOUNDED_CACHES_FACTOR: usize = 5;

/// Saves the stderr of a crashed process, which the next process would overwrite.
pub(super) fn save_crash_log(dir: &Path) -> Result<(), HypervisorError> {
    let log = dir.join(STDERR_FILE);
    let crash_log = dir.join(CRASH_LOG);
    if !log.exists() {
        return Ok(());
    }
    let last_exit = Intent::read(dir)?.and_then(|last_intent| last_intent.ended);
    if last_exit == Some(ExitReason::Crashed) {
        durable::rename_volatile(&log, &crash_log).map_err(HypervisorError::io("write", &crash_log))?;
        tracing::warn!(log = %crash_log.display(), "restarting a guest that crashed");
    }
    Ok(())
}

impl KvmBackend {
    /// Chooses the profile for a process that is about to start, adjusts `spec` to the host's limits, and
    /// creates the cgroup.
    pub(super) async fn choose_profile(
        &self,
        spec: &mut MachineSpec,
        dir: &Path,
        board: Board<'_>,
    ) -> Result<Profile, HypervisorError> {
        let host = self.host.for_start(self.accelerator()).await?;
        let guest = match board {
            // An incoming migration must reproduce the source's hardware.
            Board::Pc(Some(source)) => GuestProfile {
                machine_type: Some(source.board.clone()),
                ..source.profile.clone()
            },
            // An ordinary boot.
            Board::Pc(None) => {
                if let Some(bits) = host.address_bits {
                    address_space::fit(spec, bits)?;
                }
                // Keep the machine type of the last start, so that a QEMU upgrade does not change the
                // hardware.
                let pinned_machine_type =
                    Intent::read(dir)?.and_then(|last_intent| last_intent.profile.guest.machine_type);
                GuestProfile::for_boot(spec, pinned_machine_type, &host)?
            }
            Board::Microvm(_) => GuestProfile::for_microvm(spec, &host),
        };
        let mut profile = Profile::new(guest, &host)?;
        if host.has_feature(features::CGROUP) {
            let cgroups = Cgroups::new(&self.host.settings);
            let disks_including_root = 1 + spec.volumes.len();
            profile.cgroup = Some(cgroups.create(dir, spec.vcpus, spec.memory_mib, disks_including_root)?);
        }
        Ok(profile)
    }

    /// Removes the cgroup of a VM whose process never started, or exited while no agent was watching.
    pub(super) async fn remove_cgroup(&self, dir: &Path) {
        Cgroups::new(&self.host.settings).for_vm(dir).remove().await;
    }
}

impl KvmMachine {
    /// Gives the running QEMU access to a host file, and returns the name by which QEMU can open it. Files
    /// named in `blockdev-add` are granted automatically.
    pub(super) fn grant(&self, path: &Path, access: Access) -> Result<String, HypervisorError> {
        self.grant_all(&[Grant::new(path, access)])?;
        utf8(path).map(str::to_owned)
    }

    /// Revokes QEMU's access to a volume that it has closed. Only a confined QEMU has a sandbox.
    pub(super) fn revoke_volume(&self, id: &DiskId) -> Result<(), HypervisorError> {
        if !self.profile().confined {
            return Ok(());
        }
        sandbox::release_volume(self.pid(), id)
            .map_err(HypervisorError::io("shrink the sandbox of", self.dir()))
    }

    fn grant_all(&self, grants: &[Grant]) -> Result<(), HypervisorError> {
        sandbox::grant_running(self.dir(), self.profile(), self.pid(), grants)
    }

    /// Adjusts the monitor command `name` before it is sent. Disks that are added at run time thereby get the
    /// same tuning and file grants as those on the command line.
    pub(super) fn prepare_command(&self, name: &str, arguments: &mut Value) -> Result<(), HypervisorError> {
        match name {
            "device_add" => self.profile().tune_device(arguments),
            "blockdev-add" => {
                self.profile().tune_blockdev(arguments);
                self.grant_all(&Grant::for_blockdev(arguments))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Adjusts the guest's cgroup limits to the given size and its open disks. Call it before the guest
    /// grows.
    pub(super) async fn set_limits(&mut self, vcpus: u32, memory_mib: u64) -> Result<(), HypervisorError> {
        // The memory limit has an allowance for the caches of each disk.
        let mut disk_count = self.query_volumes().await?.nodes.len();
        if self.has_root_overlay() {
            disk_count += 1;
        }
        if !self.profile().bounded_caches {
            disk_count *= UNBOUNDED_CACHES_FACTOR;
        }
        if let Some(cgroup) = &self.profile().cgroup {
            cgroup.set_limits(vcpus, memory_mib, disk_count)?;
        }
        Ok(())
    }

    /// Like [`Self::set_limits`], but for the guest's current size.
    pub(super) async fn refresh_limits(&mut self) -> Result<(), HypervisorError> {
        let size = self.topology().await?.size();
        self.set_limits(size.vcpus, size.memory_mib).await
    }

    /// Queries the platform from QEMU, because the intent record of a guest started by an older build lacks
    /// the details. Returns `None` for a microvm.
    pub(super) async fn query_platform(&mut self) -> Result<Option<RunningPlatform>, HypervisorError> {
        // The reply is a class name such as `pc-q35-7.2-machine`.
        let class = self
            .qmp_command("qom-get", json!({ "path": "/machine", "property": "type" }))
            .await?;
        let machine_type = class.as_str().unwrap_or_default().trim_end_matches("-machine");
        if !query::is_pc_machine_type(machine_type) {
            return Ok(None);
        }
        let version = self.qmp_command("query-version", json!({})).await?;
        let is_kvm = self.info().accelerator == AcceleratorKind::Kvm.as_str();
        let mut cpu_vendor = None;
        let mut address_bits = None;
        if is_kvm {
            let cpus = self.qmp_command("query-cpus-fast", json!({})).await?;
            let vendor = self
                .qmp_command("qom-get", query::cpu_property(&cpus, "vendor"))
                .await?;
            cpu_vendor = vendor.as_str().map(str::to_owned);
            let bits = self
                .qmp_command("qom-get", query::cpu_property(&cpus, "phys-bits"))
                .await?;
            address_bits = Some(query::address_bits(bits)?);
        }
        let model = self.profile().guest.cpu_model.as_deref();
        Ok(Some(RunningPlatform {
            cpu_model: model.unwrap_or(cpu_model::HOST).to_owned(),
            machine_type: machine_type.to_owned(),
            qemu_version: query::version_text(&version),
            confined: self.profile().confined,
            cpu_vendor,
            address_bits,
            hyper_v: is_kvm && self.spec().hardware.windows && !self.profile().guest.no_hyper_v,
        }))
    }
}
