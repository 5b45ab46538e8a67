//! The QEMU backend (machine type q35, i440fx or microvm), accelerated by KVM or emulated by TCG.
//!
//! Each machine has one directory, which holds its intent record, root disk, sockets and console log. QEMU is
//! started confined (see `sandbox`), in its own session and with no pipe to its parent, so it outlives the
//! process that started it. QEMU's `-daemonize` cannot be used for this, because it forks after the sandbox
//! is active.
//!
//! The *intent record* is the file that describes a VM's latest start and identifies its process. To *adopt*
//! a machine is to reconnect to it by that record, for example after the agent has restarted.

mod activation;
mod address_space;
mod balloon;
mod boot_log;
mod buses;
mod cdrom;
mod checkpoints;
mod command;
mod copies;
pub mod disk;
mod disk_faults;
mod downtime;
mod export;
pub mod firmware;
mod guest;
mod host;
pub mod huge_pages;
mod jobs;
mod launch;
pub mod layers;
mod machine;
mod migration;
pub mod mirror;
mod names;
mod nics;
mod passthrough;
mod pci_layout;
mod pinning;
mod ports;
pub mod probe;
mod profile;
mod program;
mod qmp;
mod resize;
pub(crate) mod sandbox;
mod settings;
pub mod state_files;
mod throttle;
mod tpm;
pub mod volume_file;
pub(crate) mod volumes;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use futures::future::BoxFuture;
use plasmavmc_core::device::HostDevice;

use crate::files::remove_file;
use crate::intent::Intent;
use crate::machine_dirs::{MachineDirs, MachineLookup, launch, wait_for_socket};
use crate::microvm::{Availability, KernelCache, KernelFormat, prepare_exchange};
use crate::{
    Accelerator, AcceleratorKind, AcceleratorPreference, AdoptOutcome, Capabilities, ConsoleStream,
    DirectBoot, HostInfo, HostSettings, Hypervisor, HypervisorError, IncomingMigration, Inventory, Machine,
    MachineId, MachineSpec, MigrationSpec, host_boot_id, process,
};
use command::{Board, Launch};
use host::HostProbe;
use machine::KvmMachine;
use migration::MachineAbi;
use names::{DISK, PID, RESCUE_DISK, SCREEN, STDERR_FILE};
use program::PROGRAM;
use sandbox::Sandbox;

pub(crate) use names::MONITOR;
pub(crate) use profile::Profile;
pub use settings::{Confinement, Settings};

pub(crate) const MICROVM: &str = "microvm";
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The QEMU backend.
#[derive(Debug)]
pub struct KvmBackend {
    machine_dirs: MachineDirs,
    accelerator: Accelerator,
    /// The settings for retrying a failed KVM probe. `None` unless the accelerator is chosen automatically.
    probe_retry_settings: Option<HostSettings>,
    /// Overrides `accelerator` once a retried KVM probe has succeeded.
    recovered_accelerator: Arc<OnceLock<Accelerator>>,
    /// Finds out what the host's QEMU and CPU support, and caches the result.
    host: Arc<HostProbe>,
    /// The host devices that the last passthrough probe found.
    devices: Mutex<Vec<HostDevice>>,
    /// Set if this backend runs microVMs.
    microvm: Option<Microvm>,
}

#[derive(Debug)]
struct Microvm {
    kernels: Arc<KernelCache>,
    availability: Availability,
}

impl KvmBackend {
    /// Creates a backend that keeps its machine directories under `root`. If `root` is missing, it is created
    /// with owner-only permissions.
    ///
    /// # Errors
    /// Fails if `root` cannot be created or resolved.
    pub fn new(root: &Path, accelerator: Accelerator) -> Result<Self, HypervisorError> {
        Self::with_settings(root, accelerator, Settings::default())
    }

    /// Like [`KvmBackend::new`], but with the operator's settings.
    ///
    /// # Errors
    /// Also fails if the settings name an unknown feature.
    pub fn with_settings(
        root: &Path,
        accelerator: Accelerator,
        settings: Settings,
    ) -> Result<Self, HypervisorError> {
        Ok(Self {
            machine_dirs: MachineDirs::open(root, claimed_dir)?,
            probe_retry_settings: None,
            recovered_accelerator: Arc::default(),
            devices: Mutex::default(),
            host: Arc::new(HostProbe::new(root, settings)?),
            accelerator,
            microvm: None,
        })
    }

