//! The handle to one running QEMU process: its monitor connection, its run state and its exit. Sibling
//! modules add the methods for disks, devices and migration.
//!
//! The *intent record* is the file that describes a VM's latest start and identifies its process. Its
//! *profile* holds the choices that were made for that start, such as the machine type and the cgroup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::names::{CONSOLE, MONITOR};
use super::profile::Profile;
use super::qmp::{BlockEvents, Qmp};
use crate::intent::{ExitReason, Intent};
use crate::live_disks::{LiveLayers, Mirrors};
use crate::machine_dirs::kill;
use crate::process::ProcessIdentity;
use crate::serial::{self, CONSOLE_LOG, ConsoleStream, connect};
use crate::space::Reserve;
use crate::{
    DiskId, HypervisorError, Machine, MachineInfo, MachineSpec, Medium, MigrationProgress, MigrationSpec,
    PluggedDisk, RunState, RunningPlatform, VolumeDisk,
};

/// The timeout for a monitor command. On a busy host, QEMU's main loop can stall for seconds.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long QEMU gets to close its files after `quit`.
const QUIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a reset is delayed to let the firmware initialize.
const FIRMWARE_INIT_TIMEOUT: Duration = Duration::from_secs(5);
const FIRMWARE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_CONNECT_RETRIES: u32 = 100;
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for the process to exit after its monitor has disconnected.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check a process whose monitor has disconnected.
const DISCONNECTED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The period in which the guest's firmware initializes.
#[derive(Debug, Clone, Copy)]
struct FirmwareInit {
    /// The time by which the firmware is assumed to have finished.
    deadline: Instant,
    /// The length of the console log when the firmware began.
    console_length: u64,
}

/// A handle to a QEMU process, with the connection to its monitor.
#[derive(Debug)]
pub(super) struct KvmMachine {
    dir: PathBuf,
    intent: Intent,
    process: ProcessIdentity,
    pub(super) info: MachineInfo,
    /// The machine type and CPU properties that the running QEMU reports. `None` for a microvm.
    platform: Option<RunningPlatform>,
    qmp: Qmp,
    pub(super) probe_state: super::guest::ProbeState,
    /// Set after a start or reset.
    firmware_init: Option<FirmwareInit>,
    /// Set once this handle has ended the machine.
    exit_reason: Option<ExitReason>,
    /// For each block job that this handle started, the check that keeps the job from filling the host's file
    /// system. The key is the job's ID.
    pub(super) reserves: BTreeMap<String, Reserve>,
    /// Whether QEMU is known to have the disks open for writing. A migration can leave them closed.
    pub(super) disks_active: bool,
    pub(super) downtime_limit: super::downtime::DowntimeLimit,
    /// The number of failed requests that have been reported for each disk. `None` until QEMU has been asked.
    pub(super) failure_counts: Option<BTreeMap<Option<DiskId>, u64>>,
}

impl KvmMachine {
    /// Connects to the live process that the intent record names.
    pub(super) async fn connect(dir: PathBuf, intent: Intent) -> Result<Self, HypervisorError> {
        let run = intent
            .run
            .clone()
            .ok_or_else(|| HypervisorError::Monitor("the record names no process".into()))?;
        let qmp = open_monitor(&dir).await?;
        let started_at = UNIX_EPOCH + Duration::from_millis(run.started_at_unix_ms.unsigned_abs());
        let age = SystemTime::now().duration_since(started_at).unwrap_or_default();
        let info = MachineInfo {
            id: intent.spec.id.clone(),
            epoch: intent.spec.epoch,
            generation: intent.spec.generation,
            pid: run.process.pid,
            started_at_unix_ms: run.started_at_unix_ms,
            accelerator: intent.accelerator.clone(),
        };
        let mut machine = Self {
            dir,
            intent,
            process: run.process,
            info,
            platform: None,
            qmp,
            probe_state: super::guest::ProbeState::default(),
            firmware_init: None,
            exit_reason: None,
            reserves: BTreeMap::new(),
            disks_active: false,
            downtime_limit: Default::default(),
            failure_counts: None,
        };

        // A process that started only moments ago may still be in its firmware.
        machine.begin_firmware_init(FIRMWARE_INIT_TIMEOUT.saturating_sub(age));
        if let Some(FirmwareInit { console_length, .. }) = machine.firmware_init {
            machine.probe_state.begin_boot(console_length);
        }

        // The profile of a guest that an older build started lacks the address bits and the machine type. A
        // migration target must use the same values, so take them from the running QEMU.
        machine.platform = machine.query_platform().await?;
        if let Some(platform) = &machine.platform {
            let guest = &mut machine.intent.profile.guest;
            guest.address_bits = platform.address_bits;
            if guest.machine_type.is_none() {
                guest.machine_type = Some(platform.machine_type.clone());
                machine.intent.write(&machine.dir)?;
            }
        }
        Ok(machine)
    }

