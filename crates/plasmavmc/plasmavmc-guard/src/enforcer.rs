//! The thread that pauses, resumes or kills HA guests to match the current fencing level. HA (highly available)
//! guests are also called *movable*, because the control plane may restart them on another node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use plasmavmc_core::fence::Level;
use plasmavmc_hypervisor::{MovableMachine, ProcessIdentity, movable_machines};
use tokio::sync::oneshot;

use crate::shared::Shared;

const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between scans of the agent's VM records while the level is `Run`. At other levels, every tick
/// scans.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the enforcer thread. The returned channel closes when the thread exits.
pub(crate) fn start(shared: Arc<Shared>, agent_data_dir: PathBuf) -> std::io::Result<oneshot::Receiver<()>> {
    let (exit_sender, exit_receiver) = oneshot::channel();
    std::thread::Builder::new()
        .name("enforcer".to_owned())
        .spawn(move || {
            let mut enforcer = Enforcer {
                shared,
                agent_data_dir,
                machines: Vec::new(),
                last_scan: None,
            };
            // The receiver is dropped only when the guard shuts down.
            while !exit_sender.is_closed() {
                enforcer.tick();
                // Without guests, there is nothing to do between two scans.
                let is_idle =
                    enforcer.machines.is_empty() && matches!(enforcer.shared.level(), (Level::Run, _));
                std::thread::sleep(if is_idle { SCAN_INTERVAL } else { TICK_INTERVAL });
            }
        })?;
    Ok(exit_receiver)
}

struct Enforcer {
    shared: Arc<Shared>,
    agent_data_dir: PathBuf,
    machines: Vec<MovableMachine>,
    last_scan: Option<Instant>,
}

impl Enforcer {
    fn tick(&mut self) {
        let (level, mut paused) = self.shared.level();
        // Signal the known guests first, because scanning the records can block on a slow disk.
        let mut killed = enforce_level(level, &self.machines, &mut paused);
        if level != Level::Run || self.last_scan.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            self.last_scan = Some(Instant::now());
            match movable_machines(&self.agent_data_dir) {
                Ok(machines) => self.machines = machines,
                Err(error) => tracing::error!(%error, "cannot list the guests"),
            }
            killed += enforce_level(level, &self.machines, &mut paused);
        }
        self.machines.retain(|machine| machine.process.is_alive());
        paused.retain(ProcessIdentity::is_alive);
        self.shared
            .record_enforcement(level, paused, self.machines.len(), killed);
        self.shared.watchdog.tick(!self.machines.is_empty());
    }
}

/// Signals `machines` as `level` requires, and returns how many were killed.
///
/// `paused` tracks the processes that the guard has paused. Only those are resumed.
fn enforce_level(level: Level, machines: &[MovableMachine], paused: &mut Vec<ProcessIdentity>) -> u64 {
    let mut killed = 0;
    if level == Level::Run {
        for process in paused.drain(..) {
            tracing::info!(pid = process.pid, "lease renewed; resuming the guest");
            if let Err(error) = process.resume() {
                tracing::error!(pid = process.pid, %error, "cannot resume a guest");
            }
        }
        return killed;
    }
    for machine in machines {
        let process = &machine.process;
        let outcome = match level {
            Level::Pause if !paused.contains(process) => {
                tracing::warn!(vm = %machine.id, pid = process.pid, "no lease; pausing the guest");
                paused.push(process.clone());
                process.pause()
            }
            Level::Kill if process.is_alive() => {
                tracing::warn!(vm = %machine.id, pid = process.pid, epoch = machine.epoch, "no lease; killing the guest");
                killed += 1;
                process.kill()
            }
            _ => Ok(()),
        };
        if let Err(error) = outcome {
            tracing::error!(vm = %machine.id, pid = process.pid, %error, "cannot stop a guest");
        }
    }
    killed
}

/// Returns the number of live movable guests. If they cannot be listed, returns 1, so that a fence is never
/// cleared while a guest may still be running.
pub(crate) fn count_live_movable_guests(agent_data_dir: &Path) -> usize {
    movable_machines(agent_data_dir).map_or(1, |machines| machines.len())
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use plasmavmc_hypervisor::MachineId;

    use super::*;

    fn spawn_fake_guest() -> (Child, MovableMachine) {
        let child = Command::new("sleep").arg("60").spawn().unwrap();
        let machine = MovableMachine {
            id: MachineId::try_from("a".to_owned()).unwrap(),
            epoch: 1,
            process: ProcessIdentity::of(child.id()).unwrap(),
        };
        (child, machine)
    }

    fn process_state(child: &Child) -> char {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap();
        stat[stat.rfind(')').unwrap() + 2..].chars().next().unwrap()
    }

    fn wait_for_state(child: &Child, expected: char) {
        test_env::wait::until(
            &format!("the process state is {expected}"),
            Duration::from_secs(20),
            || process_state(child) == expected,
        );
    }

    #[test]
    fn a_guest_is_paused_resumed_and_killed() {
        let (mut child, machine) = spawn_fake_guest();
        let machines = [machine];
        let mut paused = vec![];
        assert_eq!(enforce_level(Level::Run, &machines, &mut paused), 0);
        assert_eq!(enforce_level(Level::Pause, &machines, &mut paused), 0);
        wait_for_state(&child, 'T');
        assert_eq!(enforce_level(Level::Pause, &machines, &mut paused), 0);
        assert_eq!(paused.len(), 1);
        assert_eq!(enforce_level(Level::Run, &machines, &mut paused), 0);
        assert_eq!(paused.len(), 0);
        wait_for_state(&child, 'S');
        enforce_level(Level::Pause, &machines, &mut paused);
        assert_eq!(enforce_level(Level::Kill, &machines, &mut paused), 1);
        wait_for_state(&child, 'Z');
        assert_eq!(
            enforce_level(Level::Kill, &machines, &mut paused),
            0,
            "the guest is already dead"
        );
        child.wait().unwrap();
    }

    #[test]
    fn a_process_that_reuses_the_pid_is_not_signalled() {
        let (mut child, mut machine) = spawn_fake_guest();
        machine.process.start_ticks += 1;
        assert_eq!(enforce_level(Level::Kill, &[machine], &mut vec![]), 0);
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(process_state(&child), 'S');
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn guests_that_cannot_be_listed_count_as_alive() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(count_live_movable_guests(dir.path()), 0);
        std::fs::write(dir.path().join("vms"), "not a directory").unwrap();
        assert_eq!(count_live_movable_guests(dir.path()), 1);
    }
}
