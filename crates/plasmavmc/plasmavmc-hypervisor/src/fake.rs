//! A strict fake hypervisor for testing code that manages machines.
//!
//! It rejects the same requests as a real backend (a second start, an invalid specification, a missing
//! image). Its machines are stored in a [`FakeHost`], so a second backend on the same host can adopt them, as
//! happens after an agent restart. It is never used as a fallback: it exists only with this crate's `fake`
//! feature, which only tests enable.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;

use crate::serial::ConsoleStream;
use crate::{
    Accelerator, AcceleratorKind, Adopted, Capabilities, DiskId, Ended, Hypervisor, HypervisorError,
    Inventory, Machine, MachineId, MachineInfo, MachineSpec, PluggedDisk, RunState, VolumeDisk,
};

/// How often `changed` polls the machine's state.
const POLL: Duration = Duration::from_millis(5);
/// The console output of a guest on each boot.
const GREETING: &[u8] = b"imitated console\r\n";
const CONSOLE_BYTES: usize = 4096;

#[derive(Debug, Clone)]
struct FakeMachine {
    spec: MachineSpec,
    pid: u32,
    state: RunState,
    ended: Option<Ended>,
    resets: u32,
    /// The machine was reset while paused. Any number of such resets count as one when it resumes.
    fresh: bool,
    /// The size of each open volume.
    disks: BTreeMap<DiskId, u64>,
}

#[derive(Debug, Default)]
struct State {
    machines: BTreeMap<MachineId, FakeMachine>,
    starts: u32,
    fail_starts: u32,
    deaf_guests: bool,
    replaces: bool,
    clinging_guests: bool,
}

/// The machines of one simulated host. They outlive any backend that uses the host.
#[derive(Debug, Clone, Default)]
pub struct FakeHost(Arc<Mutex<State>>);

