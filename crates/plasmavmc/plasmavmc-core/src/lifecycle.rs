//! The lifecycle of a VM on its node, driven by the node's reports.
//!
//! ```text
//!   placement (epoch + 1)
//!        v
//!    Scheduled ───> Preparing ───> Starting ───> Running
//!                    ^  ^  │          │  ^         │
//!                    │  │  v          v  │         v
//!                    │  └─ Failed <───┴──┼──── Stopping ───> Stopped
//!                    │                   │                      │
//!                    └───────────────────┴──────────────────────┘ powered on again
//!
//!   every phase ───> Gone: the node has removed the VM, and the epoch has ended
//! ```
//!
//! Reports are level-triggered: a node reports its current state, so intermediate phases may never be seen.
//! Any phase may therefore follow any other, with two exceptions that are an [`IllegalTransition`]. No other
//! phase follows `Gone` within an epoch, and a node cannot report `Scheduled`, which means that there is no
//! report yet.
//!
//! A VM has *claims* on its node's CPUs, memory and disk. `Gone` releases them only if deletion was
//! requested. A VM that is gone unexpectedly is shown as failed, and keeps its name and address until a user
//! deletes it. An unreachable node never causes anything to be released.

use serde::{Deserialize, Serialize};

/// The state that the user has requested for a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Desired {
    Running,
    /// The VM is powered off and keeps its disk.
    Stopped,
    /// The VM and its resources are removed.
    Deleted,
}

/// What a VM is doing on its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The VM is placed, but the node has not reported on it yet.
    #[default]
    Scheduled,
    /// The node is preparing the image, disk and network.
    Preparing,
    /// The guest is being started.
    Starting,
    /// The guest is running.
    Running,
    /// The guest is being stopped.
    Stopping,
    /// The guest is off.
    Stopped,
    /// The last attempt failed. The node will retry.
    Failed,
    /// The VM no longer exists on the node.
    Gone,
}

/// The control plane's record of a VM, against which a report is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedVm {
    pub desired: Desired,
    /// Identifies the VM's current placement on a node. Each placement increments it.
    pub epoch: u64,
    /// The current version of the VM's spec.
    pub generation: u64,
    /// The last phase accepted in this epoch.
    pub phase: Phase,
    /// The agent process that sent the last report accepted in this epoch. Empty if there was none.
    pub reporter: String,
    /// The last report's sequence number.
    pub seq: u64,
}

/// A node's report about one VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The placement of the VM that the report refers to.
    pub epoch: u64,
    /// The version of the spec that the node is acting on.
    pub generation: u64,
    /// The agent process that sent the report.
    pub reporter: String,
    /// Increases with every report from one agent process.
    pub seq: u64,
    pub phase: Phase,
}

/// A reported phase that cannot follow the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a VM that is {from:?} cannot become {to:?} in the same epoch")]
pub struct IllegalTransition {
    /// The last phase accepted.
    pub from: Phase,
    /// The phase reported.
    pub to: Phase,
}

/// Why a report was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// The report refers to another placement of the VM.
    #[error("the report is of epoch {reported}, the VM is in epoch {current}")]
    Epoch { current: u64, reported: u64 },
    /// The report refers to a version of the spec that does not exist yet.
    #[error("the report is of generation {reported}, the VM is at {current}")]
    Generation { current: u64, reported: u64 },
    /// This report, or a later one from the same agent process, has already been accepted. The fields are
    /// sequence numbers.
    #[error("the report {reported} is older than {accepted}, which was accepted")]
    Stale { accepted: u64, reported: u64 },
    #[error(transparent)]
    Illegal(#[from] IllegalTransition),
}

/// What happens to the name by which a VM can be resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Publication {
    /// The name is published.
    Put,
    /// The name is withdrawn.
    Delete,
}

/// The effects of an accepted report. The caller applies them in one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effects {
    pub publication: Publication,
    /// Whether to release the VM's claim, address and name, and delete all its records.
    pub release: bool,
}

/// What remains to be done for a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The VM is in its desired state.
    Settled,
    /// The node has to bring the VM to its desired state.
    AwaitNode,
    /// The control plane has to release the VM's resources.
    Release,
    /// The VM disappeared from its node without being deleted. A user has to decide what to do.
    Lost,
}

/// The state of a VM as users see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisplayState {
    /// The phase that the node reported.
    Phase(Phase),
    /// Deletion was requested.
    Deleting,
    /// The VM disappeared from its node without being deleted.
    Lost,
    /// The node is unreachable.
    Unknown,
}

impl Phase {
    /// Returns `next` if it may follow this phase. Leaving `Gone` and entering `Scheduled` are illegal.
    pub const fn transition_to(self, next: Self) -> Result<Self, IllegalTransition> {
        match (self, next) {
            (Self::Gone, Self::Gone) => Ok(next),
            (Self::Gone, _) | (_, Self::Scheduled) => Err(IllegalTransition { from: self, to: next }),
            _ => Ok(next),
        }
    }
}

/// Checks a node's report against the VM's record, and returns its effects.
///
/// The epoch check stops a late report from a previous node from releasing a VM that has since moved. The
/// sequence check stops a reordered report from overwriting a newer one.
///
/// # Errors
/// If the report is rejected, the caller must not change anything.
pub fn accept(vm: &TrackedVm, report: &Report) -> Result<Effects, ReportError> {
    if report.epoch != vm.epoch {
        return Err(ReportError::Epoch {
            current: vm.epoch,
            reported: report.epoch,
        });
    }
    if report.generation > vm.generation {
        return Err(ReportError::Generation {
            current: vm.generation,
            reported: report.generation,
        });
    }
    if report.reporter == vm.reporter && report.seq <= vm.seq {
        return Err(ReportError::Stale {
            accepted: vm.seq,
            reported: report.seq,
        });
    }
    let phase = vm.phase.transition_to(report.phase)?;
    // A VM that is being deleted must no longer resolve by name, even if it is still running.
    let is_published = phase == Phase::Running && vm.desired != Desired::Deleted;
    let effects = Effects {
        publication: if is_published {
            Publication::Put
        } else {
            Publication::Delete
        },
        release: next_step(vm.desired, phase) == Step::Release,
    };
    assert!(
        !effects.release || phase == Phase::Gone,
        "a VM must be gone before its resources are released"
    );
    Ok(effects)
}