    pub(super) const fn profile(&self) -> &Profile {
        &self.intent.profile
    }

    pub(super) const fn pid(&self) -> u32 {
        self.process.pid
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) const fn spec(&self) -> &MachineSpec {
        &self.intent.spec
    }

    /// Records that the root disk has become a volume.
    pub(super) fn set_boot_volume(&mut self, volume: VolumeDisk) -> Result<(), HypervisorError> {
        self.intent.spec.boot_volume = Some(volume);
        self.intent.write(&self.dir)
    }

    fn console_log_length(&self) -> u64 {
        fs::metadata(self.dir.join(CONSOLE_LOG)).map_or(0, |m| m.len())
    }

    /// Notes that a reset is unsafe for up to `limit`. A zero `limit` means that the firmware has finished.
    fn begin_firmware_init(&mut self, limit: Duration) {
        self.firmware_init = if limit.is_zero() {
            None
        } else {
            Some(FirmwareInit {
                deadline: Instant::now() + limit,
                console_length: self.console_log_length(),
            })
        };
    }

    /// Waits until it is safe to reset the guest.
    ///
    /// SeaBIOS hangs forever if it is reset while it initializes (seen with QEMU 7.2 under TCG, for one in
    /// four resets within the first 120 ms). The BIOS writes nothing to the serial console, so any output
    /// there shows that it has finished. This waits for such output, or until the deadline.
    async fn wait_for_firmware_init(&self) {
        if let Some(init) = self.firmware_init {
            while Instant::now() < init.deadline && self.console_log_length() <= init.console_length {
                tokio::time::sleep(FIRMWARE_POLL_INTERVAL).await;
            }
        }
    }

    async fn reset_machine(&mut self) -> Result<(), HypervisorError> {
        // A paused guest makes no progress, so waiting would not help. `pause_for_reset` waits before it
        // pauses.
        let is_paused = matches!(self.query_state().await?, RunState::Paused(_));
        if !is_paused {
            self.wait_for_firmware_init().await;
        }
        self.require_guest("be reset").await?;
        self.qmp_command_without_args("system_reset").await?;
        self.probe_state.begin_boot(self.console_log_length());
        self.begin_firmware_init(FIRMWARE_INIT_TIMEOUT);
        Ok(())
    }

    async fn qmp_command_without_args(&mut self, name: &'static str) -> Result<Value, HypervisorError> {
        self.qmp_command(name, json!({})).await
    }

    /// Runs a QMP command, reconnecting first if the monitor has disconnected while the process is alive.
    pub(super) async fn qmp_command(
        &mut self,
        name: &'static str,
        mut arguments: Value,
    ) -> Result<Value, HypervisorError> {
        // For a command that adds a disk or device, this adds tuning options and grants access to the files.
        self.prepare_command(name, &mut arguments)?;
        if self.qmp.is_closed() && self.process.is_alive() {
            self.qmp = open_monitor(&self.dir).await?;
        }
        self.qmp.execute(name, arguments, COMMAND_TIMEOUT).await
    }

    pub(super) fn take_block_events(&mut self) -> BlockEvents {
        self.qmp.take_block_events()
    }

    /// Passes an open file to QEMU under `name`. A later command that takes a descriptor consumes it by that
    /// name.
    pub(super) async fn pass_file(&mut self, name: &str, file: &fs::File) -> Result<(), HypervisorError> {
        self.qmp.send_file(file, COMMAND_TIMEOUT).await?;
        self.qmp_command("getfd", json!({ "fdname": name }))
            .await
            .map(drop)
    }

    async fn query_state(&mut self) -> Result<RunState, HypervisorError> {
        if !self.process.is_alive() {
            return Ok(RunState::Gone);
        }
        let response = match self.qmp_command_without_args("query-status").await {
            Ok(response) => response,
            Err(error) => {
                // An exiting process closes its sockets a moment before it is gone.
                let has_exited = self.qmp.is_closed() && self.process.wait_for_exit(EXIT_TIMEOUT).await;
                if has_exited {
                    return Ok(RunState::Gone);
                }
                return Err(error);
            }
        };
        let status = response["status"].as_str().unwrap_or("unknown");
        Ok(match status {
            "running" => RunState::Running,
            "shutdown" => RunState::PoweredOff,
            other => RunState::Paused(other.to_owned()),
        })
    }

