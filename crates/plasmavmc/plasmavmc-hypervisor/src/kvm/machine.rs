//! One running QEMU process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::command::{CONSOLE, MONITOR};
use super::profile::Profile;
use super::qmp::Qmp;
use crate::folders::kill;
use crate::intent::{Ended, Intent};
use crate::process::ProcessIdentity;
use crate::serial::{self, CONSOLE_LOG, ConsoleStream, connect};
use crate::space::Reserve;
use crate::{
    DiskId, HypervisorError, Machine, MachineInfo, MachineSpec, Medium, Passage, PluggedDisk, Portrait,
    RunState, RunningPlatform, VolumeDisk,
};

/// The timeout for a monitor command. On a busy host, QEMU's main loop can stall for seconds.
const COMMAND_LIMIT: Duration = Duration::from_secs(10);
/// How long QEMU gets to close its files after `quit`.
const QUIT_LIMIT: Duration = Duration::from_secs(5);
/// The longest time that a reset is delayed to let the firmware initialize.
const FIRMWARE_LIMIT: Duration = Duration::from_secs(5);
const FIRMWARE_POLL: Duration = Duration::from_millis(50);
const CONNECT_TRIES: u32 = 100;
const CONNECT_PAUSE: Duration = Duration::from_millis(20);
/// How long to wait for the process to exit after its monitor has disconnected.
const DYING_LIMIT: Duration = Duration::from_secs(2);
/// How often to check a process whose monitor has disconnected.
const GONE_POLL: Duration = Duration::from_millis(200);

/// A handle to a QEMU process, with the connection to its monitor.
#[derive(Debug)]
pub(super) struct KvmMachine {
    folder: PathBuf,
    intent: Intent,
    process: ProcessIdentity,
    info: MachineInfo,
    platform: Option<RunningPlatform>,
    qmp: Qmp,
    pub(super) watch: super::guest::GuestWatch,
    /// Set after a start or reset: the time by which the firmware is assumed to have initialized, and the
    /// length of the console log when it began.
    firmware: Option<(Instant, u64)>,
    /// Set once this handle has ended the machine.
    ended: Option<Ended>,
    /// The free-space reserve of each block job that this owner started, by job ID.
    pub(super) reserves: BTreeMap<String, Reserve>,
    /// Whether the disks are known to be active. A migration can leave them inactive.
    pub(super) disks_active: bool,
}

impl KvmMachine {
    /// Connects to the live process that the intent record names.
    pub(super) async fn connect(folder: PathBuf, intent: Intent) -> Result<Self, HypervisorError> {
        let run = intent
            .run
            .clone()
            .ok_or_else(|| HypervisorError::Monitor("the record names no process".into()))?;
        let qmp = open_monitor(&folder).await?;
        let age = SystemTime::now()
            .duration_since(UNIX_EPOCH + Duration::from_millis(run.started_at_unix_ms.unsigned_abs()))
            .unwrap_or_default();
        let info = MachineInfo {
            id: intent.spec.id.clone(),
            epoch: intent.spec.epoch,
            generation: intent.spec.generation,
            pid: run.process.pid,
            started_at_unix_ms: run.started_at_unix_ms,
            accelerator: intent.accelerator.clone(),
        };
        let mut machine = Self {
            folder,
            intent,
            process: run.process,
            info,
            platform: None,
            qmp,
            watch: super::guest::GuestWatch::default(),
            firmware: None,
            ended: None,
            reserves: BTreeMap::new(),
            disks_active: false,
        };
        machine.note_firmware(FIRMWARE_LIMIT.saturating_sub(age));
        if let Some((_, console_length)) = machine.firmware {
            machine.watch.begin_boot(console_length);
        }
        machine.platform = machine.query_platform().await?;
        if let Some(platform) = &machine.platform {
            // A migration target must use the same address bits, even for a guest that an older build
            // started.
            machine.intent.profile.guest.address_bits = platform.address_bits;
        }
        // Pin the machine type of a guest that an older build started.
        if let (None, Some(platform)) = (&machine.profile().guest.machine_type, &machine.platform) {
            machine.intent.profile.guest.machine_type = Some(platform.machine_type.clone());
            machine.intent.write(&machine.folder)?;
        }
        Ok(machine)
    }

    pub(super) const fn profile(&self) -> &Profile {
        &self.intent.profile
    }

    pub(super) const fn pid(&self) -> u32 {
        self.process.pid
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) const fn spec(&self) -> &MachineSpec {
        &self.intent.spec
    }