/// Returns what remains to be done to bring a VM from `phase` to `desired`.
#[must_use]
pub const fn next_step(desired: Desired, phase: Phase) -> Step {
    match (desired, phase) {
        (Desired::Deleted, Phase::Gone) => Step::Release,
        (_, Phase::Gone) => Step::Lost,
        (Desired::Running, Phase::Running) | (Desired::Stopped, Phase::Stopped) => Step::Settled,
        _ => Step::AwaitNode,
    }
}

/// Returns the state that users see. If the node is unreachable, the state is `Unknown`, unless the VM is
/// being deleted or is already known to be gone.
#[must_use]
pub const fn display_state(desired: Desired, phase: Phase, node_alive: bool) -> DisplayState {
    match desired {
        Desired::Deleted => DisplayState::Deleting,
        Desired::Running | Desired::Stopped => match phase {
            Phase::Gone => DisplayState::Lost,
            _ if node_alive => DisplayState::Phase(phase),
            _ => DisplayState::Unknown,
        },
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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

    fn tracked(desired: Desired, phase: Phase) -> TrackedVm {
        TrackedVm {
            desired,
            epoch: 2,
            generation: 3,
            phase,
            reporter: "a".to_owned(),
            seq: 5,
        }
    }

    /// Returns the next report that the VM from [`tracked`] expects.
    fn report(phase: Phase) -> Report {
        Report {
            epoch: 2,
            generation: 3,
            reporter: "a".to_owned(),
            seq: 6,
            phase,
        }
    }

    /// Renders one row per current phase and one column per reported phase. `+`: the name is published, `-`:
    /// it is withdrawn, `R`: the VM is released, `x`: the report is rejected.
    fn transition_table(desired: Desired) -> String {
        let mut table = String::new();
        for from in PHASES {
            for to in PHASES {
                let cell = match accept(&tracked(desired, from), &report(to)) {
                    Err(_) => 'x',
                    Ok(effects) if effects.release => 'R',
                    Ok(effects) if effects.publication == Publication::Put => '+',
                    Ok(_) => '-',
                };
                table.push(cell);
            }
            table.push_str(&format!(" {from:?}\n"));
        }
        table
    }

    #[test]
    fn every_transition_is_decided() {
        expect_test::expect![[r#"
            x--+---- Scheduled
            x--+---- Preparing
            x--+---- Starting
            x--+---- Running
            x--+---- Stopping
            x--+---- Stopped
            x--+---- Failed
            xxxxxxx- Gone
        "#]]
        .assert_eq(&transition_table(Desired::Running));
        expect_test::expect![[r#"
            x------R Scheduled
            x------R Preparing
            x------R Starting
            x------R Running
            x------R Stopping
            x------R Stopped
            x------R Failed
            xxxxxxxR Gone
        "#]]
        .assert_eq(&transition_table(Desired::Deleted));
    }

    #[test]
    fn stale_and_mismatched_reports_are_rejected() {
        let vm = tracked(Desired::Deleted, Phase::Running);
        let gone = report(Phase::Gone);
        assert!(accept(&vm, &gone).unwrap().release);

        // The VM is in epoch 2, so both an earlier and a later epoch are rejected.
        for epoch in [1, 3] {
            let other = Report {
                epoch,
                ..gone.clone()
            };
            assert_eq!(
                accept(&vm, &other),
                Err(ReportError::Epoch {
                    current: 2,
                    reported: epoch
                })
            );
        }

        // The VM's record has already accepted sequence number 5 from this process.
        let old = Report {
            seq: 5,
            ..gone.clone()
        };
        assert!(matches!(accept(&vm, &old), Err(ReportError::Stale { .. })));

        // A new agent process starts its sequence numbers again.
        let restarted = Report {
            seq: 1,
            reporter: "b".to_owned(),
            ..gone.clone()
        };
        assert!(accept(&vm, &restarted).is_ok());

        let future = Report {
            generation: 4,
            ..gone
        };
        assert!(matches!(
            accept(&vm, &future),
            Err(ReportError::Generation { .. })
        ));
    }

    proptest! {
        /// A VM is released only if deletion was requested and `Gone` was reported in the current epoch. A VM
        /// on an unreachable node is shown as unknown.
        #[test]
        fn only_gone_in_the_epoch_frees(
            desired in prop::sample::select(vec![Desired::Running, Desired::Stopped, Desired::Deleted]),
            from in prop::sample::select(PHASES.to_vec()), to in prop::sample::select(PHASES.to_vec()),
            epoch in 0_u64..5, generation in 0_u64..6, seq in 0_u64..10,
        ) {
            let vm = tracked(desired, from);
            let report = Report { epoch, generation, reporter: "a".to_owned(), seq, phase: to };
            if let Ok(effects) = accept(&vm, &report) {
                prop_assert_eq!(epoch, vm.epoch);
                if effects.release {
                    prop_assert_eq!(desired, Desired::Deleted);
                    prop_assert_eq!(to, Phase::Gone);
                }
            }
            if desired != Desired::Deleted && from != Phase::Gone {
                prop_assert_eq!(display_state(desired, from, false), DisplayState::Unknown);
            }
        }
    }
}
