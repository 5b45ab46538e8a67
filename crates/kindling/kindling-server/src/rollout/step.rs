//! Decides a rollout's next step from an observation of its current machine. This module performs no I/O.
//!
//! ```text
//! release:  waiting ─> copying ─> waiting ─> checking ─> restarting ─> done
//! OS:       waiting ─> copying ─> waiting ─> staging ─> checking ─> draining ─> checking ─> restarting
//!                                                                 ─> resuming ─> returning ─> done
//! ```
//!
//! A machine skips what it does not need. After an error or a cancellation, a machine that the rollout has
//! put into maintenance continues at `resuming`, and the rollout ends there.

use std::time::Duration;

use hearth_types::{ErrorKind, Name};
use kindling_client::release::Release;
use kindling_client::rollout::{RolloutError, RolloutState, RolloutStep};

use super::record::{MachineProgress, RolloutRecord, failure};

/// How long the other control-plane nodes may take to become ready.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long broken copies are repeated.
const COPY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a machine may take to try a release, including its rollback.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(1800);
/// Timeout for staging an image, or for the two reboots of a failed trial. The health timeout is added.
const OS_STEP_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a node may take to register after its reboot.
const RESUME_TIMEOUT: Duration = Duration::from_secs(600);
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
const MAX_LOST_REQUESTS: u32 = 3;
/// Maximum number of VMs listed in an error.
const MAX_LISTED_VMS: usize = 5;

const RETRY_HINT: &str = "check `hearth status` on that machine, then run the same command again";

/// The releases or the system slots of a machine, whichever the rollout changes.
#[derive(Clone, Debug, Default)]
pub(super) struct System {
    /// `None` if the rollout changes the OS, and the machine is not a bare-metal node.
    pub(super) running: Option<String>,
    pub(super) spare: Option<Release>,
    pub(super) previous: Option<Release>,
    pub(super) built_at_s: Option<u64>,
    /// Why the machine's last attempt has failed. A new attempt clears or replaces it.
    pub(super) failure: Option<String>,
    pub(super) is_busy: bool,
}

impl System {
    pub(super) fn runs(&self, target: &Release) -> bool {
        !self.is_busy && self.running == Some(target.to_string())
    }
}

/// What PlasmaVMC knows about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VmHost {
    /// The node runs no VMs, or the rollout does not disturb them.
    None,
    InService,
    Cordoned,
}

/// The result of one attempt at the current step.
#[derive(Clone, Debug)]
pub(super) enum Observation {
    /// The step is not over, for this reason.
    Pending(String),
    /// The step cannot succeed.
    Refused(RolloutError),
    /// The machine has left the cluster.
    Removed,
    /// Of `waiting`, `staging` and `restarting`: the machine is idle.
    Idle(System),
    /// Of `checking`: the cluster can do without the machine.
    Healthy { system: System, host: VmHost },
    /// Of `draining`: only these VMs, which cannot migrate, are left.
    Drained { blocked_vms: Vec<String> },
    /// Of `copying`, `resuming` and `returning`.
    Completed,
}

/// A request that is sent once, after the new record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Stage,
    Restart,
}

/// Applies `observation` to the record. `waited` is how long the driver has been at the current step.
pub(super) fn advance(
    record: &mut RolloutRecord,
    observation: Observation,
    waited: Duration,
) -> Option<Request> {
    let index = record.current_index()?;
    let machine = record.machines.get(index)?.clone();
    record.waiting_for = None;
    let mut turn = Turn { record, machine };
    let request = turn.apply(observation, waited);

    let Turn { machine, .. } = turn;
    let step = machine.step;
    record.machines[index] = machine;
    let is_in_service = matches!(
        step,
        RolloutStep::Waiting | RolloutStep::Done | RolloutStep::Failed
    );
    if record.is_running() && is_in_service {
        if record.error.is_some() {
            record.end(RolloutState::Failed);
        } else if record.current().is_none() {
            record.end(RolloutState::Succeeded);
        } else if record.is_cancelling {
            record.end(RolloutState::Cancelled);
        }
    }
    request
}

/// One change of the current machine.
struct Turn<'a> {
    record: &'a mut RolloutRecord,
    machine: MachineProgress,
}

