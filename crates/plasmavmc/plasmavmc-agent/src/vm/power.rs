//! Pauses, resumes and resets a running guest.
//!
//! Both pause and reset are level-triggered. A guest is paused for as long as its *assignment* (the control
//! plane's desired state) says so. The assignment also counts the resets requested since the VM was created,
//! and the agent's durable *journal* counts those completed.
//!
//! ```text
//!   requested > completed:  journal "pending" ─> pause ─> reset ─> journal "completed" ─> resume
//! ```
//!
//! The guest executes nothing while a reset is pending, so repeating the reset after a crash has the same
//! effect as doing it once. If the hypervisor resets by starting a new process, a changed pid shows that the
//! reset is done.
//!
//! The agent resumes only guests that it paused itself, and it journals each pause beforehand. A migrating
//! guest is likewise journaled as paused until the control plane has decided where it runs. A guest that has
//! suspended itself is woken.

use plasmavmc_hypervisor::{Machine, RunState};

use crate::error::VmError;
use crate::journal::Progress;

/// QEMU's run state after a failed disk write.
const IO_ERROR: &str = "io-error";
/// QEMU's run state after a completed outgoing migration. A guest that was handed over to another node never
/// reaches this module, so this state means that the migration failed and the guest must be resumed.
const POST_MIGRATE: &str = "postmigrate";

/// The status of a guest.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum GuestStatus {
    /// The guest's process exists. `paused` means paused as the assignment requests; any other pause shows
    /// only in `reason`, the status text to report.
    Alive { paused: bool, reason: String },
    /// The guest has exited.
    Ended,
}

/// Performs the reset that is journaled as pending. `in_place` says that the hypervisor resets a guest
/// without starting a new process.
pub(crate) async fn reset(
    progress: &Progress,
    machine: &mut dyn Machine,
    in_place: bool,
) -> Result<(), VmError> {
    let is_process_replaced = !in_place
        && progress
            .pending_reset
            .is_some_and(|(_, pid_before_reset)| pid_before_reset != machine.info().pid);
    if is_process_replaced {
        return Ok(());
    }
    if in_place {
        machine.pause_for_reset().await?;
    }
    Ok(machine.reset().await?)
}

/// What to do with a guest's vCPUs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CpuAction {
    /// Do nothing, and report this status.
    Report(GuestStatus),
    /// Journal the pause, then pause.
    Pause,
    /// Resume, then clear the journaled pause.
    Resume,
    /// Resume, so that the failed disk writes are retried.
    Retry,
    /// Clear the journaled pause: something else has resumed the guest.
    ClearPaused,
}

/// Chooses the action from the desired state, the actual state and whether the agent paused the guest.
pub(crate) fn cpu_action(should_pause: bool, state: RunState, paused_by_agent: bool) -> CpuAction {
    if state.crash_reason().is_some() {
        return CpuAction::Report(GuestStatus::Ended);
    }
    let report_alive = |reason: String| {
        CpuAction::Report(GuestStatus::Alive {
            paused: should_pause,
            reason,
        })
    };
    let is_suspended = state.is_suspended();
    match state {
        RunState::Running if should_pause => CpuAction::Pause,
        RunState::Running if paused_by_agent => CpuAction::ClearPaused,
        RunState::Running => report_alive(String::new()),
        // QEMU pauses a guest whose disk fails or is full. Resuming retries the writes, so the guest recovers
        // once there is space.
        RunState::Paused(run_state) if run_state == IO_ERROR => {
            if should_pause {
                report_alive(disk_error())
            } else {
                CpuAction::Retry
            }
        }
        RunState::Paused(run_state) => {
            if should_pause {
                report_alive(String::new())
            } else if is_suspended || paused_by_agent || run_state == POST_MIGRATE {
                CpuAction::Resume
            } else {
                report_alive(format!("the guest is paused: {run_state}"))
            }
        }
        RunState::PoweredOff | RunState::Gone => CpuAction::Report(GuestStatus::Ended),
    }
}

/// The status reason of a guest that was paused by a disk error.
pub(crate) fn disk_error() -> String {
    "the guest is paused: its disk failed, or this node's disk is full".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspended_guest_is_woken_unless_it_should_be_paused() {
        let paused_by_agent = false;
        let action = |should_pause| {
            cpu_action(
                should_pause,
                RunState::Paused("suspended".to_owned()),
                paused_by_agent,
            )
        };
        assert_eq!(action(false), CpuAction::Resume);
        assert!(matches!(
            action(true),
            CpuAction::Report(GuestStatus::Alive { paused: true, .. })
        ));
    }

    #[test]
    fn only_guests_that_the_agent_paused_are_resumed() {
        let paused = |run_state: &str| RunState::Paused(run_state.to_owned());
        let mut table = String::new();
        for state in [
            RunState::Running,
            paused("paused"),
            paused("prelaunch"),
            paused(IO_ERROR),
            paused(POST_MIGRATE),
            RunState::PoweredOff,
        ] {
            for (should_pause, paused_by_agent) in
                [(true, false), (true, true), (false, true), (false, false)]
            {
                let action = match cpu_action(should_pause, state.clone(), paused_by_agent) {
                    CpuAction::Report(GuestStatus::Ended) => "ended".to_owned(),
                    CpuAction::Report(GuestStatus::Alive { paused, .. }) => format!("is paused: {paused}"),
                    other => format!("{other:?}"),
                };
                table += &format!(
                    "{state:?}, wanted paused: {should_pause}, paused_by_agent: {paused_by_agent} -> {action}\n"
                );
            }
        }
        expect_test::expect![[r#"
            Running, wanted paused: true, paused_by_agent: false -> Pause
            Running, wanted paused: true, paused_by_agent: true -> Pause
            Running, wanted paused: false, paused_by_agent: true -> ClearPaused
            Running, wanted paused: false, paused_by_agent: false -> is paused: false
            Paused("paused"), wanted paused: true, paused_by_agent: false -> is paused: true
            Paused("paused"), wanted paused: true, paused_by_agent: true -> is paused: true
            Paused("paused"), wanted paused: false, paused_by_agent: true -> Resume
            Paused("paused"), wanted paused: false, paused_by_agent: false -> is paused: false
            Paused("prelaunch"), wanted paused: true, paused_by_agent: false -> is paused: true
            Paused("prelaunch"), wanted paused: true, paused_by_agent: true -> is paused: true
            Paused("prelaunch"), wanted paused: false, paused_by_agent: true -> Resume
            Paused("prelaunch"), wanted paused: false, paused_by_agent: false -> is paused: false
            Paused("io-error"), wanted paused: true, paused_by_agent: false -> is paused: true
            Paused("io-error"), wanted paused: true, paused_by_agent: true -> is paused: true
            Paused("io-error"), wanted paused: false, paused_by_agent: true -> Retry
            Paused("io-error"), wanted paused: false, paused_by_agent: false -> Retry
            Paused("postmigrate"), wanted paused: true, paused_by_agent: false -> is paused: true
            Paused("postmigrate"), wanted paused: true, paused_by_agent: true -> is paused: true
            Paused("postmigrate"), wanted paused: false, paused_by_agent: true -> Resume
            Paused("postmigrate"), wanted paused: false, paused_by_agent: false -> Resume
            PoweredOff, wanted paused: true, paused_by_agent: false -> ended
            PoweredOff, wanted paused: true, paused_by_agent: true -> ended
            PoweredOff, wanted paused: false, paused_by_agent: true -> ended
            PoweredOff, wanted paused: false, paused_by_agent: false -> ended
        "#]]
        .assert_eq(&table);
    }
}
