//! The seam: what a backend offers.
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

use std::fmt;
use std::io;
use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::intent::Ended;
use crate::serial::ConsoleStream;
use crate::{Accelerator, DiskId, HypervisorError, MachineId, MachineSpec, Medium, PluggedDisk, VolumeDisk};

/// State of a machine's process and guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunState {
    /// The guest's CPUs run.
    Running,
    /// They stand still; why, in the hypervisor's word (`paused`, `io-error`, ...).
    Paused(String),
    /// The guest switched itself off; the process waits to be ended.
    PoweredOff,
    /// There is no process any more, and nobody here ended it.
    Gone,
}

impl RunState {
    /// Why the guest cannot continue, if it has crashed while its process lives. It can only be ended.
    #[must_use]
    pub fn crash_reason(&self) -> Option<&'static str> {
        let Self::Paused(why) = self else { return None };
        match why.as_str() {
            "guest-panicked" => Some("the guest's kernel panicked"),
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

    /// An error unless there is a guest, running or paused, that can do something.
    pub(crate) fn expect_guest(&self, id: &MachineId, act: &'static str) -> Result<(), HypervisorError> {
        let state = match self {
            Self::Running | Self::Paused(_) => return Ok(()),
            Self::PoweredOff => "powered off",
            Self::Gone => "gone",
        };
        Err(HypervisorError::WrongState {
            machine: id.to_string(),
            state,
            act,
        })
    }
}

/// What a backend can do beyond the trait, said honestly: what is false here is refused with a clear error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// Most virtual CPUs of a machine.
    pub max_vcpus: u32,
    /// Takes [`crate::NetBackend::User`].
    pub user_network: bool,
    /// A guest that reboots by itself comes up again in the same machine. Where this is false, a
    /// reboot from inside ends the machine as if the guest had switched itself off.
    pub reboot_by_guest: bool,
    /// [`Machine::reset`] keeps the process; else it is a new one with a new pid.
    pub reset_in_place: bool,
    /// A graphical console.
    pub vnc: bool,
    /// Disks can come and go while the guest runs.
    pub hot_plug_disks: bool,
    /// A running guest can move to another host.
    pub live_migration: bool,
}

/// What another host has to know of a running machine to take its guest over. Only the backend that drew it reads it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Portrait(pub(crate) serde_json::Value);

/// How far a guest is on its way between two hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Passage {
    /// It is on no such way.
    Absent,
    /// Its memory travels; the guest runs where it was.
    Underway {
        /// Bytes sent.
        sent_bytes: u64,
        /// Bytes that are left, as far as that is known.
        left_bytes: u64,
    },
    /// All of it has been sent, or has come. It stands still on both sides, and neither has a disk open for writing:
    /// whichever is resumed has them, and the other cannot be any more.
    Complete {
        /// Bytes sent.
        sent_bytes: u64,
        /// How long the guest has stood still before that.
        stood_ms: u64,
    },
    /// It has ended, and why; the guest is where it was.
    Failed(String),
}

/// A machine that waits for a guest from another host, and where its bytes have to go.
pub type Awaiting = (Box<dyn Machine>, Box<dyn ConsoleStream>);

/// What is known of a running machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineInfo {
    /// Which.
    pub id: MachineId,
    /// Incarnation that it was started with.
    pub epoch: u64,
    /// Version of the specification that it was started with.
    pub generation: u64,
    /// Process id.
    pub pid: u32,
    /// When it was started, by the wall clock.
    pub started_at_unix_ms: i64,
    /// `kvm` or `tcg`.
    pub accelerator: String,
}

/// Result of looking for a machine of an earlier incarnation of the owner.
#[derive(Debug)]
pub enum Adopted {
    /// Its process lives.
    Running(Box<dyn Machine>),
    /// Its files are there, its process is not.
    Ended {
        /// Incarnation of the last start.
        epoch: u64,
        /// Version of the specification of the last start.
        generation: u64,
        /// How it ended, as far as that can be told.
        ended: Ended,
    },
    /// Nothing of it is here.
    Absent,
}

/// Everything that a backend finds on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Machines with a folder, running or not, sorted.
    pub machines: Vec<MachineId>,
    /// Processes that look like ours and belong to no record: for people to look at.
    pub orphans: Vec<String>,
}