    /// Creates the `microvm` backend, which shares this one's settings and probes. It uses QEMU's smallest machine
    /// type, and has no firmware, screen or hot-plug. `node_kernel` is for VMs that have no kernel image.
    ///
    /// # Errors
    /// Same as [`KvmBackend::new`]. Also fails if a file named in `node_kernel` cannot be opened.
    pub fn microvm(&self, root: &Path, node_kernel: Option<DirectBoot>) -> Result<Self, HypervisorError> {
        let machine_dirs = MachineDirs::open(root, claimed_dir)?;
        let microvm = Microvm {
            kernels: KernelCache::new(machine_dirs.root(), MICROVM, KernelFormat::Any, "", node_kernel)?,
            availability: Availability::unknown(),
        };
        Ok(Self {
            machine_dirs,
            accelerator: self.accelerator.clone(),
            probe_retry_settings: None,
            recovered_accelerator: self.recovered_accelerator.clone(),
            host: self.host.clone(),
            devices: Mutex::default(),
            microvm: Some(microvm),
        })
    }

    /// Probes the host immediately, so that the node can report its capabilities before any guest starts.
    pub(crate) async fn with_host_probed(mut self, host: &HostSettings) -> Self {
        if host.accelerator == AcceleratorPreference::Auto {
            self.probe_retry_settings = Some(host.clone());
        }
        self.probe_host().await;
        self
    }

    async fn probe_host(&self) {
        // The probe caches its result for `host_info`.
        self.host.current(self.accelerator()).await;
        let devices = passthrough::discover(self.host_devices()).await;
        *self.devices.lock().unwrap_or_else(PoisonError::into_inner) = devices;
    }

    /// Probes the host again. If guests are emulated only because the KVM probe failed, retries that probe
    /// too.
    async fn refresh_probes(&self) {
        // The `kvm` backend refreshes what the two share.
        if self.microvm.is_some() {
            return;
        }
        if let Some(host) = &self.probe_retry_settings
            && self.accelerator().kind == AcceleratorKind::Tcg
            && let Some(kvm) = probe::retry(host.probe_image.as_deref(), &host.probe_cache_dir).await
        {
            tracing::warn!(
                reason = kvm.reason,
                "KVM works now; running guests stay emulated until they restart"
            );
            self.recovered_accelerator.get_or_init(|| kvm);
        }
        self.probe_host().await;
    }

    /// Returns a machine's directory. Callers may keep their own files in it; `delete` removes those too.
    #[must_use]
    pub fn machine_dir(&self, id: &MachineId) -> PathBuf {
        self.machine_dirs.dir_of(id)
    }

    async fn start_machine(&self, spec: &MachineSpec) -> Result<Box<dyn Machine>, HypervisorError> {
        spec.validate()?;
        let boot;
        let board = match &self.microvm {
            Some(microvm) => {
                spec.check_microvm(MICROVM)?;
                boot = microvm.kernels.boot_for(spec).await?;
                Board::Microvm(&boot)
            }
            None if !spec.microvm.is_default() => {
                return Err(HypervisorError::Unsupported {
                    hypervisor: "kvm",
                    operation: "boot a kernel image or a container; use `microvm`".to_owned(),
                });
            }
            // `None` boots the guest instead of waiting for an incoming migration.
            None => Board::Pc(None),
        };
        let dir = self.machine_dirs.create_for_start(&spec.id)?;
        // RBD volumes put a Ceph key into the directory, which QEMU needs only while it starts.
        let _erase_key_on_drop = crate::rbd::EraseKeyOnDrop(dir.clone());
        let machine = self.launch_machine(spec, &dir, board).await?;
        Ok(Box::new(machine))
    }

    async fn launch_machine(
        &self,
        spec: &MachineSpec,
        dir: &Path,
        board: Board<'_>,
    ) -> Result<KvmMachine, HypervisorError> {
        prepare_machine_dir(spec, dir).await?;
        // This precedes the sandbox, which changes the permissions of the disks and so their fingerprints.
        let saved_checkpoints = match board {
            Board::Pc(Some(_)) => Vec::new(),
            Board::Pc(None) | Board::Microvm(_) => checkpoints::take_saved(spec, dir).await,
        };

        // Build the sandbox and the command line.
        let accelerator = self.accelerator().kind;
        let devices = passthrough::prepare(&spec.hardware.devices).await?;
        huge_pages::check_room(spec)?;
        let host_cpus = pinning::claim(&self.host.settings.pinned_cpus, spec)?;
        let mut spec = spec.clone();
        // This also lowers the values in `spec` to the host's limits.
        let mut profile = self.choose_profile(&mut spec, dir, board).await?;
        profile.host_cpus = host_cpus.numbers;
        let sandbox = Sandbox::prepare(dir, &profile, accelerator)?;
        let mut qemu = Launch::build(&spec, accelerator, dir, board, profile)?;
        qemu.add_passthrough(&devices)?;
        qemu.inherited.extend(host_cpus.locks.into_iter().map(Into::into));
        let pauses_for_checkpoints = !saved_checkpoints.is_empty() && !qemu.starts_paused();
        if pauses_for_checkpoints {
            qemu.start_paused();
        }

        let mut intent = Intent::new(spec.clone(), accelerator.as_str(), host_boot_id());
        intent.profile = qemu.profile.clone();
        // Persist the intent before spawning QEMU, so that the process can be found if the agent crashes.
        intent.write(dir)?;
        let result = spawn(&sandbox, &self.host.settings.program, qemu, &mut intent).await;
        if result.is_err() {
            self.machine_dirs.clear_failed_start(dir, intent).await;
            self.remove_cgroup(dir).await;
            tpm::stop(dir).await?;
        }
        let mut machine = result?;
        machine.load_checkpoints(saved_checkpoints).await;
        if pauses_for_checkpoints {
            machine.qmp_command("cont", serde_json::json!({})).await?;
        }
        Ok(machine)
    }

