//! Makes a VM's task follow the node's [start order](crate::start_order).

use std::time::{Duration, UNIX_EPOCH};

use plasmavmc_client::agent::{Assignment, Power, StateCause, VmState};
use plasmavmc_client::startup::WAITING_REASON_PREFIX;
use tokio::time::Instant;

use super::VmTask;

/// How often a waiting VM checks whether it may start.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl VmTask {
    /// Returns whether a VM that is ready to start must still wait, and if so reports the reason.
    pub(super) fn must_wait(&mut self, assignment: &Assignment) -> bool {
        let mut cause = StateCause::Other;
        let reason = if self.node.vms.is_shutting_down() {
            "this node is shutting down".to_owned()
        } else if let Some(blocker) = self.node.start_queue.blocker(&self.id, Instant::now()) {
            cause = StateCause::StartOrder;
            format!("{WAITING_REASON_PREFIX}, after `{blocker}`; `hearth vm start` starts it now")
        } else {
            return false;
        };
        self.hotplug.clear(assignment);
        self.report_cause(assignment, VmState::Preparing, cause, reason);
        true
    }

    /// Records the outcome of this VM's last step in the start queue, for the VMs that wait for it.
    pub(super) fn update_start_queue(&self, assignment: &Assignment, is_queued: bool) {
        let queue = &self.node.start_queue;
        let now = Instant::now();
        if assignment.delete || assignment.power() != Power::On || self.is_left_off(assignment) {
            queue.remove(&self.id);
        } else if let Some(machine) = &self.machine {
            // The VMs behind this one wait for a delay after its start. Count from the process's start time,
            // because the guest may have been started by an earlier agent process.
            let started_at_unix_ms = u64::try_from(machine.info().started_at_unix_ms).unwrap_or(0);
            let start_time = UNIX_EPOCH + Duration::from_millis(started_at_unix_ms);
            let uptime = start_time.elapsed().unwrap_or_default();
            match now.checked_sub(uptime) {
                Some(started_at) => queue.mark_started(&self.id, started_at),
                // The start is too long ago for an `Instant`, so no VM needs to wait for it.
                None => queue.remove(&self.id),
            }
        } else if !is_queued {
            queue.mark_unable_to_start(&self.id, now);
        }
    }
}
