//! The stored record of a rollout. This module performs no I/O.

use hearth_types::{ErrorKind, Name};
use kindling_client::os::SignedImage;
use kindling_client::release::Release;
use kindling_client::rollout::{
    Rollout, RolloutError, RolloutKind, RolloutMachine, RolloutState, RolloutStep,
};
use serde::{Deserialize, Serialize};

pub(super) const VERSION: u32 = 1;
/// No step takes this long. A record that is older has lost its drivers, and its request is out of date.
const MAX_IDLE_S: u64 = 24 * 3600;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RolloutRecord {
    pub(super) v: u32,
    pub(super) id: String,
    pub(super) kind: RolloutKind,
    pub(super) target: Release,
    /// The image of an OS update.
    pub(super) image: Option<SignedImage>,
    /// The nodes that the request named, if any.
    pub(super) requested_nodes: Vec<Name>,
    pub(super) restart_vms: bool,
    pub(super) health_timeout_s: u32,
    /// Whether the target is a release without rollouts, so that no driver sees the end of the last restart.
    pub(super) target_lacks_rollouts: bool,
    /// Chainfire's cluster ID at the start. A restore changes that ID.
    pub(super) cluster_id: u64,
    pub(super) actor: String,
    pub(super) started_s: u64,
    pub(super) updated_s: u64,
    pub(super) state: RolloutState,
    pub(super) is_cancelling: bool,
    pub(super) machines: Vec<MachineProgress>,
    pub(super) skipped: Vec<Name>,
    pub(super) waiting_for: Option<String>,
    /// The first error. The rollout keeps running until the machine has left maintenance.
    pub(super) error: Option<RolloutError>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MachineProgress {
    pub(super) node: Name,
    pub(super) step: RolloutStep,
    /// Whether the machine may still need the uploaded files.
    pub(super) needs_files: bool,
    /// Whether the rollout puts the node into maintenance. A node that was cordoned before stays so.
    pub(super) ends_maintenance: bool,
    pub(super) is_drained: bool,
    pub(super) runs_target: bool,
    /// Number of requests that never reached the machine.
    pub(super) lost_requests: u32,
}

pub(super) fn failure(kind: ErrorKind, message: impl Into<String>, hint: impl Into<String>) -> RolloutError {
    RolloutError {
        kind,
        message: message.into(),
        hint: hint.into(),
    }
}

impl RolloutRecord {
    pub(super) fn is_running(&self) -> bool {
        self.state == RolloutState::Running
    }

    /// Returns the index of the machine that the driver works on. Copies come first, so that the rollout
    /// soon stops depending on the machine that received the upload.
    pub(super) fn current_index(&self) -> Option<usize> {
        let steps = || self.machines.iter().map(|machine| machine.step);
        let copying = steps().position(|step| step == RolloutStep::Copying);
        copying.or_else(|| steps().position(|step| step != RolloutStep::Done))
    }

    pub(super) fn current(&self) -> Option<&MachineProgress> {
        self.machines.get(self.current_index()?)
    }

    /// Returns the uploaded files that the machines need.
    pub(super) fn files(&self) -> Vec<Release> {
        if self.kind == RolloutKind::Upgrade {
            return vec![self.target.clone()];
        }
        // The manifest was verified before the record was stored.
        let image_files = self.image.as_ref().and_then(|image| image.files().ok().flatten());
        image_files
            .into_iter()
            .flatten()
            .map(|file| file.release)
            .collect()
    }

    /// Returns whether the driver must have [`Self::files`].
    pub(super) fn needs_files(&self) -> bool {
        let mut machines = self.machines.iter();
        machines.any(|machine| machine.needs_files && machine.step != RolloutStep::Done)
    }

    /// Returns whether the last driver has requested its own replacement by a release without rollouts. If
    /// that works, the record stays as it is until the next upgrade.
    pub(super) fn is_past_last_driver(&self) -> bool {
        let steps = self.machines.iter().map(|machine| machine.step);
        let unfinished = steps.filter(|step| *step != RolloutStep::Done);
        self.target_lacks_rollouts && unfinished.eq([RolloutStep::Restarting])
    }

    /// Returns whether other rollouts, and restarts of single machines, must wait.
    pub(super) fn blocks_others(&self) -> bool {
        self.is_running() && !self.is_past_last_driver()
    }

    /// Cancels a running rollout, or dismisses a failed one. Without `force`, a machine that is out of service
    /// is first brought back.
    pub(super) fn cancel(&mut self, force: bool) {
        let is_out_of_service =
            |machine: &MachineProgress| machine.ends_maintenance || machine.step == RolloutStep::Restarting;
        match self.state {
            RolloutState::Running if !force && self.current().is_some_and(is_out_of_service) => {
                self.is_cancelling = true;
            }
            RolloutState::Running | RolloutState::Failed => self.end(RolloutState::Cancelled),
            RolloutState::Succeeded | RolloutState::Cancelled => {}
        }
    }

    pub(super) fn end(&mut self, state: RolloutState) {
        self.state = state;
        self.is_cancelling = false;
        self.waiting_for = None;
    }

    /// Ends the rollout if it has come back from a backup, or has had no driver for too long.
    pub(super) fn end_if_stale(&mut self, cluster_id: u64, now_s: u64) {
        let reason = if cluster_id != self.cluster_id {
            "Chainfire was restored or recovered"
        } else if now_s.saturating_sub(self.updated_s) > MAX_IDLE_S {
            "no server has continued it for a day"
        } else {
            return;
        };
        if self.is_past_last_driver() {
            return self.end(RolloutState::Cancelled);
        }
        self.error = Some(failure(
            ErrorKind::FailedPrecondition,
            format!(
                "the {} to {} has stopped, because {reason}",
                self.kind.noun(),
                self.target
            ),
            "start it again if you still want it; `hearth node list` shows whether it has left a node cordoned",
        ));
        self.end(RolloutState::Failed);
    }

    pub(super) fn view(&self, driver: Option<String>) -> Rollout {
        let machine_view = |machine: &MachineProgress| {
            let mut view = RolloutMachine::default();
            view.node = machine.node.to_string();
            view.step = machine.step;
            view
        };
        let mut view = Rollout::default();
        view.id.clone_from(&self.id);
        view.kind = self.kind;
        view.target = self.target.clone();
        view.state = self.state;
        view.is_cancelling = self.is_cancelling;
        view.actor.clone_from(&self.actor);
        view.started_s = self.started_s;
        view.driver = driver.filter(|_| self.is_running());
        view.machines = self.machines.iter().map(machine_view).collect();
        view.skipped = self.skipped.iter().map(ToString::to_string).collect();
        view.waiting_for.clone_from(&self.waiting_for);
        view.error.clone_from(&self.error);
        view
    }
}