impl Turn<'_> {
    fn apply(&mut self, observation: Observation, waited: Duration) -> Option<Request> {
        use RolloutStep::{Checking, Copying, Draining, Restarting, Resuming, Staging, Waiting};
        match (self.machine.step, observation) {
            (_, Observation::Removed) => self.machine.step = RolloutStep::Done,
            (Checking | Draining, _) if self.record.is_cancelling => self.return_to_service(),
            (_, Observation::Refused(error)) => self.fail(error),
            (_, Observation::Pending(reason)) => self.wait(reason, waited),
            (Waiting, Observation::Idle(system)) => return self.begin(&system),
            (Copying, _) => {
                self.machine.needs_files = false;
                self.machine.step = Waiting;
            }
            (Staging, Observation::Idle(system)) => return self.staged(system),
            (Checking, Observation::Healthy { system, host }) => return self.checked(&system, host),
            (Draining, Observation::Drained { blocked_vms }) => self.drained(&blocked_vms),
            (Restarting, Observation::Idle(system)) => self.restarted(system),
            (Resuming, Observation::Completed) => self.machine.step = RolloutStep::Returning,
            (RolloutStep::Returning, Observation::Completed) => self.finish(),
            // The executor makes no other observations in these steps.
            _ => {}
        }
        None
    }

    fn node(&self) -> Name {
        self.machine.node.clone()
    }

    fn begin(&mut self, system: &System) -> Option<Request> {
        let target = &self.record.target;
        if system.runs(target) {
            self.machine.step = RolloutStep::Done;
        } else if self.record.kind.is_os() && system.spare.as_ref() == Some(target) {
            self.machine.step = RolloutStep::Checking;
        } else if self.machine.needs_files {
            self.machine.step = RolloutStep::Copying;
        } else if !self.record.kind.is_os() {
            self.machine.step = RolloutStep::Checking;
        } else if self.record.image.is_some() {
            self.machine.step = RolloutStep::Staging;
            return Some(Request::Stage);
        } else {
            self.fail(missing_image(&self.machine.node, target));
        }
        None
    }

    fn staged(&mut self, system: System) -> Option<Request> {
        if system.spare.as_ref() == Some(&self.record.target) {
            self.machine.step = RolloutStep::Checking;
            return None;
        }
        if system.failure.is_none() && self.count_lost_request() {
            return Some(Request::Stage);
        }
        let reason = system.failure.as_deref().unwrap_or("staging was interrupted");
        self.fail(failure(
            ErrorKind::FailedPrecondition,
            format!("{}: {reason}", self.node()),
            "the node keeps running its image; remove the cause and run the same command again",
        ));
        None
    }

    fn checked(&mut self, system: &System, host: VmHost) -> Option<Request> {
        if system.runs(&self.record.target) {
            self.machine.runs_target = true;
            self.return_to_service();
            return None;
        }
        if host != VmHost::None && !self.machine.is_drained {
            self.machine.ends_maintenance = host == VmHost::InService;
            self.machine.step = RolloutStep::Draining;
            return None;
        }
        self.machine.step = RolloutStep::Restarting;
        Some(Request::Restart)
    }

    fn drained(&mut self, blocked_vms: &[String]) {
        if blocked_vms.is_empty() || self.record.restart_vms {
            // The cluster is checked again, because a drain can take hours.
            self.machine.is_drained = true;
            self.machine.step = RolloutStep::Checking;
            return;
        }
        let vms = hearth_text::format::list(blocked_vms, MAX_LISTED_VMS);
        self.fail(failure(
            ErrorKind::FailedPrecondition,
            format!(
                "{} was not updated, because these VMs cannot leave it: {vms}",
                self.node()
            ),
            "--restart-vms restarts them with the node",
        ));
    }

    fn restarted(&mut self, system: System) {
        if system.runs(&self.record.target) {
            self.machine.runs_target = true;
            return self.return_to_service();
        }
        if system.failure.is_some() {
            return self.fail(self.fallback_error(system));
        }
        let message = format!(
            "{} does not run {}, and reports no failure",
            self.node(),
            self.record.target
        );
        let error = failure(ErrorKind::Unavailable, message, RETRY_HINT);
        if self.record.is_past_last_driver() {
            // The restart has probably worked long ago, and a later upgrade has brought this driver back.
            // Repeating the request would undo that upgrade.
            self.record.error = Some(error);
            self.record.end(RolloutState::Cancelled);
        } else if self.count_lost_request() {
            self.machine.step = RolloutStep::Checking;
        } else {
            self.fail(error);
        }
    }

    fn fallback_error(&self, system: System) -> RolloutError {
        let node = self.node();
        let target = &self.record.target;
        let running = system.running.unwrap_or_default();
        let reason = system.failure.unwrap_or_default();
        if self.record.kind.is_os() {
            return failure(
                ErrorKind::FailedPrecondition,
                format!("{node} fell back to image {running}, and the update has stopped: {reason}"),
                format!(
                    "see its console and logs; `hearth metal os rollback --to {running}` returns the nodes that were already updated"
                ),
            );
        }
        failure(
            ErrorKind::FailedPrecondition,
            format!("{node} rolled back to {running}, and the upgrade has stopped: with {target}, {reason}"),
            format!(
                "see the log of that process; `hearth cluster rollback --to {running}` rolls back the machines that were already upgraded"
            ),
        )
    }

    /// Notes that a driver was lost between recording a request and sending it. Returns whether to repeat it.
    fn count_lost_request(&mut self) -> bool {
        self.machine.lost_requests += 1;
        self.machine.lost_requests < MAX_LOST_REQUESTS
    }

    fn wait(&mut self, reason: String, waited: Duration) {
        if waited < self.timeout() {
            self.record.waiting_for = Some(reason);
            return;
        }
        let error = self.timeout_error(&reason);
        if self.machine.step == RolloutStep::Restarting {
            // A machine that has not come back stays in maintenance.
            self.machine.ends_maintenance = false;
        }
        self.fail(error);
    }

    fn timeout(&self) -> Duration {
        use RolloutStep::{Copying, Draining, Restarting, Resuming, Returning, Staging, Waiting};
        match self.machine.step {
            Waiting | Staging | Restarting if self.record.kind.is_os() => {
                OS_STEP_TIMEOUT + Duration::from_secs(self.record.health_timeout_s.into())
            }
            Restarting => TRIAL_TIMEOUT,
            Copying => COPY_TIMEOUT,
            Draining | Returning => MIGRATION_TIMEOUT,
            Resuming => RESUME_TIMEOUT,
            _ => HEALTH_TIMEOUT,
        }
    }

    fn timeout_error(&self, reason: &str) -> RolloutError {
        use RolloutStep::{Copying, Draining, Restarting, Resuming, Returning, Staging, Waiting};
        let node = self.node();
        match self.machine.step {
            Waiting | Staging | Restarting if self.record.kind.is_os() => failure(
                ErrorKind::DeadlineExceeded,
                format!("{node} has not finished its update: {reason}"),
                format!(
                    "check its console; after a power cycle it boots its previous image, and `hearth node maintenance disable {node}` returns its VMs"
                ),
            ),
            Restarting => failure(
                ErrorKind::Unavailable,
                format!("{node} has not finished its restart: {reason}"),
                RETRY_HINT,
            ),
            Copying => failure(
                ErrorKind::Unavailable,
                format!("cannot copy the files to {node}: {reason}"),
                RETRY_HINT,
            ),
            Draining => failure(
                ErrorKind::DeadlineExceeded,
                format!("{node} was not drained in time: {reason}"),
                "run the same command again",
            ),
            Resuming | Returning => failure(
                ErrorKind::DeadlineExceeded,
                format!("{node} is not back in service: {reason}"),
                format!(
                    "once it is ready, run `hearth node maintenance disable {node}`, and the same command again"
                ),
            ),
            _ => failure(
                ErrorKind::FailedPrecondition,
                format!("{node} was not upgraded, because the cluster is not healthy: {reason}"),
                RETRY_HINT,
            ),
        }
    }

    fn fail(&mut self, error: RolloutError) {
        self.record.error.get_or_insert(error);
        match self.machine.step {
            RolloutStep::Resuming | RolloutStep::Returning => self.finish(),
            _ => self.return_to_service(),
        }
    }

    fn return_to_service(&mut self) {
        if self.machine.ends_maintenance {
            self.machine.step = RolloutStep::Resuming;
        } else {
            self.finish();
        }
    }

    fn finish(&mut self) {
        self.machine.ends_maintenance = false;
        self.machine.step = if self.record.error.is_some() {
            RolloutStep::Failed
        } else if self.machine.runs_target {
            RolloutStep::Done
        } else {
            RolloutStep::Waiting
        };
    }
}

fn missing_image(node: &Name, image: &Release) -> RolloutError {
    failure(
        ErrorKind::FailedPrecondition,
        format!("{node} does not have image {image}"),
        "install it with `hearth metal os update`",
    )
}