    /// Fails unless the guest is running or paused. The error says that the guest cannot do `action`.
    pub(super) async fn require_guest(&mut self, action: &'static str) -> Result<(), HypervisorError> {
        let state = self.query_state().await?;
        state.require_guest(&self.info.id, action)
    }

    /// Wakes a guest from ACPI S3, in which it ignores both `cont` and the power button.
    async fn wake_if_suspended(&mut self) -> Result<(), HypervisorError> {
        if self.query_state().await?.is_suspended() {
            self.qmp_command_without_args("system_wakeup").await?;
        }
        Ok(())
    }

    /// Ends QEMU and its TPM emulator, and records why the guest ended. A repeated call returns the same
    /// reason.
    async fn end_process(&mut self) -> Result<ExitReason, HypervisorError> {
        if let Some(reason) = &self.exit_reason {
            return Ok(reason.clone());
        }
        let reason = match self.query_state().await {
            Ok(RunState::Gone) => ExitReason::Crashed,
            Ok(state) if state.crash_reason().is_some() => ExitReason::Crashed,
            Ok(RunState::PoweredOff) => ExitReason::PoweredOff,
            Ok(RunState::Running | RunState::Paused(_)) | Err(_) => ExitReason::Forced,
        };

        // `quit` closes the disks cleanly. A process that does not respond or exit in time is killed.
        let quit = self.qmp.execute("quit", json!({}), QUIT_TIMEOUT).await;
        if quit.is_err() || !self.process.wait_for_exit(QUIT_TIMEOUT).await {
            kill(&self.process, &self.dir).await?;
        }
        super::tpm::stop(&self.dir).await?;
        if let Some(cgroup) = &self.profile().cgroup {
            cgroup.remove().await;
        }

        self.intent.run = None;
        self.intent.ended = Some(reason.clone());
        self.exit_reason = Some(reason.clone());
        self.intent.write(&self.dir)?;
        Ok(reason)
    }
}

async fn open_monitor(dir: &Path) -> Result<Qmp, HypervisorError> {
    let mut tries = 0;
    let stream = loop {
        match connect(dir, MONITOR).await {
            Ok(stream) => break stream,
            // The socket refuses connections between its creation and QEMU's call to `listen`.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && tries < MAX_CONNECT_RETRIES => {
                tries += 1;
                tokio::time::sleep(CONNECT_RETRY_INTERVAL).await;
            }
            Err(error) => return Err(HypervisorError::io("connect to", dir.join(MONITOR))(error)),
        }
    };
    Qmp::negotiate(stream, COMMAND_TIMEOUT).await
}

impl Machine for KvmMachine {
    fn info(&self) -> &MachineInfo {
        &self.info
    }

