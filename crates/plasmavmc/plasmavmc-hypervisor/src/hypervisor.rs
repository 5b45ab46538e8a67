//! The [`Hypervisor`] and [`Machine`] traits that every backend implements, and a machine's life cycle:
//!
//! ```text
//!            start / adopt
//!   (files) ---------------> Running <----> Paused
//!                               |  \
//!            guest powers off   |   \ process dies
//!                               v    v
//!                         PoweredOff  Gone
//!                               |
//!                               | end()         (end() works from every state)
//!                               v
//!                            (files)
//! ```
//!
//! `(files)` is a machine that has a directory but no process.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent. A machine's process outlives
//! its owner, and the next owner *adopts* it with the help of a record in the machine's directory.

use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::intent::ExitReason;
use crate::live_disks::{LiveLayers, Mirrors};
use crate::serial::ConsoleStream;
use crate::{Accelerator, DiskId, HypervisorError, MachineId, MachineSpec, Medium, PluggedDisk, VolumeDisk};

/// State of a machine's process and guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunState {
    /// The guest's vCPUs are running.
    Running,
    /// The vCPUs are stopped. Holds the hypervisor's name for the reason (`paused`, `io-error`, ...).
    Paused(String),
    /// The guest has powered itself off. The process remains until the owner ends it.
    PoweredOff,
    /// The process has exited, and the owner did not end it.
    Gone,
}

/// Reasons of [`RunState::Paused`]. The first is QEMU's name.
pub(crate) const GUEST_PANICKED: &str = "guest-panicked";
pub(crate) const VOLUMES_LOST: &str = "volumes-lost";

impl RunState {
    /// Returns the reason if the guest has crashed while its process is still alive. Such a machine can only
    /// be ended.
    #[must_use]
    pub fn crash_reason(&self) -> Option<&'static str> {
        let Self::Paused(reason) = self else { return None };
        match reason.as_str() {
            GUEST_PANICKED => Some("the guest's kernel panicked"),
            VOLUMES_LOST => Some("the process that serves the guest's volumes has exited"),
            "watchdog" => Some("the guest's watchdog expired"),
            "internal-error" => Some("KVM reported an internal error"),
            _ => None,
        }
    }

    /// Whether the guest has suspended itself to RAM. [`Machine::resume`] wakes it.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        matches!(self, Self::Paused(why) if why == "suspended")
    }

    /// Fails unless the guest is running or paused. `action` completes the error message "it cannot ...".
    pub(crate) fn require_guest(&self, id: &MachineId, action: &'static str) -> Result<(), HypervisorError> {
        let state = match self {
            Self::Running | Self::Paused(_) => return Ok(()),
            Self::PoweredOff => "powered off",
            Self::Gone => "gone",
        };
        Err(HypervisorError::WrongState {
            machine: id.to_string(),
            state,
            action,
        })
    }
}

/// The optional features of a backend. A request for a feature that is `false` here fails with a clear error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// Maximum number of vCPUs per machine.
    pub max_vcpus: u32,
    /// Whether [`crate::NetBackend::User`] is supported.
    pub user_network: bool,
    /// Whether a guest can reboot itself within the same machine. If not, a reboot from inside ends the
    /// machine with [`ExitReason::Rebooted`].
    pub reboot_by_guest: bool,
    /// Whether [`Machine::reset`] keeps the process. If not, it starts a new process with a new pid.
    pub reset_in_place: bool,
    /// Whether guests have a graphical console.
    pub vnc: bool,
    /// Whether disks can be attached and detached while the guest runs.
    pub hot_plug_disks: bool,
    /// Whether a running guest can migrate to another host.
    pub live_migration: bool,
}

/// The description of a running machine that a migration target needs. It is opaque outside the backend that
/// created it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MigrationSpec(pub(crate) serde_json::Value);

/// The state of a live migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationProgress {
    /// No migration has been started.
    Absent,
    /// Memory is being copied while the guest keeps running on the source.
    InProgress {
        sent_bytes: u64,
        /// An estimate of the bytes still to be sent.
        remaining_bytes: u64,
    },
    /// All state has been sent or received. The guest is paused on both hosts, and neither has its disks open
    /// for writing. The side that is resumed first takes the disks, and the other side can then no longer be
    /// resumed.
    Complete {
        sent_bytes: u64,
        /// How long the guest was paused before the migration completed.
        downtime_ms: u64,
    },
    /// The migration failed or was cancelled, for the given reason. The guest is still on the source.
    Failed(String),
}

