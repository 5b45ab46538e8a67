//! A strict fake hypervisor for testing code that manages machines.
//!
//! It rejects the same requests as a real backend (a second start, an invalid specification, a missing
//! image). Its machines are stored in a [`FakeHost`], so a second backend on the same host can adopt them, as
//! happens after an agent restart. It is never used as a fallback: it exists only with this crate's `fake`
//! feature, which only tests enable.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;

use crate::serial::ConsoleStream;
use crate::{
    Accelerator, AcceleratorKind, AdoptOutcome, Capabilities, DiskId, ExitReason, Hypervisor,
    HypervisorError, Inventory, Machine, MachineId, MachineInfo, MachineSpec, PluggedDisk, RunState,
    VolumeDisk,
};

/// How often `changed` polls the machine's state.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The console output of a guest on each boot.
const BOOT_BANNER: &[u8] = b"imitated console\r\n";
const CONSOLE_BUFFER_BYTES: usize = 4096;
/// A fake process's pid is this number plus the count of starts so far. A handle compares pids to notice
/// that its process has been replaced.
const PID_BASE: u32 = 1_000_000;

#[derive(Debug, Clone)]
struct FakeMachine {
    spec: MachineSpec,
    pid: u32,
    state: RunState,
    /// `None` while the process is alive.
    exit_reason: Option<ExitReason>,
    resets: u32,
    /// The machine was reset while paused. Any number of such resets count as one when it resumes.
    reset_pending: bool,
    /// The size of each open volume in bytes. It is 0 until the volume is grown.
    disks: BTreeMap<DiskId, u64>,
}

impl FakeMachine {
    fn is_alive(&self) -> bool {
        self.exit_reason.is_none()
    }
}

#[derive(Debug, Default)]
struct HostState {
    machines: BTreeMap<MachineId, FakeMachine>,
    starts: u32,
    starts_to_fail: u32,
    ignore_power_button: bool,
    reset_replaces_process: bool,
    ignore_unplug: bool,
}

/// The machines of one simulated host. They outlive any backend that uses the host.
#[derive(Debug, Clone, Default)]
pub struct FakeHost(Arc<Mutex<HostState>>);

impl FakeHost {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn state(&self) -> MutexGuard<'_, HostState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of processes started so far.
    #[must_use]
    pub fn starts(&self) -> u32 {
        self.state().starts
    }

    /// Returns the number of resets that the guest has experienced.
    #[must_use]
    pub fn resets(&self, id: &MachineId) -> u32 {
        self.state().machines.get(id).map_or(0, |machine| machine.resets)
    }

    /// Returns the specification that the machine was started with, if it is still running.
    #[must_use]
    pub fn running(&self, id: &MachineId) -> Option<MachineSpec> {
        self.state()
            .machines
            .get(id)
            .filter(|machine| machine.is_alive())
            .map(|machine| machine.spec.clone())
    }

    /// Makes the next `count` starts fail.
    pub fn fail_starts(&self, count: u32) {
        self.state().starts_to_fail = count;
    }

    /// Sets whether guests ignore the power button.
    pub fn set_ignore_power_button(&self, ignore: bool) {
        self.state().ignore_power_button = ignore;
    }

    /// Sets whether guests ignore requests to release a disk.
    pub fn set_ignore_unplug(&self, ignore: bool) {
        self.state().ignore_unplug = ignore;
    }

    /// Returns the volumes that the machine has open.
    #[must_use]
    pub fn disks(&self, id: &MachineId) -> Vec<DiskId> {
        match self.state().machines.get(id) {
            Some(machine) if machine.is_alive() => machine.disks.keys().cloned().collect(),
            _ => Vec::new(),
        }
    }

    /// Sets whether a reset replaces the process with a new one, as it does with Firecracker.
    pub fn replace_on_reset(&self, replaces: bool) {
        self.state().reset_replaces_process = replaces;
    }

