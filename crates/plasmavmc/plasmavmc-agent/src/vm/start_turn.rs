//! Makes a VM's task follow the node's [start order](crate::start_order).

use std::time::{Duration, UNIX_EPOCH};

use plasmavmc_client::agent::{Assignment, Power, StateCause, VmState};
use plasmavmc_client::startup::WAITING;
use tokio::time::Instant;

use super::{VmTask, power_generation};

/// How often a waiting VM checks whether it may start.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl VmTask {
    /// Returns whether a VM that is ready to start must still wait, and if so reports the reason.
    pub(super) fn must_wait(&mut self, wanted: &Assignment) -> bool {
        let mut cause = StateCause::Other;
        let reason = if self.node.vms.is_going_down() {
            "this node is shutting down".to_owned()
        } else if let Some(earlier) = self.node.start_queue.blocker(&self.id, Instant::now()) {
            cause = StateCause::StartOrder;
            format!("{WAITING}, after `{earlier}`; `hearth vm start` starts it now")
        } else {
            return false;
        };
        self.hotplug.clear(wanted);
        self.report_cause(wanted, VmState::Preparing, cause, reason);
        true
    }

    /// Records the outcome of this VM's last step in the start queue, for the VMs that wait for it.
    pub(super) fn update_start_queue(&self, wanted: &Assignment, is_queued: bool) {
        let queue = &self.node.start_queue;
        let now = Instant::now();
        if wanted.delete
            || wanted.power() != Power::On
            || self.guest_off == Some((wanted.epoch, power_generation(wanted)))
        {
            queue.leave(&self.id);
        } else if let Some(machine) = &self.machine {
            // Use the process's start time, because part of an adopted guest's delay has already passed.
            let started =
                Duration::from_millis(u64::try_from(machine.info().started_at_unix_ms).unwrap_or(0));
            match now.checked_sub((UNIX_EPOCH + started).elapsed().unwrap_or_default()) {
                Some(at) => queue.started(&self.id, at),
                None => queue.leave(&self.id),
            }
        } else if !is_queued {
            queue.cannot_start(&self.id, now);
        }
    }
}