    /// Records that the root disk has become a volume.
    pub(super) fn set_boot_volume(&mut self, volume: VolumeDisk) -> Result<(), HypervisorError> {
        self.intent.spec.boot_volume = Some(volume);
        self.intent.write(&self.folder)
    }

    fn log_length(&self) -> u64 {
        fs::metadata(self.folder.join(CONSOLE_LOG)).map_or(0, |m| m.len())
    }

    fn note_firmware(&mut self, limit: Duration) {
        self.firmware = (!limit.is_zero()).then(|| (Instant::now() + limit, self.log_length()));
    }

    /// Waits until it is safe to reset the guest.
    ///
    /// SeaBIOS hangs forever if it is reset while it initializes (seen with QEMU 7.2 under TCG, for one in
    /// four resets within the first 120 ms). So this waits until the guest has written to its console, which
    /// the BIOS does not do here, or until the firmware must have finished.
    async fn firmware_is_through(&self) {
        if let Some((until, length)) = self.firmware {
            while Instant::now() < until && self.log_length() <= length {
                tokio::time::sleep(FIRMWARE_POLL).await;
            }
        }
    }

    async fn reset_machine(&mut self) -> Result<(), HypervisorError> {
        // A guest that was paused for the reset executes nothing, and its firmware has either finished or not
        // begun.
        if !matches!(self.query().await?, RunState::Paused(_)) {
            self.firmware_is_through().await;
        }
        self.expect_guest("be reset").await?;
        self.command("system_reset").await?;
        self.watch.begin_boot(self.log_length());
        self.note_firmware(FIRMWARE_LIMIT);
        Ok(())
    }

    async fn command(&mut self, name: &'static str) -> Result<Value, HypervisorError> {
        self.ask(name, json!({})).await
    }

    /// Runs a QMP command, reconnecting first if the monitor has disconnected while the process is alive.
    pub(super) async fn ask(
        &mut self,
        name: &'static str,
        mut arguments: Value,
    ) -> Result<Value, HypervisorError> {
        self.prepare_command(name, &mut arguments)?;
        if self.qmp.is_closed() && self.process.is_alive() {
            self.qmp = open_monitor(&self.folder).await?;
        }
        self.qmp.execute(name, arguments, COMMAND_LIMIT).await
    }

    /// Passes an open file to QEMU under `name`. A later command that takes a descriptor consumes it by that
    /// name.
    pub(super) async fn pass_file(&mut self, name: &str, file: &fs::File) -> Result<(), HypervisorError> {
        self.qmp.send_file(file, COMMAND_LIMIT).await?;
        self.ask("getfd", json!({ "fdname": name })).await.map(drop)
    }

    async fn query(&mut self) -> Result<RunState, HypervisorError> {
        if !self.process.is_alive() {
            return Ok(RunState::Gone);
        }
        let answer = match self.command("query-status").await {
            Ok(answer) => answer,
            // An exiting process closes its sockets a moment before it is gone.
            Err(_) if self.qmp.is_closed() && self.process.wait_end(DYING_LIMIT).await => {
                return Ok(RunState::Gone);
            }
            Err(error) => return Err(error),
        };
        Ok(
            match answer.get("status").and_then(Value::as_str).unwrap_or("unknown") {
                "running" => RunState::Running,
                "shutdown" => RunState::PoweredOff,
                other => RunState::Paused(other.to_owned()),
            },
        )
    }

    /// Fails unless the guest is running or paused.
    pub(super) async fn expect_guest(&mut self, act: &'static str) -> Result<(), HypervisorError> {
        let state = self.query().await?;
        state.expect_guest(&self.info.id, act)
    }

    /// Wakes a guest from ACPI S3, in which it ignores both `cont` and the power button.
    async fn wake_if_suspended(&mut self) -> Result<(), HypervisorError> {
        if self.query().await?.is_suspended() {
            self.command("system_wakeup").await?;
        }
        Ok(())
    }

    async fn end_process(&mut self) -> Result<Ended, HypervisorError> {
        if let Some(ended) = &self.ended {
            return Ok(ended.clone());
        }
        let ended = match self.query().await {
            Ok(RunState::Gone) => Ended::Crashed,
            Ok(state) if state.crash_reason().is_some() => Ended::Crashed,
            Ok(RunState::PoweredOff) => Ended::PoweredOff,
            Ok(RunState::Running | RunState::Paused(_)) | Err(_) => Ended::Forced,
        };
        // `quit` closes the disks cleanly. A process that does not respond or exit in time is killed.
        let quit = self.qmp.execute("quit", json!({}), QUIT_LIMIT).await;
        if quit.is_err() || !self.process.wait_end(QUIT_LIMIT).await {
            kill(&self.process, &self.folder).await?;
        }
        super::tpm::stop(&self.folder).await?;
        if let Some(cgroup) = &self.profile().cgroup {
            cgroup.remove().await;
        }
        self.intent.run = None;
        self.intent.ended = Some(ended.clone());
        self.ended = Some(ended.clone());
        self.intent.write(&self.folder)?;
        Ok(ended)
    }
}