/// One machine; whoever holds it is its only owner.
pub trait Machine: Send + Sync + fmt::Debug {
    /// What it is.
    fn info(&self) -> &MachineInfo;
    /// What another host needs to take it over, where [`Capabilities::live_migration`].
    fn platform(&self) -> Option<&crate::RunningPlatform> {
        None
    }
    /// Asks how it is.
    ///
    /// # Errors
    /// When the process lives and its monitor does not answer.
    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>>;
    /// Waits until something has happened that makes asking [`Machine::status`] worthwhile.
    /// May be dropped at any time and called again without losing anything.
    fn changed(&mut self) -> BoxFuture<'_, ()>;
    /// Presses the power button (ACPI, or what the machine has instead); the guest decides what to do.
    ///
    /// # Errors
    /// [`HypervisorError::WrongState`] without a guest; when the monitor does not answer.
    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Stops the guest's CPUs. Harmless when they stand still already. A paused guest stays paused when
    /// its owner dies and another adopts it.
    ///
    /// # Errors
    /// [`HypervisorError::WrongState`] without a guest; when the monitor does not answer.
    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Stops the guest's CPUs at a point at which a reset is safe: one that follows, and any further one until the
    /// guest goes on, is one reset to the guest. For backends that reset in place.
    ///
    /// # Errors
    /// As [`Machine::pause`].
    fn pause_for_reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        self.pause()
    }
    /// Lets them go on. Harmless when they run.
    ///
    /// # Errors
    /// [`HypervisorError::WrongState`] without a guest; when the monitor does not answer.
    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Resets the machine as its reset button would. One that stands still goes on standing still where
    /// [`Capabilities::reset_in_place`]. [`Machine::info`] may tell another process
    /// afterwards ([`Capabilities::reset_in_place`]).
    ///
    /// # Errors
    /// [`HypervisorError::WrongState`] without a guest; when the monitor does not answer.
    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
    /// Ends the process, by its monitor or else by a signal, and records how it ended.
    /// Returns only when the process is gone. Calling it again is harmless.
    ///
    /// # Errors
    /// When the process cannot be ended or the record cannot be written.
    fn end(&mut self) -> BoxFuture<'_, Result<Ended, HypervisorError>>;
    /// Connects to the serial console. Only one connection at a time gets the guest's output.
    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>>;
    /// The last bytes that the guest wrote to its serial console, at most `max`.
    ///
    /// # Errors
    /// When the history cannot be read.
    fn console_history(&self, max: usize) -> io::Result<Vec<u8>>;

    /// Keeps the stored console output and the hypervisor's own log within their limits; the owner calls
    /// it now and then.
    ///
    /// # Errors
    /// When a log cannot be read or cut.
    fn trim_logs(&self) -> io::Result<()>;

    /// Observes the guest. This involves only the hypervisor and never waits for the guest.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn probe_guest(&mut self) -> BoxFuture<'_, Result<crate::GuestProbe, HypervisorError>> {
        Box::pin(async { Ok(crate::GuestProbe::default()) })
    }

    /// The file names of what its CD-ROM drives hold, one for each drive.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn media(&mut self) -> BoxFuture<'_, Result<Vec<Option<String>>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Puts a medium into a CD-ROM drive, counted from 0, or empties it.
    ///
    /// # Errors
    /// When there is no such drive, or the file cannot be opened.
    fn change_medium<'a>(
        &'a mut self,
        _drive: usize,
        _: Option<&'a Medium>,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }

    /// The volumes that the process has open.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn disks(&mut self) -> BoxFuture<'_, Result<Vec<PluggedDisk>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// The first half of [`Machine::plug`]: opens a volume without giving it to the guest.
    ///
    /// # Errors
    /// As [`Machine::plug`].
    fn open_volume<'a>(&'a mut self, _: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }
    /// Gives the guest a volume. Harmless when it has it already.
    ///
    /// # Errors
    /// [`HypervisorError::Unsupported`] without [`Capabilities::hot_plug_disks`]; when no port is free, the file cannot
    /// be opened or somebody else has it open.
    fn plug<'a>(&'a mut self, _: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }
    /// Does the next step on the way to the guest not having a volume: asks the guest, or closes the file that the
    /// guest has let go of. [`Machine::disks`] tells when nothing is left to do, [`Machine::changed`] when to look.
    ///
    /// # Errors
    /// As [`Machine::plug`].
    fn unplug<'a>(&'a mut self, _: &'a DiskId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }
    /// Makes a volume that is open larger; the guest notices.
    ///
    /// # Errors
    /// As [`Machine::plug`].
    fn grow<'a>(&'a mut self, _: &'a DiskId, _size_bytes: u64) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }

    /// Begins to copy a volume that is open into a new file, as it is at this moment: what the guest writes from now on is
    /// not in it. One copy of a volume at a time.
    ///
    /// # Errors
    /// As [`Machine::plug`]; when one is under way, which is ended then, so that the next attempt begins anew.
    fn copy<'a>(&'a mut self, _: &'a DiskId, _: &'a Path) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }
    /// Whether the copy is whole. When it is, or has failed, nothing of it is open any more.
    ///
    /// # Errors
    /// Why it has failed.
    fn copied<'a>(&'a mut self, _: &'a DiskId) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(async { Err(no_hot_plug()) })
    }

    /// Exports of the guest's disks, where the backend has them.
    fn export(&mut self) -> Option<&mut dyn crate::export::LiveExport> {
        None
    }

    /// Snapshots and merges of the guest's disks, where the backend has them.
    fn layers(&mut self) -> Option<&mut dyn crate::kvm::layers::LiveLayers> {
        None
    }

    /// The secondary NICs that the guest has, including those that it has been asked to release.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn nics(&mut self) -> BoxFuture<'_, Result<Vec<crate::NicId>, HypervisorError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// Hot-plugs a secondary NIC.
    ///
    /// # Errors
    /// When the backend cannot, or the guest has no place for it.
    fn plug_nic<'a>(&'a mut self, _: &'a crate::SecondaryNic) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(async {
            Err(HypervisorError::Unsupported {
                hypervisor: "this hypervisor",
                what: "hot-plug a NIC; use `kvm`".to_owned(),
            })
        })
    }
    /// Disconnects a secondary NIC and asks the guest to release it, without waiting for that.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn unplug_nic(&mut self, _: crate::NicId) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// What the guest has now, where the backend can change that.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn size(&mut self) -> BoxFuture<'_, Result<Option<crate::MachineSize>, HypervisorError>> {
        Box::pin(async { Ok(None) })
    }
    /// Adds vCPUs, memory and root disk space as far as the backend and [`MachineSpec::hotplug`] allow. Nothing is taken away.
    ///
    /// # Errors
    /// When something that should fit cannot be added.
    fn resize(&mut self, _: crate::MachineSize) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }
    /// Changes [`MachineSpec::movable`] durably. False if the backend takes that only at a start.
    ///
    /// # Errors
    /// When the record cannot be written.
    fn set_movable(&mut self, _: bool) -> Result<bool, HypervisorError> {
        Ok(false)
    }

    /// Draws the machine as it is now, for the host that is to take its guest over.
    ///
    /// # Errors
    /// [`HypervisorError::Unsupported`] without [`Capabilities::live_migration`]; when a disk is just coming or going.
    fn portrait(&mut self) -> BoxFuture<'_, Result<Portrait, HypervisorError>> {
        Box::pin(async { Err(no_migration()) })
    }
    /// Begins to send the guest: what is read from the stream has to reach the other host's, up to its end. The guest
    /// runs on meanwhile; [`Machine::passage`] tells how far it is.
    ///
    /// # Errors
    /// As [`Machine::portrait`].
    fn send(&mut self) -> BoxFuture<'_, Result<Box<dyn ConsoleStream>, HypervisorError>> {
        Box::pin(async { Err(no_migration()) })
    }
    /// How far the guest is on its way, from here or to here.
    ///
    /// # Errors
    /// When the monitor does not answer.
    fn passage(&mut self) -> BoxFuture<'_, Result<Passage, HypervisorError>> {
        Box::pin(async { Ok(Passage::Absent) })
    }
    /// Ends sending, if that is under way. A guest that had been sent completely stands still until it is resumed.
    ///
    /// # Errors
    /// When the monitor does not answer, or sending does not end.
    fn stay(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// Opens the disks of a guest that stays paused after a migration for writing. Call it once the guest belongs to this host,
    /// before anything else touches its disks.
    ///
    /// # Errors
    /// When the monitor does not answer, or another process holds a disk.
    fn activate_disks(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async { Ok(()) })
    }

    /// Presses the power button, waits at most `grace` for the guest to switch off, then ends it.
    /// A paused guest goes on first: it could not hear the button.
    ///
    /// # Errors
    /// As [`Machine::end`].
    fn stop(&mut self, grace: Duration) -> BoxFuture<'_, Result<Ended, HypervisorError>> {
        Box::pin(async move {
            if matches!(self.status().await, Ok(RunState::Paused(_)))
                && let Err(error) = self.resume().await
            {
                tracing::warn!(%error, "cannot resume a paused guest; it will be killed");
            }
            if self.press_power_button().await.is_ok() {
                let switched_off = async {
                    while !matches!(self.status().await, Ok(RunState::PoweredOff | RunState::Gone)) {
                        self.changed().await;
                    }
                };
                // Both outcomes are handled by end(): it records which of them it was.
                let _in_time = tokio::time::timeout(grace, switched_off).await;
            }
            self.end().await
        })
    }

    /// Mirrors of the guest's disks, where the backend has them.
    fn mirrors(&mut self) -> Option<&mut dyn crate::kvm::mirror::Mirrors> {
        None
    }
}