    /// Starts a QEMU with the source's hardware, which waits for the guest to arrive.
    async fn start_migration_target(
        &self,
        spec: &MachineSpec,
        migration_spec: &MigrationSpec,
    ) -> Result<IncomingMigration, HypervisorError> {
        spec.validate()?;
        if self.microvm.is_some() {
            return Err(HypervisorError::Unsupported {
                hypervisor: MICROVM,
                operation: "receive a live migration; use `kvm`".to_owned(),
            });
        }
        let abi = MachineAbi::parse(migration_spec)?;
        let spec = &abi.adapt_spec(spec)?;
        let dir = self.machine_dirs.create_for_start(&spec.id)?;
        let _erase_key_on_drop = crate::rbd::EraseKeyOnDrop(dir.clone());
        let mut machine = self.launch_machine(spec, &dir, Board::Pc(Some(&abi))).await?;
        match machine.start_incoming_migration(&abi).await {
            Ok(stream) => Ok((Box::new(machine), stream)),
            Err(error) => {
                machine.end().await?;
                Err(error)
            }
        }
    }

    async fn adopt_machine(&self, id: &MachineId) -> Result<AdoptOutcome, HypervisorError> {
        match self.machine_dirs.find(id)? {
            MachineLookup::Absent => Ok(AdoptOutcome::Absent),
            MachineLookup::Running(dir, intent) => {
                let mut machine = KvmMachine::connect(dir, intent).await?;
                // The previous agent may have exited right after it started the process.
                if let Err(error) = machine.pin_vcpus().await {
                    tracing::warn!(vm = %id, %error, "cannot pin the vCPUs of a running guest");
                }
                Ok(AdoptOutcome::Running(Box::new(machine)))
            }
            MachineLookup::Ended(intent, reason) => {
                let epoch = intent.spec.epoch;
                let generation = intent.spec.generation;
                tpm::stop(&self.machine_dir(id)).await?;
                self.machine_dirs.record_exit(intent, &reason)?;
                self.remove_cgroup(&self.machine_dir(id)).await;
                Ok(AdoptOutcome::Ended {
                    epoch,
                    generation,
                    reason,
                })
            }
        }
    }

    async fn delete_machine(&self, id: &MachineId) -> Result<(), HypervisorError> {
        match self.adopt_machine(id).await {
            Ok(AdoptOutcome::Running(mut machine)) => {
                machine.end().await?;
            }
            Ok(AdoptOutcome::Absent | AdoptOutcome::Ended { .. }) => {}
            Err(error) => {
                tracing::warn!(%error, machine = %id, "deleting a machine that cannot be adopted");
                // Kill the QEMU whose command line names the machine's directory, if there is any.
                self.machine_dirs.kill_claiming_process(id).await?;
            }
        }
        tpm::stop(&self.machine_dir(id)).await?;
        self.remove_cgroup(&self.machine_dir(id)).await;
        self.machine_dirs.remove(id)
    }
}

/// Creates the disks, and clears what the previous run left.
async fn prepare_machine_dir(spec: &MachineSpec, dir: &Path) -> Result<(), HypervisorError> {
    if spec.boot_volume.is_none() {
        disk::ensure_overlay(&spec.disk, &dir.join(DISK)).await?;
    }
    for stale in [PID, RESCUE_DISK, export::LEGACY_BACKUP_FILE] {
        remove_file(&dir.join(stale))?;
    }
    if let Some(rescue) = &spec.rescue {
        disk::ensure_overlay(rescue, &dir.join(RESCUE_DISK)).await?;
    }
    tpm::stop(dir).await?;
    launch::save_crash_log(dir)?;
    prepare_exchange(spec, dir)
}