    /// Simulates a reset that replaced the guest's process before the owner could record it.
    pub fn replace_process(&self, id: &MachineId) {
        let mut state = self.state();
        state.starts += 1;
        let pid = PID_BASE + state.starts;
        if let Some(machine) = state.machines.get_mut(id) {
            machine.pid = pid;
            machine.resets += 1;
            machine.state = RunState::Running;
        }
    }

    /// Simulates the guest powering itself off.
    pub fn power_off(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.state = RunState::PoweredOff;
        }
    }

    /// Pauses the guest's vCPUs without its owner's knowledge.
    pub fn pause_externally(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.state = RunState::Paused("paused".to_owned());
        }
    }

    /// Simulates a reset of a paused guest that the owner has not recorded.
    pub fn reset_while_paused(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.reset_pending = true;
        }
    }

    /// Simulates a guest kernel panic. The process keeps running.
    pub fn panic(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.state = RunState::Paused("guest-panicked".to_owned());
        }
    }

    /// Simulates a crash of the hypervisor process.
    pub fn crash(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.state = RunState::Gone;
            machine.exit_reason = Some(ExitReason::Crashed);
        }
    }
}

/// A backend whose machines are stored in a [`FakeHost`].
#[derive(Debug)]
pub struct FakeHypervisor {
    name: &'static str,
    host: FakeHost,
    accelerator: Accelerator,
}

impl FakeHypervisor {
    /// Creates a backend named `kvm`.
    #[must_use]
    pub fn new(host: FakeHost) -> Self {
        Self::named("kvm", host)
    }

    /// Creates a backend with the given name, to test that callers treat backends alike apart from their
    /// names.
    #[must_use]
    pub fn named(name: &'static str, host: FakeHost) -> Self {
        let reason = "an imitation for tests".to_owned();
        Self {
            name,
            host,
            accelerator: Accelerator {
                kind: AcceleratorKind::Tcg,
                reason,
            },
        }
    }

    fn machine_handle(&self, machine: &FakeMachine) -> Box<dyn Machine> {
        let info = MachineInfo {
            id: machine.spec.id.clone(),
            epoch: machine.spec.epoch,
            generation: machine.spec.generation,
            pid: machine.pid,
            started_at_unix_ms: 1,
            accelerator: "tcg".to_owned(),
        };
        Box::new(FakeMachineHandle {
            host: self.host.clone(),
            info,
            last_status: None,
        })
    }
}

#[derive(Debug)]
struct FakeMachineHandle {
    host: FakeHost,
    info: MachineInfo,
    /// The state that `status` last returned. `changed` waits until the state differs from it.
    last_status: Option<RunState>,
}

impl FakeMachineHandle {
    fn current_state(&self) -> RunState {
        match self.host.state().machines.get(&self.info.id) {
            Some(machine) if machine.pid == self.info.pid => machine.state.clone(),
            _ => RunState::Gone,
        }
    }

    /// Whether another live machine has the volume open. QEMU's file lock would then refuse it.
    fn is_open_elsewhere(&self, volume: &DiskId) -> bool {
        let state = self.host.state();
        state
            .machines
            .values()
            .filter(|machine| machine.is_alive() && machine.spec.id != self.info.id)
            .any(|machine| machine.disks.contains_key(volume))
    }

    /// Applies a change to the machine, or fails if it has no guest. `action` completes the error message
    /// "it cannot ...".
    fn with_guest(
        &self,
        action: &'static str,
        change: impl FnOnce(&mut FakeMachine),
    ) -> Result<(), HypervisorError> {
        self.current_state().require_guest(&self.info.id, action)?;
        match self.host.state().machines.get_mut(&self.info.id) {
            Some(machine) if machine.pid == self.info.pid && machine.is_alive() => {
                change(machine);
                Ok(())
            }
            _ => Err(HypervisorError::Monitor("the machine hung up".to_owned())),
        }
    }
}