fn no_hot_plug() -> HypervisorError {
    HypervisorError::Unsupported {
        hypervisor: "this hypervisor",
        what: "attach or detach a disk while the guest runs; stop the VM first".to_owned(),
    }
}

fn no_migration() -> HypervisorError {
    HypervisorError::Unsupported {
        hypervisor: "this hypervisor",
        what: "live-migrate a guest".to_owned(),
    }
}

/// A way to run machines.
pub trait Hypervisor: Send + Sync + fmt::Debug {
    /// Its name in specifications: `kvm`.
    fn name(&self) -> &'static str;
    /// What speeds its guests up, and why that.
    fn accelerator(&self) -> &Accelerator;
    /// What it can and cannot do.
    fn capabilities(&self) -> Capabilities;
    /// What the host offers to its guests, as of the last [`Hypervisor::refresh`] or start.
    fn host_info(&self) -> Option<std::sync::Arc<crate::HostInfo>> {
        None
    }

    /// The host's PCI and USB devices, as of the last [`Self::refresh`].
    fn host_devices(&self) -> Vec<plasmavmc_core::device::HostDevice> {
        Vec::new()
    }
    /// Notices an upgraded hypervisor, and repeats a failed KVM probe when that is due. The owner calls it now and then.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Makes the disk if there is none, then starts the machine, detached.
    ///
    /// # Errors
    /// See [`HypervisorError`]; a failed start leaves no process and no half-made disk.
    fn start<'a>(&'a self, spec: &'a MachineSpec)
    -> BoxFuture<'a, Result<Box<dyn Machine>, HypervisorError>>;
    /// Starts a machine, detached, that takes over a guest from another host. It never runs by itself: once
    /// [`Machine::passage`] is complete, [`Machine::resume`] opens its disks and lets it go on.
    ///
    /// # Errors
    /// As [`Hypervisor::start`]; [`HypervisorError::Unsupported`] without [`Capabilities::live_migration`].
    fn receive<'a>(
        &'a self,
        _: &'a MachineSpec,
        _: &'a Portrait,
    ) -> BoxFuture<'a, Result<Awaiting, HypervisorError>> {
        Box::pin(async { Err(no_migration()) })
    }
    /// Finds a machine that was started earlier, perhaps by a process that is dead by now.
    ///
    /// # Errors
    /// When records are unreadable, or a live process does not answer.
    fn adopt<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<Adopted, HypervisorError>>;
    /// Lists what is on the host.
    ///
    /// # Errors
    /// When the folders cannot be read.
    fn inventory(&self) -> Result<Inventory, HypervisorError>;
    /// A machine's root disk, whether it exists or not, where the backend's disks can have snapshots.
    fn root_disk(&self, _: &MachineId) -> Option<crate::kvm::layers::LayeredDisk> {
        None
    }
    /// The file of a machine's root disk, whether it exists or not. Its directory has all files of the machine.
    fn root_file(&self, id: &MachineId) -> Option<std::path::PathBuf> {
        self.root_disk(id).map(|disk| disk.active)
    }
    /// Ends what still runs of a machine and removes every file of it.
    ///
    /// # Errors
    /// When something stays behind.
    fn delete<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<(), HypervisorError>>;

    /// A connection to a running machine's screen, which speaks RFB (RFC 6143), where [`Capabilities::vnc`] says so.
    ///
    /// # Errors
    /// When it has none.
    fn screen<'a>(&'a self, _: &'a MachineId) -> BoxFuture<'a, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}
