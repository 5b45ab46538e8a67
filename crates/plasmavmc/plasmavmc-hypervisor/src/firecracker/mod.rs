//! The Firecracker backend, controlled through Firecracker's API socket.
//!
//! Each machine has one directory. It holds the intent record, the disk (a raw file, the only format that
//! Firecracker supports), the API socket, the console's log and input pipe, and Firecracker's own log. As
//! with QEMU, the process is detached from its owner.
//!
//! The backend has no user-mode network, hot-plug, graphical console or migration. Its capabilities say so,
//! and such requests fail with an explanation. A reboot from inside the guest ends the process. The disk of a VM
//! that is not a container is a full, sparse copy of its image.
//!
//! As under QEMU, guests get metadata from the agent's metadata service and the seed drive. Firecracker's own
//! metadata service stays disabled, because it would intercept those requests.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.
//! The *intent record* is the file that describes a VM's latest start and identifies its process.

mod api;
mod console;
mod disk;
mod ending;
mod jail;
mod launch;
mod machine;
pub mod plan;
mod probe;
pub mod toy_kernel;
mod volumes;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::boot::check_file;
use crate::intent::Intent;
use crate::kvm::Settings as Limits;
use crate::machine_dirs::{MachineDirs, MachineLookup};
use crate::microvm::{Availability, KernelCache, KernelFormat};
use crate::{
    Accelerator, AcceleratorKind, AdoptOutcome, Capabilities, DirectBoot, Hypervisor, HypervisorError,
    Inventory, Machine, MachineId, MachineSpec, RunState, host_boot_id, process,
};
use launch::Launcher;
use machine::FirecrackerMachine;

pub use api::Request;

const NAME: &str = "firecracker";
const DEFAULT_ARGS: &str = "console=ttyS0 reboot=k panic=1 root=/dev/vda rw";
/// Firecracker has no PCI bus, and of a keyboard controller only the reset line and three keys.
const DEVICE_ARGS: &str = "reboot=k pci=off i8042.noaux i8042.nomux i8042.dumbkbd";

/// The operator's settings for Firecracker on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The path of the Firecracker binary.
    pub program: PathBuf,
    /// The path of the jailer, which requires root. Defaults to the file `jailer` next to `program`, if that
    /// exists and the agent runs as root.
    #[serde(default)]
    pub jailer: Option<PathBuf>,
    /// The kernel for VMs that have no kernel image.
    #[serde(default)]
    pub kernel: Option<PathBuf>,
    /// The initial RAM disk, if the kernel needs one.
    #[serde(default)]
    pub initrd: Option<PathBuf>,
    /// The kernel command line.
    #[serde(default = "default_args")]
    pub boot_args: String,
}

fn default_args() -> String {
    DEFAULT_ARGS.to_owned()
}

impl Settings {
    /// Validates the settings, looks for the default jailer, and canonicalizes `program`.
    fn resolve(mut self) -> Result<Self, HypervisorError> {
        check_file(&self.program, NAME)?;
        let is_root = nix::unistd::geteuid().is_root();
        match &self.jailer {
            Some(jailer) if is_root => check_file(jailer, NAME)?,
            Some(_) => {
                return Err(HypervisorError::Invalid(
                    "`jailer` requires the agent to run as root".to_owned(),
                ));
            }
            None => {
                let default_jailer = self.program.with_file_name("jailer");
                if is_root && default_jailer.is_file() {
                    self.jailer = Some(default_jailer);
                }
            }
        }
        if self.jailer.is_none() {
            tracing::warn!("Firecracker runs without its jailer, as the agent's user");
        }
        self.program = self
            .program
            .canonicalize()
            .map_err(HypervisorError::io("resolve", &self.program))?;
        Ok(self)
    }
}

/// The Firecracker backend.
#[derive(Debug)]
pub struct FirecrackerBackend {
    launcher: Arc<Launcher>,
    machine_dirs: MachineDirs,
    accelerator: Accelerator,
    availability: Availability,
    /// The backend whose accelerator shows whether Linux boots under this host's KVM.
    kvm_witness: Option<Arc<dyn Hypervisor>>,
}