    fn platform(&self) -> Option<&RunningPlatform> {
        self.platform.as_ref()
    }

    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>> {
        Box::pin(self.query_state())
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let event = self.qmp.next_event().await;
            if event.is_none() {
                // The monitor has disconnected and sends no more events, so the caller must poll.
                tokio::time::sleep(DISCONNECTED_POLL_INTERVAL).await;
            }
        })
    }

    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.require_guest("be shut down").await?;
            self.wake_if_suspended().await?;
            self.qmp_command_without_args("system_powerdown").await.map(drop)
        })
    }

    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.require_guest("be paused").await?;
            self.qmp_command_without_args("stop").await.map(drop)
        })
    }

    fn pause_for_reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            if self.query_state().await? == RunState::Running {
                self.wait_for_firmware_init().await;
            }
            self.pause().await
        })
    }

    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.require_guest("be resumed").await?;
            self.qmp_command_without_args("cont").await?;
            self.wake_if_suspended().await?;
            self.probe_state.resumes += 1;
            if self.firmware_init.is_some() {
                // The guest may have been reset while it was paused, in which case its firmware starts now.
                self.begin_firmware_init(FIRMWARE_INIT_TIMEOUT);
            }
            Ok(())
        })
    }

    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.reset_machine())
    }

    fn end(&mut self) -> BoxFuture<'_, Result<ExitReason, HypervisorError>> {
        Box::pin(self.end_process())
    }

    fn end_keeping_checkpoints<'a>(
        &'a mut self,
        disks: &'a [super::layers::LayeredDisk],
    ) -> BoxFuture<'a, Result<ExitReason, HypervisorError>> {
        Box::pin(self.save_checkpoints_and_end(disks))
    }

    fn probe_guest(&mut self) -> BoxFuture<'_, Result<crate::GuestProbe, HypervisorError>> {
        Box::pin(self.probe())
    }

    fn media(&mut self) -> BoxFuture<'_, Result<Vec<Option<String>>, HypervisorError>> {
        Box::pin(self.inserted_media())
    }

    fn change_medium<'a>(
        &'a mut self,
        drive: usize,
        medium: Option<&'a Medium>,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.replace_medium(drive, medium))
    }

    fn disks(&mut self) -> BoxFuture<'_, Result<Vec<PluggedDisk>, HypervisorError>> {
        Box::pin(self.open_disks())
    }

    fn open_volume<'a>(&'a mut self, disk: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.add_node(disk))
    }

    fn plug<'a>(&'a mut self, disk: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.plug_disk(disk))
    }

    fn unplug<'a>(&'a mut self, id: &'a DiskId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.unplug_disk(id))
    }

    fn grow<'a>(&'a mut self, id: &'a DiskId, size_bytes: u64) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.grow_disk(id, size_bytes))
    }

    fn limit_disks<'a>(
        &'a mut self,
        limits: &'a BTreeMap<Option<DiskId>, crate::DiskLimits>,
    ) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(self.throttle_disks(limits))
    }

    fn start_copy<'a>(
        &'a mut self,
        id: &'a DiskId,
        to: &'a Path,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.begin_copy(id, to))
    }

    fn poll_copy<'a>(&'a mut self, id: &'a DiskId) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(self.copy_is_complete(id))
    }

    fn disk_faults(&mut self) -> BoxFuture<'_, Result<Vec<crate::DiskFault>, HypervisorError>> {
        Box::pin(self.new_disk_faults())
    }

    fn export(&mut self) -> Option<&mut dyn crate::export::LiveExport> {
        Some(self)
    }

    fn layers(&mut self) -> Option<&mut dyn LiveLayers> {
        Some(self)
    }

    fn nics(&mut self) -> BoxFuture<'_, Result<Vec<crate::NicId>, HypervisorError>> {
        Box::pin(self.plugged_nics())
    }

    fn plug_nic<'a>(
        &'a mut self,
        nic: &'a crate::SecondaryNic,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.add_nic(nic))
    }

    fn unplug_nic(&mut self, id: crate::NicId) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.remove_nic(id))
    }

    fn size(&mut self) -> BoxFuture<'_, Result<Option<crate::MachineSize>, HypervisorError>> {
        Box::pin(async { Ok(Some(self.topology().await?.size())) })
    }

    fn resize(&mut self, desired: crate::MachineSize) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.grow_to(desired))
    }

    fn set_movable(&mut self, movable: bool) -> Result<bool, HypervisorError> {
        if self.intent.spec.movable != movable {
            let mut intent = self.intent.clone();
            intent.spec.movable = movable;
            intent.write(&self.dir)?;
            self.intent = intent;
        }
        // This backend can make the change while the guest runs.
        Ok(true)
    }

    fn migration_spec(&mut self) -> BoxFuture<'_, Result<MigrationSpec, HypervisorError>> {
        Box::pin(self.describe_for_migration())
    }

    fn start_migration(&mut self) -> BoxFuture<'_, Result<Box<dyn ConsoleStream>, HypervisorError>> {
        Box::pin(self.start_outgoing_migration())
    }

    fn migration_progress(&mut self) -> BoxFuture<'_, Result<MigrationProgress, HypervisorError>> {
        Box::pin(self.poll_migration())
    }

    fn cancel_migration(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.cancel_outgoing_migration())
    }

    fn activate_disks(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.activate())
    }

    fn mirrors(&mut self) -> Option<&mut dyn Mirrors> {
        Some(self)
    }

    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async {
            let stream = connect(&self.dir, CONSOLE).await?;
            Ok(Box::new(stream) as Box<dyn ConsoleStream>)
        })
    }

    fn console_history(&self, max: usize) -> io::Result<Vec<u8>> {
        serial::history(&self.dir, max)
    }

    fn trim_logs(&self) -> io::Result<()> {
        serial::trim(&self.dir)?;
        // This periodic call also frees deleted files that are still mounted in QEMU's sandbox.
        if self.profile().confined {
            super::sandbox::release_deleted(self.pid())?;
        }
        Ok(())
    }
}