impl Machine for FakeMachineHandle {
    fn info(&self) -> &MachineInfo {
        &self.info
    }

    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>> {
        let state = self.current_state();
        self.last_status = Some(state.clone());
        Box::pin(async move { Ok(state) })
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while self.last_status.as_ref() == Some(&self.current_state()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let ignores_button = self.host.state().ignore_power_button;
        let result = self.with_guest("be asked to switch off", |machine| {
            if !ignores_button {
                machine.state = RunState::PoweredOff;
            }
        });
        Box::pin(async move { result })
    }

    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let result = self.with_guest("be paused", |machine| {
            machine.state = RunState::Paused("paused".to_owned())
        });
        Box::pin(async move { result })
    }

    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let result = self.with_guest("go on", |machine| {
            machine.state = RunState::Running;
            if machine.reset_pending {
                machine.reset_pending = false;
                machine.resets += 1;
            }
        });
        Box::pin(async move { result })
    }

    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let replaces_process = self.host.state().reset_replaces_process;
        let has_guest = self
            .current_state()
            .require_guest(&self.info.id, "be reset")
            .is_ok();
        if replaces_process && has_guest {
            self.host.replace_process(&self.info.id);
            // The handle follows the machine to its new process.
            if let Some(machine) = self.host.state().machines.get(&self.info.id) {
                self.info.pid = machine.pid;
            }
            return Box::pin(async { Ok(()) });
        }
        let result = self.with_guest("be reset", |machine| match machine.state {
            RunState::Paused(_) => machine.reset_pending = true,
            _ => machine.resets += 1,
        });
        Box::pin(async move { result })
    }

    fn end(&mut self) -> BoxFuture<'_, Result<ExitReason, HypervisorError>> {
        let mut state = self.host.state();
        let exit_reason = match state.machines.get_mut(&self.info.id) {
            Some(machine) if machine.pid == self.info.pid => {
                let reason = match machine.state {
                    RunState::PoweredOff => ExitReason::PoweredOff,
                    RunState::Gone => ExitReason::Crashed,
                    _ if machine.state.crash_reason().is_some() => ExitReason::Crashed,
                    RunState::Running | RunState::Paused(_) => ExitReason::Forced,
                };
                machine.state = RunState::Gone;
                // An exit reason that was recorded earlier is kept.
                machine.exit_reason.get_or_insert(reason).clone()
            }
            _ => ExitReason::Crashed,
        };
        Box::pin(async move { Ok(exit_reason) })
    }

    fn disks(&mut self) -> BoxFuture<'_, Result<Vec<PluggedDisk>, HypervisorError>> {
        let mut disks = Vec::new();
        let result = self.with_guest("tell its disks", |machine| {
            disks.extend(machine.disks.iter().map(|(id, size)| PluggedDisk {
                id: id.clone(),
                in_guest: true,
                size_bytes: *size,
            }));
        });
        Box::pin(async move { result.map(|()| disks) })
    }

    fn plug<'a>(&'a mut self, disk: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let result = if self.is_open_elsewhere(&disk.id) {
            Err(HypervisorError::Monitor(
                "Failed to get \"write\" lock".to_owned(),
            ))
        } else {
            self.with_guest("be given a disk", |machine| {
                machine.disks.entry(disk.id.clone()).or_insert(0);
            })
        };
        Box::pin(async move { result })
    }

    fn unplug<'a>(&'a mut self, id: &'a DiskId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let ignores_unplug = self.host.state().ignore_unplug;
        let result = self.with_guest("be asked for a disk", |machine| {
            if !ignores_unplug {
                machine.disks.remove(id);
            }
        });
        Box::pin(async move { result })
    }

    fn grow<'a>(&'a mut self, id: &'a DiskId, size_bytes: u64) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let result = self.with_guest("have a larger disk", |machine| {
            if let Some(size) = machine.disks.get_mut(id) {
                *size = size_bytes;
            }
        });
        Box::pin(async move { result })
    }

    fn start_copy<'a>(
        &'a mut self,
        id: &'a DiskId,
        to: &'a Path,
    ) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let mut is_open = false;
        let result = self.with_guest("have a volume copied", |machine| {
            is_open = machine.disks.contains_key(id)
        });
        Box::pin(async move {
            result?;
            if !is_open {
                return Err(HypervisorError::Monitor(format!("volume {id} is not open")));
            }
            // A fake volume has no data, so an empty image of 1 MiB stands in for the copy.
            crate::kvm::volume_file::create_empty(to, 1 << 20).await
        })
    }

    fn poll_copy<'a>(&'a mut self, _: &'a DiskId) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        // `start_copy` has already completed the copy.
        Box::pin(async { Ok(true) })
    }

    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async {
            // The console prints one line and discards all input, like a guest with no user logged in.
            let (host_end, mut guest_end) = tokio::io::duplex(CONSOLE_BUFFER_BYTES);
            guest_end.write_all(BOOT_BANNER).await?;
            Ok(Box::new(tokio::io::join(host_end, tokio::io::sink())) as Box<dyn ConsoleStream>)
        })
    }

    fn console_history(&self, max: usize) -> io::Result<Vec<u8>> {
        let boots = self.host.resets(&self.info.id) as usize + 1;
        let history = BOOT_BANNER.repeat(boots);
        let tail_start = history.len().saturating_sub(max);
        Ok(history[tail_start..].to_vec())
    }

    fn trim_logs(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Hypervisor for FakeHypervisor {
    fn name(&self) -> &'static str {
        self.name
    }

    fn accelerator(&self) -> &Accelerator {
        &self.accelerator
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_vcpus: crate::spec::MAX_VCPUS,
            user_network: true,
            reboot_by_guest: true,
            reset_in_place: !self.host.state().reset_replaces_process,
            vnc: false,
            hot_plug_disks: true,
            live_migration: false,
        }
    }

    fn start<'a>(
        &'a self,
        spec: &'a MachineSpec,
    ) -> BoxFuture<'a, Result<Box<dyn Machine>, HypervisorError>> {
        Box::pin(async move {
            spec.validate()?;
            if spec.disk.base().is_some_and(|image| !image.is_file()) {
                let error = io::Error::from(io::ErrorKind::NotFound);
                return Err(HypervisorError::io("open", &spec.disk.image)(error));
            }
            let mut state = self.host.state();
            if state.machines.get(&spec.id).is_some_and(FakeMachine::is_alive) {
                return Err(HypervisorError::AlreadyRunning(spec.id.to_string()));
            }
            if state.starts_to_fail > 0 {
                state.starts_to_fail -= 1;
                let message = "told to fail".to_owned();
                return Err(HypervisorError::Program {
                    program: "imitation",
                    message,
                });
            }

            state.starts += 1;
            let pid = PID_BASE + state.starts;
            let machine = FakeMachine {
                spec: spec.clone(),
                pid,
                state: RunState::Running,
                exit_reason: None,
                resets: 0,
                reset_pending: false,
                disks: spec
                    .volumes
                    .iter()
                    .chain(&spec.boot_volume)
                    .map(|volume| (volume.id.clone(), 0))
                    .collect(),
            };
            state.machines.insert(spec.id.clone(), machine.clone());
            Ok(self.machine_handle(&machine))
        })
    }

    fn adopt<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<AdoptOutcome, HypervisorError>> {
        let adopted = match self.host.state().machines.get(id) {
            None => AdoptOutcome::Absent,
            Some(FakeMachine {
                spec,
                exit_reason: Some(ended),
                ..
            }) => AdoptOutcome::Ended {
                epoch: spec.epoch,
                generation: spec.generation,
                reason: ended.clone(),
            },
            Some(machine) => AdoptOutcome::Running(self.machine_handle(machine)),
        };
        Box::pin(async move { Ok(adopted) })
    }

    fn inventory(&self) -> Result<Inventory, HypervisorError> {
        let machines = self.host.state().machines.keys().cloned().collect();
        Ok(Inventory {
            machines,
            orphans: Vec::new(),
        })
    }

    fn delete<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        self.host.state().machines.remove(id);
        Box::pin(async { Ok(()) })
    }
}
