//! Decides whether a guest may be restarted on another node after its own node fails.

use serde::{Deserialize, Serialize};

use super::FencingState;
use crate::Desired;

/// What happens to a guest whose node is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Restart {
    /// The guest stays down until its node returns.
    #[default]
    Never,
    /// The guest is restarted on another node once its node has been fenced.
    Elsewhere,
}

/// Where a guest's root disk is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Storage {
    /// Only on the guest's node. The guest keeps running through a partition, but cannot fail over.
    #[default]
    Local,
    /// On the guest's node, but disposable: another node recreates the disk from the image.
    Scratch,
    /// In the named shared directory, which several nodes can access.
    Shared(String),
    /// On the guest's node, with a complete replica on another node.
    Replicated,
}

impl Storage {
    /// Returns whether a guest with this storage could run on another node.
    #[must_use]
    pub const fn is_movable(&self) -> bool {
        !matches!(self, Self::Local)
    }
}

/// A guest that is being considered for failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub desired: Desired,
    pub restart: Restart,
    pub storage: Storage,
}

/// Why a guest cannot be restarted on another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailoverBlocker {
    #[error("it is stopped")]
    NotRunning,
    #[error("it is not highly available (`hearth vm create --ha`)")]
    NotHighlyAvailable,
    #[error("its root disk is local to its node")]
    LocalDisk,
    #[error("no guard has ever run on its node, so the node cannot be fenced")]
    Unguarded,
    #[error("its node's guard holds its lease, so the guest is still running there")]
    LeaseHeld,
    #[error("its node's lease has expired; fencing completes in {} s", .left_ms.div_ceil(1000))]
    Waiting { left_ms: u64 },
}

/// Checks whether a guest may be restarted on another node.
///
/// Returns the revision of the node's fence. The restart is safe only while the guard's record is still at
/// that revision, so the caller must compare it in the same transaction.
pub fn may_restart_elsewhere(vm: &Candidate, node: FencingState) -> Result<i64, FailoverBlocker> {
    if vm.desired != Desired::Running {
        return Err(FailoverBlocker::NotRunning);
    }
    if !vm.storage.is_movable() {
        return Err(FailoverBlocker::LocalDisk);
    }
    if vm.restart != Restart::Elsewhere {
        return Err(FailoverBlocker::NotHighlyAvailable);
    }
    match node {
        FencingState::Unguarded => Err(FailoverBlocker::Unguarded),
        FencingState::Held => Err(FailoverBlocker::LeaseHeld),
        FencingState::Gone { left_ms } => Err(FailoverBlocker::Waiting { left_ms }),
        FencingState::MayFence { .. } => Err(FailoverBlocker::Waiting { left_ms: 0 }),
        FencingState::Fenced { revision } => Ok(revision),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_movable_ha_guest_on_a_fenced_node_fails_over() {
        let fenced = FencingState::Fenced { revision: 5 };
        let vm = Candidate {
            desired: Desired::Running,
            restart: Restart::Elsewhere,
            storage: Storage::Shared("pool".to_owned()),
        };
        assert_eq!(may_restart_elsewhere(&vm, fenced), Ok(5));
        let stopped = Candidate {
            desired: Desired::Stopped,
            ..vm.clone()
        };
        assert_eq!(
            may_restart_elsewhere(&stopped, fenced),
            Err(FailoverBlocker::NotRunning)
        );
        let local = Candidate {
            storage: Storage::Local,
            ..vm.clone()
        };
        assert_eq!(
            may_restart_elsewhere(&local, fenced),
            Err(FailoverBlocker::LocalDisk)
        );
        let never = Candidate {
            restart: Restart::Never,
            ..vm.clone()
        };
        assert_eq!(
            may_restart_elsewhere(&never, fenced),
            Err(FailoverBlocker::NotHighlyAvailable)
        );
        for (state, blocker) in [
            (FencingState::Unguarded, FailoverBlocker::Unguarded),
            (FencingState::Held, FailoverBlocker::LeaseHeld),
            (
                FencingState::Gone { left_ms: 1 },
                FailoverBlocker::Waiting { left_ms: 1 },
            ),
            (
                FencingState::MayFence { revision: 5 },
                FailoverBlocker::Waiting { left_ms: 0 },
            ),
        ] {
            assert_eq!(may_restart_elsewhere(&vm, state), Err(blocker));
        }
    }
}
