//! The thread that pauses, resumes or kills HA (highly available) guests to match the current fencing level.
//! It belongs to the *guard*, the node's fencing agent, which raises the level from `Run` to `Pause` and
//! `Kill` as time passes without a renewal of the node's lease.
//!
//! HA guests are also called *movable*, because the control plane may restart them on another node.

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
                guests: Vec::new(),
                last_scan: None,
            };
            // The channel carries no message. The guard drops the receiver to tell this thread to exit.
            while !exit_sender.is_closed() {
                enforcer.tick();
                std::thread::sleep(enforcer.time_to_next_tick());
            }
        })?;
    Ok(exit_receiver)
}

struct Enforcer {
    shared: Arc<Shared>,
    agent_data_dir: PathBuf,
    /// The live HA guests, as of the last scan.
    guests: Vec<MovableMachine>,
    last_scan: Option<Instant>,
}

impl Enforcer {
    fn time_to_next_tick(&self) -> Duration {
        // Without guests, there is nothing to do between two scans.
        if self.guests.is_empty() && self.shared.level() == Level::Run {
            SCAN_INTERVAL
        } else {
            TICK_INTERVAL
        }
    }

    fn tick(&mut self) {
        let (level, mut paused) = self.shared.level_and_paused();
        // Signal the known guests first, because scanning the records can block on a slow disk.
        let mut killed = enforce_level(level, &self.guests, &mut paused);
        if level != Level::Run || self.last_scan.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            self.last_scan = Some(Instant::now());
            match movable_machines(&self.agent_data_dir) {
                Ok(guests) => self.guests = guests,
                Err(error) => tracing::error!(%error, "cannot list the guests"),
            }
            killed += enforce_level(level, &self.guests, &mut paused);
        }

        self.guests.retain(|machine| machine.process.is_alive());
        paused.retain(ProcessIdentity::is_alive);
        self.shared
            .record_enforcement(level, paused, self.guests.len(), killed);
        let needs_watchdog = !self.guests.is_empty();
        self.shared.watchdog.tick(needs_watchdog);
    }
}

/// Signals `guests` as `level` requires, and returns how many were killed.
///
/// `paused` tracks the processes that the guard has paused. Only those are resumed.
fn enforce_level(level: Level, guests: &[MovableMachine], paused: &mut Vec<ProcessIdentity>) -> u64 {
    if level == Level::Run {
        for process in paused.drain(..) {
            tracing::info!(pid = process.pid, "lease renewed; resuming the guest");
            if let Err(error) = process.resume() {
                tracing::error!(pid = process.pid, %error, "cannot resume a guest");
            }
        }
        return 0;
    }

    let mut killed = 0;
    for machine in guests {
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
            // The guest is already paused or dead.
            _ => Ok(()),
        };
        if let Err(error) = outcome {
            tracing::error!(vm = %machine.id, pid = process.pid, %error, "cannot stop a guest");
        }
    }
    killed
}

/// Returns the number of live HA guests. If they cannot be listed, returns 1. The guard clears its node's
/// fence only when the count is 0, and must not do so while a guest may still be running.
pub(crate) fn count_live_movable_guests(agent_data_dir: &Path) -> usize {
    movable_machines(agent_data_dir).map_or(1, |guests| guests.len())
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use plasmavmc_hypervisor::MachineId;

    use super::*;

    // Process states in `/proc/PID/stat`.
    const SLEEPING: char = 'S';
    const STOPPED: char = 'T';
    const ZOMBIE: char = 'Z';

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
        // The line begins with `PID (COMMAND) STATE`.
        let (_, after_command) = stat.rsplit_once(") ").unwrap();
        after_command.chars().next().unwrap()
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
        let guests = [machine];
        let mut paused = vec![];
        assert_eq!(enforce_level(Level::Run, &guests, &mut paused), 0);

        // A second tick at `Pause` does not record the guest again.
        assert_eq!(enforce_level(Level::Pause, &guests, &mut paused), 0);
        wait_for_state(&child, STOPPED);
        assert_eq!(enforce_level(Level::Pause, &guests, &mut paused), 0);
        assert_eq!(paused.len(), 1);

        // `Run` resumes the guest.
        assert_eq!(enforce_level(Level::Run, &guests, &mut paused), 0);
        assert_eq!(paused.len(), 0);
        wait_for_state(&child, SLEEPING);

        // A paused guest is killed, and counted once.
        enforce_level(Level::Pause, &guests, &mut paused);
        assert_eq!(enforce_level(Level::Kill, &guests, &mut paused), 1);
        wait_for_state(&child, ZOMBIE);
        assert_eq!(
            enforce_level(Level::Kill, &guests, &mut paused),
            0,
            "the guest is already dead"
        );
        child.wait().unwrap();
    }

    #[test]
    fn a_process_that_reuses_the_pid_is_not_signalled() {
        let (mut child, mut machine) = spawn_fake_guest();
        // With another start time, the record describes a different process that had the same pid.
        machine.process.start_ticks += 1;
        assert_eq!(enforce_level(Level::Kill, &[machine], &mut vec![]), 0);
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(process_state(&child), SLEEPING);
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