impl FirecrackerBackend {
    /// Creates a backend that keeps its machine directories under `root`. If `root` is missing, it is created
    /// with owner-only permissions.
    ///
    /// # Errors
    /// Fails if a file named in `settings` cannot be opened, or if `root` cannot be created or resolved.
    pub fn new(root: &Path, settings: Settings) -> Result<Self, HypervisorError> {
        Self::open(root, settings.resolve()?)
    }

    fn open(root: &Path, settings: Settings) -> Result<Self, HypervisorError> {
        let machine_dirs = MachineDirs::open(root, claimed_dir)?;
        let Settings {
            kernel,
            initrd,
            boot_args,
            ..
        } = settings.clone();
        let node_kernel = DirectBoot::from_settings(kernel, initrd, boot_args)?;
        let launcher = Launcher {
            kernels: KernelCache::new(
                machine_dirs.root(),
                NAME,
                KernelFormat::Elf,
                DEVICE_ARGS,
                node_kernel,
            )?,
            limits: Limits {
                disable: vec!["cgroup".to_owned()],
                ..Limits::default()
            },
            settings,
        };
        Ok(Self {
            launcher: Arc::new(launcher),
            machine_dirs,
            accelerator: Accelerator {
                kind: AcceleratorKind::Kvm,
                reason: "Firecracker supports only KVM".to_owned(),
            },
            availability: Availability::unknown(),
            kvm_witness: None,
        })
    }

    /// Gives guests the cgroups and disk limits that QEMU's guests have. By default they have neither.
    #[must_use]
    pub fn with_limits(mut self, limits: Limits) -> Self {
        Arc::make_mut(&mut self.launcher).limits = limits;
        self
    }

    /// Makes the backend unavailable while `qemu` has found KVM unusable.
    pub(crate) fn requiring_kvm_of(mut self, qemu: Arc<dyn Hypervisor>) -> Self {
        self.kvm_witness = Some(qemu);
        self
    }

    async fn try_start(&self) -> Result<(), String> {
        match self.kvm_witness.as_ref().map(|qemu| qemu.accelerator()) {
            Some(accelerator) if accelerator.kind != AcceleratorKind::Kvm => {
                Err(format!("it needs KVM: {}", accelerator.reason))
            }
            _ => probe::run(self).await,
        }
    }

    /// Returns a machine's directory.
    #[must_use]
    pub fn machine_dir(&self, id: &MachineId) -> PathBuf {
        self.machine_dirs.dir_of(id)
    }

    async fn start_machine(&self, spec: &MachineSpec) -> Result<Box<dyn Machine>, HypervisorError> {
        plan::check(spec)?;
        let dir = self.machine_dirs.create_for_start(&spec.id)?;
        disk::ensure(&spec.disk, &dir.join(plan::DISK)).await?;
        let mut intent = Intent::new(spec.clone(), self.accelerator.kind.as_str(), host_boot_id());
        intent.write(&dir)?;
        match self.launcher.launch(&dir, &mut intent).await {
            Ok(machine) => Ok(Box::new(machine)),
            Err(error) => {
                self.machine_dirs.clear_failed_start(&dir, intent).await;
                self.launcher.clean_up(&dir).await?;
                Err(error)
            }
        }
    }