/// A machine that is waiting for an incoming migration, and the stream to which the source's data must be
/// written.
pub type IncomingMigration = (Box<dyn Machine>, Box<dyn ConsoleStream>);

/// The identity of a running machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineInfo {
    pub id: MachineId,
    /// The epoch that the machine was started with. It increases each time the VM is placed on a node.
    pub epoch: u64,
    /// The generation, or version number, of the specification that the machine was started with.
    pub generation: u64,
    pub pid: u32,
    /// The wall-clock time of the start.
    pub started_at_unix_ms: i64,
    /// `kvm` or `tcg`.
    pub accelerator: String,
}

/// The result of looking for a machine that an earlier owner process started.
#[derive(Debug)]
pub enum AdoptOutcome {
    /// The machine's process is alive.
    Running(Box<dyn Machine>),
    /// The machine's files exist, but its process has exited.
    Ended {
        /// The epoch of the last start.
        epoch: u64,
        /// The generation of the specification at the last start.
        generation: u64,
        /// Why the process exited, as far as that can be determined.
        reason: ExitReason,
    },
    /// This host has no record of the machine.
    Absent,
}

/// The machines and stray processes that a backend finds on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The machines that have a directory, running or not, sorted by ID.
    pub machines: Vec<MachineId>,
    /// Descriptions of processes that look like ours but match no record, for an operator to investigate.
    pub orphans: Vec<String>,
}