async fn open_monitor(folder: &Path) -> Result<Qmp, HypervisorError> {
    let mut tries = 0;
    let stream = loop {
        match connect(folder, MONITOR).await {
            Ok(stream) => break stream,
            // The socket refuses connections between its creation and QEMU's call to `listen`.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && tries < CONNECT_TRIES => {
                tries += 1;
                tokio::time::sleep(CONNECT_PAUSE).await;
            }
            Err(error) => return Err(HypervisorError::io("connect to", folder.join(MONITOR))(error)),
        }
    };
    Qmp::negotiate(stream, COMMAND_LIMIT).await
}

impl Machine for KvmMachine {
    fn info(&self) -> &MachineInfo {
        &self.info
    }

    fn platform(&self) -> Option<&RunningPlatform> {
        self.platform.as_ref()
    }

    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>> {
        Box::pin(self.query())
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if self.qmp.next_event().await.is_none() {
                tokio::time::sleep(GONE_POLL).await;
            }
        })
    }

    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.expect_guest("be shut down").await?;
            self.wake_if_suspended().await?;
            self.command("system_powerdown").await.map(drop)
        })
    }

    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.expect_guest("be paused").await?;
            self.command("stop").await.map(drop)
        })
    }

    fn pause_for_reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            if self.query().await? == RunState::Running {
                self.firmware_is_through().await;
            }
            self.pause().await
        })
    }

    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(async {
            self.expect_guest("be resumed").await?;
            self.command("cont").await?;
            self.wake_if_suspended().await?;
            self.watch.resumes += 1;
            if self.firmware.is_some() {
                // The guest may have been reset while it was paused, in which case its firmware starts now.
                self.note_firmware(FIRMWARE_LIMIT);
            }
            Ok(())
        })
    }

    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.reset_machine())
    }

    fn end(&mut self) -> BoxFuture<'_, Result<Ended, HypervisorError>> {
        Box::pin(self.end_process())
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

    fn copy<'a>(&'a mut self, id: &'a DiskId, to: &'a Path) -> BoxFuture<'a, Result<(), HypervisorError>> {
        Box::pin(self.begin_copy(id, to))
    }

    fn copied<'a>(&'a mut self, id: &'a DiskId) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(self.copy_is_whole(id))
    }

    fn export(&mut self) -> Option<&mut dyn crate::export::LiveExport> {
        Some(self)
    }

    fn layers(&mut self) -> Option<&mut dyn super::layers::LiveLayers> {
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

    fn resize(&mut self, wanted: crate::MachineSize) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.grow_to(wanted))
    }

    fn set_movable(&mut self, movable: bool) -> Result<bool, HypervisorError> {
        if self.intent.spec.movable != movable {
            let mut intent = self.intent.clone();
            intent.spec.movable = movable;
            intent.write(&self.folder)?;
            self.intent = intent;
        }
        Ok(true)
    }

    fn portrait(&mut self) -> BoxFuture<'_, Result<Portrait, HypervisorError>> {
        Box::pin(self.draw())
    }

    fn send(&mut self) -> BoxFuture<'_, Result<Box<dyn ConsoleStream>, HypervisorError>> {
        Box::pin(self.begin_to_send())
    }

    fn passage(&mut self) -> BoxFuture<'_, Result<Passage, HypervisorError>> {
        Box::pin(self.how_far())
    }

    fn stay(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.end_sending())
    }

    fn activate_disks(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.activate())
    }

    fn mirrors(&mut self) -> Option<&mut dyn super::mirror::Mirrors> {
        Some(self)
    }

    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async {
            let stream = connect(&self.folder, CONSOLE).await?;
            Ok(Box::new(stream) as Box<dyn ConsoleStream>)
        })
    }

    fn console_history(&self, max: usize) -> io::Result<Vec<u8>> {
        serial::history(&self.folder, max)
    }

    fn trim_logs(&self) -> io::Result<()> {
        serial::trim(&self.folder)?;
        if self.profile().confined {
            super::sandbox::release_deleted(self.pid())?;
        }
        Ok(())
    }
}
