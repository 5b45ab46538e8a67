//! Runs commands in a guest through the QEMU guest agent, and enforces their timeouts. The guest agent
//! returns a command's result only once, so the result is cached when it is collected.
//!
//! A command is identified by its process id in the guest, so it can still be polled and killed after this
//! node's agent has restarted or the VM has migrated. The deadline is lost in those cases, and only the
//! client enforces the timeout.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use hearth_types::Backoff;
use plasmavmc_client::agent::exec_report::State;
use plasmavmc_client::agent::{ExecPoll, ExecReport, ExecStart};
use plasmavmc_client::guest::MAX_OUTPUT_BYTES;
use plasmavmc_hypervisor::{ExecOutput, ExecSpec, GuestAgent, GuestAgentError};
use tokio::time::{Instant, sleep};

use super::{Guest, GuestError, lock};

/// Maximum number of commands per guest whose result has not been collected.
const MAX_RUNNING: usize = 64;
/// Limits of the result cache, which serves clients that poll late or repeat a request.
const MAX_RESULTS: usize = 64;
const MAX_RESULT_BYTES: usize = 2 * MAX_OUTPUT_BYTES;
const RESULT_RETENTION: Duration = Duration::from_secs(600);
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of polls for a killed command's output. A surviving child process may keep the output open.
const MAX_POLLS_AFTER_KILL: u32 = 20;
const POLL_INTERVAL_AFTER_KILL: Duration = Duration::from_millis(50);

/// The running and recently finished commands of one guest, by process id.
#[derive(Debug, Default)]
pub(super) struct Commands {
    /// The deadline of each command whose result has not been collected.
    deadlines: BTreeMap<u32, Instant>,
    /// Cached results with the time of their collection, oldest first.
    results: VecDeque<(Instant, ExecReport)>,
}

impl Commands {
    pub(super) fn is_empty(&self) -> bool {
        self.deadlines.is_empty() && self.results.is_empty()
    }

    /// Drops expired results, and returns the process id of a command that is past its deadline, if any.
    pub(super) fn overdue(&mut self) -> Option<u32> {
        self.results.retain(|(at, _)| at.elapsed() < RESULT_RETENTION);
        let now = Instant::now();
        self.deadlines
            .iter()
            .find(|(_, at)| **at <= now)
            .map(|(pid, _)| *pid)
    }

    fn result(&self, pid: u32) -> Option<ExecReport> {
        let entry = self.results.iter().find(|(_, result)| result.pid == pid);
        entry.map(|(_, result)| result.clone())
    }

    fn remove(&mut self, pid: u32) {
        self.deadlines.remove(&pid);
        self.results.retain(|(_, result)| result.pid != pid);
    }

    /// Caches and returns the result of a command that has ended. Evicts the oldest results beyond the
    /// limits.
    fn finish(&mut self, pid: u32, state: State, mut output: ExecOutput) -> ExecReport {
        for stream in [&mut output.stdout, &mut output.stderr] {
            output.truncated |= stream.len() > MAX_OUTPUT_BYTES;
            stream.truncate(MAX_OUTPUT_BYTES);
        }
        let result = ExecReport {
            pid,
            state: state.into(),
            exit_code: output.exit_code,
            signal: output.signal,
            stdout: output.stdout,
            stderr: output.stderr,
            truncated: output.truncated,
        };
        self.remove(pid);
        self.results.push_back((Instant::now(), result.clone()));
        while self.results.len() > MAX_RESULTS || self.cached_bytes() > MAX_RESULT_BYTES {
            self.results.pop_front();
        }
        result
    }

    fn cached_bytes(&self) -> usize {
        self.results
            .iter()
            .map(|(_, result)| result.stdout.len() + result.stderr.len())
            .sum()
    }
}

fn running_report(pid: u32) -> ExecReport {
    ExecReport {
        pid,
        state: State::Running.into(),
        ..ExecReport::default()
    }
}