/// Starts the guest's TPM emulator, if it has a TPM, and then QEMU. Connects to QEMU's monitor.
async fn spawn(
    sandbox: &Sandbox,
    program: &str,
    qemu: Launch<'_>,
    intent: &mut Intent,
) -> Result<KvmMachine, HypervisorError> {
    if qemu.spec.hardware.tpm {
        tpm::start(sandbox, qemu.vm_dir).await?;
    }
    let dir = qemu.vm_dir;
    let stderr_path = dir.join(STDERR_FILE);
    // User-mode networking binds its forwarded ports itself and cannot be given descriptors for them. So
    // QEMU needs the right to bind privileged ports if it forwards any.
    let binds_low_ports = match qemu.spec.nic.as_ref().map(|nic| &nic.backend) {
        Some(crate::NetBackend::User { forwards, .. }) => forwards
            .iter()
            .any(|forward| forward.host.port() < FIRST_UNPRIVILEGED_PORT),
        _ => false,
    };
    let inherited = sandbox::Inherited {
        descriptors: qemu.inherited,
        binds_low_ports,
        locked_bytes: qemu.locked_bytes,
    };
    let command = sandbox.command_inheriting(program, &qemu.args, &qemu.grants, &stderr_path, inherited)?;
    launch(command, PROGRAM, dir, &stderr_path, intent, async |intent| {
        // The monitor socket is one of the last things that QEMU opens during startup.
        wait_for_socket(&crate::serial::socket_path(dir, MONITOR)).await?;
        let mut machine = KvmMachine::connect(dir.to_owned(), intent).await?;
        machine.pin_vcpus().await?;
        Ok(machine)
    })
    .await
}

/// Returns the machine directory that the command line of process `pid` names, which is the directory of its
/// `-pidfile`. Returns `None` unless the process is a QEMU that this backend started.
pub(crate) fn claimed_dir(pid: u32) -> Option<PathBuf> {
    let args = process::arguments(pid);
    let index = args.iter().position(|a| a == "-pidfile")?;
    let file = Path::new(args.get(index + 1)?);
    if file.file_name()? != PID {
        return None;
    }
    file.parent().map(Path::to_owned)
}

impl Hypervisor for KvmBackend {
    fn name(&self) -> &'static str {
        if self.microvm.is_some() { MICROVM } else { "kvm" }
    }

    fn accelerator(&self) -> &Accelerator {
        self.recovered_accelerator.get().unwrap_or(&self.accelerator)
    }

    fn host_info(&self) -> Option<Arc<HostInfo>> {
        self.host.last()
    }

    fn host_devices(&self) -> Vec<HostDevice> {
        self.devices
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.refresh_probes())
    }

    fn probe(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(microvm) = &self.microvm {
                let start = host::query::start_microvm(&self.host.settings.program, self.accelerator().kind);
                microvm.availability.probe(MICROVM, start).await;
            }
        })
    }

    fn unavailable_reason(&self) -> Option<String> {
        self.microvm.as_ref()?.availability.problem()
    }

    fn has_node_kernel(&self) -> bool {
        self.microvm
            .as_ref()
            .is_some_and(|microvm| microvm.kernels.has_node_kernel())
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_vcpus: crate::spec::MAX_VCPUS,
            user_network: true,
            reboot_by_guest: true,
            reset_in_place: true,
            vnc: self.microvm.is_none(),
            hot_plug_disks: self.microvm.is_none(),
            live_migration: self.microvm.is_none(),
        }
    }

    fn start<'a>(
        &'a self,
        spec: &'a MachineSpec,
    ) -> BoxFuture<'a, Result<Box<dyn Machine>, HypervisorError>> {
        Box::pin(self.start_machine(spec))
    }

    fn receive_migration<'a>(
        &'a self,
        spec: &'a MachineSpec,
        migration_spec: &'a MigrationSpec,
    ) -> BoxFuture<'a, Result<IncomingMigration, HypervisorError>> {
        Box::pin(self.start_migration_target(spec, migration_spec))
    }

    fn adopt<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<AdoptOutcome, HypervisorError>> {
        Box::pin(self.adopt_machine(id))
    }

    fn screen<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, std::io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async {
            let stream = crate::serial::connect(&self.machine_dir(id), SCREEN).await?;
            Ok(Box::new(stream) as Box<dyn ConsoleStream>)
        })
    }

    fn root_disk(&self, id: &MachineId) -> Option<layers::LayeredDisk> {
        Some(layers::LayeredDisk {
            volume: None,
            active: self.machine_dir(id).join(DISK),
        })
    }

    fn inventory(&self) -> Result<Inventory, HypervisorError> {
        self.machine_dirs.inventory()
    }

    fn delete<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.delete_machine(id))
    }
}