impl FakeHost {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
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
        self.state().machines.get(id).map_or(0, |m| m.resets)
    }

    /// Returns the specification that the machine was started with, if it is still running.
    #[must_use]
    pub fn running(&self, id: &MachineId) -> Option<MachineSpec> {
        self.state()
            .machines
            .get(id)
            .filter(|m| m.ended.is_none())
            .map(|m| m.spec.clone())
    }

    /// Makes the next `count` starts fail.
    pub fn fail_starts(&self, count: u32) {
        self.state().fail_starts = count;
    }

    /// Sets whether guests ignore the power button.
    pub fn deaf_guests(&self, deaf: bool) {
        self.state().deaf_guests = deaf;
    }

    /// Sets whether guests ignore requests to release a disk.
    pub fn clinging_guests(&self, clinging: bool) {
        self.state().clinging_guests = clinging;
    }

    /// Returns the volumes that the machine has open.
    #[must_use]
    pub fn disks(&self, id: &MachineId) -> Vec<DiskId> {
        let state = self.state();
        let machine = state.machines.get(id).filter(|m| m.ended.is_none());
        machine.map_or_else(Vec::new, |m| m.disks.keys().cloned().collect())
    }

    /// Sets whether a reset replaces the process with a new one, as it does with Firecracker.
    pub fn replace_on_reset(&self, replaces: bool) {
        self.state().replaces = replaces;
    }

    /// Simulates a reset that replaced the guest's process before the owner could record it.
    pub fn replace(&self, id: &MachineId) {
        let mut state = self.state();
        state.starts += 1;
        let pid = 1_000_000 + state.starts;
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
    pub fn freeze(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.state = RunState::Paused("paused".to_owned());
        }
    }

    /// Simulates a reset of a paused guest that the owner has not recorded.
    pub fn reset_frozen(&self, id: &MachineId) {
        if let Some(machine) = self.state().machines.get_mut(id) {
            machine.fresh = true;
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
            machine.ended = Some(Ended::Crashed);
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

    fn machine(&self, machine: &FakeMachine) -> Box<dyn Machine> {
        let info = MachineInfo {
            id: machine.spec.id.clone(),
            epoch: machine.spec.epoch,
            generation: machine.spec.generation,
            pid: machine.pid,
            started_at_unix_ms: 1,
            accelerator: "tcg".to_owned(),
        };
        Box::new(FakeRunning {
            host: self.host.clone(),
            info,
            seen: None,
        })
    }
}

#[derive(Debug)]
struct FakeRunning {
    host: FakeHost,
    info: MachineInfo,
    /// The state that `status` last returned. `changed` waits until the state differs from it.
    seen: Option<RunState>,
}

impl FakeRunning {
    fn now(&self) -> RunState {
        match self.host.state().machines.get(&self.info.id) {
            Some(machine) if machine.pid == self.info.pid => machine.state.clone(),
            _ => RunState::Gone,
        }
    }

    /// Applies a change to the machine, or fails if it has no guest. `name` describes the action for the
    /// error.
    fn act(&self, name: &'static str, act: impl FnOnce(&mut FakeMachine)) -> Result<(), HypervisorError> {
        self.now().expect_guest(&self.info.id, name)?;
        match self.host.state().machines.get_mut(&self.info.id) {
            Some(machine) if machine.pid == self.info.pid && machine.ended.is_none() => {
                act(machine);
                Ok(())
            }
            _ => Err(HypervisorError::Monitor("the machine hung up".to_owned())),
        }
    }
}

impl Machine for FakeRunning {
    fn info(&self) -> &MachineInfo {
        &self.info
    }

    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>> {
        let now = self.now();
        self.seen = Some(now.clone());
        Box::pin(async move { Ok(now) })
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while self.seen.as_ref() == Some(&self.now()) {
                tokio::time::sleep(POLL).await;
            }
        })
    }

    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let deaf = self.host.state().deaf_guests;
        let result = self.act("be asked to switch off", |m| {
            if !deaf {
                m.state = RunState::PoweredOff;
            }
        });
        Box::pin(async move { result })
    }

    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let result = self.act("be paused", |m| m.state = RunState::Paused("paused".to_owned()));
        Box::pin(async move { result })
    }

    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let result = self.act("go on", |m| {
            m.state = RunState::Running;
            m.resets += u32::from(std::mem::take(&mut m.fresh));
        });
        Box::pin(async move { result })
    }

    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        let replaces = self.host.state().replaces;
        if replaces && self.now().expect_guest(&self.info.id, "be reset").is_ok() {
            self.host.replace(&self.info.id);
            let pid = self.host.state().machines.get(&self.info.id).map(|m| m.pid);
            self.info.pid = pid.unwrap_or(self.info.pid);
            return Box::pin(async { Ok(()) });
        }
        let result = self.act("be reset", |m| match m.state {
            RunState::Paused(_) => m.fresh = true,
            _ => m.resets += 1,
        });
        Box::pin(async move { result })
    }

    fn end(&mut self) -> BoxFuture<'_, Result<Ended, HypervisorError>> {
        let mut state = self.host.state();
        let ended = match state.machines.get_mut(&self.info.id) {
            Some(machine) if machine.pid == self.info.pid => {
                let how = match machine.state {
                    RunState::PoweredOff => Ended::PoweredOff,
                    RunState::Gone => Ended::Crashed,
                    _ if machine.state.crash_reason().is_some() => Ended::Crashed,
                    RunState::Running | RunState::Paused(_) => Ended::Forced,
                };
                machine.state = RunState::Gone;
                machine.ended.get_or_insert(how).clone()
            }
            _ => Ended::Crashed,
        };
        Box::pin(async move { Ok(ended) })
    }

    fn disks(&mut self) -> BoxFuture<'_, Result<Vec<PluggedDisk>, HypervisorError>> {
        let mut disks = Vec::new();
        let result = self.act("tell its disks", |m| {
            disks.extend(m.disks.iter().map(|(id, size)| PluggedDisk {
                id: id.clone(),
                in_guest: true,
                size_bytes: *size,
            }));
        });
        Box::pin(async move { result.map(|()| disks) })
    }

    fn plug<'a>(&'a mut self, disk: &'a VolumeDisk) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let elsewhere = {
            let state = self.host.state();
            let others = state
                .machines
                .values()
                .filter(|m| m.ended.is_none() && m.spec.id != self.info.id);
            others.into_iter().any(|m| m.disks.contains_key(&disk.id))
        };
        let result = if elsewhere {
            Err(HypervisorError::Monitor(
                "Failed to get \"write\" lock".to_owned(),
            ))
        } else {
            self.act("be given a disk", |m| {
                m.disks.entry(disk.id.clone()).or_insert(0);
            })
        };
        Box::pin(async move { result })
    }

    fn unplug<'a>(&'a mut self, id: &'a DiskId) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let clinging = self.host.state().clinging_guests;
        let result = self.act("be asked for a disk", |m| {
            if !clinging {
                m.disks.remove(id);
            }
        });
        Box::pin(async move { result })
    }

    fn grow<'a>(&'a mut self, id: &'a DiskId, size_bytes: u64) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let result = self.act("have a larger disk", |m| {
            if let Some(size) = m.disks.get_mut(id) {
                *size = size_bytes;
            }
        });
        Box::pin(async move { result })
    }

    fn copy<'a>(&'a mut self, id: &'a DiskId, to: &'a Path) -> BoxFuture<'a, Result<(), HypervisorError>> {
        let mut there = false;
        let result = self.act("have a volume copied", |m| there = m.disks.contains_key(id));
        Box::pin(async move {
            result?;
            if !there {
                return Err(HypervisorError::Monitor(format!("volume {id} is not open")));
            }
            crate::kvm::volume_file::empty(to, 1 << 20).await
        })
    }

    fn copied<'a>(&'a mut self, _: &'a DiskId) -> BoxFuture<'a, Result<bool, HypervisorError>> {
        Box::pin(async { Ok(true) })
    }

    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async {
            // The console prints one line and discards all input, like a guest with no user logged in.
            let (ours, mut theirs) = tokio::io::duplex(CONSOLE_BYTES);
            theirs.write_all(GREETING).await?;
            Ok(Box::new(tokio::io::join(ours, tokio::io::sink())) as Box<dyn ConsoleStream>)
        })
    }

    fn console_history(&self, max: usize) -> io::Result<Vec<u8>> {
        let boots = self.host.resets(&self.info.id) as usize + 1;
        let all = GREETING.repeat(boots);
        Ok(all
            .get(all.len().saturating_sub(max)..)
            .unwrap_or_default()
            .to_vec())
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
            reset_in_place: !self.host.state().replaces,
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
            if state.machines.get(&spec.id).is_some_and(|m| m.ended.is_none()) {
                return Err(HypervisorError::AlreadyRunning(spec.id.to_string()));
            }
            if state.fail_starts > 0 {
                state.fail_starts -= 1;
                let message = "told to fail".to_owned();
                return Err(HypervisorError::Program {
                    program: "imitation",
                    message,
                });
            }
            state.starts += 1;
            let pid = 1_000_000 + state.starts;
            let machine = FakeMachine {
                spec: spec.clone(),
                pid,
                state: RunState::Running,
                ended: None,
                resets: 0,
                fresh: false,
                disks: spec
                    .volumes
                    .iter()
                    .chain(&spec.boot_volume)
                    .map(|volume| (volume.id.clone(), 0))
                    .collect(),
            };
            state.machines.insert(spec.id.clone(), machine.clone());
            Ok(self.machine(&machine))
        })
    }

    fn adopt<'a>(&'a self, id: &'a MachineId) -> BoxFuture<'a, Result<Adopted, HypervisorError>> {
        let adopted = match self.host.state().machines.get(id) {
            None => Adopted::Absent,
            Some(FakeMachine {
                spec,
                ended: Some(ended),
                ..
            }) => Adopted::Ended {
                epoch: spec.epoch,
                generation: spec.generation,
                ended: ended.clone(),
            },
            Some(machine) => Adopted::Running(self.machine(machine)),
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