impl Guest {
    pub(super) async fn start_command(&self, start: &ExecStart) -> Result<ExecReport, GuestError> {
        let (program, args) = start.command.split_first().ok_or(GuestError::Unsupported)?;
        let mut agent = self.lock_thawed_agent().await?;
        let uncollected: Vec<u32> = lock(&self.state).commands.deadlines.keys().copied().collect();
        if uncollected.len() >= MAX_RUNNING {
            // Make room: some of these commands may have ended without being polled.
            for pid in uncollected {
                match self.collect(&mut agent, pid, State::Exited).await {
                    Ok(_) | Err(GuestError::UnknownCommand(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            if lock(&self.state).commands.deadlines.len() >= MAX_RUNNING {
                return Err(GuestError::TooManyCommands(MAX_RUNNING));
            }
        }

        let spec = ExecSpec {
            program,
            args,
            env: &start.env,
            stdin: &start.stdin,
        };
        let pid = agent.exec(spec).await?;
        let deadline = Instant::now() + Duration::from_secs(start.timeout_s.into());
        let commands = &mut lock(&self.state).commands;
        // The guest may have reused the process id of a cached result.
        commands.remove(pid);
        commands.deadlines.insert(pid, deadline);
        self.wake.notify_one();
        Ok(running_report(pid))
    }

    /// Waits up to `poll.wait_ms` for the command's result, and otherwise reports the command as running. If
    /// `poll.kill` is set, kills the command instead of waiting.
    pub(super) async fn poll_command(&self, poll: &ExecPoll) -> Result<ExecReport, GuestError> {
        let deadline = Instant::now() + Duration::from_millis(poll.wait_ms.into());
        let mut backoff = Backoff::new(INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL);
        loop {
            if let Some(result) = lock(&self.state).commands.result(poll.pid) {
                return Ok(result);
            }
            let mut agent = self.lock_thawed_agent().await?;
            if poll.kill {
                return self.kill_command(&mut agent, poll.pid, State::Killed).await;
            }
            if let Some(result) = self.collect(&mut agent, poll.pid, State::Exited).await? {
                return Ok(result);
            }
            // Let other requests use the guest agent during the sleep.
            drop(agent);
            if Instant::now() >= deadline {
                return Ok(running_report(poll.pid));
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Kills a command unless it has already exited. The result of a killed command has `end_state`, which
    /// tells a timeout from a client's request.
    pub(super) async fn kill_command(
        &self,
        agent: &mut GuestAgent,
        pid: u32,
        end_state: State,
    ) -> Result<ExecReport, GuestError> {
        // Collecting fails for a process that the guest agent did not start, so no other process is ever
        // killed.
        if let Some(result) = self.collect(agent, pid, State::Exited).await? {
            return Ok(result);
        }
        match agent.kill(pid).await {
            Ok(()) => {}
            // Forget the command, or the maintenance task would try to kill it forever.
            Err(error @ GuestAgentError::Rejected(_)) => {
                lock(&self.state).commands.remove(pid);
                return Err(error.into());
            }
            Err(error) => return Err(error.into()),
        }
        for _ in 0..MAX_POLLS_AFTER_KILL {
            if let Some(result) = self.collect(agent, pid, end_state).await? {
                return Ok(result);
            }
            sleep(POLL_INTERVAL_AFTER_KILL).await;
        }
        // The output is still open, so the guest agent does not return it.
        let missing_output = ExecOutput {
            truncated: true,
            ..ExecOutput::default()
        };
        Ok(lock(&self.state).commands.finish(pid, end_state, missing_output))
    }

    /// Returns the result of a command that has ended, and caches it with `end_state`. Returns `None` while
    /// the command runs.
    async fn collect(
        &self,
        agent: &mut GuestAgent,
        pid: u32,
        end_state: State,
    ) -> Result<Option<ExecReport>, GuestError> {
        if let Some(result) = lock(&self.state).commands.result(pid) {
            return Ok(Some(result));
        }
        let status = agent.exec_status(pid).await;
        let commands = &mut lock(&self.state).commands;
        match status {
            Ok(Some(output)) => Ok(Some(commands.finish(pid, end_state, output))),
            Ok(None) => Ok(None),
            Err(GuestAgentError::Rejected(_)) => {
                commands.remove(pid);
                Err(GuestError::UnknownCommand(pid))
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_truncated_and_the_oldest_are_dropped() {
        let mut commands = Commands::default();
        for pid in 0..100 {
            commands.finish(pid, State::Exited, ExecOutput::default());
        }
        // Only the last `MAX_RESULTS` (64) remain.
        assert!(commands.result(35).is_none());
        assert!(commands.result(36).is_some());
        // The cache has room for two outputs of the maximum size.
        for pid in 100..103 {
            let output = ExecOutput {
                stdout: vec![0; MAX_OUTPUT_BYTES + 1],
                ..ExecOutput::default()
            };
            let result = commands.finish(pid, State::Exited, output);
            assert_eq!(result.stdout.len(), MAX_OUTPUT_BYTES);
            assert!(result.truncated);
        }
        assert_eq!(
            Vec::from_iter(commands.results.iter().map(|(_, result_entry)| result_entry.pid)),
            [101, 102]
        );
    }
}
