//! Operations, which track the outcome of a user's request.
//!
//! ```text
//!   requested ──> Pending ──the node reports on it──> Running ──> Done
//!                    └────────────────┬──────────────────┘
//!                                     └──> Failed: superseded, VM lost or powered off, or timed out
//! ```
//!
//! An operation is not a running task. It is a stored [`Goal`] that is compared with the VM's observed state,
//! so any server can advance it, even after a crash, and reach the same result. A node retries after it
//! reports a failure, so such a report does not end the operation.

use serde::{Deserialize, Serialize};

use crate::lifecycle::{Desired, Phase};

/// The action that was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    Create,
    Start,
    Stop,
    Delete,
    Pause,
    Resume,
    Reset,
    /// Boots the VM from another image, with its root disk attached.
    Rescue,
    /// Boots the VM from its root disk again.
    Unrescue,
    /// Moves the running VM to another node.
    Migrate,
    CreateVolume,
    AttachVolume,
    DetachVolume,
    ResizeVolume,
    DeleteVolume,
    Backup,
    VerifyBackup,
    Restore,
}

impl OperationKind {
    /// Returns whether a backup job advances and ends the operation, rather than the node's reports about the
    /// VM.
    #[must_use]
    pub const fn is_backup_job(self) -> bool {
        matches!(self, Self::Backup | Self::VerifyBackup | Self::Restore)
    }

    /// Returns the name used in the API and CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Delete => "delete",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Reset => "reset",
            Self::Rescue => "rescue",
            Self::Unrescue => "unrescue",
            Self::Migrate => "migrate",
            Self::CreateVolume => "create_volume",
            Self::AttachVolume => "attach_volume",
            Self::DetachVolume => "detach_volume",
            Self::ResizeVolume => "resize_volume",
            Self::DeleteVolume => "delete_volume",
            Self::Backup => "backup",
            Self::VerifyBackup => "verify_backup",
            Self::Restore => "restore",
        }
    }
}

/// The stored state of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// The node has not reported on the operation yet.
    Pending,
    /// The node is working on the operation.
    Running,
    /// The goal was reached.
    Done,
    /// The operation ended without reaching its goal.
    Failed,
}

impl OperationState {
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Done | Self::Failed)
    }
}

/// The VM state that completes an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goal {
    pub desired: Desired,
    /// Whether the vCPUs must be paused.
    pub paused: bool,
    /// The number of resets that the node must have performed.
    pub resets: u64,
    /// The lowest version of the spec that a report must refer to.
    pub generation: u64,
}

/// The last observed state of a VM on the node where it is now placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VmObservation<'a> {
    /// The version of the spec that the node is acting on.
    pub generation: u64,
    pub phase: Phase,
    /// Whether the vCPUs are paused.
    pub paused: bool,
    /// The number of resets that the node has performed.
    pub resets: u64,
    /// The node's explanation of the phase. May be empty.
    pub reason: &'a str,
}

/// The progress of an operation towards its goal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The node has not reported on the operation yet.
    Pending,
    /// The node is working on the operation. Holds the VM's phase and, if the node is retrying, the last
    /// error.
    Running(Phase, Option<String>),
    /// The goal was reached.
    Done,
    /// The goal cannot be reached, for the given reason.
    Failed(String),
}

/// Compares a goal with the observed state of the VM.
#[must_use]
pub fn progress(goal: &Goal, observation: &VmObservation<'_>) -> Progress {
    let node_has_seen_goal =
        observation.generation >= goal.generation && observation.phase != Phase::Scheduled;
    if !node_has_seen_goal {
        return Progress::Pending;
    }
    // Even `Gone` does not complete a deletion: the VM's records still have to be released.
    if goal.desired == Desired::Deleted {
        return in_progress(observation);
    }

    let failed = |message: &str| match observation.reason {
        "" => Progress::Failed(message.to_owned()),
        reason => Progress::Failed(format!("{message}: {reason}")),
    };
    let pause_and_resets_match = observation.paused == goal.paused && observation.resets >= goal.resets;
    match (goal.desired, observation.phase) {
        (_, Phase::Gone) => failed("the VM no longer exists on its node"),
        (Desired::Running, Phase::Running) if pause_and_resets_match => Progress::Done,
        (Desired::Running, Phase::Stopped) => failed("the VM stopped again"),
        (Desired::Stopped, Phase::Stopped) => Progress::Done,
        _ => in_progress(observation),
    }
}

fn in_progress(observation: &VmObservation<'_>) -> Progress {
    let last_error = (observation.phase == Phase::Failed).then(|| observation.reason.to_owned());
    Progress::Running(observation.phase, last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PHASES: [Phase; 8] = [
        Phase::Scheduled,
        Phase::Preparing,
        Phase::Starting,
        Phase::Running,
        Phase::Stopping,
        Phase::Stopped,
        Phase::Failed,
        Phase::Gone,
    ];

    /// Renders the progress of a VM that reports generation 3, `paused` and `resets`, with one character for
    /// each of [`PHASES`]. `.`: pending, `r`: running, `!`: running with an error, `D`: done, `x`: failed.
    fn progress_row(goal: Goal, paused: bool, resets: u64) -> String {
        let symbol = |phase| {
            let observation = VmObservation {
                generation: 3,
                phase,
                paused,
                resets,
                reason: "so",
            };
            match progress(&goal, &observation) {
                Progress::Pending => '.',
                Progress::Running(_, None) => 'r',
                Progress::Running(_, Some(_)) => '!',
                Progress::Done => 'D',
                Progress::Failed(_) => 'x',
            }
        };
        PHASES.into_iter().map(symbol).collect()
    }

    #[test]
    fn progress_matches_the_table_for_every_phase() {
        let goal = |desired, paused, resets, generation| Goal {
            desired,
            paused,
            resets,
            generation,
        };
        let mut table = String::new();
        // The node reports generation 3, so it has not seen the goal "later" yet.
        for (label, goal) in [
            ("run", goal(Desired::Running, false, 0, 3)),
            ("pause", goal(Desired::Running, true, 0, 3)),
            ("reset", goal(Desired::Running, false, 1, 3)),
            ("stop", goal(Desired::Stopped, false, 0, 2)),
            ("delete", goal(Desired::Deleted, false, 0, 3)),
            ("later", goal(Desired::Running, false, 0, 4)),
        ] {
            for (paused, resets) in [(false, 0), (true, 1)] {
                let line = progress_row(goal, paused, resets);
                table += &format!("{line} {label}, paused: {paused}, resets: {resets}\n");
            }
        }
        expect_test::expect![[r#"
            .rrDrx!x run, paused: false, resets: 0
            .rrrrx!x run, paused: true, resets: 1
            .rrrrx!x pause, paused: false, resets: 0
            .rrDrx!x pause, paused: true, resets: 1
            .rrrrx!x reset, paused: false, resets: 0
            .rrrrx!x reset, paused: true, resets: 1
            .rrrrD!x stop, paused: false, resets: 0
            .rrrrD!x stop, paused: true, resets: 1
            .rrrrr!r delete, paused: false, resets: 0
            .rrrrr!r delete, paused: true, resets: 1
            ........ later, paused: false, resets: 0
            ........ later, paused: true, resets: 1
        "#]]
        .assert_eq(&table);
    }
}