/// A handle to one machine. The holder is the machine's only owner.
pub trait Machine: Send + Sync + fmt::Debug {
    fn info(&self) -> &MachineInfo;
    /// Returns what another host must match to take over the guest. Requires
    /// [`Capabilities::live_migration`].
    fn platform(&self) -> Option<&crate::RunningPlatform> {
        None
    }
    /// Queries the machine's current state.
    ///
    /// # Errors
    /// Fails if the process is alive but its monitor does not respond.
    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>>;
    /// Waits until [`Machine::status`] may return a different state. This method is cancel-safe.
    fn changed(&mut self) -> BoxFuture<'_, ()>;
    /// Presses the power button (ACPI, or the machine's equivalent). The guest decides how to react.
    ///
    /// # Errors
    /// Returns [`HypervisorError::WrongState`] if there is no guest, and fails if the monitor does not
    /// respond.
    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Pauses the guest's vCPUs, unless they are already paused. A paused guest stays paused when its owner
    /// dies and a new one adopts it.
    ///
    /// # Errors
    /// Same as [`Machine::press_power_button`].
    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Pauses the guest's vCPUs at a point where a reset is safe. All resets until the next resume appear to
    /// the guest as a single reset. Meant for backends that reset in place.
    ///
    /// # Errors
    /// Same as [`Machine::pause`].
    fn pause_for_reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        self.pause()
    }
    /// Resumes the guest's vCPUs, unless they are already running.
    ///
    /// # Errors
    /// Same as [`Machine::pause`].
    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Resets the machine as its reset button would. With [`Capabilities::reset_in_place`], a paused guest
    /// stays paused. Without it, [`Machine::info`] may report a new process afterwards.
    ///
    /// # Errors
    /// Same as [`Machine::pause`].
    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Terminates the process, through its monitor or else with a signal, and records the exit reason.
    /// Returns only once the process is gone. This method is idempotent.
    ///
    /// # Errors
    /// Fails if the process cannot be terminated or the record cannot be written.
    fn end(&mut self) -> BoxFuture<'_, Result<ExitReason, HypervisorError>>;

    /// Like [`Machine::end`], but saves the checkpoints of `disks`, so that their next export is incremental.
    /// The VM must still belong to this host.
    ///
    /// # Errors
    /// Same as [`Machine::end`]. A failure to save the checkpoints is only logged.
    fn end_keeping_checkpoints<'a>(
        &'a mut self,
        _disks: &'a [crate::kvm::layers::LayeredDisk],
    ) -> BoxFuture<'a, Result<ExitReason, HypervisorError>> {
        self.end()
    }
    /// Connects to the serial console. Only one connection at a time gets the guest's output.
    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>>;
    /// Returns the last `max` bytes that the guest wrote to its serial console.
    fn console_history(&self, max: usize) -> io::Result<Vec<u8>>;

    /// Keeps the stored console output and the hypervisor's log within their size limits. The owner calls
    /// this periodically.
    fn trim_logs(&self) -> io::Result<()>;

    /// Observes the guest. This queries only the hypervisor and never waits for the guest.
    fn probe_guest(&mut self) -> BoxFuture<'_, Result<crate::GuestProbe, HypervisorError>> {
        Box::pin(async { Ok(crate::GuestProbe::default()) })
    }

    /// Returns the file name of the medium in each CD-ROM drive, or `None` for an empty drive.
    fn media(&mut self) -> BoxFuture<'_, Result<Vec<Option<String>>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Inserts a medium into a CD-ROM drive (numbered from 0). `None` ejects the current medium.
    ///
    /// # Errors
    /// Fails if there is no such drive or the file cannot be opened.
    fn change_medium<'a>(
        &'a mut self,
        _drive: usize,
        _medium: Option<&'a Medium>,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }

    /// Returns the volumes that the process has open.
    fn disks(&mut self) -> BoxFuture<'_, Result<Vec<PluggedDisk>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Opens a volume without attaching it to the guest. This is the first half of [`Machine::plug`].
    ///
    /// # Errors
    /// Same as [`Machine::plug`].
    fn open_volume<'a>(&'a mut self, _: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }
    /// Attaches a volume to the guest, unless it is already attached.
    ///
    /// # Errors
    /// Returns [`HypervisorError::Unsupported`] without [`Capabilities::hot_plug_disks`]. Also fails if no
    /// port is free, the file cannot be opened, or another process has it open.
    fn plug<'a>(&'a mut self, _: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }
    /// Performs the next step of detaching a volume: asks the guest to release it, or closes the file once
    /// the guest has done so. Call it again after [`Machine::changed`] until [`Machine::disks`] no longer
    /// lists the volume.
    ///
    /// # Errors
    /// Same as [`Machine::plug`].
    fn unplug<'a>(&'a mut self, _: &'a DiskId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }
    /// Enlarges an open volume and notifies the guest.
    ///
    /// # Errors
    /// Same as [`Machine::plug`].
    fn grow<'a>(&'a mut self, _: &'a DiskId, _size_bytes: u64) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }

    /// Sets the I/O limits of the listed disks, and removes those of all others. `None` is a root disk that is
    /// not a volume. Returns whether the guest has all of the listed disks.
    ///
    /// # Errors
    /// Fails if the monitor does not respond.
    fn limit_disks<'a>(
        &'a mut self,
        limits: &'a std::collections::BTreeMap<Option<DiskId>, crate::DiskLimits>,
    ) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(async { Ok(limits.is_empty()) })
    }

    /// Starts a point-in-time copy of an open volume into a new file. Later guest writes are not included. A
    /// volume can have only one copy in progress.
    ///
    /// # Errors
    /// Same as [`Machine::plug`]. Also fails if a copy is already in progress, and cancels that copy so that
    /// the next attempt starts afresh.
    fn start_copy<'a>(
        &'a mut self,
        _: &'a DiskId,
        _destination: &'a Path,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }
    /// Returns whether the copy is complete. Once it has completed or failed, the process no longer has the
    /// copy open.
    ///
    /// # Errors
    /// Returns the reason if the copy has failed.
    fn poll_copy<'a>(&'a mut self, _: &'a DiskId) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(async { Err(hot_plug_unsupported()) })
    }

    /// Returns the disks on which the guest has met an error since the last call. [`Machine::changed`] returns
    /// after each such error.
    ///
    /// # Errors
    /// Fails if the monitor does not respond.
    fn disk_faults(&mut self) -> BoxFuture<'_, Result<Vec<DiskFault>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns the interface for exporting the guest's disks, if the backend supports it.
    fn export(&mut self) -> Option<&mut dyn crate::export::LiveExport> {
        None
    }

    /// Returns the interface for disk snapshots and merges, if the backend supports them.
    fn layers(&mut self) -> Option<&mut dyn LiveLayers> {
        None
    }

    /// Returns the guest's secondary NICs, including those that it has been asked to release.
    fn nics(&mut self) -> BoxFuture<'_, Result<Vec<crate::NicId>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Hot-plugs a secondary NIC.
    ///
    /// # Errors
    /// Fails if the backend does not support it or the guest has no free port.
    fn plug_nic<'a>(&'a mut self, _: &'a crate::SecondaryNic) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async {
            Err(HypervisorError::Unsupported {
                hypervisor: "this hypervisor",
                operation: "hot-plug a NIC; use `kvm`".to_owned(),
            })
        })
    }
    /// Disconnects a secondary NIC and asks the guest to release it, without waiting for the guest.
    fn unplug_nic(&mut self, _: crate::NicId) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the guest's current size, if the backend supports resizing.
    fn size(&mut self) -> BoxFuture<'_, Result<Option<crate::MachineSize>, HypervisorError>> {
        Box::pin(async { Ok(None) })
    }
    /// Adds vCPUs, memory and root disk space as far as the backend and [`MachineSpec::hotplug`] allow. It
    /// never shrinks the guest.
    ///
    /// # Errors
    /// Fails if a resource that is within the limits cannot be added.
    fn resize(&mut self, _: crate::MachineSize) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }
    /// Durably changes [`MachineSpec::movable`], which says whether the VM may be restarted on another host.
    /// Returns `false`, and changes nothing, if the backend can set it only when the machine starts.
    fn set_movable(&mut self, _movable: bool) -> Result<bool, HypervisorError> {
        Ok(false)
    }

    /// Describes the machine's current configuration for a migration target.
    ///
    /// # Errors
    /// Returns [`HypervisorError::Unsupported`] without [`Capabilities::live_migration`]. Also fails while a
    /// disk is being attached or detached.
    fn migration_spec(&mut self) -> BoxFuture<'_, Result<MigrationSpec, HypervisorError>> {
        Box::pin(async { Err(migration_unsupported()) })
    }
    /// Starts an outgoing migration. The caller must copy the returned stream, up to its end, to the target's
    /// stream. The guest keeps running meanwhile, and [`Machine::migration_progress`] reports the progress.
    ///
    /// # Errors
    /// Same as [`Machine::migration_spec`].
    fn start_migration(&mut self) -> BoxFuture<'_, Result<Box<dyn ConsoleStream>, HypervisorError>> {
        Box::pin(async { Err(migration_unsupported()) })
    }
    /// Returns the state of the outgoing or incoming migration.
    fn migration_progress(&mut self) -> BoxFuture<'_, Result<MigrationProgress, HypervisorError>> {
        Box::pin(async { Ok(MigrationProgress::Absent) })
    }
    /// Cancels the outgoing migration, if there is one. A guest that was already sent completely stays paused
    /// until it is resumed.
    ///
    /// # Errors
    /// Fails if the monitor does not respond or the migration does not stop.
    fn cancel_migration(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// Opens the disks for writing when a guest stays paused after a migration. Call it once the guest
    /// belongs to this host, before anything else touches its disks.
    ///
    /// # Errors
    /// Fails if the monitor does not respond or another process holds a disk.
    fn activate_disks(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// Presses the power button, waits up to `grace` for the guest to power off, then ends the process. A
    /// paused guest is resumed first, because it could not react to the button.
    ///
    /// # Errors
    /// Same as [`Machine::end`].
    fn stop(&mut self, grace: Duration) -> BoxFuture<'_, Result<ExitReason, HypervisorError>> {
        Box::pin(async move {
            let is_paused = matches!(self.status().await, Ok(RunState::Paused(_)));
            if is_paused && let Err(error) = self.resume().await {
                tracing::warn!(%error, "cannot resume a paused guest; it will be killed");
            }
            if self.press_power_button().await.is_ok() {
                let powered_off = async {
                    while !matches!(self.status().await, Ok(RunState::PoweredOff | RunState::Gone)) {
                        self.changed().await;
                    }
                };
                // A timeout needs no handling here: `end` records whether the guest has powered off.
                let _ = tokio::time::timeout(grace, powered_off).await;
            }
            self.end().await
        })
    }

    /// Returns the interface for mirroring the guest's disks, if the backend supports it.
    fn mirrors(&mut self) -> Option<&mut dyn Mirrors> {
        None
    }
}