    /// Takes over a machine that an earlier owner started, or reports how that machine has ended.
    async fn adopt_machine(&self, id: &MachineId) -> Result<AdoptOutcome, HypervisorError> {
        let (dir, intent) = match self.machine_dirs.find(id)? {
            MachineLookup::Absent => return Ok(AdoptOutcome::Absent),
            MachineLookup::Running(dir, intent) => (dir, intent),
            MachineLookup::Ended(intent, reason) => {
                let epoch = intent.spec.epoch;
                let generation = intent.spec.generation;
                let dir = self.machine_dirs.dir_of(id);
                let reason = machine::refine_exit_reason(&dir, &intent, reason);
                self.launcher.clean_up(&dir).await?;
                self.machine_dirs.record_exit(intent, &reason)?;
                return Ok(AdoptOutcome::Ended {
                    epoch,
                    generation,
                    reason,
                });
            }
        };

        // The previous owner may have died before it moved the API socket out of the jail.
        if let Some(jail) = self.launcher.jail(&dir) {
            jail.move_socket_out(api::SOCKET)?;
        }
        let mut machine =
            FirecrackerMachine::from_intent(self.launcher.clone(), dir.clone(), intent.clone())?;
        if machine.query_state().await? == RunState::Paused(machine::NOT_STARTED.to_owned()) {
            // The previous owner died while configuring the machine. The guest never ran, so killing the
            // process loses nothing.
            self.machine_dirs.clear_failed_start(&dir, intent.clone()).await;
            self.launcher.clean_up(&dir).await?;
            return Ok(AdoptOutcome::Ended {
                epoch: intent.spec.epoch,
                generation: intent.spec.generation,
                reason: crate::ExitReason::NeverRan,
            });
        }
        Ok(AdoptOutcome::Running(Box::new(machine)))
    }

    async fn delete_machine(&self, id: &MachineId) -> Result<(), HypervisorError> {
        match self.adopt_machine(id).await {
            Ok(AdoptOutcome::Running(mut machine)) => {
                machine.end().await?;
            }
            Ok(AdoptOutcome::Absent | AdoptOutcome::Ended { .. }) => {}
            Err(error) => {
                tracing::warn!(%error, machine = %id, "deleting a machine that cannot be adopted");
                self.machine_dirs.kill_claiming_process(id).await?;
            }
        }
        self.launcher.clean_up(&self.machine_dir(id)).await?;
        self.machine_dirs.remove(id)
    }
}

/// Returns the machine directory that a process claims as its own, or `None` if the process is not a
/// Firecracker that this backend started.
///
/// The backend's processes write their stderr into a directory named after their `--id`. The working
/// directory cannot be used, because the jailer changes it.
pub(crate) fn claimed_dir(pid: u32) -> Option<PathBuf> {
    let args = process::arguments(pid);
    let option_value = |name: &str| {
        let position = args.iter().position(|arg| arg == name)?;
        args.get(position + 1)
    };
    if option_value("--api-sock")? != api::SOCKET {
        return None;
    }
    let stderr_path = std::fs::read_link(format!("/proc/{pid}/fd/2")).ok()?;
    let dir = stderr_path.parent()?;
    let id = option_value("--id")?;
    if dir.file_name()? != id.as_str() {
        return None;
    }
    Some(dir.to_owned())
}

impl Hypervisor for FirecrackerBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn accelerator(&self) -> &Accelerator {
        &self.accelerator
    }

    fn probe(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.availability.probe(NAME, self.try_start()))
    }

    fn unavailable_reason(&self) -> Option<String> {
        self.availability.problem()
    }

    fn has_node_kernel(&self) -> bool {
        self.launcher.kernels.has_node_kernel()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_vcpus: plan::MAX_VCPUS,
            user_network: false,
            reboot_by_guest: false,
            reset_in_place: false,
            vnc: false,
            hot_plug_disks: false,
            live_migration: false,
        }
    }

    fn start<'a>(
        &'a self,
        spec: &'a MachineSpec,
    ) -> BoxFuture<'a, Result<Box<dyn Machine>, HypervisorError>> {
        Box::pin(self.start_machine(spec))
    }

    fn adopt<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<AdoptOutcome, HypervisorError>> {
        Box::pin(self.adopt_machine(id))
    }

    fn inventory(&self) -> Result<Inventory, HypervisorError> {
        self.machine_dirs.inventory()
    }

    fn root_file(&self, id: &MachineId) -> Option<PathBuf> {
        Some(self.machine_dirs.dir_of(id).join(plan::DISK))
    }

    fn delete<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.delete_machine(id))
    }
}