/// An I/O error or a corruption that a running guest has met on one of its disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskFault {
    /// `None` for a root disk that is not a volume.
    pub volume: Option<DiskId>,
    pub reason: String,
}

fn hot_plug_unsupported() -> HypervisorError {
    HypervisorError::Unsupported {
        hypervisor: "this hypervisor",
        operation: "attach or detach a disk while the guest runs; stop the VM first".to_owned(),
    }
}

fn migration_unsupported() -> HypervisorError {
    HypervisorError::Unsupported {
        hypervisor: "this hypervisor",
        operation: "live-migrate a guest".to_owned(),
    }
}

/// A backend that runs machines.
pub trait Hypervisor: Send + Sync + fmt::Debug {
    /// Returns the name that selects this backend in specifications, such as `kvm`.
    fn name(&self) -> &'static str;
    /// Returns the accelerator that guests run on, and the reason why it was chosen.
    fn accelerator(&self) -> &Accelerator;
    fn capabilities(&self) -> Capabilities;
    /// Returns the host's capabilities as of startup or the last [`Hypervisor::refresh`].
    fn host_info(&self) -> Option<std::sync::Arc<crate::HostInfo>> {
        None
    }

    /// Returns the host's PCI and USB devices as of the last [`Self::refresh`].
    fn host_devices(&self) -> Vec<plasmavmc_core::device::HostDevice> {
        Vec::new()
    }
    /// Updates what the backend knows about the host. It notices an upgraded hypervisor, and retries a failed
    /// KVM probe when that is due. The owner calls this periodically.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Tries to start a machine, unless that has succeeded before. The owner calls this before it offers the
    /// backend, and then periodically.
    fn probe(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Returns why the backend must not get new VMs. It still manages those that it has.
    fn unavailable_reason(&self) -> Option<String> {
        None
    }
    /// Whether the node has a kernel for the backend's VMs that bring none.
    fn has_node_kernel(&self) -> bool {
        false
    }
    /// Opens the exchange disk of a container, which has its output and exit status.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::NotFound`] unless the machine is a container that has been started.
    fn open_exchange(&self, id: &MachineId) -> io::Result<plasmavmc_init::exchange::Exchange> {
        let root_file = self.root_file(id).ok_or(io::ErrorKind::NotFound)?;
        plasmavmc_init::exchange::Exchange::open(&root_file.with_file_name(crate::microvm::EXCHANGE_FILE))
    }
    /// Creates the root disk if it does not exist, then starts the machine as a detached process.
    ///
    /// A failed start leaves no process and no partially created disk.
    fn start<'a>(&'a self, spec: &'a MachineSpec)
    -> BoxFuture<'a, Result<Box<dyn Machine>, HypervisorError>>;
    /// Starts a detached machine as the target of a migration. The guest never runs by itself: once
    /// [`Machine::migration_progress`] reports completion, [`Machine::resume`] opens its disks and resumes
    /// it.
    ///
    /// # Errors
    /// Same as [`Hypervisor::start`], and [`HypervisorError::Unsupported`] without
    /// [`Capabilities::live_migration`].
    fn receive_migration<'a>(
        &'a self,
        _: &'a MachineSpec,
        _: &'a MigrationSpec,
    ) -> BoxFuture<'a, Result<IncomingMigration, HypervisorError>> {
        Box::pin(async { Err(migration_unsupported()) })
    }
    /// Finds a machine that was started earlier, possibly by an owner that has since exited.
    ///
    /// # Errors
    /// Fails if the record is unreadable or a live process does not respond.
    fn adopt<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<AdoptOutcome, HypervisorError>>;
    /// Lists this backend's machines and orphaned processes on the host.
    fn inventory(&self) -> Result<Inventory, HypervisorError>;
    /// Returns a machine's root disk, whether or not it exists yet, if the backend supports disk snapshots.
    fn root_disk(&self, _: &MachineId) -> Option<crate::kvm::layers::LayeredDisk> {
        None
    }
    /// Returns the path of a machine's root disk, whether or not it exists yet. Its directory holds all of
    /// the machine's files.
    fn root_file(&self, id: &MachineId) -> Option<std::path::PathBuf> {
        self.root_disk(id).map(|disk| disk.active)
    }
    /// Terminates the machine's process, if there is one, and removes all of its files.
    ///
    /// # Errors
    /// Fails if a process or file is left behind.
    fn delete<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<(), HypervisorError>>;

    /// Connects to a running machine's screen, which speaks RFB (RFC 6143). Requires [`Capabilities::vnc`].
    ///
    /// # Errors
    /// Fails if the machine has no screen.
    fn screen<'a>(&'a self, _: &'a MachineId) -> BoxFuture<'a, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}
